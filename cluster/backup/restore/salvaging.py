"""Reads all that is safe to restore from a backup with damaged files.

A damaged data file keeps its authentic lines (``cluster.backup.format.rescuing``). One of its lost
lines may have been the tombstone of a document whose content is in an earlier layer.

Rules
-----
1. A line with content is *withheld* if a damaged file may have lost a later line with its id, and
   no line after that one is left. A line without content reveals nothing, so it stays.
2. An index entry lists its whole tree range. So a data file has changed exactly the ids in which
   its index differs from those of the earlier layers. But a tombstone leaves the index without a
   line, so that is no change. Its key may have a live document by then.
3. If any of those indexes is damaged too, the file may have changed every id in the partitions in
   which it has lost lines.
4. An intact data file needs no index, so a damaged index alone withholds nothing.
5. A document whose bucket has expired does not count as lost. An update during a clean-up can copy
   its index entry, which looks like a new line once the earlier layers no longer have it.
"""

import dataclasses
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from cluster.backup.format.index import ERASED_IDS_FAMILY, Index, RecordDigests
from cluster.backup.format.manifest import BackupLayer, LayerPart
from cluster.backup.format.reading import Backup, document_id_of
from cluster.backup.format.rescuing import Remains, live_ids, rescue
from cluster.backup.storage.backends import BackupError
from kvnode.views.backup import DELETED, EXPIRING, BackupLine, MerkleTreeRange
from kvnode.views.formatting import format_count


class Losses(msgspec.Struct, frozen=True):
    """What a salvage cannot restore. It is part of the JSON output of ``stele restore``."""

    #: By name, what is wrong with each damaged file.
    damaged_files: dict[str, str]
    #: The documents whose content is intact, but which a damaged file may have ended.
    withheld: int
    #: The other documents that only the damaged parts had. None if an index is damaged too.
    lost: int | None

    def describe(self) -> list[str]:
        lost = "an unknown number" if self.lost is None else f"{self.lost:,}"
        return [
            *(f"{name} {fault}" for name, fault in self.damaged_files.items()),
            f"withheld {format_count(self.withheld, 'document')} that the damaged parts may have "
            "deleted, erased or replaced",
            f"documents that were only in the damaged parts: {lost}",
            "back up to a new location, and keep this backup while any document is missing",
            "if you find an intact copy of a damaged file, put it back and restore again",
        ]


@dataclass(frozen=True)
class _Gap:
    """The lost lines of a damaged data file."""

    partitions: Collection[int]
    #: The ids that it has changed, and those of them that it left live. None means unknown.
    changed: Collection[bytes] | None
    live: Collection[bytes] | None
    #: The ids in these partitions whose last line in this file, or a later line, is left.
    superseded: Collection[bytes]

    def may_override(self, partition: int, document_id: bytes) -> bool:
        is_named = self.changed is None or document_id in self.changed
        return partition in self.partitions and is_named and document_id not in self.superseded


@dataclass(frozen=True)
class SalvagedBackup(Backup):
    """A backup with the remains of its damaged files, and without the lines of rule 1."""

    gaps: Sequence[_Gap] = ()
    losses: Losses | None = None

    def newest_records(self) -> Iterator[BackupLine]:
        return (line for line, is_safe in self.judged_records() if is_safe)

    def judged_records(self) -> Iterator[tuple[BackupLine, bool]]:
        """Yield the newest authentic line of each document, and whether it is safe to restore."""
        for partition, lines in self.newest_records_by_partition():
            for line in (line for line in lines if not line.purged):
                document_id = document_id_of(line)
                is_doubtful = any(gap.may_override(partition, document_id) for gap in self.gaps)
                yield line, line.content is None or not is_doubtful


def losses_of(backup: Backup) -> Losses | None:
    """Return what is missing from the result of ``salvage``, or None if nothing is."""
    return backup.losses if isinstance(backup, SalvagedBackup) else None


def salvage(backup: Backup, now_ms: int = 0) -> Backup:
    """Verify a backup, and return all of it that is safe to restore. Raises BackupError.

    ``now_ms`` only affects the count of lost documents (rule 5).
    """
    manifest = backup.manifest
    while True:
        fixed = Backup(backup.storage, manifest)
        faults = {file.name: fault for file, fault in fixed.verify_files() if fault}
        if not faults or (newer := backup.reread_manifest_if_changed(manifest)) is None:
            break
        manifest = newer
    if not (remains := rescue(fixed, faults, skips_errors=True)):
        return Backup(backup.storage, manifest, backup.may_change_concurrently, is_verified=True)
    substitutes = {name: left.lines for name, left in remains.items()}
    rescued = SalvagedBackup(backup.storage, manifest, is_verified=True, substitutes=substitutes)
    first_bucket = manifest.time_for_expiry_ms(now_ms) // manifest.bucket_ms
    gaps = [
        _measure_gap(rescued, position, part, left, faults, first_bucket)
        for position, layer in enumerate(manifest.layers)
        for part in layer.parts
        if (left := remains.get(part.data.name)) and left.incomplete
    ]
    salvaged = dataclasses.replace(rescued, gaps=gaps)
    newest_ms = max(layer.complete_to_ms for layer in manifest.layers)
    is_current = {
        document_id_of(line): not _has_ended(line, newest_ms)
        for line, is_safe in salvaged.judged_records()
        if not is_safe
    }
    losses = Losses(faults, sum(is_current.values()), _count_lost(gaps, is_current))
    return dataclasses.replace(salvaged, losses=losses)


def _has_ended(line: BackupLine, at_ms: int) -> bool:
    """Whether a document has left the index by itself, so that no restore would miss it."""
    return any(0 < end_ms <= at_ms for end_ms in (line.expires_at_ms, line.delete_at_ms))


def _count_lost(gaps: Sequence[_Gap], withheld: Collection[bytes]) -> int | None:
    lost = set[bytes]()
    for gap in gaps:
        if gap.changed is None or gap.live is None:
            return None
        lost = lost.difference(gap.changed).union(gap.live).difference(gap.superseded)
    return len(lost.difference(withheld))


def _measure_gap(
    backup: Backup,
    position: int,
    part: LayerPart,
    remains: Remains,
    faults: Collection[str],
    first_bucket: int,
) -> _Gap:
    partitions = range(part.first_partition, part.last_partition + 1)
    layers = backup.manifest.layers
    later = replace(backup.manifest, layers=_within(layers[position + 1 :], partitions))
    newer = dataclasses.replace(backup, manifest=later).newest_records_by_partition()
    superseded = {
        document_id_of(line)
        for partition, lines in newer
        if partition in partitions
        for line in lines
    }.union(remains.confirmed)
    earlier, own = _within(layers[:position], partitions), replace(layers[position], parts=[part])
    indexes = {each.index.name for layer in (*earlier, own) for each in layer.parts}
    if indexes.isdisjoint(faults) and own.kind == "records":
        # An index that has become unreadable since is damaged too (rule 3).
        with suppress(BackupError):
            changed, live = _compare_indexes(backup, earlier, own, partitions, first_bucket)
            return _Gap(partitions, changed, live, superseded)
    return _Gap(remains.incomplete, None, None, superseded)


def _within(layers: Sequence[BackupLayer], partitions: range) -> list[BackupLayer]:
    """Return the layers with only those parts that overlap some partitions."""

    def overlaps(part: LayerPart) -> bool:
        return part.first_partition < partitions.stop and part.last_partition >= partitions.start

    return [replace(layer, parts=[*filter(overlaps, layer.parts)]) for layer in layers]


def _compare_indexes(
    backup: Backup,
    earlier: Sequence[BackupLayer],
    own: BackupLayer,
    partitions: range,
    first_bucket: int,
) -> tuple[set[bytes], set[bytes]]:
    """Return the ids that a layer has changed (rule 2), and the live ones among them.

    The documents in the buckets before ``first_bucket`` have expired.
    """
    before, changed = Index(backup.storage, earlier), set[bytes]()
    written: defaultdict[int, RecordDigests] = defaultdict(dict)
    ranges = Index(backup.storage, [own]).record_digests_by_tree_range(partitions)
    for tree_range, records in ranges.items():
        old = before.records(tree_range)
        new = dict(records.items() - old.items())
        changed.update(new)
        if tree_range.family != EXPIRING or tree_range.first_leaf_or_bucket >= first_bucket:
            written[tree_range.family] |= new
        if not _lists_tombstones(tree_range):
            changed |= old.keys() - records.keys()
    return changed, live_ids(written)


def _lists_tombstones(tree_range: MerkleTreeRange) -> bool:
    return tree_range.family in (DELETED, ERASED_IDS_FAMILY)
