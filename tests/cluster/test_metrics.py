"""A node exports every documented metric, and the values follow its activity."""

import re

import pytest

from scripts.stage.cluster import call, wait_until
from tests.cluster.metrics import exposed, metrics

pytestmark = pytest.mark.cluster

#: The metrics that the docs and users' dashboards rely on.
PROMISED = """
    http_server_request_duration_seconds stele_coordinator_requests_total
    stele_coordinator_duration_seconds stele_replica_rpc_duration_seconds stele_build_info
    stele_event_loop_lag_seconds stele_stale_reads_total stele_read_repairs_total
    stele_hints_pending stele_hints_delivered_total stele_hints_dropped_total
    stele_region_lag_seconds stele_region_watermark_timestamp_seconds stele_outbox_entries
    stele_antientropy_keys_repaired_total stele_antientropy_last_complete_timestamp_seconds
    stele_documents stele_tombstones stele_purged_total stele_purge_verified_total
    stele_purge_vetoed_seconds stele_orphans_total stele_idempotent_replays_total
    stele_idempotency_conflicts_total stele_scrub_corrupt_total stele_members
    stele_under_replicated_partitions stele_fenced_partitions stele_clock_skew_seconds
    stele_probation_partitions stele_catching_up_partitions
    stele_event_readers_dropped_total stele_trace_spans_total stele_trace_spans_held
    process_start_time_seconds process_cpu_seconds_total process_resident_memory_bytes
    process_open_fds process_max_fds stele_log_lost_lines_total
"""


def test_node_exports_documented_metrics_that_track_activity(two):
    """Documents are created and deleted, and a node stops. No label may hold a document id."""
    cluster = two
    call("GET", f"{cluster.http_url('a3')}/documents/01936f5e-7b7c-7000-8000-0000000000ff")
    # The metrics of the peers' clocks appear after the first gossip round.
    wait_until(lambda: any("clock_skew" in name for name in metrics(cluster, "a3")))
    before, text = metrics(cluster, "a3"), exposed(cluster, "a3")
    names = re.findall("^# TYPE ([a-z_]+) ", text, re.MULTILINE)
    assert [name for name in PROMISED.split() if name not in names] == []
    assert not re.search('(?<!version)="[^"]*[0-9a-f]{8}', text)
    assert before["stele_under_replicated_partitions"] == 0

    url = f"{cluster.http_url('a1')}/documents?w=all"
    created = [call("POST", url, {"content": "measured"}).json["id"] for _ in range(3)]
    call("DELETE", f"{cluster.http_url('a2')}/documents/{created[0]}?w=all")
    after = metrics(cluster, "a3")
    grown = {name: after[name] - before[name] for name in after if name in before}
    assert grown['stele_documents{status="active"}'] == 2
    assert grown["stele_tombstones"] == 1

    cluster.kill("a1")
    wait_until(lambda: metrics(cluster, "a3")["stele_under_replicated_partitions"] == 256)


def test_metrics_have_the_version_that_the_scraper_accepts(single):
    for version in ("0.0.4", "1.0.0"):
        accept = {"Accept": f"text/plain;version={version}"}
        response = call("GET", f"{single.ops_url('a1')}/metrics", headers=accept)
        assert f"version={version};" in response.headers["Content-Type"]
