"""Real nodes whose clocks are shifted: of this release, and beside a node of the last one."""

import signal
import time

import pytest

from scripts.corebuild.options import ROOT
from scripts.stage.cluster import call, wait_until
from scripts.stage.releases import LAST_RELEASE
from tests.cluster.mixed import MixedNodes
from tests.support.released_tree import released_tree

pytestmark = [pytest.mark.long, pytest.mark.cluster]
HOUR_S = 3600
#: Longer than the clocks' tolerance, and than a new cluster needs to settle on its time.
SETTLED_S = 7


class Nodes(MixedNodes):
    def clock(self, name):
        return call("GET", f"{self.cluster.ops_url(name)}/admin/clock").json

    def create(self, name, ttl_s, **fields):
        body = {"content": "a secret", "ttl_seconds": ttl_s, **fields}
        return call("POST", f"{self.cluster.http_url(name)}/documents?consistency=quorum", body)

    def read(self, name, created):
        url = f"{self.cluster.http_url(name)}/documents/{created.json['id']}?consistency=quorum"
        return call("GET", url).status

    def erase(self, name, subject):
        answer = call("POST", f"{self.cluster.http_url(name)}/subjects/erase", {"subject": subject})
        assert answer.status in (200, 202), answer.json


@pytest.fixture(params=["this release", "half upgraded"])
def nodes(request, make_cluster, tmp_path):
    old = released_tree(LAST_RELEASE.commit, tmp_path, "kvnode", "docservice", "cluster")
    trees = {
        "this release": [ROOT] * 3,
        "half upgraded": [ROOT, ROOT, old],
    }
    cluster = make_cluster()
    started = Nodes(cluster, dict(zip(cluster.nodes, trees[request.param], strict=True)))
    yield started
    started.kill()


def test_downtime_a_paused_vm_and_wrong_clocks(nodes):
    everyone = nodes.cluster.nodes
    nodes.start(*everyone)
    lasting, brief = nodes.create("a1", 24 * HOUR_S), nodes.create("a1", HOUR_S)
    time.sleep(SETTLED_S)

    # A VM is paused, and its monotonic clock stands still.
    nodes.send(signal.SIGSTOP, "a1")
    time.sleep(SETTLED_S)
    nodes.shift("a1", monotonic_s=-SETTLED_S)
    nodes.send(signal.SIGCONT, "a1")
    wait_until(lambda: not nodes.clock("a1")["jump_s"] and nodes.is_ready("a1"), 10)
    wait_until(lambda: nodes.create("a1", 60).status == 201, 10)

    # One clock is wrong.
    for name in ("a2", "a3"):
        for wall_s in (5 * HOUR_S, -5 * HOUR_S):
            nodes.shift(name, wall_s=wall_s)
            wait_until(lambda name=name: not nodes.is_ready(name), 10)
            assert (nodes.create(name, 60).status, nodes.read(name, brief)) == (503, 503)
            assert (nodes.create("a1", 60).status, nodes.read("a1", brief)) == (201, 200)
            nodes.shift(name)
            wait_until(lambda name=name: nodes.is_ready(name), 10)
            assert (nodes.create(name, 60).status, nodes.read(name, brief)) == (201, 200)

    # The cluster is off for a night, after each node has saved that its clock was corrected.
    time.sleep(SETTLED_S)
    nodes.kill()
    nodes.shift(*everyone, wall_s=8 * HOUR_S)
    nodes.start(*everyone)
    nodes.cluster.wait_connected()
    for name in everyone:
        assert (nodes.read(name, lasting), nodes.read(name, brief)) == (200, 410)
        assert nodes.create(name, 60, subjects=[name]).status == 201
        nodes.erase(name, name)
        assert nodes.clock(name)["jump_s"] == pytest.approx(8 * HOUR_S, abs=120)
    nodes.cluster.stele("clocks", "--confirm")
    assert [nodes.clock(name)["jump_s"] for name in everyone] == [0] * 3

    # All clocks step back, to before the end of a TTL.
    short = nodes.create("a1", 1)
    wait_until(lambda: nodes.read("a1", short) == 410)
    nodes.shift(*everyone, wall_s=7 * HOUR_S)
    wait_until(lambda: all(nodes.clock(n)["jump_s"] and nodes.is_ready(n) for n in everyone), 10)
    assert nodes.create("a1", 60).status == 503
    assert nodes.read("a1", short) == 410


def test_new_cluster_with_an_unstarted_node(nodes):
    nodes.wipe(*nodes.cluster.nodes)
    nodes.start("a1", "a3")
    for name in ("a1", "a3"):
        wait_until(lambda name=name: nodes.create(name, 60, subjects=[name]).status == 201, 3)
        nodes.erase(name, name)
    nodes.start("a2")
    wait_until(lambda: not any(nodes.clock(name)["confirmed_in_s"] for name in ("a1", "a2")), 10)
