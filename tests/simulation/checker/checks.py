"""Checks a history for results that no client may see, whatever the faults.

The invariants have the numbers of the design, and N is the number of copies. w is the number of
replicas that had a write when it was acknowledged, without hints; r is the number of owners that
answered a read.

Rules
-----
I1   An acknowledged create is never absent for a read with w + r > N, and never deleted by itself.
I2   A 404 needs "absent" from a majority of the owners, and from at least R. None of them had the
     document on disk.
I3   An acknowledged delete is never undone for a strict read with w + r > N. A safe read counts as
     a strict one of a majority, after a delete at a majority in its region.
I33  A deletion that a strict read with R has reported is not undone for one with R + r > N.
I8   All reads of an id give the same bytes.
I4   A document that has begun to be purged is never read again, anywhere.
I9   Of a key's bodies at most one is ever acknowledged, in the strong mode (W > N / 2).
I10  A create under the key of a deleted document, with w + w' > N, is refused until the purge.
I11  What is read was created under that id, before.
I17  No expired document is read, and none is gone before it expires. Clocks may be wrong.
I12  A create that was refused leaves no content on any disk, a refused delete no tombstone.
I34  At most one take returns a document. A take that won counts as a delete at a quorum in each
     region, and every take as a read there. For a document with a home, that is only the home.
     Declaring a region gone excuses no second winner of such a document.
I13, I14  What sessions promise: ``sessions``.
I37, I38  Rejections are true: ``outcomes``.
I70 to I73  Causes are true, and repeats are recognised: ``endings``.
I80  Nothing starts to erase after its client's deadline: ``waits``.
I90 to I93  What secrets promise: ``secrets``.
I27  A machine that runs undisturbed answers by the deadline, whatever happens to the others.

And once every fault is over and all replicas were repaired:

I1   What was acknowledged or read, and never deleted, is on every owner's disk.
I4   What was acknowledged or read as deleted is deleted there, or purged.
I35  What was taken, or erased by an acknowledged delete, has no content in any owner's record.
I22  A disk that was wiped, or put back to an old copy, has been fenced (``invariants``).
I49  Every row with content is sealed, and has its key (``convergence``, ``invariants``).

Requests by key (``Operation.by_key``) reuse keys, so one id has a series of documents. From the
first such request on, ``generations`` replaces the rules above that assume a single document.

``scripts.exemptions`` has all exceptions, such as that for copies that a fault has destroyed.

With several regions, all this holds within each region, and between regions for requests that asked
for a quorum in each. For all other requests, regions only promise that nothing acknowledged is
lost, and I20 says from when on it is everywhere (``invariants`` of the simulation).

The copies of a region that an operator declared gone count as destroyed, and a quorum in each
region does not include it until it is rebuilt. Its machines may return documents that others have
purged until they learn that it was declared gone.

"Absent" counts only from owners, so it needs no strictness. "Found" counts from nodes with hints
too.
"""

from collections.abc import Mapping
from itertools import combinations
from math import inf

import msgspec

from docservice.outcomes import CreateSuccess, DocumentDeleted, DocumentNotFound, FoundDocument
from kvnode.errors import IdempotencyKeyDeleted, StoreError
from kvnode.model.record import Record, VersionSeenByClient
from kvnode.store import WriteResult
from tests.simulation.checker.endings import judge_endings
from tests.simulation.checker.generations import judge_converged_generations, judge_generations
from tests.simulation.checker.history import Kind, NoAnswer, Refused, Violation
from tests.simulation.checker.outcomes import judge_outcomes, may_lose_late


def judge(history, evidence):
    """Return all invariant violations in a finished history."""
    for operation in history:
        yield from judge_deadline(operation, evidence.bounds)
    origins = _origins(history)
    yield from _refusals_without_effect(origins, history, evidence)
    yield from judge_sessions(_before_reuse(history), evidence)
    for document_id, every in _by_document(history).items():
        yield from judge_outcomes(every, evidence)
        if evidence.has_complete_history:
            yield from judge_endings(every, evidence)
        if _has_generations(every):
            yield from judge_generations(every, evidence)
        for what in _contents(every, origins, evidence):
            yield Violation(*what, document_id)
        operations = _before_reuse(every)
        for what in _document(operations, evidence):
            yield Violation(*what, document_id)
        for what in _expiry(operations, evidence):
            yield Violation(*what, document_id)
        for what in _guesses(document_id, operations, evidence):
            yield Violation(*what, document_id)
        for what in _resurrections(document_id, operations, evidence):
            yield Violation(*what, document_id)


def judge_converged(history, stored, evidence, now_s):
    """Return the violations that remain after all faults have ended and all replicas are repaired.

    Args:
        stored: What each owner of a document has on disk, or would have if the owners had not
            agreed to purge it.
        now_s: Virtual time.
    """
    for document_id, every in _by_document(history).items():
        if _has_generations(every):
            yield from judge_converged_generations(every, stored(document_id), evidence, now_s)
    for found in _converged_documents(history, stored, evidence, now_s):
        if not _is_destroyed(found.document_id, evidence):
            yield found


def _is_destroyed(document_id, evidence, *, too_many=False):
    """Grant the exemption for a document that has lost its last copy, or too many copies."""
    is_lost = document_id in evidence.atlas.lost
    return evidence.exempt(document_id, destroyed_copies=is_lost or too_many)


def _converged_documents(history, stored, evidence, now_s):
    deleted = {op.document_id for op in history if op.may_delete}
    for op in _before_reuse(history):
        if op.document_id is None:
            continue
        held = stored(op.document_id)
        expired = now_s >= expired_s(op.document_id, evidence)[0]
        purged_s = evidence.purged_s.get(op.document_id, inf)
        lasts = op.document_id not in deleted and now_s < expired_s(op.document_id, evidence)[0]
        lost = any(record is None or record.create is None for record in held)
        live = any(
            purged_s == inf
            if record is None
            else record.tombstone is None
            and not created_after(record.create, purged_s, evidence.bounds)
            for record in held
        )
        if isinstance(op.answer, CreateSuccess | FoundDocument) and lasts and lost:
            yield Violation("I1", f"lost: {op}", op.document_id)
        gone = op.won or isinstance(op.answer, WriteResult | DocumentDeleted)
        gone = gone and op.document_id in deleted
        # Deleting an id that can't exist stores no tombstone.
        is_made_up = isinstance(op.answer, WriteResult) and not op.answer.acked
        if gone and live and not (expired or is_made_up or _only_seemed_expired(op, evidence)):
            yield Violation("I4", f"not deleted everywhere: {op}", op.document_id)
        has_content = any(record is not None and record.create is not None for record in held)
        if op.erases and op.acknowledged and has_content and not is_made_up and purged_s == inf:
            yield Violation("I35", f"not erased everywhere: {op}", op.document_id)


def _only_seemed_expired(op, evidence):
    """Whether a wrong clock, and no tombstone, explains the response "deleted"."""
    if not isinstance(op.answer, DocumentDeleted):
        return False
    record = op.answer.record
    return not (record and record.tombstone) and _misjudges_expiry(op, evidence)


def _by_document(history):
    documents = {}
    for operation in history:
        if operation.document_id is not None:
            documents.setdefault(operation.document_id, []).append(operation)
    return documents


def _has_generations(operations):
    """Whether a key may have been reused."""
    return any(op.by_key for op in operations)


def _before_reuse(history):
    """Return the operations that came before the first request by key for their document."""
    reused, operations = set(), []
    for op in history:
        if op.by_key:
            reused.add(op.document_id)
        elif op.document_id not in reused:
            operations.append(op)
    return operations


def _document(operations, evidence):
    creates = [op for op in operations if op.kind is Kind.CREATE]
    deletes = [op for op in operations if op.may_delete]
    found = [op for op in operations if isinstance(op.answer, FoundDocument)]
    yield from _absences(creates, deletes, operations, evidence)
    yield from _deletes(deletes, creates, found, evidence)
    yield from _reported_deletions(operations, found, evidence)
    yield from _bodies(creates, found, evidence)


def _contents(operations, origins, evidence):
    yield from _takes([op for op in operations if op.won], evidence)
    for op in operations:
        if not isinstance(op.answer, FoundDocument):
            continue
        content = op.answer.stored_document.content.decode()
        tried = [
            origin
            for origin in origins.get(content, [])
            if origin.document_id == op.document_id and not origin.follows(op)
        ]
        if not tried:
            yield "I11", f"nobody had created {content!r}: {op}"


def _takes(winners, evidence):
    for one, other in combinations(winners, 2):
        document_id, bounds = one.document_id, evidence.bounds
        purged_s = evidence.purged_s.get(document_id, inf)
        # After a purge, the key may have a new document.
        lives = {created_after(op.answer.stored_document, purged_s, bounds) for op in (one, other)}
        generations = {op.answer.stored_document.generation for op in (one, other)}
        may_be_reused = True in lives or one.by_key or other.by_key or len(generations) > 1
        is_reused = may_be_reused and one.answer.stored_document != other.answer.stored_document
        destroyed = evidence.atlas.destroyed_since(document_id, one.invoked_s)
        too_many = destroyed > bounds.copies // 2
        if one.homes and one.answer.stored_document == other.answer.stored_document:
            is_excused = evidence.exempt(
                document_id, destroyed_copies=_has_home_lost_its_disks(one, other, evidence)
            )
        elif one.homes and other.homes and one.homes.isdisjoint(other.homes):
            # These are two rivals for one key, and each has its own taker.
            is_excused = one.answer.stored_document.content != other.answer.stored_document.content
        else:
            is_excused = is_reused or _is_destroyed(document_id, evidence, too_many=too_many)
        if not is_excused:
            yield "I34", f"two winners: {one}; {other}"


def _has_home_lost_its_disks(first, second, evidence):
    """Whether most copies in a home were destroyed between two takes, without ``region gone``."""
    (home,), bounds = first.homes, evidence.bounds
    machines = [name for name, region in bounds.region_of.items() if region == home]
    destroyed = evidence.atlas.destroyed_since(first.document_id, first.invoked_s, machines)
    was_gone = home in evidence.away_between(first.invoked_s, second.invoked_s)
    return destroyed > bounds.copies // 2 and not was_gone


def _absences(creates, deletes, operations, evidence):
    acknowledged = [op for op in creates if op.acknowledged]
    for op in operations:
        assert op.document_id is not None
        purged_s = evidence.purged_s.get(op.document_id, inf)
        over = op.answered_s is None or op.answered_s >= min(
            purged_s, expired_s(op.document_id, evidence)[0]
        )
        if over:
            continue
        if isinstance(op.answer, DocumentNotFound):
            for create in _that_meet(acknowledged, op, evidence):
                if _must_see(op, op.heard(op.answer.acked), create, evidence):
                    yield "I1", f"absent: {op}, after {create}"
        gone = isinstance(op.answer, DocumentDeleted | IdempotencyKeyDeleted)
        if gone and all(one.follows(op) for one in deletes) and not _misjudges_expiry(op, evidence):
            yield "I1", f"nobody had deleted it: {op}"


def _misjudges_expiry(op, evidence):
    """Grant the exemption if a wrong clock has judged a TTL, for a request or for its session."""
    judged = [op, *(before for before in op.heard_before if before.document_id == op.document_id)]
    is_wrong = any(one.meets_wrong_clock(evidence.wrong_clocks) for one in judged)
    has_ttl = op.document_id in evidence.expires_ms
    return evidence.exempt(op.document_id, wrong_clock=is_wrong and has_ttl)


def _expiry(operations, evidence):
    for op in operations:
        if (
            isinstance(op.answer, FoundDocument)
            and op.invoked_s > expired_s(op.document_id, evidence)[1]
            and not _misjudges_expiry(op, evidence)
        ):
            yield "I17", f"read after its time had passed: {op}"


def _must_see(op, heard, write, evidence):
    """Whether ``heard`` replicas that responded to an operation include one that has a write."""
    if not op.follows(write):
        return False
    spare = write.counted + heard - evidence.bounds.copies
    destroyed = evidence.atlas.destroyed_since(write.document_id, write.invoked_s)
    if write.answered_s <= evidence.level_s <= op.invoked_s:
        spare, destroyed = heard, 0
    return spare > 0 and not _is_destroyed(op.document_id, evidence, too_many=destroyed >= spare)


def _guesses(document_id, operations, evidence):
    copies = evidence.bounds.copies
    for op in operations:
        if isinstance(op.answer, DocumentNotFound) and not op.is_by_level:
            if op.answer.acked < max(op.options.quorum, copies // 2 + 1):
                yield "I2", f"too few said so: {op}"
            assert op.answered_s is not None
            holders = evidence.holders_during(document_id, op.invoked_s, op.answered_s)
            holders = [one for one in holders if evidence.bounds.together(one, op.via)]
            if len(holders) + op.heard(op.answer.acked) > copies:
                yield "I2", f"{holders} had it: {op}"


def _resurrections(document_id, operations, evidence):
    gone_s = evidence.gone_s.get(document_id)
    for op in operations:
        if not isinstance(op.answer, FoundDocument) or gone_s is None or op.invoked_s <= gone_s:
            continue
        purged_s = evidence.purged_s.get(document_id, gone_s)
        is_recreated = created_after(op.answer.stored_document, purged_s, evidence.bounds)
        is_misled = evidence.is_misled(op.via, op.invoked_s)
        if not (is_recreated or evidence.exempt(document_id, gone_region=is_misled)):
            yield "I4", f"back after it was purged: {op}"


def _deletes(deletes, creates, found, evidence):
    for delete in deletes:
        if not delete.acknowledged:
            continue
        purged_s = evidence.purged_s.get(delete.document_id or b"", inf)
        for op in _that_meet(found, delete, evidence):
            assert isinstance(op.answer, FoundDocument)
            if created_after(op.answer.stored_document, purged_s, evidence.bounds):
                # A create without a response has reused the key for a new document.
                continue
            heard = op.heard(op.answer.read_result.response_count)
            is_strict = not op.options.sloppy
            if delete.has_outlasted_lease_of(op, evidence.bounds):
                is_strict, heard = True, max(heard, evidence.bounds.copies // 2 + 1)
            if is_strict and _must_see(op, heard, delete, evidence):
                yield "I3", f"still there: {op}, after {delete}"
        for op in _that_meet(creates, delete, evidence):
            if not op.acknowledged or created_after(
                op.answer.stored_document, purged_s, evidence.bounds
            ):
                continue
            if _must_see(op, op.counted, delete, evidence):
                yield "I10", f"created again: {op}, after {delete}"


def _reported_deletions(operations, found, evidence):
    for gone in operations:
        if gone.kind is not Kind.READ or not isinstance(gone.answer, DocumentDeleted):
            continue
        # A session or a clock may report it without any replica.
        is_of_replicas = gone.session is None and gone.document_id not in evidence.expires_ms
        if gone.options.sloppy or gone.options.quorum_in_each_region or not is_of_replicas:
            continue
        purged_s = evidence.purged_s.get(gone.document_id, inf)
        destroyed = evidence.atlas.destroyed_since(gone.document_id, 0)
        for op in _that_meet(found, gone, evidence):
            heard = op.heard(op.answer.read_result.response_count)
            spare = gone.options.quorum + heard - evidence.bounds.copies
            is_same_life = not created_after(op.answer.stored_document, purged_s, evidence.bounds)
            is_back = spare > 0 and is_same_life and not op.options.sloppy and op.follows(gone)
            if is_back and not evidence.exempt(op.document_id, destroyed_copies=destroyed >= spare):
                yield "I33", f"back again: {op}, after {gone}"


def _bodies(creates, found, evidence):
    acknowledged = [op for op in creates if op.acknowledged]
    contents = {op.content for op in acknowledged}
    reads = {op.answer.stored_document.content.decode(): op for op in found}
    if not creates or len(contents | reads.keys()) < 2:
        return
    document_id, bounds = creates[0].document_id, evidence.bounds
    destroyed = evidence.atlas.destroyed_since(document_id, 0)
    apart = not set.intersection(*(op.regions(evidence) for op in creates))
    if evidence.exempt(
        document_id,
        conflict=apart or not _strong(creates, bounds.copies, 0),
        destroyed_copies=not _strong(creates, bounds.copies, destroyed),
    ):
        return
    if len(contents) > 1:
        yield "I9", f"several bodies: {'; '.join(map(str, acknowledged))}"
    if reads:
        yield "I8", f"another body: {'; '.join(map(str, reads.values()))}"


def _strong(creates, copies, destroyed):
    """Whether only one body may win: there is no key, or every create used a majority for W."""
    return all(op.key is None or op.options.quorum - destroyed > copies // 2 for op in creates)


def judge_deadline(operation, bounds):
    """Yield a violation if an undisturbed machine has not responded in time (I27)."""
    if operation.disturbed or isinstance(operation.answer, Refused):
        return
    answered_s = operation.answered_s
    late = answered_s is None or answered_s > operation.deadline_s + bounds.late_s
    if late or isinstance(operation.answer, NoAnswer):
        yield Violation("I27", f"not in time: {operation}", operation.document_id)


def _refusals_without_effect(origins, history, evidence):
    for content, creates in origins.items():
        stored_as = evidence.contents.get(content.encode())
        if stored_as is None or not all(op.refused for op in creates):
            continue
        if not evidence.exempt(
            stored_as,
            weak_loser=any(may_lose_late(op, evidence.bounds) for op in creates),
        ):
            refused = "; ".join(map(str, creates))
            yield Violation("I12", f"refused and stored: {refused}", stored_as)
    deletes = [op for op in history if op.kind in (Kind.DELETE, Kind.TAKE)]
    effective = {op.document_id for op in deletes if not op.refused}
    for op in deletes:
        if op.document_id in evidence.deleted and op.document_id not in effective:
            yield Violation("I12", f"refused and deleted: {op}", op.document_id)


def _that_meet(operations, other, evidence):
    """Return the operations that used a quorum in at least one of the same regions as ``other``."""
    asked = other.regions(evidence)
    return [op for op in operations if not asked.isdisjoint(op.regions(evidence))]


def _origins(history):
    origins = {}
    for op in history:
        if op.content is not None:
            origins.setdefault(op.content, []).append(op)
    return origins


class Bounds(msgspec.Struct, frozen=True, kw_only=True):
    copies: int
    #: How far the wall clock of any node may be off.
    clock_error_s: float
    #: How long after its deadline a client may get an answer.
    late_s: float
    #: The wall time at which the times of a history are zero.
    start_ms: int
    #: A create under the same key after this time may make a new document, because as far as a
    #: session knows, the old one may have been purged.
    life_s: float = inf
    #: How long after its TTL a healthy replica may keep a document's content.
    expired_content_s: float = inf
    #: The cluster's ``documents.reuse_deleted_keys``.
    reuses_deleted_keys: bool = False
    #: The region of each machine if there are several, for quorums are counted within a region.
    region_of: Mapping[str, str] = {}

    def together(self, *machines):
        return len({self.region_of.get(machine) for machine in machines}) <= 1


def created_after(create, purged_s, bounds):
    """Whether a create came after the purge of its document, when its key was free again."""
    return (
        create is not None
        and create.created_at_ms > bounds.start_ms + (purged_s - bounds.clock_error_s) * 1000
    )


def expired_s(document_id, evidence):
    """Return the true times at which a document expires on the fastest and on the slowest clock."""
    expires_ms = evidence.expires_ms.get(document_id or b"")
    if expires_ms is None:
        return inf, inf
    bounds = evidence.bounds
    expires_s = (expires_ms - bounds.start_ms) / 1000
    return expires_s - bounds.clock_error_s, expires_s + bounds.clock_error_s


def judge_sessions(history, evidence):
    """Return all violations of the session guarantees."""
    for op in history:
        for before in op.heard_before:
            if before.document_id == op.document_id is not None:
                broken = _older(before, op, evidence)
                since = (op, *op.heard_before[op.heard_before.index(before) :])
                is_misdated = any(one.meets_wrong_clock(evidence.wrong_clocks) for one in since)
                if broken and not evidence.exempt(op.document_id, wrong_clock=is_misdated):
                    rule = "I13" if isinstance(before.answer, FoundDocument | StoreError) else "I14"
                    yield Violation(rule, f"{broken}: {op}, after {before}", op.document_id)


def _older(before, op, evidence):
    """Describe how a response contradicts an earlier one of its session; None if it does not."""
    assert op.document_id is not None
    assert op.answered_s is not None or op.answer is None
    purged_s = evidence.purged_s.get(op.document_id, inf)
    over_s = min(purged_s, expired_s(op.document_id, evidence)[0])
    shown = _shown(before)
    if shown is not None:
        if isinstance(op.answer, DocumentNotFound):
            excused = op.answered_s >= over_s or _is_destroyed(op.document_id, evidence)
            return None if excused else "absent"
        if isinstance(op.answer, FoundDocument):
            create = op.answer.stored_document
            seen_create = VersionSeenByClient(
                shown.created_at_ms, shown.checksum[: VersionSeenByClient.CHECKSUM_PREFIX_BYTES]
            )
            newer = seen_create.is_satisfied_by(Record(create)) or created_after(
                create, purged_s, evidence.bounds
            )
            another_life = (
                create.created_at_ms > shown.created_at_ms + evidence.bounds.life_s * 1000
            )
            return None if newer or another_life else "an older document"
    gone = isinstance(before.answer, DocumentDeleted | IdempotencyKeyDeleted | WriteResult)
    if gone and isinstance(op.answer, FoundDocument):
        return (
            None
            if created_after(op.answer.stored_document, purged_s, evidence.bounds)
            else "it was deleted"
        )
    return None


def _shown(operation):
    answer = operation.answer
    return answer.stored_document if isinstance(answer, CreateSuccess | FoundDocument) else None


def judge_next(history, unwell=(), since_s=0.0):
    """Return a violation for each request that missed an earlier acknowledged write.

    Args:
        history: Must contain no document with a TTL, and no purged one.
        unwell: Machines that had a fault. Their clients get no guarantee.
        since_s: Requests that began earlier are not judged.
    """
    acknowledged = {}
    judged = [op for op in history if op.via not in unwell]
    for op in judged:
        if op.acknowledged and op.kind is not Kind.READ:
            acknowledged.setdefault(op.document_id, []).append(op)
    for op in judged:
        if op.invoked_s < since_s:
            continue
        for earlier in acknowledged.get(op.document_id, []):
            assert earlier.answered_s is not None
            if earlier.answered_s > op.invoked_s:
                continue
            if earlier.kind is Kind.CREATE and isinstance(op.answer, DocumentNotFound):
                yield Violation("I29", f"not found: {op}, after {earlier}", op.document_id)
            if earlier.kind is Kind.DELETE and isinstance(op.answer, FoundDocument | CreateSuccess):
                yield Violation("I29", f"still there: {op}, after {earlier}", op.document_id)
