"""The files in deploy/prometheus are valid, and each alert fires only when it should."""

import json
import re
import subprocess
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster.commands.prometheus import prometheus_configuration, prometheus_targets
from cluster.planner import plan_cluster
from docservice.redis.dispatch import _key_commands
from docservice.redis.metrics import _SERVER_ERROR_CODES, RedisMetrics
from kvnode.topology.settings import AuthSettings
from tests.prometheus.deployed import (
    DIRECTORY,
    alerts,
    dashboard_expressions,
    expressions,
    names_in,
)

CLUSTER = "stele_cluster"
#: Labels of every series, unless it has others.
NODE = {CLUSTER: "c1", "node": "a1", "node_region": "a", "zone": "z1"}
#: For each alert: the interval between samples, when it must be inactive and when it must fire, its
#: severity, and its labels unless it has all of them. NAME=VALUE is a label that the rule adds.
#: Below it are the series that trigger it.
CAUSES = """
SteleRegionDown 1s 38s 41s critical node_region
    up{job="stele"} 1x5 0x99
    up{job="stele",node="a2"} 1x109
    stele_trouble{node="a2",check="quorum",weight="unready"} 0x9 1x99
SteleNodesMissing 1m 6m 9m critical node_region
    up{job="stele"} 1x5 stale
    up{job="stele",node="b1",node_region="b"} 1x20
    up{job="stele",node="b2",node_region="b"} 1 stale
    up{job="stele",node="c1",node_region="c"} 1 stale
    stele_region_gone{node="b1",node_region="b",region="c"} 1x20
SteleNodesMissing 1m 6m 80m critical stele_cluster
    up{job="stele"} 1x5 stale
    up{job="stele-controller"} 1x90
SteleNodeDown 10s 200s 230s warning
    up{job="stele"} 1x9 0x99
SteleNodeDown 10s 260s 230s warning
    up{job="stele",node="b1",node_region="b"} 1x9 0x99
    stele_region_gone{region="b"} 0x24 1x99
    stele_region_gone{region="a"} 0x99
    stele_region_gone{region="b",stele_cluster="other"} 1x99
SteleNodeRestarting 1m 6m 7m warning
    up{job="stele"} 1 0 1 0 1 0 1 0
SteleNodeRestarting 1m 6m 7m warning
    up{job="stele"} 1x9
    process_start_time_seconds{job="stele"} 0 0 97 97 194 291 291 388
    process_start_time_seconds{job="other"} 0+60x9
SteleNodeDoubted 1s 9s 41s warning node_region
    stele_members{state="suspect",region="a"} 0x9 1x99
SteleNodesApart 1s 9s 13s warning
    stele_trouble{check="links",weight="note"} 0x9 1x99
SteleNotReady 10s 200s 230s warning
    stele_trouble{check="quorum",weight="unready"} 0x9 1x99
    stele_trouble{check="draining",weight="unready"} 0x9 1x99
    stele_trouble{check="membership",weight="unready"} 0x9 1x99
SteleLeftDrained 1m 23m 26m warning
    stele_trouble{check="draining",weight="unready"} 0x9 1x20
SteleNoQuorum 1s 9s 13s critical node_region
    stele_partitions_without_quorum 0x9 12x99
SteleUnderReplicated 10s 90s 410s warning node_region
    stele_under_replicated_partitions 0x9 12x40
SteleLayoutStuck 1m 5m 7m warning node_region
    stele_layout_still_seconds 0 60 120 180 240 300 360 420
    stele_layout_still_seconds{node="b1",node_region="b"} 0 60 120 180 240 300 0 60
SteleDiskLow 1s 9s 13s critical
    stele_trouble{check="disk",weight="warning"} 0x9 1x99
SteleDiskSlow 10s 50s 90s warning
    stele_trouble{check="commits",weight="note"} 0 1x20
SteleNodeSlow 10s 100s 130s warning node=a1
    stele_slow_peer_response_seconds{node="a2",peer="a1"} 0.3x20
    stele_slow_peer_response_seconds{node="a3",peer="a1"} _x5 0.3x15
    stele_slow_peer_response_seconds{peer="a2"} 0.3x20
SteleClockSkewed 1s 9s 13s critical
    stele_trouble{check="clock",weight="warning"} 0x9 1x99
SteleClocksJumped 1s 38s 41s critical
    stele_trouble{check="jump",weight="warning"} 0x9 1x99
SteleProviderAway 1s 120s 131s warning
    stele_trouble{check="provider",weight="warning"} 0x9 1x199
SteleAccessLogLosesLines 1m 4m 6m warning
    stele_access_log_lost_lines_total 0x4 3x9
SteleCertificateEnds 1s 9s 13s warning
    stele_certificate_expires_timestamp_seconds{certificate="node"} 2592010x99
    stele_certificate_expires_timestamp_seconds{certificate="clients"} 2592010x99
SteleOperatorFileExpires 1m 1m 3m warning operator client
    stele_expiring_operator_file_seconds{operator="operator",client="10.0.0.9"} _ _ 9000x5
SteleTokenExpires 1m 6m 8m warning token
    stele_expiring_token_seconds{token="shop"} _ _ 1740-60x9
    stele_expiring_token_seconds{token="shop",node="a2"} _ _ 1740-60x9
SteleRotationUnfinished 1h 24h 26h warning stele_cluster
    stele_credentials_rotating 0 1x30
SteleCorruption 1s 9s 12s critical
    stele_scrub_corrupt_total 0x9 1x99
    stele_corrupt_records_total 0x9 0x99
SteleKeysLost 1s 9s 12s critical
    stele_lost_keys_total 0x9 1x99
    stele_broken_key_pages 0x9 0x99
SteleKeysLost 1s 9s 12s critical
    stele_lost_keys_total 0x9 0x99
    stele_broken_key_pages 0x9 1x99
SteleNodeKeysAtRisk 1s 38s 41s critical
    stele_trouble{check="node-keys",weight="warning"} 0x9 1x99
SteleRegionCutOff 1s 9s 13s critical region node_region
    stele_region_connected_nodes{region="b"} 3x9 0x99
    stele_region_connected_nodes{region="b",node="a2"} 3x9 0x99
SteleRegionLags 1s 9s 42s warning region node_region
    stele_region_lag_seconds{region="b"} 1x9 90x99
    stele_region_lag_seconds{region="b",node="a2"} 1x9 99x99
SteleOutboxDropped 1s 9s 12s warning
    stele_outbox_dropped_total 0x9 5x99
SteleErrors 1s 9s 60s critical node_region protocol=documents
    http_server_request_duration_seconds_count{http_route="/documents/{id}",http_response_status_code="503"} 0x9 0+10x99
    http_server_request_duration_seconds_count{http_route="/documents/{id}",http_response_status_code="200"} 0+10x9 100+10x99
SteleErrors 1s 9s 60s critical node_region protocol=objects
    http_server_request_duration_seconds_count{http_route="/objects/{key}",http_response_status_code="503"} 0x9 0+1x99
    http_server_request_duration_seconds_count{http_route="/documents",http_response_status_code="201"} 0+1000x109
SteleErrors 1s 9s 60s critical node_region protocol=subjects
    http_server_request_duration_seconds_count{http_route="/subjects/erase",http_response_status_code="503"} 0x9 0+1x99
SteleErrors 1s 59s 130s critical node_region protocol=secrets
    http_server_request_duration_seconds_count{http_route="/secrets",http_response_status_code="503"} 0x59 0+10x99
    http_server_request_duration_seconds_count{http_route="/secrets/take",http_response_status_code="503"} 0+10x159
    http_server_request_duration_seconds_count{http_route="/secrets/take",http_response_status_code="404"} 0+10x159
    http_server_request_duration_seconds_count{http_route="/secrets/take",http_response_status_code="410"} 0+10x159
    stele_secret_requests_total{outcome="home-unavailable"} 0+10x159
SteleErrors 1s 9s 60s critical node_region protocol=redis
    stele_redis_commands_total{command="set",outcome="unavailable"} 0x9 0+1x99
    stele_redis_commands_total{command="ping",outcome="ok"} 0+1000x109
    stele_redis_commands_total{command="set",outcome="ok",stele_cluster="other"} 0+1000x109
SteleErrors 61s 4m 9m critical node_region protocol=documents
    http_server_request_duration_seconds_count{http_route="/documents",http_response_status_code="503"} 0x4 0+10x9
SteleErrors 10s 190s 400s critical node_region protocol=documents
    http_server_request_duration_seconds_count{http_route="/documents",http_response_status_code="429"} 0+10x50
    stele_redis_commands_total{command="set",outcome="quota-exceeded"} 0+50x50
    stele_tenant_throttled_total{tenant="shop"} 0+60x20 1250+50x29
SteleTenantThrottled 61s 5m 12m warning tenant
    stele_tenant_throttled_total{tenant="shop"} 0x2 1+1x15
SteleShortOfMemory 61s 5m 12m warning node node_region zone
    stele_refused_total{missing="memory"} 0x2 1+1x15
SteleShortOfMemory 10s 300s 420s warning node node_region zone
    stele_refused_total{missing="memory"} 0x9 1+1x50
    stele_refused_total{missing="memory",node="a2"} 0x9 1+1x12 13x40
SteleShortOfMemory 10s 300s 420s warning
    stele_memory_left_bytes 100000000x9 40000000x50
SteleShortOfConnections 10s 300s 420s warning node node_region zone
    stele_refused_total{missing="connections"} 0x9 1+1x50
    stele_refused_total{missing="connections",node="a2"} 0x9 1+1x12 13x40
SteleShortOfConnections 61s 5m 12m warning node node_region zone
    stele_refused_total{missing="connections"} 0x2 1+1x15
StelePurgeStuck 1s 9s 12s warning reason
    stele_purge_vetoed_seconds{reason="timeout"} 10x9 301+1x99
SteleErasureOverdue 1m 6m 8m warning
    stele_erasure_overdue_seconds 0 0 30+60x9
SteleErasureLimit 1m 1m 2m warning stele_cluster
    stele_erasure_limit_used_ratio 0.1 0.4 0.5 0.6
SteleRemovedAlive 1s 9s 12s critical
    stele_purge_contradicted_total 0x9 1x99
SteleHintsDropped 1s 9s 12s warning
    stele_hints_dropped_total{reason="expired"} 0x9 7x99
SteleOrphans 1s 9s 12s warning
    stele_orphans_total 0x9 2x99
SteleBackupFailed 1m 2m 5m warning
    node_systemd_unit_state{name="stele-backup.service",state="failed"} 0x2 1x9
    node_systemd_unit_state{name="stele-backup.service",state="inactive"} 1x2 0x9
    node_systemd_unit_state{name="other.service",state="failed"} 1x12
SteleBackupFailed 1m 5m 8m warning namespace cronjob=docs-backup
    up{job="stele-controller",namespace="prod",service="docs-controller"} 1x12
    kube_cronjob_status_last_schedule_time{stele_cluster="",namespace="prod",cronjob="docs-backup"} 1x12
    kube_cronjob_status_active{stele_cluster="",namespace="prod",cronjob="docs-backup"} 1x5 0x6
    kube_cronjob_status_last_schedule_time{stele_cluster="",namespace="prod",cronjob="other-backup"} 1x12
    kube_cronjob_status_last_schedule_time{stele_cluster="",namespace="test",cronjob="docs-backup"} 1x12
SteleBackupFailed 1m 9m 5m warning namespace cronjob=docs-backup
    up{job="stele-controller",namespace="prod",service="docs-controller"} 1x12
    kube_cronjob_status_last_schedule_time{stele_cluster="",namespace="prod",cronjob="docs-backup"} 1x2 180x9
    kube_cronjob_status_last_successful_time{stele_cluster="",namespace="prod",cronjob="docs-backup"} 2x7 480x4
    kube_cronjob_status_active{stele_cluster="",namespace="prod",cronjob="docs-backup"} 0x12
SteleBackupOld 10s 0s 400s warning
    stele_backup_complete_timestamp_seconds{backup="/backup/stele",instance="b1"} -93590x9
SteleBackupOld 1h 26h 27h warning backup=any_location
    stele_last_backup_timestamp_seconds 30x30
    stele_last_backup_timestamp_seconds{node="a2"} 0x30
    stele_last_backup_timestamp_seconds{stele_cluster="other"} 90000x30
SteleBackupLagging 1m 1m 2m warning stele_cluster
    stele_backup_lag_seconds 3 59 119 179
    stele_backup_lag_seconds{node="a2"} 900x4
    stele_backup_lag_seconds{node="a3"} 0x4
SteleBackupDamaged 1m 11m 13m critical stele_cluster
    stele_damaged_backups 1 0 1x20
SteleBackupAhead 1m 2m 3m critical stele_cluster
    stele_backup_ahead 1x4
    stele_backup_ahead{node="a2"} 0 0 1 1 1
SteleBackupMissing 1h 25h 27h warning stele_cluster
    stele_last_backup_timestamp_seconds 0x30
SteleControllerFailing 1m 11m 13m warning namespace service
    stele_controller_failing{namespace="prod",service="docs-controller"} 1 0 1x20
    up{job="stele-controller",namespace="prod",service="docs-controller"} 1x22
SteleControllerFailing 1m 11m 13m warning namespace service
    up{job="stele-controller",namespace="prod",service="docs-controller"} 1 1 0x20
SteleControllerStuck 1h 6h 7h warning
    stele_controller_unreconciled_seconds 0+3600x9
    stele_controller_failing 0x9
"""  # noqa: E501 (a series is one line)

pytestmark = pytest.mark.needs("promtool")


def promtool(*arguments):
    """Run promtool, check that it succeeds, and return its output."""
    done = subprocess.run(
        ["promtool", *arguments],
        cwd=DIRECTORY,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_configuration_and_rules_pass_promtool():
    """This uses Prometheus' own validation, without any scrape target."""
    assert "SUCCESS" in promtool("check", "config", "--syntax-only", "prometheus.yml")
    assert "SUCCESS" in promtool("check", "rules", "--lint=all", "--lint-fatal", "rules.yml")


def test_example_configuration_matches_the_generated_one():
    """The example must show what users really get."""
    settings = plan_cluster(cluster_id="ab" * 16, nodes=3, regions=1, port_base=8000, config=None)
    printed = prometheus_configuration(settings, "ca.crt", "prometheus.token")
    assert (DIRECTORY / "prometheus.yml").read_text(encoding="utf-8") == printed


@pytest.mark.parametrize("is_open", [False, True])
def test_configuration_for_a_secure_cluster_is_valid(tmp_path, *, is_open):
    """It scrapes over TLS, with a token unless metrics are public."""
    settings = plan_cluster(cluster_id="ab" * 16, nodes=3, regions=1, port_base=8000, config=None)
    settings = replace(settings, secure=True, auth=AuthSettings(metrics_open=is_open))
    file = tmp_path / "prometheus.yml"
    file.write_text(prometheus_configuration(settings, "the ca.crt", "prometheus.token"))

    assert "SUCCESS" in promtool("check", "config", "--syntax-only", str(file))
    assert ("credentials_file" in file.read_text()) != is_open


def _case(head, *causes):
    """Convert one row of the table to a promtool test case."""
    name, interval, rests, fires, severity, *by = head.split()
    series = []
    labels = []
    for cause in causes:
        metric, has, values = re.findall(r" +(\w+)(?:{(.*)})? (.*)", cause)[0]
        labels.append(NODE | dict(re.findall(r'(\w+)="([^"]*)"', has)))
        series.append({"series": metric + _braced(labels[-1]), "values": values})
    about = {"alertname": name, "alertstate": "firing"}
    alert = about | {"severity": severity}
    alert |= {key: value for key, value in labels[0].items() if not by or key in (*by, CLUSTER)}
    alert |= dict(label.replace("_", " ").split("=") for label in by if "=" in label)
    firing = {"expr": f"ALERTS{_braced(about)}", "eval_time": fires}
    sample = {"labels": f"ALERTS{_braced(alert)}", "value": 1}
    return {
        "name": name,
        "interval": interval,
        "input_series": series,
        "promql_expr_test": [
            firing | {"eval_time": rests, "exp_samples": []},
            firing | {"exp_samples": [sample]},
        ],
    }


def _braced(labels):
    return "{" + ",".join(f'{key}="{value}"' for key, value in labels.items()) + "}"


def test_each_alert_fires_only_on_its_condition(tmp_path):
    """The input series have between one sample per second and one per hour."""
    cases = [_case(*block.splitlines()) for block in re.split(r"\n(?=\w)", CAUSES.strip())]
    # With 61s, a range of 1m has one sample, as it has with real scrapes once a minute.
    for interval in ("1s", "10s", "1m", "61s", "1h"):
        # JSON is YAML as well.
        its = [one for one in cases if one["interval"] == interval]
        every = {"rule_files": [str(DIRECTORY / "rules.yml")], "evaluation_interval": interval}
        (tmp_path / f"{interval}.yml").write_text(json.dumps(every | {"tests": its}))
    assert promtool("test", "rules", *map(str, tmp_path.iterdir())).count("SUCCESS") == 5
    assert list(dict.fromkeys(case["name"] for case in cases)) == list(alerts())


def test_every_aggregation_and_panel_keeps_clusters_apart():
    for expression in expressions():
        assert not re.search(r"\b(sum|min|max|count)\(", expression)
        for labels in re.findall(r"\b(?:by|on) \(([^)]*)\)", expression):
            # A CronJob belongs to one cluster, but kube-state-metrics does not know to which.
            assert CLUSTER in labels or labels == "namespace, cronjob", expression
    for expression in dashboard_expressions():
        assert expression.count(f'{CLUSTER}="$cluster"') == max(1, len(names_in(expression)))


def test_rules_count_the_same_redis_commands_and_errors_as_the_console():
    def listed(label):
        found = re.findall(rf'{label}=~"([^"]*)"', " ".join(expressions()))
        return {frozenset(names.split("|")) for names in found}

    commands = _key_commands(Mock(), RedisMetrics(), is_logged=False)
    assert listed("command") == {frozenset(command.name for command in commands)}
    assert listed("outcome") == {_SERVER_ERROR_CODES - {"quota-exceeded"}}


def test_each_alert_has_a_summary_remedy_and_severity():
    """An operator who is paged should not need to look anything up."""
    for name, text in alerts().items():
        assert re.search(r"^ +summary: \"\S", text, re.MULTILINE), name
        assert re.search(r"^ +do: \"\S", text, re.MULTILINE), name
        assert re.search(r"severity: (critical|warning)", text), name


def test_every_node_is_a_labelled_scrape_target():
    """The targets come from the cluster file, like all membership information."""
    settings = plan_cluster(cluster_id="ab" * 16, nodes=3, regions=2, port_base=8000, config=None)
    targets = prometheus_targets(settings)
    assert [one["labels"]["node"] for one in targets] == ["a1", "a2", "a3", "b1", "b2", "b3"]
    assert targets[3] == {
        "targets": ["127.0.0.1:10201"],
        "labels": {CLUSTER: "abababab", "node": "b1", "node_region": "b", "zone": "z1"},
    }
    moved = replace(settings, node=(replace(settings.node[0], host="fd00::1"),))
    assert prometheus_targets(moved)[0]["targets"] == ["[fd00::1]:10101"]
