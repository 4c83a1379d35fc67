"""A *compaction* merges a backup's layers from the oldest on, so that its size follows its data.

Only such a merge can drop a line or an empty index entry, because no earlier layer has anything
that they hide.

Rules
-----
1. A tombstone is dropped once the cluster has purged it, and no old disk can need it
   (``cluster.backup.format.lifetimes``). Both are judged by a time that has certainly passed.
2. A key's summary and an expiry bound are dropped once the cluster has purged their tombstone.
3. A compaction rewrites the backup, so it waits until it can free a fixed share of that. The cost
   thus follows the writes. The manifest and the index are enough for this estimate.
4. It needs the last update to be complete. A cluster that has lost data proves no purge.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Final

from msgspec.structs import replace

from cluster.backup.format.generations import record_from_summary
from cluster.backup.format.index import (
    EXPIRY_BOUNDS_FAMILY,
    KEY_SUMMARIES_FAMILY,
    Index,
    RecordDigests,
)
from cluster.backup.format.lifetimes import needed_until_ms
from cluster.backup.format.manifest import BackupLayer, Manifest
from cluster.backup.format.reading import document_id_of
from cluster.backup.format.writing import MergeFilter
from kvnode.views.backup import DELETED, BackupLine, MerkleTreeRange

#: The inverse of the share in rule 3.
_SIZE_TO_WASTE_RATIO: Final = 8
WASTE_BYTES_MIN: Final = 4096
#: About the size of a compressed tombstone.
_LINE_BYTES: Final = 40


def is_compaction_due(index: Index, layers: Sequence[BackupLayer], now_ms: int) -> bool:
    """Apply rules 3 and 4 to a backup's oldest layers."""
    if not (layers and layers[-1].is_complete and layers[-1].complete_before_loss_ms is None):
        return False
    if 0 < layers[0].compact_at_ms <= now_ms:
        return True
    index = index.with_layers(layers)
    unlisted_count = sum(part.lines for layer in layers for part in layer.parts)
    unlisted_count -= sum(index.count_documents_and_tombstones()) + layers[0].kept_tombstones
    waste_bytes = index.obsolete_bytes() + max(0, unlisted_count) * _LINE_BYTES
    return _is_worthwhile(waste_bytes, layers)


def size_of(layers: Sequence[BackupLayer]) -> int:
    return sum(file.bytes for layer in layers for file in layer.files())


def _is_worthwhile(waste_bytes: int, layers: Sequence[BackupLayer]) -> bool:
    return waste_bytes >= max(WASTE_BYTES_MIN, size_of(layers) / _SIZE_TO_WASTE_RATIO)


class Compaction(MergeFilter):
    """Applies rules 1 and 2. ``index`` is that of the merged layers."""

    def __init__(self, index: Index, manifest: Manifest, now_ms: int) -> None:
        self._index, self._now_ms = index, now_ms
        self._bucket_ms, self._retention_ms = manifest.bucket_ms, manifest.retention_ms
        #: The ids of the current group of partitions that the cluster may still have.
        self._current_ids: set[bytes] = set()
        self._purged_ids: set[bytes] = set()
        self._kept_count = 0
        #: By bucket, how many of the kept tombstones can be dropped after it.
        self._droppable_counts = Counter[int]()

    def keeps(self, partition: int, line: BackupLine, /) -> bool:
        if line.purged:
            return False
        document_id = document_id_of(line)
        if not self._is_purged(partition, line):
            self._current_ids.add(document_id)
            return True
        self._purged_ids.add(document_id)
        until_ms = needed_until_ms(document_id, line, self._retention_ms)
        if until_ms is not None:
            if until_ms <= self._now_ms:
                return False
            self._droppable_counts[until_ms // self._bucket_ms] += 1
        self._kept_count += 1
        return True

    def _is_purged(self, partition: int, line: BackupLine) -> bool:
        bucket = line.delete_at_ms // self._bucket_ms
        return (
            line.deleted_at_ms is not None
            and bucket < self._now_ms // self._bucket_ms
            and not self._index.record_count(MerkleTreeRange(partition, DELETED, bucket))
        )

    def filter_index(
        self, ranges: Mapping[MerkleTreeRange, RecordDigests]
    ) -> dict[MerkleTreeRange, RecordDigests]:
        kept = {key: self._filter_entry(key.family, records) for key, records in ranges.items()}
        self._current_ids, self._purged_ids = set(), set()
        return {tree_range: records for tree_range, records in kept.items() if records}

    def _filter_entry(self, family: int, records: RecordDigests) -> RecordDigests:
        if family == EXPIRY_BOUNDS_FAMILY:
            return {key: bound for key, bound in records.items() if key in self._current_ids}
        if family == KEY_SUMMARIES_FAMILY:
            return {key: value for key, value in records.items() if self._is_current(key, value)}
        return records

    def _is_current(self, document_id: bytes, summary: int) -> bool:
        if document_id in self._current_ids or document_id in self._purged_ids:
            return document_id in self._current_ids
        return record_from_summary(summary).ends_at_ms > self._now_ms

    def describe(self, merged: BackupLayer) -> BackupLayer:
        buckets = sorted(self._droppable_counts)
        totals = accumulate(self._droppable_counts[bucket] for bucket in buckets)
        due_times_ms = (
            (bucket + 1) * self._bucket_ms
            for bucket, count in zip(buckets, totals, strict=True)
            if _is_worthwhile(count * _LINE_BYTES, [merged])
        )
        return replace(
            merged, kept_tombstones=self._kept_count, compact_at_ms=next(due_times_ms, 0)
        )
