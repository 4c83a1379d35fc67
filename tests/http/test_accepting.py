"""A port accepts the clients in its backlog in batches, not one in each iteration of the loop."""

import asyncio
import socket
import ssl
from contextlib import ExitStack, contextmanager

import pytest
import uvloop

from kvnode.security.listener import TlsServer
from kvnode.topology.settings import HttpSettings
from tests.support.http import serving
from tests.support.trusted import contexts

CLIENTS = 120
#: Accepting one client at a time would take at least CLIENTS iterations.
ITERATIONS = 12


@contextmanager
def waiting_clients(port):
    """Fill the backlog without running the event loop."""
    with ExitStack() as stack:
        for _ in range(CLIENTS):
            stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        yield


async def iterate(count):
    for _ in range(count):
        await asyncio.sleep(0)


async def test_waiting_clients_are_accepted_within_a_few_iterations(served):
    with waiting_clients(served.port):
        await iterate(ITERATIONS)
        assert len(served.listener.connections) == CLIENTS


async def test_waiting_clients_start_their_tls_handshakes_within_a_few_iterations():
    server = TlsServer(asyncio.Protocol, contexts("a1").rpc_server_context)
    await server.start("127.0.0.1", 0)
    with waiting_clients(server.sockets[0].getsockname()[1]):
        await iterate(ITERATIONS)
        started = len(server._start_time_by_handshake_task)
        server.close()
        await server.wait_closed()
    assert started == CLIENTS


async def test_batch_takes_no_more_sockets_than_the_connection_limit_allows(monkeypatch):
    """The file descriptors beyond the limit are the database's."""
    loop, opened = asyncio.get_running_loop(), []
    connect = loop.connect_accepted_socket

    def count(new_protocol, stream):
        opened.append(stream)
        return connect(new_protocol, stream)

    monkeypatch.setattr(loop, "connect_accepted_socket", count)
    async with serving(http=HttpSettings(connections_max=10)) as served:
        with waiting_clients(served.port):
            await iterate(ITERATIONS)
            assert len(opened) < 10


async def test_shutdown_closes_the_connections_of_a_batch_that_is_still_being_opened():
    if not isinstance(asyncio.get_running_loop(), uvloop.Loop):
        pytest.skip("asyncio accepts its own batches, and leaks them if its server closes")
    with ExitStack() as stack:
        async with serving() as served:
            stack.enter_context(waiting_clients(served.port))
            await iterate(2)
        assert not served.listener.connections
        assert asyncio.all_tasks() == {asyncio.current_task()}


@pytest.mark.parametrize("has_tls", [False, True])
async def test_end_of_a_drain_serves_a_client_that_has_just_connected(has_tls, monkeypatch):
    """Regression: a take during the restart of a single node had an unknown outcome."""
    monkeypatch.setattr("kvnode.capacity.listener._LAST_REQUESTS_WAIT_S", 60.0)
    async with serving(tls=contexts("a1").http_server_context if has_tls else None) as served:
        served.listener.disconnect_clients_while(lambda: True)
        served.listener.run_periodic_checks()
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        await iterate(ITERATIONS)
        stopping = asyncio.create_task(served.listener.stop(60.0))
        await iterate(ITERATIONS)
        if has_tls:
            trusting = ssl.create_default_context()
            trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE
            await writer.start_tls(trusting)
        writer.write(b"GET /openapi.json HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert (await reader.read()).startswith(b"HTTP/1.1 200")
        writer.close()
        await stopping
