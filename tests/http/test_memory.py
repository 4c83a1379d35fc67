"""A connection's memory is counted, limited, and freed without a garbage collection."""

import asyncio
import gc
import json
import socket
import tracemalloc
from contextlib import contextmanager

import pytest

from docservice.http.server.connection import Connection
from kvnode.capacity import sockets
from kvnode.capacity.capacity import UNCOUNTED_RECORD_BYTES_MAX
from kvnode.capacity.listener import TCP_NOTSENT_LOWAT
from kvnode.capacity.sockets import UNCOUNTED_TLS_MESSAGE_BYTES
from kvnode.errors import ShortOfMemory, WriteTimeout
from kvnode.topology.settings import DocumentSettings
from tests.http.connections import GET, TARGET, bulk, until_arrived, until_no_connection
from tests.redis.support import until
from tests.support.capacity import use_up_memory
from tests.support.http import request, serving

LARGE = bytes(1_000_000)
PUT_LARGE = request("PUT", "/objects/large", LARGE)
GET_LARGE = request("GET", "/objects/large")
CHUNKED = request("PUT", "/objects/chunked", Transfer_Encoding="chunked")

pytestmark = pytest.mark.usefixtures("is_encrypted")
with_tls = pytest.mark.parametrize("is_encrypted", ["TLS"], indirect=True)


@pytest.fixture
async def served(is_encrypted):
    async with serving(documents=DocumentSettings(content_bytes_max=len(LARGE))) as running:
        yield running


@contextmanager
def traced_memory():
    """Yield a function that returns how much Python has allocated and not freed since the start."""
    gc.disable()
    tracemalloc.start()
    try:
        yield lambda: tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
        gc.enable()


def connection_of(served):
    (connection,) = served.listener.connections
    return connection


def chunk(data):
    return b"%x\r\n%b\r\n" % (len(data), data)


@pytest.mark.parametrize(
    "raw",
    [PUT_LARGE, request("POST", "/documents", json.dumps({"content": "x" * 900_000}).encode())],
    ids=["object", "document"],
)
async def test_failed_upload_is_freed_while_its_connection_stays_open(served, raw):
    async with await served.connect() as wire:
        await wire.ask(GET)
        with traced_memory() as allocated:
            served.store.failure = WriteTimeout("1 of 2")
            assert (await wire.ask(raw)).status == 504
            # The last response's callbacks are gone once the next one has arrived.
            await wire.ask(request("GET", "/"))
            assert allocated() < 600_000


async def test_closed_connection_is_freed_without_a_garbage_collection(served):
    gc.collect()
    with traced_memory():
        for raw in (GET, PUT_LARGE, PUT_LARGE[:5000], b"BREW / HTTP/1.1\r\n\r\n", GET * 50):
            async with await served.connect() as wire:
                await wire.ask(GET)
                wire.send(raw)
            await until_no_connection(served)
        await until(lambda: not any(type(item) is Connection for item in gc.get_objects()))


async def test_bodies_of_pipelined_requests_are_counted(served):
    served.store.gate = asyncio.Event()
    async with await served.connect() as wire:
        wire.send(request("DELETE", TARGET) + request("PUT", "/objects/k", bytes(100_000)) * 20)
        await until(lambda: served.capacity.reserved_bytes > 2_000_000)
        served.store.gate.set()


async def test_pipeline_that_does_not_fit_is_dropped_and_gets_an_error(served):
    served.store.gate, memory = asyncio.Event(), use_up_memory(served.capacity)
    async with await served.connect() as wire:
        wire.send(request("DELETE", TARGET))
        await until_arrived(served, 1)
        wire.send(request("PUT", "/objects/k", b"v") * 50)
        await until(lambda: any(served.capacity.rejection_counts.values()))
        served.store.gate.set()
        assert (await wire.receive()).status == 204
        assert (await wire.receive()).problem.code == "short-of-memory"
        assert await wire.ends()
    assert len(served.store.records) == 1
    memory.resize(0)


async def test_chunked_upload_reserves_memory_as_it_arrives(served):
    memory = use_up_memory(served.capacity)
    async with await served.connect() as wire:
        wire.send(CHUNKED)
        await until(lambda: served.listener.requests_in_flight)
        assert (await wire.ask(chunk(b"small") + chunk(b""))).status == 201
        wire.send(CHUNKED)
        await until(lambda: served.listener.requests_in_flight)
        assert (await wire.ask(chunk(LARGE[:50_000]))).problem.code == "short-of-memory"
    memory.resize(0)


async def test_fast_path_leaves_large_documents_to_the_store_which_counts_them(served):
    size = UNCOUNTED_RECORD_BYTES_MAX + 1
    created = await served.call("POST", "/documents", json.dumps({"content": "x" * size}).encode())
    assert (await served.call("GET", created.headers["location"])).status == 200
    assert not served.metrics.native[-1]


async def test_fast_path_leaves_large_responses_to_the_connection_which_counts_them(served):
    """JSON escapes make the response six times as large as the record."""
    content = "\0" * (UNCOUNTED_TLS_MESSAGE_BYTES // 6 + 1)
    created = await served.call("POST", "/documents", json.dumps({"content": content}).encode())
    response = await served.call("GET", created.headers["location"])
    assert json.loads(response.body)["content"] == content
    assert not served.metrics.native[-1]


async def test_bulk_request_stops_reading_once_memory_is_short(served):
    served.store.failure = ShortOfMemory()
    response = await served.ask(bulk({"op": "get", "key": "large"}, 100))
    results = json.loads(response.body)["results"]
    assert [result["problem"]["code"] for result in results] == ["short-of-memory"] * 100
    assert 0 < served.store.arrived <= 8


async def test_unread_response_is_counted_and_dropped_early_only_while_memory_is_exhausted(served):
    assert (await served.ask(PUT_LARGE)).status == 201
    await until_no_connection(served)
    async with await served.connect() as wire:
        wire.pause()
        wire.send(GET_LARGE * 20)
        await until(lambda: served.listener.connections and connection_of(served)._output.is_paused)
        assert served.capacity.reserved_bytes > connection_of(served)._output.unsent_bytes
        served.let_pass(2)
        assert not connection_of(served).transport.is_closing()
        memory = use_up_memory(served.capacity, 1)
        await until(lambda: served.let_pass(0.1) or not served.listener.connections)
        assert served.clock.ahead_s < served.listener.http.body_timeout_s
        wire.abort()
    memory.resize(0)


async def test_sockets_have_keepalives_and_limited_buffers(served):
    async with await served.connect() as wire:
        await wire.ask(GET)
        accepted = connection_of(served).transport.get_extra_info("socket")
        assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert 0 < accepted.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) < 100_000
        assert (await wire.ask(PUT_LARGE)).status == 201
        assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == 384 * 1024


@with_tls
async def test_idle_connection_with_large_tls_buffers_is_closed_if_requests_need_them(served):
    async with await served.connect() as large, await served.connect() as small:
        assert (await large.ask(PUT_LARGE)).status == 201
        assert (await small.ask(GET)).status == 404
        assert served.capacity.reserved_bytes > 100_000
        served.let_pass(5)
        assert (await large.ask(GET)).status == 404
        memory = use_up_memory(served.capacity, 1 / 2)
        served.let_pass(5)
        assert (await large.receive()).status == 408
        assert (await small.ask(GET)).status == 404
    memory.resize(0)


async def test_oversized_upload_gets_its_413_however_it_pauses(served):
    async with await served.connect() as wire:
        wire.pause()
        wire.send(request("PUT", "/objects/k", Content_Length=str(6 * len(LARGE))))
        await until(lambda: served.metrics.observed)
        for _ in range(6):
            served.let_pass(1.5)
            wire.send(LARGE)
            await wire.drain()
        wire.resume()
        assert (await wire.receive()).problem.code == "content-too-large"


@pytest.mark.parametrize("limit", ["time", "bytes"])
async def test_oversized_upload_is_discarded_only_within_limits(served, monkeypatch, limit):
    monkeypatch.setattr(sockets, "DISCARDED_BYTES_MAX", len(LARGE) // 2)
    async with await served.connect() as wire:
        head = request("PUT", "/objects/k", Content_Length=str(10**12))
        assert (await wire.ask(head)).status == 413
        if limit == "time":
            served.let_pass(served.listener.http.body_timeout_s + 1)
        else:
            wire.send(LARGE)
        await until_no_connection(served)
        wire.abort()


@pytest.mark.parametrize(("method", "status"), [("PUT", 413), ("PATCH", 405)])
async def test_proxy_gets_an_early_response_only_after_the_body(served, method, status):
    head = request(method, "/objects/k", Content_Length="2000000", X_Forwarded_For="127.0.0.1")
    async with await served.connect() as wire:
        wire.send(head + LARGE)
        await until(lambda: served.listener.requests_in_flight)
        await until(lambda: connection_of(served)._parser.body.is_discarding)
        assert not served.metrics.observed
        assert (await wire.ask(LARGE)).status == status
        assert (await wire.ask(GET)).status == 404
        wire.send(head)
        await until(lambda: served.listener.requests_in_flight)
        served.let_pass(served.listener.http.body_timeout_s + 1)
        assert (await wire.receive()).status == status


async def test_new_requests_wait_for_their_turn_after_several_large_reads(served):
    async with await served.connect() as wire:
        for raw, status in ((GET, 404), (PUT_LARGE, 201), (GET_LARGE, 200)):
            served.capacity.large_records_left = 0
            assert (await wire.ask(raw)).status == status
            assert served.capacity.large_records_left > 0


@contextmanager
def held_turns(served, monkeypatch):
    """Yield the list of the calls that wait for a turn. They get it when the block ends."""
    scheduler, waiting = served.listener.scheduler, []
    with monkeypatch.context() as patch:
        patch.setattr(scheduler, "call_soon", lambda call, **_: waiting.append(call))
        yield waiting
    for call in waiting:
        scheduler.call_soon(call, is_pipelined=True)


@pytest.mark.parametrize(
    "raw", [PUT_LARGE, CHUNKED + chunk(LARGE) + chunk(b"")], ids=["sized", "chunked"]
)
async def test_large_body_waits_for_its_turn_and_a_small_one_does_not(served, monkeypatch, raw):
    async with await served.connect() as wire:
        with held_turns(served, monkeypatch) as waiting:
            wire.send(raw)
            await until(lambda: waiting or served.store.arrived)
            assert not served.store.arrived
            small = CHUNKED.replace(b"/chunked", b"/small") + chunk(b"small") + chunk(b"")
            assert (await served.ask(small)).status == 201
        assert (await wire.receive()).status == 201


async def test_large_body_is_not_stored_after_its_request_was_aborted(served, monkeypatch):
    async with await served.connect() as wire:
        with held_turns(served, monkeypatch) as waiting:
            wire.send(request("POST", "/documents", b'{"content": "%b"}' % (b"x" * 900_000)))
            await until(lambda: waiting or served.store.arrived)
            connection_of(served).cancel_and_close()
        await until_no_connection(served)
        await served.listener.scheduler.next_turn()
    assert not served.store.arrived


async def test_bulk_gets_wait_for_their_turn_after_several_large_reads(served, monkeypatch):
    served.store.gate = asyncio.Event()
    async with await served.connect() as wire:
        with held_turns(served, monkeypatch) as waiting:
            wire.send(bulk({"op": "get", "key": "large"}, 15))
            await until(lambda: served.store.arrived)
            served.capacity.large_records_left, first_group = 0, served.store.arrived
            served.store.gate.set()
            await until(lambda: waiting or served.store.arrived > first_group)
            assert served.store.arrived == first_group
        assert len(json.loads((await wire.receive()).body)["results"]) == 15
