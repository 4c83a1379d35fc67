"""Six faults, each of which shows in every operator view within five seconds.

docs/operate.md promises it. The nodes and the views run production code. Time is virtual, so
"within five seconds" is exact. The metrics that nodes export each second go through the alert rules
with Prometheus' own evaluation, where that is installed.
"""

import asyncio
import subprocess
from collections.abc import Callable
from functools import partial
from html import unescape
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import msgspec
import pytest
from prometheus_client import CollectorRegistry
from rich.console import Console

from cluster.commands import status, tables
from cluster.directory import ClusterDirectory
from kvnode.admin import health
from kvnode.admin.console.overview import build_overview
from kvnode.admin.console.pages import build_status_snapshot
from kvnode.admin.console.sections import render_sections
from kvnode.admin.events import EventRingBuffer
from kvnode.admin.metrics.families import MetricCollector
from kvnode.admin.metrics.node import node_metrics
from kvnode.topology.settings import LifecycleSettings
from kvnode.views.findings import describe_finding, group_findings, make_finding
from kvnode.views.nodes import NodeStatusSnapshot
from kvnode.views.poller import Poller
from kvnode.views.rates import Traffic
from tests.prometheus.deployed import DIRECTORY, alerts, expressions, names_in
from tests.simulation.cluster import SimCluster, settings_of
from tests.simulation.run import simulate

pytestmark = pytest.mark.xdist_group("stories")
needs_promtool = pytest.mark.needs("promtool")

WITHIN_S = 5.0
#: The last second is for the reader: a scrape with its rules, or a command that asks all nodes.
KNOWN_WITHIN_S = WITHIN_S - 1.0
#: After so long a purge counts as stuck here.
STUCK_S = 60.0
VAR = ClusterDirectory(Path("var"))
#: Deletions can be purged after seconds, so that purges soon wait for an absent node.
TWO = settings_of(
    regions="ab",
    partitions=4,
    lifecycle=LifecycleSettings(
        tombstone_retention_s=6.0, purge_bucket_s=1.0, sweep_interval_s=1.0
    ),
)


class Fault(NamedTuple):
    """One fault, and how it must appear in each view."""

    strike: Callable[[SimCluster], None]
    #: How long the fault must last: a purge counts as stuck only after a long wait.
    counts_after_s: float
    #: The code of what is found.
    code: str
    #: A metric with its labels, and the value that it must reach.
    metric: tuple[str, dict[str, str], float]
    alert: str
    #: Words of the alert's advice.
    do: str


def _fill(cluster):
    cluster.nodes["a2"].space.is_low_on_space = True


def _trouble(check):
    return "stele_trouble", {"check": check}, 1.0


_LACKING = ("stele_under_replicated_partitions", {}, 4.0)
_APART = ("stele_region_connected_nodes", {"region": "b"}, 0.0)
FAULTS = {
    "a killed node": Fault(
        lambda cluster: cluster.kill("a2"), 0.0, "down", _LACKING, "SteleNodeDown", "stele start"
    ),
    "a cut region": Fault(
        lambda cluster: cluster.cut_off("b"),
        0.0,
        "region-cut-off",
        _APART,
        "SteleRegionCutOff",
        "Bring the region or the network",
    ),
    "a cut link": Fault(
        lambda cluster: cluster.loop.network.partition(["a2"], ["a3"]),
        # The connection must first time out, and then stay down.
        5.0,
        "links",
        _trouble("links"),
        "SteleNodesApart",
        "check the network and the firewalls",
    ),
    "a full disk": Fault(
        _fill, 0.0, "disk", _trouble("disk"), "SteleDiskLow", "Free space on its disk"
    ),
    "a skewed clock": Fault(
        # Other nodes notice it one after the other.
        lambda cluster: cluster.nodes["a2"].clock.jump(9.0),
        0.0,
        "clock",
        _trouble("clock"),
        "SteleClockSkewed",
        "time service",
    ),
    "a stuck purge": Fault(
        lambda cluster: cluster.cut_off("b"),
        # The tombstone must be due on every clock, and the connections must have timed out.
        STUCK_S + 18.0,
        "purge",
        _trouble("purge"),
        "StelePurgeStuck",
        "`stele doctor` names the node",
    ),
}
NAMES = list(FAULTS)
#: The metrics that these alerts use.
_ALERTED = ("up", "stele_trouble", "stele_region_connected", "stele_purge_vetoed")


class Look(NamedTuple):
    """A snapshot of all operator views at one moment."""

    at_s: float
    #: The message for each code, and the full text of each view.
    said: dict[str, str]
    shown: dict[str, str]
    #: The metrics of each node, by name and labels; none for a node that is down.
    metrics: dict[str, dict]


def look(cluster):
    """Query every node, and render every operator view."""
    poller = Poller([machine.own for machine in cluster.nodes.values()])
    for name, machine in cluster.nodes.items():
        polled = poller.nodes[name]
        polled.discard_snapshot(make_finding("down", name))
        if machine.process.running:
            node = machine.serving
            said = build_status_snapshot(node, Traffic(), EventRingBuffer("b00t"), None)
            polled.record_snapshot(
                msgspec.json.decode(msgspec.json.encode(said), type=NodeStatusSnapshot), 0.0
            )
    shown = build_overview(cluster.settings, cluster.rings, poller, 0.0)
    history = SimpleNamespace(plot_points=[])
    page = render_sections(SimpleNamespace(overview=shown, history=history, now_s=0.0, events=[]))
    views = [one.node_view for region in shown.nodes_by_region.values() for one in region]
    at_once = status.HealthSnapshot(views, None, shown.findings)
    said = {
        one.code: describe_finding(one, VAR.advice).symptom
        for one in group_findings(shown.findings)
    }
    texts = {
        "status": printed(
            lambda screen: tables.print_renderables(screen, *status.format_status(VAR, at_once))
        ),
        "doctor": printed(lambda screen: tables.print_findings(shown.findings, VAR.advice, screen)),
        "console": unescape("\n".join(page.values())),
    }
    return Look(cluster.loop.time(), said, texts, scrape(cluster))


def scrape(cluster):
    """Return the metrics of each running node, by name and labels."""
    metrics = {}
    for name, machine in cluster.nodes.items():
        if machine.process.running:
            registry = CollectorRegistry()
            registry.register(MetricCollector(partial(node_metrics, machine.serving)))
            metrics[name] = {
                (sample.name, tuple(sample.labels.items())): sample.value
                for family in registry.collect()
                for sample in family.samples
            }
    return metrics


def printed(show):
    """Return the text as a wide terminal shows it."""
    screen = Console(file=StringIO(), width=400, color_system=None)
    show(screen)
    return " ".join(screen.file.getvalue().split())


class Story(NamedTuple):
    """One fault, and a snapshot of the views for each second around it."""

    fault: Fault
    struck_s: float
    looks: list[Look]

    def places(self, at):
        """Return the views that show the fault at a given moment."""
        fault = self.fault
        name, labels, value = fault.metric
        said = at.said.get(fault.code)
        yield from ((place, said is not None and said in text) for place, text in at.shown.items())
        yield (
            "metrics",
            any(
                sample == value
                for samples in at.metrics.values()
                for (one, its), sample in samples.items()
                if one == name and labels.items() <= dict(its).items()
            ),
        )


@pytest.fixture(scope="module")
def stories():
    """The story of each fault, simulated once for all tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(health, "PURGE_STUCK_AFTER_S", STUCK_S)
        return {name: tell(name) for name in NAMES}


async def _synchronize_clocks(cluster):
    for machine in cluster.nodes.values():
        machine.clock.jump(-machine.clock.ahead_s)
    # Nodes learn of each other's clocks when they happen to gossip.
    await cluster.until(
        lambda: (
            not any(
                machine.serving.state.clock_guard.skewed_peers for machine in cluster.nodes.values()
            )
        ),
        60.0,
        "clocks are taken for wrong",
    )


def tell(name):
    """Inject a fault into a healthy cluster, and take a snapshot each second."""
    fault = FAULTS[name]
    looks = []
    struck_s = 0.0

    async def scenario(cluster):
        nonlocal struck_s
        await _synchronize_clocks(cluster)
        for number in range(8):
            created = await cluster.create("a1", f"document {number}", write=3)
            await cluster.delete("a1", created.document_id, write=3)
        looks.append(look(cluster))
        struck_s = cluster.loop.time()
        fault.strike(cluster)
        await asyncio.sleep(fault.counts_after_s)
        for _ in range(round(WITHIN_S)):
            await asyncio.sleep(1.0)
            looks.append(look(cluster))
        cluster.nodes["a2"].space.is_low_on_space = False

    simulate(scenario, NAMES.index(name), TWO)
    return Story(fault, struck_s + fault.counts_after_s, looks)


@pytest.mark.parametrize("name", NAMES)
def test_status_doctor_console_and_metrics_each_report_a_fault_within_five_seconds(stories, name):
    """No view shows the fault before it happens."""
    story = stories[name]
    before, *after = story.looks
    assert [place for place, visible in story.places(before) if visible] == []
    seen_s = {}
    for one in after:
        for place, visible in story.places(one):
            if visible:
                seen_s.setdefault(place, one.at_s - story.struck_s)
    late = [place for place in ("status", "doctor", "console", "metrics") if place not in seen_s]
    assert not late, (seen_s, after[-1].said, after[-1].shown)
    assert max(seen_s.values()) <= KNOWN_WITHIN_S + 0.01, seen_s


def test_healthy_cluster_is_reported_healthy_in_every_view(stories):
    """This checks the snapshots from before each fault."""
    for story in stories.values():
        sound = story.looks[0]
        assert "ok: 6 of 6 nodes are ready" in sound.shown["status"]
        assert "nothing needs to be done" in sound.shown["doctor"]
        assert "All 6 nodes are healthy" in sound.shown["console"]


@needs_promtool
def test_alerts_fire_on_the_metrics_of_simulated_faults(stories, tmp_path):
    """Each alert is inactive before its fault, is active within five seconds, and has advice."""
    tests = [
        {
            "name": name,
            "interval": "1s",
            "input_series": _series([each.metrics for each in story.looks], _ALERTED),
            "promql_expr_test": [
                {
                    "expr": f"clamp_max(count({_active(story)}), 1) or vector(0)",
                    "eval_time": at,
                    "exp_samples": [{"labels": "{}", "value": fires}],
                }
                for at, fires in (("0s", 0), (f"{len(story.looks) - 1}s", 1))
            ],
        }
        for name, story in stories.items()
    ]
    _check_rules(tests, tmp_path)
    for story in stories.values():
        assert story.fault.do in alerts()[story.fault.alert]


@needs_promtool
@pytest.mark.parametrize(("regions", "down_s", "interval_s"), [("ab", 3, 1), ("a", 110, 15)])
def test_rolling_restart_fires_no_alert(tmp_path, regions, down_s, interval_s):
    """The slow restarts together take longer than SteleUnderReplicated waits."""
    scrapes = []

    async def keep_scraping(cluster):
        while True:
            scrapes.append(scrape(cluster))
            await asyncio.sleep(interval_s)

    async def scenario(cluster):
        await _synchronize_clocks(cluster)
        scraping = asyncio.create_task(keep_scraping(cluster))
        for name in cluster.nodes:
            await cluster.create(name, f"through {name}")
            cluster.request_stop(name)
            await asyncio.sleep(down_s)
            await cluster.restart(name)
            await cluster.ready()
        await asyncio.sleep(2 * interval_s)
        scraping.cancel()

    simulate(scenario, 0, settings := settings_of(regions=regions, partitions=4))
    total = f"{len(scrapes) * interval_s}s"
    assert sum(len(metrics) < len(settings.node) for metrics in scrapes) >= len(settings.node)
    fired = {"expr": f'count_over_time(ALERTS{{alertstate="firing"}}[{total}])', "eval_time": total}
    test = {
        "interval": f"{interval_s}s",
        "input_series": _series(scrapes, ("up", *names_in(" ".join(expressions())))),
        "promql_expr_test": [fired | {"exp_samples": []}],
    }
    _check_rules([test], tmp_path, interval_s)


def _check_rules(tests, directory, interval_s=1):
    rules = (DIRECTORY / "rules.yml").read_text()
    usual, here = (
        f"_vetoed_seconds) > {each:g}\n" for each in (health.PURGE_STUCK_AFTER_S, STUCK_S)
    )
    assert usual in rules
    (directory / "rules.yml").write_text(rules.replace(usual, here))
    given = {"rule_files": ["rules.yml"], "evaluation_interval": f"{interval_s}s", "tests": tests}
    # JSON is YAML.
    (directory / "seen.yml").write_bytes(msgspec.json.encode(given))
    done = subprocess.run(
        ["promtool", "test", "rules", "seen.yml"],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def _active(story):
    """A node that is down may be restarting, so its alert is only pending at first."""
    state = "pending" if story.fault.alert == "SteleNodeDown" else "firing"
    return f'ALERTS{{alertname="{story.fault.alert}",alertstate="{state}"}}'


def _series(scrapes, prefixes):
    """Return the series that Prometheus would store: one sample per snapshot, plus ``up``."""
    values = {}
    for number, metrics in enumerate(scrapes):
        for name in scrapes[0]:
            samples = dict(metrics.get(name, {}))
            samples["up", ()] = float(name in metrics)
            for (metric, its), value in samples.items():
                if not metric.startswith(prefixes):
                    continue
                labels = {**dict(its), "job": "stele", "node": name, "node_region": name[0]}
                words = ",".join(f'{key}="{text}"' for key, text in labels.items())
                series = values.setdefault(f"{metric}{{{words}}}", ["stale"] * len(scrapes))
                series[number] = f"{value:g}"
    return [{"series": series, "values": " ".join(taken)} for series, taken in values.items()]
