"""A TCP proxy that closes the connection in place of the first response to every tenth take."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from typing import Final
from urllib.parse import urlsplit

#: Both clients send a request's head in one piece, and give each take its own nonce.
_TAKE_PATTERN: Final = re.compile(rb"(?is)POST /secrets/take .*?\r\nRequest-Nonce: (\S+)")
_TAKES_PER_DROP: Final = 10
_READ_BYTES_MAX: Final = 64 * 1024


class LossyProxy:
    """Stands between one application and all its URLs."""

    def __init__(self) -> None:
        self.dropped_count = 0
        self._nonces: set[bytes] = set()

    @asynccontextmanager
    async def in_front_of(self, url: str) -> AsyncIterator[str]:
        """Yield the URL to use in place of ``url``."""
        relay = partial(self._relay, urlsplit(url).port)
        async with await asyncio.start_server(relay, "127.0.0.1", 0) as server:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    def _should_drop_response(self, request: bytes) -> bool:
        if (take := _TAKE_PATTERN.match(request)) is None or take[1] in self._nonces:
            return False
        self._nonces.add(take[1])
        return not len(self._nonces) % _TAKES_PER_DROP

    async def _relay(
        self, port: int | None, requests: asyncio.StreamReader, client: asyncio.StreamWriter
    ) -> None:
        responses, server = await asyncio.open_connection("127.0.0.1", port)
        drops = False

        async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            nonlocal drops
            # A reset is passed on as a close.
            with closing(writer), suppress(ConnectionError):
                while data := await reader.read(_READ_BYTES_MAX):
                    if reader is requests:
                        drops |= self._should_drop_response(data)
                    elif drops:
                        self.dropped_count += 1
                        return
                    writer.write(data)
                    await writer.drain()

        await asyncio.gather(copy(requests, server), copy(responses, client))
