"""Judges the history of a workload. It does no IO.

A rule looks at the history of one document. Every create has its own value, so a value that a read
returns identifies its create.

Rules
-----
1. Only the order of requests counts, never their duration. A request precedes another if it ended
   before the other started. A TTL or a retention period only ever excuses a result, except that a
   value must not outlive its TTL.
2. A failed request with an unknown outcome may take effect at any later time, or never.
3. A read must reflect an earlier write only if the documentation promises that (``must_see``).
   What it promises below a quorum depends on the faults, so it is judged only if they are known.
4. A key holds a series of values, and each is judged on its own. A value gives way to the next only
   after it may have expired or may have been removed, and a request removes at most one of the
   values that were elected in a region.
5. The erasure of a subject removes only values that name the subject, and all of those that were
   stored before it started, whatever their consistency level.
6. A secret is judged like any document. Its withdrawal is a take that returns nothing. A query of
   its status is a read without content, which finds the secret absent unless that is "waiting".
7. A rule yields every operation that could have broken it, so that the report can count them.
8. A request at the safe level is judged like one at a strict quorum, whatever the faults. A safe
   read differs in two ways, because one replica may serve it. It stores nothing, so it binds no
   later request. And only the leases of a write's own region are sure to have ended.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import combinations, filterfalse, islice
from math import inf
from typing import Final, NamedTuple

from scripts.exemptions import Exemptions
from scripts.stage.disruptions import Disruption, may_hide
from scripts.stage.workload.history import (
    ABSENT,
    FAILED,
    MARK_BYTES,
    UNKNOWN_REGION,
    Effect,
    Operation,
    Quorum,
    Result,
    address_of,
    by_document,
)
from scripts.stage.workload.kinds import expected_of
from scripts.stage.workload.target import Target

_REMOVALS: Final = (Effect.DELETE, Effect.ERASE, Effect.TAKE)
_POSSIBLY_APPLIED: Final = (Result.OK, Result.UNKNOWN, Result.UNEXPECTED)
_REJECTED_FOR_KEY: Final = (Result.KEY_IN_USE, Result.GONE)


class Violation(NamedTuple):
    """A broken rule."""

    #: The name of the rule, such as ``writes_survive``.
    rule: str
    problem: str
    #: The operation that broke the rule, and the history of its document.
    culprit: Operation | None = None
    history: DocumentHistory | None = None

    def __str__(self) -> str:
        if self.culprit is None:
            return self.problem
        return f"{self.culprit.document.name}: {self.problem} ({self.culprit.kind})"


class Judgement(NamedTuple):
    """The result of checking a history."""

    violations: list[Violation]
    #: By the name of a rule, the number of operations on which it was checked.
    checked: Counter[str]
    #: The reads that missed an acknowledged write, whether or not that was allowed.
    stale_reads: list[Operation]


class DocumentHistory:
    """The operations on one document, and the questions that several rules ask about them."""

    def __init__(
        self,
        operations: list[Operation],
        target: Target,
        disruptions: Sequence[Disruption] | None = None,
    ) -> None:
        self.operations, self.target, self._disruptions = operations, target, disruptions
        self.creates = self.with_effect(Effect.CREATE)
        #: The reads and takes that got a definite response.
        self.reads = _definite(self.with_effect(Effect.READ, Effect.TAKE))
        #: The deletes, erasures and takes that may have taken effect.
        self.removals = _possibly_applied(self.with_effect(*_REMOVALS))
        #: For each value that was stored, the operations that acknowledged or returned it, in the
        #: order of their responses.
        self.witnesses: dict[str, list[Operation]] = {}
        for operation in sorted(_succeeded(operations), key=lambda operation: operation.ended_s):
            if operation.value:
                self.witnesses.setdefault(operation.value, []).append(operation)
        #: The first witness of each value.
        self.proofs = {value: witnesses[0] for value, witnesses in self.witnesses.items()}
        self._creates_by_value: dict[str, list[Operation]] = {}
        for create in self.creates:
            self._creates_by_value.setdefault(create.value, []).append(create)
        # A busy key has hundreds of values, and the rules ask about each of them many times.
        self.possible_removals_of = cache(self._possible_removals_of)
        self.replaced_by_s = cache(self._replaced_by_s)
        self.acknowledged_removals_of = cache(self._acknowledged_removals_of)

    def with_effect(self, *effects: Effect) -> list[Operation]:
        return [operation for operation in self.operations if operation.effect in effects]

    def creates_of(self, value: str) -> list[Operation]:
        return self._creates_by_value.get(value, [])

    def compete(self, first: str, second: str) -> bool:
        """Whether the elections of two values share a region, so that neither misses the other."""
        firsts, seconds = self.creates_of(first), self.creates_of(second)
        return bool(firsts and seconds) and _share_a_region(firsts[0], seconds[0])

    def is_elected_in(self, region: str, value: str) -> bool:
        """Whether a value's election is known to have included a region."""
        return any(_reaches(create, region) for create in self.creates_of(value)[:1])

    def may_be_destroyed(self, create: Operation) -> bool:
        """Whether a create has reported a single copy, and a fault may have destroyed that."""
        return create.has_single_copy and any(
            fault.destroys_disk and fault.until_s > create.started_s
            for fault in self._disruptions or ()
        )

    def may_have_ended(self, value: str, by_s: float) -> bool:
        """Whether a value may have been removed, or may have expired, by the given time."""
        return self.may_have_expired(value, by_s) or any(
            removal.started_s < by_s for removal in self.possible_removals_of(value)
        )

    def may_have_expired(self, value: str, by_s: float) -> bool:
        return any(
            create.ttl_s and create.started_s + create.ttl_s - self.target.clock_skew_s < by_s
            for create in self.creates_of(value)
        )

    def may_be_stored_twice(self, value: str) -> bool:
        """Whether a put was repeated, and a late attempt may store its value after a removal."""
        attempts = [put for put in _possibly_applied(self.creates_of(value)) if put.is_put]
        was_repeated = len(attempts) > 1 and attempts != _succeeded(attempts)
        return was_repeated and self.target.reuses_deleted_keys

    def has_expired_for(self, request: Operation, value: str) -> bool:
        """Whether a stored value had expired on every clock when a request started."""
        age_s = request.started_s - self.proofs[value].ended_s
        return any(
            create.ttl_s and age_s > create.ttl_s + self.target.clock_skew_s
            for create in self.creates_of(value)[:1]
        )

    def is_removed_for(self, request: Operation, value: str) -> bool:
        """Whether a request must see the removal of a stored value."""
        return any(self.must_see(request, found) for found in self.acknowledged_removals_of(value))

    def is_visibly_removed_for(self, read: Operation, value: str) -> bool:
        """Whether a read must see the removal of a stored value, whatever its level and session.

        The erasure of a subject may be acknowledged before every node has applied it.
        """
        return self._disruptions is not None and any(
            removal.ended_s < read.started_s
            and removal.region == read.region != UNKNOWN_REGION
            and not removal.subjects
            and not may_hide(self._disruptions, removal, read)
            for removal in self.acknowledged_removals_of(value)
        )

    def stale_reads(self) -> Iterator[Operation]:
        """Yield the reads that missed a create, or returned a value after its removal."""
        for read in self.reads:
            removals = self.acknowledged_removals_of(read.value) if read.value else ()
            if read.is_stale or any(removal.ended_s < read.started_s for removal in removals):
                yield read

    def values_during(self, request: Operation) -> Iterator[str]:
        """Yield the values that a request may have found live, newest first."""
        for create in reversed(self.creates):
            value = create.value
            if create.result in _POSSIBLY_APPLIED and create.started_s < request.ended_s:
                has_ended = value in self.proofs and (
                    self.has_expired_for(request, value) or self.is_removed_for(request, value)
                )
                if not has_ended:
                    yield value

    def _replaced_by_s(self, value: str) -> float:
        """Return the time at which a stored value was first known to have a successor, or inf."""
        successors = (
            proof.ended_s
            for successor, proof in self.proofs.items()
            if self.compete(value, successor)
            and all(
                create.started_s > self.proofs[value].ended_s
                for create in self.creates_of(successor)
            )
        )
        return next(successors, inf)

    def _possible_removals_of(self, value: str) -> list[Operation]:
        """Return the removals, except those of another value and those that preceded the value."""
        creates = self.creates_of(value)
        return [
            removal
            for removal in self.removals
            if self._selects(removal, value)
            if removal.result is not Result.OK
            or removal.value == value
            or not (
                self.compete(removal.value, value)
                or all(self.must_see(create, removal) for create in creates)
            )
        ]

    def _acknowledged_removals_of(self, value: str) -> list[Operation]:
        """Return the successful removals that returned a value, or started after it was stored.

        A delete that misses a key's first value removes it nevertheless. A delete that misses a
        later value removes the previous one instead.
        """
        if self.may_be_stored_twice(value):
            return []
        stored_s = self.proofs[value].ended_s
        is_first = not any(removal.started_s < stored_s for removal in self.removals) and not any(
            other != value and self.may_have_expired(other, stored_s)
            for other in self._creates_by_value
        )
        return [
            removal
            for removal in _succeeded(self.removals)
            if self._selects(removal, value)
            if removal.value == value
            or ((is_first or removal.subjects) and stored_s < removal.started_s)
            or any(self.must_see(removal, witness) for witness in self.witnesses[value])
        ]

    def _selects(self, removal: Operation, value: str) -> bool:
        """Whether a removal names the document itself, or a subject of the value."""
        return not removal.subjects or any(
            removal.subjects[0] in create.subjects for create in self.creates_of(value)
        )

    def must_see(self, request: Operation, earlier: Operation) -> bool:
        """Whether a request is promised to reflect what an earlier one has written or returned."""
        if request.is_final and not earlier.is_final:
            # The two may have been timed by the clocks of different machines.
            return True
        if request.started_s < earlier.ended_s:
            return False
        if request.session and request.session == earlier.session:
            return request.ended_s < earlier.started_s + self.target.retention_s
        if earlier.is_safe and earlier.effect is Effect.READ:
            return False
        if request.is_safe and request.effect is Effect.READ and request.value:
            is_here = earlier.region == request.region and not earlier.may_have_failed_over
            if not is_here:
                return False
        # An election reads a majority, even if its create is then stored on fallback nodes.
        reads_majority = request.quorum is not Quorum.WEAK or request.is_put
        is_strict = reads_majority and earlier.quorum is not Quorum.WEAK
        return is_strict and _share_a_region(request, earlier)


#: Each operation on which a rule was checked, with its problem, or "" if it keeps the rule.
Checks = Iterator[tuple[Operation, str]]
Rule = Callable[[DocumentHistory], Checks]


def _problem_if(is_broken: object, problem: str) -> str:
    return problem if is_broken else ""


def _definite(operations: Iterable[Operation]) -> list[Operation]:
    return [operation for operation in operations if operation.result not in FAILED]


def _succeeded(operations: Iterable[Operation]) -> list[Operation]:
    return [operation for operation in operations if operation.result is Result.OK]


def _possibly_applied(operations: Iterable[Operation]) -> list[Operation]:
    return [operation for operation in operations if operation.result in _POSSIBLY_APPLIED]


def _share_a_region(first: Operation, second: Operation) -> bool:
    return _reaches(first, second.region) or second.quorum is Quorum.EVERY_REGION


def _reaches(request: Operation, region: str) -> bool:
    return request.quorum is Quorum.EVERY_REGION or request.region == region != UNKNOWN_REGION


# Safety -------------------------------------------------------------------------------------------


def responses_are_expected(history: DocumentHistory) -> Checks:
    for operation in history.operations:
        problem = f"no fault explains the response {operation.detail!r}"
        yield operation, _problem_if(operation.result is Result.UNEXPECTED, problem)


def content_is_intact(history: DocumentHistory) -> Checks:
    """A read returns only what its own tenant wrote to the document, with its media type."""
    for read in history.reads:
        creates = history.creates_of(read.value)
        if read.value and not creates:
            yield read, "returned content that its tenant never wrote there"
        elif read.value:
            is_changed = read.media_type not in (None, creates[0].media_type)
            yield read, _problem_if(is_changed, f"returned the media type {read.media_type!r}")


def writes_survive(history: DocumentHistory) -> Checks:
    """An acknowledged create stays readable until it is removed or expires.

    This also finds a delete or take that took effect although its response denied that, and a race
    of takes that everyone lost.
    """
    acknowledged = [*filterfalse(history.may_be_destroyed, _succeeded(history.creates))]
    problem = "missed an acknowledged create that no request admits to have removed"
    for read in history.reads:
        if any(
            history.must_see(read, create)
            and not history.may_have_ended(create.value, read.ended_s)
            for create in acknowledged
        ):
            yield read, _problem_if(read.result in ABSENT, problem)


def removals_last(history: DocumentHistory) -> Checks:
    for read in history.reads:
        if read.value and history.is_removed_for(read, read.value):
            yield read, "returned content after its removal was acknowledged"
        elif any(history.is_removed_for(read, value) for value in history.proofs):
            yield read, ""


def removals_are_visible(history: DocumentHistory) -> Checks:
    """A read needs no quorum and no session to see a removal, even if a replica is slow."""
    for read in history.reads:
        has_quorum = read.quorum is not Quorum.WEAK and not read.is_safe
        if has_quorum or read.session or read.is_final:
            continue
        if read.value and history.is_visibly_removed_for(read, read.value):
            yield read, "returned removed content, although no fault allows a stale read"
        elif any(history.is_visibly_removed_for(read, value) for value in history.proofs):
            yield read, ""


def values_never_return(history: DocumentHistory) -> Checks:
    """A read returns no value that an earlier request has seen replaced."""
    sent_s = {create.value: create.started_s for create in reversed(history.creates)}
    for read in history.reads:
        if read.value and len(history.proofs) > 1:
            is_replaced = any(
                sent_s.get(successor, 0.0) > history.proofs[read.value].ended_s
                and history.compete(read.value, successor)
                and any(history.must_see(read, witness) for witness in witnesses)
                for successor, witnesses in history.witnesses.items()
            )
            yield read, _problem_if(is_replaced, "returned a value after its successor")


def tombstones_are_retained(history: DocumentHistory) -> Checks:
    """A deleted document is reported as deleted, not as unknown, until its tombstone is purged."""
    if not history.removals or any(create.ttl_s for create in history.creates):
        return
    first_s = min(removal.started_s for removal in history.removals)
    purge_s = first_s + history.target.retention_s - history.target.clock_skew_s
    problem = "found no tombstone within the retention period"
    for read in history.reads:
        if (
            read.result in (Result.NOT_FOUND, Result.GONE)
            and read.ended_s < purge_s
            and any(history.must_see(read, create) for create in _succeeded(history.creates))
        ):
            yield read, _problem_if(read.result is Result.NOT_FOUND, problem)


def values_expire(history: DocumentHistory) -> Checks:
    for read in history.reads:
        if read.value and history.has_expired_for(read, read.value):
            yield read, "returned content after its TTL"
        elif any(history.has_expired_for(read, value) for value in history.proofs):
            yield read, ""


def keys_have_one_value(history: DocumentHistory) -> Checks:
    """Of two competing values, one has ended before the other is acknowledged or readable."""
    proofs = list(history.proofs.values())
    culprits = [
        last
        for rival, last in combinations(proofs, 2)
        if history.compete(rival.value, last.value)
        and not history.may_have_ended(rival.value, last.ended_s)
        and not history.may_have_ended(last.value, rival.ended_s)
    ]
    # By that test alone, one removal with an unknown outcome would excuse every later value.
    for region in {create.region for create in history.creates}:
        elected = [proof for proof in proofs if history.is_elected_in(region, proof.value)]
        culprits += islice(_values_beyond_removals(history, elected), 1)
    first = min(culprits, key=lambda proof: proof.ended_s, default=None)
    if len({create.value for create in history.creates}) > 1 or first:
        for proof in proofs:
            yield proof, _problem_if(proof is first, "the key has two values")


def _values_beyond_removals(
    history: DocumentHistory, proofs: list[Operation]
) -> Iterator[Operation]:
    """Yield each proof by whose time the removals can't have ended all values but one.

    The values must compete with each other, so that each needs a removal of its own. Values of
    different regions don't: they may conflict, and one removal then ends both. The values are
    paired with removals by a maximum bipartite matching, which grows along augmenting paths.
    """
    # By the ``id`` of a removal, the value that it has ended.
    matching: dict[int, str] = {}
    # For each value that has not expired, the time by which it has ended unless it is the last.
    deadlines_s: dict[str, float] = {}

    def match(value: str, visited: set[int]) -> bool:
        possible = history.possible_removals_of(value)
        removals = [id(removal) for removal in possible if removal.started_s < deadlines_s[value]]
        for removal in sorted(removals, key=matching.__contains__):
            if removal not in visited:
                visited.add(removal)
                if removal not in matching or match(matching[removal], visited):
                    matching[removal] = value
                    return True
        return False

    previous_s = -inf
    for proof in proofs:
        by_s = dict.fromkeys(deadlines_s, proof.ended_s) | {proof.value: previous_s}
        deadlines_s = {
            value: min(at_s, history.replaced_by_s(value))
            for value, at_s in by_s.items()
            if not history.may_have_expired(value, at_s)
        }
        matching = {removal: value for removal, value in matching.items() if value in deadlines_s}
        if sum(not match(value, set()) for value in deadlines_s.keys() - matching.values()) > 1:
            yield proof
        previous_s = proof.ended_s


def takes_have_one_winner(history: DocumentHistory) -> Checks:
    """A value is taken at most once. A Redis DEL is a take that does not reveal its value."""
    taken = set[str]()
    for take in _succeeded(history.with_effect(Effect.TAKE)):
        values = {take.value} if take.value else set(history.values_during(take))
        is_second = values <= taken and not any(map(history.may_be_stored_twice, values))
        yield take, _problem_if(is_second, "two takes won the same document")
        if len(values - taken) == 1:
            taken |= values


# True outcomes ------------------------------------------------------------------------------------


def rejected_creates_have_no_effect(history: DocumentHistory) -> Checks:
    if not address_of(history.operations) and not history.proofs:
        # Without an id or a key, no read could show the effect.
        return
    for value, create in {create.value: create for create in history.creates}.items():
        if not _possibly_applied(history.creates_of(value)):
            yield create, _problem_if(value in history.proofs, "a rejected create took effect")


def creates_lose_only_to_others(history: DocumentHistory) -> Checks:
    """A create is told that its key is in use only if another request can have used the key."""
    problem = "a create without a rival was told that its key is in use"
    for create in history.creates:
        if create.result in _REJECTED_FOR_KEY:
            has_rival = (
                history.may_have_expired(create.value, create.ended_s)
                or any(removal.started_s < create.ended_s for removal in history.removals)
                or any(
                    rival.value != create.value and rival.started_s < create.ended_s
                    for rival in history.creates
                )
            )
            yield create, _problem_if(not has_rival, problem)


def subjects_are_found(history: DocumentHistory) -> Checks:
    """An erasure reports a subject as unknown only if none of its documents is live."""
    for erasure in _definite(history.with_effect(Effect.ERASE)):
        if erasure.subjects:
            is_missed = erasure.result in ABSENT and any(
                set(erasure.subjects) & set(create.subjects)
                and create.ended_s < erasure.started_s
                and not history.may_have_ended(create.value, erasure.ended_s)
                for create in _succeeded(history.creates)
            )
            yield erasure, _problem_if(is_missed, "did not find the subject of a live document")


def statuses_are_true(history: DocumentHistory) -> Checks:
    """A secret's status is never false. The other rules limit when it may be "unknown"."""
    for report in history.operations:
        if report.status:
            reason = _refutation_of_status(history, report)
            yield (
                report,
                _problem_if(reason, f"reported the status {report.status!r}, but {reason}"),
            )


def _refutation_of_status(history: DocumentHistory, report: Operation) -> str:
    """Return why a reported status is false, or "" if it may be true."""
    value, status = history.creates[0].value, report.status
    causes = [
        "withdrawn" if removal.is_withdrawal or removal.subjects else "taken"
        for removal in history.removals
        if removal.started_s < report.ended_s
    ]
    causes += ["expired"] * history.may_have_expired(value, report.ended_s)
    if status == "waiting":
        has_ended = history.is_removed_for(report, value) or any(
            earlier.status not in ("", "waiting", "unknown") and history.must_see(report, earlier)
            for earlier in history.operations
        )
        return "it had ended" if has_ended or history.has_expired_for(report, value) else ""
    if status in ("withdrawn", "expired") and any(read.value for read in history.reads):
        return "a take has won"
    return "" if status in ("unknown", *causes) else "nothing can have caused that"


# Progress -----------------------------------------------------------------------------------------


def ended_keys_are_free(history: DocumentHistory) -> Checks:
    """A put loses only to a live value, or to a delete if deleted keys are not reused."""
    problem = "the key is blocked: a put was rejected although it had no value"
    for put in history.creates:
        if put.is_put and put.result in _REJECTED_FOR_KEY:
            is_held_by_delete = not history.target.reuses_deleted_keys and any(
                removal.started_s < put.ended_s for removal in history.removals
            )
            is_held = is_held_by_delete or any(history.values_during(put))
            yield put, _problem_if(not is_held, problem)


def documents_are_readable(history: DocumentHistory) -> Checks:
    """After the faults, every region gives a definite response for every document."""
    reads = [read for read in history.with_effect(Effect.READ) if read.is_final]
    if address_of(history.operations):
        silent = history.target.http.keys() - {read.region for read in _definite(reads)}
        problem = f"cannot be read in region {', '.join(sorted(silent))}"
        yield history.operations[-1], _problem_if(silent, problem)


def documents_can_be_taken(history: DocumentHistory) -> Checks:
    """After the faults, a take gets a definite response, and wins if the document is live."""
    takes = [take for take in history.with_effect(Effect.TAKE) if take.is_final]
    if not takes:
        return
    is_live = any(
        read.is_final and read.value and not history.may_have_expired(read.value, takes[-1].ended_s)
        for read in history.reads
    )
    if takes[-1].result in FAILED:
        yield takes[-1], "cannot be taken after the faults have ended"
    else:
        is_stuck = is_live and not _possibly_applied(takes)
        yield takes[-1], _problem_if(is_stuck, "can be read, but not taken")


def secrets_settle(history: DocumentHistory) -> Checks:
    """After the faults and a take, a secret's status names its end, until that may be purged."""
    last, target = history.operations[-1], history.target
    if last.is_final and last.document.secret:
        purge_s = history.creates[0].started_s + target.retention_s - target.clock_skew_s
        is_purged = last.result is Result.NO_VALUE and last.ended_s >= purge_s
        is_settled = last.result is Result.GONE or is_purged
        yield (
            last,
            _problem_if(not is_settled, "its end is not reported after the faults have ended"),
        )


def free_keys_can_be_set(history: DocumentHistory) -> Checks:
    """After the faults, a key accepts a create if it has no record, or if it may be reused."""
    last = history.operations[-1]
    if last.is_final and last.effect is Effect.CREATE:
        is_blocked = last.result not in (Result.OK, Result.GONE)
        yield last, _problem_if(is_blocked, "the key is blocked: it can be neither read nor set")


#: Each rule, with the guarantee that it checks.
RULES: Final[Mapping[Rule, str]] = {
    writes_survive: "An acknowledged create is not lost",
    removals_last: "A delete holds for default and quorum reads, and sessions",
    removals_are_visible: "A delete is visible at any level, despite one faulty node",
    takes_have_one_winner: "A document or secret is taken at most once",
    content_is_intact: "A read returns exactly what its own tenant wrote",
    keys_have_one_value: "A contested key has one value at a time",
    values_never_return: "A key's value never returns after its successor",
    values_expire: "No document outlives its TTL",
    tombstones_are_retained: "A tombstone lasts for its retention period",
    responses_are_expected: "No error occurs that a fault does not explain",
    rejected_creates_have_no_effect: "A rejected create has no effect",
    creates_lose_only_to_others: "A create loses its key only to another request",
    ended_keys_are_free: "A put is rejected only while its key is held",
    subjects_are_found: "An erasure finds its subject's documents",
    statuses_are_true: "A secret's status is true",
    documents_are_readable: "After the faults, every document can be read",
    documents_can_be_taken: "After the faults, every live document can be taken",
    free_keys_can_be_set: "After the faults, every free key can be set",
    secrets_settle: "After the faults, every secret's status names its end",
}


def judge(
    history: Iterable[Operation], target: Target, disruptions: Sequence[Disruption] | None = None
) -> Judgement:
    """Judge a history whose documents were read back at the end.

    Args:
        disruptions: All faults during the history, or None if they are unknown.
    """
    judgement = Judgement([], Counter(), [])
    for operations in by_document(history):
        document = DocumentHistory(operations, target, disruptions)
        judgement.stale_reads.extend(document.stale_reads())
        for rule in RULES:
            for operation, problem in rule(document):
                judgement.checked[rule.__name__] += 1
                if problem:
                    violation = Violation(rule.__name__, problem, operation, document)
                    judgement.violations.append(violation)
    return judgement


# The history as a whole ---------------------------------------------------------------------------


def check_coverage(history: Iterable[Operation], target: Target) -> list[Violation]:
    """Return a violation for each kind of request that the target supports but never served."""
    served = {name for done in _succeeded(history) for name in (done.kind, *done.traits)}
    return [
        Violation(check_coverage.__name__, f"no request succeeded of the kind: {name}")
        for name in expected_of(target)
        if name not in served
    ]


def erased_marks(history: Sequence[Operation], target: Target) -> set[str]:
    """Return the marks of the contents whose erasure or take was acknowledged, and of secrets.

    No file may have even a waiting secret's content.
    """
    documents = (DocumentHistory(operations, target) for operations in by_document(history))
    secrets = {done.value[:MARK_BYTES] for done in history if done.document.secret and done.value}
    return secrets | {
        value[:MARK_BYTES]
        for document in documents
        for value in document.proofs
        for removal in document.acknowledged_removals_of(value)
        if removal.effect is not Effect.DELETE
    }


def check_erasure(
    erased: set[str], node: str, found: set[str], quarantined: set[str], exempt: Exemptions
) -> list[Violation]:
    """Judge the marks that were found in a node's files after the erasure deadline.

    Args:
        quarantined: The marks of the stale copies that the node keeps for an operator.
    """
    left = [mark for mark in erased & found if not exempt(mark, quarantined=mark in quarantined)]
    if not left:
        return []
    problem = f"{node} still holds {len(left):,} erased documents, such as {min(left)}"
    return [Violation(check_erasure.__name__, problem)]


def check_search(live: Iterable[Operation], found: set[str]) -> list[Violation]:
    """Check that a search finds live content. Otherwise, finding no erased one proves nothing."""
    if any(operation.value[:MARK_BYTES] in found for operation in live):
        return []
    return [Violation(check_search.__name__, "the search finds no live document in the files")]
