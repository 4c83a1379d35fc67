"""Raising the replication factor: the steps, and the overlap of their quorums."""

from itertools import combinations, pairwise, product
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from docservice.consistency import DEFAULT_CONSISTENCY, consistency_to_quorums
from docservice.operations.keys import object_quorums, redis_quorums
from kvnode.admin.metrics.requests import CoordinatorMetrics
from kvnode.coordinator.placement import Placement
from kvnode.coordinator.voters import electorate_of
from kvnode.store import fit_quorum
from kvnode.topology.layout import (
    RebalancePhase,
    build_initial_layout,
    decode_layout,
    start_layout_change,
    start_raising_copies,
)
from kvnode.topology.rings import Rings
from kvnode.topology.settings import COPIES_MAX, ReplicationSettings, resolve_quorum
from tests.simulation.cluster import settings_of
from tests.support.layouts import steps
from tests.support.rings import member

PARTITIONS = 4


def _layout(nodes, copies, random=None):
    random = random or Random(0)
    members = [
        member(f"a{n}", zone=f"z{random.randrange(3)}", number=n, weight=random.choice([1, 1, 3]))
        for n in range(1, nodes + 1)
    ]
    return build_initial_layout("a", members, PARTITIONS, copies)


def _raises():
    """Return all layouts of each raise to at most six copies, with random zones and weights."""
    random = Random(1)
    for first, last in combinations(range(1, 7), 2):
        before = _layout(last + random.randrange(3), first, random)
        yield [before, *steps(start_raising_copies(before, last))]
    # A single node raises its copies in the change that admits its peers.
    for last in (2, 3):
        before, peers = _layout(1, 1), _layout(last, 1).members[1:]
        yield [before, *steps(start_layout_change(replace(before, copies=last), add=peers))]


def _options(quorum):
    """Return a quorum's options, from the most outdated document service that accepts it."""
    copies = quorum if isinstance(quorum, int) else 1
    return consistency_to_quorums(
        ReplicationSettings(copies=copies), DEFAULT_CONSISTENCY._replace(r=quorum, w=quorum)
    )


def _writers(layout, partition, quorum):
    """Return the nodes that count for a write, and how many of them it needs."""
    ring = layout.ring()
    plan = Placement(ring, None, layout.zones, bool, {}).write_plan(partition, sloppy=False)
    required = plan.required_acks(fit_quorum(_options(quorum).write, ring.copies).quorum)
    return {target.node for target in plan.targets} - {*plan.bootstrapping_nodes}, required


def _readers(layout, partition, quorum):
    ring = layout.ring()
    required = fit_quorum(_options(quorum).read, ring.copies).quorum
    return {*ring.replicas_serving_reads(partition)}, required


def _voters(layout):
    states = SimpleNamespace(region_states=SimpleNamespace(own_region="a"))
    context = SimpleNamespace(rings=Rings([layout], {}), node_state=states)
    (region,) = electorate_of(context, bytes(16), is_global=False).regions
    return {*region.voters}, region.required_votes


def _always_overlap(one, other):
    pairs = list(product(combinations(*one), combinations(*other)))
    assert pairs, "a quorum is larger than its replica set"
    return all({*mine} & {*theirs} for mine, theirs in pairs)


@pytest.mark.slow
def test_reads_overlap_the_writes_of_the_same_and_of_adjacent_phases():
    """This holds for all levels and numbers with R + W > N, both before and after the step."""
    for through in _raises():
        for earlier, later in pairwise(through):
            factors = {len(earlier.old[0]), len(later.new[0])}
            quorums = ["quorum", "all", *range(1, min(factors) + 1)]
            orders = (earlier, later), (later, earlier), (later, later)
            for write, read, (writing, reading) in product(quorums, quorums, orders):
                if all(resolve_quorum(write, n) + resolve_quorum(read, n) > n for n in factors):
                    partition = later.epoch % PARTITIONS
                    assert _always_overlap(
                        _writers(writing, partition, write), _readers(reading, partition, read)
                    ), f"no overlap: W={write} in {writing.phase!r}, R={read} in {reading.phase!r}"


def test_voting_majorities_of_adjacent_phases_overlap():
    for through in _raises():
        for earlier, later in pairwise(through):
            assert _always_overlap(_voters(earlier), _voters(later)), "no overlap of voters"


def test_the_factor_rises_by_one_when_reads_switch_and_no_copy_is_dropped_meanwhile():
    for through in _raises():
        for earlier, later in pairwise(through):
            assert decode_layout(later.encoded) == later
            is_adding = earlier.copies_in_effect < later.copies
            rise = later.copies_in_effect - earlier.copies_in_effect
            assert rise == (is_adding and later.phase is RebalancePhase.SWITCH)
            assert not (is_adding and any(map(later.partitions_lost_by, later.ids)))
        assert {len(owners) for owners in through[-1].ring().owners} == {through[1].copies}


@pytest.mark.parametrize(
    ("copies", "why"),
    [
        (1, "cannot be lowered from 2 to 1; .* restore a backup"),
        (4, "region a has 3; add nodes first"),
        (COPIES_MAX + 1, "at most 9"),
    ],
)
def test_rejects_an_impossible_factor_with_a_remedy(copies, why):
    with pytest.raises(ValueError, match=why):
        start_raising_copies(_layout(3, 2), copies)


def test_rejects_a_received_layout_whose_partitions_shrink_or_differ_in_size():
    layout = start_raising_copies(_layout(3, 1), 3)
    with pytest.raises(ValueError, match="lose an owner"):
        decode_layout(replace(layout, target=layout.old).encoded)
    with pytest.raises(ValueError, match="same number of owners"):
        decode_layout(replace(layout, new=(layout.old[0], *layout.new[1:])).encoded)


@pytest.mark.parametrize("quorums_of", [object_quorums, redis_quorums])
@pytest.mark.parametrize("default", ["one", "quorum", "all"])
def test_key_quorums_of_an_outdated_service_fit_to_those_of_a_current_one(quorums_of, default):
    def options(copies):
        replication = ReplicationSettings(copies=copies, read_quorum=default, write_quorum=default)
        quorums = quorums_of(replace(settings_of(), replication=replication))
        return [quorums.read, quorums.write, quorums.create_only]

    for old, new in combinations(range(1, COPIES_MAX + 1), 2):
        assert [fit_quorum(outdated, new) for outdated in options(old)] == options(new)


def test_request_metrics_get_the_new_levels_and_keep_their_counts():
    metrics = CoordinatorMetrics(2)
    by_quorum, quorum = (
        metrics.local_quorum_histograms["read"],
        metrics.histograms["read"]["quorum"],
    )
    metrics.set_copies(5)
    assert by_quorum[3] is quorum
    assert by_quorum[5] is metrics.histograms["read"]["all"]
