"""One tenant's connections to one region: plain HTTP, the Redis protocol and the Python client.

Only the Python client repeats requests. The other two send a request at most once, so that the
history has the outcome of each attempt. If a connection is refused, they try the next address.
The token and the CA certificates are reloaded when their files change, as in a rotation.
"""

import asyncio
import random
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import aiohttp

from docservice.client import AsyncClient, How, Options
from scripts.stage.workload.target import Target

#: The deadline of the Python client, which is longer than nodes need to detect a failure.
_CLIENT_DEADLINE_S: Final = 10.0
#: The timeout of a single attempt, which is longer than a node's own deadline.
_TIMEOUT_S: Final = 15.0
_CONNECT_TIMEOUT_S: Final = 2.0


class NotSent(Exception):
    """No connection could be established, so the request had no effect."""


class NoResponse(Exception):
    """The request may have reached a server, but no response arrived."""


class RedisError(Exception):
    """An error reply of the Redis protocol."""


class Response(NamedTuple):
    """An HTTP response."""

    status: int
    headers: Mapping[str, str]
    body: bytes


#: A status, an integer, a value or nil.
RedisReply = str | int | bytes | None
_Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Connections:
    """Sends one tenant's requests to one region. Only ``client`` fails over to other regions."""

    def __init__(self, target: Target, tenant: str, region: str) -> None:
        self._urls, self._redis_addresses = target.http[region], target.redis.get(region, [])
        self._tls = ssl.create_default_context(cafile=target.ca) if target.ca else None
        options: Options = {
            "region": region,
            "deadline_s": _CLIENT_DEADLINE_S,
            "how": How(target.consistency),  # type: ignore[arg-type]
            "session": False,
        }
        self._ca_file, self._token_file = target.ca, target.tokens.get(tenant)
        self._token = self._authorities = ""
        if self._tls is not None:
            options["ca"] = self._tls
        if target.tokens:
            options["token"] = Path(target.tokens[tenant])
        self.client = AsyncClient(target.http, **options)
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=self._tls or True),
            timeout=aiohttp.ClientTimeout(total=_TIMEOUT_S, connect=_CONNECT_TIMEOUT_S),
            headers={"Stele-Region": region},
            skip_auto_headers=["Content-Type"],
            middlewares=[_never_repeat],
        )
        #: By address, and by the token with which they have authenticated.
        self._idle_streams: dict[tuple[str, str], list[_Stream]] = {}

    def _reload_credentials(self) -> None:
        # An empty file is being rewritten.
        if self._tls is not None and self._ca_file:
            authorities = Path(self._ca_file).read_text("ascii")
            if authorities not in ("", self._authorities):
                self._tls.load_verify_locations(cadata=authorities)
                self._authorities = authorities
        if self._token_file:
            self._token = Path(self._token_file).read_text("ascii").strip() or self._token

    async def close(self) -> None:
        await self.client.close()
        await self._http.close()
        for streams in self._idle_streams.values():
            for _, writer in streams:
                writer.close()

    async def http(
        self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] = {}
    ) -> Response:
        """Send an HTTP request. Raises NotSent or NoResponse."""
        self._reload_credentials()
        if self._token:
            headers = {"Authorization": f"Bearer {self._token}", **headers}

        async def send(url: str) -> Response:
            try:
                async with self._http.request(
                    method, url + path, data=body, headers=headers
                ) as response:
                    return Response(response.status, response.headers, await response.read())
            except (aiohttp.ClientError, TimeoutError) as error:
                raise NoResponse(repr(error)) from error

        return await _send_to_any(self._urls, send)

    async def redis(self, *words: str | bytes) -> RedisReply:
        """Send a Redis command. Raises NotSent, NoResponse or RedisError."""
        return await _send_to_any(self._redis_addresses, partial(self._send_command, words))

    async def _send_command(self, words: Sequence[str | bytes], address: str) -> RedisReply:
        self._reload_credentials()
        idle = self._idle_streams.setdefault((address, self._token), [])
        while idle and (idle[-1][0].at_eof() or idle[-1][1].is_closing()):
            idle.pop()[1].close()
        stream = idle.pop() if idle else await self._connect(address)
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                reply = await _exchange(stream, words)
        except (OSError, EOFError) as error:
            stream[1].close()
            raise NoResponse(repr(error)) from error
        idle.append(stream)
        if isinstance(reply, RedisError):
            raise reply
        return reply

    async def _connect(self, address: str) -> _Stream:
        host, _, port = address.rpartition(":")
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                stream = await asyncio.open_connection(host, int(port), ssl=self._tls)
                # If the token is rejected, so is the command that follows.
                if self._token:
                    await _exchange(stream, ["AUTH", self._token])
        except (OSError, EOFError) as error:
            raise NotSent(repr(error)) from error
        return stream


async def _send_to_any[T](addresses: Sequence[str], send: Callable[[str], Awaitable[T]]) -> T:
    *others, last = random.sample(addresses, len(addresses))
    for address in others:
        try:
            return await send(address)
        except NotSent:
            continue
    return await send(last)


async def _never_repeat(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Hide connection errors from aiohttp, which would silently repeat a PUT or a DELETE."""
    try:
        return await send(request)
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        raise NotSent(repr(error)) from error
    except aiohttp.ClientError as error:
        raise NoResponse(repr(error)) from error


async def _exchange(stream: _Stream, words: Sequence[str | bytes]) -> RedisReply | RedisError:
    reader, writer = stream
    encoded = [word.encode() if isinstance(word, str) else word for word in words]
    arguments = b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in encoded)
    writer.write(b"*%d\r\n%b" % (len(words), arguments))
    line = (await reader.readuntil(b"\r\n"))[:-2].decode()
    match line[0]:
        case "-":
            return RedisError(line[1:])
        case ":":
            return int(line[1:])
        case "$":
            return None if line == "$-1" else (await reader.readexactly(int(line[1:]) + 2))[:-2]
        case _:
            return line[1:]
