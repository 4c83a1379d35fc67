"""Decides what may return of a secret from an old copy: a backup, or a database that was set aside.

Rules
-----
1. The content never returns, because the ticket may have been used since the copy was made.
2. The copy may be from a replica that had missed the take. So any cause but TAKEN becomes UNKNOWN,
   which no later erasure or expiry overrides (``kvnode.model.endings``, rule 2).
"""

from msgspec.structs import replace

from kvnode.model.endings import UNKNOWN_ENDING, Cause
from kvnode.model.record import Record


def restorable_part_of_secret(record: Record) -> Record | None:
    """Return the tombstone to restore, or None. That is ``record`` itself after a take."""
    tombstone = record.tombstone
    if tombstone is None or record.create is not None:
        return None
    if tombstone.ending is None or tombstone.ending.cause is Cause.TAKEN:
        return record
    return Record(None, replace(tombstone, ending=UNKNOWN_ENDING))
