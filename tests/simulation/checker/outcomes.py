"""Checks that rejections are true. These checks also hold for keys that are reused.

Rules
-----
I37  A create that was rejected as "not applied" is never read, unless another request sent the same
     content.
I38  Nobody loses to their own request. A create is rejected for its key only if another request has
     used the key, and a rejected delete or take has stored no tombstone.
"""

from math import inf

from docservice.outcomes import FoundDocument
from tests.simulation.checker.history import Kind, Violation


def judge_outcomes(operations, evidence):
    """Return the untrue rejections among all operations on one document."""
    creates = [op for op in operations if op.kind is Kind.CREATE]
    yield from _rejected_creates(creates, operations, evidence)
    for op in creates:
        if op.lost_its_key and not any(_may_have_used_key(other, op) for other in operations):
            yield Violation.of("I38", "nobody else had used the key", op)
    deletes = [op for op in operations if op.kind in (Kind.DELETE, Kind.TAKE)]
    # Nodes that get an erasure order late date their tombstones themselves.
    for op in () if any(op.is_implied for op in deletes) else deletes:
        if _has_no_effect(op) and _has_own_tombstone(op, deletes, evidence.tombstones_s):
            yield Violation.of("I38", "rejected, but the tombstone is its own", op)


def _rejected_creates(creates, operations, evidence):
    first_reads = {}
    for op in operations:
        if isinstance(op.answer, FoundDocument):
            first_reads.setdefault(op.answer.stored_document.content.decode(), op)
    for content, read in first_reads.items():
        sent = [op for op in creates if op.content == content and op.invoked_s <= read.answered_s]
        is_weak = any(may_lose_late(op, evidence.bounds) for op in sent)
        is_rejected = sent and all(op.refused for op in sent)
        if is_rejected and not evidence.exempt(read.document_id, weak_loser=is_weak):
            # Of several attempts, one that lost its key is the most likely to have been stored.
            rejected = max(sent, key=lambda op: op.lost_its_key)
            yield Violation.of("I37", f"{read}, although it was rejected", rejected)


def may_lose_late(create, bounds):
    """Whether a create may learn of the key's winner only after its own body is readable."""
    return create.lost_its_key and create.options.quorum <= bounds.copies // 2


def _may_have_used_key(other, create):
    """Whether another request may have left a vote, a document or a tombstone for a create."""
    is_other_write = other is not create and other.kind is not Kind.READ
    return is_other_write and other.invoked_s <= create.answered_s


def _has_no_effect(removal):
    """Whether a delete or take is known to have stored nothing.

    A take may erase a document, and withhold it because its session has seen it expire. I41 checks
    that such a take erases no live document.
    """
    return removal.refused and not (
        removal.kind is Kind.TAKE and removal.by_key and removal.session
    )


def _has_own_tombstone(rejected, deletes, tombstones_s):
    """Whether a tombstone appeared during a request, and the other requests can't explain it."""
    # A test may have cleared the history of the key's previous document.
    since_s, every_s = deletes[0].invoked_s, tombstones_s.get(rejected.document_id, {}).values()
    stored_s = [at_s for at_s in every_s if at_s >= since_s]
    # Each attempt of a retried delete dates its own tombstone.
    sources = [
        (op.invoked_s, inf if op.may_be_retried else 1) for op in deletes if not _has_no_effect(op)
    ]
    return any(
        sum(earlier_s <= at_s for earlier_s in stored_s)
        > sum(count for invoked_s, count in sources if invoked_s <= at_s)
        for at_s in stored_s
        if rejected.invoked_s <= at_s <= rejected.answered_s
    )
