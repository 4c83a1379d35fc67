"""Repeatable takes on real nodes and a document service, during an upgrade from release 0.6.0."""

import os
import subprocess
import sys
from contextlib import closing, contextmanager, suppress
from itertools import product

import pytest

from scripts.corebuild.options import ROOT
from scripts.stage.cluster import call, wait_until
from scripts.stage.mixed import MixedCluster
from tests.support.released_tree import released_tree
from tests.support.repeats import OTHER_CALLER, REPEATABLE, create_secret, erase_status, take_status

pytestmark = pytest.mark.cluster

NEW = {"PYTHONPATH": str(ROOT)}
#: A traced request is wrapped in another, and takes the ordinary path.
TRACED = REPEATABLE | {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
OLD_PROGRAM = """
import sys
from docservice import client

assert client.__file__.startswith(sys.argv[2])
with client.Client(sys.argv[1]) as store:
    ticket = store.secrets.create("a code", purpose="login", ttl_seconds=60).ticket
    print(store.secrets.take(ticket, purpose="login").content)
    try:
        store.secrets.take(ticket, purpose="login")
    except client.Deleted as error:
        print(error.cause)
"""


@contextmanager
def document_service(cluster):
    command = cluster.document_service_command()
    url, ops_url = (
        f"http://127.0.0.1:{command[command.index(name) + 1]}" for name in ("--port", "--ops-port")
    )

    def is_ready():
        with suppress(OSError):
            return call("GET", f"{ops_url}/readyz").status == 200
        return False

    with subprocess.Popen(command) as process:
        try:
            wait_until(is_ready)
            yield url
        finally:
            process.kill()


def repeat_statuses(firsts, seconds):
    """Take a secret through each URL, and return the statuses of its repeats through the others."""
    statuses = set()
    for first, second, headers in product(firsts, seconds, (REPEATABLE, TRACED)):
        body = create_secret(first)
        assert take_status(first, body, headers) == 200
        assert take_status(second, body, OTHER_CALLER) == 410
        statuses.add(take_status(second, body, headers))
    return statuses


def test_repeats_are_safe_during_an_upgrade_and_work_after_it(tmp_path):
    old = str(released_tree("7647c1ab", tmp_path, "kvnode", "docservice", "cluster"))
    with closing(
        MixedCluster(tmp_path, regions=1, config="[storage]\nballast_bytes = 0\n")
    ) as cluster:
        cluster.create({"PYTHONPATH": old}, secure=False)
        a1, a2, a3 = urls = [cluster.http_url(name) for name in ("a1", "a2", "a3")]

        def upgrade(name):
            cluster.roll(NEW, name)
            cluster.wait_settled(60.0)

        upgrade("a1")
        with document_service(cluster) as service:
            assert repeat_statuses([*urls, service], [*urls, service]) == {410}

        upgrade("a2")
        assert repeat_statuses([a1, a2], [a1, a2]) == {200}
        assert repeat_statuses([a3], urls) == repeat_statuses(urls, [a3]) == {410}
        body = create_secret(a1, "bob")
        assert take_status(a1, body) == 200
        # The old coordinator knows nothing of kept secrets.
        assert erase_status(a3, "bob") in (202, 404)
        assert take_status(a1, body) == 410

        upgrade("a3")
        with document_service(cluster) as service:
            assert repeat_statuses([*urls, service], [*urls, service]) == {200}
        command, environment = (
            [sys.executable, "-c", OLD_PROGRAM, a1, old],
            os.environ | {"PYTHONPATH": old},
        )
        output = subprocess.check_output(command, cwd=old, env=environment, text=True, timeout=60)
        assert output.splitlines() == ["a code", "taken"]
        body = create_secret(a1)
        assert take_status(a1, body) == 200
        cluster.kill("a1")
        assert take_status(a2, body) == 200
