"""The operator's commands on real processes: repair, doctor, replace, trust."""

import json

import pytest

from scripts.stage.cluster import call, wait_until
from scripts.stage.disks import DISK_FINDINGS

pytestmark = pytest.mark.cluster

CONFIG = """
[storage]
ballast_bytes = 0
[gossip]
interval_s = 0.2
[hints]
total_bytes_max = 0
[antientropy]
interval_s = 600
"""


@pytest.fixture
def cluster(shared):
    """Three nodes that keep no hints, and repair only on request."""
    return shared(config=CONFIG)


def doctor(cluster):
    """Run ``stele doctor``, and return its findings, except those about this machine's disk."""
    done = cluster.stele("doctor", "-o", "json", exit_code=None)
    findings: list[dict[str, str]] = json.loads(done.stdout)["findings"]
    assert done.returncode == any(one["severity"] != "note" for one in findings)
    return [one for one in findings if one["code"] not in DISK_FINDINGS]


def found(cluster, severities):
    """Wait for findings with these severities, and return them.

    A busy node may briefly have others.
    """
    findings: list[dict[str, str]] = []

    def are_these():
        findings[:] = doctor(cluster)
        return [one["severity"] for one in findings] == severities

    wait_until(are_these)
    return findings


def count(cluster, node):
    """Return the number of documents on a node."""
    return int(cluster.status(node)["documents_estimate"])


def create(cluster, contents):
    """Create documents on whichever nodes are up."""
    for number in range(contents):
        body = {"content": f"content {number}"}
        answer = call("POST", f"{cluster.http_url('a1')}/documents", body)
        assert answer.status == 201, answer


def test_doctor_reports_the_right_findings_as_a_node_is_stopped_repaired_and_replaced(cluster):
    """The doctor recommends an action, and that action works."""
    create(cluster, 3)
    wait_until(lambda: count(cluster, "a3") == 3)
    found(cluster, [])

    cluster.stele("stop", "a3")
    wait_until(lambda: cluster.status("a1")["ready"] and cluster.status("a2")["ready"])
    create(cluster, 20)
    down, _ = found(cluster, ["warning", "note"])  # the note: a3 is owed a comparison
    assert down["about"] == "a3"
    assert "stele start a3" in down["do"]

    cluster.start("a3")
    cluster.wait_connected()
    done = cluster.stele("repair")
    assert "compared 512 partition replicas" in done.stdout
    wait_until(lambda: [count(cluster, node) for node in cluster.nodes] == [23] * 3)
    found(cluster, [])

    refused = cluster.stele("replace", "a3", exit_code=1)
    assert "cannot replace running nodes: a3" in refused.stderr
    cluster.stele("stop", "a3", "--kill")
    replaced = cluster.stele("replace", "a3").stdout
    assert "a3 was rebuilt and is ready" in replaced
    assert count(cluster, "a3") == 23
    (note,) = found(cluster, ["note"])
    assert "a3/replaced-" in note["what"]


def test_destructive_commands_require_confirmation(cluster):
    """With confirmation, ``trust`` is harmless on a node that is not fenced."""
    refused = cluster.stele("trust", "a2", exit_code=1)
    assert "may come back" in refused.stderr
    assert "files of a2 are now accepted" in cluster.stele("trust", "a2", "--yes").stdout


def test_repair_reports_a_down_node_and_continues(cluster):
    cluster.stele("stop", "a3")
    done = cluster.stele("repair", "a3", "a1", "--no-wait", exit_code=1)
    assert "a3 does not respond" in done.stdout
    assert "a1 started" in done.stdout
    jobs = f"{cluster.ops_url('a1')}/admin/jobs"
    wait_until(lambda: call("GET", jobs).json["jobs"][-1]["peers"] == ["a3"])
    *_, job = call("GET", jobs).json["jobs"]
    assert job["state"] == "running"
    answer = call("DELETE", f"{jobs}/{job['id']}")
    assert answer.json["state"] == "cancelled"
    assert call("GET", f"{jobs}/repair-999").status == 404
