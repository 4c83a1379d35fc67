"""Gives a backup run what it needs on a host: connections, the clock and a progress bar."""

import asyncio
import tarfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import IO

from rich.console import Console

from cluster.admin.cluster import Cluster
from cluster.backup.format.manifest import require_keys_for_writing
from cluster.backup.format.reading import TEMP_FILE_WRITE_ERROR_ADVICE
from cluster.backup.format.scope import ErasedItem, build_scope
from cluster.backup.nodes.client import BackupClient
from cluster.backup.storage.backends import Storage, TarStreamStorage
from cluster.backup.writer.forgetting import BackupErasure, erase_in_backup
from cluster.backup.writer.lineage import check_is_encrypted
from cluster.backup.writer.taking import BackupRunResult, heal_backup, take_backup
from cluster.backup.writer.target import check_is_backup_of, read_manifest_unless_damaged
from cluster.errors import explain_write_errors, translate_keyboard_interrupt
from cluster.keys.key_file import BackupKeys
from cluster.spool import spool_directory
from cluster.terminal import progress_bars
from kvnode.views import routes
from kvnode.views.backup import BackupClusterInfo, StoredNames, StoredNamesRequest


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def require_encryption(storage: Storage, info: BackupClusterInfo) -> None:
    """Raise BackupError if a run would be unencrypted by accident. Raises OSError."""
    if not storage.keys and (manifest := read_manifest_unless_damaged(storage)):
        # An encrypted backup needs its own key, so the advice to create one would be wrong.
        require_keys_for_writing(storage, manifest)
    check_is_encrypted(storage, info)


def run_backup(
    cluster: Cluster,
    storage: Storage,
    console: Console,
    *,
    interrupt_advice: str = "",
    plaintext: bool = False,
) -> BackupRunResult:
    """Back up a cluster, with a progress bar. ``interrupt_advice`` is printed after Ctrl-C."""
    with (
        translate_keyboard_interrupt(interrupt_advice),
        BackupClient(cluster) as nodes,
        progress_bars(console) as start_bar,
    ):
        if not plaintext:
            require_encryption(storage, nodes.cluster_info)
        report = start_bar("reading", nodes.cluster_info.partitions)
        return asyncio.run(
            take_backup(nodes, storage, now_ms, report=report, plaintext_intended=plaintext)
        )


def run_healing(cluster: Cluster, storage: Storage, *, plaintext: bool) -> list[str]:
    """Replace the damaged files of a backup, and return their names."""
    with translate_keyboard_interrupt("the backup is unchanged"), BackupClient(cluster) as nodes:
        if not plaintext:
            require_encryption(storage, nodes.cluster_info)
        return asyncio.run(heal_backup(nodes, storage, now_ms, plaintext_intended=plaintext))


def run_backup_to_stream(
    cluster: Cluster, pipe: IO[bytes], keys: BackupKeys, console: Console, *, plaintext: bool
) -> tuple[Storage, BackupRunResult]:
    """Write a full backup as a tar file. Raises CommandError or BrokenPipeError."""
    with (
        explain_write_errors(Path(spool_directory()), TEMP_FILE_WRITE_ERROR_ADVICE),
        tarfile.open(fileobj=pipe, mode="w|") as archive,
    ):
        stream = TarStreamStorage(archive, keys)
        result = run_backup(cluster, stream, console, plaintext=plaintext)
        stream.write_deferred_files()
        return stream, result


def run_backup_after_erasure(
    cluster: Cluster,
    storage: Storage,
    console: Console,
    erased: Iterable[ErasedItem],
    erased_at_ms: int,
) -> tuple[BackupErasure, BackupRunResult]:
    """Update a backup, and remove the content of an erasure from it. Raises CommandError.

    Args:
        erased: All that was requested, even if the cluster had none of it.
        erased_at_ms: The time of the erasure. Documents that were created later are spared.
    """

    def fetch_stored_names(request: StoredNamesRequest) -> StoredNames:
        return cluster.send_to_any(routes.STORED_NAMES(body=request))

    with (
        explain_write_errors(storage, "fix that"),
        BackupClient(cluster) as nodes,
        progress_bars(console) as start_bar,
    ):
        check_is_backup_of(storage, nodes.cluster_info)
        scope = build_scope(erased, erased_at_ms, nodes.cluster_info, fetch_stored_names)
        report = start_bar("updating the backup", nodes.cluster_info.partitions)
        return asyncio.run(erase_in_backup(nodes, storage, scope, now_ms, report))
