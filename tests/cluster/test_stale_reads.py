"""Real nodes that missed or lost writes: the native fast path, all protocols, and the commands."""

import http.client
import signal
import socket
from contextlib import ExitStack, closing
from secrets import token_hex
from urllib.parse import urlsplit

import pytest

from scripts.programs.setting import PORT_OFFSET, REDIS_ENABLED
from scripts.stage.cluster import call, wait_until
from tests.support.clusters import QUICK, UNTRACED

pytestmark = pytest.mark.cluster

CONFIG = f'{QUICK}{UNTRACED}{REDIS_ENABLED}read_consistency = "one"\n'
PATHS = ("/documents?key={}", "/objects/{}", "/documents?key={}&r=2")


def test_resumed_node_serves_no_taken_document_to_requests_that_waited_for_it(shared):
    """The requests are in its sockets when it resumes, so they run before any timer."""
    cluster = shared(config=CONFIG)
    keys = [token_hex(8) for _ in range(len(PATHS) + 1)]
    for key in keys:
        created = call("PUT", f"{cluster.http_url('a1')}/objects/{key}?w=all", "secret")
        assert created.status == 201
    address = urlsplit(cluster.http_url("a3"))
    with ExitStack() as opened:
        readers = [
            opened.enter_context(closing(http.client.HTTPConnection(address.netloc, timeout=60)))
            for _ in PATHS
        ]
        redis = opened.enter_context(
            socket.create_connection((address.hostname, address.port + PORT_OFFSET), 60)
        )
        for reader, path, key in zip(readers, PATHS, keys, strict=False):
            reader.request("GET", path.format(key))
            assert b"secret" in reader.getresponse().read()
        cluster.send_signal("a3", signal.SIGSTOP)
        try:
            # Otherwise the tombstones would wait in its sockets too.
            wait_until(lambda: all("a3" in cluster.status(node)["apart"] for node in ("a1", "a2")))
            for key in keys:
                taken = call("POST", f"{cluster.http_url('a1')}/documents/take?key={key}")
                assert taken.status == 200
            for reader, path, key in zip(readers, PATHS, keys, strict=False):
                reader.request("GET", path.format(key))
            redis.sendall(f"GET {keys[-1]}\r\n".encode())
        finally:
            cluster.send_signal("a3", signal.SIGCONT)
        assert [b"secret" in reader.getresponse().read() for reader in readers] == [False] * 3
        assert redis.recv(1024).startswith((b"$-1", b"-TRYAGAIN"))


@pytest.mark.long
def test_replace_does_not_report_ready_while_the_probation_needs_a_node_that_is_down(make_cluster):
    cluster = make_cluster(config=CONFIG)
    cluster.up()
    cluster.stele("stop", "--kill", "a1", "a2")
    replaced = cluster.stele("replace", "a1", exit_code=1).stdout
    assert "ready" not in replaced
    for output in (replaced, *(cluster.stele(c, exit_code=1).stdout for c in ("status", "doctor"))):
        text = " ".join(output.split())
        assert "is on probation in 256 partitions" in text
        assert "bring back a2" in text
    metrics = f"{cluster.ops_url('a1')}/metrics"
    assert b"\nstele_probation_partitions 256" in call("GET", metrics).body
    cluster.start("a2")
    wait_until(lambda: b"\nstele_probation_partitions 0" in call("GET", metrics).body)
