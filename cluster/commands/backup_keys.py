"""The option ``--backup-key``, and ``stele backup new-key``."""

import os
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from cluster.backup.keys import NO_KEYS, BackupKeys, add_key, read_keys
from cluster.backup.taking import BackupRunResult
from cluster.commands import restore_helm
from cluster.commands.options import Invocation
from cluster.directory import BACKUP_KEY_FILE
from cluster.errors import UsageError
from kvnode.views.formatting import format_count, format_list

BackupKeyOption = Annotated[
    Path | None,
    typer.Option(
        "--backup-key",
        envvar="STELE_BACKUP_KEY",
        metavar="FILE",
        help=f"The backup's key file (default: {BACKUP_KEY_FILE} in the cluster's directory, if it "
        "exists).",
    ),
]


def find_keys(call: Invocation, key_file: Path | None) -> BackupKeys:
    """Return the keys of ``--backup-key``, or else the cluster's, if any. Raises UsageError."""
    try:
        default = call.var.backup_key_file
    except PermissionError:
        # A command that writes a backup needs the cluster, and reports this itself.
        return read_keys(key_file) if key_file else NO_KEYS
    # A file that cannot be read, such as a dangling link, is an error and not the absence of a key.
    keys = read_keys(key_file or default) if key_file or os.path.lexists(default) else NO_KEYS
    if release := call.var.helm_release:
        return replace(keys, advice=restore_helm.advise_on_key(release))
    return replace(keys, advice=f"Pass its key file with --backup-key, or copy that to {default}.")


def create_key(call: Invocation, path: Path) -> None:
    """Create a key file, or start a rotation by adding a key to it."""
    try:
        keys = add_key(path)
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}. Check the path.") from error
    public, earlier = str(keys.identities[0].to_public()), len(keys.identities) - 1
    lines = [
        f"{path} has a new key, whose public key is {public}",
        "Keep a copy of the file apart from the backup, which cannot be restored without it.",
        "Then install the file wherever backups run. The next run encrypts all files to that key.",
    ]
    if earlier:
        lines.append(
            f"Keep its {format_count(earlier, 'earlier key')} until that run has finished."
        )
    call.print_final_result({"file": str(path), "public_key": public, "keys": earlier + 1}, *lines)


def describe_key_change(run: BackupRunResult) -> list[str]:
    """Return what a run has done about new recipients, and what it could not reach."""
    if (earlier := run.replaced_recipients) is None:
        return []
    now = run.manifest.recipients
    where = "current files" if run.retained_copies.problems else "files"
    lines = [f"all its {where} are now encrypted to {format_list(now)}"]
    if dropped := [recipient for recipient in earlier if recipient not in now]:
        lines.append(f"and no longer to {format_list(dropped)}")
    if not earlier:
        lines.append("its earlier copies and snapshots, and the disk's free blocks, stay readable")
    return lines
