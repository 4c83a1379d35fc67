"""A TLS listener under too many simultaneous connections."""

import asyncio
import errno
import socket
from types import SimpleNamespace
from typing import cast

import pytest

from kvnode.security import listener as listener_module
from kvnode.security.listener import ALL_INTERFACES, TlsServer
from tests.support.peers import PATIENCE_S
from tests.support.trusted import contexts

HOST = "127.0.0.1"


class Greeter(asyncio.Protocol):
    def connection_made(self, transport):
        cast("asyncio.Transport", transport).write(b"hello")
        transport.close()


@pytest.fixture
async def server():
    context = contexts("a1").rpc_server_context
    made = TlsServer(Greeter, context, handshakes_max=4, shutdown_timeout_s=PATIENCE_S)
    await made.start(HOST, 0)
    yield made
    made.close()
    await made.wait_closed()


async def greeting(server):
    port = server.sockets[0].getsockname()[1]
    reader, writer = await asyncio.open_connection(
        HOST, port, ssl=contexts("a2").rpc_client_context
    )
    heard = await reader.read()
    writer.close()
    return heard


@pytest.mark.slow
async def test_burst_of_connections_is_queued_and_served(server, monkeypatch):
    """All clients reconnect at once after a node restarts. None is rejected."""
    monkeypatch.setattr(listener_module, "HANDSHAKE_EVICTABLE_AFTER_S", 60.0)
    assert await asyncio.gather(*(greeting(server) for _ in range(24))) == [b"hello"] * 24


@pytest.mark.parametrize("missing", [None, socket.AF_INET, socket.AF_INET6])
async def test_server_listens_on_all_available_address_families(monkeypatch, missing):
    """Some machines have no IPv6, and some have only IPv6."""
    create = socket.create_server

    def create_server(address, *, family, backlog):
        if family == missing:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        return create(address, family=family, backlog=backlog)

    monkeypatch.setattr(socket, "create_server", create_server)
    server = TlsServer(Greeter, contexts("a1").rpc_server_context)
    await server.start(ALL_INTERFACES, 0)
    try:
        families = {one.family for one in server.sockets}
        assert families == {socket.AF_INET, socket.AF_INET6} - {missing}
    finally:
        server.close()


async def test_accept_backs_off_when_out_of_file_descriptors(server, monkeypatch):
    """Retrying ``accept`` in a tight loop would use all the CPU time."""
    tries = []

    async def accept(_):
        tries.append(1)
        raise OSError(24, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(server, "_loop", SimpleNamespace(sock_accept=accept))
        accepting = asyncio.create_task(server._accept(None))
        await asyncio.sleep(0.01)
        accepting.cancel()
    assert tries == [1]
    assert await greeting(server) == b"hello"


async def test_closing_the_server_closes_a_connection_whose_handshake_has_not_started(server):
    """A task that is cancelled before its first step runs none of its cleanup."""
    accepted, peer = socket.socketpair()
    waiting = [(accepted, (HOST, 1))]

    async def accept(_):
        if waiting:
            return waiting.pop()
        server.close()
        raise asyncio.CancelledError

    loop = server._loop
    server._loop = SimpleNamespace(
        sock_accept=accept,
        **{name: getattr(loop, name) for name in ("create_task", "time", "remove_reader")},
    )
    with accepted, peer:
        with pytest.raises(asyncio.CancelledError):
            await server._accept(server.sockets[0])
        await server.wait_closed()
        assert accepted.fileno() == -1
