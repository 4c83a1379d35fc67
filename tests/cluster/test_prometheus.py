"""Prometheus against two regions of real processes, with the files in deploy/prometheus."""

import json
import shutil
import subprocess
import urllib.parse
from typing import Any, Final

import pytest
from prometheus_client.parser import text_string_to_metric_families

from deploy.helm.stele_chart.health import Health
from docservice.redis.metrics import RedisMetrics
from scripts.stage.cluster import ClusterError, call, wait_until
from tests.cluster.metrics import exposed
from tests.prometheus.deployed import (
    DIRECTORY,
    dashboard_expressions,
    expressions,
    names_in,
    recorded,
)

pytestmark = [pytest.mark.cluster, pytest.mark.needs("prometheus")]

#: The only complaint of promtool. Alerts use the name of this gauge, so it stays.
KEPT: Final = 'stele_orphans_total non-counter metrics should not have "_total" suffix'


class Prometheus:
    """A Prometheus process, and its HTTP API."""

    def __init__(self, directory, cluster):
        shutil.copytree(DIRECTORY, directory, dirs_exist_ok=True)
        targets = cluster.stele("prometheus", "targets").stdout
        (directory / "targets.json").write_text(targets)
        # In the cluster's own block of ports, where nobody else takes it.
        self._address = f"127.0.0.1:{cluster.port_base + 109}"
        self._log = (directory / "log").open("wb")
        self._process = subprocess.Popen(
            [
                "prometheus",
                f"--config.file={directory}/prometheus.yml",
                f"--storage.tsdb.path={directory}/data",
                f"--web.listen-address={self._address}",
            ],
            stdout=self._log,
            stderr=self._log,
        )

    def stop(self):
        """Stop the process."""
        self._process.kill()
        self._process.wait()
        self._log.close()

    def query(self, expression):
        """Evaluate an expression now. The result is empty while Prometheus is starting."""
        query = urllib.parse.urlencode({"query": expression})
        try:
            answer = call("GET", f"http://{self._address}/api/v1/query?{query}")
        except OSError:
            return []
        if answer.status == 503:
            return []
        assert answer.json["status"] == "success", (expression, answer.body)
        found: list[dict[str, Any]] = answer.json["data"]["result"]
        return found


def _use(cluster):
    for node in cluster.nodes:
        url = f"{cluster.http_url(node)}/documents"
        made = call("POST", url, {"content": node}).json["id"]
        call("GET", f"{url}/{made}")
        call("DELETE", f"{url}/{made}")


@pytest.fixture(scope="module")
def started():
    """Holds the Prometheus process once a test has started it, and stops it afterwards."""
    made: list[Prometheus] = []
    yield made
    for one in made:
        one.stop()


@pytest.fixture(autouse=True)
def starting(started, two, tmp_path_factory):
    """Start Prometheus early, so that it scrapes the nodes while the first tests run."""
    if not started:
        started.append(Prometheus(tmp_path_factory.mktemp("prometheus"), two))
    return started[0]


@pytest.fixture
def prometheus(starting, two):
    """Prometheus, once it has scraped all nodes often enough to compute rates."""
    wait_until(lambda: len(starting.query('sum_over_time(up{job="stele"}[1m]) >= 3')) == 6)
    _use(two)
    return starting


def test_metrics_pass_promtool_check(two):
    """The check covers names, help texts and types."""
    text = exposed(two, "a1")
    done = subprocess.run(
        ["promtool", "check", "metrics"],
        input=text,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert (done.stdout, done.stderr.strip()) == ("", KEPT)


def test_rules_and_dashboard_use_only_exported_metrics(two):
    """Prometheus reports no error for a misspelt name. The query just returns nothing."""
    families = text_string_to_metric_families(exposed(two, "a1"))
    suffixes = ("", "_total", "_count", "_bucket")
    known = {f"{one.name}{suffix}" for one in families for suffix in suffixes}
    # Only secure nodes export metrics on credentials, and only `stele prometheus backup` exports
    # the age of a backup.
    others = ("certificate_expires", "backup_complete")
    known |= {*recorded(), *(f"stele_{name}_timestamp_seconds" for name in others)}
    known |= {"stele_expiring_token_seconds", "stele_credentials_rotating"}
    known |= {"stele_tenant_throttled_total", "stele_expiring_operator_file_seconds"}
    known |= set(names_in(Health(0).metrics(0)))
    # The Redis port is off in this cluster.
    known |= {f"{one.name}{suffix}" for one in RedisMetrics().collect() for suffix in suffixes}
    asked = {name for text in [*expressions(), *dashboard_expressions()] for name in names_in(text)}
    assert len(asked) > 20
    assert sorted(asked - known) == []


def test_every_dashboard_query_returns_data(prometheus):
    """Panels that are empty in a healthy cluster are exempt."""
    rests = (
        "stele_trouble",
        "stele_purge_vetoed_seconds",
        "stele_antientropy_last",
        "stele_layout_partitions_left",
        # No backup follows this cluster.
        "stele_backup_lag_seconds",
    )
    cluster = prometheus.query("up")[0]["metric"]["stele_cluster"]
    asked = [text.replace("$cluster", cluster) for text in dashboard_expressions()]
    empty = [text for text in asked if not any(name in text for name in rests)]

    def all_show_something():
        empty[:] = [text for text in empty if not prometheus.query(text)]
        return not empty

    try:
        wait_until(all_show_something)
    except ClusterError:
        pytest.fail(f"nothing is shown by {empty}")
    for text in asked:
        prometheus.query(text)


def test_scrape_targets_list_all_nodes(two, tmp_path):
    """This also works with only a cluster file, as on another machine."""
    printed = two.stele("prometheus", "targets", "--file", str(two.var.cluster_file)).stdout
    assert [one["labels"]["node"] for one in json.loads(printed)] == two.nodes
