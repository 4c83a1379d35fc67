"""Stores records, and updates their count, the hash trees and the index of ends with them.

``kvnode.replica.replica`` decides how records change. ``RecordStore`` makes the changes.

Rules
-----
1. Everything that follows from the records is put in the same batch as the records themselves. That
   is their count, the hash trees, and the index of records that end. So a crash can't separate
   them.
2. Sums, and the digests of leaves and buckets, are put only once, when a batch is closed.
3. The stored hash trees are trusted only if the XOR of all digests is the stored total. Otherwise
   they are rebuilt from the records before the node serves.
"""

import contextlib
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, cast

from kvnode.codec import DELETED, EXPIRING, LASTING, Lifetime, decode_verified, lifetime_of, verify
from kvnode.errors import CannotStart, CorruptBlock, CorruptRecord, UnsupportedFormat
from kvnode.native import core
from kvnode.ports import PAGE_BYTES, is_last_page
from kvnode.replica.hashtree import HashForest, LeafLog, Span, digest_of
from kvnode.replica.presence import Presence
from kvnode.replica.residue import Residue
from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    CHANGES_PREFIX,
    ENDING_PREFIX,
    LEAVES_PREFIX,
    RECORD_PREFIX,
    RECORDS_KEY,
    TREE_PREFIX,
    Bucket,
    bucket_key,
    bucket_of_key,
    document_id_of,
    ending_key,
    ending_prefix,
    partition_range,
    prefix_stop,
    record_key,
    salvage_prefix,
    tail_key,
)
from kvnode.storage.rows import Row
from kvnode.topology.ids import DocumentId, partition_of

#: The sums: the number of records, the number of deleted ones, when the newest id was minted, the
#: XOR of all digests, bucket_ms.
_SUMS: Final = Row(">QQQQQ")
_DELETED_AT: Final = struct.Struct(">Q")


class RecordStore:
    """The records in a node's database.

    Args:
        bucket_ms: The length of a bucket (``kvnode.codec``).
    """

    def __init__(self, engine: Engine, residue: Residue, partitions: int, bucket_ms: int) -> None:
        self._engine = engine
        self._residue = residue
        self.forest = HashForest(partitions, bucket_ms)
        #: The number of records in the database, including deleted and expired ones.
        self.count = 0
        #: The number of those with a tombstone.
        self.deleted_count = 0
        self._presence = Presence(0)
        #: The key up to which ``_presence`` knows the stored ids; None when it knows all.
        self._indexed_to: bytes | None = RECORD_PREFIX
        #: Whether ``_presence`` may lack ids because a part of the disk can't be read.
        self._unreadable = False
        #: Whether the scan in progress is to lower the floor of ``_presence``.
        self._lowers_floor = False
        self._leaf_log = LeafLog(engine)
        #: How many records the batch changes that is being gathered.
        self._changed = 0
        engine.before_commit(self._close_batch)

    # One record ---------------------------------------------------------------------------

    def durable(self, document_id: bytes) -> bytes | None:
        """Return the durable record. Raises CorruptRecord when the engine can't read it."""
        if self._presence.surely_absent(document_id):
            return None
        return self._engine.get(record_key(document_id))

    def latest(self, document_id: bytes) -> bytes | None:
        """Return the record that was put last, durable or not. Raises CorruptRecord."""
        if self._presence.surely_absent(document_id):
            return None
        return self._engine.latest(record_key(document_id))

    def merge_plain(
        self,
        pairs: list[tuple[bytes, bytes]],
        is_open: Callable[[int], bool],
        created_after_ms: int,
        first_bucket: int,
        first_kept: Callable[[], int],
        *,
        is_sound: bool,
    ) -> Sequence[int]:
        """Have the native core merge the records of a batch about which nothing is unusual.

        A create is stored if it is known at once that nothing is stored under its id.
        A deletion is merged with a document that exists and lasts. That is nearly all there is.

        Args:
            is_open: Returns whether a partition takes such records.
            created_after_ms: Creates that are not newer may be of purged documents.
            first_bucket: Deletions in the buckets before it may have been purged.
            first_kept: Returns the first bucket of expiring documents that is not over.
            is_sound: Whether the bytes need no check.

        Returns:
            The positions of all other records, for which nothing was changed.
        """
        if core is None:
            return range(len(pairs))
        others, changes, rows, deleted, expiring = core.merge_plain(
            pairs,
            self.forest.partitions,
            is_open,
            created_after_ms,
            self._presence,
            is_sound,
            self.latest,
            self.forest.bucket_ms,
            first_bucket,
            first_kept,
        )
        if changes:
            self._changed += len(rows)
            self.count += len(rows) - len(deleted)
            self.deleted_count += len(deleted)
            self.forest.toggle_lasting(rows)
            for partition, number, digest in deleted:
                self.forest.toggle_in(Bucket(DELETED, partition, number), digest)
            for partition, number, digest, count in expiring:
                self._changed += count
                self.count += count
                self.forest.toggle_in(Bucket(EXPIRING, partition, number), digest)
            self._engine.put_all(changes)
        return cast("Sequence[int]", others)

    def put(
        self, document_id: bytes, encoded: bytes, lifetime: Lifetime, before: bytes | None
    ) -> None:
        """Store a record in the place of ``before``, which ``latest`` returned."""
        self._changed += 1
        if before is None:
            self._presence.add(document_id)
            self.count += 1
        else:
            self._forget(document_id, before)
        self._remember(document_id, encoded, lifetime)
        self._engine.put(record_key(document_id), encoded)

    def replace_damaged(self, document_id: bytes, encoded: bytes) -> None:
        """Write a sound copy over a record whose bytes are damaged.

        The index tells in which bucket the damaged record was. If the copy belongs there too, it is
        most likely the same record, and the hash trees are right. Otherwise the scrub corrects them
        later.
        """
        self._changed += 1
        self._residue.mark_record(document_id)
        lifetime = lifetime_of(encoded)
        lasting = lifetime.family is LASTING
        bucket = None if lasting else self.forest.bucket(document_id, lifetime)
        was = self.indexed(document_id)
        if was != bucket:
            if was is not None:
                self._unindex_damaged(document_id, was)
            self._remember(document_id, encoded, lifetime)
        elif bucket is not None:
            # It may have been deleted at another time.
            self._index(document_id, lifetime)
        self._engine.put(record_key(document_id), encoded)

    def correct_leaf(self, tail: int, digest: int) -> bool:
        """Correct a leaf's digest. Returns whether it was wrong.

        While writes are under way nothing is corrected, for they are in the digest already.

        Args:
            digest: The XOR of the digests of the leaf's durable records.
        """
        if not self._engine.settled() or self.forest.digest_of_span(Span(tail, 1)) == digest:
            return False
        self.forest.restore_leaf(tail, digest)
        self.forest.mark(tail)
        self._changed += 1
        # A batch is closed only if something was put.
        self._engine.put(RECORDS_KEY, self._sums())
        return True

    def correct_bucket(self, bucket: Bucket, digest: int) -> bool:
        """Correct a bucket's digest, as ``correct_leaf`` does. Returns whether it was wrong."""
        change = self.forest.digest_of_bucket(bucket) ^ digest
        if not self._engine.settled() or not change:
            return False
        self.forest.toggle_in(bucket, change)
        self._changed += 1
        self._engine.put(RECORDS_KEY, self._sums())
        return True

    def remove(self, document_id: bytes, encoded: bytes) -> None:
        """Delete a record that has expired, was purged, or was moved to the quarantine."""
        self._changed += 1
        self.count -= 1
        self._forget(document_id, encoded)
        self._engine.delete(record_key(document_id))
        lifetime = lifetime_of(encoded)
        if lifetime.family is LASTING:
            self._residue.mark_record(document_id)
        elif decode_verified(encoded).create is not None:
            # The start of the bucket is early enough for all its records, and saves puts.
            ended_ms = lifetime.ends_at_ms - lifetime.ends_at_ms % self.forest.bucket_ms
            self._residue.mark_record(document_id, ended_ms)

    def remove_damaged(self, document_id: bytes, bucket: Bucket | None) -> None:
        """Delete a damaged record.

        Its digest is unknown and stays where it was. The scrub corrects that of a leaf, and the
        caller must correct that of a bucket when the bucket is empty.

        Args:
            bucket: Where the record is according to the index; None: in no bucket.
        """
        self._changed += 1
        self.count -= 1
        if bucket is not None:
            self._unindex_damaged(document_id, bucket)
        self._engine.delete(record_key(document_id))
        self._residue.mark_record(document_id)

    def drop_digest_history(self) -> None:
        """Delete the rows with earlier digests of leaves (``kvnode.replica.residue``, rule 3)."""
        self._leaf_log.drops_history = True
        self._changed += 1
        # A batch is closed only if something was put.
        self._engine.put(RECORDS_KEY, self._sums())

    def drop_entry(self, document_id: bytes, bucket: Bucket) -> None:
        """Delete an entry of the index, because its record is in another bucket or is gone."""
        self._engine.delete(ending_key(bucket, document_id))

    def _unindex_damaged(self, document_id: bytes, bucket: Bucket) -> None:
        """Forget that a damaged record is in a bucket, whose digest stays wrong.

        If the same record came back, its digest would cancel out the one that is left, and the
        bucket would look empty: nobody would remove or correct what is in it. So something is added
        to the digest that belongs to no record.
        """
        self.deleted_count -= bucket.family is DELETED
        self.drop_entry(document_id, bucket)
        self.forest.toggle_in(bucket, digest_of(document_id, b""))

    def _remember(self, document_id: bytes, encoded: bytes, lifetime: Lifetime) -> None:
        self.forest.toggle(document_id, encoded, lifetime)
        self.deleted_count += lifetime.family is DELETED
        if lifetime.family is not LASTING:
            self._index(document_id, lifetime)

    def _index(self, document_id: bytes, lifetime: Lifetime) -> None:
        deleted_at = _DELETED_AT.pack(lifetime.deleted_at_ms)
        self._engine.put(self._ending_key(document_id, lifetime), deleted_at)

    def _forget(self, document_id: bytes, encoded: bytes) -> None:
        lifetime = lifetime_of(encoded)
        self.forest.toggle(document_id, encoded, lifetime)
        self.deleted_count -= lifetime.family is DELETED
        if lifetime.family is not LASTING:
            self._engine.delete(self._ending_key(document_id, lifetime))

    def _ending_key(self, document_id: bytes, lifetime: Lifetime) -> bytes:
        return ending_key(self.forest.bucket(document_id, lifetime), document_id)

    # Many records -------------------------------------------------------------------------

    def in_span(self, span: Span, after: bytes, limit: int) -> list[tuple[DocumentId, bytes]]:
        """Return durable records whose tail is in a span, in key order, behind the id ``after``.

        Records that can't be read are left out, here and below. The page is limited in bytes too,
        so only ``is_last_page`` or an empty page shows the end.
        """
        start = tail_key(span.first) if not after else record_key(after) + b"\x00"
        stop = tail_key(span.first + span.width)
        found, _ = self._engine.salvage(start, stop, limit, PAGE_BYTES)
        return [(document_id_of(key), encoded) for key, encoded in found]

    def in_bucket(self, bucket: Bucket, after: bytes, limit: int) -> list[tuple[DocumentId, int]]:
        """Return (id, deleted_at_ms) of a bucket's records, in key order, behind ``after``."""
        prefix = ending_prefix(bucket)
        start = ending_key(bucket, after) + b"\x00" if after else prefix
        found, _ = self._engine.salvage(start, prefix_stop(prefix), limit)
        return [(document_id_of(key), _DELETED_AT.unpack(value)[0]) for key, value in found]

    def indexed(self, document_id: bytes) -> Bucket | None:
        """Return the bucket of a record that ends from the index, even if the record is damaged."""
        partition = partition_of(document_id, self.forest.partitions)
        for family in (EXPIRING, DELETED):
            for number, _ in self.forest.buckets(family, partition, 0):
                bucket = Bucket(family, partition, number)
                # An entry that can't be read counts as missing.
                with contextlib.suppress(CorruptRecord):
                    if self._engine.latest(ending_key(bucket, document_id)) is not None:
                        return bucket
        return None

    def some_of(self, partition: int, limit: int) -> list[tuple[DocumentId, bytes]]:
        """Return some of a partition's durable records, in no particular order."""
        return self.in_span(self.forest.span_of(partition), b"", limit)

    def forget(self, ids: Iterable[DocumentId]) -> None:
        """Delete records that this node no longer has to keep, because other nodes have them."""
        for document_id in ids:
            stored = self.latest(document_id)
            if stored is None:
                continue
            try:
                verify(document_id, stored)
            except CorruptRecord:
                self.remove_damaged(document_id, self.indexed(document_id))
            except UnsupportedFormat:
                # No comparison covers a record of a later release, so it may be the only copy.
                continue
            else:
                self.remove(document_id, stored)

    async def compact(self, first: int, last: int) -> int:
        """Give back the space of the removed records of some partitions, from first to last.

        Returns how many bytes were written for that. The rows that say when records end are small,
        and not worth it.
        """
        partitions = self.forest.partitions
        start, _ = partition_range(first, partitions)
        _, stop = partition_range(last, partitions)
        return await self._engine.compact(start, stop)

    # Start ----------------------------------------------------------------------------------

    def restore(self) -> bool:
        """Read the sums and the hash trees from the database.

        Returns False if the trees don't match their stored total (rule 3). Then call ``rebuild``.

        Raises:
            CannotStart: the database was written with another length of buckets, so the numbers of
                buckets in it mean other times.
        """
        stored = self._engine.get(RECORDS_KEY)
        if stored is None:
            return True
        self.count, self.deleted_count, newest_ms, total, bucket_ms = _SUMS.unpack(stored)
        if bucket_ms != self.forest.bucket_ms:
            raise CannotStart(
                f"lifecycle.purge_bucket_s is {self.forest.bucket_ms / 1000:g}, and was "
                f"{bucket_ms / 1000:g} when this database was written; it can't be changed"
            )
        self._presence = Presence(newest_ms)
        for key, value in salvage_prefix(self._engine, TREE_PREFIX):
            self.forest.restore_bucket(bucket_of_key(key), int.from_bytes(value, "big"))
        chunks = [value for _, value in salvage_prefix(self._engine, LEAVES_PREFIX)]
        changes = [value for _, value in salvage_prefix(self._engine, CHANGES_PREFIX)]
        try:
            self._leaf_log.restore(self.forest, chunks, changes)
        except CorruptBlock:
            return False
        return bool(self.forest.total == total)

    def rebuild(self) -> Iterator[None]:
        """Rebuild count, trees and index from the records.

        Yields after each change, so that the caller can wait while the engine is full. Nothing else
        may change records meanwhile. After a crash the trees still don't match their stored total,
        because that is written last.
        """
        self.forest = HashForest(self.forest.partitions, self.forest.bucket_ms)
        self._leaf_log = LeafLog(self._engine)
        self.count = self.deleted_count = 0
        for prefix in (TREE_PREFIX, LEAVES_PREFIX, CHANGES_PREFIX, ENDING_PREFIX):
            for key, _ in salvage_prefix(self._engine, prefix):
                self._engine.delete(key)
                yield
        for key, encoded in salvage_prefix(self._engine, RECORD_PREFIX):
            self.count += 1
            document_id = document_id_of(key)
            # The scrub finds damaged records and replaces them. Those of a later release stay.
            with contextlib.suppress(CorruptRecord, UnsupportedFormat):
                verify(document_id, encoded)
                self._remember(document_id, encoded, lifetime_of(encoded))
            yield
        self._changed += 1
        # A batch is closed only if something was put.
        self._engine.put(RECORDS_KEY, self._sums())

    def set_horizon(self, now_ms: int, horizon_ms: int) -> bool:
        """Tell ``kvnode.replica.presence`` from which time on ids count as from the future.

        Returns whether such an id slows down creates already, so that a new scan was started. The
        caller must then wait until all is durable before it calls ``index_some``.
        """
        if self._lowers_floor:
            return False
        self._lowers_floor = self._presence.floor_ms > horizon_ms and not self._unreadable
        self._presence.set_horizon(now_ms if self._lowers_floor else horizon_ms)
        if self._lowers_floor:
            self._indexed_to = RECORD_PREFIX
        return self._lowers_floor

    def index_some(self, limit: int) -> bool:
        """Tell ``kvnode.replica.presence`` some more of the stored ids.

        Returns whether there are more. If a part of the disk can't be read, the ids there stay
        unknown, and ``Presence`` never becomes complete.
        """
        if self._indexed_to is None:
            return False
        stop = prefix_stop(RECORD_PREFIX)
        found, gaps = self._engine.salvage(self._indexed_to, stop, limit, PAGE_BYTES)
        self._unreadable = self._unreadable or bool(gaps)
        for key, _ in found:
            self._presence.add_stored(document_id_of(key))
        if is_last_page(found, limit):
            self._presence.complete = not self._unreadable
            if self._lowers_floor and not self._unreadable:
                self._presence.lower_floor()
            self._lowers_floor = False
            self._indexed_to = None
            return False
        self._indexed_to = found[-1][0] + b"\x00"
        return True

    def _close_batch(self) -> int:
        changed, self._changed = self._changed, 0
        if not changed:
            return 0
        leaves, buckets = self.forest.take_changed()
        if leaves or self._leaf_log.drops_history:
            self._leaf_log.put(self.forest, leaves)
        for bucket, digest in buckets:
            if digest:
                self._engine.put(bucket_key(bucket), digest.to_bytes(8, "big"))
            else:
                self._engine.delete(bucket_key(bucket))
        self._engine.put(RECORDS_KEY, self._sums())
        return changed

    def _sums(self) -> bytes:
        forest, newest_ms = self.forest, self._presence.newest_ms
        return _SUMS.pack(self.count, self.deleted_count, newest_ms, forest.total, forest.bucket_ms)
