"""A connection from accept to close: ordering, deadlines, limits and shutdown.

All of it holds in plain text and over TLS, except that TLS has no half-closed connections.
"""

import asyncio
import json
import socket
from contextlib import AsyncExitStack
from unittest.mock import Mock

import pytest

from cluster.edge.policy import IDLE_BACKEND_HEALTH_CHECK_INTERVAL_S
from docservice.http.server import connection
from docservice.http.server.connection import PIPELINED_REQUESTS_MAX
from docservice.http.wire.bodies import Document
from docservice.http.wire.routes import DOCUMENT_BY_ID_ROUTE
from kvnode.topology.settings import HttpSettings
from tests.http.connections import (
    BODY,
    GET,
    TARGET,
    large_answer,
    until_arrived,
    until_no_connection,
)
from tests.support.http import PATIENCE_S, request, serving

POST_HEAD = b"POST /documents HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"


pytestmark = pytest.mark.usefixtures("is_encrypted")
in_plain_text = pytest.mark.parametrize("is_encrypted", ["plain"], indirect=True)


async def until_answered(served, count):
    async with asyncio.timeout(PATIENCE_S):
        while len(served.metrics.observed) < count:  # noqa: ASYNC110 - as above
            await asyncio.sleep(0)


# Order.


@pytest.mark.slow
async def test_pipelined_requests_are_answered_in_order(served):
    """Far more requests are sent than are parsed ahead. The rest are held back, not lost."""
    count = 20 * PIPELINED_REQUESTS_MAX
    async with await served.connect() as wire:
        for number in range(count):
            content = json.dumps({"content": f"number {number}"}).encode()
            wire.send(request("POST", "/documents", content, Prefer="return=representation"))
        for number in range(count):
            assert (await wire.receive()).json(Document).content == f"number {number}"


async def test_request_body_may_arrive_in_arbitrary_chunks(served):
    """The body is split anywhere, even within a character, with Content-Length or chunked."""
    body = json.dumps({"content": "é😀" * 9}, ensure_ascii=False).encode()
    for step in (1, 3, 50):
        pieces = [body[start : start + step] for start in range(0, len(body), step)]
        async with await served.connect() as wire:
            wire.send(POST_HEAD + f"Content-Length: {len(body)}\r\n\r\n".encode())
            for piece in pieces:
                wire.send(piece)
                await wire.drain()
            assert (await wire.receive()).status == 201
            wire.send(POST_HEAD + b"Transfer-Encoding: Chunked\r\n\r\n")
            for piece in pieces:
                wire.send(b"%x;extension=1\r\n%b\r\n" % (len(piece), piece))
                await wire.drain()
            assert (await wire.ask(b"0\r\nTrailer: ignored\r\n\r\n" + GET)).status == 201
            assert (await wire.receive()).status == 404


async def test_expect_header_gets_100_continue(served):
    async with await served.connect() as wire:
        wire.send(POST_HEAD + b"Expect: 100-continue\r\nContent-Length: 15\r\n\r\n")
        await wire.continues()
        assert (await wire.ask(BODY)).status == 201


async def test_body_of_get_or_delete_is_ignored(served):
    async with await served.connect() as wire:
        for method in ("GET", "DELETE", "GET"):
            wire.send(request(method, TARGET, BODY))
        assert [(await wire.receive()).status for _ in range(3)] == [404, 204, 410]


async def test_server_reads_the_next_request_on_a_connection_after_a_large_body(served):
    """Reading pauses while the body arrives, and resumes whether or not the handler uses it."""
    bulk = b'{"operations":[]}'.ljust(200_000)
    async with await served.connect() as wire:
        for method, target in (("POST", "/documents/_bulk"), ("GET", TARGET)):
            for _ in range(2):
                await wire.ask(request(method, target, bulk))


async def test_get_request_with_an_unsent_body_gets_a_response_and_the_connection_closes(
    served,
):
    """The response is ready at once, so reading the body would be pointless."""
    async with await served.connect() as wire:
        response = await wire.ask(request("GET", TARGET, None, Content_Length="100"))
        assert (response.status, response.headers["connection"]) == (404, "close")
        assert await wire.ends()


# Kinds of clients.


@pytest.mark.parametrize(
    ("lines", "connection"),
    [
        (f"GET {TARGET} HTTP/1.1\r\nHost: a\r\n", None),
        (f"GET {TARGET} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n", "close"),
        (f"GET {TARGET} HTTP/1.0\r\n", "close"),
        (f"GET {TARGET} HTTP/1.0\r\nConnection: keep-alive\r\n", "keep-alive"),
    ],
)
async def test_keep_alive_follows_http_version_and_connection_header(served, lines, connection):
    async with await served.connect() as wire:
        response = await wire.ask(lines.encode() + b"\r\n")
        assert response.headers.get("connection") == connection
        if connection == "close":
            assert await wire.ends()
        else:
            assert (await wire.ask(GET)).status == 404


@pytest.mark.parametrize("protocol", ["websocket", "h2c", "TLS/1.0, x"])
@pytest.mark.parametrize("apart", [False, True])
async def test_upgrade_header_is_ignored(served, protocol, apart):
    """RFC 9110, section 7.8. Some clients send it with each request, and send the body later."""
    offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": protocol, "HTTP2-Settings": "AAMA"}
    async with await served.connect() as wire:
        for _ in range(2):
            created = request("POST", "/documents", BODY, **offer)
            head, body = created[: -len(BODY)], created[-len(BODY) :]
            wire.send(head if apart else created)
            if apart:
                await wire.drain()
                await asyncio.sleep(0.01)
                wire.send(body)
            assert (await wire.receive()).status == 201
            assert (await wire.ask(request("GET", TARGET, **offer))).status == 404


async def test_requests_pipelined_after_an_upgrade_header_are_served(served):
    """The parser treats the rest as another protocol. Bodies have a length or are chunked."""
    offer = {"Connection": "Upgrade", "Upgrade": "h2c"}
    head = POST_HEAD + b"Connection: Upgrade\r\nUpgrade: h2c\r\nTransfer-Encoding: chunked\r\n\r\n"
    async with await served.connect() as wire:
        wire.send(request("POST", "/documents", BODY, **offer) + request("GET", TARGET, **offer))
        wire.send(head + b"%x\r\n%b\r\n0\r\n\r\n" % (len(BODY), BODY) + GET)
        assert [(await wire.receive()).status for _ in range(4)] == [201, 404, 201, 404]
        assert (
            await wire.ask(
                request("POST", "/documents", BODY, Connection="close, Upgrade", Upgrade="h2c")
            )
        ).status == 201
        assert await wire.ends()


async def test_request_target_may_be_an_absolute_url(served):
    assert (await served.call("DELETE", f"http://stele:1/{TARGET[1:]}")).status == 204
    assert (await served.call("GET", f"http://stele{TARGET}?r=1")).status == 410
    assert (await served.call("GET", "http://stele")).problem.code == "no-such-page"


@in_plain_text
async def test_half_closed_client_gets_all_responses(served):
    """Requests run one at a time, so that a pipelining client can't monopolise the store."""
    served.store.gate = asyncio.Event()
    async with await served.connect() as wire:
        wire.send(request("DELETE", TARGET) + GET + GET)
        wire.half_close()
        await until_arrived(served, 1)
        assert served.store.arrived == 1
        served.store.gate.set()
        responses = [await wire.receive() for _ in range(3)]
        assert [response.status for response in responses] == [204, 410, 410]
        assert responses[-1].headers["connection"] == "close"
        assert await wire.ends()


@pytest.mark.parametrize("resets", [False, True])
async def test_client_disconnect_does_not_cancel_its_write(served, resets):
    """The write has already started on other nodes, so it runs to completion."""
    served.store.gate = asyncio.Event()
    async with await served.connect() as wire:
        wire.send(request("POST", "/documents", BODY))
        await until_arrived(served, 1)
        if resets:
            wire.abort()
    served.store.gate.set()
    await until_no_connection(served)
    assert len(served.store.records) == 1


async def start_slow_create(served, wire, sent_meanwhile=b""):
    """Send a create that waits at the store's gate, and then further bytes."""
    served.store.gate = asyncio.Event()
    wire.send(request("POST", "/documents", BODY))
    await until_arrived(served, 1)
    wire.send(sent_meanwhile)
    (parser,) = (client._parser for client in served.listener.connections)
    async with asyncio.timeout(PATIENCE_S):
        while sent_meanwhile and parser.is_between_requests:  # noqa: ASYNC110 - as above
            await asyncio.sleep(0)


async def test_request_that_arrives_during_another_is_served_after_it(served):
    async with await served.connect() as wire:
        await start_slow_create(served, wire)
        (client,) = served.listener.connections
        wire.send(GET)
        async with asyncio.timeout(PATIENCE_S):
            while not client._request_queue:  # noqa: ASYNC110 - as above
                await asyncio.sleep(0)
        served.store.gate.set()
        assert [(await wire.receive()).status for _ in range(2)] == [201, 404]


async def test_head_that_starts_to_arrive_during_a_request_times_out(served):
    async with await served.connect() as wire:
        await start_slow_create(served, wire, GET[:-2])
        served.store.gate.set()
        assert (await wire.receive()).status == 201
        served.let_pass(served.listener.http.header_timeout_s + 1)
        assert (await wire.receive()).status == 408


async def test_connection_is_closed_if_shedding_starts_during_its_request(served):
    async with await served.connect() as wire:
        await start_slow_create(served, wire)
        served.listener._should_shed_clients = lambda: True
        served.let_pass(0)
        served.store.gate.set()
        assert (await wire.receive()).headers["connection"] == "close"


async def test_response_to_head_leaves_no_body_on_its_connection(served):
    async with await served.connect() as wire:
        wire.send(request("HEAD", TARGET))
        assert (await wire.receive(head=True)).status == 404
        assert (await wire.ask(GET)).status == 404


# Deadlines. Where a client has to be in time, no time passes but what the test lets pass.


@pytest.mark.parametrize("start", [b"G", b"GET / HTTP/1.1\r\n", GET[:-2], b"\r\n"])
async def test_incomplete_headers_time_out(start):
    """A client could otherwise hold a connection with a byte now and then."""
    settings = HttpSettings(header_timeout_s=0.05)
    async with serving(http=settings) as served, await served.connect() as wire:
        response = await wire.ask(start)
        assert (response.status, response.problem.code) == (408, "request-timeout")
        assert response.problem.retryable
        assert await wire.ends()


@pytest.mark.parametrize(
    "start",
    [
        POST_HEAD + b"Content-Length: 15\r\n\r\n",
        POST_HEAD + b"Content-Length: 15\r\n\r\n" + BODY[:-1],
        POST_HEAD + b"Transfer-Encoding: chunked\r\n\r\n5\r\n",
        POST_HEAD + b"Transfer-Encoding: chunked\r\n\r\nf\r\n" + BODY,
        POST_HEAD.replace(b"documents", b"documents/_bulk") + b"Content-Length: 99\r\n\r\n{",
    ],
)
async def test_incomplete_body_times_out(start):
    async with serving(http=HttpSettings(body_timeout_s=0.05)) as served:
        async with await served.connect() as wire:
            assert (await wire.ask(GET + start)).status == 404
            response = await wire.receive()
            assert (response.status, response.problem.code) == (408, "request-timeout")
            assert await wire.ends()
        assert served.store.writes == []


async def test_idle_connection_is_closed_without_a_response(served):
    """A 408 could be mistaken for the response to a request that is just being sent."""
    async with await served.connect() as fresh, await served.connect() as used:
        for _ in range(2):
            assert (await used.ask(GET)).status == 404
            served.let_pass(0.9 * HttpSettings().idle_timeout_s)
        served.let_pass(0.2 * HttpSettings().idle_timeout_s)
        assert await used.ends()
        assert await fresh.ends()


async def test_connection_does_not_time_out_while_its_request_waits_for_the_store(served):
    """The client is not at fault during that time, and the store has its own deadline."""
    served.store.gate = asyncio.Event()
    async with await served.connect() as wire:
        wire.send(request("POST", "/documents", BODY))
        await until_arrived(served, 1)
        served.let_pass(3600.0)
        served.store.gate.set()
        assert (await wire.receive()).status == 201


@pytest.mark.slow
async def test_client_that_does_not_read_its_response_is_disconnected(served):
    """Otherwise unread responses would fill the memory."""
    bulk = await large_answer(served)
    async with await served.connect() as wire:
        wire.pause()
        wire.send(bulk)
        await until_answered(served, 2)
        served.let_pass(0.9 * HttpSettings().body_timeout_s)
        assert len(served.listener.connections) == 1
        served.let_pass(0.2 * HttpSettings().body_timeout_s)
        await until_no_connection(served)


# Limits.


@pytest.mark.slow
async def test_connections_over_the_limit_get_an_error_response():
    """Rejected connections are closed to admit the next, so the limit is never far exceeded."""
    settings = HttpSettings(connections_max=1)
    async with serving(http=settings) as served:
        async with AsyncExitStack() as stack:
            served.capacity.rejection_slots_max = 8
            served.store.gate = asyncio.Event()
            busy = await stack.enter_async_context(await served.connect())
            busy.send(request("POST", "/documents", BODY))
            await until_arrived(served, 1)
            for _ in range(24):
                wire = await stack.enter_async_context(await served.connect())
                assert (await wire.receive()).problem.code == "too-many-connections"
                assert len(served.listener.connections) <= 1 + 8
            assert await wire.ends()
            served.store.gate.set()
            assert (await busy.receive()).status == 201
        await until_no_connection(served)
        assert (await served.ask(GET)).status == 404


@in_plain_text
async def test_burst_of_connections_over_the_limit_gets_503_without_resets():
    """Disconnected clients reconnect all at once, and none may see a reset."""
    async with serving(http=HttpSettings(connections_max=1)) as served:
        served.capacity.rejection_slots_max = 200
        served.store.gate = asyncio.Event()

        async def ask():
            async with await served.connect() as wire:
                response = await wire.ask(GET)
                return response.status, "retry-after" in response.headers

        async with await served.connect() as busy:
            busy.send(request("POST", "/documents", BODY))
            await until_arrived(served, 1)
            assert await asyncio.gather(*(ask() for _ in range(150))) == [(503, True)] * 150
            served.store.gate.set()
            assert (await busy.receive()).status == 201


async def test_draining_server_closes_keep_alive_connections(monkeypatch):
    """Programs keep their connections indefinitely, and don't check whether a node is ready."""
    monkeypatch.setattr(connection, "EVICT_AFTER_IDLE_S", 0.05)
    monkeypatch.setattr("kvnode.capacity.listener._EVICT_AFTER_DRAINING_S", 0.0)
    async with serving(http=HttpSettings(header_timeout_s=0.1)) as served:  # for a finer clock
        async with await served.connect() as busy, await served.connect() as idle:
            for wire in (busy, idle):
                assert "connection" not in (await wire.ask(GET)).headers
            served.listener.disconnect_clients_while(lambda: True)
            told = await idle.receive()
            assert (told.status, told.problem.outcome) == (408, "not_applied")
            assert await idle.ends()
        assert served.listener.clients_active_during_drain(60.0) == []
        async with await served.connect() as again:
            response = await again.ask(GET)
            assert (response.status, response.headers["connection"]) == (404, "close")
            assert await again.ends()
        assert served.listener.clients_active_during_drain(60.0) == ["127.0.0.1"]
        served.listener.disconnect_clients_while(lambda: False)
        async with asyncio.timeout(PATIENCE_S):
            while "connection" in (await served.ask(GET)).headers:
                pass


async def test_draining_server_keeps_idle_connections_until_load_balancers_have_noticed():
    """A load balancer that reuses a connection during its eviction passes the 408 to a client."""
    async with serving() as served:
        listener = served.listener
        async with await served.connect() as reused, await served.connect() as idle:
            for wire in (reused, idle):
                await wire.ask(GET)
            now_s = listener.now_s + connection.EVICT_AFTER_IDLE_S + 1
            listener.clock = Mock(wraps=listener.clock, monotonic_s=lambda: now_s)
            listener.disconnect_clients_while(lambda: True)
            listener.run_periodic_checks()
            now_s += IDLE_BACKEND_HEALTH_CHECK_INTERVAL_S
            listener.run_periodic_checks()
            response = await reused.ask(GET)
            assert (response.status, response.headers["connection"]) == (404, "close")
            now_s += 0.5
            listener.run_periodic_checks()
            assert (await idle.receive()).status == 408


async def test_requests_over_the_limit_get_429():
    async with serving(http=HttpSettings(requests_max=1)) as served:
        served.store.gate = asyncio.Event()
        async with await served.connect() as first, await served.connect() as second:
            first.send(request("DELETE", TARGET))
            await until_arrived(served, 1)
            response = await second.ask(request("DELETE", TARGET))
            assert (response.status, response.problem.code) == (429, "too-many-requests")
            assert response.headers["retry-after"] == "1"
            assert served.metrics.observed == [("DELETE", DOCUMENT_BY_ID_ROUTE, 429)]
            served.store.gate.set()
            assert (await first.receive()).status == 204
            assert (await second.ask(GET)).status == 410
        assert len(served.store.writes) == 1


async def test_header_size_limit_is_enforced_while_headers_arrive(served):
    """Each line is short enough, but their total is not. The server does not wait for the end."""
    async with await served.connect() as wire:
        wire.send(GET[:-2])
        for number in range(7):
            wire.send(f"A{number}: {'x' * 4000}\r\n".encode())
            await wire.drain()
        code = (await wire.receive()).problem.code
        assert code == "headers-too-large"
        assert await wire.ends()


# Stopping.


async def test_shutdown_finishes_requests_in_flight_and_closes_idle_connections():
    """A client gets its response, marked as the last one on the connection."""
    async with serving() as served:
        served.store.gate = asyncio.Event()
        async with (
            await served.connect() as busy,
            await served.connect() as idle,
            await served.connect() as half,
        ):
            busy.send(request("POST", "/documents", BODY) + GET)
            half.send(b"GET ")
            await until_arrived(served, 1)
            stopping = asyncio.create_task(served.listener.stop(PATIENCE_S))
            assert await idle.ends()
            assert await half.ends()
            with pytest.raises(ConnectionRefusedError):
                await served.connect()
            served.store.gate.set()
            response = await busy.receive()
            assert (response.status, response.headers["connection"]) == (201, "close")
            assert await busy.ends()
        await stopping
        assert len(served.listener.connections) == 0


@pytest.mark.slow
async def test_shutdown_closes_a_connection_once_its_response_is_read(served):
    """The response was written before the shutdown, so it has no ``Connection: close``."""
    async with await served.connect() as wire:
        wire.pause()
        wire.send(await large_answer(served))
        await until_answered(served, 2)
        stopping = asyncio.create_task(served.listener.stop(2 * PATIENCE_S))
        await asyncio.sleep(0)
        wire.resume()
        assert "connection" not in (await wire.receive()).headers
        assert await wire.ends()
    await stopping


async def test_shutdown_aborts_requests_after_the_grace_period():
    """A hung store must not keep the process from exiting."""
    async with serving() as served:
        served.store.gate = asyncio.Event()
        async with await served.connect() as wire:
            wire.send(request("POST", "/documents", BODY))
            await until_arrived(served, 1)
            await served.listener.stop(grace_s=0.01)
            assert len(served.listener.connections) == 0
            assert not await wire.answers()
        assert served.store.records == {}


@in_plain_text
async def test_client_disconnect_before_response_logs_no_error(served):
    """The client resets the connection when the response arrives, so a clean close fails."""
    with socket.create_connection(("127.0.0.1", served.port)) as client:
        client.sendall(request("GET", "/openapi.json", Connection="close"))
    await until_answered(served, 1)
    await until_no_connection(served)


async def test_create_that_completes_after_shutdown_is_stored_but_not_counted_in_metrics():
    async with serving() as served, await served.connect() as wire:
        served.store.gate = asyncio.Event()
        wire.send(request("POST", "/documents", BODY))
        await until_arrived(served, 1)
        await served.listener.stop(grace_s=0.0)
        assert (served.listener.connections, served.listener.requests_in_flight) == ({}, 0)
        served.store.gate.set()
        for _ in range(3):
            await asyncio.sleep(0)
        assert len(served.store.records) == 1
        assert (served.listener.requests_in_flight, served.metrics.observed) == (0, [])
