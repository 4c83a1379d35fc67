"""Checks the reported causes, and the results of repeated requests, from the clients' history.

These checks need a history that has every delete, take and erasure, as a random history does.

Rules
-----
I70  A reported cause has a request that explains it, and its time lies within that request. An
     expiry needs a TTL. A tombstone has a known cause, unless a take has found its home lost.
I71  A read at a majority that follows a winning take, and finds its generation, reports "taken".
I72  Once a take has won, a repeat of it is told so, and a repeat of the document's put gets its
     first result. The exception is a failure that invites a retry.
I73  A request is recognised as a repeat only if another one with its nonce may have taken effect.
"""

from math import inf

from docservice.outcomes import CreateSuccess, DocumentDeleted, TakeRepeated
from kvnode.errors import StoreError
from kvnode.model.endings import TRACES_MAX, Cause
from kvnode.topology.ids import is_derived_from_key
from tests.simulation.checker.history import Kind, NoAnswer, Violation


def judge_endings(operations, evidence):
    """Return the violations among all operations on one document."""
    reports = [op for op in operations if isinstance(op.answer, DocumentDeleted)]
    for op in reports:
        if not _is_explained(op, operations, evidence):
            yield Violation.of("I70", "nothing explains the cause or its time", op)
    for take in (op for op in operations if op.won):
        for op in reports:
            if _hides_take(op, take, evidence):
                yield Violation.of("I71", f"the cause hides {take}", op)
        yield from _unrecognised_repeats(take, operations, evidence)
    for op in operations:
        if op.first_result is not None and not _may_have_arrived_before(op, operations, evidence):
            yield Violation.of("I73", "no earlier arrival has taken effect", op)


def _may_have_arrived_before(repeat, operations, evidence):
    if not all(twin.refused for twin in repeat.twins_among(operations)):
        return True
    if not isinstance(repeat.first_result, CreateSuccess):
        return False
    # A server that forwards a put sends it to another owner if the first does not respond.
    stored_s = evidence.stored_s.get(repeat.document_id, {})
    return stored_s.get(repeat.first_result.stored_document, -inf) >= repeat.invoked_s


def _is_explained(report, operations, evidence):
    ending, record = report.answer.ending, report.answer.record
    earlier = [op for op in operations if not op.follows(report)]
    if ending.cause is Cause.UNKNOWN:
        may_have_lost_home = bool(evidence.away_between(0, report.answered_s)) and any(
            op.kind is Kind.TAKE for op in earlier
        )
        return record is None or record.tombstone is None or may_have_lost_home
    if ending.cause is Cause.EXPIRED:
        lives = [(op, op.ttl_s) for op in earlier if op.kind is Kind.CREATE and op.ttl_s]
    else:
        lives = [(op, 0) for op in earlier if _cause_of(op) is ending.cause]
    bounds = evidence.bounds
    ended_s = (ending.at_ms - bounds.start_ms) / 1000
    is_undated = _has_wrong_clock(evidence, 0, report)
    return any(
        is_undated
        or op.is_implied
        or op.invoked_s - bounds.clock_error_s
        <= ended_s - ttl_s
        <= _over_s(op, report) + bounds.clock_error_s
        for op, ttl_s in lives
    )


def _cause_of(op):
    if op.kind is Kind.TAKE:
        # A take may withhold a document that its session has seen expire.
        return Cause.TAKEN if op.may_delete or op.session is not None else None
    if op.kind is Kind.DELETE:
        return Cause.ERASED if op.erases else Cause.DELETED
    return None


def _over_s(op, report):
    """Return a time after which a request cannot have dated what ``report`` has seen."""
    is_certain = op.acknowledged and not op.may_be_retried
    return min(op.answered_s if is_certain else inf, report.answered_s)


def _has_wrong_clock(evidence, since_s, op):
    return any(
        from_s <= op.answered_s and since_s <= until_s
        for _, from_s, until_s in evidence.wrong_clocks
    )


def _must_meet(op, take, evidence):
    """Whether a request's majority has a replica that still has a winning take's tombstone."""
    bounds = evidence.bounds
    return (
        op.follows(take)
        and op.answered_s is not None
        and op.options.quorum > bounds.copies // 2
        and bounds.region_of.get(op.via) in take.regions(evidence)
        and op.answered_s < take.invoked_s + bounds.life_s - 2 * bounds.clock_error_s
        and not evidence.away_between(take.invoked_s, op.answered_s)
        and not evidence.atlas.destroyed_since(take.document_id, take.invoked_s)
        and not _has_wrong_clock(evidence, 0, op)
    )


def _hides_take(read, take, evidence):
    record, taken = read.answer.record, take.answer.stored_document
    return (
        read.kind is Kind.READ
        and record is not None
        and read.answer.ending.cause is not Cause.TAKEN
        and record.generation == taken.generation
        and record.created_at_ms in (0, taken.created_at_ms)
        and not (read.options.sloppy or read.options.quorum_in_each_region)
        and _must_meet(read, take, evidence)
    )


def _unrecognised_repeats(take, operations, evidence):
    taken = take.answer.stored_document
    puts = [op for op in operations if op.kind is Kind.CREATE and op.by_key]
    # Regions that number a key's generations separately can discard each other's documents.
    if len(set(evidence.bounds.region_of.values())) > 1 and not all(
        op.reuses_everywhere or op.options.quorum_in_each_region for op in puts
    ):
        return
    firsts = [
        op
        for op in puts
        if isinstance(op.answer, CreateSuccess) and op.answer.stored_document == taken
    ]
    for first in (*firsts, take):
        for repeat in first.twins_among(operations):
            if (
                _must_meet(repeat, take, evidence)
                and _count_traces_since(first, repeat, operations) <= TRACES_MAX
                and not _has_result_of(first, repeat)
                and not evidence.exempt(
                    repeat.document_id, cut_off_repeat=_is_answered_alone(repeat, evidence)
                )
            ):
                yield Violation.of("I72", f"not recognised as a repeat of {first}", repeat)


def _is_answered_alone(repeat, evidence):
    """Whether a cut-off node has reported a tombstone that no later document can follow."""
    is_deleted = isinstance(repeat.answer, DocumentDeleted)
    is_final = is_deleted and not is_derived_from_key(repeat.document_id)
    return is_final and repeat in evidence.started_cut_off


def _count_traces_since(first, repeat, operations):
    """Return how many traces may compete with that of a request's first arrival, with its own."""
    rivals = {
        op.nonce
        for op in operations
        if op.nonce
        and not (op.refused or op.follows(repeat) or (op.acknowledged and first.follows(op)))
    }
    # The put of a take's own document sorts beside it.
    return len(rivals) + 1


def _has_result_of(first, repeat):
    if isinstance(repeat.first_result, TakeRepeated):
        return True
    if repeat.first_result is not None:
        found, created = repeat.first_result.stored_document, first.answer.stored_document
        return (found.generation, found.created_at_ms) == (
            created.generation,
            created.created_at_ms,
        )
    answer = repeat.answer
    return isinstance(answer, NoAnswer) or (isinstance(answer, StoreError) and answer.retryable)
