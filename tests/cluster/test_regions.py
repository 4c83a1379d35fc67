"""Two regions of real processes, of which one is lost, and comes back."""

import asyncio
from functools import partial
from typing import Any

import pytest

from scripts.bench.regions import lines, probe
from scripts.stage.cluster import call, wait_until
from tests.cluster.metrics import metrics

pytestmark = pytest.mark.cluster


def create(cluster, node, content):
    """Create a document on all nodes of its region, so that none returns 404. Returns its id."""
    answer = call("POST", f"{cluster.http_url(node)}/documents?w=all", {"content": content})
    assert answer.status == 201, answer
    document_id: str = answer.json["id"]
    return document_id


def read(cluster, node, document_id):
    """Read at the lowest consistency level."""
    return call("GET", f"{cluster.http_url(node)}/documents/{document_id}")


def test_surviving_region_keeps_serving_and_the_failed_region_catches_up_later(two):
    """The region's nodes are killed while they hold acknowledged but unshipped writes."""
    known = create(two, "a2", "before")
    two.wait_replicated()
    last_words = create(two, "b1", "told by a node that is killed next")
    two.kill(*two.regions["b"])
    meanwhile = [create(two, node, f"meanwhile {node}") for node in two.regions["a"]]
    assert read(two, "a3", known).status == 200
    assert sum(_of_b(two, node)["waiting"] for node in two.regions["a"]) >= len(meanwhile)
    wait_until(lambda: not any(_of_b(two, node)["connected"] for node in two.regions["a"]))
    seen = metrics(two, "a1")
    assert seen['stele_region_connected_nodes{region="b"}'] == 0
    assert 0 < seen['stele_outbox_fullness_ratio{region="b"}'] < 0.01
    assert "no connection to region b since" in two.stele("doctor", exit_code=1).stdout
    assert "no connection to region b since" in two.stele("status", exit_code=1).stdout
    table = two.stele("ring", exit_code=1).stdout
    assert "region a, ring 1" in table
    assert "region b, ring 1" in table
    assert "0% have a quorum up" in table
    table = two.stele("owners", known, exit_code=1).stdout
    assert table.count("no response (unreachable)") == 3
    assert two.events("a1", "region.cut_off")
    two.start(*two.regions["b"])
    two.wait_replicated()
    two.wait_connected()
    # The cluster is degraded until the regions have confirmed that they have caught up.
    wait_until(lambda: "ok: 6 of 6 nodes are ready" in two.stele("status", exit_code=None).stdout)
    for document_id in (known, *meanwhile):
        assert read(two, "b1", document_id).status == 200
    assert read(two, "a1", last_words).status == 200
    wait_until(lambda: len({two.status(one)["documents_estimate"] for one in two.nodes}) == 1)


def _of_b(cluster, node):
    """Return the status of region b, as a node of region a reports it."""
    said: dict[str, Any] = cluster.view(node, "regions")["regions"]["b"]
    return said


def _gives_itself_up(cluster, node):
    """Whether a node of region b has learned that its region was declared gone."""
    said: list[str] = cluster.view(node, "regions")["gone"]
    return said == ["b"]


def test_region_that_was_declared_permanently_lost_rejects_requests_until_it_is_rebuilt(two):
    """A live region is wrongly declared gone. Nobody waits for it until it is declared back."""
    kept = [create(two, node, f"kept, {node}") for node in two.nodes]
    two.wait_replicated()
    refused = two.stele("region", "gone", "b", exit_code=1)
    assert "b1, b2, b3 still respond" in refused.stderr
    given_up = two.stele("region", "gone", "--yes", "b").stdout
    assert "region b is declared gone; notified: a1, a2, a3" in given_up
    for node in two.regions["b"]:
        wait_until(partial(_gives_itself_up, two, node))
        url = f"{two.http_url(node)}/documents"
        assert call("POST", url, {"content": "refused"}).status == 503
        assert read(two, node, kept[0]).status == 503
    assert "region b: was declared gone" in two.stele("doctor", exit_code=1).stdout
    assert "region b is declared gone" in two.stele("trust", "--yes", "b1", exit_code=1).stderr
    meanwhile = create(two, "a1", "while b is gone")
    assert two.view("a1", "regions")["regions"] == {}
    assert read(two, "a2", meanwhile).status == 200
    told = two.stele("region", "back", "b").stdout
    assert "b1, b2, b3 rebuilt and ready" in told
    two.wait_connected()
    two.wait_replicated()
    for document_id in (*kept, meanwhile):
        for node in two.regions["b"]:
            assert read(two, node, document_id).status == 200
    assert two.stele("region", "gone", "d", exit_code=2).stderr.endswith("regions: a, b.\n")


@pytest.mark.long
def test_session_token_prevents_stale_cross_region_reads(two):
    """This is a short run of what `make bench ONLY=sessions` measures.

    For some seconds after a start or a pause, region b confirms every read with region a. The token
    shows its effect only once reads without it can miss.
    """

    def misses_only_without_token():
        blind, knowing = lines(asyncio.run(probe(two, 2.0)))
        assert knowing["found at once"] == knowing["reads"] > 0
        return blind["found at once"] < blind["reads"]

    wait_until(misses_only_without_token)
