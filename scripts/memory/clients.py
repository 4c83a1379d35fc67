"""The clients that overload a node, and the client that sends small requests meanwhile."""

import asyncio
import json
import os
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext, suppress
from itertools import count
from typing import Final

from docservice.operations.tickets import ENCRYPTION_OVERHEAD_BYTES_MAX
from kvnode.model.record import CONTENT_BYTES_MAX
from scripts.memory.nodes import Target

LARGE: Final = os.urandom(CONTENT_BYTES_MAX)
_LARGE_SECRET: Final = json.dumps(
    {
        "content": "s" * (CONTENT_BYTES_MAX - ENCRYPTION_OVERHEAD_BYTES_MAX),
        "purpose": "overload",
        "ttl_seconds": 600,
    }
).encode()
#: The key of a large document that every case may read.
SHARED_KEY: Final = "large"
_SMALL: Final = b"s" * 1000
_PIPELINE_LENGTH: Final = 40
_SLOW_READER_BUFFER_BYTES: Final = 4096
_SEND_BUFFER_BYTES: Final = 64 * 1024
#: A slow writer sends its document in this many parts, over about three seconds.
_UPLOAD_PARTS: Final = 10
_PAUSE_S: Final = 0.3
_RESPONSE_TIMEOUT_S: Final = 10.0
#: The errors with which a connection to an overloaded node may end.
CONNECTION_ERRORS: Final = (OSError, asyncio.IncompleteReadError)


class Client:
    """One connection to a node's HTTP port or, if ``level`` is None, to its Redis port.

    Args:
        connecting: Limits the concurrent connects of many clients, whose TLS handshakes would
            otherwise all time out.
    """

    def __init__(
        self,
        target: Target,
        level: str | None,
        keys: Iterator[str],
        connecting: asyncio.Semaphore | None = None,
    ) -> None:
        self._connecting = connecting or nullcontext()
        self._target, self._level, self.keys = target, level, keys
        self._last_body = b""
        self._reader: asyncio.StreamReader
        self._writer: asyncio.StreamWriter | None = None

    async def connect(self, *, reads: bool = True) -> None:
        """Open a new connection. Unless ``reads`` is set, responses stay in the node."""
        self.close()
        async with self._connecting:
            await self._connect(reads=reads)

    async def _connect(self, *, reads: bool) -> None:
        target, stream = self._target, socket.socket()
        # Unsent data would otherwise take gigabytes, and reach the kernel's limit for all sockets.
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        if not reads:
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SLOW_READER_BUFFER_BYTES)
        stream.setblocking(False)
        port = target.redis_port if self._level is None else target.http_port
        try:
            await asyncio.get_running_loop().sock_connect(stream, (target.host, port))
        except BaseException:
            stream.close()
            raise
        self._reader, self._writer = await asyncio.open_connection(
            sock=stream, ssl=target.tls, server_hostname=target.host if target.tls else None
        )
        if self._level is None and target.token:
            await self.call(_redis_command("AUTH", target.token))
        if not reads:
            self._writer.transport.pause_reading()  # type: ignore[attr-defined]

    def close(self) -> None:
        if self._writer is not None:
            self._writer.transport.abort()

    async def send(self, *parts: bytes | memoryview) -> None:
        for part in parts:
            if self._writer is None or self._writer.is_closing():
                raise ConnectionResetError
            self._writer.write(part)
            await self._writer.drain()
            # A TLS transport learns of a reset only in a later iteration, and never waits for it.
            await asyncio.sleep(0)

    async def call(self, *request: bytes) -> str:
        """Send a request, and return "" if it succeeds, or else the error's code."""
        await self.send(*request)
        return await self.receive()

    async def receive(self) -> str:
        async with asyncio.timeout(_RESPONSE_TIMEOUT_S):
            if self._level is None:
                line = await self._reader.readuntil(b"\r\n")
                if line.startswith(b"$") and int(line[1:]) >= 0:
                    await self._reader.readexactly(int(line[1:]) + 2)
                return line.decode().strip() if line.startswith((b"-", b"$-1")) else ""
            head = (await self._reader.readuntil(b"\r\n\r\n")).lower()
            length = head.partition(b"content-length: ")[2].partition(b"\r\n")[0]
            body = self._last_body = await self._reader.readexactly(int(length or 0))
            return "" if head.startswith(b"http/1.1 2") else str(json.loads(body)["code"])

    def is_stale_read(self, failure: str) -> bool:
        """Return whether a failure is a miss that level ``one`` allows right after a write."""
        return self._level == "one" and failure == "not-found"

    def put(self, key: str, content: bytes) -> tuple[bytes, bytes, bytes]:
        """Return a request in three parts, so that hundreds of clients can share the content."""
        if self._level is None:
            head = b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n" % (
                len(key),
                key.encode(),
                len(content),
            )
            return head, content, b"\r\n"
        return (
            self._http("PUT", f"/objects/{key}?consistency={self._level}", len(content)),
            content,
            b"",
        )

    def get(self, key: str) -> bytes:
        if self._level is None:
            return _redis_command("GET", key)
        return self._http("GET", f"/objects/{key}?consistency={self._level}")

    def get_many(self, keys: list[str]) -> bytes:
        if self._level is None:
            return _redis_command("MGET", *keys)
        body = json.dumps({"operations": [{"op": "get", "key": key} for key in keys]}).encode()
        return self._http("POST", f"/documents/_bulk?consistency={self._level}", len(body)) + body

    def take(self, key: str) -> bytes:
        if self._level is None:
            return _redis_command("GETDEL", key)
        return self._http("POST", f"/documents/take?key={key}")

    async def create_large_secret(self, *headers: str) -> bytes:
        """Store a secret, and return the request that takes it, or b"" if it was rejected.

        Args:
            headers: Further header lines of the take.
        """
        if await self.call(self._http("POST", "/secrets", len(_LARGE_SECRET)), _LARGE_SECRET):
            return b""
        take = {"ticket": json.loads(self._last_body)["ticket"], "purpose": "overload"}
        body = json.dumps(take).encode()
        return self._http("POST", "/secrets/take", len(body), *headers) + body

    def delete(self, key: str) -> bytes:
        if self._level is None:
            return _redis_command("DEL", key)
        return self._http("DELETE", f"/documents?key={key}&consistency={self._level}")

    def _http(self, method: str, path: str, length: int = 0, *headers: str) -> bytes:
        lines = [f"{method} {path} HTTP/1.1", "Host: localhost", f"Content-Length: {length}"]
        if method == "POST":
            lines.append("Content-Type: application/json")
        if self._target.token:
            lines.append(f"Authorization: Bearer {self._target.token}")
        return "\r\n".join([*lines, *headers, "", ""]).encode()


def _redis_command(*words: str) -> bytes:
    parts = [word.encode() for word in words]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(p), p) for p in parts)


def new_keys() -> Iterator[str]:
    prefix = os.urandom(4).hex()
    return (f"{prefix}-{number}" for number in count())


async def _slow_reader(client: Client) -> None:
    """Pipeline reads of a large document, and never read a response."""
    await client.connect(reads=False)
    await client.send(client.get(SHARED_KEY) * _PIPELINE_LENGTH)
    await asyncio.Event().wait()


async def _slow_batch_reader(client: Client) -> None:
    """Request many large documents at once, and never read the response."""
    await client.connect(reads=False)
    await client.send(client.get_many([SHARED_KEY] * 15))
    await asyncio.Event().wait()


async def _slow_writer(client: Client) -> None:
    """Upload a large document in parts."""
    await client.connect()
    head, _, tail = client.put(next(client.keys), LARGE)
    await client.send(head)
    step = len(LARGE) // _UPLOAD_PARTS
    for at in range(0, len(LARGE), step):
        await asyncio.sleep(_PAUSE_S)
        await client.send(memoryview(LARGE)[at : at + step])
    await client.send(tail)
    await client.receive()


async def _pipeline(client: Client) -> None:
    """Send large writes, reads, takes and deletes at full speed, and never read a response."""
    await client.connect(reads=False)
    while True:
        taken, deleted = next(client.keys), next(client.keys)
        await client.send(*client.put(deleted, LARGE), client.delete(deleted))
        await client.send(*client.put(taken, LARGE), client.get(SHARED_KEY) + client.take(taken))


async def _burst(client: Client) -> None:
    """Upload and read a large document at full speed, and then leave the connection idle."""
    await client.connect()
    key = next(client.keys)
    if not await client.call(*client.put(key, LARGE)) and not await client.call(client.get(key)):
        await asyncio.Event().wait()


async def _secrets(client: Client) -> None:
    """Store a large secret at full speed, take it, and never read the response."""
    await client.connect()
    if take := await client.create_large_secret():
        await client.connect(reads=False)
        await client.send(take)
        await asyncio.Event().wait()


async def _repeats(client: Client) -> None:
    """Store large secrets at full speed, and take each twice, so that the replicas keep them."""
    await client.connect()
    while take := await client.create_large_secret(
        f"Request-Nonce: {os.urandom(16).hex()}", "Prefer: repeatable"
    ):
        await client.call(take)
        await client.call(take)


Behaviour = Callable[[Client], Awaitable[None]]
BEHAVIOURS: Final[dict[str, Behaviour]] = {
    "slow readers": _slow_reader,
    "slow writers": _slow_writer,
    "pipelines": _pipeline,
    "batch readers": _slow_batch_reader,
    "burst": _burst,
    "secrets": _secrets,
    "repeats": _repeats,
}


def behaviours_at(level: str | None) -> list[str]:
    """Return the behaviours to run at an HTTP level, or on Redis. Secrets have no levels."""
    return [name for name in BEHAVIOURS if name not in ("secrets", "repeats") or level == "quorum"]


async def overload(behaviour: Behaviour, client: Client) -> None:
    """Repeat a behaviour until cancelled. The node may close the connection at any time."""
    task = asyncio.current_task()
    try:
        # uvloop reports a cancelled TLS handshake as a connection error.
        while task is not None and not task.cancelling():
            with suppress(*CONNECTION_ERRORS):
                await behaviour(client)
            await asyncio.sleep(2 * _PAUSE_S)
    finally:
        client.close()


async def send_small_requests(clients: list[Client], seconds: float) -> tuple[Counter[str], float]:
    """Create, read and take small documents for some time, each on a new connection.

    Returns the number of requests by error code, with the successes under "", and the longest time
    that a request took.
    """
    outcomes: Counter[str] = Counter()
    durations_s, until_s = [0.0], time.monotonic() + seconds

    async def repeat(client: Client) -> None:
        while time.monotonic() < until_s:
            key = next(client.keys)
            try:
                await client.connect()
                for request in (client.put(key, _SMALL), [client.get(key)], [client.take(key)]):
                    started_s = time.monotonic()
                    failure = await client.call(b"".join(request))
                    outcomes["" if client.is_stale_read(failure) else failure] += 1
                    durations_s.append(time.monotonic() - started_s)
            except CONNECTION_ERRORS as error:
                outcomes[type(error).__name__] += 1
            client.close()
            await asyncio.sleep(_PAUSE_S / 3)

    await asyncio.gather(*map(repeat, clients))
    return outcomes, max(durations_s)


async def store_and_read_large_document(client: Client, key: str) -> str:
    """Return "" if a large document can be stored and read, or else the error."""
    try:
        await client.connect()
        return await client.call(*client.put(key, LARGE)) or await client.call(client.get(key))
    except CONNECTION_ERRORS as error:
        return type(error).__name__
    finally:
        client.close()
