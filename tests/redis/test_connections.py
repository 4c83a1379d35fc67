"""Pipelining, backpressure, limits, deadlines and draining."""

import asyncio
import socket
from random import Random

import pytest

from docservice.redis.connection import (
    BUFFERED_INPUT_BYTES_MAX,
    SLOW_CLIENT_BUFFER_BYTES_MAX,
    UNSENT_REPLY_BYTES_MAX,
)
from kvnode.capacity.sockets import ClientSocket
from kvnode.topology.settings import HttpSettings
from tests.redis.support import NIL, OK, PONG, RedisWire, bulk, command, serving, until
from tests.support import http
from tests.support.capacity import use_up_memory
from tests.support.http import PATIENCE_S

MIB = 1024 * 1024


@pytest.fixture
async def served(is_encrypted):
    async with serving(content_bytes_max=100_000) as running:
        yield running


async def held_at_the_store(served, wire, *commands, arriving=1):
    """Send commands that the store does not finish until the returned event is set."""
    store = served.http.store
    store.gate, before = asyncio.Event(), store.arrived
    wire.send(b"".join(command(*words) for words in commands))
    await until(lambda: store.arrived >= before + arriving)
    assert store.arrived == before + arriving
    return store.gate


def connection_of(served):
    (connection,) = served.http.listener.connections
    return connection


@pytest.mark.slow
async def test_pipelined_commands_get_the_same_replies_as_sequential_ones(served, wire):
    random, store = Random(1), served.http.store
    reached = store._reached

    async def reached_late(*arguments):
        for _ in range(random.randrange(6)):
            future = asyncio.get_running_loop().create_future()
            future.get_loop().call_soon(future.set_result, None)
            await future
        await reached(*arguments)

    store._reached = reached_late
    shapes = ["SET {} v", "SETNX {} w", "GET {}", "GET {}", "GETDEL {}", "MGET {} {}", "DEL {} {}"]
    shapes += ["HELLO 3", "HELLO 2", "ECHO 1"]
    plan = [
        (random.choice(shapes), at // 9 + random.randrange(3), at // 9 + random.randrange(3))
        for at in range(400)
    ]
    together, alone = (
        [["HELLO", 2], *(shape.format(f"{name}{a}", f"{name}{b}").split() for shape, a, b in plan)]
        for name in "xy"
    )
    assert await wire.pipeline(together) == [await wire.call(*words) for words in alone]


async def test_commands_on_different_keys_run_concurrently_up_to_a_limit(served, wire):
    gate = await held_at_the_store(served, wire, *(["GET", n] for n in range(100)), arriving=64)
    gate.set()
    assert [await wire.reply() for _ in range(100)] == [NIL] * 100


async def test_pipelined_commands_wait_instead_of_exhausting_the_memory_limit(served, wire):
    capacity = served.http.capacity
    capacity.reserved_bytes_max = 500_000
    gate = await held_at_the_store(served, wire, *(["GET", n] for n in range(9)), arriving=3)
    assert capacity.reserved_bytes < 250_000
    gate.set()
    assert [await wire.reply() for _ in range(9)] == [NIL] * 9
    assert not any(capacity.rejection_counts.values())


async def test_connection_paused_by_backpressure_does_not_time_out(served, wire):
    gate = await held_at_the_store(served, wire, ["GET", "k"], ["GET", "k"])
    wire.send(command("ECHO", bytes(50_000)) * 40)
    await until(lambda: not connection_of(served).transport.is_reading())
    input_bytes = served.http.capacity.reserved_bytes - connection_of(served)._tls_memory.size
    assert BUFFERED_INPUT_BYTES_MAX < input_bytes < MIB
    served.http.let_pass(60)
    gate.set()
    assert [await wire.reply() for _ in range(42)] == [NIL] * 2 + [bulk(bytes(50_000))] * 40
    assert await wire.call("PING") == PONG
    assert served.http.capacity.reserved_bytes == connection_of(served)._tls_memory.size


async def test_a_client_may_send_a_whole_pipeline_before_it_reads(served, wire):
    await wire.call("SET", "k", bytes(100_000))
    wire.pause()
    wire.send(command("GET", "k") * 200 + command("ECHO", bytes(100_000)) * 60)
    await until(lambda: served.http.capacity.reserved_bytes > 6_000_000)
    wire.resume()
    for _ in range(260):
        assert await wire.reply() == bulk(bytes(100_000))


async def test_client_that_never_reads_uses_bounded_memory_and_is_disconnected(served, wire):
    capacity = served.http.capacity
    wire.pause()
    wire.send(command("ECHO", bytes(100_000)) * 300)
    buffered_bytes_max = SLOW_CLIENT_BUFFER_BYTES_MAX + UNSENT_REPLY_BYTES_MAX
    await until(lambda: capacity.reserved_bytes > buffered_bytes_max)
    await until(lambda: not connection_of(served).transport.is_reading())
    assert capacity.reserved_bytes < buffered_bytes_max + 2 * MIB
    served.http.let_pass(11)
    await until(lambda: not served.http.listener.connections)
    assert capacity.reserved_bytes == 0
    wire.abort()


async def test_argument_that_looks_like_a_command_is_not_run_if_it_arrives_separately(served, wire):
    value = command("GET", "k")
    wire.send(command("ECHO", value).removesuffix(value + b"\r\n"))
    await until(lambda: served.http.capacity.reserved_bytes)
    held = served.http.capacity.reserved_bytes
    wire.send(value)
    await until(lambda: served.http.capacity.reserved_bytes > held)
    wire.send(b"\r\n")
    assert await wire.reply() == bulk(value)


async def test_command_over_the_memory_limit_gets_oom_error(served, wire):
    served.http.capacity.reserved_bytes_max = 10_000
    wire.send(command("SET", "k", bytes(90_000))[:-9])
    assert (await wire.reply()).startswith(b"-OOM ")
    assert await wire.ends()


async def test_incomplete_command_times_out_but_an_idle_connection_does_not(served, wire):
    assert await wire.call("PING") == PONG
    served.http.let_pass(86_400)
    wire.send(command("PING") + command("SET", "k", "value")[:-3])
    assert await wire.reply() == PONG
    served.http.let_pass(6)
    held = served.http.capacity.reserved_bytes
    wire.send(b"e")
    await until(lambda: served.http.capacity.reserved_bytes > held)
    served.http.let_pass(6)
    assert await wire.rest() == b"-ERR the command did not arrive within 10 s\r\n"
    assert served.http.store.writes == []


@pytest.mark.parametrize(
    ("ending", "last"),
    [
        (b"QUIT\r\n", OK),
        (b"*1\r\n:1\r\n", b"-ERR Protocol error: expected '$'\r\n"),
        (b"POST / HTTP/1.1\r\n", b"-ERR Protocol error: this port speaks the Redis protocol, not"),
    ],
)
async def test_commands_before_a_quit_or_protocol_error_finish_and_later_commands_are_dropped(
    served, wire, ending, last
):
    gate = await held_at_the_store(served, wire, ["SET", "early", "v"])
    wire.send(ending + b"SET late v\r\n")
    await until(lambda: connection_of(served)._is_closing)
    gate.set()
    assert (await wire.rest()).startswith(OK + last)
    assert len(served.http.store.writes) == 1


async def test_half_closed_client_gets_all_replies():
    async with serving() as served, await served.connect() as wire:
        wire.send(b"SET k v\r\n\r\n" + b"GET k\n" * 300 + b"GET inco")
        wire.half_close()
        assert await wire.rest() == OK + bulk("v") * 300


async def test_disconnect_lets_the_running_command_finish_and_drops_queued_ones(served, wire):
    gate = await held_at_the_store(served, wire, ["SET", "k", "v"], ["GETDEL", "k"])
    connection_of(served).transport.abort()
    await until(lambda: served.metrics.connection_count == 0)
    gate.set()
    await until(lambda: not served.http.listener.connections)
    assert await served.call("GET", "k") == bulk("v")


async def test_redis_and_http_share_one_connection_limit(is_encrypted):
    async with (
        serving(http=HttpSettings(connections_max=1)) as served,
        await served.connect() as idle,
    ):
        assert await idle.call("PING") == PONG
        assert (await served.http.call("GET", "/objects/k")).status == 503
        assert await served.call("PING") == b"-ERR max number of clients reached\r\n"
        served.http.let_pass(3)
        assert await served.call("PING") == PONG
        assert await idle.ends()


async def test_commands_beyond_the_request_limit_are_rejected():
    async with serving(http=HttpSettings(requests_max=1)) as served, await served.connect() as wire:
        gate = await held_at_the_store(served, wire, ["GET", "a"], ["SET", "b", "v"], ["PING"])
        gate.set()
        assert [(await wire.reply())[:7] for _ in range(3)] == [NIL, b"-TRYAGA", PONG]


async def test_draining_node_disconnects_clients_between_commands(served, wire):
    listener = served.http.listener
    assert await wire.call("PING") == PONG
    listener.disconnect_clients_while(lambda: True)
    served.http.let_pass(0)
    gate = await held_at_the_store(served, wire, ["SET", "k", "v"], ["GET", "k"])
    assert (listener.clients_active_during_drain(5), listener.requests_in_flight) == (
        ["127.0.0.1"],
        1,
    )
    served.http.let_pass(2)
    gate.set()
    assert await wire.rest() == OK + bulk("v")


async def test_shutdown_finishes_the_commands_already_received(served, wire):
    gate = await held_at_the_store(served, wire, ["SET", "k", "v"], ["GETDEL", "k"])
    stopping = asyncio.create_task(served.http.listener.stop(PATIENCE_S))
    await until(lambda: served.http.listener.draining)
    gate.set()
    assert await wire.rest() == OK + bulk("v")
    wire.abort()
    await stopping


@pytest.mark.parametrize("line", ["SET k v", "GET k", "DEL a b"])
async def test_shutdown_aborts_commands_after_the_grace_period(served, wire, line):
    await held_at_the_store(served, wire, line.split(), arriving=1 + line.startswith("DEL"))
    await served.http.listener.stop(0)
    assert not await wire.answers()
    served.http.store.gate.set()


async def test_plain_text_on_a_tls_port_gets_an_explanation(monkeypatch):
    monkeypatch.setattr(http, "ENCRYPTED", True)
    async with serving() as served:
        streams = await asyncio.open_connection("127.0.0.1", served.port)
        async with RedisWire(*streams) as wire:
            assert b"rediss://" in await wire.call("PING")


async def test_large_set_gets_oom_while_memory_is_short_and_small_commands_work(served, wire):
    memory = use_up_memory(served.http.capacity)
    assert await wire.pipeline([["SET", "a", 1], ["GET", "a"]]) == [OK, bulk(1)]
    assert (await wire.call("SET", "k", bytes(30_000))).startswith(b"-OOM")
    assert len(served.http.store.writes) == 1
    memory.resize(0)


async def test_taken_value_is_delivered_although_memory_runs_out_meanwhile(is_encrypted):
    value = bytes(1_000_000)
    async with serving(content_bytes_max=len(value)) as served, await served.connect() as wire:
        await wire.call("SET", "k", value)
        gate = await held_at_the_store(served, wire, ["GETDEL", "k"])
        memory = use_up_memory(served.http.capacity, 1)
        wire.pause()
        gate.set()
        await until(lambda: not served.http.listener.requests_in_flight)
        wire.resume()
        assert await wire.reply() == bulk(value)
        memory.resize(0)


async def test_steady_reader_of_a_long_pipeline_does_not_time_out(served, wire):
    await wire.call("SET", "k", bytes(100_000))
    wire.send(command("GET", "k") * 60)
    for _ in range(60):
        assert await wire.reply() == bulk(bytes(100_000))
        served.http.let_pass(0.3)


async def test_connection_has_tcp_keepalives(served, wire):
    await wire.call("PING")
    accepted = connection_of(served).transport.get_extra_info("socket")
    assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 60


async def test_small_replies_of_a_pipeline_are_written_together(served, monkeypatch):
    written, write = [], ClientSocket._write

    def record(connection, *parts):
        written.append(b"".join(parts))
        write(connection, *parts)

    monkeypatch.setattr(ClientSocket, "_write", record)
    async with await served.connect() as wire:
        assert await wire.pipeline([("PING",)] * 3) == [PONG] * 3
        assert written == [b"+PONG\r\n" * 3]
