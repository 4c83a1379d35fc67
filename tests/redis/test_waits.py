"""GETDEL and DEL erase nothing once their client has left or waited too long."""

import asyncio

import pytest

from docservice.redis.connection import BUFFERED_INPUT_BYTES_MAX
from kvnode.capacity import sockets
from kvnode.runtime import waits
from tests.redis.support import OK, PONG, bulk, command, serving, until

each_command = pytest.mark.parametrize(
    "words", [["GETDEL", "k"], ["DEL", "k"], ["UNLINK", "other", "k"]], ids=str
)


@pytest.fixture
async def served(is_encrypted):
    async with serving() as running:
        assert await running.call("SET", "k", "v") == OK
        yield running


async def until_pause_is_settled(served):
    pauses = served.http.listener.pauses
    await until(lambda: not pauses.waited_s(pauses.settled_s))


@each_command
async def test_command_that_waited_through_a_pause_can_be_retried(served, words):
    async with await served.connect() as wire:
        assert await wire.call("PING") == PONG
        wire.send(command(*words))
        served.http.clock.ahead_s += 20
        assert (await wire.reply()).startswith(b"-TRYAGAIN")
        await until_pause_is_settled(served)
        assert await wire.call(*words) in {bulk("v"), b":1\r\n"}


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, BUFFERED_INPUT_BYTES_MAX // 10], ids=["parsed", "unread"])
async def test_pause_counts_for_the_end_of_a_pipeline(served, count, monkeypatch):
    # A busy machine may need longer for this pipeline than a pause counts.
    monkeypatch.setattr(waits, "_PAUSE_COUNTS_FOR_S", 3600.0)
    store = served.http.store
    async with await served.connect() as wire:
        store.gate, arrived = asyncio.Event(), store.arrived
        wire.send(command("GET", "k") * count + command("GETDEL", "k"))
        await until(lambda: store.arrived > arrived)
        served.http.let_pass(4.5)
        await until_pause_is_settled(served)
        store.gate.set()
        assert {await wire.reply() for _ in range(count)} == {bulk("v")}
        assert (await wire.reply()).startswith(b"-TRYAGAIN")


async def test_time_behind_earlier_commands_does_not_count(served):
    """A pipeline may take much longer than one command's timeout."""
    store = served.http.store
    async with await served.connect() as wire:
        store.gate, arrived = asyncio.Event(), store.arrived
        wire.send(command("GET", "k") + command("GETDEL", "k"))
        await until(lambda: store.arrived > arrived)
        for _ in range(100):
            served.http.let_pass(0.1)
        store.gate.set()
        assert [await wire.reply(), await wire.reply()] == [bulk("v")] * 2


@each_command
async def test_command_erases_nothing_once_its_client_has_left(served, words):
    store = served.http.store
    async with await served.connect() as wire:
        store.gate, arrived = asyncio.Event(), store.arrived
        wire.send(command(*words))
        await until(lambda: store.arrived > arrived)
        served.http.let_pass(0.3)
    store.gate.set()
    await until(lambda: not served.http.listener.connections)
    assert await served.call("GET", "k") == bulk("v")


@pytest.mark.parametrize("is_encrypted", ["plain"], indirect=True)
@pytest.mark.parametrize("held_up_s", [0, 3])
@each_command
async def test_half_close_stops_a_delete_only_if_the_node_has_held_it_up(
    served, monkeypatch, words, held_up_s
):
    store = served.http.store
    # The connection's own grace is over at once, but a busy machine must not hold up the command.
    monkeypatch.setattr(sockets, "HALF_CLOSE_GRACE_S", 0)
    async with await served.connect() as wire:
        assert await wire.call("PING") == PONG
        monkeypatch.setattr(sockets, "HALF_CLOSE_GRACE_S", 3)
        store.gate, arrived = asyncio.Event(), store.arrived
        wire.send(command("GET", "k") + command(*words))
        wire.half_close()
        await until(lambda: store.arrived > arrived)
        for _ in range(10 * held_up_s):
            served.http.let_pass(0.1)
        store.gate.set()
        assert await wire.reply() == bulk("v")
        is_rejected = held_up_s or words[0] == "GETDEL"
        assert (await wire.reply()).startswith(b"-TRYAGAIN" if is_rejected else b":1")


async def test_only_skipped_time_counts_as_a_pause_of_the_test_server(wire, monkeypatch):
    """Regression: a stall of a busy machine failed a test with a correct rejection."""
    loop = asyncio.get_running_loop()
    real_s = loop.time
    assert await wire.call("SET", "k", "v") == OK
    monkeypatch.setattr(loop, "time", lambda: real_s() + 4.5)
    assert await wire.call("DEL", "k") == b":1\r\n"
