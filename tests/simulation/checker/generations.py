"""Checks keys that name several documents in turn. Each document is judged on its own.

A content identifies its request, and the disks show when each document and each tombstone was first
durable. So a delete with an unknown outcome excuses only what its tombstone explains.

Rules
-----
I1   An acknowledged document is not absent before it has expired or was deleted.
I3   A document is not returned after its acknowledged delete, or after its successor.
I4   A document is not returned, at any level, once a later record of its key has been purged.
I9   Two documents of a key are never live at once. So a live key is never overwritten, and each
     generation has one winner.
I17  No expired document is returned.
I36  No key is blocked. A put is told that its key was deleted only if that happened before the
     expiry, and if the cluster does not reuse deleted keys.
I38  A put is told that its key has a value only if another request's document may have been live.
I40  A request creates at most one document. With I34, no value is taken twice.
I41  A delete removes no document that was sent after its response, or that fails its condition.

I1, I3, I9 and I41 need requests that *meet*: both use a majority, in a common region. A session
gives I1 and I3 at any level. Documents whose elections do not meet may conflict, and the loser has
no guarantees. Neither has a document that was destroyed (``atlas``). While some clock is wrong
(``clocks``), a document with a TTL may seem to have expired, but it is not replaced. A tombstone
that has not been purged also removes a later document, if the two requests do not meet.
"""

from itertools import combinations, product
from math import inf

from docservice.documents import CreateSuccess, DocumentDeleted, DocumentNotFound, FoundDocument
from docservice.keys import KeyNotFound, UnchangedPutResult
from kvnode.errors import IdempotencyKeyDeleted, IdempotencyKeyReused
from kvnode.record import Create, Record, Tombstone, merge, presumes_purge_of, supersedes
from tests.simulation.checker.history import Kind, Violation
from tests.simulation.checker.outcomes import may_lose_late


def judge_generations(operations, evidence):
    """Return the violations among all operations on one key."""
    key = _Key(operations, evidence)
    for rule in (_creations, _overlaps, _deletions, _absences, _returns, _rejections):
        for invariant, what in rule(key):
            yield Violation(invariant, what, key.document_id)


def judge_converged_generations(operations, held, evidence, now_s):
    """Return the violations in the records of a key's owners, once all replicas are repaired."""
    key = _Key(operations, evidence)
    for document in key.documents.values():
        copies = [record for record in held if record and record.create == document.create]
        removals = [op for op in document.removals if not key.is_destroyed_since(op)]
        if document.writes and now_s < document.may_end_s and len(copies) < len(held):
            yield Violation("I1", f"lost: {document.writes[0]}", key.document_id)
        for op in removals:
            if now_s < document.expires_s and any(not record.tombstone for record in copies):
                yield Violation(
                    "I4", f"{document} is not deleted everywhere: {op}", key.document_id
                )
            if op.erases and copies:
                yield Violation(
                    "I35", f"{document} is not erased everywhere: {op}", key.document_id
                )


def is_expiry(tombstone):
    """Whether a tombstone stands for the expiry of a later generation, and not for a request."""
    return tombstone.generation > 0 and tombstone.deleted_at_ms == tombstone.expires_at_ms


def deletes(tombstone, create):
    """Whether a tombstone is for this document, and not for an earlier or a later one."""
    deleted, live = Record(tombstone=tombstone), Record(create)
    return not (supersedes(deleted, live) or supersedes(live, deleted))


def _succeeds(document, record):
    """Whether a document came after a record. Generations restart, so they alone can't tell."""
    return document.create.created_at_ms > record.created_at_ms and supersedes(
        document.record, record
    )


def _shown(operation):
    """Return the document that a response has returned or acknowledged, if any."""
    is_shown = isinstance(operation.answer, CreateSuccess | UnchangedPutResult | FoundDocument)
    return operation.answer.stored_document if is_shown else None


class _Document:
    """A document that some disk has stored, with the operations that concern it."""

    def __init__(self, create, stored_s, attempts, bounds):
        self.create, self.record, self.stored_s = create, Record(create), stored_s
        #: The requests that may have created it.
        stored = [op for op in attempts if not op.refused or may_lose_late(op, bounds)]
        self.origins = stored or attempts
        self.sent_s = min(op.invoked_s for op in self.origins)
        #: When it expires by true time.
        self.expires_s = ((create.expires_at_ms or inf) - bounds.start_ms) / 1000
        #: The operations that returned or acknowledged it, and the creates among them.
        self.witnesses, self.writes = [], []
        #: The acknowledged deletes and takes after which it must be gone.
        self.removals = []
        #: From when on it may be absent or replaced.
        self.may_end_s = inf

    def __str__(self):
        return f"{self.create.content!r} (generation {self.create.generation})"


class _Key:
    """The documents of a key, and the questions that several rules ask about them."""

    def __init__(self, operations, evidence):
        self.operations, self.evidence = operations, evidence
        self.document_id, self.bounds = operations[0].document_id, evidence.bounds
        stored = evidence.stored_s.get(self.document_id, {})
        self.tombstones = {one: at_s for one, at_s in stored.items() if isinstance(one, Tombstone)}
        self.attempts = {}
        for op in operations:
            if op.kind is Kind.CREATE:
                self.attempts.setdefault(op.content.encode(), []).append(op)
        # A test may have cleared the history of the key's previous document.
        self.documents = {
            create: _Document(create, at_s, self.attempts[create.content], self.bounds)
            for create, at_s in stored.items()
            if isinstance(create, Create) and create.content in self.attempts
        }
        for op in operations:
            if document := self.documents.get(_shown(op)):
                document.witnesses.append(op)
                document.writes += [op] * (op.kind is Kind.CREATE)
        acknowledged = [op for op in operations if op.may_delete and op.acknowledged]
        for document in self.documents.values():
            document.may_end_s = min(self._ends_s(document))
            document.removals = [op for op in acknowledged if self._removes(op, document)]

    def _ends_s(self, document):
        """Yield the times from which a document may be absent or replaced."""
        yield document.expires_s - self.bounds.clock_error_s
        yield from (at_s for one, at_s in self.tombstones.items() if deletes(one, document.create))
        for tombstone, at_s in self.tombstones.items():
            if self.wins_until_purged(tombstone, document):
                yield max(at_s, document.stored_s)
        for rival in self.documents.values():
            if merge(document.record, rival.record).create != document.create and not self.compete(
                document, rival
            ):
                yield rival.stored_s
        if any(self.is_destroyed_since(op) for op in document.origins):
            yield document.stored_s

    def wins_until_purged(self, tombstone, document):
        """Whether a document loses to a tombstone that its create missed (lifecycle rule 12)."""
        purged_s = self.evidence.purged_tombstones_s.get(self.document_id, {}).get(tombstone, inf)
        return (
            presumes_purge_of(document.record, Record(tombstone=tombstone))
            and document.stored_s < purged_s
            and any(
                op.may_delete
                and not op.refused
                and op.invoked_s <= self.tombstones[tombstone]
                and not all(self.meet(op, origin) for origin in document.origins)
                for op in self.operations
            )
        )

    def _removes(self, removal, document):
        """Whether an acknowledged delete or take names a document, or should have."""
        if removal.won:
            return _shown(removal) == document.create
        tombstone = removal.answer.record.tombstone
        return (tombstone is not None and deletes(tombstone, document.create)) or (
            removal.if_match is None
            and any(self.must_see(removal, write) for write in document.writes)
        )

    def is_destroyed_since(self, operation):
        """Whether faults may have destroyed what an operation has stored or seen."""
        atlas, since_s = self.evidence.atlas, operation.invoked_s
        destroyed = atlas.destroyed_since(self.document_id, since_s)
        return (
            destroyed > self.bounds.copies // 2 or atlas.lost.get(self.document_id, -1) >= since_s
        )

    def has_wrong_clock(self, operation):
        """Whether any clock was wrong during an operation."""
        return any(
            from_s <= (operation.answered_s or inf) and operation.invoked_s <= until_s
            for _, from_s, until_s in self.evidence.wrong_clocks
        )

    def may_seem_expired(self, document, op):
        """Whether a wrong clock may have hidden a document from an operation or its session."""
        return document.expires_s < inf and any(map(self.has_wrong_clock, (op, *op.heard_before)))

    def meet(self, one, other):
        """Whether two operations use majorities in a common region."""
        is_strong = min(one.options.quorum, other.options.quorum) > self.bounds.copies // 2
        return is_strong and not one.regions(self.evidence).isdisjoint(other.regions(self.evidence))

    def compete(self, one, other):
        """Whether the elections of two documents meet, so that they can't conflict."""
        return all(self.meet(*pair) for pair in product(one.origins, other.origins))

    def must_see(self, op, earlier, *, reads_majority=False):
        """Whether an operation must reflect what an earlier one has written or returned.

        An election knows nothing of its client's session.

        Args:
            reads_majority: Whether its response needs a majority, whatever its level.
        """
        if not op.follows(earlier) or self.is_destroyed_since(earlier):
            return False
        if (
            op.kind is not Kind.CREATE
            and earlier in op.heard_before
            and self._is_in_token(earlier, op)
        ):
            return True
        majority, options = self.bounds.copies // 2 + 1, op.options
        is_strict = options.quorum >= majority and not (op.kind is Kind.READ and options.sloppy)
        if not op.by_key and isinstance(op.answer, CreateSuccess) and op.answer.replayed:
            # A repeated idempotency key needs no election, and hints may make up its quorum.
            is_strict &= not options.sloppy or op.counted >= majority
        if earlier.stored is not None:
            is_durable = earlier.counted >= majority
        else:
            is_durable = earlier.options.quorum >= majority and not earlier.options.sloppy
        shared = not op.regions(self.evidence).isdisjoint(earlier.regions(self.evidence))
        return (is_strict or reads_majority) and is_durable and shared

    def _is_in_token(self, earlier, op):
        """Whether a session still knows of a response, because its document can't be purged yet."""
        document = self.documents.get(_shown(earlier))
        since_s, expires_s = (document.sent_s, document.expires_s) if document else (0.0, 0.0)
        if earlier.may_delete:
            since_s, expires_s = earlier.invoked_s, inf
        until_s = min(since_s + self.bounds.life_s, expires_s) - self.bounds.clock_error_s
        return op.answered_s < until_s and not self.evidence.wrong_clocks

    def proof_of_end(self, document, op):
        """Return the earlier operation by which ``op`` must know that a document is gone."""
        successors = (
            witness
            for later in self.documents.values()
            if _succeeds(later, document.record)
            for witness in later.witnesses
        )
        proofs = (*document.removals, *successors)
        return next((earlier for earlier in proofs if self.must_see(op, earlier)), None)

    def has_expired(self, document, op):
        """Whether a document had expired on every clock when an operation started."""
        is_late = op.invoked_s > document.expires_s + self.bounds.clock_error_s
        return is_late and not self.has_wrong_clock(op)


def _creations(key):
    for content in key.attempts:
        documents = [one for one in key.documents.values() if one.create.content == content]
        if documents and len(documents) > len(origins := documents[0].origins):
            yield "I40", f"{', '.join(map(str, documents))} are from one request: {origins[0]}"


def _overlaps(key):
    for one, other in combinations(key.documents.values(), 2):
        both_s = max(one.stored_s, other.stored_s)
        if both_s < min(one.may_end_s, other.may_end_s) and key.compete(one, other):
            yield "I9", f"{one} and {other} are both live at {both_s:.4f} s: {other.origins[0]}"


def _deletions(key):
    removals = [op for op in key.operations if op.may_delete and not op.refused]

    def may_remove(op, document):
        if not all(key.meet(op, origin) for origin in document.origins):
            return True
        if op.acknowledged and op.counted <= key.bounds.copies // 2:
            return True
        is_over = op.acknowledged and op.answered_s < document.sent_s
        is_wanted = op.if_match in (None, document.create.content.decode())
        return key.is_destroyed_since(op) or (is_wanted and not is_over)

    for (tombstone, at_s), document in product(key.tombstones.items(), key.documents.values()):
        is_deleted = deletes(tombstone, document.create) and not is_expiry(tombstone)
        if (
            is_deleted
            and document.writes
            and at_s <= document.may_end_s
            and not any(op.invoked_s <= at_s and may_remove(op, document) for op in removals)
        ):
            yield "I41", f"no request explains the tombstone of {document}: {document.writes[0]}"


def _absences(key):
    for op in key.operations:
        if isinstance(op.answer, KeyNotFound | DocumentNotFound | DocumentDeleted):
            # At any level, a node asks a majority before it reports no value, if it can.
            reads_majority = op.answered_s < key.evidence.first_fault_s
            for document in key.documents.values():
                if op.answered_s < document.may_end_s and not key.may_seem_expired(document, op):
                    for write in document.writes:
                        if key.must_see(op, write, reads_majority=reads_majority):
                            yield "I1", f"absent: {op}, after {write}"


def _returns(key):
    purged = key.evidence.purged_tombstones_s.get(key.document_id, {})
    for document in key.documents.values():
        gone_s = min(
            (
                at_s
                for one, at_s in purged.items()
                if merge(document.record, Record(None, one)).tombstone
            ),
            default=inf,
        )
        for op in document.witnesses:
            if proof := key.proof_of_end(document, op):
                # A create may be acknowledged although its document has ended in flight.
                if op not in document.origins or op.invoked_s > document.stored_s:
                    yield "I3", f"still there: {op}, after {proof}"
            elif op.kind is Kind.CREATE:
                continue
            elif key.has_expired(document, op):
                yield "I17", f"read after its time had passed: {op}"
            elif op.invoked_s > gone_s and not key.evidence.is_misled(op.via, op.invoked_s):
                yield "I4", f"back after it was purged: {op}"


def _rejections(key):
    for op in key.operations:
        if op.kind is not Kind.CREATE or not op.by_key:
            continue
        if isinstance(op.answer, IdempotencyKeyDeleted) and not _is_held_by_delete(key, op):
            yield "I36", f"the key is blocked: {op}"
        if isinstance(op.answer, IdempotencyKeyReused) and not any(
            document.origins != [op]
            and document.stored_s <= op.answered_s
            and not key.has_expired(document, op)
            and not key.proof_of_end(document, op)
            for document in key.documents.values()
        ):
            yield "I38", f"no other request's document was live: {op}"


def _is_held_by_delete(key, put):
    """Whether a put may have found a document that was deleted before its expiry."""
    return not key.bounds.reuses_deleted_keys and any(
        at_s <= put.answered_s
        and tombstone.deleted_at_ms < (tombstone.expires_at_ms or inf)
        and not any(
            _succeeds(later, Record(tombstone=tombstone)) and key.must_see(put, write)
            for later in key.documents.values()
            # A fast clock may have dated a conflict's loser after the tombstone's purge time.
            if later.stored_s > at_s or later.create.generation > tombstone.generation
            if not key.wins_until_purged(tombstone, later)
            for write in later.writes
        )
        for tombstone, at_s in key.tombstones.items()
    )
