"""Command output on terminals of any width, for three nodes or a thousand."""

import io
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from rich.console import Console

from cluster.admin.api import NoResponse
from cluster.admin.cluster import Cluster
from cluster.commands import status, top
from cluster.commands.options import Invocation
from cluster.commands.tables import AutoFitTable, print_findings, print_renderables
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError
from cluster.local import survey
from cluster.planner import plan_cluster
from cluster.terminal import create_console
from kvnode.config.template import render_cluster_file
from kvnode.topology.rings import build_initial_rings
from kvnode.views import tables
from kvnode.views.cluster import LoadBalancerView, NodeState, NodeView, node_view_from_status
from kvnode.views.findings import describe_finding, make_finding
from kvnode.views.formatting import LARGE_CLUSTER_THRESHOLD
from kvnode.views.layout import LayoutView, to_region_layout
from kvnode.views.nodes import HintedHandoffView, PendingHints, RegionLinkView, RingSummary
from kvnode.views.poller import Poller
from kvnode.views.rates import Traffic
from tests.support.admin import cluster_of_file, fake_admin_api
from tests.support.statuses import snapshot_of, status_of

VAR = ClusterDirectory(Path("/srv/a-long-path/var"))
WORDS = st.text("abcdefgh/:. 0123456789", min_size=1, max_size=14).map(str.strip).filter(bool)
LARGE = plan_cluster(cluster_id="ab" * 16, nodes=125, regions=8, port_base=8000, config=None)
SMALL = plan_cluster(cluster_id="ab" * 16, nodes=40, regions=1, port_base=8000, config=None)


def printed(*parts, width=80, encoding="utf-8"):
    screen = io.TextIOWrapper(io.BytesIO(), encoding=encoding)
    print_renderables(Console(file=screen, width=width, color_system=None), *parts)
    screen.seek(0)
    return screen.read()


def table(rows):
    return AutoFitTable(("node", "at", "pid", "besides"), rows, ("pid",), ("pid", "at"))


@pytest.mark.slow
@given(st.lists(st.tuples(WORDS, WORDS, WORDS, WORDS), min_size=1, max_size=5), st.integers(45, 90))
def test_narrow_table_drops_optional_columns_instead_of_truncating_cells(rows, width):
    """Regression: at 80 columns, ports were cut to three characters beside unimportant columns."""
    text = printed(table(rows), width=width)
    assert "…" not in text
    assert max(map(len, text.splitlines())) <= width
    heading = text.splitlines()[0]
    is_there = [name in heading.split() for name in ("pid", "at", "node")]
    assert is_there[-1]
    assert all(later or not earlier for earlier, later in pairwise(is_there))
    joined = "".join(text.split())
    assert all("".join(name.split()) in joined for name, *_ in rows)
    assert width < 75 or all(is_there), "there is room for all"


def test_cells_are_escaped_and_empty_columns_are_hidden():
    """Cells may hold client input. Regression: markup and terminal escapes were interpreted."""
    assert "pid" not in printed(table([("a1", "x", "", "y")]))
    assert "pid" in printed(table([("a1", "x", "", "y"), ("a2", "x", "7", "y")]))
    text = printed(table([("[red]a1[/]", "\x1b[31mred", "[/]", "one\ntwo")]))
    assert all(one in text for one in ("[red]a1[/]", r"\x1b[31mred", r"one\ntwo"))
    # As with LC_ALL=C and PYTHONUTF8=0.
    assert printed(table([("a1", "x", "7", "y")]), encoding="ascii").isascii()


@pytest.mark.parametrize("width", [60, 80, 200])
def test_findings_wrap_between_words_but_commands_stay_on_one_line(width):
    """A terminal wraps mid-word, and a command that contains a newline can't be pasted.

    In a pipe, each finding is exactly two lines, so that scripts can match it.
    """
    down = make_finding("down", "a2")
    said, screen, pipe = describe_finding(down, VAR.advice), io.StringIO(), io.StringIO()
    terminal = Console(file=screen, width=width, force_terminal=True, no_color=True)
    print_findings([down], VAR.advice, terminal)
    lines = screen.getvalue().splitlines()
    assert any(f"`{said.suggested_command}`" in line for line in lines)
    assert max(len(line) for line in lines if "\x1b" not in line) <= width
    assert f"a2: {said.symptom} [down] {said.advice}" in " ".join(screen.getvalue().split())
    print_findings([down], VAR.advice, Console(file=pipe, width=width))
    first, second, *_ = pipe.getvalue().splitlines()
    assert (first, second) == (f"critical a2: {said.symptom} [down]", f"{' ' * 9}{said.advice}")


def known_of(settings, node):
    others = [region for region in settings.region_names if region != node.region]
    return status_of(
        node,
        ring=RingSummary(1, 4096, 12),
        hints={"a1": PendingHints(3, 100)},
        documents_estimate=1000,
        regions={one: RegionLinkView([], 0.4, "a1", 0, 0, watermark_ms=1) for one in others},
    )


def status_lines(settings, down, count=None, **options):
    """Return the lines that ``stele status`` shows on a terminal while these nodes are down."""
    views = [
        NodeView(node, NodeState.DOWN, None, make_finding("down", node.id))
        if node.id in down
        else node_view_from_status(node, known_of(settings, node))
        for node in settings.node[:count]
    ]
    ready = [view.node.id for view in views if view.status]
    edge = LoadBalancerView("http://127.0.0.1:8080", NodeState.READY, None, ready)
    troubles = [view.problem for view in views if view.problem]
    seen = status.HealthSnapshot(views, edge, troubles)
    var = ClusterDirectory(Path("var"))
    return printed(*status.format_status(var, seen, **options)).splitlines()


def test_the_status_of_a_thousand_nodes_fits_a_screen():
    """It shows one line per zone, and names the first few nodes that are down.

    In a small cluster, or on request, each node gets its own line.
    """
    lines = status_lines(LARGE, [node.id for node in LARGE.node[::100]])
    assert len(lines) < 35
    assert max(map(len, lines)) < 140
    assert lines[2].split()[:7] == ["a", "z1", "42", "41", "ready", "41,000", "123"]
    first = "a1, a101, b76 and 7 more are down; start it with `stele start a1`"
    assert any(line.startswith(first) for line in lines)
    assert any("990 of 1,000 nodes are ready" in line for line in lines)
    assert "sends requests to a2, a3, a4 and 987 more" in lines[-1]
    every = status_lines(SMALL, ["a7"], show_all=True)
    assert [line.split()[0] for line in every[2:42]] == [node.id for node in SMALL.node]
    assert status_lines(SMALL, ["a7"], count=LARGE_CLUSTER_THRESHOLD)[2].startswith("a1 ")
    assert not any(line.startswith("a5 ") for line in status_lines(SMALL, ["a7"]))


def test_nodes_can_be_selected_by_region_zone_and_name(tmp_path):
    (tmp_path / "cluster.toml").write_text(render_cluster_file(LARGE))
    chosen = Invocation(tmp_path).select_nodes
    assert {node.id for node in chosen(["b"], ["z2"])} == {f"b{n}" for n in range(2, 126, 3)}
    assert [node.id for node in chosen(names=["a7", "h1"])] == ["a7", "h1"]
    assert len(chosen()) == 1000
    for typed, said in (({"names": ["a999"]}, "no node a999"), ({"zones": ["z9"]}, "z1 in region")):
        with pytest.raises(CommandError, match=said):
            chosen(["a"], **typed)


def test_status_of_a_large_cluster_fetches_only_one_full_report_per_region(monkeypatch, tmp_path):
    """That report shows which nodes have left, so the other nodes send only a brief one."""
    known = to_region_layout(build_initial_rings(SMALL).layouts["a"])
    known = replace(known, members=[one for one in known.members if one.id != "a9"])
    whole = []

    def answer(node, request):
        if node.id == "a9":
            raise NoResponse("nothing listens there")
        if "brief" in request.target:
            return known_of(SMALL, node)
        whole.append(node.id)
        view = LayoutView(node.id, "a", "a1", "", {"a": known}, 0, 0.0, 0, 0, {}, [], [], 0.0)
        return replace(known_of(SMALL, node), layout=view)

    fake_admin_api(monkeypatch, answer)
    states = {
        view.node.id: view.state
        for view in survey.query_nodes(Cluster(ClusterDirectory(tmp_path)), SMALL.node)
    }
    assert (whole, states["a9"]) == (["a1"], NodeState.NOT_MEMBER)
    whole.clear()
    survey.query_nodes(Cluster(ClusterDirectory(tmp_path)), SMALL.node, full=True)
    assert len(whole) == 39


@pytest.mark.slow
def test_hints_table_keeps_the_largest_backlogs(capsys):
    """Each of a thousand nodes may hold hints for every other node."""

    def ask(node):
        if node.region == "h":
            raise NoResponse("nothing listens there")
        return HintedHandoffView(
            {f"h{n}": PendingHints(n, 100, 3.0) for n in range(1, 126)}, {"h1": 2}
        )

    kept = tables.hints_table(cluster_of_file(LARGE).query_each(ask, LARGE.node).received)
    assert kept.rows[0] == ("a1", "h125", "125", "100 B", "3 s", "now")
    assert (len(kept.rows), kept.omitted_row_count) == (
        tables.ROWS_MAX,
        875 * 125 - tables.ROWS_MAX,
    )
    print_renderables(create_console(), kept)
    assert "and 109,355 more" in capsys.readouterr().out


def test_the_traffic_of_many_nodes_is_shown_by_zone():
    now = Traffic(200, 60, 100, 40, 2, {"0.01": 200, "+Inf": 200})
    poller = Poller(SMALL.node)
    for polled in poller.nodes.values():
        snapshot = snapshot_of(known_of(SMALL, polled.node))
        if polled.node.id != "a1":
            polled.record_snapshot(snapshot, 1.0)
        polled.record_snapshot(msgspec.structs.replace(snapshot, traffic=now), 3.0)
    by_zone, by_node = (
        printed(top._rates_table(poller, show_all=every), width=200).splitlines()
        for every in (False, True)
    )
    assert (len(by_zone), len(by_node)) == (5, 42)
    assert by_node[3].split()[:6] == ["a2", "z2", "100", "30", "50", "20"]
    assert by_zone[2].split()[:6] == ["a", "z1", "14", "1,300", "390", "650"]
    assert top._rates_json(poller)["nodes"][0] == {"node": "a1"}
