"""``ScrubState`` holds the segments that the scrub must check early, and where its pass has got to.

A *segment* is a Merkle tree leaf or a time bucket. It is *suspect* if it may have a corrupt record
or a wrong digest. ``kvnode.services.repair.scrub`` checks the suspects between its passes.
"""

from typing import Final

from kvnode.errors import CorruptBlock
from kvnode.model.codec import LASTING
from kvnode.replica.hashtree import leaf_number_of
from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    SCRUB_PREFIX,
    TimeBucket,
    bucket_key,
    parse_bucket_key,
    scan_prefix_skipping_corruption,
)
from kvnode.storage.rows import FixedSizeRowStruct

#: The number of a Merkle tree leaf, or a time bucket.
Segment = int | TimeBucket
_CHECKPOINT_ROW: Final = FixedSizeRowStruct(">HQ")
_UNCHECKED_IDS_PER_LEAF_MAX: Final = 4


class ScrubState:
    """The suspect segments, of which each is listed once, and the scrub's checkpoint."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        #: For each suspect, whether it is stored on disk.
        self.suspects: dict[Segment, bool] = {}
        #: The partition at which a pass resumes, and when the last pass ended; None if not stored.
        self.checkpoint: tuple[int, int] | None = None
        #: By leaf, the records that a read has found corrupt, until the scrub checks or a write
        #: replaces them. The health checks report them meanwhile.
        self.unchecked_ids: dict[int, set[bytes]] = {}
        #: How many of those a write has replaced or removed.
        self.replaced_count = 0

    def note_corrupt(self, document_id: bytes) -> None:
        """Record that a read has found a corrupt record."""
        leaf = leaf_number_of(document_id)
        self.suspect(leaf)
        ids = self.unchecked_ids.setdefault(leaf, set())
        if len(ids) < _UNCHECKED_IDS_PER_LEAF_MAX:
            ids.add(document_id)

    def note_checked(self, leaves: range) -> None:
        for leaf in [leaf for leaf in self.unchecked_ids if leaf in leaves]:
            del self.unchecked_ids[leaf]

    def note_replaced(self, document_id: bytes) -> None:
        ids = self.unchecked_ids.get(leaf_number_of(document_id), set())
        self.replaced_count += document_id in ids
        ids.discard(document_id)

    def suspect(self, segment: Segment) -> None:
        """Have a segment checked soon. This writes nothing, so reads may call it."""
        self.suspects.setdefault(segment, False)

    def suspect_durably(self, segment: Segment) -> None:
        """Have a segment checked soon, even after a restart, because it has a known fault."""
        if not self.suspects.get(segment):
            self.suspects[segment] = True
            self._engine.put(_suspect_key(segment), b"")

    def clear(self, segment: Segment) -> None:
        """Stop suspecting a segment, in the current batch."""
        if self.suspects.pop(segment, False):
            self._engine.delete(_suspect_key(segment))

    def save_checkpoint(self, partition: int, last_pass_ended_ms: int) -> None:
        self.checkpoint = partition, last_pass_ended_ms
        self._engine.put(SCRUB_PREFIX, _CHECKPOINT_ROW.pack(*self.checkpoint))

    def load_from_disk(self) -> None:
        """Load the state. Without a readable checkpoint, the scrub starts a new pass."""
        for key, value in scan_prefix_skipping_corruption(self._engine, SCRUB_PREFIX):
            if key != SCRUB_PREFIX:
                bucket = parse_bucket_key(key)
                self.suspects[bucket.number if bucket.family is LASTING else bucket] = True
                continue
            try:
                partition, ended_ms = _CHECKPOINT_ROW.unpack(value)
            except CorruptBlock:
                self._engine.delete(key)
            else:
                self.checkpoint = partition, ended_ms


def _suspect_key(segment: Segment) -> bytes:
    bucket = segment if isinstance(segment, TimeBucket) else TimeBucket(LASTING, 0, segment)
    return bucket_key(SCRUB_PREFIX, bucket)
