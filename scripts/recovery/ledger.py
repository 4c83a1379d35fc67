"""What one tenant was told before a total loss, and whether a restored cluster agrees. No IO.

``scripts.stage.checker`` permits no lost write, whereas a restore may lose the last seconds.

Rules
-----
1. A key has the state of its last write that was acknowledged before the reported time, of a later
   write, or of a write whose outcome is unknown. A key's writes never overlap, and each value is
   unique.
2. A document keeps its id and its expiry time, and is not served after that time.
3. Once an erasure has reported ``backed_up``, no value of its subject is served or can be
   recovered, whatever the reported time. A subject gets no new documents after its erasure.
4. No ticket works after a restore, whether or not it was used before.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from math import inf
from typing import NamedTuple


class Rule(StrEnum):
    """The ways in which a restore can be wrong."""

    LOST = "a document from before the reported time is missing"
    RESURRECTED = "a document that was removed before the reported time is back"
    FOREIGN = "a key has a value that was never written to it"
    CHANGED = "a document has another id or expiry time"
    EXPIRED = "an expired document is served"
    ERASURE_UNDONE = "an erasure that reported backed_up was undone"
    TICKET = "a ticket from before the loss works"
    UNREAD = "a key was not read after the restore"


class Value(NamedTuple):
    """A document. Only its content is known until its write is acknowledged."""

    content: str
    id: str = ""
    expires_s: float = inf


@dataclass
class Write:
    """A create or put, or without a value, a request that removes the key's document."""

    value: Value | None
    #: A Unix time. It is infinite while the outcome is unknown.
    acknowledged_s: float = inf


@dataclass
class Ledger:
    """One tenant's requests, across all losses."""

    writes: dict[str, list[Write]] = field(default_factory=dict)
    #: By content, including that of writes which an earlier loss has undone.
    subjects: dict[str, str] = field(default_factory=dict)
    backed_up_subjects: set[str] = field(default_factory=set)
    tickets: list[str] = field(default_factory=list)

    def continue_from(self, values: Mapping[str, Value | None]) -> None:
        """Adopt a restored state, which every later restore must preserve."""
        self.writes = {key: [Write(value, -inf)] for key, value in values.items()}


class Restored(NamedTuple):
    """What a tenant finds after a restore."""

    values: Mapping[str, Value | None]
    #: The reads ran between these two times.
    started_s: float
    ended_s: float
    working_tickets: Collection[str] = ()
    #: All content that the backup restores, including that of deleted but recoverable documents.
    contents: Collection[str] = ()


class Violation(NamedTuple):
    """A broken rule, with its evidence."""

    rule: Rule
    detail: str


def find_violations(ledger: Ledger, reported_s: float, restored: Restored) -> Iterator[Violation]:
    """Check a restore of a backup that was reported as complete up to ``reported_s``."""
    for key, writes in ledger.writes.items():
        if key not in restored.values:
            yield Violation(Rule.UNREAD, key)
        elif rule := _check_key(writes, restored.values[key], reported_s, restored):
            yield Violation(rule, f"{key} has {restored.values[key]} after {writes}")
    served = {value.content for value in restored.values.values() if value}
    for content, subject in ledger.subjects.items():
        is_back = content in served or content in restored.contents
        if is_back and subject in ledger.backed_up_subjects:
            yield Violation(Rule.ERASURE_UNDONE, f"{subject} has {content}")
    for ticket in restored.working_tickets:
        yield Violation(Rule.TICKET, ticket)


def _check_key(
    writes: list[Write], found: Value | None, reported_s: float, restored: Restored
) -> Rule | None:
    covered = [None, *(write.value for write in writes if write.acknowledged_s < reported_s)]
    allowed = [covered[-1], *(w.value for w in writes if w.acknowledged_s >= reported_s)]
    if found is None:
        may_be_gone = any(not value or value.expires_s <= restored.ended_s for value in allowed)
        return None if may_be_gone else Rule.LOST
    written = next((value for value in allowed if value and value.content == found.content), None)
    if written is None:
        is_old = any(value and value.content == found.content for value in covered)
        return Rule.RESURRECTED if is_old else Rule.FOREIGN
    if written.id and written != found:
        return Rule.CHANGED
    return Rule.EXPIRED if found.expires_s < restored.started_s else None


def count_writes(ledger: Ledger, reported_s: float) -> Counter[str]:
    """Count the acknowledged writes since the last restore, "before" and "after" a time."""
    times_s = (write.acknowledged_s for writes in ledger.writes.values() for write in writes)
    return Counter("before" if at < reported_s else "after" for at in times_s if -inf < at < inf)
