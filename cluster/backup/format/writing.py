"""Writes the changes of a backup run as a layer of files, and merges small layers.

Rules
-----
1. A data file has one JSON line per record. The lines are sorted by partition, and within a
   partition they stay in the order in which they were found. ``PartitionGroupBuffer`` sorts them, a
   few partitions at a time.
2. A *part* (a data file and its index file) is closed when it is large enough, and when the run
   finishes or fails. It is then durable and part of the backup. Until then, readers ignore its
   files.
3. The number of files stays small, even after years. When there are more than UNMERGED_LAYERS_MAX
   layers, the newest ones are merged. The merge starts with the two newest layers, and keeps adding
   the next older layer while that is no larger than the layers chosen so far. A line is thus
   rewritten only a few times, however many runs there are.
4. A layer is *complete* if its run read all nodes and partitions. A merged layer takes this status
   from its newest source layer. Merging a complete layer with a later incomplete layer would
   therefore lose the record of a complete run. So the layers after the last complete layer are
   merged only with each other.
5. A layer keeps only the last line for each document id. So if a run first reads a document from a
   stale replica and then learns that it was erased, the content never enters the backup.
"""

import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from compression import zstd
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import IO, Final

import msgspec
from msgspec.structs import replace

from cluster.backup.format.index import KEY_SUMMARIES_FAMILY, Index, IndexWriter, RecordDigests
from cluster.backup.format.manifest import (
    BackupFile,
    BackupLayer,
    LayerPart,
    Manifest,
    checksum_file,
)
from cluster.backup.format.reading import Backup, decode_backup_line
from cluster.backup.steps import Steps
from cluster.backup.storage.backends import (
    DATA_FILE_SUFFIX,
    ENCRYPTED_SUFFIX,
    INDEX_SUFFIX,
    Storage,
)
from cluster.keys.encryption import CHUNK_BYTES, encrypt
from cluster.spool import Spool
from kvnode.services.backup.lines import required_record_version
from kvnode.views.backup import BackupLine, MerkleTreeRange

#: A part is closed once its compressed lines reach this size.
DATA_FILE_TARGET_BYTES: Final = 32 * 1024 * 1024
UNMERGED_LAYERS_MAX: Final = 16
#: The amount of JSON that a ``PartitionGroupBuffer`` buffers before it compresses the JSON into
#: zstd frames, which go to a spool.
_ZSTD_FRAME_INPUT_BYTES: Final = 2 * 1024 * 1024
_FRAMES_PER_REWRITE_MIN: Final = 8
#: The number of groups into which a merge divides the partitions, to limit memory use.
_PARTITION_GROUPS_PER_MERGE: Final = 64
_FIRST_VERSION_WITH_SUMMARIES: Final = 3


@dataclass
class PartitionGroupBuffer:
    """Buffers the new backup records of consecutive partitions, and sorts them by partition."""

    #: The directory in which compressed lines are spooled. None: the system's default.
    temp_directory: Path | None
    #: The first partition after this group.
    end_partition_exclusive: int
    #: The tree ranges that have changed, each with all its records.
    changed_tree_ranges: Mapping[MerkleTreeRange, RecordDigests] = field(default_factory=dict)
    #: The number of lines, not counting superseded ones.
    record_count: int = 0
    #: The newest record version among the lines.
    newest_record_version: int = 1
    #: The earliest time at which a document in this group may expire or be purged (0 = never).
    earliest_expiry_or_purge_ms: int = 0

    def __post_init__(self) -> None:
        #: By partition, the lines that are not compressed yet.
        self._buffers: defaultdict[int, bytearray] = defaultdict(bytearray)
        self._buffered_bytes = 0
        self._spool = Spool(self.temp_directory)
        #: By partition, the offset and length of each frame in the spool.
        self._frame_offsets_and_lengths: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
        self._document_ids: set[str] = set()
        #: By partition and id, the number of lines that a later line supersedes (rule 5).
        self._superseded_line_counts: defaultdict[int, Counter[str]] = defaultdict(Counter)

    def write(self, partition: int, text: bytes) -> None:
        """Add a JSON line, without its newline."""
        line = decode_backup_line(text)
        if line.id in self._document_ids:
            self._superseded_line_counts[partition][line.id] += 1
        self._document_ids.add(line.id)
        self.record_count = len(self._document_ids)
        self.newest_record_version = max(self.newest_record_version, required_record_version(line))
        self.earliest_expiry_or_purge_ms = earliest_nonzero_time(
            self.earliest_expiry_or_purge_ms, line.purge_or_expire_at_ms
        )
        self._buffers[partition] += text + b"\n"
        self._buffered_bytes += len(text)
        if self._buffered_bytes >= _ZSTD_FRAME_INPUT_BYTES:
            self._spill_buffers_to_temp_file()

    def _spill_buffers_to_temp_file(self) -> None:
        for partition, lines in self._buffers.items():
            frame = zstd.compress(lines)
            self._frame_offsets_and_lengths[partition].append((self._spool.size, len(frame)))
            self._spool.write(frame)
        self._buffers.clear()
        self._buffered_bytes = 0

    def drain_compressed_frames(self) -> Iterator[bytes]:
        """Yield the buffered lines as compressed zstd frames, and then close this buffer."""
        if self._frame_offsets_and_lengths:
            self._spill_buffers_to_temp_file()
            for partition, frames in sorted(self._frame_offsets_and_lengths.items()):
                for offset, length in frames:
                    frame = self._spool.read_at(offset, length)
                    if partition in self._superseded_line_counts:
                        frame = zstd.compress(
                            self._drop_superseded_lines(partition, zstd.decompress(frame))
                        )
                    yield frame
        elif self._buffers:
            # A few lines compress better in one frame than in one for each partition.
            buffers = sorted(self._buffers.items())
            yield zstd.compress(
                b"".join(
                    self._drop_superseded_lines(position, bytes(text)) for position, text in buffers
                )
            )
        self.close()

    def _drop_superseded_lines(self, partition: int, lines: bytes) -> bytes:
        """Remove outdated JSON lines from ``lines``, keeping only each document's last line.

        A partition's lines may be passed in several calls. The calls must follow the order in which
        the lines were written, because a document's first occurrences are the ones that are
        dropped.
        """
        superseded = self._superseded_line_counts.get(partition)
        if superseded is None:
            return lines
        kept = []
        for text in lines.splitlines(keepends=True):
            document_id = decode_backup_line(text).id
            if superseded[document_id]:
                superseded[document_id] -= 1
            else:
                kept.append(text)
        return b"".join(kept)

    def close(self) -> None:
        self._spool.close()


@dataclass
class LayerWriter(AbstractContextManager["LayerWriter"]):
    """Writes the files of one backup layer (the changes of one run).

    Leaving the ``with`` block commits the files that are still open.
    """

    storage: Storage
    #: The name of the layer's directory.
    name: str
    #: The layer, with the parts that are committed so far.
    layer: BackupLayer
    #: Called after a part has been added to ``layer``.
    on_part_committed: Callable[[], None] = lambda: None
    #: Whether the layer replaces others. Its files then never look like those of an interrupted
    #: first run, which the next run deletes if it finds no manifest.
    is_rewrite: bool = False
    next_partition: int = 0
    #: The number of lines, and the total size of the files.
    record_count: int = 0
    size_bytes: int = 0

    def __post_init__(self) -> None:
        self._start_data_and_index_files()

    def __exit__(self, *_: object) -> None:
        self._commit_data_and_index_files()

    def _start_data_and_index_files(self) -> None:
        self._part_name = f"{self.name}/{len(self.layer.parts):03}" + ".r1" * self.is_rewrite
        #: None until the part has a change.
        self._data_file: IO[bytes] | None = None
        self._index_writer = IndexWriter()
        self._first_partition, self._line_count_before_part = self.next_partition, self.record_count
        self._record_version, self._earliest_expiry_or_purge_ms = 1, 0

    def add_partition_group(self, group: PartitionGroupBuffer) -> None:
        """Write the buffered records of the next group of partitions to this layer's files."""
        # Detach the file while writing, so that a partly written group is never committed.
        data, self._data_file = self._data_file, None
        try:
            if group.record_count or group.changed_tree_ranges:
                data = data or create_file(self.storage, self._part_name + DATA_FILE_SUFFIX)
                data.writelines(group.drain_compressed_frames())
        except BaseException:
            if data is not None:
                data.close()
            raise
        finally:
            group.close()
        self.record_count += group.record_count
        self._index_writer.add(group.changed_tree_ranges)
        self._record_version = max(self._record_version, group.newest_record_version)
        if any(key.family == KEY_SUMMARIES_FAMILY for key in group.changed_tree_ranges):
            # A summary can outlive the lines that need this version.
            self._record_version = max(self._record_version, _FIRST_VERSION_WITH_SUMMARIES)
        self._earliest_expiry_or_purge_ms = earliest_nonzero_time(
            self._earliest_expiry_or_purge_ms, group.earliest_expiry_or_purge_ms
        )
        self.next_partition = group.end_partition_exclusive
        self._data_file = data
        if data is not None and data.tell() >= DATA_FILE_TARGET_BYTES:
            self._commit_data_and_index_files()
            self._start_data_and_index_files()

    def discard_open_part(self) -> None:
        """Close the files that are still open, so that they are never committed."""
        file, self._data_file = self._data_file, None
        if file is not None:
            # Closing writes the buffer, which fails on a full disk. Nobody needs that data.
            with suppress(OSError):
                file.close()

    def _commit_data_and_index_files(self) -> None:
        file, self._data_file = self._data_file, None
        if file is None:
            return
        lines = self.record_count - self._line_count_before_part
        with file:
            if not lines:
                # A zstd file needs at least one frame.
                file.write(zstd.compress(b""))
            data = commit_file(self.storage, self._part_name + DATA_FILE_SUFFIX, file)
        index = write_file(
            self.storage, self._part_name + INDEX_SUFFIX, self._index_writer.to_bytes()
        )
        self.size_bytes += data.bytes + index.bytes
        partitions = self._first_partition, self.next_partition - 1
        part = LayerPart(
            *partitions, lines, data, index, self._record_version, self._earliest_expiry_or_purge_ms
        )
        self.layer = replace(self.layer, parts=[*self.layer.parts, part])
        self.on_part_committed()


def create_file(storage: Storage, name: str) -> IO[bytes]:
    """Open a new file for writing. The caller passes it to ``commit_file``, and then closes it."""
    # pyrage encrypts only a whole stream at once.
    return Spool(storage.temp_directory).as_file() if storage.keys else storage.create_file(name)


def commit_file(storage: Storage, name: str, file: IO[bytes]) -> BackupFile:
    """Make a new file durable, encrypted if there are keys. Returns its entry for the manifest."""
    if not storage.keys:
        return _store_file(storage, name, file)
    if name.endswith(INDEX_SUFFIX):
        # The run reads its own index files, and a tar stream could not return them.
        file.seek(0)
        storage.add_to_cache(name + ENCRYPTED_SUFFIX, file)
    with storage.create_file(name + ENCRYPTED_SUFFIX) as encrypted:
        encrypt(file, encrypted, storage.keys)
        described = _store_file(storage, name + ENCRYPTED_SUFFIX, encrypted)
    return replace(described, recipients=storage.keys.recipients)


def commit_spool(storage: Storage, name: str, spool: Spool) -> BackupFile:
    """Write a spool's content as a new file, durably. Returns its entry for the manifest."""
    if storage.keys:
        return commit_file(storage, name, spool.as_file())
    spool.seek(0)
    with storage.create_file(name) as file:
        shutil.copyfileobj(spool, file)
        return _store_file(storage, name, file)


def _store_file(storage: Storage, name: str, file: IO[bytes]) -> BackupFile:
    described = checksum_file(name, file)
    storage.commit_file(name, file)
    return described


def write_file(storage: Storage, name: str, content: bytes) -> BackupFile:
    """Write a new file durably, and return its entry for the manifest."""
    with create_file(storage, name) as file:
        file.write(content)
        return commit_file(storage, name, file)


def frame_input_bytes(file: BackupFile) -> int:
    """Return how much JSON to put into each zstd frame when a data file is rewritten.

    Larger frames compress better, but a fault makes the rest of its frame unreadable.
    """
    return min(max(CHUNK_BYTES, file.bytes // _FRAMES_PER_REWRITE_MIN), _ZSTD_FRAME_INPUT_BYTES)


def earliest_nonzero_time(a_ms: int, b_ms: int) -> int:
    """Return the earlier of two times, where 0 means never."""
    return min(a_ms, b_ms) or max(a_ms, b_ms)


def layers_to_merge(layers: Sequence[BackupLayer], count_min: int = 2) -> list[BackupLayer]:
    """Return the small recent backup layers that should be merged into one, at least ``count_min``.

    Returns an empty list while the backup does not have too many layers.
    """
    complete = [position for position, layer in enumerate(layers, 1) if layer.is_complete]
    complete_count = complete[-1] if complete else 0
    groups = layers[:complete_count], layers[complete_count:]
    return next(filter(None, (_newest_small_layers(group, count_min) for group in groups)), [])


def _newest_small_layers(layers: Sequence[BackupLayer], count_min: int) -> list[BackupLayer]:
    """Return the newest backup layers, to be merged so that the number of files stays small.

    Returns an empty list if there are at most UNMERGED_LAYERS_MAX layers. Rule 3 in the module
    docstring explains how many layers are chosen.
    """
    if len(layers) <= UNMERGED_LAYERS_MAX:
        return []
    chosen: list[BackupLayer] = []
    size = 0
    for layer in reversed(layers):
        layer_bytes = sum(file.bytes for file in layer.files())
        if len(chosen) >= count_min and layer_bytes > size:
            break
        chosen.insert(0, layer)
        size += layer_bytes
    return chosen


class MergeFilter:
    """Chooses what a merge keeps. This one keeps everything, as the earlier layers require."""

    def keeps(self, _partition: int, _line: BackupLine, /) -> bool:
        return True

    def filter_index(
        self, ranges: Mapping[MerkleTreeRange, RecordDigests]
    ) -> Mapping[MerkleTreeRange, RecordDigests]:
        """Return the entries of a group of partitions, after ``keeps`` has seen its lines."""
        return ranges

    def describe(self, merged: BackupLayer) -> BackupLayer:
        """Return the manifest's entry for the merged layer."""
        return merged


def merge_layers(
    storage: Storage,
    manifest: Manifest,
    layers: Sequence[BackupLayer],
    name: str,
    chooser: MergeFilter,
) -> Steps[BackupLayer]:
    """Merge consecutive layers into one, which is written to the new directory ``name``.

    A merge that is abandoned commits no further file.
    """
    index, backup = Index(storage, layers), Backup(storage, replace(manifest, layers=[*layers]))
    size = max(1, manifest.partitions // _PARTITION_GROUPS_PER_MERGE)
    states = groupby(backup.newest_records_by_partition(), key=lambda entry: entry[0] // size)
    next_group = next(states, None)
    with (
        LayerWriter(storage, name, replace(layers[-1], parts=[]), is_rewrite=True) as writer,
        ExitStack() as on_error,
    ):
        on_error.callback(writer.discard_open_part)
        for number, first in enumerate(range(0, manifest.partitions, size)):
            partitions = range(first, min(first + size, manifest.partitions))
            group = PartitionGroupBuffer(storage.temp_directory, partitions.stop)
            with closing(group):
                if next_group is not None and next_group[0] == number:
                    for partition, newest in next_group[1]:
                        for line in newest:
                            if chooser.keeps(partition, line):
                                group.write(partition, msgspec.json.encode(line))
                        yield
                    next_group = next(states, None)
                entries = index.record_digests_by_tree_range(partitions)
                group.changed_tree_ranges = chooser.filter_index(entries)
                writer.add_partition_group(group)
        on_error.pop_all()
    return chooser.describe(writer.layer)
