"""Each rule for reused keys, on made-up histories that just break it and just keep it."""

import hashlib
from math import inf
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from docservice.operations.keys import UnchangedPutResult
from docservice.outcomes import CreateSuccess, DocumentDeleted, FoundDocument
from kvnode.errors import IdempotencyKeyDeleted, IdempotencyKeyReused, WriteTimeout
from kvnode.model import record
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Tombstone, merge
from kvnode.storage.keys import record_key
from kvnode.store import ReadOptions, ReadResult, WriteOptions, WriteResult
from kvnode.topology.rings import build_initial_rings
from scripts.exemptions import Exemptions
from tests.simulation.checker import generations
from tests.simulation.checker.generations import judge_converged_generations, judge_generations
from tests.simulation.checker.history import Kind, Operation
from tests.simulation.checker.holdings import Holdings
from tests.simulation.cluster import settings_of
from tests.simulation.invariants import BOUNDS, DiskWatch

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


def replicas_of(region):
    return [f"{region}{number}" for number in (1, 2, 3)]


def holdings_of(steps, reached, purged):
    """Each part reaches all replicas of its request's region, or as many as ``reached`` says."""
    changes = [(op.invoked_s + 0.1, op.via[0], part) for op, part in steps if part]
    changes += [(at_s, region, None) for at_s in purged.values() for region in "ab"]
    holdings = Holdings()
    for at_s, region, part in sorted(changes, key=lambda change: change[0]):
        for name in replicas_of(region)[: reached.get(part)]:
            new = part and (Record(part) if isinstance(part, Create) else Record(tombstone=part))
            _, old = holdings.at(ID, name, inf)
            holdings.note(ID, name, at_s, merge(old, new) if old and new else new)
    return holdings


def evidence_of(
    steps,
    *,
    reuses=True,
    purged=None,
    wrong_clocks=(),
    faults_s=(100,),
    reached=None,
    cut_off=(),
    unread_s=(),
    is_quarantined=False,
):
    """Return what the simulation would know. The machines in ``cut_off`` reach no majority."""
    regions = {"a1": "a", "b1": "b"}
    return SimpleNamespace(
        bounds=replace(
            BOUNDS, reuses_deleted_keys=reuses, region_of=regions, expired_content_s=1000
        ),
        stored_s={ID: {stores: op.invoked_s + 0.1 for op, stores in steps if stores}},
        purged_tombstones_s={ID: purged or {}},
        wrong_clocks=wrong_clocks,
        faults_s=faults_s,
        started_cut_off={op for op, _ in steps if op.via in cut_off},
        unread_erasures={(ID, ms(at_s)) for at_s in unread_s},
        quarantined_ids={ID} if is_quarantined else set(),
        holdings=holdings_of(steps, reached or {}, purged or {}),
        replica_sets=lambda _, region, *__: [replicas_of(region)],
        level_s=inf,
        listed_conflicts=set(),
        exempt=Exemptions(),
        away_between=lambda *_: [],
        skipped_between=lambda *_: [],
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


def test_delete_at_the_time_of_its_documents_creation_holds_the_key():
    """Its tombstone looks like that of an unused key, and most replicas have the expired value."""
    steps = [put(BRIEF), put(Y), delete(10, Y), put(Z, DELETED)]
    assert broken(steps, reuses=False, reached={Y: 1, tombstone(Y, 10): 1}) == set()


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
    "distant_delete": [
        put(BRIEF),
        delete(1, BRIEF),
        (replace(IN_B[0], by_key=False), IN_B[1]),
        LOST_IN_B,
    ],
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


def verdicts(steps, held=None, now_s=50, **how):
    """Return the broken invariants, and the exemptions that were granted."""
    evidence, operations = evidence_of(steps, **how), [op for op, _ in steps]
    found = list(judge_generations(operations, evidence))
    if held:
        found += judge_converged_generations(operations, [held], evidence, now_s)
    return {violation.invariant for violation in found} | set(evidence.exempt.counts)


def sent_at(at_s, step):
    return replace(step[0], invoked_s=at_s, answered_s=at_s + 0.5), step[1]


@pytest.mark.parametrize(("is_default_level", "verdict"), [(True, set()), (False, {"I3"})])
def test_put_of_equal_content_misses_another_regions_delete_by_default(is_default_level, verdict):
    everywhere = WriteOptions(2, sloppy=False, quorum_in_each_region=True)
    first, stored = put(Y)
    first = replace(first, options=everywhere)
    repeat = replace(first, via="b1", answer=UnchangedPutResult(ID, Y))
    repeat.reuses_everywhere = is_default_level
    steps = [put(X), delete(5, X), (first, stored), delete(12, Y), sent_at(13, (repeat, None))]
    assert verdicts(steps) == verdict


def test_purged_value_that_was_dated_ahead_is_no_successor_of_the_keys_next_value():
    ahead, next_value = document(b"y", 18_000, 1), document(b"z", 200)
    steps = [put(X), delete(5, X), sent_at(10, put(ahead)), delete(15, ahead)]
    purged = {tombstone(X, 5): 150, tombstone(ahead, 15): 150}
    assert "I3" not in verdicts([*steps, put(next_value), read(210, next_value)], purged=purged)


@pytest.mark.parametrize("dated_s", [0, 18_000])
@pytest.mark.parametrize(("read_s", "verdict"), [(11, {"I1"}), (1000, {"I1"}), (1011, set())])
def test_value_lives_for_its_ttl_whatever_the_date_of_its_predecessor(dated_s, read_s, verdict):
    first = document(b"x", dated_s)
    second = replace(document(b"y", 10, 1, 1000), created_at_ms=max(ms(10), ms(dated_s) + 1))
    steps = [sent_at(0, put(first)), delete(5, first), sent_at(10, put(second, ttl_s=1000))]
    assert verdicts([*steps, read(read_s)]) == verdict


@pytest.mark.parametrize(("read_s", "verdict"), [(20, {"I1"}), (31, set())])
def test_ttl_of_a_value_that_is_dated_ahead_counts_from_its_request(read_s, verdict):
    misdated = sent_at(0, put(document(b"x", 18_000, ttl_s=30), ttl_s=30))
    assert verdicts([misdated, read(read_s)]) == verdict


@pytest.mark.parametrize("is_merged", [False, True])
@pytest.mark.parametrize(
    "how",
    [{}, {"faults_s": ()}, {"cut_off": ["a1"]}, {"faults_s": [500.2]}],
    ids=["long after a fault", "without a fault", "cut off", "a fault starts meanwhile"],
)
def test_delete_never_blocks_an_expired_key(is_merged, how):
    blind = Tombstone(ms(500), ms(600)).naming(None)
    stone = replace(blind, created_at_ms=BRIEF.created_at_ms) if is_merged else blind
    op, _ = request(Kind.DELETE, 500, WriteResult(Record(tombstone=stone), 3, 3, 3, 0), quorum=3)
    steps = [put(BRIEF), (replace(op, by_key=False), stone), put(document(b"y", 505, 1), DELETED)]
    assert verdicts(steps, reuses=False, **how) == {"I36"}


@pytest.mark.parametrize(
    ("before", "how", "verdict"),
    [
        ([], {"cut_off": ["a1"]}, {"I1"}),
        ([put(BRIEF)], {"cut_off": ["a1"]}, {"I1"}),
        ([], {}, set()),
        ([], {"cut_off": ["a1"], "faults_s": [50.2]}, set()),
        ([put(document(b"x", 0, ttl_s=55))], {"cut_off": ["a1"]}, set()),
    ],
    ids=["unused", "expired", "a majority", "a fault ends meanwhile", "a live document"],
)
def test_failed_delete_explains_a_later_loss_only_if_it_may_have_read_enough(before, how, verdict):
    """The delete gets 504, and its tombstone stays on one replica until after the put."""
    stone = Tombstone(ms(50), ms(150)).naming(None)
    steps = [*before, request(Kind.DELETE, 50, UNKNOWN, stone), put(document(b"later", 70))]
    assert verdicts(steps, Record(tombstone=stone), 80, reached={stone: 1}, **how) == verdict


@pytest.mark.parametrize(("purged_s", "verdict"), [(115, {"I1"}), (125, {"unseen_delete"})])
def test_delete_explains_no_loss_once_any_form_of_its_tombstone_was_purged(purged_s, verdict):
    """A stale hint expires, and its tombstone renews the purged one on a single replica."""
    second = document(b"y", 10, 1, ttl_s=40)
    deleted = delete(12, second, quorum=1)
    erased = replace(deleted[1], erased=True)
    renewed = tombstone(second, 50, erased=True)
    steps = [put(BRIEF), put(second), deleted, on_disk(51, erased), on_disk(52, renewed)]
    steps.append(put(document(b"z", 120)))
    how = {"purged": {erased: purged_s}, "reached": dict.fromkeys([deleted[1], erased, renewed], 1)}
    assert verdicts(steps, Record(tombstone=renewed), 130, **how) == verdict


@pytest.mark.parametrize(
    ("spans", "verdict"),
    [([("a1", 19, 21)], "wrong_clock"), ([("a1", 9, 11)], "I36"), ([("b1", 19, 21)], "I36")],
)
def test_only_the_clock_that_dated_a_delete_can_block_an_expired_key(spans, verdict):
    steps = [put(BRIEF), delete(20, BRIEF), put(document(b"y", 90, 1), DELETED)]
    assert verdicts(steps, reuses=False, wrong_clocks=spans) == {verdict}


@pytest.mark.parametrize(
    ("answer", "replicas", "is_quarantined", "verdict"),
    [
        (UNKNOWN, 0, True, set()),
        (UNKNOWN, 0, False, {"I9"}),
        (UNKNOWN, 1, True, {"I9"}),
        (None, 0, True, {"I9"}),
    ],
)
def test_only_a_failed_put_that_was_only_quarantined_leaves_its_key_free(
    answer, replicas, is_quarantined, verdict
):
    steps = [put(X, answer), put(document(b"y", 90))]
    assert broken(steps, reached={X: replicas}, is_quarantined=is_quarantined) == verdict


@pytest.mark.parametrize(("unread_s", "verdict"), [(20, "unread_erasure"), (10, "I36")])
def test_only_an_erasure_that_could_not_read_can_block_an_expired_key(unread_s, verdict):
    steps = [put(BRIEF), delete(20, BRIEF, erases=True), put(document(b"y", 90, 1), DELETED)]
    assert verdicts(steps, reuses=False, unread_s=[unread_s]) == {verdict}


@pytest.mark.parametrize(
    ("faults_s", "replicas", "quorum", "verdict"),
    [
        ((), 3, 2, "I1"),
        ((), 1, 2, "I1"),
        ([0.8], 2, 2, "I1"),
        ([0.8], 1, 2, "unseen_delete"),
        ([0.8], 3, 1, "I1"),
        ([0.8], 2, 1, "unseen_delete"),
    ],
)
def test_put_is_lost_to_an_earlier_delete_only_if_it_could_miss_it(
    faults_s, replicas, quorum, verdict
):
    stone = Tombstone(ms(1), ms(101)).deleting(Record(BRIEF))
    deleted, _ = delete(1, BRIEF, quorum=1)
    steps = [put(BRIEF), (deleted, stone), put(document(b"z", 30), quorum=quorum)]
    how = {"faults_s": faults_s, "reached": {stone: replicas}}
    assert verdicts(steps, Record(BRIEF, stone), **how) == {verdict}


@pytest.mark.parametrize(("replicas", "verdict"), [(3, "I1"), (2, "I1"), (1, "weak_write")])
def test_weak_value_can_be_replaced_only_until_a_majority_has_it(replicas, verdict):
    steps = [put(X, quorum=1), read(5, X, quorum=3), put(Y), read(11, Y)]
    assert verdicts(steps, Record(Y), reached={X: replicas}) == {verdict}


@pytest.mark.parametrize(("replicas", "verdict"), [(3, "I1"), (2, "weak_write")])
def test_weak_put_loses_to_an_earlier_put_only_if_some_replica_lacks_it(replicas, verdict):
    steps = [put(BRIEF), put(Y), put(document(b"z", 30), quorum=1)]
    assert verdicts(steps, Record(Y), reached={Y: replicas}) == {verdict}


def test_purged_generation_excuses_no_loss_of_a_weak_value():
    steps = [*REUSED, delete(12, Y), put(document(b"z", 200), quorum=1)]
    purged = {tombstone(X, 5): 150, tombstone(Y, 12): 150}
    assert verdicts(steps, Record(tombstone=Tombstone(1, 2)), 300, purged=purged) == {"I1"}


@pytest.mark.parametrize(
    ("faults_s", "now_s", "verdict"),
    [((), 1000, set()), ((), 1010, {"I35"}), ([100], 1010, set()), ([100], 10**6, {"I35"})],
)
def test_expired_generation_outlasts_an_erasure_only_until_its_deadline(faults_s, now_s, verdict):
    steps = [put(BRIEF), put(Y), delete(15, Y, erases=True)]
    assert verdicts(steps, Record(BRIEF), now_s, faults_s=faults_s) == verdict


@pytest.mark.parametrize("winner", [X, BRIEF], ids=["live", "expired"])
def test_delete_of_a_conflicts_loser_is_delivered_only_with_its_tombstone(winner):
    settings, loser, stone = settings_of(), document(b"l", 1), Tombstone(ms(5), ms(105))
    disk = SimpleNamespace(name="a1", values={record_key(ID): encode(ID, Record(winner))})
    rings, clocks = build_initial_rings(settings), {"a1": lambda: ms(6)}
    watch = DiskWatch(rings, {"a1": "a"}, settings, {"a1": disk}, clocks, lambda: 6)
    watch._displaced_by[loser] = Record(winner)
    assert watch._may_lack("a1", ID, Record(loser))
    assert not watch._may_lack("a1", ID, Record(loser, stone))
    disk.values[record_key(ID)] = encode(ID, Record(winner, stone))
    assert watch._may_lack("a1", ID, Record(loser, stone))


def test_checker_imports_only_data_types_from_the_merge_rules():
    imported = vars(generations).values()
    shared = {one for one in imported if getattr(one, "__module__", "") == record.__name__}
    assert shared == {Create, Tombstone}
