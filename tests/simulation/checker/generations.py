"""Checks keys that name several documents in turn, by what clients sent and received.

Only a request or a TTL can explain the end of a document; which record the product prefers explains
nothing. The disks only narrow that down: a request counts from when it had stored something, so a
delete with an unknown outcome and no tombstone explains nothing either. Nor does a delete whose
tombstone has been purged, or one that could reach neither a majority nor a live document.

Rules
-----
I1   An acknowledged document is not absent before it has expired or was deleted.
I3   A document is not returned after a delete that followed it, in any region, or after its
     successor.
I4   A document is not returned, at any level, once a later record of its key has been purged.
I9   Two documents of a key are never live at once. So a live key is never overwritten, and each
     generation has one winner.
I17  No expired document is returned.
I36  No key is blocked. A put is told that its key was deleted only if that happened before the
     expiry, and if the cluster does not reuse deleted keys. A put that names its predecessor
     is never told so of that document, and is told of another only if there can be one.
I38  A put is told that its key has a value only if another request's document may have been live.
I40  A request creates at most one document. With I34, no value is taken twice. All requests that
     name one predecessor create at most one, with or without a nonce, and that follows it directly.
I41  A delete removes no document that was sent after its response, or that fails its condition.
I42  An acknowledged document that is discarded for a rival is listed as a conflict.

Until the replicas have converged, I1, I3 and I9 need requests that *meet*: both use a majority, in
a common region. A put that reuses its key uses every region, unless it has chosen a level. A
safe read counts as a majority, and a session gives I1 and I3 at any level. ``scripts.exemptions``
has all exceptions.
"""

from itertools import combinations, filterfalse, product
from math import inf

from msgspec.structs import replace

from docservice.operations.keys import KeyNotFound, UnchangedPutResult
from docservice.outcomes import CreateSuccess, DocumentDeleted, DocumentNotFound, FoundDocument
from kvnode.errors import IdempotencyKeyDeleted, IdempotencyKeyReused
from kvnode.model.record import Create, Tombstone
from kvnode.rpc.liveness import PROBE_TIMEOUT_S
from tests.simulation.checker.history import Kind, NoAnswer, Violation
from tests.simulation.checker.outcomes import may_lose_late

#: After a restart or a jump of the clocks, nodes remove nothing for at most this long.
_CLOCK_CONFIRMATION_S = 86_400.0


def judge_generations(operations, evidence):
    """Return the violations among all operations on one key."""
    key = _Key(operations, evidence)
    for rule in (_creations, _overlaps, _deletions, _absences, _returns, _rejections):
        yield from rule(key)


def judge_converged_generations(operations, held, evidence, now_s):
    """Return the violations in the records of a key's owners, once all replicas are repaired."""
    key = _Key(operations, evidence)
    for document in key.documents.values():
        copies = [record for record in held if record and record.create == document.create]
        live = [record for record in copies if not record.tombstone]
        if document.writes and len(live) < len(held):
            yield from key.loss("I1", f"lost: {document.writes[0]}", now_s, document, is_final=True)
        for op in document.removals:
            if live and now_s < document.expires_s:
                what = f"{document} is not deleted everywhere: {op}"
                yield from key.survival("I4", what, document, op)
            # Repair skips expired documents, and each replica erases them within the deadline after
            # their TTL. That is all that removes a document which had ended before this delete, or
            # whose tombstone has been replaced by a later generation that has expired too.
            later = [one for one in key.documents.values() if one.generation > document.generation]
            had_ended = document.expires_s < op.invoked_s and any(
                one.sent_s < op.invoked_s for one in later
            )
            is_skipped = had_ended or any(
                max(document.expires_s, one.expires_s) < now_s
                and any(record and record.create == one.create for record in held)
                for one in later
            )
            if op.erases and copies and not (is_skipped and now_s < key.erasure_due_s(document)):
                what = f"{document} is not erased everywhere: {op}"
                yield from key.survival("I35", what, document, op)


def is_expiry(tombstone):
    """Whether a tombstone stands for the expiry of a later generation, and not for a request."""
    return tombstone.generation > 0 and tombstone.deleted_at_ms == tombstone.expires_at_ms


def names(tombstone, create):
    """Whether a tombstone was written for exactly this document. It may omit the expiry time."""
    is_same = all(
        getattr(tombstone, f) == getattr(create, f) for f in ("generation", "created_at_ms")
    )
    return is_same and tombstone.expires_at_ms in (0, create.expires_at_ms)


def _shown(operation):
    """Return the document that a response has returned or acknowledged, if any."""
    is_shown = isinstance(operation.answer, CreateSuccess | UnchangedPutResult | FoundDocument)
    return operation.answer.stored_document if is_shown else None


class _Document:
    """A document that some disk has stored, with the operations that concern it."""

    def __init__(self, create, stored_s, attempts, bounds):
        self.create, self.generation, self.stored_s = create, create.generation, stored_s
        #: The requests that may have created it.
        stored = [op for op in attempts if not op.refused or may_lose_late(op, bounds)]
        self.origins = stored or attempts
        self.sent_s = min(op.invoked_s for op in self.origins)
        #: Its dates, as its clients see them, in seconds of the history.
        self.created_s = (create.created_at_ms - bounds.start_ms) / 1000
        self.expires_s = ((create.expires_at_ms or inf) - bounds.start_ms) / 1000
        self.is_weak = any(op.options.quorum <= bounds.copies // 2 for op in self.origins)
        #: Whether its election has needed every region, as the default for a reused key.
        self.is_global = self.generation > 0 and all(
            op.reuses_everywhere or op.options.quorum_in_each_region for op in self.origins
        )
        #: Whether a caller that has chosen a level has set it as a later generation in one region.
        self.is_regional_reuse = self.generation > 0 and not self.is_global
        #: The operations that returned or acknowledged it, and the creates among them.
        self.witnesses, self.writes = [], []
        #: The acknowledged deletes and takes after which it must be gone.
        self.removals = []
        #: From when on its TTL or a delete explains that it is absent or replaced.
        self.may_end_s = inf

    def earliest_expiry_s(self, bounds):
        """Return when its TTL may end. A date from a clock far ahead promises no longer life."""
        expires_s, ttl_s = self.expires_s, min(op.ttl_s or inf for op in self.origins)
        if expires_s > self.stored_s + ttl_s + 2 * bounds.clock_error_s:
            expires_s = self.sent_s + ttl_s - bounds.clock_error_s
        return expires_s - bounds.clock_error_s

    def __str__(self):
        return f"{self.create.content!r} (generation {self.generation})"


class _Key:
    """The documents of a key, and the questions that several rules ask about them."""

    def __init__(self, operations, evidence):
        self.operations, self.evidence = operations, evidence
        self.document_id, self.bounds = operations[0].document_id, evidence.bounds
        stored = evidence.stored_s.get(self.document_id, {})
        self.tombstones = {one: at_s for one, at_s in stored.items() if isinstance(one, Tombstone)}
        self.purged_s = evidence.purged_tombstones_s.get(self.document_id, {})
        self.first_fault_s = min(evidence.faults_s, default=inf)
        deletes = [op for op in operations if op.may_delete and not op.refused]
        #: The deletes that had to be rejected, and so explain nothing.
        self.void_deletes = [op for op in deletes if self._must_store_nothing(op, stored)]
        self.deletes = [op for op in deletes if op not in self.void_deletes]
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
        for document in self.documents.values():
            ends_s = [s for op, _, s in self._deletes_stored(document) if _may_remove(op, document)]
            ends_s += self._erasures_of_hints_s(document)
            document.may_end_s = min([document.earliest_expiry_s(self.bounds), *ends_s])
            document.removals = [op for op in self.deletes if _must_remove(op, document)]

    def _erasures_of_hints_s(self, document):
        """Return from when orders may drop a write that only hints had, without a tombstone."""
        if not document.writes or any(op.counted for op in document.writes):
            return []
        content = document.create.content.decode()
        return [op.invoked_s for op in self.deletes if op.is_implied and op.if_match == content]

    def _deletes_stored(self, document):
        """Yield each delete with each tombstone by which it may affect a document, and its time."""
        for tombstone, at_s in self.tombstones.items():
            is_current = self._tombstone_purge_s(tombstone) > document.stored_s
            if is_current and tombstone.generation >= document.generation:
                for op in () if is_expiry(tombstone) else self.deletes:
                    if op.invoked_s <= at_s:
                        yield op, tombstone, at_s

    def _tombstone_purge_s(self, tombstone):
        """Return when a disk first purged a tombstone, or another one that outlasts it.

        A merge or an erasure changes a tombstone, so a disk may never purge its first form.
        """
        purges_s = [
            at_s
            for purged, at_s in self.purged_s.items()
            if at_s >= self.tombstones[tombstone] and purged.purge_at_ms >= tombstone.purge_at_ms
        ]
        return min(purges_s, default=inf)

    def _must_store_nothing(self, delete, stored):
        """Whether a delete had no majority while it ran, and the key had no live document."""
        has_responded = not isinstance(delete.answer, NoAnswer | None)
        evidence, until_s = self.evidence, delete.answered_s if has_responded else inf
        started_ms = self.bounds.start_ms + 1000 * (delete.invoked_s - self.bounds.clock_error_s)
        creates = [
            one for one, at_s in stored.items() if isinstance(one, Create) and at_s <= until_s
        ]
        return (
            delete in evidence.started_cut_off
            and not any(delete.invoked_s < at_s < until_s for at_s in evidence.faults_s)
            and not self.has_wrong_clock(delete)
            and all(0 < create.expires_at_ms < started_ms for create in creates)
        )

    # Verdicts -----------------------------------------------------------------------------

    def exempt(self, **applies):
        return self.evidence.exempt(self.document_id, **applies)

    def violation(self, invariant, what):
        yield Violation(invariant, what, self.document_id)

    def loss(self, invariant, what, at_s, *documents, is_final=False):
        """Yield a violation unless one of the documents may have ended by this time.

        Args:
            is_final: Whether the replicas have discarded a document, and not only missed it.
        """
        if any(document.may_end_s <= at_s for document in documents):
            return
        if any(self._is_exempt_loss(one, at_s, is_final=is_final) for one in documents):
            return
        if any(self._winners(one, at_s) for one in documents):
            invariant, what = "I42", f"no conflict is listed: {what}"
        yield from self.violation(invariant, what)

    def _is_exempt_loss(self, document, at_s, *, is_final):
        rivals = self._present_rivals(document, at_s)
        is_listed = (
            self.document_id,
            document.create.created_at_ms,
        ) in self.evidence.listed_conflicts
        missed_deletes = [
            op
            for op, tombstone, stored_s in self._deletes_stored(document)
            if stored_s <= at_s and not self._must_find_delete(document, op, tombstone)
        ]
        return self.exempt(
            conflict=any(
                is_listed
                or not (is_final and document.writes)
                or winner.create.content == document.create.content
                for winner in self._winners(document, at_s)
            ),
            # The create may be the retry of one that was sent before the delete, so it must lose.
            distant_delete=any(
                all(not one.by_key and self._are_apart(op, one) for one in document.origins)
                for op in missed_deletes
            ),
            unseen_delete=any(self._is_unseen(op, document, rivals) for op in missed_deletes),
            weak_write=document.is_weak and any(self._may_displace(r, document) for r in rivals),
            regional_reuse=any(
                rival.generation >= max(document.generation, 1)
                and (rival.is_regional_reuse or document.is_regional_reuse)
                and any(self._are_apart(*pair) for pair in product(rival.origins, document.origins))
                for rival in rivals
            ),
            destroyed_copies=any(map(self.is_destroyed_since, document.origins)),
            early_reuse=self._is_replaced_by_wrong_clocks(document, at_s),
        )

    def _winners(self, document, at_s):
        """Return the earlier rivals of a document's generation that were live at its creation."""
        return [
            rival
            for rival in self._present_rivals(document, at_s)
            if rival.generation == document.generation
            and rival.created_s <= document.created_s < rival.expires_s
        ]

    def _is_replaced_by_wrong_clocks(self, document, at_s):
        """Whether several wrong clocks have taken a document for expired, and reused its key."""
        return any(
            sum(op.meets_wrong_clock([span]) for span in self.evidence.wrong_clocks) > 1
            for later in self.documents.values()
            # A region that has not received the document takes the put for the key's first use.
            if later.generation > document.generation or later in self._rivals(document, at_s)
            if later.generation >= document.generation and later.stored_s <= at_s
            # One clock has dated the put, and another has judged the expiry.
            if later.created_s + 2 * self.bounds.clock_error_s >= document.expires_s
            for op in later.origins
        )

    def _is_unseen(self, delete, document, rivals):
        """Whether a put could not know of a delete, or of the document that the delete was for."""
        return (
            not all(self.meet(delete, origin) for origin in document.origins)
            or (delete.acknowledged and delete.counted <= self.bounds.copies // 2)
            or self.is_destroyed_since(delete)
            or any(r.generation == document.generation and _may_remove(delete, r) for r in rivals)
        )

    def _must_find_delete(self, document, delete, tombstone):
        """Whether every request that may have created a document had to find a tombstone."""

        def has_it(record):
            held = record.tombstone
            if record.generation != tombstone.generation or held is None:
                return _is_later(record, tombstone)
            ends_no_sooner = held.expires_at_ms in (0, tombstone.expires_at_ms)
            return ends_no_sooner and held.purge_at_ms >= tombstone.purge_at_ms

        def follows_in_healthy_region(op):
            is_healthy = (op.answered_s or inf) < self.first_fault_s
            is_after = delete.acknowledged and op.follows(delete)
            has_reached = _has_reached_all_regions(delete) or not self._are_apart(op, delete)
            return is_healthy and is_after and has_reached

        return all(
            follows_in_healthy_region(op) or self._must_find(op, has_it) for op in document.origins
        )

    def _may_displace(self, rival, weak):
        """Whether a later generation and a document without an election may have missed each other.

        Every later generation is elected by a majority, whatever the level of its put.
        """
        if rival.generation <= weak.generation:
            return False

        def has_weak(record):
            return record.create == weak.create

        def has_rival(record):
            return _is_later(record, rival.create) or (
                (record.generation, record.created_at_ms)
                == (rival.generation, rival.create.created_at_ms)
            )

        return not (
            all(self.majority_has(op, has_weak) for op in rival.origins)
            or all(self._must_find(op, has_rival) for op in weak.origins)
        )

    def _has_left(self, document, at_s):
        """Whether a document was purged by a given time, and no disk has had its record since."""
        records = self.evidence.holdings.since(self.document_id, at_s)
        return self.purge_s(document) < at_s and all(
            record.created_at_ms != document.create.created_at_ms for record in records
        )

    def was_never_live(self, document):
        """Whether no client has seen a document, and its replicas have only quarantined it.

        That happens to a failed put whose election is completed after the tombstone retention.
        """
        records = self.evidence.holdings.since(self.document_id, -inf)
        return (
            self.document_id in self.evidence.quarantined_ids
            and not document.witnesses
            and all(record.created_at_ms != document.create.created_at_ms for record in records)
        )

    def purge_s(self, document):
        """Return when a disk first purged the tombstone of a document, or of a later one."""
        purges_s = [
            at_s
            for tombstone, at_s in self.purged_s.items()
            if at_s > document.stored_s and tombstone.generation >= document.generation
            if (tombstone.created_at_ms or tombstone.deleted_at_ms) >= document.create.created_at_ms
        ]
        return min(purges_s, default=inf)

    def erasure_due_s(self, document):
        """Return by when every replica must have dropped the content of an expired document."""
        last_fault_s = max(self.evidence.faults_s, default=-inf)
        recovered_s = last_fault_s + min(self.bounds.life_s, _CLOCK_CONFIRMATION_S)
        return max(document.expires_s, recovered_s) + self.bounds.expired_content_s

    def _present_rivals(self, document, at_s):
        return [
            one
            for one in self._rivals(document, at_s)
            if not (self._was_gone(one, document) or self._has_left(one, document.sent_s))
        ]

    def _rivals(self, document, at_s):
        """Return the documents so far whose elections did not meet that of a document."""
        others = (one for one in self.documents.values() if one is not document)
        return [one for one in others if one.stored_s <= at_s and not self.compete(document, one)]

    def _was_gone(self, rival, document):
        """Whether a rival is from a region that was declared gone when a document was elected."""
        gone = self.evidence.away_between(document.sent_s, document.stored_s)
        is_global = all(op.options.quorum_in_each_region for op in document.origins)
        return (is_global or document.is_global) and all(
            self.bounds.region_of.get(op.via) in gone for op in rival.origins
        )

    def survival(self, invariant, what, document, proof):
        """Yield a violation for a document that has outlived the proof of its end."""
        if not self.exempt(
            destroyed_copies=self.is_destroyed_since(proof),
            regional_reuse=self.is_unknown_to(proof, document),
        ):
            yield from self.violation(invariant, what)

    def is_unknown_to(self, delete, document):
        """Whether a delete has missed a document that had reused its key in another region only."""
        return (
            delete.kind is Kind.DELETE
            and document.is_regional_reuse
            # A rejected attempt in the delete's region has promised nothing.
            and all(self._are_apart(delete, op) for op in document.writes or document.origins)
        )

    # Faults -------------------------------------------------------------------------------

    def is_destroyed_since(self, operation):
        """Whether faults have destroyed the last copy, or a majority where an operation ran."""
        atlas, since_s = self.evidence.atlas, operation.invoked_s
        near = [
            name
            for name, region in self.bounds.region_of.items()
            if (
                region in operation.homes
                if operation.homes
                else self.bounds.together(name, operation.via)
            )
        ]
        destroyed = atlas.destroyed_since(self.document_id, since_s, near)
        return (
            destroyed > self.bounds.copies // 2 or atlas.lost.get(self.document_id, -1) >= since_s
        )

    def has_wrong_clock(self, *operations):
        return any(op.meets_wrong_clock(self.evidence.wrong_clocks) for op in operations)

    def is_misdated(self, delete):
        """Whether a wrong clock may have dated a tombstone. Any node may date an erasure's."""
        spans = self.evidence.wrong_clocks
        return delete.meets_wrong_clock(
            [span for span in spans if delete.is_implied or span[0] == delete.via]
        )

    def has_misdated_token(self, op, earlier):
        """Whether only a session links two operations, and a wrong clock has handled its token."""
        if self._overlaps_quorum(op, earlier) or earlier not in op.heard_before:
            return False
        return self.has_wrong_clock(op, *op.heard_before[op.heard_before.index(earlier) :])

    # What a request must see --------------------------------------------------------------

    def _are_apart(self, one, other):
        return one.regions(self.evidence).isdisjoint(other.regions(self.evidence))

    def _must_find(self, create, matches):
        """Whether a create has consulted some replica whose record matched at its start."""
        if create.options.quorum > self.bounds.copies // 2:
            return self.majority_has(create, matches)
        return create.counted > 0 and 1 in self._shares(create, matches, create.invoked_s)

    def majority_has(self, op, matches, at_s=None):
        """Whether most replicas in a region of an operation matched, by default at its start."""
        return any(share > 1 / 2 for share in self._shares(op, matches, at_s or op.invoked_s))

    def _shares(self, op, matches, at_s):
        """Yield, for each region of an operation, the share of replicas with a matching record."""
        evidence, document_id = self.evidence, self.document_id

        def has_match(name):
            since_s, record = evidence.holdings.at(document_id, name, at_s)
            is_destroyed = evidence.atlas.destroyed_since(document_id, since_s, [name])
            return record is not None and not is_destroyed and matches(record)

        for region in op.regions(evidence):
            sets = evidence.replica_sets(document_id, region, op.invoked_s, op.answered_s or inf)
            yield min(sum(map(has_match, names)) / len(names) for names in sets)

    def meet(self, one, other):
        """Whether two operations use majorities in a common region."""
        is_strong = min(one.options.quorum, other.options.quorum) > self.bounds.copies // 2
        return is_strong and not self._are_apart(one, other)

    def compete(self, one, other):
        """Whether the elections of two documents meet, so that they can't conflict."""
        return all(
            self.meet(*pair) or self._meet_by_reuse(one, other, *pair)
            for pair in product(one.origins, other.origins)
        )

    def _meet_by_reuse(self, one, other, *origins):
        """Whether a reuse has needed every region, which only a successful operation shows."""
        if not (one.is_global or other.is_global) or one.is_weak or other.is_weak:
            return False
        return not any(self.evidence.away_between(op.invoked_s, op.answered_s) for op in origins)

    def must_see(self, op, earlier, *, reads_majority=False):
        """Whether an operation must reflect what an earlier one has written or returned.

        An election knows nothing of its client's session.

        Args:
            reads_majority: Whether its response needs a majority, whatever its level.
        """
        return op.follows(earlier) and (
            earlier.answered_s <= self.evidence.level_s <= op.invoked_s
            or (op.kind is not Kind.CREATE and self._is_in_token(earlier, op))
            or self._overlaps_quorum(op, earlier, reads_majority=reads_majority)
        )

    def _overlaps_quorum(self, op, earlier, *, reads_majority=False):
        majority, options = self.bounds.copies // 2 + 1, op.options
        is_strict = options.quorum >= majority and not (op.kind is Kind.READ and options.sloppy)
        if not op.by_key and isinstance(op.answer, CreateSuccess) and op.answer.replayed:
            # A repeated idempotency key needs no election, and hints may make up its quorum.
            is_strict &= not options.sloppy or op.counted >= majority
        if op.kind is Kind.READ and options.is_safe:
            is_found = isinstance(op.answer, FoundDocument)
            # A put ends the leases only if it may follow a delete.
            ends_leases = (
                earlier.may_delete or earlier.predecessor or self.bounds.reuses_deleted_keys
            )
            is_strict = not is_found or (
                ends_leases and earlier.has_outlasted_lease_of(op, self.bounds)
            )
        if earlier.stored is not None:
            is_durable = earlier.counted >= majority
        else:
            is_durable = earlier.options.quorum >= majority and not earlier.options.sloppy
        if op.reuses_everywhere and isinstance(op.answer, UnchangedPutResult):
            # It has reused nothing, so it has read the key only in its own region.
            op = replace(op, options=replace(options, quorum_in_each_region=False))
        return (is_strict or reads_majority) and is_durable and not self._are_apart(op, earlier)

    def _is_in_token(self, earlier, op):
        """Whether a session still knows of a response, because its document can't be purged yet."""
        if earlier not in op.heard_before:
            return False
        document = self.documents.get(_shown(earlier))
        since_s, expires_s = (document.sent_s, document.expires_s) if document else (0.0, 0.0)
        if earlier.may_delete:
            since_s, expires_s = earlier.invoked_s, inf
        until_s = min(since_s + self.bounds.life_s, expires_s) - self.bounds.clock_error_s
        return op.answered_s < until_s

    def _begun_s(self, document):
        """Return a document's date, unless a wrong clock has put that after its first write."""
        return min(document.created_s, document.stored_s + self.bounds.clock_error_s)

    def proofs_of_end(self, document, op):
        """Return the earlier operations by which ``op`` must know that a document is gone."""
        successors = (
            witness
            for later in self.documents.values()
            if self._begun_s(later) > self._begun_s(document)
            if later.generation > document.generation
            or (later.stored_s > document.stored_s and self.compete(document, later))
            for witness in later.witnesses
        )
        return [proof for proof in (*document.removals, *successors) if self.must_see(op, proof)]

    def expiry_ms_of_deleted(self, tombstone):
        """Return when the document expires for which a tombstone was written."""
        named = (
            create.expires_at_ms or inf for create in self.documents if names(tombstone, create)
        )
        return tombstone.expires_at_ms or max(named, default=inf)

    def has_expired(self, document, op):
        """Whether a document had expired on every correct clock when an operation started."""
        return op.invoked_s > document.expires_s + self.bounds.clock_error_s


def _is_later(record, part):
    """Whether a record is of a later generation than a create or a tombstone, since one purge."""
    return record.generation > part.generation and record.created_at_ms >= part.created_at_ms


def _has_reached_all_regions(delete):
    """Whether a take has won, and has responded too soon to have given up on a slow region."""
    patience_s = min(PROBE_TIMEOUT_S, (delete.deadline_s - delete.invoked_s) / 3)
    return delete.won and delete.answered_s - delete.invoked_s < patience_s


def _may_remove(delete, document):
    """Whether a client that sent this delete or take can have meant the document."""
    if delete.won:
        return _shown(delete) == document.create
    is_over = delete.acknowledged and delete.answered_s < document.sent_s
    return delete.if_match in (None, document.create.content.decode()) and not is_over


def _must_remove(delete, document):
    """Whether the response to a delete or take promises that the document is gone."""
    if not (delete.acknowledged and _may_remove(delete, document)):
        return False
    if delete.won:
        return True
    if delete.options.is_safe and not (delete.by_key or delete.answer.acked):
        # An id means the document that the session has last seen under it.
        seen = [op for op in delete.heard_before if op.document_id == delete.document_id]
        if seen and all(_shown(op) != document.create for op in seen):
            return False
    tombstone = delete.answer.record.tombstone
    return (tombstone is not None and names(tombstone, document.create)) or (
        delete.if_match is None and any(map(delete.follows, document.writes))
    )


def _creations(key):
    for content in key.attempts:
        documents = [one for one in key.documents.values() if one.create.content == content]
        if documents and len(documents) > len(origins := documents[0].origins):
            what = f"{', '.join(map(str, documents))} are from one request: {origins[0]}"
            yield from key.violation("I40", what)
    yield from _successors(key)


def _successors(key):
    """Check the documents of the puts that have named a predecessor."""
    parts, successors = [*key.documents, *key.tombstones], {}
    for document in key.documents.values():
        named, *others = {op.predecessor for op in document.origins}
        if not named or others:
            continue
        put = document.origins[0]
        if not any(
            (part.created_at_ms, part.generation) == (named, document.generation - 1)
            for part in parts
        ):
            yield from key.violation("I40", f"{document} does not follow its predecessor: {put}")
        first = successors.setdefault((named, document.create.content), document)
        if first is not document and not key.exempt(
            destroyed_copies=any(map(key.is_destroyed_since, first.origins))
        ):
            yield from key.violation("I40", f"{first} is back as {document}: {put}")


def _overlaps(key):
    for one, other in combinations(filterfalse(key.was_never_live, key.documents.values()), 2):
        both_s = max(one.stored_s, other.stored_s)
        if both_s < min(one.may_end_s, other.may_end_s) and key.compete(one, other):
            what = f"{one} and {other} are both live at {both_s:.4f} s: {other.origins[0]}"
            yield from key.loss("I9", what, both_s, one, other, is_final=True)


def _deletions(key):
    for (tombstone, at_s), document in product(key.tombstones.items(), key.documents.values()):
        if document.writes and names(tombstone, document.create) and not is_expiry(tombstone):
            what = f"no request explains the tombstone of {document}: {document.writes[0]}"
            yield from key.loss("I41", what, at_s, document)


def _absences(key):
    for op, document in product(key.operations, key.documents.values()):
        is_absent = isinstance(op.answer, KeyNotFound | DocumentNotFound | DocumentDeleted)
        if not is_absent or op.answered_s >= document.may_end_s:
            continue
        # At any level, a node asks a majority before it reports no value, if it can.
        reads_majority = op.answered_s < key.first_fault_s
        may_seem_expired = document.expires_s < inf and key.has_wrong_clock(
            op, *(before for before in op.heard_before if before.document_id == op.document_id)
        )
        for write in document.writes:
            if key.must_see(op, write, reads_majority=reads_majority) and not key.exempt(
                wrong_clock=may_seem_expired or key.has_misdated_token(op, write)
            ):
                yield from key.loss("I1", f"absent: {op}, after {write}", op.answered_s, document)


def _returns(key):
    for document in key.documents.values():
        for op in document.witnesses:
            # A create may be acknowledged although its document has ended in flight.
            if op in document.origins and op.invoked_s <= document.stored_s:
                continue
            for proof in key.proofs_of_end(document, op):
                if not key.exempt(wrong_clock=key.has_misdated_token(op, proof)):
                    what = f"still there: {op}, after {proof}"
                    yield from key.survival("I3", what, document, proof)
            if op.kind is Kind.CREATE:
                continue
            if key.has_expired(document, op):
                if not key.exempt(wrong_clock=key.has_wrong_clock(op)):
                    yield from key.violation("I17", f"read after its time had passed: {op}")
            elif op.invoked_s > key.purge_s(document) and not key.exempt(
                gone_region=key.evidence.is_misled(op.via, op.invoked_s)
            ):
                yield from key.violation("I4", f"back after it was purged: {op}")


def _rejections(key):
    for op in key.operations:
        if op.kind is not Kind.CREATE or not op.by_key:
            continue
        if isinstance(op.answer, IdempotencyKeyDeleted) and op.predecessor:
            if not _may_lack_predecessor(key, op):
                yield from key.violation("I36", f"its predecessor is the latest document: {op}")
        elif isinstance(op.answer, IdempotencyKeyDeleted) and not _is_held_by_delete(key, op):
            # A clock that is behind takes an expired document for live, and so deletes it.
            deletes = [delete for delete in key.deletes if delete.invoked_s <= op.answered_s]
            holds_key = not key.bounds.reuses_deleted_keys
            if not key.exempt(
                wrong_clock=holds_key and any(map(key.is_misdated, deletes)),
                unread_erasure=holds_key and _follows_unread_erasure(key, op),
            ):
                yield from key.violation("I36", f"the key is blocked: {op}")
        if isinstance(op.answer, IdempotencyKeyReused):
            yield from _lost_put(key, op)


def _may_lack_predecessor(key, put):
    """Whether a key may have had another record than the one that a put names, or none."""
    stored = [(one.create, one.stored_s) for one in key.documents.values()]
    stored += key.tombstones.items()
    named = [part for part, _ in stored if part.created_at_ms == put.predecessor]
    generation = min((part.generation for part in named), default=0)
    return (
        any(
            at_s <= put.answered_s
            and part.created_at_ms != put.predecessor
            and (part.created_at_ms > put.predecessor or part.generation >= generation)
            for part, at_s in stored
        )
        or any(at_s <= put.answered_s for at_s in key.purged_s.values())
        or key.exempt(destroyed_copies=key.is_destroyed_since(key.operations[0]))
    )


def _follows_unread_erasure(key, put):
    """Whether an erasure that could not read the key had stored a tombstone before a put."""
    return any(
        (key.document_id, tombstone.deleted_at_ms) in key.evidence.unread_erasures
        for tombstone, at_s in key.tombstones.items()
        if at_s <= put.answered_s
    )


def _may_have_stored(delete, at_s):
    """Whether a tombstone that first appeared at a given time may be that of a delete."""
    return delete.invoked_s <= at_s <= (delete.answered_s if delete.acknowledged else inf)


def _overlooks_expiry(key, tombstone, stored_s):
    """Whether a tombstone takes a key for unused, which its delete had no reason to do."""
    if tombstone.created_at_ms != tombstone.deleted_at_ms or tombstone.expiry_mark:
        return False
    # With a coarse clock, a document can be created and deleted at the same time.
    target = tombstone.generation, tombstone.created_at_ms
    if any((create.generation, create.created_at_ms) == target for create in key.documents):
        return False

    def has_expired(record):
        return record.tombstone is None and 0 < record.expires_at_ms <= tombstone.deleted_at_ms

    deletes = [op for op in key.deletes if _may_have_stored(op, stored_s)]
    is_void = any(_may_have_stored(op, stored_s) for op in key.void_deletes)
    return (is_void or bool(deletes)) and all(
        not op.is_implied
        and key.majority_has(op, has_expired)
        and key.majority_has(op, has_expired, stored_s)
        for op in deletes
    )


def _lost_put(key, put):
    """Check that a put has lost to a document that may have been live."""
    what = f"no other request's document was live: {put}"
    proofs = {
        document: key.proofs_of_end(document, put)
        for document in key.documents.values()
        if document.origins != [put] and document.stored_s <= put.answered_s
    }
    unexpired = [document for document in proofs if not key.has_expired(document, put)]
    if not all(proofs[document] for document in unexpired) or key.exempt(
        wrong_clock=key.has_wrong_clock(put) and not all(proofs.values()),
        destroyed_copies=any(all(map(key.is_destroyed_since, proofs[one])) for one in unexpired),
        regional_reuse=any(
            all(key.is_unknown_to(proof, one) for proof in proofs[one]) for one in unexpired
        ),
    ):
        return
    yield from key.violation("I38", what)


def _is_held_by_delete(key, put):
    """Whether a put may have found a document that was deleted before its expiry."""
    return not key.bounds.reuses_deleted_keys and any(
        at_s <= put.answered_s
        and tombstone.deleted_at_ms < key.expiry_ms_of_deleted(tombstone)
        and not _overlooks_expiry(key, tombstone, at_s)
        and not any(
            key.must_see(put, write) and not key.is_destroyed_since(write)
            for later in key.documents.values()
            if later.create.created_at_ms > tombstone.created_at_ms
            if later.generation > tombstone.generation
            or later.stored_s > key.purged_s.get(tombstone, inf)
            for write in later.writes
        )
        for tombstone, at_s in key.tombstones.items()
    )
