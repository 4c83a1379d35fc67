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
   of a digest, each has the summary of its newest record (``cluster.backup.format.generations``).
6. In EXPIRY_BOUNDS_FAMILY, range N has the expiry bounds of ids in leaf N
   (``cluster.backup.format.lifetimes``). Older releases copy or drop these entries unread.
7. A month of tombstones fills several hundred thousand ranges, of which a run needs few. So the
   table of ranges is handled in columns, and an entry is built only on request. A run reads
   each file's table once, although it indexes several lists of layers (``Index.with_layers``).

The format of an index file, with sizes in bytes:

    file    := count(4) range*count record*
    range   := family(1) partition(2) number(8) digest(8) records(4)
    record  := id(16) digest(8)             in the order of their ranges
             | id(16) summary(33)           in KEY_SUMMARIES_FAMILY
"""

import struct
import sys
from array import array
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import reduce
from itertools import accumulate, chain, groupby
from operator import xor
from types import MappingProxyType
from typing import Final, NamedTuple

from cluster.backup.format.generations import SUMMARY_BYTES
from cluster.backup.format.manifest import (
    BackupFile,
    BackupLayer,
    complete_to_ms_of,
    make_delete_cutoff_lookup,
)
from cluster.backup.format.reading import document_id_of, read_lines
from cluster.backup.storage.backends import BackupDamaged, Storage
from kvnode.views.backup import DELETED, EXPIRING, BackupClusterInfo, MerkleTreeRange

#: The ``MerkleTreeRange.family`` (kind of range) of the index entries that list the ids of erased
#: documents. It exists only in backups, not in the nodes' Merkle trees (rule 4).
ERASED_IDS_FAMILY: Final = 3
#: The family of the index entries that hold summaries (rule 5).
KEY_SUMMARIES_FAMILY: Final = 4
#: The family of the index entries that hold expiry bounds (rule 6).
EXPIRY_BOUNDS_FAMILY: Final = 5
_TIME_FAMILIES: Final = EXPIRING, DELETED
_DIGEST_BYTES: Final = 8
_RANGE_COUNT_STRUCT: Final = struct.Struct(">I")
_TREE_RANGE_ENTRY_STRUCT: Final = struct.Struct(">BHQQI")
#: The offset and size of each field of that struct; the family and the partition count as one.
_COLUMNS: Final = (0, 3), (3, 8), (11, 8), (19, 4)
_ID_BYTES: Final = 16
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


class _Section:
    """Consecutive entries of an index file that have the same partition and family."""

    def __init__(
        self, name: str, partition: int, family: int, columns: list[array[int]], offset_bytes: int
    ) -> None:
        self.file_name, self.partition, self.family = name, partition, family
        self.numbers, self.digests, self.record_counts = columns
        is_summary = family == KEY_SUMMARIES_FAMILY
        self._record_struct = _ID_AND_SUMMARY_STRUCT if is_summary else _ID_AND_DIGEST_STRUCT
        self._offset_bytes = offset_bytes
        self.record_bytes = self._record_struct.size
        self.size_bytes = sum(self.record_counts) * self.record_bytes
        self._positions: dict[int, int] = {}
        self._records_before: list[int] = []

    def entry(self, number: int) -> _TreeRangeEntry | None:
        if not self._positions:
            self._positions = dict(zip(self.numbers, range(len(self.numbers)), strict=True))
            self._records_before = [*accumulate(self.record_counts, initial=0)]
        if (position := self._positions.get(number)) is None:
            return None
        return _TreeRangeEntry(
            self.digests[position],
            self.record_counts[position],
            self.file_name,
            self._offset_bytes + self._records_before[position] * self._record_struct.size,
            self._record_struct,
        )

    def read(self, storage: Storage) -> bytes:
        return storage.read_at(self.file_name, self._offset_bytes, self.size_bytes)

    def numbers_listing(self, storage: Storage, ids: Collection[bytes]) -> list[int]:
        """Return the numbers of the entries that list any of ``ids``. Raises BackupError."""
        packed, size = self.read(storage), self._record_struct.size
        digests = _column(packed, size, _ID_BYTES, _DIGEST_BYTES)
        if reduce(xor, digests, 0) != reduce(xor, self.digests):
            raise _unusable_index_error(storage, self.file_name, "is corrupt")
        starts = range(0, len(packed), size)
        found = [start // size for start in starts if packed[start : start + _ID_BYTES] in ids]
        ends = [*accumulate(self.record_counts)] if found else []
        return [self.numbers[bisect_right(ends, position)] for position in found]


class Index:
    """The ids and digests of a backup's records. Raises BackupError if an index file is corrupt."""

    def __init__(
        self,
        storage: Storage,
        layers: Sequence[BackupLayer],
        already_read: Mapping[BackupFile, list[_Section]] = MappingProxyType({}),
    ) -> None:
        self.storage = storage
        #: A function that takes a partition, and returns the time up to which the backup has every
        #: delete in that partition.
        self.deletions_complete_to_ms = make_delete_cutoff_lookup(layers)
        #: The same as ``Manifest.complete_to_ms``.
        self.complete_to_ms = complete_to_ms_of(layers)
        self._parts = [part for layer in layers if layer.kind == "records" for part in layer.parts]
        files = (part.index for part in self._parts)
        self._sections_by_file = {
            file: already_read.get(file) or _read_sections(storage, file) for file in files
        }
        #: By partition and family, oldest first.
        self._sections: defaultdict[tuple[int, int], list[_Section]] = defaultdict(list)
        for section in chain.from_iterable(self._sections_by_file.values()):
            self._sections[section.partition, section.family].append(section)
        #: By data file and bucket, the expiry time of each document.
        self._expiry_times: dict[tuple[BackupFile, int], dict[bytes, int]] = {}

    def with_layers(self, layers: Sequence[BackupLayer]) -> Index:
        """Return the index of other layers of this backup. It reads only their new files."""
        index = Index(self.storage, layers, self._sections_by_file)
        files = {part.data for part in index._parts}
        index._expiry_times = {key: at for key, at in self._expiry_times.items() if key[0] in files}
        return index

    def digests_by_number(self, partition: int, family: int) -> dict[int, int]:
        """Return the digest of each non-empty Merkle tree range of one family in a partition."""
        digests: dict[int, int] = {}
        for section in self._sections[partition, family]:
            digests.update(zip(section.numbers, section.digests, strict=True))
        if 0 in digests.values():
            for number in [number for number, digest in digests.items() if not digest]:
                if not self.record_count(MerkleTreeRange(partition, family, number)):
                    del digests[number]
        return digests

    def record_digests_by_tree_range(
        self, partitions: Iterable[int]
    ) -> dict[MerkleTreeRange, RecordDigests]:
        """Return all Merkle tree ranges of these partitions, sorted, each with its records."""
        return {
            tree_range: self.records(tree_range)
            for partition in partitions
            for tree_range in self._select(
                partition, range(EXPIRY_BOUNDS_FAMILY + 1), lambda section: section.numbers
            )
        }

    def buckets_in_files(self, partition: int, names: Collection[str]) -> list[MerkleTreeRange]:
        """Return a partition's time buckets that have an entry in one of these index files."""
        return self._select(
            partition,
            _TIME_FAMILIES,
            lambda section: section.numbers if section.file_name in names else (),
        )

    def buckets_up_to(self, partition: int, last: int) -> list[MerkleTreeRange]:
        """Return a partition's time buckets up to the number ``last``, including empty ones."""
        return self._select(
            partition, _TIME_FAMILIES, lambda section: filter(last.__ge__, section.numbers)
        )

    def buckets_listing(self, partition: int, ids: Collection[bytes]) -> list[MerkleTreeRange]:
        """Return a partition's time buckets of which any version lists one of ``ids``."""
        return self._select(
            partition, _TIME_FAMILIES, lambda section: section.numbers_listing(self.storage, ids)
        )

    def _select(
        self, partition: int, families: Iterable[int], choose: Callable[[_Section], Iterable[int]]
    ) -> list[MerkleTreeRange]:
        return [
            MerkleTreeRange(partition, family, number)
            for family in families
            for number in sorted(set[int]().union(*map(choose, self._sections[partition, family])))
        ]

    def record_count(self, tree_range: MerkleTreeRange) -> int:
        """Return the number of records in a Merkle tree range."""
        return next((entry.record_count for entry in self._entries_newest_first(tree_range)), 0)

    def records(self, tree_range: MerkleTreeRange) -> RecordDigests:
        """Return the records in a Merkle tree range. Raises BackupError if they are corrupt."""
        entry = next(self._entries_newest_first(tree_range), None)
        return {} if entry is None else _read_records(self.storage, entry)

    def records_in_file(self, tree_range: MerkleTreeRange, name: str) -> RecordDigests:
        """Return the records that one index file lists for a Merkle tree range."""
        for entry in self._entries_newest_first(tree_range):
            if entry.index_file_name == name:
                return _read_records(self.storage, entry)
        return {}

    def tree_range_versions(
        self, tree_range: MerkleTreeRange
    ) -> Iterator[tuple[str, RecordDigests]]:
        """Yield each version of a Merkle tree range, newest first, as (index file, records)."""
        for entry in self._entries_newest_first(tree_range):
            yield entry.index_file_name, _read_records(self.storage, entry)

    def index_files_with_records(self, tree_range: MerkleTreeRange) -> list[str]:
        """Return the names of the index files that list any record in a Merkle tree range."""
        return [
            entry.index_file_name
            for entry in self._entries_newest_first(tree_range)
            if entry.record_count
        ]

    def data_files_with_records(self, tree_range: MerkleTreeRange) -> list[BackupFile]:
        """Return the data files that may have the lines of a Merkle tree range, oldest first."""
        names = self.index_files_with_records(tree_range)
        return [part.data for part in self._parts if part.index.name in names]

    def read_expiry_times(
        self, bucket: MerkleTreeRange, ids: Sequence[bytes], info: BackupClusterInfo
    ) -> dict[bytes, int]:
        """Return when some documents of an EXPIRING bucket expire. Only their lines show that."""
        found, number = dict[bytes, int](), bucket.first_leaf_or_bucket
        for file in self.data_files_with_records(bucket) if ids else ():
            if (file, number) not in self._expiry_times:
                self._expiry_times[file, number] = {
                    document_id_of(line): line.expires_at_ms
                    for _, line, _ in read_lines(self.storage, file, info.partitions)
                    if line.expires_at_ms // info.bucket_ms == number
                }
            times = self._expiry_times[file, number]
            found |= {key: times[key] for key in ids if key in times}
        return found

    def _entries_newest_first(self, tree_range: MerkleTreeRange) -> Iterator[_TreeRangeEntry]:
        for section in reversed(self._sections[tree_range.partition, tree_range.family]):
            if entry := section.entry(tree_range.first_leaf_or_bucket):
                yield entry

    def count_documents_and_tombstones(self) -> tuple[int, int]:
        """Return the numbers of documents and of tombstones in the backup."""
        documents = deletions = 0
        for (_, family), sections in self._sections.items():
            counts: dict[int, int] = {}
            for section in sections if family <= DELETED else ():
                counts.update(zip(section.numbers, section.record_counts, strict=True))
            if family == DELETED:
                deletions += sum(counts.values())
            else:
                documents += sum(counts.values())
        return documents, deletions

    def obsolete_bytes(self) -> int:
        """Return the size of the entries that are superseded or empty."""
        total, entry_bytes = 0, _TREE_RANGE_ENTRY_STRUCT.size
        for sections in filter(None, self._sections.values()):
            counts: dict[int, int] = {}
            for section in sections:
                counts.update(zip(section.numbers, section.record_counts, strict=True))
                total += len(section.numbers) * entry_bytes + section.size_bytes
            total -= sum(map(bool, counts.values())) * entry_bytes
            total -= sum(counts.values()) * sections[0].record_bytes
        return total


def filter_index_file(
    storage: Storage,
    file: BackupFile,
    ids: Collection[bytes],
    last_bucket: int,
    records_to_keep: Callable[[MerkleTreeRange, RecordDigests], RecordDigests],
) -> bytes:
    """Return an index file's bytes, without some of its records. Raises BackupError.

    ``records_to_keep`` filters the Merkle tree ranges that list one of ``ids``, and the time
    buckets up to the number ``last_bucket``. All other entries are copied.
    """
    table, records, count = bytearray(), bytearray(), 0
    entry_bytes = _TREE_RANGE_ENTRY_STRUCT.size
    for section in _read_sections(storage, file):
        start = _RANGE_COUNT_STRUCT.size + count * entry_bytes
        rows = bytearray(storage.read_at(file.name, start, len(section.numbers) * entry_bytes))
        packed, count = bytearray(section.read(storage)), count + len(section.numbers)
        chosen = {*section.numbers_listing(storage, ids)} if section.family <= DELETED else set()
        if section.family in _TIME_FAMILIES:
            chosen.update(filter(last_bucket.__ge__, section.numbers))
        positions = [at for at, number in enumerate(section.numbers) if number in chosen]
        offsets = [*accumulate(section.record_counts, initial=0)] if positions else []
        # Going backwards keeps the offsets of the remaining entries valid.
        for position in reversed(positions):
            number, size = section.numbers[position], _ID_AND_DIGEST_STRUCT.size
            tree_range = MerkleTreeRange(section.partition, section.family, number)
            entry = section.entry(number)
            assert entry is not None
            row, kept = _pack_entry(
                tree_range, records_to_keep(tree_range, _read_records(storage, entry))
            )
            rows[position * entry_bytes : (position + 1) * entry_bytes] = row
            packed[offsets[position] * size : offsets[position + 1] * size] = kept
        table += rows
        records += packed
    return _RANGE_COUNT_STRUCT.pack(count) + table + records


def _read_sections(storage: Storage, file: BackupFile) -> list[_Section]:
    entry_bytes = _TREE_RANGE_ENTRY_STRUCT.size
    try:
        size = storage.content_size(file.name) if file.recipients else file.bytes
        (count,) = _RANGE_COUNT_STRUCT.unpack(
            storage.read_at(file.name, 0, _RANGE_COUNT_STRUCT.size)
        )
        table = storage.read_at(file.name, _RANGE_COUNT_STRUCT.size, min(count * entry_bytes, size))
        has_size = len(storage.read_at(file.name, max(0, size - 1), 2)) == 1
    except (FileNotFoundError, struct.error) as error:
        raise _unusable_index_error(storage, file.name, f"can't be read ({error})") from error
    if not has_size or len(table) != count * entry_bytes:
        raise _unusable_index_error(storage, file.name, "is corrupt")
    places, *columns = (_column(table, entry_bytes, *field) for field in _COLUMNS)
    sections, start, offset = [], 0, _RANGE_COUNT_STRUCT.size + len(table)
    for place, rows in groupby(places):
        stop, (family, partition) = start + len([*rows]), divmod(place, 1 << 16)
        sliced = [column[start:stop] for column in columns]
        sections.append(_Section(file.name, partition, family, sliced, offset))
        start, offset = stop, offset + sections[-1].size_bytes
    if offset != size:
        raise _unusable_index_error(storage, file.name, "is corrupt")
    return sections


def _column(table: bytes, row_bytes: int, offset: int, size: int) -> array[int]:
    """Return one big-endian field of all rows, without a loop over the rows."""
    column = array("Q")
    widened = bytearray(len(table) // row_bytes * column.itemsize)
    for byte in range(size):
        widened[column.itemsize - size + byte :: column.itemsize] = table[
            offset + byte :: row_bytes
        ]
    column.frombytes(widened)
    if sys.byteorder == "little":
        column.byteswap()
    return column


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
            row, packed = _pack_entry(tree_range, records)
            self._packed_ranges += row
            self._packed_records += packed

    def to_bytes(self) -> bytes:
        return _RANGE_COUNT_STRUCT.pack(len(self)) + self._packed_ranges + self._packed_records


def _pack_entry(tree_range: MerkleTreeRange, records: RecordDigests) -> tuple[bytes, bytes]:
    """Return a Merkle tree range's row in the table of an index file, and its packed records."""
    row = _TREE_RANGE_ENTRY_STRUCT.pack(
        tree_range.family,
        tree_range.partition,
        tree_range.first_leaf_or_bucket,
        tree_range_digest(records),
        len(records),
    )
    size = SUMMARY_BYTES if tree_range.family == KEY_SUMMARIES_FAMILY else _DIGEST_BYTES
    return row, b"".join([key + value.to_bytes(size, "big") for key, value in records.items()])


def _unusable_index_error(storage: Storage, name: str, problem: str) -> BackupDamaged:
    return BackupDamaged(
        f"{storage}/{name} {problem}, so nothing can be added to this backup. Run "
        f"{storage.heal_command}, or start a new backup in another location."
    )
