"""The web console: node states, messages, HTML rendering and access control."""

import asyncio
import re
from collections import Counter
from contextlib import asynccontextmanager
from importlib.resources import files
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import aiohttp
import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.planner import plan_cluster
from kvnode.admin.console import markup, pages, plots, sections
from kvnode.admin.console.history import (
    HISTORY_INTERVAL_S,
    HISTORY_SAMPLES_KEPT,
    NodeTrafficHistory,
)
from kvnode.admin.console.monitor import ClusterMonitor, ParsedLogEvent
from kvnode.admin.events import EventRingBuffer
from kvnode.config.clusterfile import find_node
from kvnode.runtime.system import SystemClock
from kvnode.state.registry import ClusterRegistry
from kvnode.store import CoordinatorCounts
from kvnode.topology.ids import NodeId, format_document_id
from kvnode.topology.layout import next_phase_layout, start_layout_change
from kvnode.topology.rings import build_initial_rings
from kvnode.views import nodes
from kvnode.views.cluster import NodeState
from kvnode.views.findings import make_finding
from kvnode.views.formatting import LARGE_CLUSTER_THRESHOLD
from kvnode.views.nodes import NodeAddress
from kvnode.views.rates import Traffic
from kvnode.views.traces import TracesView
from tests.support.cluster_views import SETTINGS, SNAPSHOT, changing, says, silent, sound
from tests.support.console import RINGS, Page, look
from tests.support.guarded_clock import Unguarded
from tests.support.peers import PATIENCE_S
from tests.support.rings import member

ID = format_document_id(bytes(range(16)))
#: The vocabulary of the page's sections.
TAGS = {"b", "span", "code", "time", "li", "ol", "ul", "p", "strong"}


def step(number):
    return nodes.TrafficSample(
        number, 10.0, Traffic(70, reads=70, buckets={"0.1": 70, "+Inf": 70}), {}
    )


def test_console_shows_the_state_of_each_node_and_why_it_is_unhealthy():
    """The wording matches the command line, and healthy nodes are not blamed."""
    well = look(sound())
    assert ([one.node_view.state for one in well.nodes_by_region["a"]], well.findings) == (
        [NodeState.READY] * 3,
        [],
    )
    assert sections.render_screen_reader_status(well) in sections.render_health_headline(well)
    views = sound()
    silent(views, "a2")
    says(views, "a1", warnings=["is low on disk"])
    says(views, "a3", ready=False, reasons=["draining"])
    shown = look(views)
    states = [one.node_view.state for one in shown.nodes_by_region["a"]]
    assert states == [NodeState.READY, NodeState.UNRESPONSIVE, NodeState.NOT_READY]
    tiles = sections.render_nodes(shown)
    assert re.findall(r'class="node ([\w -]+)" data-node="(\w+)"', tiles) == [
        ("ready warned", "a1"),
        ("silent", "a2"),
        ("not-ready", "a3"),
    ]
    for why in ("is low on disk", "cannot be reached", "draining"):
        assert why in tiles


@pytest.mark.parametrize(
    ("age_s", "shown"), [(None, "not yet"), (0.0, "0 s ago"), (5.0, "5 s ago")]
)
def test_console_shows_when_the_last_repair_finished(age_s, shown):
    overview = look(sound())
    for snapshot in overview.status_snapshots_by_node.values():
        snapshot.lifecycle.repair_progress_by_peer["a2"] = nodes.RepairProgress(age_s, 0, 256)
    assert Page(sections.render_antientropy(overview)).text.count(shown) == 3


def test_events_show_no_python_syntax_and_no_empty_fields():
    fields = {"tenant": "", "why": None, "gone": [], "none": {}, "count": 0, "erased": False}
    fields |= {"allow": ["read", "create"], "set": {"hosts": []}}
    page = Page(markup.render_event(ParsedLogEvent("", "a1", "info", "x.y", fields)))
    assert page.text.split()[2:] == ["count=0", "erased=false", "allow=read,create", "set.hosts=[]"]


#: Strings that resemble HTML.
HOSTILE = st.text(st.sampled_from("<>&\"'`/=!; ab\n"), max_size=12) | st.text()


@given(HOSTILE, HOSTILE, st.dictionaries(HOSTILE, HOSTILE, max_size=3))
def test_escapes_untrusted_text(name, node, fields):
    """A log line can contain client input."""

    def words(text):
        # An HTML parser normalises line endings, and rendered commands lose their backquotes.
        return " ".join(text.replace("`", "").split())

    texts = [name, node, *(f"{key}={value}" for key, value in fields.items())]
    event = ParsedLogEvent("2026-01-01T00:00:00.000000Z", node, name, name, fields)
    for html in (
        markup.render_event(event),
        sections.render_findings([make_finding("provider", node, why=" ".join(texts))]),
    ):
        page = Page(html)
        assert page.tags <= TAGS
        assert set(page.attributes) <= {"class"}
        assert all(words(text) in words(page.text) for text in texts[:2])


@given(st.lists(st.one_of(st.none(), st.floats(0, 1e9)), max_size=20), st.floats(0.001, 1e6))
def test_curves_stay_within_the_plot_area(values, least):
    """The top of the scale is above every value, but less than ten times as high."""
    curves = {"p50": [(float(at), value) for at, value in enumerate(values)]}
    top = plots.y_axis_max(curves, least)
    highest = max([value for value in values if value is not None] + [least])
    assert highest * 0.999 <= top <= 5 * highest
    svg = plots.render_svg(curves, now_s=30.0, span_s=60.0, top=top)
    path = svg.split('class="line p50" d="')[1].split('"')[0]
    drawn = path.replace("h.1", "").replace("M", " M").replace("L", " L").split(" ")
    heights = [float(one) for one in drawn if one and one[0] not in "ML"]
    assert all(-0.2 <= y <= 100 for y in heights)
    assert len(heights) == sum(value is not None for value in values)
    # The curve has a gap where there are no samples.
    gap = {"lag": [(10, 0.5), (20, 0.5), (70, 0.5), (80, 0.5)]}
    svg = plots.render_svg(gap, now_s=100.0, span_s=100.0, top=1.0)
    assert svg.split('class="line lag"')[1].count("M") == 2


def test_screen_reader_status_does_not_change_when_only_the_duration_of_a_problem_grows():
    """It must not change every minute just because a finding's duration grows."""
    shown = []
    for for_s in (400.0, 500.0):
        views = sound()
        says(views, "a1", findings=[make_finding("purge", "a3", kind="hints", for_s=for_s)])
        shown.append(look(views))
    assert [sections.render_screen_reader_status(one) for one in shown] == ["warning: a3"] * 2
    assert sections.render_health_headline(shown[0]) != sections.render_health_headline(shown[1])
    shown[0].findings.append(make_finding("conflicts", "a2", count=1))
    assert "1 more" not in sections.render_health_headline(shown[0])
    shown[0].findings.insert(0, make_finding("down", "a2"))
    assert Page(sections.render_health_headline(shown[0])).text == "a2 is down; 1 more problem"
    assert sections.render_screen_reader_status(shown[0]) == "critical: a2; warning: a3"
    views = sound()
    changing(views)
    assert (
        "All 3 nodes are healthy; region a is rebalancing, with 85 of 85 replicas"
        in sections.render_health_headline(look(views))
    )


@asynccontextmanager
async def listening():
    """Start the console of a1 and a client. No node responds to the console."""
    # Nothing listens on the operations ports.
    elsewhere = tuple(replace(one, ops_port=1) for one in SETTINGS.node)
    node = SimpleNamespace(
        settings=replace(SETTINGS, node=elsewhere),
        own_settings=find_node(SETTINGS, "a1"),
        rings=RINGS,
        clock=Unguarded(SystemClock()),
        certificates=None,
        access=ClusterRegistry(),
        erasures=SimpleNamespace(request_counts={}),
        coordinator=SimpleNamespace(counts=CoordinatorCounts()),
    )
    traces = SimpleNamespace(list_traces=AsyncMock(return_value=TracesView("a1", [])))
    app = web.Application()
    pages.Console(node, Traffic, EventRingBuffer("b00t"), traces).add_routes(app)
    held = AsyncMock(return_value=nodes.DocumentReplicasView(ID, 1, [], []))
    with (
        # On a busy machine, a refused connection must not count as an unresponsive node.
        patch("kvnode.admin.console.monitor.POLL_TIMEOUT_S", PATIENCE_S),
        patch.object(pages.reports, "report_document_replicas", held),
        patch.object(pages.reports, "report_regions", lambda _: nodes.RegionsView()),
        patch.object(pages, "build_status_snapshot", lambda *_, **__: {}),
    ):
        async with TestClient(TestServer(app)) as client:
            yield client


@pytest.mark.slow
async def test_page_is_fully_rendered_with_a_strict_csp():
    """The page shows the cluster's state before any script has run."""
    async with listening() as client:
        answer = await client.get("/")
        assert answer.url.path == "/ui"
        html = await answer.text()
        assert 'data-node="a3"' in html
        assert "stele start a1 a2 a3" in html
        policy = answer.headers["Content-Security-Policy"]
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        sources = dict(part.strip().split(" ", 1) for part in policy.split(";"))
        others = [f"http://{node.host}:1" for node in SETTINGS.node]
        assert sources.pop("connect-src").split() == ["'self'", *others], "to ask if they answer"
        assert "http:" not in str(sources)
        for name in ("style.css", "script.js", "icon.svg"):
            assert f'"ui/{name}"' in html
            assert (await client.get(f"/ui/{name}")).status == 200
        assert "<!-- " not in html, "a section without its place, or a place without its section"
        assert " style=" not in html, "the policy forbids it"
        assert (await client.get("/ui/page.html")).status == 404
        # On an operator's machine, a local cluster may use the same ports as a tunnel.
        own = SETTINGS.cluster_id[:8]
        assert f'data-cluster="{own}"' in await (await client.get(f"/ui?cluster={own}")).text()
        answer = await client.get("/ui?cluster=<b>")
        assert (answer.status, "different cluster" in await answer.text()) == (409, True)
        # A console gets the history steps that it lacks, and none unless it requests them.
        for query, told in (("?step=0", True), ("", False), ("?step=-1", False)):
            assert ("steps" in await (await client.get(f"/ui/glance{query}")).json()) == told
        assert (await client.get(f"/ui/glance?step={'9' * 5000}")).status == 200
        # An invalid id is not echoed.
        answer = await client.get("/ui/inspect/%3Cscript%3E")
        assert (answer.status, "script" in await answer.text()) == (400, False)
        assert (await client.get(f"/ui/inspect/{ID.upper()}")).status == 200


@pytest.mark.slow
async def test_update_has_only_the_changed_sections():
    """A page that stays open all day should cause traffic only when something changes."""
    async with listening() as client, asyncio.timeout(30):
        update = await (await client.get("/ui/live")).json()
        assert {"verdict", "nodes", "rings", "events"} <= update["sections"].keys()
        # No node responds, so nothing changes. If the test machine stalls for a second, the
        # reported reason for the failure may change once.
        while update["sections"]:
            update = await (await client.get(f"/ui/live?known={update['known']}")).json()
        lacking_verdict = update["known"].partition(".")[2]
        update = await (await client.get(f"/ui/live?known={lacking_verdict}")).json()
        assert "verdict" in update["sections"]


async def test_history_is_limited_to_an_hour():
    """A node that was delayed reports a longer step, which must not inflate its rates."""
    history, late = NodeTrafficHistory(), NodeTrafficHistory()
    for number in range(2 * HISTORY_SAMPLES_KEPT + 1):
        asked = 50.0 * (number + 1)
        counted = Traffic(asked, reads=asked, buckets={"0.01": asked, "+Inf": asked})
        history.record_sample(
            number * HISTORY_INTERVAL_S * 1000,
            number * float(HISTORY_INTERVAL_S),
            counted,
            {"b": 0.5},
        )
    steps = history.samples_after(0)
    assert [one.interval_number for one in steps] == list(
        range(HISTORY_SAMPLES_KEPT + 1, 2 * HISTORY_SAMPLES_KEPT + 1)
    )
    assert {one.traffic.requests for one in steps} == {50.0}
    assert HISTORY_SAMPLES_KEPT * HISTORY_INTERVAL_S == 3600
    assert len(msgspec.json.encode(steps)) < 100_000
    late.record_sample(0, 0.0, Traffic(), {})
    now = round(SystemClock().wall_ms() / 1000 / HISTORY_INTERVAL_S)
    counted = Traffic(100, reads=100, buckets={"0.1": 100, "+Inf": 100})
    late.record_sample(now * HISTORY_INTERVAL_S * 1000, 20.0, counted, {"b": 2.0})
    watch = ClusterMonitor(SETTINGS, RINGS, Unguarded(SystemClock()))
    told = [
        late.samples_after(0)[0],
        nodes.TrafficSample(now, *msgspec.structs.astuple(steps[0])[1:]),
    ]
    for seen, one in zip(watch._poller.nodes.values(), told, strict=False):
        watch._record_snapshot(seen, replace(SNAPSHOT, steps=[one]))
    await watch.history.update_plot_points(watch.now_s, len(watch._poller.nodes))
    (point,) = watch.history.plot_points
    assert point.traffic_rates.reads_per_s == pytest.approx(10.0)
    assert point.replication_lag_s == 0.5, "what one node of a region knows, the region has"


async def test_plots_show_history_as_soon_as_the_page_opens():
    """Regression: plots started empty, which was useless to an operator woken by an alert."""
    now = round(SystemClock().wall_ms() / 1000 / HISTORY_INTERVAL_S)
    steps = [step(now - ago) for ago in range(HISTORY_SAMPLES_KEPT - 1, 0, -1)]
    watch = ClusterMonitor(SETTINGS, RINGS, Unguarded(SystemClock()))
    assert sections.render_sections(watch) == {}, "rather than a cluster of dead nodes"
    for seen in watch._poller.nodes.values():
        watch._record_snapshot(seen, replace(SNAPSHOT, steps=steps))
    watch._update_overview()
    await watch.history.update_plot_points(watch.now_s, len(watch._poller.nodes))
    assert len(watch.history.plot_points) == HISTORY_SAMPLES_KEPT
    assert {
        point.traffic_rates.reads_per_s
        for point in watch.history.plot_points[:-1]
        if point.traffic_rates
    } == {21.0}
    shown = sections.render_sections(watch)["throughput"]
    assert "60 min ago" in shown
    assert shown.split('class="line reads" d="')[1].count("L") > HISTORY_SAMPLES_KEPT - 5


def test_poller_follows_membership_and_address_changes():
    """A console that is already open cannot learn of these changes from the cluster file."""
    rings, book = build_initial_rings(SETTINGS).copy(), ClusterRegistry()
    watch = ClusterMonitor(
        SETTINGS, rings, Unguarded(SystemClock()), locate=book.node_with_current_address
    )
    before = dict(watch._poller.nodes)
    book.set_address("a2", NodeAddress("fd00::9", 1, 2, 3), 1)
    watch._update_overview()
    assert watch.overview.nodes_by_region["a"][1].console_url == "http://[fd00::9]:3"
    assert watch._poller.nodes["a1"] is before["a1"]
    joins = member("a4", zone="z1", number=9)
    layout, asked = start_layout_change(rings.layouts["a"], add=[joins], remove=[NodeId("a2")]), []
    while layout is not None:
        rings.install_layout(layout)
        watch._update_overview()
        asked.append(list(watch._poller.nodes))
        assert [one.node_view.node.id for one in watch.overview.nodes_by_region["a"]] == asked[-1]
        layout = next_phase_layout(layout, layout.ids)
    assert (asked[0], asked[-1]) == (["a1", "a2", "a3", "a4"], ["a1", "a3", "a4"])


async def test_invalid_address_or_response_affects_only_that_node(
    monkeypatch,
):
    """Regression: either fault stopped the polling of all nodes, and open pages froze."""
    watch = ClusterMonitor(
        SETTINGS, RINGS, Unguarded(SystemClock()), locate=lambda node: replace(node, host="a..b")
    )
    seen = watch._poller.nodes["a1"]
    async with aiohttp.ClientSession() as client:
        await watch._poll_node(client, seen)
        assert (seen.failure.code, seen.failure.nodes) == ("silent", ["a1"])
        for line, is_sound in (("{}", True), ("[]", False), ("cut sh", False)):
            said = msgspec.json.encode(replace(SNAPSHOT, events=[nodes.LogLine("b00t-1", line)]))

            @asynccontextmanager
            async def get(*_, said=said, **__):
                yield SimpleNamespace(read=AsyncMock(return_value=said))

            monkeypatch.setattr(client, "get", get)
            await watch._poll_node(client, seen)
            assert (seen.failure is None) == is_sound


MANY = plan_cluster(cluster_id="ab" * 16, nodes=150, regions=2, port_base=8000, config=None)


def crowd():
    """Return the monitor of a 300-node cluster in which no node has been polled yet."""
    return ClusterMonitor(MANY, build_initial_rings(MANY), Unguarded(SystemClock()))


def test_large_cluster_is_polled_in_rotation():
    """Unhealthy nodes are polled more often, so that their recovery shows quickly."""
    watch, asked = crowd(), Counter()
    doubts = replace(SNAPSHOT.status, members=[nodes.MemberView("b7", "dead", zone="z1")])
    for second in range(1, 13):
        chosen = watch._poller.choose_nodes_to_poll(float(second))
        assert len(chosen) == LARGE_CLUSTER_THRESHOLD
        for one in chosen:
            if one.node.id != "b7":
                watch._record_snapshot(one, replace(SNAPSHOT, status=doubts))
        asked.update(one.node.id for one in chosen)
        watch._update_overview()
    assert asked.keys() == {node.id for node in MANY.node}
    assert asked["b7"] >= 11
    assert max(count for name, count in asked.items() if name != "b7") <= 2


def test_large_cluster_view_shows_tiles_only_for_unhealthy_nodes():
    """Healthy nodes are only listed by name, and some serve as the page's failover targets."""
    watch = crowd()
    watch._poller.nodes["a7"].failure = make_finding("down", "a7")
    watch._update_overview()
    shown = sections.render_nodes(watch.overview)
    assert re.findall(r'data-node="(\w+)"', shown) == ["a7"]
    assert "a7</a> down" in shown
    assert len(re.findall(r"<a ", shown)) == len(MANY.node) + 1
    assert (
        len(re.findall(r"data-failover", shown))
        == len(watch.failover_console_urls)
        == LARGE_CLUSTER_THRESHOLD
    )
    assert sections.render_health_headline(watch.overview).endswith("a7 is down")
    assert sum(map(len, sections.render_sections(watch).values())) < 60_000


async def test_rates_of_sampled_nodes_are_extrapolated_to_the_whole_cluster():
    """Only some of the nodes have reported their rates."""
    watch = crowd()
    now = round(SystemClock().wall_ms() / 1000 / HISTORY_INTERVAL_S)
    for one in watch._poller.choose_nodes_to_poll(1.0):
        watch._record_snapshot(one, replace(SNAPSHOT, steps=[step(now - 1)]))
    await watch.history.update_plot_points(watch.now_s, len(watch._poller.nodes))
    (point,) = watch.history.plot_points
    assert point.traffic_rates.reads_per_s == pytest.approx(7.0 * len(MANY.node))
    assert point.traffic_rates.p99_s == pytest.approx(0.099)


@pytest.mark.parametrize("name", ["page.html", "signin.html", "script.js", "style.css"])
def test_console_links_to_no_absolute_path(name):
    """A proxy may serve the console under a path."""
    text = files("kvnode.admin.console").joinpath(name).read_text()
    assert re.findall(r"""["'`(]/(?:ui|admin)\b.*""", text) == []
