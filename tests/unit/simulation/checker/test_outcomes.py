"""The checks of true outcomes, progress and erasure marks, on made-up histories and commits."""

import hashlib
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from docservice.operations.keys import UnchangedPutResult
from docservice.outcomes import DocumentDeleted, DocumentNotFound, FoundDocument
from kvnode.errors import (
    IdempotencyKeyDeleted,
    IdempotencyKeyReused,
    ShortOfMemory,
    Unavailable,
    WriteTimeout,
)
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Status, Tombstone
from kvnode.replica.conflicts import IdempotencyConflict, _encode_conflict_row, without_fingerprints
from kvnode.replica.erasure_marks import OLD_DIGESTS
from kvnode.replica.hints import encode_hint
from kvnode.replica.outbox import ENTRY_ROW
from kvnode.replica.quarantine import _QUARANTINE_ROW_HEADER
from kvnode.replica.votes import encode_first_vote
from kvnode.storage import keys
from kvnode.store import ReadResult, WriteOptions
from scripts.exemptions import Exemptions
from tests.simulation.checker.history import Kind, NoAnswer, Operation
from tests.simulation.checker.outcomes import judge_outcomes
from tests.simulation.disk import SimDisk
from tests.simulation.erasure_marks import unmarked_drops
from tests.simulation.invariants import BOUNDS
from tests.simulation.progress import is_stuck

ID = bytes(16)
MINE = Create(b"mine", 1, 0, hashlib.sha256(b"mine").digest())
FOUND = FoundDocument(MINE, ReadResult(Record(MINE), 2, 2, 3))
STORED = UnchangedPutResult(ID, MINE)
ABSENT = DocumentNotFound(acked=2, required=2)


def request(kind, at_s, answer, content=None, quorum=2):
    """Return an operation that lasts for a second."""
    options = WriteOptions(quorum, sloppy=False)
    sent = Operation(1, kind, "a1", options, at_s, at_s + 2, ID, content)
    return replace(sent, answered_s=at_s + 1, answer=answer)


def put(at_s, answer, content="mine", **how):
    return request(Kind.CREATE, at_s, answer, content, **how)


RIVAL, READ = put(0, STORED, "theirs"), request(Kind.READ, 10, FOUND)


def broken(*operations, tombstones_s=(), regions="a"):
    evidence = SimpleNamespace(
        exempt=Exemptions(),
        bounds=replace(BOUNDS, region_of={f"{name}1": name for name in regions}),
        tombstones_s={ID: dict(enumerate(tombstones_s))},
    )
    return [violation.invariant for violation in judge_outcomes(operations, evidence)]


@pytest.mark.parametrize(
    "error", [IdempotencyKeyReused(), IdempotencyKeyDeleted(), ShortOfMemory()]
)
def test_detects_a_read_of_a_rejected_put(error):
    assert broken(RIVAL, put(2, error)) == []
    assert broken(RIVAL, put(2, error), READ) == ["I37"]
    assert broken(RIVAL, put(2, error), READ, put(12, STORED)) == ["I37"]


@pytest.mark.parametrize("answer", [STORED, WriteTimeout(""), NoAnswer()])
def test_rejected_put_may_be_read_if_another_attempt_may_have_stored_it(answer):
    assert broken(put(0, answer), put(2, IdempotencyKeyReused()), READ) == []


@pytest.mark.parametrize("regions", ["a", "ab"])
def test_only_the_loser_of_a_write_below_a_majority_may_be_read(regions):
    lost, failed = (put(2, one, quorum=1) for one in (IdempotencyKeyReused(), Unavailable("")))
    assert broken(RIVAL, lost, READ, regions=regions) == []
    assert broken(RIVAL, failed, READ, regions=regions) == ["I37"]
    assert broken(RIVAL, put(2, IdempotencyKeyReused()), READ, regions=regions) == ["I37"]


def test_detects_a_put_that_loses_without_a_rival():
    assert broken(put(0, IdempotencyKeyReused()), put(5, STORED, "theirs")) == ["I38"]


@pytest.mark.parametrize("kind", [Kind.DELETE, Kind.TAKE])
def test_detects_a_delete_or_take_that_loses_to_its_own_tombstone(kind):
    lost, other = request(kind, 4, DocumentDeleted()), request(kind, 0, WriteTimeout(""))
    assert broken(lost, tombstones_s=[4.5]) == ["I38"]
    assert broken(other, lost, tombstones_s=[4.5]) == []
    assert broken(other, lost, tombstones_s=[0.5, 4.5]) == ["I38"]


def test_retried_delete_explains_several_tombstones_but_none_from_before_it_was_sent():
    lost = request(Kind.TAKE, 4, DocumentDeleted())
    retried = replace(request(Kind.DELETE, 4.3, WriteTimeout("")), may_be_retried=True)
    assert broken(lost, retried, tombstones_s=[4.4, 4.5]) == []
    assert broken(lost, retried, tombstones_s=[4.2, 4.5]) == ["I38"]


@pytest.mark.parametrize(
    ("kind", "answer", "status", "stuck"),
    [
        (Kind.READ, FOUND, Status.ACTIVE, False),
        (Kind.CREATE, STORED, Status.ACTIVE, False),
        (Kind.CREATE, IdempotencyKeyDeleted(), Status.DELETED, False),
        (Kind.CREATE, IdempotencyKeyDeleted(), None, True),
        (Kind.CREATE, IdempotencyKeyReused(), Status.ACTIVE, True),
        (Kind.TAKE, FOUND, Status.DELETED, False),
        (Kind.TAKE, DocumentDeleted(), Status.DELETED, False),
        (Kind.TAKE, ABSENT, None, False),
        (Kind.TAKE, DocumentDeleted(), Status.ACTIVE, True),
        (Kind.TAKE, ABSENT, Status.ACTIVE, True),
        (Kind.TAKE, Unavailable(""), Status.ACTIVE, True),
    ],
)
def test_probe_may_fail_only_if_its_document_has_ended(kind, answer, status, stuck):
    assert is_stuck(request(kind, 0, answer), [status] * 3 if status else []) == stuck


LIVE = encode(ID, Record(MINE))
DELETED = encode(ID, Record(MINE, Tombstone(2, 3)))
ERASED = encode(ID, Record(tombstone=Tombstone(2, 3, erased=True)))
CONFLICT = IdempotencyConflict(ID, 1, 1, b"k" * 8, 2, b"l" * 8)
#: For each kind of row that holds a record: its key, and the bytes that precede the record.
COPIES = {
    "record": (keys.record_key(ID), b""),
    "hint": (keys.hint_key("a2", ID), encode_hint(1, b"")),
    "outbox": (keys.outbox_key(1), ENTRY_ROW.pack(1, 1, ID)),
    "quarantine": (keys.quarantine_key(ID), _QUARANTINE_ROW_HEADER.pack(1, 0)),
}
#: A key, a value with content, and a value without it.
DROPS = {
    **{name: (key, head + LIVE, head + ERASED) for name, (key, head) in COPIES.items()},
    "corrupt record": (keys.record_key(ID), LIVE[:-1], ERASED),
    "vote": (keys.key_vote_key(ID), encode_first_vote(1, LIVE), None),
    "vote of format 5": (keys.idempotency_vote_key(ID), b"f" * 16, None),
    "conflict": (
        keys.idempotency_conflict_key(0),
        _encode_conflict_row(0, CONFLICT),
        _encode_conflict_row(0, without_fingerprints(CONFLICT)),
    ),
}


def marks_of(key):
    starts = [key[:1]]
    if key.startswith(keys.RECORD_PREFIX):
        starts = [key[:2] + b"\0", OLD_DIGESTS]
    return {keys.PENDING_ERASURE_PREFIX + start: bytes(8) for start in starts}


def unmarked(before, changes):
    disk = SimDisk("a1", lambda *_: None)
    disk.apply(before)
    return unmarked_drops(disk, changes, 16)


@pytest.mark.parametrize(("key", "content", "without"), DROPS.values(), ids=DROPS)
def test_detects_dropped_content_unless_its_range_is_marked_after_the_commit(key, content, without):
    marks = marks_of(key)
    for after in (without, None):
        assert unmarked({key: content}, {key: after}) == [key]
        assert unmarked({key: content}, {key: after} | marks) == []
        assert unmarked({key: content} | marks, {key: after}) == []
        for cleared in marks:
            assert unmarked({key: content} | marks, {key: after, cleared: None}) == [key]


def test_mark_of_another_range_of_records_does_not_count():
    key = keys.record_key(ID)
    assert unmarked({key: LIVE}, {key: None} | marks_of(keys.record_key(b"\xff" * 16))) == [key]


@pytest.mark.parametrize(("key", "head"), COPIES.values(), ids=COPIES)
def test_commit_that_drops_no_content_needs_no_mark(key, head):
    assert unmarked({key: head + LIVE}, {key: head + DELETED}) == []
    assert unmarked({key: head + ERASED}, {key: None}) == []
