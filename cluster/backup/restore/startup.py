"""Checks the keys and the target with which ``stele serve --backup`` starts a directory.

Rules
-----
1. ``cluster.backup.restore.decision`` chooses what a start does. These checks can only fail it.
2. An empty directory becomes a new cluster only if the target is empty and writable, and there is
   no key. A key shows that a backup has existed, and an unmounted share looks empty.
3. In all other cases an empty directory is restored, or the command fails. The database is marked
   from its creation until the restore has finished (``kvnode.storage.restore_marker``).
4. A new cluster gets its key only once it exists, so that an interrupted creation can be repeated.
5. A saved ``ca.key`` must be the one that the backup names. An older one would revive the tokens
   and certificates that a rotation has retired.
"""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from cluster.backup.format.manifest import Manifest, find_missing_recipients
from cluster.backup.storage.backends import MANIFEST_FILE, BackupLocked, DirectoryStorage, Storage
from cluster.directory import RECOVERY_KEY_FILE, ClusterDirectory
from cluster.errors import UsageError
from cluster.keys.key_file import NO_KEYS, BackupKeys, generate_key, merge_keys, read_keys
from cluster.keys.recovery_key import install_keys, is_recovery_key, recover_identity
from cluster.planner import Partitioning
from cluster.secure.ca_key import CaKeyFile
from cluster.terminal import print_stderr
from kvnode.config.secret import ClusterIdentity, read_secret
from kvnode.runtime.paths import is_dir, lexists
from kvnode.security.trust import newest_authority_fingerprint
from kvnode.topology.ids import fingerprint_secret
from kvnode.views.formatting import format_list


def read_own_keys(var: ClusterDirectory) -> BackupKeys:
    """Return the directory's recovery key, or else its backup key, if it has either."""
    return next(map(read_keys, reversed(var.existing_backup_keys())), NO_KEYS)


def reject_key_of_other_cluster(var: ClusterDirectory, keys: BackupKeys) -> None:
    """Whoever passes another cluster's recovery key expects its data, which is not here."""
    # ``set_up_keys`` reports a key file that cannot be read.
    with suppress(UsageError):
        keys = keys or read_own_keys(var)
    secret_id = fingerprint_secret(read_secret(var.secret_file))
    if is_recovery_key(keys) and not recover_identity(keys, "", secret_id, 0):
        raise UsageError(
            f"{var.root} has another cluster than the one of {keys.source}. Restore into an empty "
            "directory, or take that key away to serve this cluster."
        )


def set_up_keys(var: ClusterDirectory, given: BackupKeys) -> None:
    """Write the key files that are missing. An old copy of a key must not undo a rotation."""
    if lexists(var.backup_key_file):
        keys = read_keys(var.backup_key_file)
        if merge_keys(keys, given) != keys.text:
            print_stderr(
                f"stele: the backup uses {keys.source}, which lacks a key of {given.source}. If "
                "the backup needs that key, append it."
            )
    else:
        keys = given or read_own_keys(var)
    install_keys(var, keys.text or generate_key(), read_secret(var.secret_file).hex())


def require_new_target(storage: Storage) -> None:
    """Raise CommandError or OSError unless a target without a manifest passes rule 2."""
    check = "Check the location, and that its disk or share is mounted."
    if storage.keys:
        raise UsageError(
            f"{storage} has no backup, although there is the key {storage.keys.source}, so nothing "
            f"was started. {check} To create an empty cluster, use a new directory and no key."
        )
    if isinstance(storage, DirectoryStorage):
        if not is_dir(storage.path.parent):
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


def require_identity(
    var: ClusterDirectory, storage: Storage, manifest: Manifest
) -> ClusterIdentity:
    """Return the backed-up cluster's identity. Raises UsageError unless the key restores it."""
    keys = storage.keys
    if not is_recovery_key(keys):
        lack = f"{keys.source} lacks the cluster secret" if keys else "no key was given"
        raise UsageError(
            f"{var.root} must be restored from {storage}, but {lack}. Pass the saved "
            f"{RECOVERY_KEY_FILE} to --backup-key, or copy it into {var.root}. To create an empty "
            "cluster, choose another --backup."
        )
    identity = recover_identity(keys, manifest.cluster_id, manifest.secret_id, manifest.rotations)
    if problem := describe_unfit_key(keys, manifest, has_secret=identity is not None):
        raise UsageError(problem)
    assert identity is not None
    return identity


def read_saved_ca_key(path: Path, manifest: Manifest, identity: ClusterIdentity) -> CaKeyFile:
    """Return the backed-up cluster's CA. Raises UsageError or ConfigError unless rule 5 holds."""
    keys, saved = CaKeyFile.read(path), manifest.configuration
    problem = ""
    if keys.secret != identity.secret:
        problem = f"{path} belongs to another cluster than the backup"
    elif saved is None or not saved.authority or manifest.access is None:
        problem = "the backup names no CA, or lacks the revoked tokens"
    elif newest_authority_fingerprint(keys.certificate) != saved.authority:
        problem = f"the cluster had another CA than {path}, as after a rotation or a restore"
    elif keys.stage.is_rotating and manifest.rotations >= keys.generation:
        problem = f"{path} is from a rotation that has finished since, and accepts retired tokens"
    if problem:
        raise UsageError(
            f"nothing was restored, because {problem}. Pass the cluster's latest ca.key, or omit "
            "--ca-key and give the applications new tokens."
        )
    return keys


class KeyCheck(NamedTuple):
    """Whether a key file and a backup are all that a restore on a new host needs."""

    restores_everything: bool
    #: Whether the file claims to be a recovery key, but is not this backup's.
    is_wrong: bool
    message: str


def check_key(keys: BackupKeys, manifest: Manifest) -> KeyCheck:
    """Judge a key file as ``require_identity`` does, for a verification or a rehearsal."""
    identity = recover_identity(keys, manifest.cluster_id, manifest.secret_id, manifest.rotations)
    if is_recovery_key(keys):
        problem = describe_unfit_key(keys, manifest, has_secret=identity is not None)
        message = problem or f"{keys.source} restores everything in this backup"
        return KeyCheck(not problem, bool(problem), message)
    lack = f"{keys.source} lacks the cluster secret" if keys else "no key was given"
    message = f"{lack}, so {RECOVERY_KEY_FILE} was not checked; a restore on a new host needs it"
    return KeyCheck(restores_everything=False, is_wrong=False, message=message)


def describe_unfit_key(keys: BackupKeys, manifest: Manifest, *, has_secret: bool) -> str:
    """Return why a key file will not restore a backup, or "" if it will."""
    if is_recovery_key(keys) and not has_secret:
        return (
            f"the cluster secret in {keys.source} is mistyped, or belongs to another cluster than "
            "the backup. Pass this cluster's recovery key to --backup-key."
        )
    if missing := find_missing_recipients(keys, manifest):
        lack = f"{keys.source} has no matching private key" if keys else "no key was given"
        return (
            f"the backup is encrypted to {format_list(missing)}, but {lack}. A restore needs "
            "--backup-key with the current recovery key or backup.key."
        )
    return ""


def partitioning_of(manifest: Manifest) -> Partitioning:
    return Partitioning(manifest.partitions, manifest.bucket_ms / 1000)
