"""Overload by connections, request bytes and responses: which clients are rejected."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager
from typing import cast

import pytest

from docservice.http.handlers import bulk as bulks
from docservice.http.server.connection import PIPELINED_REQUESTS_MAX, Connection
from kvnode.capacity import listener
from kvnode.topology.settings import HttpSettings
from tests.http.connections import (
    BODY,
    GET,
    TARGET,
    bulk,
    large_answer,
    until_arrived,
    until_no_connection,
)
from tests.support.http import PATIENCE_S, request, serving

MIB = 1024 * 1024


@pytest.fixture(autouse=True)
def _any_pause_is_idleness(monkeypatch):
    monkeypatch.setattr(listener, "EVICT_AFTER_IDLE_S", 0.0)


@asynccontextmanager
async def used(served, count):
    """Open connections that have each completed one request, in order."""
    async with AsyncExitStack() as stack:
        wires = []
        for _ in range(count):
            wires.append(await stack.enter_async_context(await served.connect()))
            assert (await wires[-1].ask(GET)).status == 404
        yield wires


async def gets(wire):
    wire.send(GET)
    try:
        return (await wire.receive()).status == 404
    except ConnectionError, asyncio.IncompleteReadError:
        return False


async def test_longest_idle_connection_is_evicted_for_a_new_one():
    """The evicted connection gets a 408, so a request sent at that moment can be retried."""
    async with serving(http=HttpSettings(connections_max=3)) as served:
        async with used(served, 3) as (first, second, third), await served.connect() as new:
            assert (await new.ask(request("POST", "/documents", BODY))).status == 201
            first.send(request("POST", "/documents", BODY))  # it has not heard yet
            word = await first.receive()
            assert (word.status, word.problem.code) == (408, "request-timeout")
            assert (word.problem.outcome, word.problem.retryable) == ("not_applied", True)
            assert word.headers["connection"] == "close"
            assert await first.ends()
            for wire in (second, third, new):
                assert (await wire.ask(GET)).status == 404
        assert len(served.store.records) == 1


async def test_active_connection_is_never_evicted():
    """A connection whose headers are arriving is also active. The new one is rejected instead."""
    async with serving(http=HttpSettings(connections_max=2)) as served:
        served.store.gate = asyncio.Event()
        async with await served.connect() as busy, await served.connect() as half:
            busy.send(request("DELETE", TARGET))
            half.send(GET[:-2])
            await until_arrived(served, 1)
            async with await served.connect() as new:
                refused = await new.receive()
                assert (refused.status, refused.problem.code) == (503, "too-many-connections")
            assert "the limit of 2 connections" in served.capacity.shortage_warning_text
            served.store.gate.set()
            assert (await busy.receive()).status == 204
            assert (await half.ask(GET[-2:])).status == 410


async def test_all_clients_are_served_at_ten_times_the_connection_limit():
    """Each client leaves its connection idle, and retries when it is told to."""
    settings = HttpSettings(connections_max=8, header_timeout_s=0.1)  # that makes the clock finer
    async with serving(http=settings) as served, AsyncExitStack() as stack:
        for _ in range(80):
            async with asyncio.timeout(PATIENCE_S):
                while not await gets(await stack.enter_async_context(await served.connect())):
                    pass
        assert len(served.listener.connections) <= 8 + served.capacity.rejection_slots_max


async def test_low_memory_reduces_the_connection_limit():
    """Existing connections are still served, however many there are."""
    async with serving() as served, used(served, 2) as (first, _):
        served.capacity.read_available_memory = lambda: 10 * MIB
        served.capacity.measure_memory()
        assert served.capacity.effective_connections_max == 128
        assert "only 10 MiB of memory are left" in served.capacity.shortage_warning_text
        ask = bulk({"op": "get", "id": TARGET[11:]}, 100)
        refused = await first.ask(ask + GET)
        assert (refused.status, refused.problem.code) == (503, "short-of-memory")
        assert (await first.receive()).status == 404
        served.capacity.read_available_memory = lambda: 1024 * MIB
        served.capacity.measure_memory()
        assert (await first.ask(ask)).status == 200


async def test_bulk_requests_over_the_memory_limit_are_rejected():
    """They are rejected before their bodies are read, and accepted again once memory is free."""
    ask = bulk({"op": "delete", "id": TARGET[11:]}, 100)
    async with serving(http=HttpSettings(memory_bytes_max=MIB // 2)) as served:
        served.store.gate = asyncio.Event()
        async with await served.connect() as first, await served.connect() as second:
            first.send(ask)
            await until_arrived(served, 100)
            held = served.capacity.reserved_bytes
            assert MIB / 4 < held < MIB / 2
            refused = await second.ask(ask)
            assert (refused.status, refused.problem.code) == (503, "short-of-memory")
            assert served.capacity.reserved_bytes == held
            served.store.gate.set()
            assert (await first.receive()).status == 200
            assert served.capacity.reserved_bytes == 0


@pytest.mark.slow
async def test_pipelined_requests_use_bounded_memory_and_do_not_block_other_clients():
    """One client pipelines 2,000 requests under a tight memory limit while another is served."""
    count, size = 2_000, PIPELINED_REQUESTS_MAX * 16 * 1024 + 384 * 1024
    async with serving(http=HttpSettings(memory_bytes_max=size * 4 // 3 + 1)) as served:
        async with await served.connect() as greedy, await served.connect() as other:
            greedy.send(GET * count)
            for number in range(count):
                assert (await greedy.receive()).status == 404
                assert served.capacity.reserved_bytes <= size
                if number % 500 == 0:
                    assert (await other.ask(GET)).status == 404
        await until_no_connection(served)
        assert served.capacity.reserved_bytes == 0


@pytest.mark.slow
@pytest.mark.usefixtures("is_encrypted")
async def test_client_disconnect_frees_the_memory_buffered_for_its_connection():
    """The client leaves in mid-body, with pipelined requests, or with an unread response."""
    async with serving(http=HttpSettings(body_timeout_s=PATIENCE_S)) as served:
        ask = await large_answer(served)
        for sent in (ask[:5000], ask, GET * 100 + ask[:-1]):
            async with await served.connect() as wire:
                wire.pause()
                wire.send(sent)
                async with asyncio.timeout(PATIENCE_S):
                    while not served.capacity.reserved_bytes:  # noqa: ASYNC110 (there is no event)
                        await asyncio.sleep(0)
                wire.abort()
            await until_no_connection(served)
            assert served.capacity.reserved_bytes == 0


async def test_bulk_results_over_the_memory_limit_fail_individually():
    """A result that does not fit fails alone and can be retried. No other client is affected."""
    size = 5 * MIB
    async with serving(http=HttpSettings(memory_bytes_max=size)) as served:
        ask = await large_answer(served)
        async with await served.connect() as slow, await served.connect() as other:
            slow.send(ask)  # all of its answer would have 12 MB
            results = json.loads((await slow.receive()).body)["results"]
            statuses = [result["status"] for result in results]
            fitting = statuses.count(200)
            assert 100 < fitting < size / (6 * 2048)
            assert statuses == [200] * fitting + [503] * (1000 - fitting)
            assert results[-1]["problem"]["code"] == "short-of-memory"
            assert (await other.ask(GET)).status == 404
            assert served.capacity.reserved_bytes == 0


async def test_pipelining_client_does_not_starve_others(served):
    async with await served.connect() as greedy, await served.connect() as other:
        greedy.send(GET * 3000)
        assert (await other.ask(GET)).status == 404
        assert len(served.metrics.observed) < 200


async def test_bulk_requests_share_one_concurrency_limit(monkeypatch):
    monkeypatch.setattr(bulks, "CONCURRENT_OPERATIONS_MAX", 60)
    raw = bulk({"op": "delete", "id": TARGET[11:]}, 100)
    async with serving() as served, AsyncExitStack() as stack:
        served.store.gate = asyncio.Event()
        wires = [await stack.enter_async_context(await served.connect()) for _ in range(4)]
        for wire in wires:
            wire.send(raw)
        await until_arrived(served, 60 + 30 + 20 + 15)
        for _ in range(100):
            await asyncio.sleep(0)
        assert served.store.arrived == 60 + 30 + 20 + 15
        served.store.gate.set()
        for wire in wires:
            assert (await wire.receive()).status == 200


async def test_client_disconnect_cancels_unstarted_bulk_operations(monkeypatch):
    """Operations that have started are completed, because other nodes may already have them.

    A client that leaves with an unread response resets the connection. A client that has read
    everything only closes it. That looks like a half-close, so it is served to the end.
    """
    monkeypatch.setattr(bulks, "CONCURRENT_OPERATIONS_MAX", 10)
    raw = bulk({"op": "create", "content": "x"}, 100)
    async with serving() as served:
        async with await served.connect() as wire:
            wire.pause()
            wire.send(GET)
            await until_arrived(served, 1)
            served.store.gate = asyncio.Event()
            wire.send(raw)
            await until_arrived(served, 11)
            wire.abort()
        (connection,) = served.listener.connections
        async with asyncio.timeout(PATIENCE_S):
            while cast("Connection", connection).transport:  # noqa: ASYNC110 (there is no event)
                await asyncio.sleep(0)
        served.store.gate.set()
        await until_no_connection(served)
        assert len(served.store.records) == 10


@pytest.mark.parametrize("expectation", ["100-continue", "anything"])
async def test_expect_header_is_ignored_in_http10_requests(served, expectation):
    """RFC 9110, section 10.1.1: the header is ignored, and no 100 is ever sent."""
    raw = request("POST", "/documents", BODY, Expect=expectation).replace(b"HTTP/1.1", b"HTTP/1.0")
    async with await served.connect() as wire:
        wire.send(raw[: -len(BODY)])
        await wire.drain()
        assert (await wire.ask(BODY)).status == 201
        assert await wire.ends()


@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS"])
async def test_server_responds_to_the_default_health_check_requests_of_load_balancers(
    served, method
):
    """HAProxy asks for OPTIONS / by HTTP/1.0, without a Host."""
    answer = await served.ask(f"{method} / HTTP/1.0\r\n\r\n".encode(), head=method == "HEAD")
    assert 200 <= answer.status < 400
