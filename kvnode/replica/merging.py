"""Decides what a replica stores when a record arrives for an id that already has one.

The result is normally that of ``kvnode.model.record.merge``. The exceptions depend on how far the
partition is purged (``kvnode.replica.lifecycle``), and on whether it is fenced. These functions
change nothing: ``kvnode.replica.replica`` applies their decisions.
"""

import msgspec

from kvnode.model.record import Create, Record, merge, supersedes
from kvnode.model.rivals import would_overrule
from kvnode.replica.lifecycle import ExpiryAndPurgePolicy


class MergeDecision(msgspec.Struct, frozen=True, gc=False):
    """The record to store, and what it displaces."""

    #: This is the stored record itself if nothing changes.
    record: Record
    #: The stored record, if the key's next document has replaced it.
    superseded: Record | None = None
    #: The kept and the lost create, if both records have one in the same generation.
    rivals: tuple[Create, Create] | None = None


def decide_merge(
    lifecycle: ExpiryAndPurgePolicy,
    partition: int,
    ours: Record,
    theirs: Record,
    *,
    has_key: bool,
    is_fenced: bool,
    vouched: bool,
) -> MergeDecision:
    """Merge the arriving record ``theirs`` into the stored record ``ours``.

    Args:
        has_key: Whether the id is derived from a key.
        vouched: Whether the sender has compared the partition with this replica.
    """
    if not vouched and lifecycle.was_purged_before_reuse(partition, theirs, ours):
        return MergeDecision(ours)
    if is_fenced:
        if has_key and overrules(lifecycle, partition, ours, theirs):
            return MergeDecision(ours)
        if lifecycle.was_purged_before_reuse(partition, ours, theirs):
            return MergeDecision(theirs)
    named = lifecycle.name_tombstone_if_purging(partition, ours) if has_key else ours
    if kept := lifecycle.keep_unpurged_tombstone(partition, named, theirs):
        return MergeDecision(ours if kept is named else kept)
    if named is not ours and supersedes(theirs, named):
        ours = named
    merged, superseded, rivals = merge(ours, theirs), None, None
    if supersedes(theirs, ours):
        superseded = ours
    elif ours.create and theirs.create and not supersedes(ours, theirs):
        keeps_ours = merged.create is ours.create
        rivals = (ours.create, theirs.create) if keeps_ours else (theirs.create, ours.create)
    if merged.tombstone is not None:
        if ours.tombstone is None:
            merged = lifecycle.resolve_late_tombstone(partition, ours, merged, has_key=has_key)
        elif (
            vouched
            and theirs.tombstone is None
            and lifecycle.is_tombstone_in_purged_bucket(partition, ours)
        ):
            merged = lifecycle.resolve_late_tombstone(partition, theirs, merged, has_key=has_key)
    return MergeDecision(merged, superseded, rivals)


def overrules(
    lifecycle: ExpiryAndPurgePolicy, partition: int, ours: Record, theirs: Record
) -> bool:
    """Return whether a fenced replica's record of a key would replace a peer's document."""
    return would_overrule(ours, theirs) and not lifecycle.was_purged_before_reuse(
        partition, ours, theirs
    )
