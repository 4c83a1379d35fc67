"""Fixtures that run a test with each client, through a proxy to a server that reuses keys."""

import json
import re
import subprocess
import sys
from contextlib import closing

import pytest
import stele
import stele.testing

from tests.clients.drivers import AsyncPythonDriver, JavaScriptDriver, PythonDriver, needs_node
from tests.clients.proxy import Proxy
from tests.support.project import ROOT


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


@pytest.fixture(
    params=[
        pytest.param([sys.executable, "-m", "tests.clients.load"], id="python"),
        pytest.param(["node", "tests/clients/load.mjs"], id="javascript", marks=needs_node),
    ]
)
def play(request):
    """A function that runs named ``scenarios.scenario`` with a client, in virtual time."""

    def run(scenarios):
        command, given = request.param, json.dumps(scenarios).encode()
        return json.loads(subprocess.check_output(command, input=given, cwd=ROOT, timeout=600))

    run.language = "javascript" if request.param[0] == "node" else "python"
    return run
