"""A Redis port over an in-memory store, and a client that returns replies as they were sent."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass

import structlog
from msgspec.structs import replace

from docservice.redis.metrics import RedisMetrics
from docservice.redis.serving import RedisPort
from kvnode.topology.settings import DocumentSettings, NodeSettings, RedisSettings
from tests.support import http as web
from tests.support.http import PATIENCE_S, Served, Wire
from tests.support.trusted import contexts

OK = b"+OK\r\n"
NIL = b"$-1\r\n"
PONG = b"+PONG\r\n"


def bulk(value):
    value = value if isinstance(value, bytes) else str(value).encode()
    return b"$%d\r\n%b\r\n" % (len(value), value)


def command(*words):
    return b"*%d\r\n" % len(words) + b"".join(map(bulk, words))


def token(*scopes, **fields):
    return web.bearer(*scopes, **fields)["Authorization"].removeprefix("Bearer ")


class RedisWire(Wire):
    async def reply(self):
        """Return the bytes of the next reply."""
        async with asyncio.timeout(PATIENCE_S):
            line = await self._reader.readuntil(b"\r\n")
            if line[:1] in b"$=" and line != NIL:
                return line + await self._reader.readexactly(int(line[1:]) + 2)
        count = {b"*": 1, b"%": 2}.get(line[:1], 0)
        return line + b"".join([await self.reply() for _ in range(count and count * int(line[1:]))])

    async def call(self, *words):
        self.send(command(*words))
        return await self.reply()

    async def pipeline(self, commands):
        self.send(b"".join(command(*words) for words in commands))
        return [await self.reply() for _ in commands]


@dataclass
class RedisServed:
    #: The HTTP side, which has the store, the clock and the listener.
    http: Served
    port: int
    metrics: RedisMetrics

    async def connect(self):
        return await RedisWire.open(self.port)

    async def call(self, *words):
        async with await self.connect() as wire:
            return await wire.call(*words)


@asynccontextmanager
async def serving(*, redis=None, regions="a", content_bytes_max=2048, **options):
    documents = DocumentSettings(content_bytes_max=content_bytes_max)
    ports = {"http_port": 1, "rpc_port": 2, "ops_port": 3}
    nodes = tuple(NodeSettings(id=f"{name}1", region=name, zone="z", **ports) for name in regions)
    metrics = RedisMetrics()
    async with web.serving(documents=documents, **options) as served:

        def keep(_, level, line):
            served.logged.append({**line, "log_level": level})
            raise structlog.DropEvent

        port = await RedisPort(
            served.service,
            replace(served.service.settings, redis=redis or RedisSettings(), node=nodes),
            served.listener,
            host="127.0.0.1",
            metrics=metrics,
            log=structlog.wrap_logger(None, processors=[keep]),
            tls=contexts("a1").http_server_context if web.ENCRYPTED else None,
        ).open(0)
        yield RedisServed(served, port, metrics)
    assert metrics.connection_count == 0
    assert served.listener.requests_in_flight == 0


async def until(condition):
    """Let the event loop run until the condition holds."""
    async with asyncio.timeout(PATIENCE_S):
        while not condition():  # noqa: ASYNC110 (the server signals nothing)
            await asyncio.sleep(0.001)


async def each_step_on_another_node(ports):
    steps = [("SET k v", OK), ("GET k", bulk("v")), ("GETDEL k", bulk("v")), ("GET k", NIL)]
    for number, (line, reply) in enumerate(steps):
        async with await RedisWire.open(ports[number % len(ports)]) as wire:
            assert await wire.call(*line.split()) == reply
