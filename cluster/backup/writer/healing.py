"""Replaces a damaged backup with its readable lines, and the rest from the cluster.

Rules
-----
1. A file counts as damaged only if reading it shows that. An outage proves nothing.
2. The replacement is committed only if the cluster was read completely, and is not behind
   (``cluster.backup.writer.verdict``). Until then, no stored file is changed. The damaged file may
   hold all that is left of a document or an erasure, and an operator may be able to repair it.
3. Every intact source must agree that the cluster is not behind: the commit number or the recorded
   time of the last run, the stored index, and the readable lines.
4. Without a manifest, only the lines show whose backup this is. So some file must be readable, and
   the cluster must know of a backup.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from cluster.backup.format.index import Index
from cluster.backup.format.integrity import require_intact_file
from cluster.backup.format.manifest import MANIFEST_FILE, FollowState, Manifest
from cluster.backup.nodes.client import BackupClient
from cluster.backup.nodes.marks import describe_unread
from cluster.backup.storage.backends import BackupDamaged, Storage
from cluster.backup.writer import lineage
from cluster.backup.writer.comparing import BackupComparison, Baseline
from cluster.backup.writer.salvaging import find_layers, salvage
from cluster.backup.writer.target import Target, empty_manifest
from cluster.backup.writer.updating import NewLayer, partitions_per_group
from cluster.backup.writer.verdict import Facts, Verdict, judge
from kvnode.views.backup import BackupClusterInfo


class NotHealed(BackupDamaged):
    """The damage is certain, but the cluster cannot replace the lost data."""


class Replacement(NamedTuple):
    """A complete backup that awaits the commit of its new layer."""

    target: Target
    new: NewLayer
    #: The names of the damaged files.
    damaged: list[str]


class Healer(NamedTuple):
    """Heals one backup. Its methods need the lock, and raise BackupError or OSError."""

    storage: Storage
    nodes: BackupClient
    now_ms: Callable[[], int]
    random_bytes: Callable[[int], bytes]
    plaintext_intended: bool | None

    async def prepare(
        self, stored: Manifest | None, known: Facts, following: FollowState | None = None
    ) -> Replacement | None:
        """Write the files of a replacement. Returns None if nothing is damaged. Raises NotHealed.

        Args:
            stored: None if the manifest is missing or corrupt.
            known: What the caller has found out about the cluster.
            following: The state that replaces a lost manifest's.
        """
        storage, info = self.storage, self.nodes.cluster_info
        if stored is None:
            layers, damaged = find_layers(storage, info.partitions)
            empty = replace(empty_manifest(info), following=following)
            names = [MANIFEST_FILE, *sorted(damaged)]
            if not ({file.name for layer in layers for file in layer.files()} - damaged):
                raise self._refusal(names, "none of its files can be read with this key")
            if not (info.knows_a_backup or following):
                raise self._refusal(names, "the cluster knows of no backup")
        else:
            if not (damaged := find_damaged_files(storage, stored)):
                return None
            layers, empty, names = stored.layers, replace(stored, layers=[]), sorted(damaged)
            if not _has_seen_last_update(stored, info):
                raise self._refusal(names, "the cluster has not recorded its last run")
            known += await self._compare_with_index(stored, damaged)
        self._require_complete(names, judge(known, info.members))
        target = Target.in_place_of_damaged(storage, stored, empty, self.random_bytes)
        try:
            target.stage([salvage(target, layers, damaged, info)])
            new = await self._copy_the_rest(target)
            self._require_complete(names, new.verdict)
        except BaseException:
            # A target that cannot be reached keeps these files until the next attempt succeeds.
            with suppress(OSError):
                target.stage([])
                target.remove_unused_files()
            raise
        return Replacement(target, new, names)

    async def _compare_with_index(self, stored: Manifest, damaged: set[str]) -> Facts:
        """Compare the cluster with the stored index, which also lists the lost lines (rule 3)."""
        facts, info = Facts(), self.nodes.cluster_info
        if any(part.index.name in damaged for layer in stored.layers for part in layer.parts):
            return facts
        baseline, size = Baseline(Index(self.storage, stored.layers)), partitions_per_group(info)
        for first in range(0, info.partitions, size):
            partitions = range(first, min(first + size, info.partitions))
            # A few comparisons need a line, which may be in the damaged file.
            with suppress(BackupDamaged):
                facts += await BackupComparison(self.nodes, baseline, partitions, _discard).run()
        return facts

    async def _copy_the_rest(self, target: Target) -> NewLayer:
        info = self.nodes.cluster_info
        new = NewLayer(
            target, self.nodes, self.now_ms(), plaintext_intended=self.plaintext_intended
        )
        baseline = Baseline(target.index, is_followed=bool(target.manifest.following))
        everything, size = range(info.partitions), partitions_per_group(info)
        await new.copy(baseline, everything, size, is_resumable=False)
        return new

    def _require_complete(self, names: list[str], verdict: Verdict) -> None:
        if verdict.is_complete:
            return
        if verdict.is_behind:
            restore = lineage.restore_command(self.storage)
            reason = f"the cluster lacks some of its data, which {restore} would bring back"
            raise self._refusal(names, reason)
        unread = f" ({describe_unread(verdict.unread)})" * bool(verdict.unread)
        raise self._refusal(names, f"not all nodes were read{unread}; check `stele status`")

    def _refusal(self, names: list[str], reason: str) -> NotHealed:
        return NotHealed(
            f"{self.storage}/{names[0]} is missing or corrupt. The backup is left as it is, "
            f"because {reason}. {self.storage.recovery_advice}, or use a new location."
        )


def find_damaged_files(storage: Storage, manifest: Manifest) -> set[str]:
    """Read all files (rule 1). Raises BackupError if one cannot be accessed."""
    storage.keep_local_copies()
    damaged = set()
    for file in manifest.files():
        try:
            require_intact_file(storage, file)
        except BackupDamaged:
            damaged.add(file.name)
    return damaged


def _has_seen_last_update(manifest: Manifest, info: BackupClusterInfo) -> bool:
    """Apply rule 3. The callers compare the commit number."""
    is_followed = manifest.following is not None and manifest.following.commit > 0
    return is_followed or info.last_backup_s >= manifest.complete_to_ms // 1000


def _discard(_partition: int, _line: bytes) -> None:
    """Stand in for a layer, in a comparison that writes nothing."""
