"""Restricts client requests while this node's clock may be wrong (``kvnode.clocks.guard``).

Rules
-----
1. A node whose clock is wrong coordinates no writes, and serves only reads whose result does not
   depend on the time.
2. After all clocks have jumped back, it is unknown whether the old or the new time is right. A
   write must be safe in both cases. A tombstone gets the later of the two times. A document with a
   TTL is rejected, because it would expire early if the clocks jump forward again. A document is
   also rejected if tombstones from its creation time may already have been purged. The replicas
   would mistake it for an old copy of a deleted document, and quarantine it.
3. A document service dates its documents itself, and may not know yet that its clock is behind. So
   the coordinator rejects a document with a TTL that is dated too long ago. It also rejects any
   document that is dated before the retention period. An erasure order from that time may have
   expired here, and still erase the document on another replica.
"""

from typing import Final

from msgspec.structs import replace

from kvnode.clocks.guard import ClockGuard
from kvnode.errors import ClockWrong, Unavailable
from kvnode.model.codec import DELETED, EXPIRING, encode, lifetime_of
from kvnode.model.record import NEVER_EXPIRES_MS, Record
from kvnode.store import EncodedRecords, ReadOptions, ReadResult

#: How long a create may take to reach its coordinator, including a failover.
_TRANSIT_MAX_MS: Final = 10_000


def wrong_clock_error(guard: ClockGuard) -> ClockWrong:
    """Return the error for a request that this node can't serve with a wrong clock."""
    why = guard.wrong_clock_message or "its clock was wrong a moment ago"
    return ClockWrong(f"this server is out of service because {why}: use another one")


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
    """Raise Unavailable if another process has dated a document so that it may be lost (rule 3)."""
    lifetime = lifetime_of(encoded)
    age_ms = guard.wall_ms() - lifetime.created_at_ms
    # Two clocks that are both accepted may be twice the tolerance apart.
    if age_ms <= 2 * guard.tolerance_ms + _TRANSIT_MAX_MS or guard.is_wrong:
        return
    if lifetime.family is EXPIRING or age_ms > retention_ms:
        risk = "would expire early" if lifetime.family is EXPIRING else "could be lost"
        raise Unavailable(
            f"the document is dated {age_ms // 1000:,} s ago, so it {risk}: retry, and "
            "check the clock of the document service"
        )


def adjust_timestamps_after_clock_jump(
    records: EncodedRecords, guard: ClockGuard, maybe_purged_before_ms: int
) -> EncodedRecords:
    """Make a write's timestamps safe after the clocks have jumped back, or reject the write.

    Either the time before the jump or the time after it may be correct, so each tombstone gets the
    later of the two (see rule 2 in the module docstring). Documents are returned unchanged.

    Args:
        maybe_purged_before_ms: Tombstones up to this time may have been purged. A document created
            at or before it is rejected, because replicas could mistake it for a deleted document.

    Raises:
        Unavailable: The clock is wrong, or a document has a TTL or too early a creation time.
    """
    if guard.is_wrong:
        raise wrong_clock_error(guard)
    now_ms, flat = guard.latest_possible_now_ms(), list(records.flat)
    for index, document_id in enumerate(records.ids):
        lifetime = lifetime_of(flat[2 * index + 1])
        if lifetime.family is DELETED:
            retention_ms = lifetime.expires_or_purge_at_ms - lifetime.deleted_at_ms
            tombstone = records[index][1].tombstone
            assert tombstone is not None
            tombstone = replace(tombstone, deleted_at_ms=now_ms, purge_at_ms=now_ms + retention_ms)
            flat[2 * index + 1] = encode(document_id, Record(tombstone=tombstone))
        elif lifetime.family is EXPIRING or lifetime.created_at_ms <= maybe_purged_before_ms:
            if guard.jump_ms >= 0:
                raise Unavailable(
                    "this server has just started, and cannot tell yet whether its clock has been "
                    "set back: retry in a moment, and check `stele clocks` if this persists"
                )
            raise Unavailable(
                f"the clocks have jumped back by {-guard.jump_ms // 1000:,} s, so this document "
                "could be lost if it were stored now: correct the clocks, or run "
                "`stele clocks --confirm` if the new time is right"
            )
    return EncodedRecords(flat)
