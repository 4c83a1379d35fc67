"""``Eraser`` removes a document's content from a replica's rows, and then from its files.

Erasure takes two steps. Dropping content from a row marks the row's key range in the same batch
(``kvnode.replica.erasure_marks``). The files of the marked ranges are rewritten later, at a time
that the services in ``kvnode.services.removal`` choose.
"""

from collections.abc import Callable, Sequence
from functools import partial

from kvnode.errors import CorruptRecord
from kvnode.model.codec import encode, lifetime_of
from kvnode.model.record import Record, Tombstone
from kvnode.replica.replica import Replica
from kvnode.storage.commit import Engine
from kvnode.storage.keys import MERKLE_LEAF_SNAPSHOT_PREFIX
from kvnode.topology.ids import partition_of


class Eraser:
    """Erases documents for an operator, and rewrites the files that still hold erased content."""

    def __init__(self, engine: Engine, replica: Replica) -> None:
        self._engine = engine
        self._replica = replica

    def erase(self, document_id: bytes, tombstone: Tombstone) -> list[str]:
        """Erase a document for an operator, even if this node does not serve its partition.

        A key's later generation is left alone, and so is a vote for one.

        Returns the kinds of rows that held the content or a hash of it: any of "record", "vote" and
        "conflict". The caller must erase the copies in hints, the outbox and the quarantine
        (``kvnode.replica.copies``). Raises UnsupportedFormat.
        """
        replica = self._replica
        encoded = encode(document_id, Record(tombstone=tombstone))
        is_owner = replica.states.owns(partition_of(document_id, replica.records.forest.partitions))
        had_vote = replica.format5_votes.delete_vote(
            document_id, replica.lifecycle.earliest_key_reuse_time_ms(lifetime_of(encoded))
        )
        if document_id in replica.votes.open:
            replica.votes.drop_if_covered(document_id, encoded)
            had_vote |= document_id not in replica.votes.open
        try:
            had_content = replica.erase_stored_record(document_id, tombstone)
        except CorruptRecord:
            had_content = True
            if not is_owner:
                replica.records.remove_corrupt(
                    document_id, replica.records.find_bucket_in_expiry_index(document_id)
                )
        if is_owner:
            replica.merge_verified(document_id, encoded, vouched=True)
        conflicts = replica.conflicts.erase_fingerprints(
            lambda conflict: conflict.document_id == document_id
        )
        found = {"record": had_content, "vote": had_vote, "conflict": conflicts}
        return [kind for kind, was_there in found.items() if was_there]

    def erase_covered_record(self, document_id: bytes, record: Record) -> None:
        """Erase a document's current record, which an erasure order must cover."""
        replica = self._replica
        erased = replica.erasure_filter.filter_record(document_id, record)
        assert erased.create is None
        assert erased.tombstone is not None
        replica.erase_stored_record(document_id, erased.tombstone)
        replica.votes.drop_if_covered(document_id, encode(document_id, erased))

    async def rewrite_files_to_erase_content(self, slots: Sequence[bytes], stop: bytes) -> int:
        """Rewrite the database files of a key range, so that deleted content leaves the disk.

        The range runs from ``slots[0]`` to ``stop``. ``slots`` lists the first key of each subrange
        that is marked for rewriting (``kvnode.replica.erasure_marks``). Returns the number of bytes
        written. Raises DiskErasureFailed, in which case the subranges stay marked.
        """
        replica = self._replica
        if MERKLE_LEAF_SNAPSHOT_PREFIX in slots:
            replica.records.delete_old_merkle_digests()
        replica.erasure_marks.mark_ranges_being_rewritten(slots)
        size_bytes = await self._engine.erase_deleted_from_disk(slots[0], stop)
        replica.erasure_marks.mark_ranges_rewritten(slots)
        return size_bytes

    async def plan_with_sizes(self, plan: Callable[[Callable[[bytes, bytes], int]], int]) -> int:
        """Call ``plan`` with a function that returns the size of a key range.

        That function visits every table, so ``plan`` runs outside the event loop.
        """
        return await self._engine.run_in_background(partial(plan, self._engine.size_bytes))

    def old_database_directories(self) -> list[str]:
        """Return the directories that hold this node's earlier databases. Raises OSError."""
        return self._engine.old_database_directories()
