"""The hint store accounts for every hint, and records a pending repair for each lost one."""

from functools import reduce

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Tombstone, merge
from kvnode.replica.hints import Hints, decode_hint, encode_hint
from kvnode.runtime.ports import CorruptionTolerantScanResult
from kvnode.storage.keys import (
    PENDING_REPAIR_PREFIX,
    hint_key,
    hint_prefix,
    id_tails_in_hint_key_range,
    parse_pending_repair_key,
    pending_repair_key,
    prefix_end_key,
)
from kvnode.topology.ids import DocumentId, NodeId
from kvnode.topology.settings import HintSettings
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk
from tests.support.records import records
from tests.support.replicas import memory_engine

TARGETS = [NodeId("a2"), NodeId("a3"), NodeId("a4")]
PARTITIONS = 2
targets = st.sampled_from(TARGETS)
partitions = st.integers(0, PARTITIONS - 1)

LIVE = Record(Create(b"x", 1, 0, b"c" * 32, b"f" * 16))
DELETED = Record(tombstone=Tombstone(2, 9))
A2, A3, A4 = TARGETS


def document(tail, number=0):
    return DocumentId(number.to_bytes(14, "big") + tail.to_bytes(2, "big"))


class Disk:
    def __init__(self, hint_bytes_max=100_000, total_bytes_max=100_000, owned=lambda _: True):
        self.disk = MemoryDisk()
        self._settings = HintSettings(
            target_bytes_max=hint_bytes_max, total_bytes_max=total_bytes_max, window_s=10.0
        )
        self._owned = owned
        self.restart()

    def restart(self):
        self.loop = HandCrankedLoop()
        self.engine = memory_engine(self.loop, self.disk, commit_s=1.0)
        self.store = Hints(
            self.engine,
            self.loop,
            self._settings,
            PARTITIONS,
            self._owned,
        )
        self.store.load_from_disk()
        self.loop.run_all()

    def hold(self, target, document_id, record=LIVE):
        """Store a hint, commit, and return the values that ``done`` was called with."""
        calls = []
        self.store.store_hint(target, document_id, encode(document_id, record), calls.append)
        self.loop.run_all()
        return calls

    def debts(self):
        return [
            parse_pending_repair_key(key)
            for key in self.disk.sorted_keys
            if key.startswith(PENDING_REPAIR_PREFIX)
        ]

    def owed(self):
        return [(debt.target_node, debt.partition) for debt in self.store.pending_repairs()]


def test_replacing_a_corrupt_hint_counts_one_dropped_hint_and_keeps_the_byte_count_correct():
    """Regression: a node crashed on a negative count, or a leaving node never finished."""
    disk, key = Disk(), hint_key(A2, document(0))
    disk.hold(A2, document(0))
    disk.disk.values[key] = disk.disk.values[key][:-1] + b"?"
    assert disk.hold(A2, document(0), DELETED) == [True]
    assert disk.owed() == [(A2, 0)]
    ((_, value),) = disk.store.page_for_target(A2, b"", 10)
    assert disk.store.held_bytes == len(value)
    assert disk.store.dropped_counts["corrupt"] == 1


@given(st.lists(st.integers(0, 65_535), max_size=40, unique=True), st.integers(1, 50))
def test_paging_returns_each_hint_once_in_order(tails, limit):
    disk = Disk()
    for tail in tails:
        for target in (A2, A3):
            disk.store.store_hint(
                target, document(tail), encode(document(tail), LIVE), lambda _: None
            )
    disk.loop.run_all()
    read = []
    while page := disk.store.page_for_target(A2, read[-1] if read else b"", limit):
        read += [document_id for document_id, _ in page]
        assert len(page) <= limit
    assert read == [document(tail) for tail in sorted(tails)]


@pytest.mark.parametrize("loss", ["expired", "corrupt"])
def test_dropping_a_hint_and_scheduling_a_repair_in_its_place_are_one_atomic_write(loss):
    """Rule 3: a crash between the two writes would lose the hint without a trace."""
    disk = Disk()
    disk.hold(A2, document(0))
    ((document_id, value),) = disk.store.page_for_target(A2, b"", 10)
    batches = []
    begin = disk.engine._start_writing_stored

    def watched(changes):
        batches.append(changes)
        begin(changes)

    disk.engine._start_writing_stored = watched
    assert disk.store.remove_hint(A2, document_id, value, loss)
    disk.loop.run_all()
    keys = [
        hint_key(A2, document_id),
        pending_repair_key(A2, 0),
    ]
    assert [[key for key in batch if key[:1] != b"K"] for batch in batches] == [keys]
    disk.restart()
    assert disk.owed() == [(A2, 0)]


def test_pending_repair_survives_restarts_until_completed():
    """The target may stay unreachable for longer than this process runs."""
    disk = Disk(hint_bytes_max=10)
    assert disk.hold(A2, document(65_535)) == [False]
    assert disk.hold(A3, document(0)) == [False]
    assert disk.debts() == disk.owed() == [(A2, 1), (A3, 0)]
    disk.restart()
    assert disk.owed() == [(A2, 1), (A3, 0)]
    disk.store.complete_repair(disk.store.pending_repairs()[0])
    disk.loop.run_all()
    assert disk.debts() == disk.owed() == [(A3, 0)]


def test_completing_a_repair_does_not_clear_a_repair_request_made_after_it_started():
    """Completing the older repair must not delete the row of the newer one."""
    disk = Disk(hint_bytes_max=10)
    disk.hold(A2, document(0))
    (debt,) = disk.store.pending_repairs()
    disk.hold(A2, document(1))
    assert not disk.store.complete_repair(debt)
    disk.loop.run_all()
    assert disk.debts() == [(A2, 0)]
    assert disk.store.complete_repair(disk.store.pending_repairs()[0])
    disk.hold(A2, document(2))
    assert not disk.store.complete_repair(debt), "it is another debt, though it looks like that"


def test_delivered_hint_leaves_no_pending_repair():
    """The target has the record. A hint that was updated during delivery is not removed."""
    disk = Disk()
    disk.hold(A2, document(0))
    ((document_id, before),) = disk.store.page_for_target(A2, b"", 10)
    disk.hold(A2, document_id, DELETED)
    assert not disk.store.remove_hint(A2, document_id, before, "delivered")
    ((_, value),) = disk.store.page_for_target(A2, b"", 10)
    assert disk.store.remove_hint(A2, document_id, value, "delivered")
    assert not disk.store.remove_hint(A2, document_id, value, "delivered"), "it was gone already"
    disk.loop.run_all()
    assert (disk.debts(), disk.store.delivered_count) == ([], 1)


def test_unreadable_hint_is_skipped_and_schedules_one_repair():
    """A corrupt block must not crash the node or block other hints, at startup or later."""
    disk = Disk()
    for tail in (0, 1, 40_000):
        disk.hold(A2, document(tail))
    disk.disk.damaged.add(hint_key(A2, document(1)))
    for _ in range(3):
        found = [document_id for document_id, _ in disk.store.page_for_target(A2, b"", 10)]
        assert found == [document(0), document(40_000)]
    assert (disk.owed(), disk.store.dropped_counts["corrupt"]) == ([(A2, 0)], 1)
    disk.loop.run_all()
    disk.restart()
    book = disk.store
    assert (disk.owed(), book.dropped_counts["corrupt"], book.stored_count) == ([(A2, 0)], 1, 2)
    gap = hint_key(A2, document(0)), hint_key(A2, document(65_535))
    disk.engine.scan_skipping_corruption = lambda *_: CorruptionTolerantScanResult([], [gap])
    assert disk.store.page_for_target(A2, b"", 10) == []
    assert disk.owed() == [(A2, 0), (A2, 1)], "a block may have hints of several partitions"


@given(
    kept=st.dictionaries(targets, st.tuples(st.integers(0, 2), records)), after_ms=st.integers(0, 3)
)
@settings(deadline=None)
def test_hint_lookup_ignores_hints_older_than_the_cutoff(kept, after_ms):
    disk = Disk()
    for target, (at_ms, record) in kept.items():
        value = encode_hint(at_ms, encode(document(0), record))
        disk.disk.apply({hint_key(target, document(0)): value})
    disk.restart()
    young = [record for at_ms, record in kept.values() if at_ms >= after_ms]
    merged = encode(document(0), reduce(merge, young)) if young else None
    assert disk.store.merge_hints_for_document(document(0), after_ms) == merged
    assert disk.store.merge_hints_for_document(document(1), after_ms) is None
    assert {*disk.store.targets_with_hint(document(0))} == {*kept}
    assert disk.store.targets_with_hint(document(1)) == []


def test_updating_an_unreadable_hint_fails_and_schedules_a_repair():
    """The write continues, and anti-entropy later repairs the target."""
    disk = Disk()
    disk.hold(A2, document(0))
    disk.disk.damaged.add(hint_key(A2, document(0)))
    assert disk.store.has_hints_in_partition(0), "nothing may be purged that it is about"
    assert disk.hold(A2, document(0), DELETED) == [False]
    assert disk.debts() == [(A2, 0)]
    assert disk.store.dropped_counts["corrupt"] == 1


steps = st.sampled_from(["create", "delete", "damage", "deliver", "expire", "restart"])


@given(st.lists(st.tuples(steps, st.sampled_from(TARGETS[:2]), st.integers(0, 2)), max_size=12))
def test_hint_counters_match_the_disk(happens):
    disk = Disk()
    for step, target, number in happens:
        key, values = hint_key(target, document(number)), disk.disk.values
        if step == "damage" and key in values:
            disk.disk.apply({key: values[key][:-1] + bytes([values[key][-1] ^ 1])})
        elif step in ("deliver", "expire"):
            for document_id, value in disk.store.page_for_target(target, b"", number):
                fate = "delivered" if step == "deliver" else "expired"
                gone = [disk.store.remove_hint(target, document_id, value, fate) for _ in "12"]
                assert gone == [True, False]
        elif step == "restart":
            disk.restart()
        elif step in ("create", "delete"):
            disk.loop.now_s += 1
            record = LIVE if step == "create" else DELETED
            assert disk.hold(target, document(number), record) == [True]
        disk.loop.run_all()
        store = disk.store
        for one, told in store.target_nodes_with_stats():
            held = [row for key, row in values.items() if key.startswith(hint_prefix(one))]
            assert (told.count, told.size_bytes) == (len(held), sum(map(len, held)))
            assert told.oldest_hint_time_ms <= min(decode_hint(row)[0] for row in held)
        held_bytes = sum(len(row) for key, row in values.items() if key[:1] == b"h")
        assert store.held_bytes == held_bytes
        assert store.stored_count == sum(key[:1] == b"h" for key in values)
        gone = store.delivered_count + store.superseded_count + sum(store.dropped_counts.values())
        assert store.created_count == gone + store.stored_count
        assert disk.debts() or not any(store.dropped_counts.values())


def test_hints_for_one_node_cannot_fill_the_whole_hint_store():
    """A node that is down for a long time must not use up the space for other nodes' hints."""
    size_bytes = len(encode_hint(0, encode(document(0), LIVE)))
    disk = Disk(2 * size_bytes, 3 * size_bytes)
    kept = [disk.hold(target, document(tail))[0] for target in (A2, A3) for tail in range(3)]
    assert kept == [True, True, False, True, False, False]
    assert disk.store.dropped_counts["overflow"] == 3
    assert [target for target, _ in disk.store.target_nodes_with_stats()] == [A2, A3]
    hint = A2, document(3), encode(document(3), LIVE), lambda _: None
    assert disk.store.store_hint(*hint, capped=False), "its record is removed for it"


def test_expiry_scan_is_due_when_the_oldest_hint_may_have_expired():
    disk = Disk()
    disk.hold(A2, document(0))
    store = disk.store
    assert [store.is_expired(5, 5 + age_ms) for age_ms in (10_000, 10_001, -5)] == [
        False,
        True,
        False,
    ]
    # The age check may be late by a sixteenth of the hint window.
    ((_, told),) = store.target_nodes_with_stats()
    due_ms = told.oldest_hint_time_ms + 10_626
    assert [store.is_expiry_scan_due(A2, at_ms) for at_ms in (due_ms - 1, due_ms)] == [False, True]
    store.start_expiry_scan(A2, 50_000)
    store.schedule_expiry_scan(A2, 50_000)
    assert [store.is_expiry_scan_due(A2, at_ms) for at_ms in (50_625, 50_626)] == [False, True]
    ((document_id, value),) = store.page_for_target(A2, b"", 10)
    store.remove_hint(A2, document_id, value, "delivered")
    assert not store.is_expiry_scan_due(A2, 70_000), "there is none left"
    disk.loop.now_s = 69.0
    disk.hold(A2, document(1))
    assert not store.is_expiry_scan_due(A2, 70_000), "the old one is gone"


@given(targets, st.integers(0, 65_535), st.integers(0, 65_535), st.integers(0, 65_535))
def test_converting_a_range_of_hint_keys_to_a_range_of_document_ids_misses_no_hint(
    target, first, last, tail
):
    bounds = [hint_key(each, document(at, 5)) for each in TARGETS for at in (first, last)]
    bounds += [hint_prefix(target), prefix_end_key(hint_prefix(target)), b"h", b"i"]
    key = hint_key(target, document(tail, 5))
    for start in bounds:
        for stop in bounds:
            if start <= key < stop:
                assert tail in id_tails_in_hint_key_range(target, start, stop)
    inside = id_tails_in_hint_key_range(
        target, hint_key(target, document(first)), hint_key(target, document(last))
    )
    assert inside == range(first, last + 1)
    other = A3 if target is A2 else A2
    assert not id_tails_in_hint_key_range(
        other, hint_prefix(target), prefix_end_key(hint_prefix(target))
    )


def test_dropping_a_hint_schedules_a_repair_only_if_this_node_owns_the_partition():
    """Otherwise it has no data to repair from, and the repair would stay pending forever.

    The loss is still counted.
    """
    disk = Disk(hint_bytes_max=10, owned=lambda partition: partition == 1)
    for tail in (0, 65_535):
        assert disk.hold(A2, document(tail)) == [False]
    assert disk.owed() == disk.debts() == [(A2, 1)]
    assert disk.store.dropped_counts["overflow"] == 2
    disk.restart()
    assert disk.owed() == [(A2, 1)]
