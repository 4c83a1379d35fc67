"""Quarantined copies and key conflicts can be counted, listed and looked up."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from kvnode.errors import CorruptBlock
from kvnode.model.record import Create
from kvnode.replica import quarantine as module
from kvnode.replica.conflicts import IdempotencyConflictLog
from kvnode.replica.quarantine import Quarantine, QuarantinedCopy, QuarantineState
from kvnode.storage.keys import IDEMPOTENCY_CONFLICT_PREFIX, quarantine_key, scan_prefix
from kvnode.topology.ids import DocumentId, uuid7
from tests.support.handcranked import HandCrankedLoop, Wall
from tests.support.memory import MemoryDisk
from tests.support.replicas import erasure_marks_of, memory_engine

#: Sorted by their keys, which start with the id's suffix.
IDS = [DocumentId(bytes([9 - number]) * 14 + bytes([0, number])) for number in range(6)]
STEPS = 150


@pytest.mark.parametrize("seed", range(3))
def test_quarantined_copies_are_kept_until_resolved(seed, monkeypatch):
    monkeypatch.setattr(module, "_COPIES_PER_RESTORE_PAGE", 2)
    random, disk, held, seen = Random(seed), MemoryDisk(), {}, []
    loop = HandCrankedLoop()
    engine = memory_engine(loop, disk)
    quarantine = Quarantine(engine, loop)
    for step in range(STEPS):
        document_id, encoded = random.choice(IDS), b"%d" % step
        deed = random.randrange(4)
        # A decision may use a copy that was read before another decision was made.
        copy = random.choice(seen[-20:]) if seen else None
        if deed == 0 and copy is not None:
            quarantine.mark_orphan(copy)
            if copy.document_id in held:
                held[copy.document_id] = replace(copy, state=QuarantineState.ORPHAN)
        elif deed == 1 and copy is not None:
            quarantine.remove(copy)
            held.pop(copy.document_id, None)
        elif deed > 1:
            at_ms = loop.wall_ms()
            held.setdefault(
                document_id,
                QuarantinedCopy(document_id, at_ms, QuarantineState.AWAITING_CHECK, encoded),
            )
            quarantine.add(document_id, encoded)
            quarantine.add(document_id, b"another")
        loop.run_all()
        loop.now_s += 1

        in_order = [held[one] for one in IDS if one in held]
        seen += in_order
        assert quarantine.copies(b"", len(IDS)) == in_order
        for limit in (1, 2):
            assert quarantine.copies(b"", limit) == in_order[:limit]
        for number, one in enumerate(in_order, 1):
            assert quarantine.copies(one.document_id, len(IDS)) == in_order[number:]
        states = {one: quarantine.state_of(one) for one in IDS}
        assert states == {one: held[one].state.label if one in held else None for one in IDS}
        (copied := MemoryDisk()).replace(disk.image())
        again = Quarantine(memory_engine(loop, copied), loop)
        again.load_from_disk()
        counts = {state: sum(one.state is state for one in in_order) for state in QuarantineState}
        assert quarantine.counts == again.counts == counts


def test_unknown_quarantine_state_is_reported_as_corruption():
    """The node must not guess whether the copy was resolved."""
    disk, loop = MemoryDisk(), HandCrankedLoop()
    engine = memory_engine(loop, disk)
    quarantine = Quarantine(engine, loop)
    disk.apply({quarantine_key(IDS[0]): bytes(8) + b"\2"})
    with pytest.raises(CorruptBlock, match="state code 2"):
        quarantine.load_from_disk()


ROWS_MAX = 3
KEYED = [uuid7(number, bytes(10)) for number in range(3)]
RESTART = -1


def body(number):
    return Create(b"%d" % number, number, 0, bytes(32), bytes([number]) * 16)


steps = st.lists(
    st.just((RESTART, 0)) | st.tuples(st.integers(0, len(KEYED) - 1), st.integers(1, 3)),
    max_size=30,
)


@given(steps)
def test_conflict_log_keeps_the_newest_conflicts_without_duplicates(taken):
    disk, wall = MemoryDisk(), Wall()
    model = []

    def start():
        loop = HandCrankedLoop()
        engine = memory_engine(loop, disk)
        conflicts = IdempotencyConflictLog(engine, erasure_marks_of(engine), wall, ROWS_MAX)
        conflicts.load_from_disk()
        return loop, engine, conflicts

    loop, engine, conflicts = start()
    for which, lost in taken:
        if which == RESTART:
            loop, engine, conflicts = start()
            continue
        pair = (bytes(KEYED[which]), lost)
        met = conflicts.record(KEYED[which], body(0), body(lost))
        loop.run_all()
        assert (met is None) == (pair in model)
        model = model if pair in model else [*model, pair][-ROWS_MAX:]

        held = [(one.document_id, one.lost_created_at_ms) for one in conflicts.newest_conflicts(9)]
        assert held == model[::-1]
        assert (
            len(conflicts)
            == len(list(scan_prefix(engine, IDEMPOTENCY_CONFLICT_PREFIX)))
            == len(model)
        )
        assert conflicts.newest_conflicts(1) == conflicts.newest_conflicts(9)[:1]
