"""A response that has arrived in time is delivered, although the application stalls too long."""

import os
import signal
import subprocess
import sys
import time

import pytest
import stele

from tests.clients.drivers import PATIENCE_S, needs_node
from tests.support.project import ROOT

pytestmark = pytest.mark.slow

DEADLINE_S = 1.0
PYTHON = f"""
import asyncio, sys, stele
client = stele.CLIENT(sys.argv[1], deadline_s={DEADLINE_S})
print(RUN(client.take(sys.argv[2])).content)
"""
JAVASCRIPT = f"""
import {{ Stele }} from "./deploy/javascript/stele.mjs";
const [url, id] = process.argv.slice(1);
await (await fetch(`${{url}}/documents`)).text();
console.log((await new Stele(url, {{ deadlineMs: {1000 * DEADLINE_S} }}).take({{ id }})).content);
"""


def python(client, run):
    return [sys.executable, "-c", PYTHON.replace("CLIENT", client).replace("RUN", run)]


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(python("Client", ""), id="python"),
        pytest.param(python("AsyncClient", "asyncio.run"), id="asyncio"),
        pytest.param(
            ["node", "--input-type=module", "-e", JAVASCRIPT], id="javascript", marks=needs_node
        ),
    ],
)
def test_response_wins_over_a_deadline_that_has_passed_during_a_stall(command, proxy, reusing):
    def respond_during_a_stall(request):
        if request.method == "GET":
            return request.forward()
        os.kill(application.pid, signal.SIGSTOP)
        try:
            request.connection.sendall(request.forward())
            time.sleep(DEADLINE_S + 0.1)
        finally:
            os.kill(application.pid, signal.SIGCONT)
        return b""

    with stele.Client(reusing) as client:
        arguments = proxy.url, client.create("ann").id
    proxy.otherwise = respond_during_a_stall
    with subprocess.Popen([*command, *arguments], cwd=ROOT, stdout=subprocess.PIPE) as application:
        assert application.communicate(timeout=PATIENCE_S)[0] == b"ann\n"
