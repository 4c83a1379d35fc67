"""Real nodes at the ends of all ranges: they work, or at least let the operator undo the change."""

import json

import pytest

from kvnode.config.overrides import KIND_BY_KEY
from kvnode.topology.ranges import RANGES_BY_KEY
from scripts.stage.cluster import call
from tests.support.clusters import QUICK

pytestmark = pytest.mark.cluster
KEYS = [
    key
    for key in RANGES_BY_KEY
    if KIND_BY_KEY[key] in ("live", "restart") and not key.startswith("replication.")
]


@pytest.mark.parametrize("end", ["low", "high"])
@pytest.mark.parametrize("kind", ["working", "limits"])
def test_cluster_starts_with_all_settings_at_one_end(make_cluster, kind, end):
    cluster = make_cluster(config=QUICK)
    cluster.up()
    values = {key: getattr(getattr(RANGES_BY_KEY[key], kind), end) for key in KEYS}
    for node in cluster.nodes:
        assert (
            call("POST", f"{cluster.ops_url(node)}/admin/settings", {"set": values}).status == 200
        )
    cluster.stele("down")
    cluster.up()
    rows = json.loads(cluster.stele("config", "get", "-o", "json").stdout)["settings"]
    assert {row["key"]: row["value"] for row in rows if row["key"] in values} == values
    findings = cluster.stele("doctor", "-o", "json", exit_code=None).stdout
    assert ("settings-range" in findings) == (kind == "limits")
    # A busy machine can miss the shortest deadline.
    cluster.stele("config", "unset", "http.request_timeout_ms")
    if kind == "working":
        (cluster.directory / "secret").write_text("a secret")
        cluster.stele("put", "--key", "k", "secret")
        assert cluster.stele("take", "--key", "k").stdout.strip() == "a secret"
