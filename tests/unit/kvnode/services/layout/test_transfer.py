"""A node hands over all data that it no longer owns, and keeps it until other nodes have it."""

from collections import Counter
from random import Random

import msgspec
import pytest

from kvnode.model.codec import encode
from kvnode.model.record import Record
from kvnode.services.layout import transfer
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import hint_key, record_key
from kvnode.topology.ids import DocumentId, PartitionId
from kvnode.topology.layout import RebalancePhase
from tests.support.owners import virtually
from tests.support.transfers import (
    A1,
    A2,
    A3,
    A4,
    CREATE,
    FOREIGN,
    KEPT,
    LOST,
    NEW,
    OLD,
    PARTITIONS,
    A,
    Leaver,
)


@pytest.mark.parametrize("unit", [1, 2, 500])
@pytest.mark.parametrize("seed", range(3))
@virtually
async def test_reassigned_partitions_are_handed_over_without_data_loss(seed, unit, monkeypatch):
    monkeypatch.setattr(transfer, "_HANDOVER_RECORDS_PER_RUN", unit)
    random = Random(seed)
    leaver = Leaver()
    replica, ledger = leaver.replica, leaver.ledger
    replica.quarantine.copies = None  # It is empty, and must not be scanned.
    ids = {one: [leaver.put(one, n) for n in range(5)] for one in range(PARTITIONS)}
    fenced = [random.choice(LOST), FOREIGN[0]]
    # Partitions that are to be rebuilt here stay, and so do those that were never fenced.
    replica.states.set_fenced(KEPT[1], True)
    kept = [*ids[0], *ids[1], *ids[FOREIGN[1]]]
    for one in fenced:
        replica.states.set_fenced(one, True)
    await replica.disk.wait_until_durable()
    damaged = ids[fenced[0]][2]
    leaver.owner.disk.values[record_key(damaged)] = b"damaged"
    doubted = [one for partition in fenced for one in ids[partition] if one != damaged]
    compared = set()
    dropped = set()
    for step in range(400):
        leaver.settled |= step == 40
        before = {one: len(leaver.left(ids[one])) for one in LOST}
        await leaver.transfer.run_once()
        for one in LOST:
            left = len(leaver.left(ids[one]))
            assert before[one] - left <= unit, "little at a time"
            may_go = one in fenced or {(one, node) for node in NEW[one]} <= compared
            assert left == before[one] or (may_go and leaver.settled)
            dropped |= {one} if not left else set()
        assert all(leaver.is_elsewhere(one) for one in doubted if one not in leaver.left(doubted))
        if leaver.transfer.is_done():
            break
        done, total = leaver.transfer.transfer_progress()
        assert total == len(LOST)
        assert done <= len(dropped)
        peer = random.choice(A[1:])
        comparison, wanted = ledger.start_attempt(peer), ledger.partitions_awaiting_repair(peer)
        assert leaver.settled or not wanted
        assert all(peer in NEW[one] and one not in fenced for one in wanted)
        ended = wanted[: random.randrange(3)]
        ledger.finish_attempt(comparison, ended)
        compared |= {(one, peer) for one in ended}
    assert leaver.transfer.is_done()
    assert leaver.transfer.transfer_progress() == (len(LOST), len(LOST))
    assert leaver.transfer.peers_to_repair_with == [A3, A2, A4]
    assert leaver.left([one for some in ids.values() for one in some]) == kept
    assert leaver.removed == Counter(dict.fromkeys([*LOST, fenced[1]], 5))
    assert replica.hints.stored_count == len(doubted), "what was compared is there already"
    assert leaver.events == ["partition.handed_over"] * len(LOST)
    assert await leaver.transfer.run_once() is RunOutcome.IDLE


@pytest.mark.parametrize("unit", [1, 2, 3, 500])
@virtually
async def test_quarantined_copies_are_handed_to_the_new_replicas(unit, monkeypatch):
    monkeypatch.setattr(transfer, "_HANDOVER_RECORDS_PER_RUN", unit)
    leaver = Leaver(RebalancePhase.SWITCH)
    quarantine, held = leaver.replica.quarantine, []
    for number in range(12):
        partition = (0, 7, 6, 1)[number % 4]
        held.append(DocumentId(number.to_bytes(14, "big") + bytes([partition << 5, 0])))
        quarantine.add(held[-1], encode(held[-1], Record(CREATE)))
    await leaver.replica.disk.wait_until_durable()
    decided = [one for one in quarantine.copies(b"", 99) if one.document_id in held[1:4]]
    for copy in decided:
        quarantine.mark_orphan(copy)
    await leaver.replica.disk.wait_until_durable()
    orphans = [one.document_id for one in decided]
    others = [one for n, one in enumerate(held) if n % 4 in {1, 2} and one not in orphans]
    (told,) = leaver.transfer.describe_pending_handover()
    late = int(told.removesuffix(" stale copies"))
    assert min(unit, len(others)) <= late <= min(2 * unit - 1, len(others))
    assert leaver.transfer.is_done(), "nothing is given away in this phase"
    for _ in range(8):
        await leaver.transfer.run_once()
    assert all(map(leaver.is_elsewhere, others))
    left = {one.document_id for one in quarantine.copies(b"", 99)}
    assert left == {*held} - {*others}
    assert leaver.transfer.describe_pending_handover() == []
    quarantine.copies = None
    assert await leaver.transfer.run_once() is RunOutcome.IDLE, "it does not look again"


@virtually
async def test_leaving_node_stores_records_of_a_fenced_partition_as_hints_before_dropping_them():
    """The record is kept while its hints are unreadable. A corrupt record can be dropped."""
    leaver, partition = Leaver(), FOREIGN[0]
    ids = [leaver.put(partition, number) for number in range(3)]
    leaver.replica.states.set_fenced(partition, True)
    hold, values = leaver.replica.hints.store_hint, leaver.owner.disk.values
    for one, owners in zip(ids, ((A2, A3), (A2,), (A2,)), strict=True):
        for owner in owners:
            hold(owner, one, encode(one, Record(CREATE)), lambda _: None)
    await leaver.replica.disk.wait_until_durable()
    damaged = [hint_key(A2, ids[0]), hint_key(A3, ids[0]), hint_key(A2, ids[1])]
    leaver.owner.disk.damaged.update(damaged)
    values[record_key(ids[2])] = b"damaged"
    for _ in range(4):
        await leaver.transfer.run_once()
    assert leaver.left(ids) == ids[:1]
    assert hint_key(A3, ids[1]) in values
    leaver.owner.disk.damaged.clear()
    await leaver.transfer.run_once()
    assert leaver.left(ids) == []
    leaver.transfer.layout_changed()
    assert await leaver.transfer.run_once() is RunOutcome.IDLE, "nothing is left to give away"


@virtually
async def test_leaving_node_waits_until_its_hints_and_outbox_are_delivered():
    """The status describes each kind of backlog, and the phase waits for all of them."""
    leaver = Leaver()
    leaver.settled = True
    layout = msgspec.structs.replace(leaver.rings.layouts["a"], old=NEW, leaving=(A1,))
    leaver.replica.hints.store_hint(A2, DocumentId(bytes(16)), b"x", lambda _: None)
    outbox = leaver.replica.outbox
    outbox.regions = tuple(outbox.cursors | {"b": outbox.cursors.get("b")})
    outbox.backlog_count = {"b": 3}.__getitem__
    outbox.pending_repairs = {"b": [1, 2]}.__getitem__
    assert leaver.transfer.describe_pending_handover() == []
    leaver.rings.install_layout(layout)
    leaver.transfer.layout_changed()
    assert leaver.transfer.describe_pending_handover() == [
        "1 hints",
        "3 writes for other regions",
        "2 repairs for other regions",
    ]
    assert not leaver.transfer.is_done()
    leaver.replica.hints.held_count = 0
    outbox.regions = ()
    leaver.rings.install_layout(msgspec.structs.replace(layout, leaving=()))
    assert leaver.transfer.is_done()


@virtually
async def test_new_replica_finishes_its_transfer_only_after_it_is_rebuilt_and_repaired():
    leaver = Leaver(RebalancePhase.FILL)
    layout = msgspec.structs.replace(leaver.rings.layouts["a"], old=NEW, new=OLD, target=OLD)
    leaver.rings.install_layout(layout)
    gained = [PartitionId(one) for one in LOST]
    for one in gained:
        leaver.replica.states.set_fenced(one, True)
    leaver.transfer.layout_changed()
    for number, one in enumerate(gained):
        assert (leaver.transfer.transfer_progress(), leaver.transfer.is_done()) == (
            (number, 4),
            False,
        )
        leaver.replica.states.set_fenced(one, False)
    assert not leaver.transfer.is_done(), "with fewer than three copies, probation must end first"
    for one in gained:
        leaver.replica.states.probation.end(one)
    assert leaver.transfer.is_done()
    leaver.rings.install_layout(msgspec.structs.replace(layout, phase=RebalancePhase.LEVEL))
    leaver.transfer.layout_changed()
    assert leaver.transfer.transfer_progress() == (0, 4)
    early = [leaver.ledger.start_attempt(peer) for peer in A]
    leaver.settled = True
    await leaver.transfer.run_once()
    for comparison in early:
        # These repairs started too early: a write to an old replica may have finished since.
        leaver.ledger.finish_attempt(comparison, gained)
    await leaver.transfer.run_once()
    for number, one in enumerate(gained):
        assert (leaver.transfer.transfer_progress(), leaver.transfer.is_done()) == (
            (number, 4),
            False,
        )
        leaver.replica.states.set_fenced(one, True)
        for peer in NEW[one]:
            assert (
                one in leaver.ledger.partitions_awaiting_repair(peer)
                or leaver.replica.states.fenced[one]
            )
            leaver.replica.states.set_fenced(one, False)
            leaver.ledger.finish_attempt(leaver.ledger.start_attempt(peer), [one])
    assert leaver.transfer.is_done()
    document_id = leaver.put(gained[0], 1)
    await leaver.replica.disk.wait_until_durable()
    for _ in range(3):
        await leaver.transfer.run_once()
    assert leaver.left([document_id]), "it was taken over, and stays"
    leaver.replica.states.set_fenced(gained[0], True)
    assert not leaver.transfer.is_done()


@virtually
async def test_handover_progress_does_not_carry_over_to_the_next_phase():
    """The next change may take the same partition away again, after it has received new records."""
    leaver = Leaver()
    leaver.settled = True
    await leaver.transfer.run_once()
    for node in A[1:]:
        leaver.ledger.finish_attempt(leaver.ledger.start_attempt(node), LOST)
    durable, layout = leaver.replica.disk.wait_until_durable, leaver.rings.layouts["a"]

    async def overtaken():
        leaver.rings.install_layout(msgspec.structs.replace(layout, epoch=layout.epoch + 1))
        leaver.transfer.layout_changed()
        await durable()

    leaver.replica.disk.wait_until_durable = overtaken
    await leaver.transfer.run_once()
    assert leaver.transfer.transfer_progress() == (0, len(LOST))
