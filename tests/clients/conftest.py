"""Fixtures that run a test with each client, through a proxy to a server that reuses keys."""

import re
from contextlib import closing

import pytest
import stele
import stele.testing

from tests.clients.drivers import AsyncPythonDriver, JavaScriptDriver, PythonDriver, needs_node
from tests.clients.proxy import Proxy


@pytest.fixture(
    scope="module",
    params=[PythonDriver, AsyncPythonDriver, pytest.param(JavaScriptDriver, marks=needs_node)],
    ids=["python", "asyncio", "javascript"],
)
def driver(request):
    with closing(request.param()) as started:
        yield started


@pytest.fixture(scope="module")
def reusing():
    with stele.testing.server(reuse_deleted_keys=True) as url:
        yield url


@pytest.fixture
def proxy(reusing):
    with closing(Proxy(reusing)) as started:
        yield started


@pytest.fixture
def client(driver, proxy):
    driver.connect(proxy.url)
    return driver


@pytest.fixture
def name(request):
    """A key that no other test uses."""
    return re.sub(r"\W", "-", request.node.name)
