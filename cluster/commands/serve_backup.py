"""The option ``--backup`` of ``stele serve`` (``cluster.backup.restore.startup``)."""

import os
from pathlib import Path
from typing import Final

from cluster.backup.format.manifest import Manifest, read_manifest
from cluster.backup.format.reading import Backup
from cluster.backup.keys.key_file import NO_KEYS, BackupKeys, read_keys
from cluster.backup.keys.recovery_key import install_keys
from cluster.backup.restore.driver import Restored, RestoreOptions, check_restorable, restore
from cluster.backup.restore.startup import (
    read_own_keys,
    reject_key_of_other_cluster,
    require_identity,
    require_new_target,
    set_up_keys,
)
from cluster.backup.storage.locations import is_url, parse_s3_url, storage_at
from cluster.commands.backup import describe_completeness, warn_if_incomplete
from cluster.commands.like import partitioning_of
from cluster.commands.options import BACKUP_KEY_VARIABLE, Invocation, OutputFormat
from cluster.directory import ClusterDirectory
from cluster.errors import UsageError, explain_write_errors, translate_keyboard_interrupt
from cluster.local import credentials, first_start, foreground, processes
from cluster.local.foreground import ServeOptions
from cluster.local.restoring import node_for_restore
from cluster.terminal import print_stderr
from kvnode.topology.settings import NodeSettings
from kvnode.views.formatting import format_count

_UNREACHABLE_ADVICE: Final = "the node has no complete data, so it needs that target to start"


def parse_target(target: str, directory: Path) -> str:
    """Return a URL or an absolute path, without accessing it. Raises CommandError."""
    if is_url(target):
        parse_s3_url(target)
        return target
    if target in ("", "-"):
        raise UsageError(f"--backup cannot be {target!r}. Pass a directory or s3://BUCKET/PREFIX.")
    # Resolving links would hang if a share is down.
    own, other = (Path(os.path.abspath(path)) for path in (directory, target))  # noqa: PTH100
    if other.is_relative_to(own) or own.is_relative_to(other):
        raise UsageError(
            f"the backup {target} and {directory} overlap, so they would be lost together. Pass a "
            "directory on another disk to --backup, or s3://BUCKET/PREFIX."
        )
    return str(Path(target).absolute())


def follower_command(var: ClusterDirectory, target: str, *, take_over: bool) -> list[str]:
    options = [f"--cluster={var.root.absolute()}", f"--backup-key={var.backup_key_file.absolute()}"]
    options += ["--take-over"] * take_over
    return processes.python_command("cluster", "backup", target, "--follow", *options)


def prepare(
    var: ClusterDirectory, options: ServeOptions, target: str, key_file: Path | None
) -> NodeSettings:
    """Like ``foreground.prepare``, but also restore the directory or give it a backup key."""
    var.require_local_cluster("Back them up with `stele backup TARGET --follow`.")
    keys = _read_given_keys(var, key_file)
    if var.has_cluster() and not foreground.has_unfinished_restore(var):
        reject_key_of_other_cluster(var, keys)
    else:
        storage = storage_at(target, keys or read_own_keys(var))
        with explain_write_errors(storage, _UNREACHABLE_ADVICE):
            if (manifest := read_manifest(storage)) is None:
                require_new_target(var, storage)
        if manifest is not None:
            return _restore(var, options, Backup(storage, manifest, may_change_concurrently=True))
    node = foreground.prepare(var, options, print_stderr)
    try:
        set_up_keys(var, keys)
    except UsageError as error:
        # A full disk or a damaged key must not keep the node from serving.
        print_stderr(f"stele: the backup's key files are not up to date: {error}")
    return node


def _read_given_keys(var: ClusterDirectory, key_file: Path | None) -> BackupKeys:
    if not (name := key_file or os.environ.get(BACKUP_KEY_VARIABLE)):
        return NO_KEYS
    try:
        keys = read_keys(Path(name))
    except UsageError as error:
        if not (var.has_cluster() and var.existing_backup_keys()):
            raise
        # A service repeats its options, and the recovery key is offline again by then.
        print_stderr(f"stele: continuing with the key in {var.root}: {error}")
        return NO_KEYS
    if keys.exposure:
        print_stderr(f"stele: {keys.exposure}")
    return keys


def _restore(var: ClusterDirectory, options: ServeOptions, backup: Backup) -> NodeSettings:
    """Create the backed-up cluster unless an earlier attempt has, and restore it."""
    manifest = backup.manifest
    identity = require_identity(var, backup.storage, manifest)
    print_stderr(f"restoring {var.root} from {backup.storage}")
    how = RestoreOptions(configure=True, is_unattended=True)
    backup = check_restorable(backup, how)
    options = options._replace(
        secure=options.secure or bool(manifest.secure),
        identity=identity,
        backup_key=backup.storage.keys.text,
        partitioning=partitioning_of(manifest),
        must_restore=True,
    )
    node = foreground.prepare(var, options, print_stderr)
    install_keys(var, options.backup_key, identity.secret)
    # JSON mode sends the progress to standard error, and leaves standard output to the result.
    call = Invocation(var.root, OutputFormat.JSON)
    with (
        translate_keyboard_interrupt("run the same command to continue the restore"),
        node_for_restore(var, node, options),
    ):
        first_start.mark_as_done(var)
        with explain_write_errors(backup.storage, _UNREACHABLE_ADVICE):
            restored = restore(call.cluster, backup, how, call)
        _print_restored(call, manifest, restored)
    if options.secure:
        print_stderr(f"applications need new tokens, and the new {credentials.authority_file(var)}")
    return node


def _print_restored(call: Invocation, manifest: Manifest, restored: Restored) -> None:
    for line in restored.configuration.describe():
        call.report(line)
    warn_if_incomplete(manifest.newest_layer_of_each_kind, call.console)
    count = restored.counts.restored + restored.counts.already_present
    call.report(f"restored {format_count(count, 'document')}")
    call.report(describe_completeness(manifest))
