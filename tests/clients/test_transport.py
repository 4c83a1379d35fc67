"""The outcome that the asynchronous client reports when a connection fails."""

import asyncio

import pytest

from docservice.client import NoAnswer
from docservice.client.transport import HttpTransport
from docservice.client.wire import Request


async def test_delete_that_reached_a_server_before_it_died_has_an_unknown_outcome():
    """Regression: the transport repeated a DELETE, and its refused connection hid the first."""
    received = []

    async def respond_once_and_die(reader, writer):
        received.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        received.append(await reader.readuntil(b"\r\n\r\n"))
        server.close()
        writer.close()

    server = await asyncio.start_server(respond_once_and_die, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    transport, delete = HttpTransport(1), Request(method="DELETE", target="/documents/x")
    try:
        await transport.send(url, delete, {}, 60.0)
        with pytest.raises(NoAnswer) as failure:
            await transport.send(url, delete, {}, 60.0)
    finally:
        await transport.close()
    assert (len(received), failure.value.outcome) == (2, "unknown")
