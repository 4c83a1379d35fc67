"""Rescues the authentic lines of damaged data files, for a salvage and for healing.

Rules
-----
1. Corrupt zstd data may still decompress to valid JSON, so each line needs proof. Either the part's
   intact index lists its record's digest, or the encryption has authenticated its chunks.
2. A file that decrypts completely, but has the wrong checksum, is another file. It may be an
   earlier revision with erased content, so its encryption proves nothing. For the same reason, an
   intact index must list every line that has content.
3. Release 0.1 could write several lines of one id into a file. So a line is *confirmed* as its id's
   last one only by the index.
4. Lines are sorted by partition. So those that are missing between two authenticated lines belong
   to the partitions from the first of these lines to the second. Without encryption, a line can be
   missing anywhere.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from compression import zstd
from contextlib import suppress
from io import SEEK_END, BytesIO
from typing import IO, NamedTuple

import msgspec
from msgspec.structs import replace

from cluster.backup.format.frames import decompress_lines
from cluster.backup.format.generations import record_from_summary
from cluster.backup.format.index import KEY_SUMMARIES_FAMILY, Index, RecordDigests
from cluster.backup.format.manifest import BackupLayer, LayerPart
from cluster.backup.format.reading import Backup, decode_backup_line, document_id_of, spool_error
from cluster.backup.storage.backends import BackupDamaged
from cluster.keys.chunks import decrypt_chunks
from cluster.keys.encryption import CHUNK_BYTES, DecryptionError, decrypt
from cluster.spool import Spool, SpooledFile, SpoolError
from kvnode.replica.hashtree import digest_of
from kvnode.services.backup.lines import line_to_record, record_to_line
from kvnode.topology.ids import partition_of
from kvnode.views.backup import DELETED, EXPIRING, LASTING, BackupLine


class Remains(NamedTuple):
    """What is left of a damaged data file."""

    #: The authentic lines, in the form of an unencrypted data file.
    lines: SpooledFile
    #: The partitions in which lines may be missing (rule 4).
    incomplete: Collection[int]
    #: The ids whose line is confirmed (rule 3).
    confirmed: Collection[bytes]


def rescue(backup: Backup, damaged: Collection[str], *, skips_errors: bool) -> dict[str, Remains]:
    """Return the remains of each damaged data file, by name. Raises BackupError or OSError.

    Args:
        damaged: The names of the damaged files, including index files.
        skips_errors: Whether bytes that cannot be read, as in a bad sector, count as missing.
    """
    rescuer = _Rescuer(backup, damaged, OSError if skips_errors else FileNotFoundError)
    try:
        return {
            part.data.name: rescuer.rescue_part(layer, part)
            for layer in backup.manifest.layers
            for part in layer.parts
            if part.data.name in damaged
        }
    except SpoolError as error:
        raise spool_error(error) from error


def live_ids(entries: Mapping[int, RecordDigests]) -> set[bytes]:
    """Return the ids that a layer leaves live, given its index entries by family.

    After an incomplete update, an id may be listed both as live and as deleted. The tombstone is
    then the newer record, unless a key's summary shows that it was set again.
    """
    set_again = {
        key
        for key, summary in entries.get(KEY_SUMMARIES_FAMILY, {}).items()
        if record_from_summary(summary).tombstone is None
    }
    listed = {*entries.get(LASTING, ()), *entries.get(EXPIRING, ())}
    return listed - ({*entries.get(DELETED, ())} - set_again)


class _Listing:
    """Looks lines up in one index file. It keeps one partition in memory."""

    def __init__(self, index: Index) -> None:
        self._index, self._partition = index, -1
        self._records: set[tuple[bytes, int]] = set()
        self.live_ids: set[bytes] = set()

    def find(self, partition: int, line: BackupLine) -> BackupLine | None:
        """Return a listed line with only the fields that its digest covers, or else None."""
        try:
            document_id, encoded = line_to_record(line)
        except ValueError:
            return None
        if partition != self._partition:
            self._load(partition)
        is_listed = (document_id, digest_of(document_id, encoded)) in self._records
        return record_to_line(document_id, encoded) if is_listed else None

    def _load(self, partition: int) -> None:
        entries: defaultdict[int, RecordDigests] = defaultdict(dict)
        self._partition, self._records = partition, set()
        for tree_range, records in self._index.record_digests_by_tree_range([partition]).items():
            entries[tree_range.family] |= records
            if tree_range.family <= DELETED:
                self._records.update(records.items())
        self.live_ids = live_ids(entries)


class _Rescuer:
    """Reads damaged files. ``skipped`` is the kind of error that only makes bytes missing."""

    def __init__(self, backup: Backup, damaged: Collection[str], skipped: type[OSError]) -> None:
        self._storage, self._partitions = backup.storage, backup.manifest.partitions
        self._damaged, self._skipped = damaged, skipped
        self._spool = Spool()

    def rescue_part(self, layer: BackupLayer, part: LayerPart) -> Remains:
        start, compressor = self._spool.size, zstd.ZstdCompressor()
        incomplete, confirmed = set[int](), set[bytes]()
        previous, is_missing = part.first_partition, False
        for found in self._read_authentic_lines(layer, part):
            if found is None or not previous <= found[0] <= part.last_partition:
                is_missing = True
                continue
            partition, line, is_confirmed = found
            if is_missing:
                incomplete.update(range(previous, partition + 1))
            if is_confirmed:
                confirmed.add(document_id_of(line))
            previous, is_missing = partition, False
            if compressed := compressor.compress(msgspec.json.encode(line) + b"\n"):
                self._spool.write(compressed)
        if is_missing:
            incomplete.update(range(previous, part.last_partition + 1))
        self._spool.write(compressor.flush())
        lines = SpooledFile(self._spool, start, self._spool.size - start)
        return Remains(lines, incomplete, confirmed)

    def _read_authentic_lines(
        self, layer: BackupLayer, part: LayerPart
    ) -> Iterator[tuple[int, BackupLine, bool] | None]:
        """Yield (partition, line, whether it is confirmed), and None wherever lines may be lost."""
        listing = self._open_listing(layer, part)
        with self._try(lambda: self._storage.open(part.data.name)) or BytesIO() as stored:
            is_authenticated = bool(part.data.recipients) and not self._decrypts_completely(stored)
            for text in decompress_lines(self._read_chunks(stored, part)):
                if not is_authenticated:
                    yield None
                try:
                    line = decode_backup_line(text or b"")
                    document_id = document_id_of(line)
                except ValueError:
                    yield None
                    continue
                partition = partition_of(document_id, self._partitions)
                if listing and (listed := listing.find(partition, line)):
                    is_last = line.deleted_at_ms is not None or document_id in listing.live_ids
                    yield partition, line if is_authenticated else listed, is_last
                elif is_authenticated and (line.content is None or not listing):
                    yield partition, line, False
                else:
                    yield None
        if not is_authenticated:
            yield None

    def _open_listing(self, layer: BackupLayer, part: LayerPart) -> _Listing | None:
        if layer.kind == "records" and part.index.name not in self._damaged:
            with suppress(BackupDamaged):
                return _Listing(Index(self._storage, [replace(layer, parts=[part])]))
        return None

    def _decrypts_completely(self, stored: IO[bytes]) -> bool:
        def check() -> bool:
            with suppress(DecryptionError), Spool() as plaintext:
                decrypt(stored, plaintext.as_file(), self._storage.keys)
                return True
            return False

        return bool(self._try(check))

    def _read_chunks(self, stored: IO[bytes], part: LayerPart) -> Iterator[bytes | None]:
        def read_at(offset: int, size: int) -> bytes:
            stored.seek(offset)
            return self._try(lambda: stored.read(size)) or b""

        # Without a manifest, the size of the intact file is unknown.
        size = part.data.bytes or stored.seek(0, SEEK_END)
        if part.data.recipients:
            return decrypt_chunks(read_at, size, self._storage.keys)
        return (read_at(offset, CHUNK_BYTES) or None for offset in range(0, size, CHUNK_BYTES))

    def _try[T](self, read: Callable[[], T]) -> T | None:
        """Return the result of an access to a damaged file, or None after a skipped error."""
        try:
            return read()
        except SpoolError:
            raise
        except self._skipped:
            return None
