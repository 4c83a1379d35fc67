"""Performs one backup run: an update of all partitions and a clean-up, under one hold of the lock.

Unlike a follower, a run saves the changes of a cluster that is behind, and only reports the loss.
It never changes the backup's commit number, nor which backup the cluster follows.
"""

import secrets
from collections.abc import Callable
from typing import Final

import msgspec

from cluster.admin.cluster import Cluster
from cluster.backup.format.configuration import has_other_configuration
from cluster.backup.format.manifest import BackupLayer, Manifest
from cluster.backup.format.scope import ErasureScope
from cluster.backup.locations import Location, storage_at
from cluster.backup.nodes.client import BackupClient
from cluster.backup.nodes.records import record_backup
from cluster.backup.writer.cleaning import Cleaner, CleanUpResult
from cluster.backup.writer.comparing import Baseline, compare_history
from cluster.backup.writer.healing import Healer
from cluster.backup.writer.target import (
    Target,
    backup_write_lock,
    check_is_backup_of,
    has_layer_files,
    read_manifest_unless_damaged,
)
from cluster.backup.writer.updating import NewLayer, partitions_per_group
from cluster.backup.writer.verdict import Facts, Verdict

#: How long a run waits for the lock. Another run finishes quickly unless much has changed.
_LOCK_WAIT_S: Final = 300.0


class BackupRunResult(msgspec.Struct, frozen=True):
    """The result of one backup run: the new layer, the updated manifest, and statistics."""

    new_layer: BackupLayer
    manifest: Manifest
    #: The number of JSON lines in the new layer, and the total size of its files.
    written_record_count: int
    size_bytes: int
    verdict: Verdict
    clean_up: CleanUpResult
    #: Whether the backup kept its earlier configuration, because the cluster has lost data.
    has_kept_configuration: bool = False


async def take_backup(
    nodes: BackupClient,
    location: Location,
    now_ms: Callable[[], int],
    *,
    report: Callable[[int, int], None] = lambda *_: None,
    scope: ErasureScope | None = None,
    plaintext_intended: bool | None = None,
) -> BackupRunResult:
    """Back up a cluster: add its changes to an existing backup, or start a new backup.

    Args:
        report: The progress callback. Its arguments are the number of partitions just finished, and
            the number of records written for them.
        scope: Documents whose content must leave the backup, even if no node reports their erasure.
        plaintext_intended: Whether the operator chose not to encrypt. None keeps the last choice.
    """
    storage = storage_at(location)
    async with backup_write_lock(storage, _LOCK_WAIT_S):
        target = Target.open_or_create(storage, nodes.cluster_info, secrets.token_bytes)
        is_first = not target.manifest.files()
        history = await compare_history(nodes, target.manifest)
        info, started_ms = nodes.cluster_info, now_ms()
        new = NewLayer(target, nodes, started_ms, plaintext_intended=plaintext_intended)
        new.facts += history
        is_followed = bool(target.manifest.following)
        baseline = Baseline(target.index, is_followed=is_followed, history=history)
        everything, size = range(info.partitions), partitions_per_group(info)
        await new.copy(baseline, everything, size, is_resumable=True, report=report)
        target.commit(new.finish(now_ms()))
        layer = target.manifest.layers[-1]
        clean_up = Cleaner(target).clean_without_pause(
            min(started_ms, info.now_ms), info, scope, is_first=is_first
        )
    return BackupRunResult(
        layer,
        target.manifest,
        new.record_count,
        new.size_bytes,
        new.verdict,
        clean_up,
        new.verdict.is_behind and has_other_configuration(target.manifest, info),
    )


async def heal_backup(
    nodes: BackupClient,
    location: Location,
    now_ms: Callable[[], int],
    *,
    plaintext_intended: bool | None = None,
) -> list[str]:
    """Read all files of a backup, and replace the damaged ones. Returns their names."""
    storage = storage_at(location)
    if read_manifest_unless_damaged(storage) or not has_layer_files(storage):
        check_is_backup_of(storage, nodes.cluster_info)
    async with backup_write_lock(storage, _LOCK_WAIT_S):
        stored = read_manifest_unless_damaged(storage)
        history = await compare_history(nodes, stored) if stored else Facts()
        healer = Healer(storage, nodes, now_ms, secrets.token_bytes, plaintext_intended)
        if (replacement := await healer.prepare(stored, history)) is None:
            return []
        replacement.target.commit(replacement.new.finish(now_ms()))
    return replacement.damaged


def record_backup_run(cluster: Cluster, run: BackupRunResult, warn: Callable[[str], None]) -> None:
    """Record a run in the cluster. Its time counts only if the run is complete."""
    at_ms, settled = run.new_layer.complete_to_ms, run.clean_up.settled_recipients
    record_backup(cluster, run.manifest, at_ms, warn, settled, is_complete=run.verdict.is_complete)
