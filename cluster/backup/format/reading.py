"""Reads the newest state of each document in a backup, and verifies the backup's files.

Rules
-----
1. Each layer (the files of one backup run) is sorted by partition. So the reader takes one
   partition from all layers before it moves on to the next. It keeps that partition's ids and some
   of its content in memory, and spools the remaining content to disk.
2. If several JSON lines have the same document id, the last line wins. A line marked ``purged``
   removes the document.
3. Readers take no lock, so a concurrent backup run may replace and delete a file that a reader
   still needs. The reader then rereads the manifest, and continues with the files listed there.
"""

import heapq
import tarfile
import zlib
from collections.abc import Iterator, Mapping
from compression import zstd
from dataclasses import dataclass, field
from io import BufferedReader
from itertools import chain, groupby
from lzma import LZMAError
from operator import itemgetter
from pathlib import PurePosixPath
from typing import Final

import msgspec

from cluster.backup.format.manifest import (
    MANIFEST_FILE,
    BackupFile,
    LayerPart,
    Manifest,
    checksum_file,
    read_manifest,
    require_keys,
)
from cluster.backup.locations import Location, storage_at
from cluster.backup.storage.backends import BackupDamaged, BackupError, Storage, UnpackedStorage
from cluster.keys.key_file import NO_KEYS, BackupKeys
from cluster.spool import Spool, SpooledFile, SpoolError
from kvnode.topology.ids import DocumentId, parse_document_id, partition_of
from kvnode.views.backup import BackupLine

#: How much of one partition's lines is held in memory.
_PARTITION_MEMORY_BYTES_MAX: Final = 16 * 1024 * 1024
#: The advice when temporary files cannot be written.
TEMP_FILE_WRITE_ERROR_ADVICE: Final = "free some space there, or set TMPDIR to another directory"
_INACCESSIBLE: Final = "can't be accessed"

decode_backup_line: Final = msgspec.json.Decoder(BackupLine).decode


@dataclass(frozen=True)
class Backup:
    """A backup that is open for reading; see ``open_backup``."""

    storage: Storage
    manifest: Manifest
    #: Whether a backup run may replace files while this backup is being read (rule 3).
    may_change_concurrently: bool = False
    #: Whether ``check_backup_intact`` has read its files.
    is_verified: bool = False
    #: By name, what to read in place of a damaged data file (``cluster.backup.format.rescuing``).
    substitutes: Mapping[str, SpooledFile] = field(default_factory=dict)

    def newest_records(self) -> Iterator[BackupLine]:
        """Yield the newest state of each document, deleted and expired ones included."""
        for _, lines in self.newest_records_by_partition():
            yield from (line for line in lines if not line.purged)

    def newest_records_by_partition(self) -> Iterator[tuple[int, Iterator[BackupLine]]]:
        """Yield (partition number, newest state of each document in it) for each partition.

        Consume each inner iterator before requesting the next partition, which invalidates it.
        Raises BackupError if a file cannot be read.
        """
        manifest, first = self.manifest, 0
        while True:
            require_keys(self.storage, manifest)
            try:
                for partition, lines in self._read_partitions(manifest, first):
                    first = partition + 1
                    yield partition, lines
            except BackupError:
                if (newer := self.reread_manifest_if_changed(manifest)) is None:
                    raise
                manifest = newer
            else:
                return

    def verify_files(self) -> Iterator[tuple[BackupFile, str]]:
        """Verify each file's size and checksum. Yield (file, error); the error is "" if intact."""
        manifest, checked = self.manifest, set[BackupFile]()
        files = manifest.files()[::-1]
        while files:
            fault = verify_size_and_checksum(self.storage, file := files.pop())
            if fault and (newer := self.reread_manifest_if_changed(manifest)):
                manifest = newer
                files = [file for file in reversed(manifest.files()) if file not in checked]
                continue
            checked.add(file)
            yield file, fault

    def reread_manifest_if_changed(self, manifest: Manifest) -> Manifest | None:
        """Reread the manifest, and return it if a concurrent backup run has replaced files.

        Returns None otherwise.
        """
        current = read_manifest(self.storage) if self.may_change_concurrently else None
        if current is None or current.cluster_id != manifest.cluster_id:
            return None
        return None if {*manifest.files()} <= {*current.files()} else current

    def _read_partitions(
        self, manifest: Manifest, first: int
    ) -> Iterator[tuple[int, Iterator[BackupLine]]]:
        layers = [
            chain.from_iterable(
                [
                    self._read_part(part, manifest.partitions)
                    for part in layer.parts
                    if part.last_partition >= first
                ]
            )
            for layer in manifest.layers
        ]
        # Within a partition, ``merge`` yields the lines of earlier layers first.
        ordered = heapq.merge(*layers, key=itemgetter(0))
        with Spool() as spool:
            for partition, rows in groupby(ordered, key=itemgetter(0)):
                if partition >= first:
                    yield partition, _newest_record_per_document(rows, spool)

    def _read_part(
        self, part: LayerPart, partitions: int
    ) -> Iterator[tuple[int, BackupLine, bytes]]:
        """Yield a part's lines. Out of order, an older line could pass for the newest (rule 1)."""
        previous, substitute = part.first_partition, self.substitutes.get(part.data.name)
        for row in read_lines(self.storage, part.data, partitions, substitute):
            if not previous <= row[0] <= part.last_partition:
                raise BackupError(
                    f"{self.storage}/{part.data.name} does not match the partitions in "
                    f"{MANIFEST_FILE}. Use another copy of the backup."
                )
            previous = row[0]
            yield row


def _newest_record_per_document(
    rows: Iterator[tuple[int, BackupLine, bytes]], spool: Spool
) -> Iterator[BackupLine]:
    """Return only the last line for each document id in ``rows``.

    Lines that exceed the memory limit are kept in the temporary file ``spool``.
    """
    #: A line, or its offset and size in the spool.
    last: dict[str, BackupLine | tuple[int, int]] = {}
    size = 0
    if spool.size:
        spool.clear()
    for _, line, text in rows:
        size += len(text)
        if size <= _PARTITION_MEMORY_BYTES_MAX:
            last[line.id] = line
        else:
            last[line.id] = spool.size, spool.write(text)
    return (
        decode_backup_line(spool.read_at(*line)) if isinstance(line, tuple) else line
        for line in last.values()
    )


def read_lines(
    storage: Storage, file: BackupFile, partitions: int, substitute: SpooledFile | None = None
) -> Iterator[tuple[int, BackupLine, bytes]]:
    """Yield (partition, decoded line, JSON) for each line of a data file. Raises BackupError."""
    try:
        with (
            substitute.open() if substitute else storage.open_content(file.name) as compressed,
            zstd.open(compressed, "rb") as stream,
        ):
            for text in stream:
                line = decode_backup_line(text)
                yield partition_of(document_id_of(line), partitions), line, text
    except SpoolError as error:
        raise spool_error(error) from error
    except (OSError, EOFError, zstd.ZstdError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        is_outage = isinstance(error, OSError) and not isinstance(error, FileNotFoundError)
        raise (BackupError if is_outage else BackupDamaged)(
            f"{storage}/{file.name} can't be read ({reason}); check it with `stele backup verify`."
        ) from error


def spool_error(error: SpoolError) -> BackupError:
    """Describe a failure of a temporary file, which must not pass for corruption of the backup."""
    return BackupError(f"{error.filename}: {error.strerror}; {TEMP_FILE_WRITE_ERROR_ADVICE}.")


def document_id_of(line: BackupLine) -> DocumentId:
    """Return the binary id of a line's document. Raises ValueError if the id is invalid."""
    document_id = parse_document_id(line.id)
    if document_id is None:
        raise ValueError(
            f"a record in the backup has the invalid document id {line.id!r} (expected a UUID)"
        )
    return document_id


def is_live_document(line: BackupLine, now_ms: int) -> bool:
    """Return whether a document is readable: neither deleted nor expired."""
    if line.deleted_at_ms is not None or line.content is None:
        return False
    return not line.expires_at_ms or line.expires_at_ms > now_ms


def verify_size_and_checksum(storage: Storage, file: BackupFile) -> str:
    """Check a file's size and checksum. Return the mismatch as text, or "" if it is intact."""
    try:
        with storage.open(file.name) as stream:
            actual = checksum_file(file.name, stream)
    except SpoolError as error:
        raise spool_error(error) from error
    except OSError as error:
        problem = "can't be read" if isinstance(error, FileNotFoundError) else _INACCESSIBLE
        return f"{problem} ({error.strerror or error})"
    if actual.bytes != file.bytes:
        return f"has {actual.bytes:,} bytes instead of {file.bytes:,}"
    return "" if actual.sha256 == file.sha256 else "does not match its SHA-256"


def is_access_failure(fault: str) -> bool:
    """Return whether a result of ``verify_size_and_checksum`` says nothing about the file."""
    return fault.startswith(_INACCESSIBLE)


def open_backup(location: Location, keys: BackupKeys = NO_KEYS, *, salvage: bool = False) -> Backup:
    """Open the backup in a directory or at an S3 URL. Raises BackupError.

    Its manifest and its checksums need no keys. See ``read_manifest`` for ``salvage``.
    """
    storage = storage_at(location, keys)
    manifest = read_manifest(storage, salvage=salvage)
    if manifest is None:
        raise BackupError(
            f"{storage} has no {MANIFEST_FILE}: it is not a backup, or its first run has not "
            "finished. If the backup is on another host, run this command there."
        )
    return Backup(storage, manifest, may_change_concurrently=True)


def unpack_tar_backup(
    stream: BufferedReader, location: str, keys: BackupKeys = NO_KEYS, *, salvage: bool = False
) -> Backup:
    """Copy a backup from a tar stream into a spool, and open it. Messages call it ``location``.

    The stream may be compressed, and the backup may be in a subdirectory. Raises BackupError.
    """
    storage, directories = UnpackedStorage(location, keys), set[PurePosixPath]()
    try:
        with tarfile.open(fileobj=stream, mode="r|*") as members:
            for member in members:
                # Backups contain nothing but regular files.
                path = _member_path(member)
                if member.isreg() and (content := members.extractfile(member)):
                    storage.add_member(path, content)
                    if path.name == MANIFEST_FILE:
                        directories.add(path.parent)
    except (tarfile.TarError, EOFError, zlib.error, LZMAError, zstd.ZstdError) as error:
        raise BackupError(
            f"the input is not a complete tar archive of a backup: {error}. Check whether it was "
            "truncated, or use another copy."
        ) from error
    if not directories:
        raise BackupError(
            f"the input has no {MANIFEST_FILE}: it is not a backup, or it is truncated."
        )
    if len(directories) > 1:
        raise BackupError(
            f"the input contains {len(directories)} backups. Unpack it, and pass one of them."
        )
    (storage.directory,) = directories
    return open_backup(storage, salvage=salvage)


def _member_path(member: tarfile.TarInfo) -> PurePosixPath:
    path = PurePosixPath(member.name.lstrip("/"))
    if ".." in path.parts:
        raise BackupError(
            f"the tar archive has a path outside the backup: {member.name!r}. Use an archive that "
            "Stele wrote."
        )
    return path
