"""The history of client requests and responses, against which a cluster is checked.

Rules
-----
1. An operation without an answer, or with an unknown outcome, may have taken effect or may still do
   so. One that definitely failed must never have an effect.
2. Each content is unique to one create, or to one body of one key and its retries. So the content
   identifies the operation.
"""

from enum import Enum
from math import inf

import msgspec

from docservice.operations.keys import UnchangedPutResult
from docservice.outcomes import CreateSuccess, DocumentNotFound, FoundDocument, TakeRepeated
from kvnode.errors import IdempotencyKeyDeleted, IdempotencyKeyReused, StoreError
from kvnode.model.record import Record
from kvnode.store import ReadOptions, WriteOptions, WriteResult
from kvnode.topology.ids import DocumentId


class NoAnswer(Exception):
    """The process died, or did not answer until long after the deadline."""


class Refused(NoAnswer):
    """Nothing listens on the port, so the request can't have had an effect."""


class Kind(Enum):
    CREATE = "create"
    READ = "read"
    DELETE = "delete"
    TAKE = "take"


Success = CreateSuccess | UnchangedPutResult | FoundDocument | WriteResult
#: What the client was told; None: nothing, or nothing yet.
Answer = Success | StoreError | NoAnswer | None


class Operation(msgspec.Struct, eq=False):
    """One request and its result. Times are true (virtual) seconds since the start."""

    number: int
    kind: Kind
    #: The machine that got the request.
    via: str
    options: ReadOptions | WriteOptions
    invoked_s: float
    deadline_s: float
    #: A create without an answer has a known id only if it has a key.
    document_id: DocumentId | None = None
    content: str | None = None
    key: str | None = None
    ttl_s: int | None = None
    #: Whether it went through ``KeyService``, like requests to ``/objects`` and the Redis port.
    by_key: bool = False
    create_only: bool = False
    #: Whether it is a put that has chosen no level, and so needs every region to reuse its key.
    reuses_everywhere: bool = False
    #: Unless 0, the creation time of the only document that a put may follow.
    predecessor: int = 0
    #: The content that a conditional delete requires.
    if_match: str | None = None
    #: Whether it drops the content: a take, or an erasing delete.
    erases: bool = False
    #: The home of the document that a take has won, or those of the documents that it may have met.
    homes: frozenset[str] = frozenset()
    #: Whether a take that reports "deleted" may have erased a document whose home is lost.
    may_have_lost_home: bool = False
    #: Whether no client has sent it, and it stands for an erasure (``receipts``).
    is_implied: bool = False
    answered_s: float | None = None
    answer: Answer = None
    #: Whether a client library has sent it, and may have repeated it on several nodes.
    may_be_retried: bool = False
    #: Whether the quorum 1, 2 or 3 was sent as "one", "quorum" or "all". A level must keep the
    #: promises that it has with three copies, whatever the replication factor is at the time.
    is_by_level: bool = False
    #: Whether that machine was paused or died meanwhile.
    disturbed: bool = False
    #: The number of its session, and the earlier answers in that session, oldest first.
    session: int | None = None
    heard_before: tuple[Operation, ...] = ()
    #: All arrivals of one put or take have the same nonce.
    nonce: str = ""
    #: What a repeat was told of another arrival. That may be long past, so only ``endings`` judges
    #: it. The other checks see a put with an unknown outcome, or a take without any effect.
    first_result: CreateSuccess | TakeRepeated | None = None

    def twins_among(self, operations):
        """Return the other arrivals of this request."""
        return [op for op in operations if self.nonce and op.nonce == self.nonce and op is not self]

    @property
    def acknowledged(self):
        """Whether it succeeded, and the client knows."""
        return isinstance(self.answer, Success)

    @property
    def refused(self):
        """Whether it failed, and the client knows that it had no effect."""
        answer = self.answer
        if isinstance(answer, StoreError):
            return answer.outcome == "not_applied" and not self.may_have_lost_home
        return isinstance(answer, Refused)

    @property
    def lost_its_key(self):
        """Whether it is a create that the store rejected because its key was used.

        A put then reads the key's winner, and may fail with an error of that read.
        """
        if self.kind is not Kind.CREATE or not self.refused:
            return False
        errors = self.answer, self.answer.__context__
        return any(isinstance(one, IdempotencyKeyReused | IdempotencyKeyDeleted) for one in errors)

    @property
    def may_delete(self):
        """Whether it is a delete, or a take that may have stored its tombstone."""
        return self.kind is Kind.DELETE or (self.kind is Kind.TAKE and not self.refused)

    @property
    def won(self):
        """Whether it is a take that got the document."""
        return self.kind is Kind.TAKE and self.acknowledged

    @property
    def replicas(self):
        """How many primaries of a region had an acknowledged write on disk when it was answered.

        At the level ``each_quorum``, the answer has the sum over all regions; each had a quorum.
        """
        stored = self.stored
        if stored is not None and stored.acked and self.options.quorum_in_each_region:
            return 1 if self.is_by_level else self.options.quorum
        return stored.acked - stored.hints if stored is not None else 0

    @property
    def counted(self):
        """How many of ``replicas`` later requests can rely on.

        Joining or leaving owners don't count.

        While owners change, a write needs one more acknowledgement (``kvnode.topology.layout``,
        rule 2).
        """
        stored = self.stored
        if stored is not None and self.is_by_level:
            return self.options.quorum if stored.acked - stored.hints >= stored.required else 0
        if stored is None or self.options.quorum_in_each_region:
            return self.replicas
        return max(0, self.replicas - max(0, stored.required - self.options.quorum))

    def has_outlasted_lease_of(self, read, bounds):
        """Whether this write has ended every lease with which a safe read could have missed it."""
        has_majority = min(self.options.quorum, self.counted) > bounds.copies // 2
        # The take of a document with a home elsewhere needs no majority here.
        has_voted = not self.homes or bounds.region_of.get(self.via) in self.homes
        return (
            read.options.is_safe
            and has_majority
            and has_voted
            and bounds.together(read.via, self.via)
            and not self.is_implied
        )

    def follows(self, earlier):
        """Whether it began after another operation had ended."""
        return earlier.answered_s is not None and self.invoked_s >= earlier.answered_s

    def regions(self, evidence):
        """Return the regions in which it needed a quorum."""
        region_of, own = evidence.bounds.region_of, evidence.bounds.region_of.get(self.via)
        if not self.options.quorum_in_each_region:
            return {own}
        if self.homes:
            return set(self.homes) if len(self.homes) == 1 else set()
        away = evidence.skipped_between(self.invoked_s, self.answered_s or inf)
        return {own, *region_of.values()}.difference(away)

    def meets_wrong_clock(self, spans):
        """Whether a clock that judged it was wrong. Any node may judge a write or a take."""
        return any(
            from_s <= (self.answered_s or inf) and self.invoked_s <= until_s
            for name, from_s, until_s in spans
            if name == self.via or self.kind is not Kind.READ
        )

    def heard(self, answered):
        """How many replicas of one region responded to a read."""
        if self.is_by_level and answered:
            return max(self.options.quorum, 2 * isinstance(self.answer, DocumentNotFound))
        return self.options.quorum if self.options.quorum_in_each_region else answered

    @property
    def hints(self):
        return self.stored.hints if self.stored is not None else 0

    @property
    def stored(self):
        if self.won:
            votes = self.answer.read_result
            return WriteResult(votes.record, votes.response_count, votes.required, votes.copies, 0)
        if not isinstance(self.answer, CreateSuccess):
            return self.answer if isinstance(self.answer, WriteResult) else None
        acks = self.answer.acks
        if isinstance(acks, WriteResult):
            return acks
        # The creates of a batch may share one object with their acknowledgement counts.
        record = Record(self.answer.stored_document)
        return WriteResult(record, acks.acked, acks.required, acks.copies, acks.hints)

    def __str__(self):
        until = f"{self.answered_s:.4f}" if self.answered_s is not None else "open"
        asked = f"{self.kind.value} via {self.via} {self.options.quorum}"
        if self.options.is_safe:
            asked += " safe"
        if self.options.quorum_in_each_region:
            asked += " in each region"
        elif not self.options.sloppy:
            asked += " strict"
        if self.erases and self.kind is Kind.DELETE:
            asked += " implied by an erasure" if self.is_implied else " erasing"
        if self.by_key:
            asked += " create-only" if self.create_only else " by key"
        if self.predecessor:
            asked += f" after {self.predecessor}"
        if self.if_match is not None:
            asked += f" if {self.if_match!r}"
        if self.nonce:
            asked += f" with {self.nonce!r}"
        if self.session is not None:
            asked += f" in session {self.session}"
        if self.key is not None:
            asked += f" key={self.key!r}"
        if self.content is not None:
            asked += f" {self.content!r}"
        disturbed = " (disturbed)" if self.disturbed else ""
        return f"{self.invoked_s:.4f}..{until} #{self.number} {asked}: {self._heard}{disturbed}"

    @property
    def _heard(self):
        match self.answer:
            case CreateSuccess(acks=stored, replayed=replayed):
                again = "again, " if replayed else ""
                return f"created, {again}{stored.acked} acked, {stored.hints} of them hints"
            case UnchangedPutResult():
                return "unchanged"
            case FoundDocument(stored_document=create, read_result=fetched):
                return f"found {create.content!r}, {fetched.response_count} answered"
            case WriteResult(acked=acked, hints=hints):
                return f"deleted, {acked} acked, {hints} of them hints"
            case None:
                return "?"
            case error:
                return f"{type(error).__name__}: {error}"


class Violation(AssertionError):
    """An invariant that does not hold.

    Args:
        document_id: The document for which it does not hold.
        at_s: When that was seen, if it was seen during the run.
    """

    def __init__(self, invariant, what, document_id=None, at_s=None):
        super().__init__(f"{invariant}: {what}")
        self.invariant = invariant
        self.document_id = document_id
        self.at_s = at_s

    @classmethod
    def of(cls, invariant, what, operation):
        """Return a violation by one operation."""
        return cls(invariant, f"{what}: {operation}", operation.document_id)


def timeline(head, document_id, history, events):
    """All operations on a document, and what else happened at the time, in order."""
    lines = [(op.invoked_s, str(op)) for op in history if op.document_id == document_id]
    lines += [(at_s, f"{at_s:.4f} {what}") for at_s, what in events]
    return "\n".join([head, *(line for _, line in sorted(lines))])
