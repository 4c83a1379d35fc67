"""Rewrites the authentic lines of a damaged backup as one layer, with a new index.

An index entry also lists records whose lines are in earlier files. So once any line is lost, the
whole index is wrong, and only the lines show what the backup still has.

Rules
-----
1. A damaged file may have lost the tombstone of an earlier line. The layer therefore claims to be
   complete only up to the layer before that file, so that a purge can explain the document's
   absence from the cluster.
2. Without a manifest, the names of the layers give their order. If that is wrong, the cluster
   supplies the newer record, or else it seems to have lost one, and nothing is healed.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from itertools import groupby

import msgspec
from msgspec.structs import replace

from cluster.backup.format.manifest import (
    BackupFile,
    BackupLayer,
    LayerPart,
    complete_to_ms_of,
)
from cluster.backup.format.reading import Backup, read_lines
from cluster.backup.format.rescuing import rescue
from cluster.backup.format.writing import LayerWriter, PartitionGroupBuffer
from cluster.backup.storage.backends import (
    DATA_FILE_SUFFIX,
    ENCRYPTED_SUFFIX,
    BackupDamaged,
    Storage,
    plain_name,
    split_revision,
)
from cluster.backup.writer.target import LAYER_TIME_FORMAT, Target
from cluster.backup.writer.updating import partitions_per_group
from cluster.backup.writer.working_index import WorkingIndex
from kvnode.model.codec import LASTING, lifetime_of
from kvnode.replica.hashtree import digest_of, leaf_number_of
from kvnode.services.backup.lines import line_to_record
from kvnode.views.backup import BackupClusterInfo, BackupLine, BackupRow


def salvage(
    target: Target, layers: Sequence[BackupLayer], damaged: Collection[str], info: BackupClusterInfo
) -> BackupLayer:
    """Write the newest lines that are left. Raises BackupError or OSError."""
    losses = (
        at
        for at in range(1, len(layers))
        if any(part.data.name in damaged for part in layers[at].parts)
    )
    at_ms, size = complete_to_ms_of(layers[: next(losses, None)]), partitions_per_group(info)
    manifest = replace(target.manifest, layers=[*layers], recipients=())
    remains = rescue(Backup(target.storage, manifest), damaged, skips_errors=False)
    substitutes = {name: left.lines for name, left in remains.items()}
    backup = Backup(target.storage, manifest, substitutes=substitutes)
    groups = groupby(backup.newest_records_by_partition(), key=lambda entry: entry[0] // size)
    name, empty = target.new_layer_name(at_ms), BackupLayer(at_ms, at_ms)
    with (
        LayerWriter(target.storage, name, empty, is_rewrite=True) as writer,
        ExitStack() as on_error,
    ):
        on_error.callback(writer.discard_open_part)
        for number, entries in groups:
            partitions = range(number * size, min((number + 1) * size, info.partitions))
            with closing(
                PartitionGroupBuffer(target.storage.temp_directory, partitions.stop)
            ) as group:
                working = WorkingIndex(
                    target.index, info, partitions, group.write, {}, may_be_rolled_back=False
                )
                for line in (line for _, lines in entries for line in lines if not line.purged):
                    working.add(_row_of(line, info.bucket_ms))
                group.changed_tree_ranges = working.changed_tree_ranges()
                writer.add_partition_group(group)
        on_error.pop_all()
    return writer.layer


def _row_of(line: BackupLine, bucket_ms: int) -> BackupRow:
    """Return a line as a node would send it."""
    try:
        document_id, encoded = line_to_record(line)
    except ValueError as error:
        raise BackupDamaged(
            f"the backup has an invalid line: {error}. Use another copy."
        ) from error
    lifetime, digest = lifetime_of(encoded), digest_of(document_id, encoded)
    number = lifetime.expires_or_purge_at_ms // bucket_ms
    number = leaf_number_of(document_id) if lifetime.family is LASTING else number
    return BackupRow(document_id, digest, lifetime.family, number, msgspec.json.encode(line))


def find_layers(storage: Storage, partitions: int) -> tuple[list[BackupLayer], set[str]]:
    """Apply rule 2. Returns the layers, and their data files that cannot be read to the end."""
    names = [name for name in storage.layer_file_sizes() if _is_data_file(name)]
    damaged = set(_unreadable(storage, names, partitions))
    # An interrupted rewrite leaves two revisions of a part.
    ranked = sorted(names, key=lambda name: (name not in damaged, split_revision(name)[1]))
    newest = {split_revision(name)[0]: name for name in ranked}
    parts = defaultdict[str, list[LayerPart]](list)
    for _, name in sorted(newest.items()):
        file = _entry_for(storage, name)
        parts[name.partition("/")[0]].append(LayerPart(0, partitions - 1, 0, file, file))
    return [BackupLayer(_time_in(name), 0, parts=own) for name, own in parts.items()], damaged


def _is_data_file(name: str) -> bool:
    return plain_name(name).endswith(DATA_FILE_SUFFIX) and "/." not in name


def _entry_for(storage: Storage, name: str) -> BackupFile:
    return BackupFile(name, 0, "", storage.keys.recipients * name.endswith(ENCRYPTED_SUFFIX))


def _unreadable(storage: Storage, names: Sequence[str], partitions: int) -> Iterator[str]:
    for name in names:
        try:
            for _ in read_lines(storage, _entry_for(storage, name), partitions):
                pass
        except BackupDamaged:
            yield name


def _time_in(layer_name: str) -> int:
    with suppress(ValueError):
        started = datetime.strptime(layer_name.partition("Z")[0] + "Z", LAYER_TIME_FORMAT)  # noqa: DTZ007
        return max(0, 1000 * int(started.replace(tzinfo=UTC).timestamp()))
    return 0
