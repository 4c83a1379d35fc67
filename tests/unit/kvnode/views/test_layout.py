"""Plans and progress of layout changes, and the replication status of all regions."""

from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace as Fake

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.errors import UsageError
from cluster.planner import plan_cluster, plan_new_node
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.template import render_cluster_file, replace_node_tables
from kvnode.errors import ConfigError
from kvnode.topology.ids import NodeId
from kvnode.topology.layout import (
    RebalancePhase,
    build_initial_layout,
    next_phase_layout,
    start_layout_change,
)
from kvnode.topology.rings import build_initial_rings
from kvnode.views.cluster import region_replication_states
from kvnode.views.layout import (
    LayoutView,
    StagedChanges,
    count_moved_replicas,
    describe_layout_change_phase,
    plan_layout_change,
    to_region_layout,
    uneven_load_note,
)
from kvnode.views.nodes import RegionLinkView
from tests.support.layouts import some_changes
from tests.support.rings import member

SETTINGS = plan_cluster(cluster_id="ab" * 16, nodes=3, regions=2, port_base=8000, config=None)
NAMES = [NodeId(f"a{number}") for number in range(1, 6)]


def test_new_node_gets_free_ports_when_its_regions_port_range_is_full():
    """The following ports belong to another region, so the node gets the next free ones."""
    settings = plan_cluster(cluster_id="0" * 32, nodes=99, regions=2, port_base=8000, config=None)
    for name, port in (("a100", 8200), ("a101", 8300)):
        node = plan_new_node(settings, name, region=None, zone=None, weight=1.0)
        assert node.ports == (port, port + 1000, port + 2000)
        settings = msgspec.structs.replace(settings, node=(*settings.node, node))


@pytest.mark.parametrize("layouts", some_changes(10), ids=len)
def test_plan_predicts_the_result_of_the_change(layouts):
    """Partitions gained equal partitions lost, and the predicted number of steps is exact."""
    before, first, *_, last = [*layouts, layouts[-1]]
    plan = plan_layout_change(before, first)

    assert sum(node.partitions_gained for node in plan.nodes) == plan.replica_move_count
    assert sum(node.partitions_lost for node in plan.nodes) == plan.replica_move_count
    assert {node.id: node.partitions_after_change for node in plan.nodes if not node.leaving} == {
        name: len(last.ring().partitions_of(name)) for name in last.ids
    }
    for node in plan.nodes:
        assert (
            node.partitions_now + node.partitions_gained - node.partitions_lost
            == node.partitions_after_change
        )
    fills = [layout for layout in layouts if layout.phase is RebalancePhase.FILL]
    assert plan.step_count == len(
        [one for one in fills if any(map(one.partitions_gained_by, one.ids))]
    )


def test_plan_explains_uneven_rebalancing_and_suggests_a_fix():
    """A fourth node in three zones halves one node's load and leaves the other two unchanged."""
    before = build_initial_rings(SETTINGS).layouts["a"]

    def plan(**zones):
        add = [member(name, zone=zone, number=9) for name, zone in zones.items()]
        return plan_layout_change(before, start_layout_change(before, add=add, remove=[]))

    told = uneven_load_note(plan(a4="z1"))
    assert told.startswith("a4 relieves only a1, in the same zone: there are as many zones as")
    assert told.endswith("To relieve a2, a3 too, add a node in z2, z3 or in a new zone")
    for advice in (plan(a4="z1", a5="z2", a6="z3"), plan(a4="z4")):
        assert uneven_load_note(advice) == ""
        assert all(node.partitions_lost for node in advice.nodes if not node.joining), "it is true"


@pytest.mark.parametrize("layouts", some_changes(10), ids=len)
def test_progress_is_monotonic_and_reaches_the_total(layouts):
    """Operators do not trust a progress bar that moves backwards."""
    total = plan_layout_change(layouts[0], layouts[1]).replica_move_count
    told = [count_moved_replicas([_view(layout, total, NodeId("a1"))]) for layout in layouts[1:]]

    assert told == sorted(told)
    assert told[-1] == total


def _view(layout, total, node):
    own = {"a": to_region_layout(layout)}
    return LayoutView(node, "a", layout.ids[0], "", own, total, 1.0, 0, 0, {}, [], [], 0.0)


def test_progress_counts_replicas_already_copied_in_the_current_step():
    """A step may take hours, during which progress would otherwise stand still."""
    members = [member(f"a{number}", zone=f"z{number}", number=number) for number in (1, 2, 3)]
    first = start_layout_change(
        build_initial_layout("a", members, 8, 3), add=[member("a4", zone="z1", number=4)]
    )
    while not (first.phase is RebalancePhase.FILL and first.joining):
        first = next_phase_layout(first, first.ids)
    total = first.replica_moves_left()
    half, all_of_it = _view(first, total, NodeId("a1")), _view(first, total, NodeId("a4"))
    all_of_it.done = all_of_it.total = len(first.partitions_gained_by(NodeId("a4")))
    half.wait_reason_by_node = {"a2": "to settle", "a3": "to settle"}

    assert count_moved_replicas([half]) == 0
    assert count_moved_replicas([half, all_of_it]) == all_of_it.done > 0
    assert (
        describe_layout_change_phase(half) == "copying data to the new replicas (to settle: a2, a3)"
    )


wishes = st.builds(
    StagedChanges,
    st.lists(
        st.sampled_from([member(name, number=n) for n, name in enumerate(NAMES, 1)]), max_size=2
    ).map(lambda nodes: tuple({one.id: one for one in nodes}.values())),
    st.lists(st.sampled_from(NAMES), max_size=2, unique=True).map(tuple),
    st.dictionaries(st.sampled_from(NAMES), st.sampled_from([1.0, 2.0]), max_size=2),
)


@given(st.lists(wishes, max_size=4))
def test_latest_staged_change_for_a_node_overrides_earlier_ones(said):
    """A node cannot both join and leave, and no other change is staged for a leaving node."""
    staged = StagedChanges()
    for wish in said:
        staged = staged.merge(wish)

    added, removed = Counter(one.node_id for one in staged.add), Counter(staged.remove)
    assert max([*added.values(), *removed.values(), 1]) == 1
    assert not added.keys() & removed.keys()
    assert not removed.keys() & staged.weights.keys()
    if said:
        assert set(said[-1].remove) <= {
            *removed,
            *(one.node_id for wish in said for one in wish.add),
        }


@pytest.mark.slow
@given(st.lists(st.sampled_from("ab"), max_size=6), st.data())
def test_adding_or_removing_nodes_preserves_the_rest_of_the_cluster_file(regions, data):
    """The operator's comments and settings must survive."""
    text = "# a word of mine\n" + render_cluster_file(SETTINGS)
    text = text.replace('id = "a1"\n', 'id = "a1"  # below the window\n')
    settings = SETTINGS
    for number, region in enumerate(regions, 4):
        node = plan_new_node(settings, f"{region}{number}", region=None, zone=None, weight=1.0)
        assert node.joins
        assert node.region == region
        nodes = tuple(sorted((*settings.node, node), key=lambda one: one.region))
        text = replace_node_tables(text, settings.node, nodes)
        settings = msgspec.structs.replace(settings, node=nodes)
        assert _read(text) == settings
    ports = [port for node in settings.node for port in node.ports]
    assert len(ports) == len(set(ports))

    gone = data.draw(st.sampled_from([node.id for node in settings.node]))
    joined = data.draw(st.sets(st.sampled_from([node.id for node in settings.node])))
    kept = tuple(
        msgspec.structs.replace(node, joins=node.joins and node.id not in joined)
        for node in settings.node
        if node.id != gone
    )
    left = replace_node_tables(text, settings.node, kept)
    assert left.startswith("# a word of mine")
    assert ("# below the window" in left) == (gone != "a1")
    if all(sum(not n.joins for n in kept if n.region == region) >= 3 for region in "ab"):
        assert _read(left) == msgspec.structs.replace(settings, node=kept)
    else:
        with pytest.raises(ConfigError, match=r"without joins = true|has 2"):
            _read(left)


def _read(text):
    with TemporaryDirectory() as directory:
        path = Path(directory) / "cluster.toml"
        path.write_text(text)
        return read_cluster_file(path)


@pytest.mark.parametrize(
    ("name", "region", "reason"),
    [("a2", None, "a2 already"), ("x1", None, "--region"), ("x1", "z", "--region")],
)
def test_rejects_a_new_node_if_its_name_is_taken_or_its_region_is_unclear(name, region, reason):
    with pytest.raises((ConfigError, UsageError), match=reason):
        plan_new_node(SETTINGS, name, region=region, zone=None, weight=1.0)
    assert plan_new_node(SETTINGS, "x1", region="b", zone=None, weight=2.0).region == "b"


def test_joining_node_owns_nothing_in_the_initial_layout():
    """Otherwise it would own partitions whose data it has never received."""
    node = plan_new_node(SETTINGS, "a4", region=None, zone="z7", weight=1.0)
    settings = msgspec.structs.replace(SETTINGS, node=(*SETTINGS.node, node))

    assert build_initial_rings(settings).nodes_of("a") == ["a1", "a2", "a3"]
    assert build_initial_rings(settings).region_of[NodeId("a4")] == "a"


def test_readded_node_gets_its_former_address():
    """Peers remember its address, and those that dial it would not find it elsewhere."""
    four = plan_cluster(cluster_id="ab" * 16, nodes=4, regions=1, port_base=8000, config=None)
    gone = four.node[1]
    left = msgspec.structs.replace(four, node=tuple(node for node in four.node if node != gone))
    fifth = plan_new_node(left, "a5", region=None, zone=None, weight=1.0)
    assert fifth.ports == tuple(port + 4 for port in four.node[0].ports)
    settings = msgspec.structs.replace(left, node=(*left.node, fifth))
    assert plan_new_node(settings, gone.id, region=None, zone=None, weight=1.0).ports == gone.ports


NODES = {"a": ["a1", "a2"], "b": ["b1", "b2"]}


def pairs(nodes, said):
    """Return the region pairs for these node reports. A node without a report is unresponsive."""
    views = []
    for region, node in [(region, node) for region, its in nodes.items() for node in its]:
        fields = {"region": region, "is_outside": False, "gone_regions": [], "left_regions": []}
        status = Fake(regions=said[node], **fields) if node in said else None
        views.append(Fake(node=Fake(id=node, region=region), status=status, state=None))
    return region_replication_states(views)


seen = st.builds(
    RegionLinkView,
    connected=st.just([]),
    lag_s=st.none() | st.integers(0, 9),
    slowest_node=st.sampled_from(["b1", "b2"]),
    queued_writes=st.integers(0, 9),
    partitions_awaiting_repair=st.integers(0, 9),
    watermark_ms=st.none() | st.integers(1, 9),
    cut_off_since_ms=st.none() | st.integers(1, 9),
    outbox_fullness=st.floats(0, 2),
)


@given(
    st.dictionaries(st.sampled_from(NODES["a"]), seen),
    st.dictionaries(st.sampled_from(NODES["b"]), seen),
)
def test_replication_status_between_regions_aggregates_all_responding_nodes(of_b, of_a):
    """It has the latest watermark and the total backlog, and is cut off only if every node is."""
    said = {node: {"b": one} for node, one in of_b.items()}
    said |= {node: {"a": one} for node, one in of_a.items()}

    there, back = pairs(NODES, said)

    assert (there.source, there.target, back.source, back.target) == ("a", "b", "b", "a")
    known = [one.watermark_ms for one in of_a.values() if one.watermark_ms is not None]
    assert there.watermark_ms == max(known, default=None)
    # A node that has just started does not hide the other nodes' information.
    lags_s = [one.lag_s for one in of_a.values() if one.watermark_ms == there.watermark_ms]
    assert there.lag_s in (lags_s or [None])
    assert there.queued_writes == sum(one.queued_writes for one in of_b.values())
    assert there.outbox_fullness == max((one.outbox_fullness for one in of_b.values()), default=0)
    cut = [name for name in NODES["a"] if name in of_b and of_b[name].cut_off_since_ms]
    assert there.cut_off_nodes == cut
    assert (there.cut_off_since_ms is not None) == (bool(of_b) and len(cut) == len(of_b))
    assert pairs({"a": ["a1"]}, {"a1": {}}) == []
