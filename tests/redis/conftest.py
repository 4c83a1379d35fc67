import pytest
import uvloop

from tests.redis.support import serving
from tests.support import http


def pytest_asyncio_loop_factories():
    return {"uvloop": uvloop.new_event_loop}


@pytest.fixture(params=["plain", "TLS"])
def is_encrypted(request, monkeypatch):
    monkeypatch.setattr(http, "ENCRYPTED", request.param == "TLS")
    return http.ENCRYPTED


@pytest.fixture
async def served():
    async with serving() as running:
        yield running


@pytest.fixture
async def wire(served):
    async with await served.connect() as opened:
        yield opened
