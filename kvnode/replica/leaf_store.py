"""``MerkleLeafStore`` stores the leaves of a node's Merkle trees, as a snapshot and a log.

Rules for storing the leaves
----------------------------
1. Each batch writes all its changed leaves as one row of a circular log. Records in one batch
   rarely share a leaf, so one row per leaf would double the rows written, and cost a tenth of a
   create's CPU time. Batches that change leaves are numbered, and batch n writes the row (*slot*) n
   modulo LEAF_CHANGE_LOG_SLOTS.
2. A batch writes a snapshot of all leaves instead of a log row in two cases: its slot holds changes
   that the last snapshot lacks, or the log holds as many changes as there are leaves. The snapshot
   is split into chunks, and each chunk carries the batch's number. All slots are then *obsolete*,
   and are normally left to be overwritten.
3. To restore the leaves, read the snapshot, then apply the changes of later batches in order.

Rules for erasing old digests
-----------------------------
4. The snapshot and the log keep a leaf's earlier digests. Such a digest confirms a guess of a
   document that has been erased since, so the rows that have it must be dropped too.
5. Each slot that lists the leaf is deleted, and the next batch logs that slot's leaves again. So
   is each obsolete slot, whose leaves are not tracked. If the leaves are many, the batch writes a
   snapshot instead. A slot with all of them would be hit again by nearly every later erasure.
6. The leaf's chunk is written again, unless its digest there is zero or current. The chunk keeps
   its number, because rule 3 still ends at the current digest of each leaf.
"""

from array import array
from collections.abc import Iterable
from itertools import islice, starmap
from operator import itemgetter
from typing import Final

from kvnode.replica.hashtree import DIGEST_BYTES, LeafRange, MerkleForest
from kvnode.storage.commit import Engine
from kvnode.storage.keys import MERKLE_LEAF_COUNT, merkle_leaf_change_key, merkle_leaf_snapshot_key
from kvnode.storage.rows import FixedSizeRowStruct

#: The number of slots in the circular log of leaf changes (rule 1).
LEAF_CHANGE_LOG_SLOTS: Final = 4096
#: How many obsolete slots one batch may delete. Each needs a lookup, which blocks clients.
OBSOLETE_SLOTS_PER_BATCH: Final = 128
#: Logging this many leaves again costs about as much CPU time as a snapshot.
_RELOGGED_LEAVES_MAX: Final = 2048
#: The number of leaves in each row of a snapshot.
_LEAVES_PER_SNAPSHOT_CHUNK: Final = 4096
_BATCH_NUMBER_ROW: Final = FixedSizeRowStruct(">Q")
_SNAPSHOT_CHUNK_ROW: Final = FixedSizeRowStruct(f">{1 + _LEAVES_PER_SNAPSHOT_CHUNK}Q")
_LEAF_CHANGE_ROW: Final = FixedSizeRowStruct(">HQ")
_leaf_of_change: Final = itemgetter(0)


class MerkleLeafStore:
    """Persists the leaves of a node's Merkle trees as a snapshot plus a log of later changes."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        #: The number of the last batch that changed leaves.
        self._last_batch_number = 0
        #: The number of the last batch that wrote a snapshot.
        self._snapshot_batch_number = 0
        self._changes_since_snapshot = 0
        #: The packed digests in each stored chunk of the snapshot.
        self._chunks: dict[int, bytes] = {}
        #: The leaves in each slot that was written after the snapshot.
        self._leaves_by_slot: dict[int, array[int]] = {}
        self._obsolete_slots: dict[int, None] = {}
        #: The leaves whose earlier digests must be erased (rule 4).
        self._leaves_to_erase: set[int] = set()
        self._must_delete_obsolete_slots = False
        #: Whether the next batch must write a snapshot, even if the stored one is current.
        self.must_write_snapshot = False

    def load_from_disk(
        self, forest: MerkleForest, chunks: Iterable[bytes], changes: Iterable[bytes]
    ) -> None:
        """Load the stored leaves into an empty forest.

        Args:
            chunks: The values under MERKLE_LEAF_SNAPSHOT_PREFIX, in key order.
            changes: The values under MERKLE_LEAF_CHANGES_PREFIX.

        Raises:
            CorruptBlock: A value is malformed.
        """
        for chunk, row in enumerate(chunks):
            self._last_batch_number, *digests = _SNAPSHOT_CHUNK_ROW.unpack(row)
            self._snapshot_batch_number = self._last_batch_number
            self._chunks[chunk] = row[_BATCH_NUMBER_ROW.size :]
            for tail, digest in enumerate(digests, chunk * _LEAVES_PER_SNAPSHOT_CHUNK):
                if digest:
                    forest.set_leaf_digest(tail, digest)
        for number, row in sorted((_BATCH_NUMBER_ROW.unpack_from(row)[0], row) for row in changes):
            if number <= self._snapshot_batch_number:
                self._obsolete_slots[number % LEAF_CHANGE_LOG_SLOTS] = None
                continue
            leaves = self._leaves_by_slot[number % LEAF_CHANGE_LOG_SLOTS] = array("H")
            for tail, digest in _LEAF_CHANGE_ROW.iter_unpack(row[_BATCH_NUMBER_ROW.size :]):
                forest.set_leaf_digest(tail, digest)
                leaves.append(tail)
            self._changes_since_snapshot += len(leaves)
            self._last_batch_number = number

    def put(self, forest: MerkleForest, changed: list[tuple[int, int]]) -> None:
        """Add the changed Merkle leaves to the batch that is about to be committed."""
        if not (changed or self.must_write_snapshot):
            return
        self._last_batch_number = number = self._last_batch_number + 1
        self._changes_since_snapshot += len(changed)
        if (
            self.must_write_snapshot
            or number - self._snapshot_batch_number >= LEAF_CHANGE_LOG_SLOTS
            or self._changes_since_snapshot >= MERKLE_LEAF_COUNT
        ):
            self._write_snapshot(forest)
            return
        slot = number % LEAF_CHANGE_LOG_SLOTS
        self._obsolete_slots.pop(slot, None)
        self._leaves_by_slot[slot] = array("H", map(_leaf_of_change, changed))
        packed = b"".join(starmap(_LEAF_CHANGE_ROW.pack, changed))
        self._engine.put(merkle_leaf_change_key(slot), _BATCH_NUMBER_ROW.pack(number) + packed)

    def _write_snapshot(self, forest: MerkleForest) -> None:
        self._snapshot_batch_number, self._changes_since_snapshot = self._last_batch_number, 0
        self.must_write_snapshot = False
        self._obsolete_slots |= dict.fromkeys(self._leaves_by_slot)
        self._leaves_by_slot = {}
        for chunk in range(MERKLE_LEAF_COUNT // _LEAVES_PER_SNAPSHOT_CHUNK):
            self._write_chunk(forest, chunk)

    def _write_chunk(self, forest: MerkleForest, chunk: int) -> None:
        first = chunk * _LEAVES_PER_SNAPSHOT_CHUNK
        self._chunks[chunk] = packed = forest.pack_leaf_digests(first, _LEAVES_PER_SNAPSHOT_CHUNK)
        number = _BATCH_NUMBER_ROW.pack(self._snapshot_batch_number)
        self._engine.put(merkle_leaf_snapshot_key(chunk), number + packed)

    # Erasing old digests ------------------------------------------------------------------

    def note_dropped_content(self, tail: int) -> None:
        """Record that the earlier digests of a leaf may cover content that has been dropped."""
        self._leaves_to_erase.add(tail)

    def note_drops_in_any_leaf(self) -> None:
        """Call ``note_dropped_content`` for every leaf that may have an earlier digest on disk."""
        self._leaves_to_erase.update(*self._leaves_by_slot.values())
        self._must_delete_obsolete_slots = bool(self._obsolete_slots)

    @property
    def has_old_digests(self) -> bool:
        """Whether ``drop_old_digests`` has anything to do."""
        return bool(self._leaves_to_erase) or self._must_delete_obsolete_slots

    def drop_old_digests(self, forest: MerkleForest) -> bool:
        """Drop the rows with earlier digests of the noted leaves, and return whether some remain.

        The caller must ``put`` the forest's changed leaves in the same batch.
        """
        leaves, self._leaves_to_erase = self._leaves_to_erase, set()
        unlogged = array("H")
        for slot, logged in list(self._leaves_by_slot.items()):
            if not leaves.isdisjoint(logged):
                self._engine.delete(merkle_leaf_change_key(slot))
                unlogged += self._leaves_by_slot.pop(slot)
        if len(unlogged) > _RELOGGED_LEAVES_MAX:
            self.must_write_snapshot = True
        else:
            forest.mark_leaves_changed(unlogged)
            self._replace_outdated_chunks(forest, leaves)
        for slot in list(islice(self._obsolete_slots, OBSOLETE_SLOTS_PER_BATCH)):
            del self._obsolete_slots[slot]
            self._engine.delete(merkle_leaf_change_key(slot))
        self._must_delete_obsolete_slots = bool(self._obsolete_slots)
        return self._must_delete_obsolete_slots

    def _replace_outdated_chunks(self, forest: MerkleForest, leaves: Iterable[int]) -> None:
        """Write the chunks again that have an earlier digest of one of these leaves (rule 6)."""
        written = set()
        for tail in sorted(leaves):
            chunk, index = divmod(tail, _LEAVES_PER_SNAPSHOT_CHUNK)
            if chunk in written:
                continue
            start = index * DIGEST_BYTES
            stored = int.from_bytes(self._chunks.get(chunk, b"")[start : start + DIGEST_BYTES])
            if stored and stored != forest.digest_of_leaf_range(LeafRange(tail, 1)):
                self._write_chunk(forest, chunk)
                written.add(chunk)
