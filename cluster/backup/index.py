"""Reads and writes a backup's index, which lists the id and digest of every record.

Records are grouped by *tree range*: a leaf or a time bucket of the nodes' Merkle trees. A backup
run compares the nodes' digests with the index. That finds the few ranges that differ, and the new
records in them, without reading the data of earlier runs. Only ``stele backup`` needs the index;
all documents can be read without it.

Rules
-----
1. Each part of a layer has an index file. The file has an entry for each range that the part
   changed, with all records of that range. A range's newest entry supersedes its older ones.
2. The digest of a range is the XOR of the digests of its records (``kvnode.replica.hashtree``).
3. An entry without records means that the range has become empty.
4. Ranges of the family ERASED exist in backups only. They list the erased documents of the DELETED
   bucket with the same number, so that a stale replica can't bring their content back.

    file    := count(4) range*count record*
    range   := family(1) partition(2) number(8) digest(8) records(4)
    record  := id(16) digest(8)             in the order of their ranges
"""

import struct
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import reduce
from operator import xor
from typing import Final, NamedTuple

from cluster.backup.manifest import File, Layer, deletions_complete_to
from cluster.backup.storage import BackupError, Storage
from kvnode.views.backup import DELETED, EXPIRING, LASTING, TreeRange

#: The family of ranges that list erased documents (rule 4).
ERASED: Final = 3
_COUNT: Final = struct.Struct(">I")
_PLACE: Final = struct.Struct(">BHQQI")
_RECORD: Final = struct.Struct(">16sQ")

#: Record digests by document id.
Records = dict[bytes, int]


class _Entry(NamedTuple):
    """The digest and record count of one Merkle tree range, and where an index file lists them."""

    digest: int
    records: int
    file: str
    offset: int
    #: The entry that this one supersedes.
    previous: "_Entry | None" = None


class Index:
    """The ids and digests of a backup's records. Raises BackupError if an index file is corrupt."""

    def __init__(self, storage: Storage, layers: Sequence[Layer]) -> None:
        self._storage = storage
        self._partitions: dict[int, dict[TreeRange, _Entry]] = {}
        self.known_until = deletions_complete_to(layers)
        for part in (part for layer in layers if layer.kind == "records" for part in layer.parts):
            for place, entry in _read_entries(storage, part.index):
                entries = self._partitions.setdefault(place.partition, {})
                previous = entries.get(place)
                entries[place] = entry._replace(previous=previous) if previous else entry

    def digests(self, partition: int) -> dict[TreeRange, int]:
        """Return the digest of each non-empty Merkle tree range in a partition."""
        return {
            place: entry.digest
            for place, entry in self._partitions.get(partition, {}).items()
            if entry.records and place.family != ERASED
        }

    def places(self, partitions: Iterable[int]) -> dict[TreeRange, Records]:
        """Return all Merkle tree ranges of these partitions, sorted, each with its records."""
        return {
            place: self.records(place)
            for partition in partitions
            for place in sorted(self._partitions.get(partition, ()))
        }

    def buckets(self, partition: int, changed_in: Collection[str] | None = None) -> list[TreeRange]:
        """Return a partition's time buckets for expiring and deleted documents, even if empty.

        Args:
            changed_in: Names of index files. If given, return only the buckets whose newest entry
                is in one of these files.
        """
        return [
            place
            for place, entry in self._partitions.get(partition, {}).items()
            if place.family in (EXPIRING, DELETED)
            and (changed_in is None or entry.file in changed_in)
        ]

    def count(self, place: TreeRange) -> int:
        """Return the number of records in a Merkle tree range."""
        return next((entry.records for entry in self._entries(place)), 0)

    def records(self, place: TreeRange) -> Records:
        """Return the records in a Merkle tree range. Raises BackupError if they are corrupt."""
        entry = next(self._entries(place), None)
        return {} if entry is None else _read_records(self._storage, entry)

    def history(self, place: TreeRange) -> Iterator[tuple[str, Records]]:
        """Yield each version of a Merkle tree range, newest first, as (index file, records)."""
        for entry in self._entries(place):
            yield entry.file, _read_records(self._storage, entry)

    def files_listing(self, place: TreeRange) -> list[str]:
        """Return the names of the index files that list any record in a Merkle tree range."""
        return [entry.file for entry in self._entries(place) if entry.records]

    def _entries(self, place: TreeRange) -> Iterator[_Entry]:
        entry = self._partitions.get(place.partition, {}).get(place)
        while entry is not None:
            yield entry
            entry = entry.previous

    def counts(self, first_expiring: int = 0) -> tuple[int, int]:
        """Return the numbers of documents and of tombstones in the backup.

        Documents in expiry buckets before number ``first_expiring`` have expired, and do not count.
        """
        documents = deletions = 0
        for places in self._partitions.values():
            for place, entry in places.items():
                if place.family == DELETED:
                    deletions += entry.records
                elif place.family == LASTING or (
                    place.family == EXPIRING and place.number >= first_expiring
                ):
                    documents += entry.records
        return documents, deletions


def read_places(storage: Storage, file: File) -> Iterator[tuple[TreeRange, Records]]:
    """Yield each Merkle tree range in an index file with its records. Raises BackupError."""
    for place, entry in _read_entries(storage, file):
        yield place, _read_records(storage, entry)


def _read_entries(storage: Storage, file: File) -> list[tuple[TreeRange, _Entry]]:
    try:
        (count,) = _COUNT.unpack(storage.read_at(file.name, 0, _COUNT.size))
        table = storage.read_at(file.name, _COUNT.size, min(count * _PLACE.size, file.bytes))
        rows = list(_PLACE.iter_unpack(table))
        has_size = len(storage.read_at(file.name, max(0, file.bytes - 1), 2)) == 1
    except (FileNotFoundError, struct.error) as error:
        raise _unusable(storage, file.name, f"can't be read ({error})") from error
    entries, offset = [], _COUNT.size + count * _PLACE.size
    for family, partition, number, digest, records in rows:
        place = TreeRange(partition, family, number)
        entries.append((place, _Entry(digest, records, file.name, offset)))
        offset += records * _RECORD.size
    if not has_size or offset != file.bytes:
        raise _unusable(storage, file.name, "is corrupt")
    return entries


def _read_records(storage: Storage, entry: _Entry) -> Records:
    if not entry.records:
        return {}
    packed = storage.read_at(entry.file, entry.offset, entry.records * _RECORD.size)
    records = dict(_RECORD.iter_unpack(packed))
    if len(records) != entry.records or digest_of(records) != entry.digest:
        raise _unusable(storage, entry.file, "is corrupt")
    return records


def digest_of(records: Records) -> int:
    """Return the XOR of the records' digests, which is the digest of their Merkle tree range."""
    return reduce(xor, records.values(), 0)


class IndexWriter:
    """Builds the content of an index file. ``len`` gives the number of tree ranges added so far."""

    def __init__(self) -> None:
        self._places = bytearray()
        self._records = bytearray()

    def __len__(self) -> int:
        return len(self._places) // _PLACE.size

    def add(self, places: Mapping[TreeRange, Records]) -> None:
        for place, records in places.items():
            digest = digest_of(records)
            self._places += _PLACE.pack(
                place.family, place.partition, place.number, digest, len(records)
            )
            self._records += b"".join([_RECORD.pack(*record) for record in records.items()])

    def content(self) -> bytes:
        return _COUNT.pack(len(self)) + self._places + self._records


def _unusable(storage: Storage, name: str, problem: str) -> BackupError:
    return BackupError(
        f"{storage}/{name} {problem}, so nothing can be added to this backup; start a new backup "
        "in another location."
    )
