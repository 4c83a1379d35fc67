"""Every test of the HTTP API runs on both event loops: asyncio's own and the one in production."""

import asyncio

import pytest
import uvloop

from tests.support import http as support
from tests.support.http import serving


def pytest_asyncio_loop_factories():
    """Use both loops, which differ in half-closing, flow control and the order of callbacks."""
    return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


def pytest_itemcollected(item):
    """`make test` uses only the production loop."""
    if hasattr(item, "callspec") and "asyncio" in item.callspec.id.split("-"):
        item.add_marker(pytest.mark.slow)


@pytest.fixture(params=["plain", "TLS"])
def is_encrypted(request, monkeypatch):
    monkeypatch.setattr(support, "ENCRYPTED", request.param == "TLS")
    return bool(support.ENCRYPTED)


@pytest.fixture
async def served():
    async with serving() as running:
        yield running
