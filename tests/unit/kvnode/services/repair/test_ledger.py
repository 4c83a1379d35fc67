"""The repair ledger: which repairs count, and which ones a fenced partition needs to recover."""

from random import Random
from types import SimpleNamespace

import pytest

from kvnode.errors import AdminRequestRefused
from kvnode.rpc.operations import Op
from kvnode.services.jobs import Jobs, JobState
from kvnode.services.repair.ledger import RepairAttempt, RepairLedger
from kvnode.topology.ids import DocumentId, NodeId, PartitionId
from kvnode.topology.settings import HintSettings
from tests.support.context import context_of
from tests.support.handcranked import HandCrankedLoop
from tests.support.replicas import memory_engine, new_replica, node_state_of
from tests.support.rings import rings_with

A1, A2, A3, B1, B2 = map(NodeId, ("a1", "a2", "a3", "b1", "b2"))
P = PartitionId(0)
TWO = rings_with({"a": [(A1, A2)], "b": [(B1, B2)]})


@pytest.fixture
def replica():
    loop = HandCrankedLoop()
    engine = memory_engine(loop)
    return new_replica(engine, loop, hints=HintSettings(target_bytes_max=0))


def test_cross_region_repair_completes_once_every_remote_replica_is_repaired(replica):
    """A repair that started before the request may have missed writes, so it does not count."""
    ledger = RepairLedger(context_of(replica=replica, rings=TWO))
    early = ledger.start_attempt(B1)
    status = ledger.poll_repairs_with_region("b", [[P, None]])
    now = status.latest_attempt_number
    assert status.is_repaired == [False]
    assert ledger.partitions_awaiting_repair(B1) == ledger.partitions_awaiting_repair(B2) == [P]
    ledger.finish_attempt(early, [P])
    ledger.finish_attempt(ledger.start_attempt(B2), [P])
    assert ledger.poll_repairs_with_region("b", [[P, now]]).is_repaired == [False]
    assert (ledger.partitions_awaiting_repair(B1), ledger.partitions_awaiting_repair(B2)) == (
        [P],
        [],
    )
    ledger.finish_attempt(ledger.start_attempt(B1), [P])
    assert ledger.poll_repairs_with_region("b", [[P, now]]).is_repaired == [True]


def test_fenced_partition_is_neither_queued_for_repair_nor_counted_as_repaired(replica):
    """A fenced replica has no trusted records to give to its peer."""
    ledger = RepairLedger(context_of(replica=replica, rings=TWO))
    ledger.request_repair(P, A2)
    replica.states.set_fenced(P, True)
    assert ledger.partitions_awaiting_repair(A2) == []
    ledger.finish_attempt(ledger.start_attempt(A2), [P])
    assert not ledger.was_repaired_since(P, A2, 0)
    for peer in (B1, B2):
        ledger.finish_attempt(ledger.start_attempt(peer), [P])
    assert not replica.states.fenced[P], "it was doubted before the first comparison"
    assert ledger.partitions_awaiting_repair(A2) == [P]


def test_pending_repair_is_cleared_only_by_a_repair_that_started_after_it(replica):
    ledger = RepairLedger(context_of(replica=replica, rings=TWO))
    early = ledger.start_attempt(A2)
    replica.hints.store_hint(A2, DocumentId(bytes(16)), b"too large", lambda _: None)
    assert (
        ledger.partitions_awaiting_repair(A2),
        ledger.partitions_awaiting_repair(B1),
        ledger.has_urgent_repairs,
    ) == ([P], [], True)
    ledger.finish_attempt(early, [P])
    ledger.finish_attempt(ledger.start_attempt(B1), [P])
    assert ledger.partitions_awaiting_repair(A2) == [P]
    ledger.finish_attempt(ledger.start_attempt(A2), [P])
    assert ledger.partitions_awaiting_repair(A2) == []
    assert not ledger.has_urgent_repairs


def test_dropping_hints_for_a_node_that_is_no_longer_a_replica_triggers_no_repair(replica):
    """The former replica would reject the missing records on every attempt."""
    ledger, former = RepairLedger(context_of(replica=replica, rings=TWO)), NodeId("a9")
    replica.hints.store_hint(former, DocumentId(bytes(16)), b"too large", lambda _: None)
    assert [debt.target_node for debt in replica.hints.pending_repairs()] == [former]
    assert ledger.partitions_awaiting_repair(former) == []
    replica.hints.store_hint(A2, DocumentId(bytes(16)), b"too large", lambda _: None)
    assert ledger.partitions_awaiting_repair(A2) == [P]
    ledger.layout_changed()
    assert [debt.target_node for debt in replica.hints.pending_repairs()] == [A2], (
        "it would be owed for ever"
    )
    replica.states.owns = lambda _: False
    assert ledger.partitions_awaiting_repair(A2) == [], (
        "nor if it is this node that has nothing to do with it now"
    )
    ledger.layout_changed()
    assert not ledger.has_urgent_repairs


@pytest.mark.parametrize(
    ("region", "row"),
    [
        ("x", [P, None]),
        ("b", [-1, None]),
        ("b", [1, None]),
        ("b", ["0", None]),
        ("b", [0.0, None]),
        ("b", [None, 1]),
        ("b", [P, "1"]),
        ("b", [P, 1.0]),
        ("b", [P]),
    ],
)
def test_malformed_repair_status_query_is_rejected(replica, region, row):
    ledger = RepairLedger(context_of(replica=replica, rings=TWO))
    connection = SimpleNamespace(reply=lambda *_: pytest.fail("the query was served"))
    with pytest.raises((TypeError, ValueError), match=r"."):
        ledger.handlers()[Op.COMPARED_SINCE](connection, 1, 1.0, [region, [row]])
    assert not any(ledger.partitions_awaiting_repair(peer) for peer in (A1, A2, B1, B2))


def test_completed_repair_counts_only_for_repair_requests_made_before_it_started(replica):
    ledger = RepairLedger(context_of(replica=replica, rings=TWO))
    for number in (1, 2, 3):
        comparison = ledger.start_attempt(A2)
        assert (
            comparison.sequence_number,
            ledger.latest_attempt_number,
            ledger.poll_repairs_with_region("b", []).latest_attempt_number,
        ) == (
            number,
            number,
            number,
        )
    ledger.finish_attempt(comparison, [P])
    assert [ledger.was_repaired_since(P, A2, since) for since in (0, 2, 3)] == [True, True, False]
    ledger.request_repair(P, B1)
    ledger.layout_changed()
    assert not ledger.was_repaired_since(P, A2, 0)
    assert ledger.partitions_awaiting_repair(B1) == []


@pytest.mark.parametrize("seed", range(6))
def test_fenced_partition_is_served_again_once_it_is_repaired_against_enough_replicas(seed):
    random, up, moved = Random(seed), {A2, A3}, set()
    loop = HandCrankedLoop()
    engine = memory_engine(loop)
    owners = [(A1, A2, A3), (A1, A2), (A3, A1), (A2, A3)] * 2
    rings = rings_with({"a": owners})
    owned = [one for one, nodes in enumerate(owners) if A1 in nodes]
    replica = new_replica(
        engine, loop, partitions=8, owned=lambda one: one in owned and one not in moved
    )
    events = []
    log = SimpleNamespace(info=events.append)
    context = context_of(
        A1, replica=replica, rings=rings, is_node_up=lambda node: node in {A1, *up}, log=log
    )
    ledger = RepairLedger(context)
    asked = {one: {} for one in range(8)}
    fenced = set()
    tried = {A2: {}, A3: {}}
    unit = {A2: [], A3: []}
    raised_at, rebuilt = 0, 0

    def conclude(partition):
        nonlocal rebuilt
        others = up.intersection(owners[partition])
        if partition in moved:
            asked[partition] = {}
        elif any(asked[partition].values()) and others <= asked[partition].keys():
            fenced.discard(partition)
            asked[partition] = {}
            rebuilt += not fenced

    for now_s in range(2000):
        deed, peer = random.random(), random.choice([A2, A3])
        if deed < 0.01:
            raised = random.sample(owned, random.randint(1, 5))
            ledger.fence(raised)
            raised_at = ledger.latest_attempt_number
            fenced |= {*raised}
            asked |= {one: {} for one in raised}
        elif deed < 0.1:
            up ^= {peer}
        elif deed < 0.105:
            moved = {random.choice(owned)} if random.random() < 0.5 else set()
        elif deed < 0.5:
            shared = [one for one in range(8) if peer in owners[one]]
            for one in range(8):
                if asked[one]:
                    conclude(one)
            limit = random.choice([1, 2, 9])
            unit[peer] = ledger.next_urgent_partitions(peer, shared, limit, now_s / 4)
            missing = [one for one in sorted(fenced) if peer in owners[one]]
            missing = [one for one in missing if not asked[one].get(peer)]
            ready = [one for one in missing if tried[peer].get(one, -9) + 1.0 <= now_s / 4]
            following = sorted(ready, key=lambda one: tried[peer].get(one, -9))[:limit]
            tried[peer] |= dict.fromkeys(following, now_s / 4)
            assert unit[peer] == following
        elif deed < 0.6:
            back = unit[peer][random.randrange(3) :]
            ledger.clear_retry_delay(peer, back[::-1])
            for one in back:
                del tried[peer][one]
            unit[peer] = []
        else:
            number = ledger.start_attempt(peer).sequence_number - random.choice([0, 0, 0, 1, 5])
            for one in unit[peer]:
                compared = random.random() < 0.7
                comparison = RepairAttempt(peer, number, {})
                ledger.finish_attempt(comparison, [one] * compared, [one] * (not compared))
                if one in fenced and number > raised_at:
                    asked[one][peer] = compared
                    conclude(one)
        assert {one for one in range(8) if replica.states.fenced[one]} == fenced
        assert ledger.fenced_partitions() == sorted(fenced)
        assert events == ["node.rebuilt"] * rebuilt
    assert rebuilt > 3


def test_operator_can_unfence_a_node_unless_its_region_is_gone(replica):
    ledger = RepairLedger(context_of(A1, replica=replica, rings=TWO, jobs=Jobs(HandCrankedLoop())))
    ledger.fence_all()
    states, trusted = node_state_of(replica).region_states, []
    node_state_of(replica).incarnations.mark_disk_verified = lambda: trusted.append(1)
    states.merge({states.own_region: 1})
    with pytest.raises(AdminRequestRefused, match="is declared gone; run `stele region back`"):
        ledger.unfence_all()
    assert ledger.fenced_partitions() == [P]
    states.merge({states.own_region: 2})
    job = ledger.unfence_all()
    assert (job.state, job.items_done, job.items_total) == (JobState.DONE, 1, 1)
    assert (ledger.fenced_partitions(), trusted) == ([], [1])
