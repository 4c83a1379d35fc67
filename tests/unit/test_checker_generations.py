"""Each rule for reused keys, on made-up histories that just break it and just keep it."""

import hashlib
from math import inf
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from docservice.outcomes import CreateSuccess, DocumentDeleted, FoundDocument
from kvnode.errors import IdempotencyKeyDeleted, IdempotencyKeyReused, WriteTimeout
from kvnode.model import record
from kvnode.model.record import Create, Record, Tombstone
from kvnode.store import ReadOptions, ReadResult, WriteOptions, WriteResult
from scripts.exemptions import Exemptions
from tests.simulation.checker import generations
from tests.simulation.checker.generations import judge_converged_generations, judge_generations
from tests.simulation.checker.history import Kind, Operation
from tests.simulation.invariants import BOUNDS

ID = bytes(16)
UNKNOWN, IN_USE, DELETED = WriteTimeout(""), IdempotencyKeyReused(), IdempotencyKeyDeleted()


def ms(at_s):
    return BOUNDS.start_ms + 1000 * at_s


def document(content, at_s, generation=0, ttl_s=None):
    checksum, expires_at_ms = hashlib.sha256(content).digest(), ttl_s and ms(at_s + ttl_s)
    return Create(content, ms(at_s), expires_at_ms or 0, checksum, generation=generation)


def tombstone(create, at_s, *, erased=False):
    return Tombstone(ms(at_s), ms(at_s + 100), erased).naming(Record(create))


def request(kind, at_s, answer, stores=None, *, via="a1", quorum=2, **fields):
    """Return an operation that lasts for half a second, and what it stores meanwhile."""
    options = (ReadOptions if kind is Kind.READ else WriteOptions)(quorum, sloppy=False)
    sent = Operation(1, kind, via, options, at_s, at_s + 2, ID, by_key=True, **fields)
    return replace(sent, answered_s=at_s + 0.5, answer=answer), stores


def put(create, answer=None, **how):
    at_s, content = (create.created_at_ms - BOUNDS.start_ms) / 1000, create.content.decode()
    answer = answer or CreateSuccess(ID, create, WriteResult(Record(create), 2, 2, 3, 0), False)
    stores = None if answer in (IN_USE, DELETED) else create
    return request(Kind.CREATE, at_s, answer, stores, content=content, **how)


def read(at_s, create=None, **how):
    found = create and FoundDocument(create, ReadResult(Record(create), 2, 2, 3))
    return request(Kind.READ, at_s, found or DocumentDeleted(), **how)


def delete(at_s, create, answer=None, *, erases=False, **how):
    stone = tombstone(create, at_s, erased=erases)
    answer = answer or WriteResult(Record(tombstone=stone), 2, 2, 3, 0)
    return request(Kind.DELETE, at_s, answer, stone, erases=erases, **how)


def on_disk(at_s, stored):
    """Return a create or a tombstone that appears during no request."""
    return request(Kind.READ, at_s, UNKNOWN, stored)


def evidence_of(steps, *, reuses=True, purged=None, wrong_clocks=()):
    regions = {"a1": "a", "b1": "b"}
    return SimpleNamespace(
        bounds=replace(BOUNDS, reuses_deleted_keys=reuses, region_of=regions),
        stored_s={ID: {stores: op.invoked_s + 0.1 for op, stores in steps if stores}},
        purged_tombstones_s={ID: purged or {}},
        wrong_clocks=wrong_clocks,
        first_fault_s=100,
        level_s=inf,
        listed_conflicts=set(),
        exempt=Exemptions(),
        away_between=lambda *_: [],
        atlas=SimpleNamespace(destroyed_since=lambda *_: 0, lost={}),
        is_misled=lambda *_: False,
    )


def broken(steps, **how):
    violations = judge_generations([op for op, _ in steps], evidence_of(steps, **how))
    return {violation.invariant for violation in violations}


X, BRIEF = document(b"x", 0), document(b"x", 0, ttl_s=2)
Y, Z = document(b"y", 10, 1), document(b"z", 20, 2)
REUSED = [put(X), delete(5, X), put(Y)]
CASES = {
    "a key that is reused": ([*REUSED, read(11, Y), delete(12, Y), read(13), put(Z)], None),
    "a key that expires": ([put(BRIEF), read(8), put(Y)], None),
    "an earlier delete hides the next value": ([*REUSED, read(11)], "I1"),
    "one replica hides it": ([*REUSED, read(11, quorum=1)], "I1"),
    "one replica hides it during a fault": ([*REUSED, read(101, quorum=1)], None),
    "a read in another region misses it": ([*REUSED, read(11, via="b1")], None),
    "a deleted value is read": ([put(X), delete(5, X), read(6, X)], "I3"),
    "a value is read after its successor": (
        [put(X), delete(5, X, UNKNOWN), put(Y), read(11, X)],
        "I3",
    ),
    "a weak read returns it": ([*REUSED, read(11, X, quorum=1)], None),
    "a delete names the previous value": ([*REUSED, delete(11, X), read(12, Y)], "I3"),
    "a live key is overwritten": ([put(X), put(Y)], "I9"),
    "an earlier unknown delete does not excuse that": (
        [put(X), delete(5, X, UNKNOWN), put(Y), put(Z)],
        "I9",
    ),
    "a generation has two winners": ([*REUSED, put(document(b"z", 10, 1))], "I9"),
    "regions conflict": ([*REUSED, put(document(b"z", 10, 1), via="b1")], None),
    "an expired value is read": ([put(BRIEF), read(8, BRIEF)], "I17"),
    "an expired key is blocked": ([put(BRIEF), put(Y, DELETED)], "I36"),
    "a deleted key is blocked": ([put(X), delete(5, X), put(Y, DELETED)], "I36"),
    "a put loses to a live value": ([put(X), put(Y, IN_USE)], None),
    "a put loses to a deleted value": ([put(X), delete(5, X), put(Y, IN_USE)], "I38"),
    "a put loses to itself": ([put(X, IN_USE), on_disk(0, X)], "I38"),
    "a put is stored twice": (
        [put(X, UNKNOWN), delete(5, X), on_disk(6, document(b"x", 6, 1))],
        "I40",
    ),
    "a finished delete removes the next value": ([*REUSED, on_disk(11, tombstone(Y, 5))], "I41"),
    "a conditional delete removes another value": ([*REUSED, delete(11, Y, if_match="x")], "I41"),
}


@pytest.mark.parametrize(("steps", "invariant"), CASES.values(), ids=CASES)
def test_history_breaks_exactly_its_rule(steps, invariant):
    assert broken(steps) == {invariant} - {None}


def test_only_a_delete_before_the_expiry_holds_a_key_that_is_not_reused():
    assert broken([put(BRIEF), delete(1, BRIEF), put(Y, DELETED)], reuses=False) == set()
    assert broken([put(BRIEF), delete(5, BRIEF), put(Y, DELETED)], reuses=False) == {"I36"}


@pytest.mark.parametrize(
    ("step", "invariants"), [(read(10), set()), (read(20), {"I1"}), (put(Y), {"I9"})]
)
def test_wrong_clock_hides_a_document_only_meanwhile_and_frees_no_key(step, invariants):
    lasting = put(document(b"x", 0, ttl_s=1000))
    assert broken([lasting, step], wrong_clocks=[("a1", 9, 12)]) == invariants


def test_no_read_returns_a_document_once_a_later_one_was_purged():
    steps = [*REUSED, delete(12, Y), read(200, X, quorum=1)]
    assert broken(steps, purged={tombstone(Y, 12): 150}) == {"I4"}


@pytest.mark.parametrize(
    ("steps", "held", "invariants"),
    [
        (REUSED, Record(Y), []),
        (REUSED, Record(X, tombstone(X, 5)), ["I1"]),
        ([put(X), delete(5, X)], Record(X), ["I4"]),
        ([put(X), delete(5, X, erases=True)], Record(X, tombstone(X, 5)), ["I35"]),
        ([put(BRIEF), delete(15, BRIEF, erases=True)], Record(BRIEF), ["I35"]),
        ([put(BRIEF), put(Y), delete(15, Y, erases=True)], Record(BRIEF), []),
    ],
)
def test_repaired_replicas_hold_the_last_document_and_no_earlier_one(steps, held, invariants):
    found = judge_converged_generations([op for op, _ in steps], [held], evidence_of(steps), 50)
    assert [violation.invariant for violation in found] == invariants


IN_B = put(document(b"b", 20), via="b1")
LOST_IN_B = read(40, via="b1")
VERDICTS = {
    "conflict": [put(X), IN_B, LOST_IN_B],
    "unseen_delete": [put(BRIEF), delete(1, BRIEF), IN_B, LOST_IN_B],
    "regional_reuse": [put(BRIEF), put(Y), delete(11, BRIEF, via="b1"), read(15, Y, via="b1")],
    # A first document that had expired explains nothing.
    None: [put(BRIEF), IN_B, LOST_IN_B],
}


@pytest.mark.parametrize(("verdict", "steps"), VERDICTS.items(), ids=map(str, VERDICTS))
def test_loss_between_regions_is_a_violation_unless_it_is_a_counted_exemption(verdict, steps):
    evidence = evidence_of(steps)
    found = [None for _ in judge_generations([op for op, _ in steps], evidence)]
    assert [*found, *evidence.exempt.counts] == [verdict]


def by_default(create):
    """Return a put that has reused its key without choosing a level."""
    operation, stores = put(create, reuses_everywhere=True)
    return replace(
        operation, options=replace(operation.options, quorum_in_each_region=True)
    ), stores


@pytest.mark.parametrize(
    ("steps", "invariants"),
    [
        ([put(BRIEF), by_default(document(b"y", 5, 1, ttl_s=1)), IN_B, LOST_IN_B], {"I1"}),
        ([IN_B, by_default(document(b"y", 25, 1)), LOST_IN_B], {"I1", "I9"}),
        ([put(BRIEF), by_default(Y), delete(11, BRIEF, via="b1"), read(15, Y, via="b1")], {"I3"}),
    ],
    ids=["an expired value wins", "a later value wins", "a delete is void"],
)
def test_reuse_at_the_default_level_has_no_exemption_between_regions(steps, invariants):
    assert broken(steps) == invariants


@pytest.mark.parametrize(("is_listed", "invariants"), [(True, []), (False, ["I42"])])
def test_discarded_rival_must_be_listed_as_a_conflict(is_listed, invariants):
    steps = [put(X), IN_B]
    evidence = evidence_of(steps)
    evidence.listed_conflicts = {(ID, ms(20))} if is_listed else set()
    found = judge_converged_generations([op for op, _ in steps], [Record(X)], evidence, 50)
    assert [violation.invariant for violation in found] == invariants


@pytest.mark.parametrize(
    ("span", "invariants"), [(("a1", 5, 7), set()), (("a1", 1, 3), {"I3"}), (("b1", 6, 7), {"I3"})]
)
def test_session_is_judged_unless_a_wrong_clock_has_handled_its_token(span, invariants):
    deleted = delete(5, X)
    steps = [put(X), deleted, read(6, X, quorum=1, heard_before=(deleted[0],))]
    assert broken(steps, wrong_clocks=[span]) == invariants


def test_checker_imports_only_data_types_from_the_merge_rules():
    imported = vars(generations).values()
    shared = {one for one in imported if getattr(one, "__module__", "") == record.__name__}
    assert shared == {Create, Tombstone}
