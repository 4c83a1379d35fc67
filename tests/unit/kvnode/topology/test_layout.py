"""Layout changes: in every change, the quorums of adjacent phases overlap."""

from itertools import chain, combinations, pairwise
from random import Random

import msgspec
import pytest
from msgspec.structs import replace

from kvnode.rpc.frames import FRAME_BYTES_MAX
from kvnode.topology.claim import assign_owners
from kvnode.topology.ids import NodeId, PartitionId
from kvnode.topology.layout import (
    Layout,
    RebalancePhase,
    build_initial_layout,
    decode_layout,
    next_phase_layout,
    start_layout_change,
)
from kvnode.topology.settings import NODES_MAX, PARTITIONS_MAX
from tests.support.layouts import PARTITIONS, some_changes, steps
from tests.support.rings import member


@pytest.fixture(scope="module")
def changes():
    """Generate the changes once, because that takes longer than most of the tests."""
    return some_changes()


def _written(ring, partition, write):
    """The smallest sets of nodes that acknowledge a write."""
    required = write + ring.extra_write_acks_during_move(partition)
    return [
        frozenset(nodes)
        for nodes in combinations(ring.replicas_counted_in_quorum(partition), required)
    ]


def _read(ring, partition, read):
    return [
        frozenset(nodes) for nodes in combinations(ring.replicas_serving_reads(partition), read)
    ]


def test_layout_change_ends_at_the_planned_partition_assignment(changes):
    """Only the remaining members own data, replicas are spread out, and no moves are left."""
    for before, *between, after in changes:
        assert after.is_stable
        assert after.replica_moves_left() == 0
        begun = (between or [after])[0]
        rest = RebalancePhase.RETIRE if begun.leaving else RebalancePhase.STABLE
        assert begun.phase is (RebalancePhase.FILL if begun.replica_moves_left() else rest)
        assert set(after.ids) == (set(before.ids) | set(begun.joining)) - set(begun.leaving)
        assert after.new == assign_owners(after.members, PARTITIONS, before.copies, before.new)
        epochs = [layout.epoch for layout in (before, *between, after)]
        assert epochs == list(range(1, 1 + len(epochs)))


def test_read_and_write_quorums_of_adjacent_phases_overlap(changes):
    """R + W > N must hold while requests of two adjacent phases are in flight together.

    New replicas copy the writes of older phases before they serve reads.
    """
    for through in changes:
        copies, rings = through[0].copies, [layout.ring() for layout in through]
        for one, other in (*pairwise(rings), *((b, a) for a, b in pairwise(rings))):
            for partition in map(PartitionId, range(PARTITIONS)):
                for write in range(1, copies + 1):
                    for written in _written(one, partition, write):
                        for read in _read(other, partition, copies - write + 1):
                            assert written & read, (one.epoch, other.epoch, partition)


def test_voting_majorities_of_adjacent_phases_overlap(changes):
    """Any majority of one phase's voters intersects any majority of the next phase's voters."""
    for one, other in (pair for through in changes for pair in pairwise(through)):
        ring, following = one.ring(), other.ring()
        for partition in map(PartitionId, range(PARTITIONS)):
            here, there = (
                ring.replicas_counted_in_quorum(partition),
                following.replicas_counted_in_quorum(partition),
            )
            for mine in combinations(here, len(here) // 2 + 1):
                for theirs in combinations(there, len(there) // 2 + 1):
                    assert set(mine) & set(theirs), (one.phase, other.phase)


def test_each_step_moves_at_most_one_replica_per_partition(changes):
    """A partition always has N readers, and N or N + 1 voters."""
    for layout in chain(*changes):
        ring = layout.ring()
        for partition in map(PartitionId, range(PARTITIONS)):
            readers, voters = (
                ring.replicas_serving_reads(partition),
                ring.replicas_counted_in_quorum(partition),
            )
            assert len(readers) == layout.copies
            assert set(readers) <= set(voters) <= set(ring.primaries(partition))
            is_moved = partition in ring.moving_partitions
            assert len(ring.primaries(partition)) == layout.copies + is_moved
            assert len(voters) == layout.copies + ring.extra_write_acks_during_move(partition)


def test_available_and_under_replicated_partitions_are_counted_correctly(changes):
    """A read needs R readers, or all if there are fewer. Repair needs every replica."""
    random = Random(1)
    for ring in (layout.ring() for layout in chain(*changes)):
        nodes = {node for own in ring.owners for node in own}
        up = {node for node in sorted(nodes) if random.random() < 0.7}
        required = random.randint(1, ring.copies + 1)
        served = missing = 0
        for partition in map(PartitionId, range(PARTITIONS)):
            readers = set(ring.replicas_serving_reads(partition))
            served += readers <= up or len(readers & up) >= required
            missing += not up.issuperset(ring.primaries(partition))
        assert (
            ring.fraction_of_partitions_with_quorum(required, up.__contains__)
            == served / PARTITIONS
        )
        assert ring.count_under_replicated_partitions(up.__contains__) == missing


def test_gained_and_lost_partitions_are_reported_per_member(changes):
    """These are the partitions that a node must receive and those that it must hand over."""
    for layout in chain(*changes):
        for node in layout.ids:
            before = {one for one, own in enumerate(layout.old) if node in own}
            after = {one for one, own in enumerate(layout.new) if node in own}
            assert layout.partitions_gained_by(node) == tuple(sorted(after - before))
            assert layout.partitions_lost_by(node) == tuple(sorted(before - after))


def test_phase_does_not_advance_until_every_member_has_finished_it(changes):
    """This includes leaving members, which may hold the only copy of a write."""
    for layout in chain(*changes):
        if not layout.is_stable:
            for absent in layout.ids:
                assert (
                    next_phase_layout(layout, [one for one in layout.ids if one != absent]) is None
                )


def test_layout_round_trips_and_each_phase_has_a_distinct_epoch_and_digest(changes):
    """Layouts are sent and stored, and peers identify theirs by epoch and digest."""
    for through in changes:
        for layout in through:
            assert decode_layout(layout.encoded) == layout
        assert len({layout.sort_key() for layout in through}) == len(through)


def test_rejects_a_replica_that_is_not_a_member():
    """Replicas are encoded as indexes into the member list. This index is just past its end."""
    first = build_initial_layout("a", [member(f"a{n}", number=n) for n in (1, 2, 3)], 8, 3)
    assert (first.epoch, first.is_stable) == (1, True)
    plain = msgspec.msgpack.decode(first.encoded)
    plain["new"][5][1] = 3
    with pytest.raises(ValueError, match="a node that is not a member"):
        decode_layout(msgspec.msgpack.encode(plain))


A1, A2, A3 = (member(f"a{number}", zone=f"z{number}", number=number) for number in (1, 2, 3))
THREE = build_initial_layout("a", [A1, A2, A3], PARTITIONS, 3)


@pytest.mark.parametrize(
    ("add", "remove", "why"),
    [
        ([], ["a9"], "a9 is not a member"),
        ([A1], [], "a1 is a member of region a already"),
        ([member("b1", "b")], [], "b1 is in region b, not a"),
        ([], ["a2"], "replication.copies = 3 and would be left with 2"),
        ([member(f"a{n}", number=n) for n in range(10, 1008)], [], "at most 1000 nodes"),
    ],
)
def test_impossible_change_is_rejected_with_a_reason(add, remove, why):
    with pytest.raises(ValueError, match=why):
        start_layout_change(THREE, add=add, remove=[NodeId(one) for one in remove])


def test_rejects_an_inconsistent_layout():
    """The sender has a bug, and no node may adopt such a layout."""
    stranger = (*THREE.new[:-1], ("b1", *THREE.new[-1][1:]))
    wrongs = [
        ({"members": (*THREE.members, THREE.members[0])}, "lists a member twice"),
        ({"old": (), "new": ()}, "different numbers of partitions"),
        ({"target": ()}, "different numbers of partitions"),
        ({"old": ()}, "different numbers of partitions"),
        *(({name: stranger}, "is not a member") for name in ("old", "new", "target")),
        ({"old": (THREE.old[0][:2], *THREE.old[1:])}, "old and new partition owners differ"),
    ]
    for wrong, why in wrongs:
        with pytest.raises(ValueError, match=why):
            replace(THREE, **wrong)
    assert replace(THREE, phase=RebalancePhase.FILL, old=(THREE.old[0][:2], *THREE.old[1:]))


@pytest.mark.parametrize("field", ["old", "new", "target"])
@pytest.mark.parametrize(
    ("owners", "reason"),
    [
        ([0, 1, 1], "partition 5 lists the same node twice"),
        ([], "partition 5 has 0 owners, expected 1 to 3"),
        ([0, 1, 2, 3], "partition 5 has 4 owners, expected 1 to 3"),
    ],
)
def test_rejects_a_received_layout_with_an_invalid_replica_list(field, owners, reason):
    """An owner that is listed twice would count twice towards a quorum."""
    layout = start_layout_change(THREE, add=[member("a4", zone="z1", number=4)])
    plain = msgspec.msgpack.decode(layout.encoded)
    plain[field][5] = owners
    with pytest.raises(ValueError, match=reason):
        decode_layout(msgspec.msgpack.encode(plain))


def test_rejects_a_received_layout_that_replaces_two_replicas_in_one_step():
    """W + 1 acknowledgements would then no longer include W old and W new owners."""
    members = tuple(member(f"a{number}", number=number) for number in range(1, 6))
    old, new = (("a1", "a2", "a3"),), (("a1", "a4", "a5"),)
    layout = Layout("a", 2, RebalancePhase.LEVEL, 3, members, old, new, new)
    with pytest.raises(ValueError, match="partition 0 gains more than one owner"):
        decode_layout(layout.encoded)


def test_node_without_partitions_joins_and_leaves_without_a_data_transfer(
    monkeypatch,
):
    """A node that joins and gets no partitions becomes a member at once."""
    monkeypatch.setattr("kvnode.topology.layout.NODES_MAX", 4)
    (joined,) = steps(
        start_layout_change(THREE, add=[member("a4", zone="z1", number=4, weight=0.01)])
    )
    assert (joined.phase, joined.epoch, joined.ids) == (
        RebalancePhase.STABLE,
        2,
        (*THREE.ids, "a4"),
    )
    leaves, left = steps(start_layout_change(joined, remove=[NodeId("a4")]))
    assert (leaves.phase, leaves.epoch, leaves.leaving) == (RebalancePhase.RETIRE, 3, ("a4",))
    assert (left.phase, left.epoch, left.ids) == (RebalancePhase.STABLE, 4, THREE.ids)


def test_changing_some_node_weights_leaves_the_others_unchanged():
    four = start_layout_change(THREE, add=[member("a4", zone="z1", number=4, weight=0.01)])
    *_, after = steps(start_layout_change(four, weights={NodeId("a1"): 0.01, NodeId("a4"): 2.0}))
    assert [one.weight for one in after.members] == [0.01, 1.0, 1.0, 2.0]
    assert [len(after.ring().partitions_of(one)) for one in after.ids] == [0, 8, 8, 8]


def test_the_largest_layout_that_settings_allow_fits_into_a_frame():
    """It must fit with the rest of the message, or the change could never be sent to any node."""
    name, places = "n" * 27, range(NODES_MAX)
    members = tuple(
        replace(
            member(f"{name}-{n:04}", name, zone=name, number=65_000), host=f"{n:04}." + "h" * 248
        )
        for n in places
    )
    ids = tuple(one.node_id for one in members)
    owners = tuple(
        tuple(ids[(partition + 111 * copy) % NODES_MAX] for copy in range(9))
        for partition in range(PARTITIONS_MAX)
    )
    largest = Layout(
        name, 1 << 61, RebalancePhase.FILL, 9, members, owners, owners, owners, ids[1:], ()
    )
    assert decode_layout(largest.encoded) == largest
    assert len(largest.encoded) < FRAME_BYTES_MAX - 64 * 1024
