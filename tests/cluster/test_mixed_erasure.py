"""Erasures are reported truthfully while some nodes run the last release."""

import json
import time

import pytest

from scripts.corebuild.options import ROOT
from scripts.stage.cluster import call, wait_until
from scripts.stage.releases import OLDEST_PEER
from tests.cluster.mixed import MixedNodes
from tests.support.released_tree import released_tree

pytestmark = [pytest.mark.long, pytest.mark.cluster]


@pytest.fixture
def nodes(make_cluster, tmp_path):
    old = released_tree(OLDEST_PEER.commit, tmp_path, "kvnode", "docservice", "cluster")
    started = MixedNodes(make_cluster(), {"a1": ROOT, "a2": old, "a3": old})
    yield started
    started.kill()


def test_only_an_erasure_that_spared_nothing_is_unreadable_through_either_release(nodes):
    cluster, names = nodes.cluster, ("a1", "a2", "a3")

    def create(subject):
        body = {"content": "a session", "subjects": [subject]}
        url = f"{cluster.http_url('a1')}/documents?consistency=all"
        wait_until(lambda: call("POST", url, body).status == 201)

    def erase(name, subject):
        url = f"{cluster.http_url(name)}/subjects/erase"
        wait_until(lambda: call("GET", f"{cluster.ops_url(name)}/readyz").status == 200)
        response = call("POST", url, {"subject": subject})
        assert response.status == 202, response.json
        return response.json["id"]

    def poll(name, erasure):
        return call("GET", f"{cluster.http_url(name)}/subjects/erasures/{erasure}").json

    def shift(wall_s):
        nodes.shift(*names, wall_s=wall_s)
        # Each node must compare its clock with its peers' again.
        time.sleep(4)

    nodes.start(*names)
    # Otherwise their downtime would later count as part of the jump.
    cluster.stele("clocks", "--confirm")
    for name in ("a1", "a2"):
        create(name)
        erasure = erase(name, name)
        wait_until(lambda: all(poll(via, erasure)["complete"] for via in names))  # noqa: B023
        assert all(poll(via, erasure)["unreadable"] for via in names)
    receipt = json.loads(cluster.stele("erase", "--subject", "a1", "-o", "json").stdout)
    assert "any stray files were not checked" not in " ".join(receipt["pending"])

    shift(600)
    create("ann")
    shift(0)
    for name in ("a1", "a2"):
        erasure = erase(name, "ann")
        wait_until(lambda: poll("a1", erasure)["remaining"] == 1)  # noqa: B023
        assert poll("a1", erasure)["nodes_pending_drop"] == 3
        assert not poll("a2", erasure)["unreadable"]
