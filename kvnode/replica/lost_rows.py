"""Repairs or discards a row whose key is lost, according to what the row was for."""

from contextlib import suppress
from typing import Final

from kvnode.errors import Unreadable, UnsupportedFormat
from kvnode.replica.replica import Replica
from kvnode.storage import keys

_ROWS_PER_CALL: Final = 256


def handle_reported_rows(replica: Replica) -> int:
    """Handle some of the rows that did not open when they were read, and return their number."""
    count = 0
    for key in replica.sealing.lost_rows.take(_ROWS_PER_CALL):
        handle_lost_row(replica, key)
        count += 1
    return count


def handle_lost_row(replica: Replica, key: bytes) -> None:
    """Start the repair of a durable row that does not open, and that no batch is changing."""
    match key[:1]:
        case keys.RECORD_PREFIX:
            # A read reports the record to the scrub, which fetches it from another replica.
            with suppress(Unreadable, UnsupportedFormat):
                replica.get(keys.document_id_of(key))
        case keys.HINT_PREFIX:
            replica.hints.drop_lost_row(key)
        case keys.OUTBOX_PREFIX:
            replica.outbox.drop_lost_row(key)
        case keys.KEY_VOTE_PREFIX:
            replica.votes.drop_lost_row(key)
        case keys.IDEMPOTENCY_VOTE_PREFIX:
            replica.format5_votes.drop_lost_row(key)
        case keys.QUARANTINE_PREFIX:
            replica.quarantine.drop_lost_row(key)
        case keys.IDEMPOTENCY_CONFLICT_PREFIX:
            replica.conflicts.replace_lost_row(key)
        case keys.SUBJECT_TRIE_PREFIX:
            replica.records.subjects.drop_lost_row(key)
        case (
            keys.BUCKET_DIGEST_PREFIX
            | keys.MERKLE_LEAF_SNAPSHOT_PREFIX
            | keys.MERKLE_LEAF_CHANGES_PREFIX
            | keys.RECORD_TOTALS_KEY
        ):
            replica.records.replace_lost_digests(key)
