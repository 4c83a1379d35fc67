"""The option ``--backup`` of ``stele erase``, which removes erased content from a backup."""

import shlex
from collections.abc import Iterable
from pathlib import Path

from msgspec.structs import replace

from cluster.admin.cluster import Cluster
from cluster.backup.format.manifest import read_manifest
from cluster.backup.format.scope import ErasedItem
from cluster.backup.locations import is_url, storage_at
from cluster.backup.writer.forgetting import BackupErasure
from cluster.backup.writer.running import run_backup_after_erasure
from cluster.backup.writer.taking import record_backup_run
from cluster.backup.writer.target import check_is_backup_of
from cluster.commands.backup import restore_advice, warn_of_loss
from cluster.commands.backup_keys import (
    describe_key_change,
    warn_if_recovery_key,
    warn_of_dropped_recipients,
)
from cluster.commands.options import Invocation
from cluster.errors import CommandError, UsageError, explain_write_errors
from cluster.keys.key_file import BackupKeys
from cluster.terminal import print_stderr
from kvnode.runtime.paths import is_file
from kvnode.views import routes


def is_tar_backup(target: str) -> bool:
    return target == "-" or (not is_url(target) and is_file(Path(target)))


def check_backup_target(cluster: Cluster, target: str, keys: BackupKeys) -> None:
    """Raise CommandError unless ``target`` is a backup of this cluster that can be updated."""
    if is_tar_backup(target):
        raise UsageError(
            f"--backup {target} is not a directory or an S3 URL. A tar file cannot be updated: "
            "delete it after the erasure, and take a new backup."
        )
    storage = storage_at(target, keys)
    with explain_write_errors(storage, "nothing was erased"):
        check_is_backup_of(storage, info := cluster.send_to_any(routes.BACKUP_INFO()))
        # The update also copies new documents.
        if keys or ((manifest := read_manifest(storage)) and manifest.plaintext_intended):
            return
    if info.secure or info.knows_an_encrypted_backup:
        raise UsageError(
            f"nothing was erased, because new documents would reach {target} unencrypted. Pass a "
            f"key file to --backup-key, or first run `stele backup {shlex.quote(target)} "
            "--plaintext`."
        )


def erase_from_backup(
    call: Invocation,
    target: str,
    keys: BackupKeys,
    erased: Iterable[ErasedItem],
    erased_at_ms: int,
) -> BackupErasure:
    """Update a backup after an erasure in the cluster. A failure is returned as pending."""
    cluster, console = call.cluster, call.console
    try:
        storage = storage_at(target, keys)
        erasure, run = run_backup_after_erasure(cluster, storage, console, erased, erased_at_ms)
    except CommandError as error:
        problem = f"{target} may still have the content: {str(error).rstrip('.')}"
        return BackupErasure(target, [f"{problem}. Then repeat this command."])
    record_backup_run(cluster, run, print_stderr)
    warn_of_loss(run.verdict, restore_advice(call, target))
    warn_of_dropped_recipients(run.manifest, target)
    warn_if_recovery_key(keys)
    if change := describe_key_change(run.clean_up, run.manifest):
        print_stderr("\n".join([f"{target} has other keys than before:", *change]))
    return replace(erasure, target=target)
