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
4. Once a value may have been deleted or may have expired, its key may hold another value.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import combinations
from typing import Final, NamedTuple

from scripts.stage.workload.history import (
    ABSENT,
    FAILED,
    MARK_BYTES,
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


class Violation(NamedTuple):
    """A broken rule."""

    #: The name of the rule, such as ``writes_survive``.
    rule: str
    problem: str
    #: The operation that broke the rule, and the history of its document.
    culprit: Operation | None = None
    history: "DocumentHistory | None" = None

    def __str__(self) -> str:
        if self.culprit is None:
            return self.problem
        return f"{self.culprit.document.name}: {self.problem} ({self.culprit.kind})"


class DocumentHistory:
    """The operations on one document, and the questions that several rules ask about them."""

    def __init__(self, operations: list[Operation], target: Target) -> None:
        self.operations, self.target = operations, target
        self.creates = self.with_effect(Effect.CREATE)
        self.reads = self.with_effect(Effect.READ, Effect.TAKE)
        self.removals = self.with_effect(*_REMOVALS)
        #: For each value that was stored, the first operation that acknowledged or returned it.
        self.proofs: dict[str, Operation] = {}
        for operation in sorted(operations, key=lambda operation: operation.ended_s):
            if operation.result is Result.OK and operation.value:
                self.proofs.setdefault(operation.value, operation)

    def with_effect(self, *effects: Effect) -> list[Operation]:
        return [operation for operation in self.operations if operation.effect in effects]

    def creates_of(self, value: str) -> list[Operation]:
        return [create for create in self.creates if create.value == value]

    def may_have_ended(self, value: str, by_s: float) -> bool:
        """Whether a value may have been removed, or may have expired, by the given time."""
        return self.may_have_expired(value, by_s) or any(
            removal.result in _POSSIBLY_APPLIED and removal.started_s < by_s
            for removal in self.removals
        )

    def may_have_expired(self, value: str, by_s: float) -> bool:
        return any(
            create.ttl_s and create.started_s + create.ttl_s - self.target.clock_skew_s < by_s
            for create in self.creates_of(value)
        )

    def acknowledged_removals_of(self, value: str) -> list[Operation]:
        """Return the successful removals that returned a value, or started after it was stored."""
        stored_s = self.proofs[value].ended_s
        return [
            removal
            for removal in _succeeded(self.removals)
            if removal.value == value or stored_s < removal.started_s
        ]

    def must_see(self, read: Operation, write: Operation) -> bool:
        """Whether a read is promised to reflect an acknowledged write."""
        if read.is_final and not write.is_final:
            # The two may have been timed by the clocks of different machines.
            return True
        if read.started_s < write.ended_s:
            return False
        if read.session and read.session == write.session:
            return read.ended_s < write.started_s + self.target.retention_s
        is_strict = Quorum.WEAK not in (read.quorum, write.quorum)
        return is_strict and _share_a_region(read, write)


#: Yields each operation that breaks the rule, with the problem.
Rule = Callable[[DocumentHistory], Iterator[tuple[Operation, str]]]


def _succeeded(operations: Iterable[Operation]) -> list[Operation]:
    return [operation for operation in operations if operation.result is Result.OK]


def _share_a_region(first: Operation, second: Operation) -> bool:
    return first.region == second.region or Quorum.EVERY_REGION in (first.quorum, second.quorum)


# Safety -------------------------------------------------------------------------------------------


def responses_are_expected(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    for operation in history.operations:
        if operation.result is Result.UNEXPECTED:
            yield operation, f"no fault explains the response {operation.detail!r}"


def content_is_intact(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    """A read returns only what its own tenant wrote to the document, with its media type."""
    for read in history.reads:
        creates = history.creates_of(read.value)
        if read.value and not creates:
            yield read, "returned content that its tenant never wrote there"
        elif read.value and read.media_type not in (None, creates[0].media_type):
            yield read, f"returned the media type {read.media_type!r}"


def writes_survive(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    """An acknowledged create stays readable until it is removed or expires.

    This also finds a delete or take that took effect although its response denied that, and a race
    of takes that everyone lost.
    """
    for read in history.reads:
        if read.result in ABSENT and any(
            history.must_see(read, create)
            and not history.may_have_ended(create.value, read.ended_s)
            for create in _succeeded(history.creates)
        ):
            yield read, "missed an acknowledged create that no request admits to have removed"


def removals_last(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    for read in history.reads:
        if read.value and any(
            history.must_see(read, removal)
            for removal in history.acknowledged_removals_of(read.value)
        ):
            yield read, "returned content after its removal was acknowledged"


def tombstones_are_retained(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    """A deleted document is reported as deleted, not as unknown, until its tombstone is purged."""
    removals = [removal for removal in history.removals if removal.result in _POSSIBLY_APPLIED]
    if not removals or any(create.ttl_s for create in history.creates):
        return
    first_s = min(removal.started_s for removal in removals)
    purge_s = first_s + history.target.retention_s - history.target.clock_skew_s
    for read in history.reads:
        if (
            read.result is Result.NOT_FOUND
            and read.ended_s < purge_s
            and any(history.must_see(read, create) for create in _succeeded(history.creates))
        ):
            yield read, "found no tombstone within the retention period"


def values_expire(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    for read in history.reads:
        for create in history.creates_of(read.value)[:1]:
            age_s = read.started_s - history.proofs[read.value].ended_s
            if create.ttl_s and age_s > create.ttl_s + history.target.clock_skew_s:
                yield read, "returned content after its TTL"


def keys_have_one_value(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    """Of two creates whose elections share a region, at most one is acknowledged or readable."""
    for first, second in combinations(history.proofs.values(), 2):
        creates = [history.creates_of(proof.value) for proof in (first, second)]
        if (
            all(creates)
            and _share_a_region(creates[0][0], creates[1][0])
            and not history.may_have_ended(first.value, second.ended_s)
            and not history.may_have_expired(second.value, first.ended_s)
        ):
            yield second, "the key has two values"


def takes_have_one_winner(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    """A value is taken at most once. A Redis DEL is a take that does not reveal its value."""
    for first, second in combinations(_succeeded(history.with_effect(Effect.TAKE)), 2):
        if first.value and second.value:
            is_same = first.value == second.value
        else:
            # A key gets a second value only from a create that comes after a removal or an expiry.
            is_same = not any(
                create.result in _POSSIBLY_APPLIED
                and (create.ttl_s or create.ended_s > min(first.started_s, second.started_s))
                for create in history.creates
            )
        if is_same:
            yield second, "two takes won the same document"


# True outcomes ------------------------------------------------------------------------------------


def rejected_creates_have_no_effect(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    for value in history.proofs:
        creates = history.creates_of(value)
        if creates and not any(create.result in _POSSIBLY_APPLIED for create in creates):
            yield creates[-1], "a rejected create took effect"


def creates_lose_only_to_others(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    """A create is told that its key is in use only if another request can have used the key."""
    for create in history.creates:
        if (
            create.result in (Result.KEY_IN_USE, Result.GONE)
            and not history.may_have_ended(create.value, create.ended_s)
            and not any(
                rival.value != create.value and rival.started_s < create.ended_s
                for rival in history.creates
            )
        ):
            yield create, "a create without a rival was told that its key is in use"


# Progress -----------------------------------------------------------------------------------------


def documents_are_readable(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    """After the faults, every region gives a definite response for every document."""
    reads = [read for read in history.with_effect(Effect.READ) if read.is_final]
    responded = {read.region for read in reads if read.result not in FAILED}
    if address_of(history.operations) and (silent := history.target.http.keys() - responded):
        yield history.operations[-1], f"cannot be read in region {', '.join(sorted(silent))}"


def documents_can_be_taken(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    """After the faults, a take gets a definite response, and wins if the document is live."""
    final = [read for read in history.reads if read.is_final]
    takes = [take for take in final if take.effect is Effect.TAKE]
    if not takes:
        return
    is_live = any(
        read.value and not history.may_have_expired(read.value, takes[-1].ended_s) for read in final
    )
    if takes[-1].result in FAILED:
        yield takes[-1], "cannot be taken after the faults have ended"
    elif is_live and not any(take.result in _POSSIBLY_APPLIED for take in takes):
        yield takes[-1], "can be read, but not taken"


def free_keys_can_be_set(history: DocumentHistory) -> Iterator[tuple[Operation, str]]:
    """After the faults, a key without a record accepts a create."""
    last = history.operations[-1]
    if (
        last.is_final
        and last.effect is Effect.CREATE
        and last.result not in (Result.OK, Result.GONE)
    ):
        yield last, "the key is blocked: it can be neither read nor set"


RULES: Final[Sequence[Rule]] = (
    responses_are_expected,
    content_is_intact,
    writes_survive,
    removals_last,
    tombstones_are_retained,
    values_expire,
    keys_have_one_value,
    takes_have_one_winner,
    rejected_creates_have_no_effect,
    creates_lose_only_to_others,
    documents_are_readable,
    documents_can_be_taken,
    free_keys_can_be_set,
)


def check(history: Iterable[Operation], target: Target) -> list[Violation]:
    """Return the violations in a history whose documents were read back at the end."""
    violations = []
    for operations in by_document(history):
        document = DocumentHistory(operations, target)
        for rule in RULES:
            violations += [
                Violation(rule.__name__, problem, culprit, document)
                for culprit, problem in rule(document)
            ]
    return violations


# The history as a whole ---------------------------------------------------------------------------


def check_coverage(history: Iterable[Operation], target: Target) -> list[Violation]:
    """Return a violation for each kind of request that the target supports but never served."""
    served = {name for done in _succeeded(history) for name in (done.kind, *done.traits)}
    return [
        Violation(check_coverage.__name__, f"no request succeeded of the kind: {name}")
        for name in expected_of(target)
        if name not in served
    ]


def erased_marks(history: Iterable[Operation], target: Target) -> set[str]:
    """Return the marks of the contents whose erasure or take was acknowledged."""
    documents = (DocumentHistory(operations, target) for operations in by_document(history))
    return {
        value[:MARK_BYTES]
        for document in documents
        for value in document.proofs
        for removal in document.acknowledged_removals_of(value)
        if removal.effect is not Effect.DELETE
    }


def check_erasure(
    erased: set[str], node: str, found: set[str], quarantined: int
) -> list[Violation]:
    """Judge the marks that were found in a node's files after the erasure deadline.

    Args:
        quarantined: The number of stale copies that the node keeps for an operator to decide on.
    """
    if len(left := erased & found) <= quarantined:
        return []
    problem = f"{node} still holds {len(left):,} erased documents, such as {min(left)}"
    return [Violation(check_erasure.__name__, problem)]


def check_search(live: Iterable[Operation], found: set[str]) -> list[Violation]:
    """Check that a search finds live content. Otherwise, finding no erased one proves nothing."""
    if any(operation.value[:MARK_BYTES] in found for operation in live):
        return []
    return [Violation(check_search.__name__, "the search finds no live document in the files")]
