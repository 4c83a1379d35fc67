"""Writes backups with real data and index files, without a cluster."""

from collections import defaultdict
from dataclasses import dataclass, field
from itertools import groupby
from random import Random

import msgspec
from msgspec.structs import replace

from cluster.backup.format.manifest import BackupLayer, Manifest, write_manifest
from cluster.backup.format.reading import document_id_of
from cluster.backup.format.writing import LayerWriter, PartitionGroupBuffer
from cluster.backup.storage.backends import Storage
from kvnode.model.codec import LASTING, lifetime_of
from kvnode.replica.hashtree import digest_of, leaf_number_of
from kvnode.services.backup.lines import line_to_record
from kvnode.topology.ids import format_document_id, partition_of, uuid7
from kvnode.views.backup import BackupLine, MerkleTreeRange

PARTITIONS, BUCKET_MS, NOW_MS = 256, 3_600_000, 1_800_000_000_000
_PARTITIONS_PER_GROUP = 16


def documents(count, chance, content_bytes=300):
    """Return lines whose content compresses to about a half."""
    return [
        BackupLine(
            format_document_id(uuid7(NOW_MS, chance.randbytes(10))),
            chance.randbytes(content_bytes // 2).hex(),
            NOW_MS,
        )
        for _ in range(count)
    ]


def deleted(line):
    return replace(line, deleted_at_ms=NOW_MS + 1, delete_at_ms=NOW_MS + 1 + 24 * BUCKET_MS)


def erased(line):
    return replace(deleted(BackupLine(line.id)), erased=True)


def partition_of_line(line):
    return partition_of(document_id_of(line), PARTITIONS)


@dataclass
class LayeredBackup:
    """Like a follower before its clean-up, this leaves erased content in the earlier layers."""

    storage: Storage
    manifest: Manifest = field(
        default_factory=lambda: Manifest(1, "5e" * 16, PARTITIONS, BUCKET_MS, "")
    )
    #: By id, its last line and the name of that line's file.
    newest: dict = field(default_factory=dict)
    _records: dict = field(default_factory=lambda: defaultdict(dict))
    _range_by_id: dict = field(default_factory=dict)

    def add_layer(self, lines):
        name = f"{len(self.manifest.layers)}.records"
        ordered = sorted(lines, key=partition_of_line)
        groups = groupby(ordered, key=lambda line: partition_of_line(line) // _PARTITIONS_PER_GROUP)
        with LayerWriter(self.storage, name, BackupLayer(NOW_MS, NOW_MS)) as writer:
            for number, own in groups:
                group = PartitionGroupBuffer(None, (number + 1) * _PARTITIONS_PER_GROUP)
                changed = set()
                for line in own:
                    group.write(partition_of_line(line), msgspec.json.encode(line))
                    changed |= self._index(line)
                group.changed_tree_ranges = {key: self._records[key] for key in sorted(changed)}
                writer.add_partition_group(group)
        for line in ordered:
            partition = partition_of_line(line)
            part = next(part for part in writer.layer.parts if partition <= part.last_partition)
            self.newest[line.id] = line, part.data.name
        layers = [*self.manifest.layers, writer.layer]
        self.manifest = write_manifest(self.storage, replace(self.manifest, layers=layers))
        return writer.layer.parts[0]

    def _index(self, line):
        """Move an id to the tree range of its new line, and return the changed ranges."""
        key, encoded = line_to_record(line)
        lifetime = lifetime_of(encoded)
        number = lifetime.expires_or_purge_at_ms // BUCKET_MS
        number = leaf_number_of(key) if lifetime.family is LASTING else number
        new = MerkleTreeRange(partition_of_line(line), int(lifetime.family), number)
        old, self._range_by_id[key] = self._range_by_id.get(key, new), new
        self._records[old].pop(key, None)
        self._records[new][key] = digest_of(key, encoded)
        return {old, new}


def backup_with_history(storage, count):
    """Return a backup with ``count`` live documents, and two later layers that end others."""
    chance, backup = Random(count), LayeredBackup(storage)
    changes = count // 50
    first = documents(count + 2 * changes, chance)
    backup.add_layer(first)
    for start in (0, 2 * changes):
        backup.add_layer(
            [
                *map(erased, first[start : start + changes]),
                *map(deleted, first[start + changes : start + 2 * changes]),
                *documents(changes, chance),
            ]
        )
    return backup


def flip_bit(path, bit):
    """Flip a bit of a file. Flipping it again repairs the file."""
    with path.open("r+b") as file:
        file.seek(bit // 8)
        (byte,) = file.read(1)
        file.seek(bit // 8)
        file.write(bytes([byte ^ 1 << bit % 8]))
