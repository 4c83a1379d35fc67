"""Two simulated machines, "a" connected to "b", and the events that both ends observe."""

import asyncio
import contextlib
import functools
import inspect

from tests.simulation.loop import SimLoop
from tests.simulation.network import LINK_LATENCY_S

PORT = 7
#: Long enough for all data in flight to arrive.
SETTLED_S = 20 * LINK_LATENCY_S[1]


class End(asyncio.Protocol):
    """One end of a connection, with all received bytes and the name of each other event."""

    def __init__(self, *, keeps_open=True):
        self.received = bytearray()
        self.heard, self.lost = [], []
        self._keeps_open, self._changed = keeps_open, asyncio.Event()

    def _note(self, event):
        self.heard.append(event)
        self._changed.set()

    def connection_made(self, transport):
        self.transport = transport
        self._note("made")

    def data_received(self, data):
        self.received += data
        self._changed.set()

    def eof_received(self):
        self._note("eof")
        return self._keeps_open

    def connection_lost(self, exc):
        self.lost.append(exc)
        self._note(f"lost {exc and type(exc).__name__}")

    def pause_writing(self):
        self._note("pause")

    def resume_writing(self):
        self._note("resume")

    async def until(self, condition):
        async with asyncio.timeout(30):
            while not condition():
                self._changed.clear()
                await self._changed.wait()

    @property
    def port(self):
        _, port = self.transport.get_extra_info("sockname")
        return int(port)

    def was_reset(self):
        return [type(error) for error in self.lost] == [ConnectionResetError]


async def listen(accepted):
    def accept():
        accepted.append(End())
        return accepted[-1]

    return await asyncio.get_running_loop().create_server(accept, port=PORT)


async def connect():
    _, end = await asyncio.get_running_loop().create_connection(End, "b", PORT)
    return end


async def connected(loop):
    """Machine "a" connected to machine "b"."""
    accepted = []
    await loop.spawn(loop.start_process("b"), listen(accepted))
    client = await loop.spawn(loop.start_process("a"), connect())
    await asyncio.sleep(SETTLED_S)
    return client, accepted[0]


def in_loop(scenario):
    """Turn a coroutine that takes its simulated loop into a test."""

    @functools.wraps(scenario)
    def test(**given):
        with contextlib.closing(SimLoop(0)) as loop:
            loop.run(scenario(loop, **given))

    _, *others = inspect.signature(scenario).parameters.values()
    test.__signature__ = inspect.Signature(others)
    return test


def two_machines(scenario):
    """Turn a coroutine that takes the loop and both ends of a connection into a test."""

    @functools.wraps(scenario)
    async def connects(loop, **given):
        await scenario(loop, *await connected(loop), **given)

    _, _, _, *others = inspect.signature(scenario).parameters.values()
    connects.__signature__ = inspect.Signature([inspect.Parameter("loop", 1), *others])
    return in_loop(connects)
