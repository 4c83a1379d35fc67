"""Reads and writes a backup's index, which lists the id and digest of every record.

Records are grouped by *tree range*: a leaf or a time bucket of the nodes' Merkle trees. A time
bucket holds the records that expire or are purged in one time interval. A backup run compares the
nodes' range digests with the index, and so finds new records without reading the data files of
earlier runs. Only ``stele backup`` needs the index; all documents can be read without it.

Rules
-----
1. Each data file has an index file, with one entry for each tree range in which records were added,
   changed or removed. An entry lists all records of its range, not only the changed ones. So a
   range's newest entry supersedes its older entries.
2. The digest of a range is the XOR of the digests of its records (``kvnode.replica.hashtree``).
3. An entry without records means that the range has become empty.
4. A range's *family* is its kind, such as DELETED for a time bucket of tombstones. Backups have an
   extra family, ERASED_IDS_FAMILY. Range N of that family lists which tombstones in DELETED bucket
   N belong to erased documents. A backup run checks this list, so that it never copies erased
   content from a replica that missed the erasure.
5. In another extra family, KEY_SUMMARIES_FAMILY, range N lists keys in Merkle tree leaf N. Instead
   of a digest, each has the summary of its newest record (``cluster.backup.generations``).

The format of an index file, with sizes in bytes:

    file    := count(4) range*count record*
    range   := family(1) partition(2) number(8) digest(8) records(4)
    record  := id(16) digest(8)             in the order of their ranges
             | id(16) summary(33)           in KEY_SUMMARIES_FAMILY
"""

import struct
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import reduce
from operator import xor
from typing import Final, NamedTuple

from cluster.backup.generations import SUMMARY_BYTES
from cluster.backup.manifest import BackupFile, BackupLayer, make_delete_cutoff_lookup
from cluster.backup.storage import BackupError, Storage
from kvnode.views.backup import DELETED, EXPIRING, LASTING, MerkleTreeRange

#: The ``MerkleTreeRange.family`` (kind of range) of the index entries that list the ids of erased
#: documents. It exists only in backups, not in the nodes' Merkle trees (rule 4).
ERASED_IDS_FAMILY: Final = 3
#: The family of the index entries that hold summaries (rule 5).
KEY_SUMMARIES_FAMILY: Final = 4
_DIGEST_BYTES: Final = 8
_RANGE_COUNT_STRUCT: Final = struct.Struct(">I")
_TREE_RANGE_ENTRY_STRUCT: Final = struct.Struct(">BHQQI")
_ID_AND_DIGEST_STRUCT: Final = struct.Struct(">16sQ")
_ID_AND_SUMMARY_STRUCT: Final = struct.Struct(f">16s{SUMMARY_BYTES}s")

#: Record digests by document id.
RecordDigests = dict[bytes, int]


class _TreeRangeEntry(NamedTuple):
    """An index file's entry for one Merkle tree range: digest, record count and file position."""

    digest: int
    record_count: int
    index_file_name: str
    records_offset_bytes: int
    record_struct: struct.Struct
    #: The entry that this one supersedes.
    superseded_entry: "_TreeRangeEntry | None" = None


class Index:
    """The ids and digests of a backup's records. Raises BackupError if an index file is corrupt."""

    def __init__(self, storage: Storage, layers: Sequence[BackupLayer]) -> None:
        self._storage = storage
        self._entries_by_partition: dict[int, dict[MerkleTreeRange, _TreeRangeEntry]] = {}
        #: A function that takes a partition, and returns the time up to which the backup has every
        #: delete in that partition.
        self.deletions_complete_to_ms = make_delete_cutoff_lookup(layers)
        for part in (part for layer in layers if layer.kind == "records" for part in layer.parts):
            for tree_range, entry in _read_entries(storage, part.index):
                entries = self._entries_by_partition.setdefault(tree_range.partition, {})
                previous = entries.get(tree_range)
                entries[tree_range] = (
                    entry._replace(superseded_entry=previous) if previous else entry
                )

    def tree_range_digests(self, partition: int) -> dict[MerkleTreeRange, int]:
        """Return the digest of each non-empty Merkle tree range in a partition."""
        return {
            tree_range: entry.digest
            for tree_range, entry in self._entries_by_partition.get(partition, {}).items()
            if entry.record_count and tree_range.family <= DELETED
        }

    def record_digests_by_tree_range(
        self, partitions: Iterable[int]
    ) -> dict[MerkleTreeRange, RecordDigests]:
        """Return all Merkle tree ranges of these partitions, sorted, each with its records."""
        return {
            tree_range: self.records(tree_range)
            for partition in partitions
            for tree_range in sorted(self._entries_by_partition.get(partition, ()))
        }

    def expiry_and_purge_buckets(
        self, partition: int, changed_in: Collection[str] | None = None
    ) -> list[MerkleTreeRange]:
        """Return a partition's time buckets, including empty ones.

        A time bucket groups documents by expiry time, or tombstones by purge time.

        Args:
            changed_in: Names of index files. If given, return only the buckets whose newest entry
                is in one of these files.
        """
        return [
            tree_range
            for tree_range, entry in self._entries_by_partition.get(partition, {}).items()
            if tree_range.family in (EXPIRING, DELETED)
            and (changed_in is None or entry.index_file_name in changed_in)
        ]

    def record_count(self, tree_range: MerkleTreeRange) -> int:
        """Return the number of records in a Merkle tree range."""
        return next((entry.record_count for entry in self._entries_newest_first(tree_range)), 0)

    def records(self, tree_range: MerkleTreeRange) -> RecordDigests:
        """Return the records in a Merkle tree range. Raises BackupError if they are corrupt."""
        entry = next(self._entries_newest_first(tree_range), None)
        return {} if entry is None else _read_records(self._storage, entry)

    def tree_range_versions(
        self, tree_range: MerkleTreeRange
    ) -> Iterator[tuple[str, RecordDigests]]:
        """Yield each version of a Merkle tree range, newest first, as (index file, records)."""
        for entry in self._entries_newest_first(tree_range):
            yield entry.index_file_name, _read_records(self._storage, entry)

    def index_files_with_records(self, tree_range: MerkleTreeRange) -> list[str]:
        """Return the names of the index files that list any record in a Merkle tree range."""
        return [
            entry.index_file_name
            for entry in self._entries_newest_first(tree_range)
            if entry.record_count
        ]

    def _entries_newest_first(self, tree_range: MerkleTreeRange) -> Iterator[_TreeRangeEntry]:
        entry = self._entries_by_partition.get(tree_range.partition, {}).get(tree_range)
        while entry is not None:
            yield entry
            entry = entry.superseded_entry

    def count_documents_and_tombstones(self, first_expiring: int = 0) -> tuple[int, int]:
        """Return the numbers of documents and of tombstones in the backup.

        Args:
            first_expiring: Documents with a TTL are grouped into numbered buckets by expiry time.
                This is the number of the bucket for the current time. Documents in earlier buckets
                have expired, and are not counted.
        """
        documents = deletions = 0
        for ranges in self._entries_by_partition.values():
            for tree_range, entry in ranges.items():
                if tree_range.family == DELETED:
                    deletions += entry.record_count
                elif tree_range.family == LASTING or (
                    tree_range.family == EXPIRING
                    and tree_range.first_leaf_or_bucket >= first_expiring
                ):
                    documents += entry.record_count
        return documents, deletions


def read_tree_ranges(
    storage: Storage, file: BackupFile
) -> Iterator[tuple[MerkleTreeRange, RecordDigests]]:
    """Yield each Merkle tree range in an index file with its records. Raises BackupError."""
    for tree_range, entry in _read_entries(storage, file):
        yield tree_range, _read_records(storage, entry)


def _read_entries(
    storage: Storage, file: BackupFile
) -> list[tuple[MerkleTreeRange, _TreeRangeEntry]]:
    try:
        (count,) = _RANGE_COUNT_STRUCT.unpack(
            storage.read_at(file.name, 0, _RANGE_COUNT_STRUCT.size)
        )
        table = storage.read_at(
            file.name,
            _RANGE_COUNT_STRUCT.size,
            min(count * _TREE_RANGE_ENTRY_STRUCT.size, file.bytes),
        )
        rows = list(_TREE_RANGE_ENTRY_STRUCT.iter_unpack(table))
        has_size = len(storage.read_at(file.name, max(0, file.bytes - 1), 2)) == 1
    except (FileNotFoundError, struct.error) as error:
        raise _unusable_index_error(storage, file.name, f"can't be read ({error})") from error
    entries, offset = [], _RANGE_COUNT_STRUCT.size + count * _TREE_RANGE_ENTRY_STRUCT.size
    for family, partition, number, digest, records in rows:
        tree_range = MerkleTreeRange(partition, family, number)
        layout = _ID_AND_SUMMARY_STRUCT if family == KEY_SUMMARIES_FAMILY else _ID_AND_DIGEST_STRUCT
        entries.append((tree_range, _TreeRangeEntry(digest, records, file.name, offset, layout)))
        offset += records * layout.size
    if not has_size or offset != file.bytes:
        raise _unusable_index_error(storage, file.name, "is corrupt")
    return entries


def _read_records(storage: Storage, entry: _TreeRangeEntry) -> RecordDigests:
    if not entry.record_count:
        return {}
    packed = storage.read_at(
        entry.index_file_name,
        entry.records_offset_bytes,
        entry.record_count * entry.record_struct.size,
    )
    records = dict(entry.record_struct.iter_unpack(packed))
    if entry.record_struct is _ID_AND_SUMMARY_STRUCT:
        records = {key: int.from_bytes(summary, "big") for key, summary in records.items()}
    if len(records) != entry.record_count or tree_range_digest(records) != entry.digest:
        raise _unusable_index_error(storage, entry.index_file_name, "is corrupt")
    return records


def tree_range_digest(records: RecordDigests) -> int:
    """Return the digest of a Merkle tree range: the XOR of the digests of its records."""
    digest = reduce(xor, records.values(), 0)
    # Summaries are longer than a digest.
    while digest >> 64:
        digest = (digest >> 64) ^ (digest % (1 << 64))
    return digest


class IndexWriter:
    """Builds a backup's index file. ``len`` is the number of Merkle tree ranges added so far."""

    def __init__(self) -> None:
        self._packed_ranges = bytearray()
        self._packed_records = bytearray()

    def __len__(self) -> int:
        return len(self._packed_ranges) // _TREE_RANGE_ENTRY_STRUCT.size

    def add(self, ranges: Mapping[MerkleTreeRange, RecordDigests]) -> None:
        for tree_range, records in ranges.items():
            digest = tree_range_digest(records)
            self._packed_ranges += _TREE_RANGE_ENTRY_STRUCT.pack(
                tree_range.family,
                tree_range.partition,
                tree_range.first_leaf_or_bucket,
                digest,
                len(records),
            )
            size = SUMMARY_BYTES if tree_range.family == KEY_SUMMARIES_FAMILY else _DIGEST_BYTES
            self._packed_records += b"".join(
                [key + value.to_bytes(size, "big") for key, value in records.items()]
            )

    def to_bytes(self) -> bytes:
        return _RANGE_COUNT_STRUCT.pack(len(self)) + self._packed_ranges + self._packed_records


def _unusable_index_error(storage: Storage, name: str, problem: str) -> BackupError:
    return BackupError(
        f"{storage}/{name} {problem}, so nothing can be added to this backup; start a new backup "
        "in another location."
    )
