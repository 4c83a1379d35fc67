"""The steps of ``stele serve --backup`` before its node serves: the keys, and any restore.

Rules
-----
1. A directory with data starts without any access to the target, which may be down.
2. An empty directory becomes a new cluster only if the target is empty and writable, and there is
   no key. A key shows that a backup has existed, and an unmounted share looks empty.
3. In all other cases an empty directory is restored, or the command fails. The database is marked
   from its creation until the restore has finished (``kvnode.storage.restore_marker``).
4. A new cluster gets its key only once it exists, so that an interrupted creation can be repeated.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from cluster.backup.driver import Restored, RestoreOptions, check_restorable, restore
from cluster.backup.keys import NO_KEYS, BackupKeys, generate_key, merge_keys, read_keys
from cluster.backup.locations import is_url, parse_s3_url, storage_at
from cluster.backup.manifest import Manifest, read_manifest
from cluster.backup.reading import Backup
from cluster.backup.recovery_key import install_keys, is_recovery_key, recover_identity
from cluster.backup.storage import MANIFEST_FILE, BackupLocked, DirectoryStorage, Storage
from cluster.commands.backup import describe_completeness, explain_write_errors, warn_if_incomplete
from cluster.commands.like import describe_unfit_key, partitioning_of
from cluster.commands.options import BACKUP_KEY_VARIABLE, Invocation, OutputFormat
from cluster.directory import RECOVERY_KEY_FILE, ClusterDirectory
from cluster.errors import UsageError, translate_keyboard_interrupt
from cluster.local import credentials, first_start, foreground, processes
from cluster.local.foreground import ServeOptions
from cluster.local.restoring import node_for_restore
from cluster.terminal import print_stderr
from kvnode.config.secret import ClusterIdentity, read_secret
from kvnode.topology.ids import fingerprint_secret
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
        _reject_key_of_other_cluster(var, keys)
    else:
        storage = storage_at(target, keys or _read_own_keys(var))
        with explain_write_errors(storage, _UNREACHABLE_ADVICE):
            if (manifest := read_manifest(storage)) is None:
                _require_new_target(var, storage)
        if manifest is not None:
            return _restore(var, options, Backup(storage, manifest, may_change_concurrently=True))
    node = foreground.prepare(var, options, print_stderr)
    try:
        _set_up_keys(var, keys)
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


def _read_own_keys(var: ClusterDirectory) -> BackupKeys:
    """Return the directory's recovery key, or else its backup key, if it has either."""
    return next(map(read_keys, reversed(var.existing_backup_keys())), NO_KEYS)


def _reject_key_of_other_cluster(var: ClusterDirectory, keys: BackupKeys) -> None:
    """Whoever passes another cluster's recovery key expects its data, which is not here."""
    # ``_set_up_keys`` reports a key file that cannot be read.
    with suppress(UsageError):
        keys = keys or _read_own_keys(var)
    secret_id = fingerprint_secret(read_secret(var.secret_file))
    if is_recovery_key(keys) and not recover_identity(keys, "", secret_id, 0):
        raise UsageError(
            f"{var.root} has another cluster than the one of {keys.source}. Restore into an empty "
            "directory, or take that key away to serve this cluster."
        )


def _set_up_keys(var: ClusterDirectory, given: BackupKeys) -> None:
    """Write the key files that are missing. An old copy of a key must not undo a rotation."""
    if os.path.lexists(var.backup_key_file):
        keys = read_keys(var.backup_key_file)
        if merge_keys(keys, given) != keys.text:
            print_stderr(
                f"stele: the backup uses {keys.source}, which lacks a key of {given.source}. If "
                "the backup needs that key, append it."
            )
    else:
        keys = given or _read_own_keys(var)
    install_keys(var, keys.text or generate_key(), read_secret(var.secret_file).hex())


def _require_new_target(var: ClusterDirectory, storage: Storage) -> None:
    """Raise CommandError or OSError unless a target without a manifest passes rule 2."""
    check = "Check the location, and that its disk or share is mounted."
    if var.has_cluster():
        raise UsageError(f"cannot continue the restore, because {storage} has no backup. {check}")
    if storage.keys:
        raise UsageError(
            f"{storage} has no backup, although there is the key {storage.keys.source}, so nothing "
            f"was started. {check} To create an empty cluster, use a new directory and no key."
        )
    if isinstance(storage, DirectoryStorage):
        if not storage.path.parent.is_dir():
            raise UsageError(f"there is no directory {storage.path.parent} for the backup. {check}")
        storage.path.mkdir(mode=0o700, exist_ok=True)
    if any(not name.startswith(".") for name in storage.top_level_names()):
        raise UsageError(
            f"{storage} has files, but no {MANIFEST_FILE}, so nothing was started. To restore, use "
            "another copy of the backup. To create an empty cluster, choose an empty location."
        )
    try:
        # Taking the lock shows that the target is writable.
        with storage.lock():
            return
    except BackupLocked:
        raise UsageError(
            f"another cluster is writing its first backup to {storage}. Choose another location."
        ) from None


def _recover_identity(var: ClusterDirectory, backup: Backup) -> ClusterIdentity:
    """Return the backed-up cluster's identity. Raises UsageError unless the key restores it."""
    manifest, keys = backup.manifest, backup.storage.keys
    if not is_recovery_key(keys):
        lack = f"{keys.source} lacks the cluster secret" if keys else "no key was given"
        raise UsageError(
            f"{var.root} must be restored from {backup.storage}, but {lack}. Pass the saved "
            f"{RECOVERY_KEY_FILE} to --backup-key, or copy it into {var.root}. To create an empty "
            "cluster, choose another --backup."
        )
    identity = recover_identity(keys, manifest.cluster_id, manifest.secret_id, manifest.rotations)
    if problem := describe_unfit_key(keys, manifest, has_secret=identity is not None):
        raise UsageError(problem)
    assert identity is not None
    if var.has_cluster() and read_secret(var.secret_file).hex() != identity.secret:
        raise UsageError(
            f"{var.root} has a part of another backup than {backup.storage}. Pass that backup, or "
            "restore into an empty directory."
        )
    return identity


def _restore(var: ClusterDirectory, options: ServeOptions, backup: Backup) -> NodeSettings:
    """Create the backed-up cluster unless an earlier attempt has, and restore it."""
    manifest, identity = backup.manifest, _recover_identity(var, backup)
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
