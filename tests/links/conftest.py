"""Each link is tested on both event loops: asyncio's own and the one in production."""

import asyncio

import pytest
import uvloop

from tests.support.peers import Peer


def pytest_asyncio_loop_factories():
    """Use both loops, which report a failed TLS handshake differently."""
    return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


@pytest.fixture
async def new_peer():
    """Makes peers, which are closed at the end."""
    made = []

    def new(*given, **more):
        made.append(Peer(*given, **more))
        return made[-1]

    yield new
    for peer in made:
        await peer.transport.close()
