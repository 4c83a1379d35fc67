"""Which document a limited delete means, and when a minority may store a delete."""

import pytest

from docservice.generations import Target, find_target, may_delete_unconfirmed
from kvnode.model.record import Create, Record, Tombstone

NOW_MS = 1000


def live(generation=0, created_at_ms=100, expires_at_ms=0):
    return Record(Create(b"", created_at_ms, expires_at_ms, b"", generation=generation))


def deleted(record, *, erased=False):
    tombstone = Tombstone(900, 9000, erased).deleting(record)
    return Record(None if erased else record.create, tombstone)


@pytest.mark.parametrize(
    ("found", "target"),
    [
        (None, Target.MISSING),
        (live(1), Target.FOUND),
        (live(1, expires_at_ms=200), Target.FOUND),
        (deleted(live(1)), Target.FOUND),
        (deleted(live(1), erased=True), Target.FOUND),
        (live(0, 50), Target.MISSING),
        (live(2, 200), Target.GONE),
        (live(1, 200), Target.GONE),
        (deleted(live(1, 200)), Target.GONE),
        (live(1, 50), Target.OUTRACED),
        (deleted(live(1, 50)), Target.GONE),
    ],
)
def test_record_is_compared_by_generation_and_creation_time(found, target):
    assert find_target(1, 100, found, NOW_MS) is target


def test_first_document_that_expired_before_the_wanted_one_is_no_rival():
    assert find_target(0, 100, live(0, 50, 60), NOW_MS) is Target.MISSING


@pytest.mark.parametrize(
    ("found", "unlimited", "unlimited_with_reuse", "limited"),
    [
        (None, False, False, False),
        (live(), True, False, True),
        (live(expires_at_ms=NOW_MS + 1), True, False, True),
        (live(expires_at_ms=NOW_MS), False, False, False),
        (live(1, expires_at_ms=NOW_MS), False, False, True),
        (deleted(live()), False, False, True),
    ],
)
def test_minority_stores_only_a_tombstone_that_can_neither_miss_nor_remove_a_later_document(
    found, unlimited, unlimited_with_reuse, limited
):
    for wanted in (None, "unknown"):
        assert may_delete_unconfirmed(wanted, found, NOW_MS, frees_key=False) is unlimited
        assert may_delete_unconfirmed(wanted, found, NOW_MS, frees_key=True) is unlimited_with_reuse
    for frees_key in (False, True):
        generation = found.generation if found else 0
        assert may_delete_unconfirmed(generation, found, NOW_MS, frees_key=frees_key) is limited
