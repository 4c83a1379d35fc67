"""``judge`` decides what a replica's record means for a client, given its session's entry.

Reads, takes, creates and deletes all consult this function, so they cannot disagree. It does no IO.
The native core serves a read only if the session lists no document or the very same one. The
verdict for a live record is then always SERVE.

Rules
-----
1. A minority's record of a dead document never proves that a key has no value, and neither does a
   session: the key may have been set again (``kvnode.model.generations``).
2. A client that has seen a document gets no older state until that document may have been purged.
3. A client that has seen a delete never gets that document, or an earlier one of its key. An id
   without a key has no other document, whatever date a wrong clock has given it.
4. Replicas that lack what a client has seen are stale, unless the cluster has lost that state
   (``docservice.sessions.loss``). An id without a key is never used again, so nothing is gained by
   finding out that its delete was lost.
5. An expiry is not stored, and a slower clock may not show it yet. So a client that has seen a
   document expire contradicts no replica, but a take must not erase that document unseen.
6. A write may race with the document that its client has seen. It is obsolete only if that client
   has seen its delete, or a later generation.
7. A take cannot put a document back. So it withholds only a document that its client may have seen
   deleted, and not one that was created after that.
8. Unlike a delete, the expiry of a key's first document does not end its rivals. A take returns a
   rival that outlasts it. A read cannot tell which of the two wins until all replicas respond.
"""

from enum import Enum, auto
from typing import Final

from docservice.sessions.session import SessionEntry, position_of
from kvnode.model.record import Create, Record, Status


class Stage(Enum):
    """How a request has come by the record."""

    #: The request has not contacted any replica, and has no record.
    START = auto()
    #: The record is from fewer than a majority of the replicas.
    MINORITY = auto()
    #: The record is from a majority, or from as many replicas as could be read.
    QUORUM = auto()
    #: Likewise, and a check has not shown that the session's state is lost.
    NOT_LOST = auto()
    #: A create has stored the record, or a delete is about to name it.
    WRITE = auto()
    #: A take has erased the record's document.
    TAKEN = auto()


class Verdict(Enum):
    """What a request does next."""

    #: Return the document, or continue with the request.
    SERVE = auto()
    DELETED = auto()
    ABSENT = auto()
    #: Read more replicas. At the stage NOT_LOST none are left, so the request fails.
    READ_MORE = auto()
    #: The record is older than the session's state. Find out whether that state is lost.
    CHECK_LOSS = auto()


#: Aliases, because looking up an enum member takes over twice as long as reading a global.
START, MINORITY, QUORUM, NOT_LOST, WRITE, TAKEN = Stage
SERVE, DELETED, ABSENT, READ_MORE, CHECK_LOSS = Verdict
_ACTIVE: Final = Status.ACTIVE
#: The verdicts on a live rival of a document that the client has seen expire (rule 8).
_OUTLASTING_RIVAL_VERDICTS: Final = {
    MINORITY: READ_MORE,
    QUORUM: CHECK_LOSS,
    NOT_LOST: READ_MORE,
    WRITE: CHECK_LOSS,
    TAKEN: SERVE,
}


def judge(
    entry: SessionEntry | None,
    record: Record | None,
    stage: Stage,
    now_ms: int,
    clock_skew_ms: int,
    *,
    has_key: bool,
) -> Verdict:
    """Return the verdict on a record. ``entry`` is None if the session does not list its id."""
    if entry is None:
        return _judge_record(record, stage, now_ms, has_key)
    slowest_now_ms = now_ms - clock_skew_ms
    may_be_purged = slowest_now_ms > entry.id_reuse_cutoff_ms
    if not entry.deleted:
        verdict = _judge_record(record, stage, now_ms, has_key)
        if may_be_purged or verdict is READ_MORE or not _is_older(record, entry, stage):
            return verdict
        return READ_MORE if stage is NOT_LOST else CHECK_LOSS
    if stage is START:
        return _judge_delete_alone(entry, slowest_now_ms, is_final=not (has_key or may_be_purged))
    if record and record.create and (not has_key or _is_covered(record.create, entry)):
        return (
            _OUTLASTING_RIVAL_VERDICTS[stage]
            if has_key and _outlasts_expiry(record, entry, now_ms)
            else _judge_hidden(entry, record, stage, clock_skew_ms, has_key)
        )
    verdict = _judge_record(record, stage, now_ms, has_key)
    return DELETED if verdict is ABSENT and not may_be_purged else verdict


def has_restarted_since(entry: SessionEntry, generation: int, record: Record) -> bool:
    """Return whether a key's generations have restarted since the session saw ``generation``."""
    return entry.generation == generation and entry.ended_before(record.created_at_ms)


def _judge_record(record: Record | None, stage: Stage, now_ms: int, has_key: bool) -> Verdict:
    """Judge a record on which the session has no bearing."""
    if stage is START or stage is WRITE or stage is TAKEN:
        return SERVE
    if record is None:
        return ABSENT
    if record.status(now_ms) is _ACTIVE:
        return SERVE
    return READ_MORE if has_key and stage is MINORITY else DELETED


def _judge_delete_alone(entry: SessionEntry, slowest_now_ms: int, *, is_final: bool) -> Verdict:
    """Judge a request whose client has seen a delete, before any replica is contacted."""
    if is_final:
        return DELETED
    # A faster clock may have shown the client a document as expired (rule 5).
    return READ_MORE if entry.observed_before_ms > slowest_now_ms else SERVE


def _judge_hidden(
    entry: SessionEntry, record: Record, stage: Stage, clock_skew_ms: int, has_key: bool
) -> Verdict:
    """Judge a record whose document the client's delete covers (rule 3)."""
    if stage is WRITE:
        return CHECK_LOSS
    if not has_key:
        return DELETED
    if stage is TAKEN:
        existed_then = record.created_at_ms <= entry.observed_before_ms + clock_skew_ms
        return DELETED if existed_then or record.created_at_ms == entry.created_at_ms else SERVE
    if stage is MINORITY:
        return READ_MORE
    lacks_delete = record.tombstone is None and not record.has_expired(entry.observed_before_ms)
    return CHECK_LOSS if lacks_delete and stage is QUORUM else DELETED


def _outlasts_expiry(record: Record, entry: SessionEntry, now_ms: int) -> bool:
    """Return whether a document is live, both now and at the expiry that the client has seen."""
    return entry.is_bare_expiry and record.status(max(now_ms, entry.id_reuse_cutoff_ms)) is _ACTIVE


def _is_older(record: Record | None, entry: SessionEntry, stage: Stage) -> bool:
    """Return whether a record is older than a live document that the client has seen."""
    if stage is START or stage is TAKEN:
        return False
    if stage is WRITE:
        create = record.create if record is not None else None
        return (
            create is not None
            and position_of(create.generation, create.created_at_ms) < entry.position
            and create.created_at_ms <= entry.id_reuse_cutoff_ms
        )
    seen = entry.seen_version
    return seen is not None and not seen.is_satisfied_by(record)


def _is_covered(create: Create, deletion: SessionEntry) -> bool:
    """Return whether a key's document is the deleted one, a rival of it, or an earlier one."""
    return (
        create.created_at_ms <= deletion.id_reuse_cutoff_ms
        and position_of(create.generation, create.created_at_ms) <= deletion.position
    )
