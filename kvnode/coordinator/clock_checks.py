"""Rejects the client requests that a clock's state does not allow (``kvnode.clocks.states``).

Rules
-----
1. A node whose clock is wrong coordinates no writes, and serves only reads whose result does not
   depend on the time.
2. A new document is checked as soon as it is dated, because the clock may be corrected before the
   document is written.
3. A document service dates its records itself, and may not know yet that its clock is behind. So
   the coordinator rejects a TTL or a tombstone that is dated too long ago. It also rejects any
   document that is dated before the retention period. An erasure order from that time may have
   expired here, and still erase the document on another replica.
"""

from collections.abc import Iterable
from typing import Final

from kvnode.clocks.guard import ClockGuard
from kvnode.clocks.states import ClockState
from kvnode.errors import ClockWrong, Unavailable
from kvnode.model.codec import DELETED, EXPIRING, lifetime_of
from kvnode.model.record import NEVER_EXPIRES_MS
from kvnode.store import ReadOptions, ReadResult

#: How long a write may take to reach its coordinator, including a failover.
_TRANSIT_MAX_MS: Final = 10_000


def wrong_clock_error(guard: ClockGuard) -> ClockWrong:
    """Return the error for a request that this node can't serve with a wrong clock."""
    why = guard.wrong_clock_message or "its clock was wrong a moment ago"
    return ClockWrong(f"this server is out of service because {why}: use another one")


def require_known_time(guard: ClockGuard) -> None:
    """Raise Unavailable if the time alone is no reason to reject a request."""
    if guard.is_wrong:
        raise wrong_clock_error(guard)
    if guard.state is ClockState.UNKNOWN and guard.jump_ms < 0:
        # The process keeps the later time, although the step may have corrected its clock.
        raise Unavailable(
            "this server's clock has jumped back, and no node has confirmed the time yet: retry, "
            "or use another server"
        ).blaming_this_node()


def require_clock_independent_result(
    fetched: ReadResult, options: ReadOptions, guard: ClockGuard
) -> ReadResult:
    """Return a read's result if it does not depend on this node's clock, or raise ClockWrong."""
    record, seen = fetched.record, options.version_seen_by_client
    if (
        record is None
        or options.quorum_in_each_region
        or not (seen is None or seen.is_satisfied_by(record))
    ):
        raise wrong_clock_error(guard)
    if (
        record.tombstone is None
        and record.create
        and record.create.expires_at_ms != NEVER_EXPIRES_MS
    ):
        raise wrong_clock_error(guard)
    return fetched


def require_recent_timestamp(encoded: bytes, guard: ClockGuard, retention_ms: int) -> None:
    """Raise Unavailable if another process has dated a record so that it may be lost (rule 3)."""
    lifetime = lifetime_of(encoded)
    is_delete = lifetime.family is DELETED
    age_ms = guard.now_ms() - (lifetime.deleted_at_ms if is_delete else lifetime.created_at_ms)
    # Two clocks that are both accepted may be twice the tolerance apart.
    if age_ms <= 2 * guard.tolerance_ms + _TRANSIT_MAX_MS or guard.is_wrong:
        return
    if is_delete:
        subject, risk = "delete", "would be purged early"
    elif lifetime.family is EXPIRING:
        subject, risk = "document", "would expire early"
    elif age_ms > retention_ms:
        subject, risk = "document", "could be lost"
    else:
        return
    raise Unavailable(
        f"the {subject} is dated {age_ms // 1000:,} s ago, so it {risk}: retry, and "
        "check the clock of the document service"
    )


def dating_error(new_records: Iterable[bytes], guard: ClockGuard) -> Unavailable | None:
    """Return why the clock cannot date these encoded records, or None if it can."""
    if guard.is_wrong:
        return wrong_clock_error(guard)
    if not (guard.rejects_ttls and any(lifetime_of(r).family is EXPIRING for r in new_records)):
        return None
    if guard.state is ClockState.UNKNOWN:
        return Unavailable(
            "this node has a new disk, and no other node has confirmed its clock, so a document "
            "with a TTL could expire early: retry, start any nodes that are down, or run "
            "`stele clocks --confirm` if the time is right"
        )
    return Unavailable(
        f"the clocks have jumped back by {-guard.jump_ms // 1000:,} s, so a document with a TTL "
        "could expire at the wrong time: correct the clocks, or run `stele clocks --confirm` if "
        "the new time is right"
    )
