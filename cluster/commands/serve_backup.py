"""The option ``--backup`` of ``stele serve``: carries out ``cluster.backup.restore.decision``."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from msgspec.structs import replace

from cluster.backup.format.integrity import UnusableBackup
from cluster.backup.format.manifest import Manifest, read_manifest
from cluster.backup.format.reading import Backup
from cluster.backup.keys.key_file import NO_KEYS, BackupKeys, merge_keys, parse_keys, read_keys
from cluster.backup.locations import (
    describe_remote_looking,
    describe_shared_disk,
    is_url,
    parse_s3_url,
    storage_at,
)
from cluster.backup.restore import evidence
from cluster.backup.restore.decision import Action, Directory, NoManifest, Reason, Wishes, decide
from cluster.backup.restore.driver import check_restorable
from cluster.backup.restore.salvaging import losses_of
from cluster.backup.restore.startup import (
    read_own_keys,
    reject_key_of_other_cluster,
    require_identity,
    require_new_target,
    set_up_keys,
)
from cluster.backup.storage.backends import Storage
from cluster.commands import serve_peers
from cluster.commands.options import BACKUP_KEY_VARIABLE
from cluster.commands.serve_restore import UNREACHABLE_ADVICE, Restoration, restore_options
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError, UsageError, explain_write_errors
from cluster.local import first_host, foreground, processes
from cluster.local.foreground import ServeOptions
from cluster.local.writer_id import generate_writer_id, read_writer_id, save_writer_id
from cluster.terminal import print_stderr
from kvnode.storage.restore_marker import is_outdated, mark_as_outdated
from kvnode.topology.settings import NodeSettings
from kvnode.views.formatting import format_time

_OVERRIDE: Final = "To serve it anyway, with the documents that were erased since, add --as-is."
_REASONS_TO_RESTORE: Final = {
    Reason.ROLLED_BACK: "is older than its backup, so it catches up",
    Reason.CORRUPT: "has lost its database to corruption, so it is restored",
    Reason.TOO_OLD: "is too old to catch up with its backup, so it is restored",
}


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
    _warn(describe_remote_looking(target))
    return str(Path(target).absolute())


def follower_command(var: ClusterDirectory, target: str, *, take_over: bool) -> list[str]:
    options = [f"--cluster={var.root.absolute()}", f"--backup-key={var.backup_key_file.absolute()}"]
    options += ["--take-over"] * take_over
    return processes.python_command("cluster", "backup", target, "--follow", *options)


def prepare(
    var: ClusterDirectory,
    options: ServeOptions,
    target: str,
    wishes: Wishes,
    key_file: Path | None,
    ca_key_file: Path | None,
) -> NodeSettings:
    """Like ``foreground.prepare``, but also bring the directory up to date with its backup."""
    if not var.has_grown:
        var.require_local_cluster("Back them up with `stele backup TARGET --follow`.")
    start = _Start(var, options, target, wishes, _read_given_keys(var, key_file), ca_key_file)
    if var.has_cluster() and not foreground.has_unfinished_restore(var):
        node = start.with_peers() if var.has_grown else start.with_data()
    else:
        node = start.without_data()
    if var.has_grown:
        return node
    try:
        save_writer_id(var, read_writer_id(var) or generate_writer_id())
    except OSError as error:
        print_stderr(f"stele: the backup cannot recognise this host after a rollback: {error}")
    return node


class _Start:
    """One start of a directory with its backup."""

    def __init__(
        self,
        var: ClusterDirectory,
        options: ServeOptions,
        target: str,
        wishes: Wishes,
        keys: BackupKeys,
        ca_key_file: Path | None,
    ) -> None:
        self._var, self._options, self._target, self._wishes = var, options, target, wishes
        self._keys, self._ca_key_file = keys, ca_key_file

    def without_data(self) -> NodeSettings:
        """Create or restore the directory. It needs its target, so errors end the command."""
        var, storage = self._var, storage_at(self._target, self._keys or read_own_keys(self._var))
        with explain_write_errors(storage, UNREACHABLE_ADVICE):
            manifest = read_manifest(storage, salvage=self._wishes.salvage)
            directory = evidence.read_files(var) if var.has_cluster() else None
            action, reason = decide(directory, manifest or NoManifest.ABSENT, self._wishes)
            if action is Action.CREATE:
                if self._ca_key_file or self._wishes.salvage:
                    raise UsageError(f"{storage} has no backup to restore. Check the location.")
                require_new_target(storage)
        if action is Action.REFUSE:
            self._refuse(reason, manifest, f"{storage} has no backup")
        peers = self._find_running_nodes(storage, manifest)
        if self._options.advertise and not peers:
            raise UsageError(f"{storage} has no other hosts to rejoin. Omit --advertise.")
        if manifest is None:
            node = foreground.prepare(var, self._options, print_stderr)
            self._set_up_keys()
        else:
            identity = require_identity(var, storage, manifest)
            if peers:
                how = identity, self._ca_key_file, self._options
                serve_peers.replace_first_host(var, storage, manifest, peers, *how)
                return self.with_peers()
            print_stderr(f"restoring {var.root} from {storage}")
            backup = self._verify(directory, Backup(storage, manifest, True))
            restoration = Restoration(var, self._options, backup, self._wishes)
            node = restoration.restore_new_host(identity, self._ca_key_file)
        _warn(describe_shared_disk(self._target, var))
        return node

    def _find_running_nodes(
        self, storage: Storage, manifest: Manifest | None
    ) -> list[NodeSettings]:
        if manifest is None or self._wishes.rehearse:
            return []
        return serve_peers.find_running_nodes(storage, manifest, self._options)

    def with_peers(self) -> NodeSettings:
        """Serve a first host's directory, which is never compared with the backup."""
        reject_key_of_other_cluster(self._var, self._keys)
        node = first_host.prepare(self._var, self._options, print_stderr)
        self._set_up_keys()
        return node

    def with_data(self) -> NodeSettings:
        """Serve the directory, unless its backup proves that it is outdated."""
        var = self._var
        reject_key_of_other_cluster(var, self._keys)
        node = foreground.prepare(var, self._options._replace(must_restore=True), print_stderr)
        self._set_up_keys()
        database = var.node_directory(node.id)
        timeout_s = None if is_outdated(database) else evidence.TARGET_TIMEOUT_S
        probe = evidence.probe_target(self._target, var, timeout_s)
        manifest, directory = probe.manifest, evidence.read_files(var)
        if (complete := evidence.read_database(var, directory, manifest)) is not None:
            directory = complete
        else:
            # The node waits for such errors to pass, and its follower then repeats the check.
            probe, manifest = replace(probe, problem=f"{database} cannot be read"), None
        action, reason = decide(directory, manifest or probe.absence, self._wishes)
        if action is Action.SERVE:
            _warn(probe.warning)
            _warn(self._describe_doubt(reason, directory, probe.problem))
            return node
        if action is not Action.REFUSE or reason is Reason.REPLACED:
            # A full disk must not hide the actual reason. The next start finds that again.
            with suppress(OSError):
                mark_as_outdated(database)
        if action is Action.REFUSE:
            self._refuse(reason, manifest, probe.problem)
        assert manifest is not None
        print_stderr(f"{var.root} {_REASONS_TO_RESTORE[reason]} from {self._target}")
        try:
            self._catch_up(node, directory, manifest)
        except CommandError as error:
            override = "" if foreground.has_unfinished_restore(var) else self._describe_override()
            raise CommandError(f"{error}{override}", error.exit_code) from error
        return node

    def _catch_up(self, node: NodeSettings, directory: Directory, manifest: Manifest) -> None:
        own = read_own_keys(self._var)
        keys = parse_keys(merge_keys(own, self._keys), own.source) if own else self._keys
        backup = self._verify(directory, Backup(storage_at(self._target, keys), manifest, True))
        is_damaged = losses_of(backup) is not None
        action, _ = decide(directory, manifest, self._wishes, has_damaged_files=is_damaged)
        restoration = Restoration(self._var, self._options, backup, self._wishes)
        restoration.restore_same_host(node, set_aside=action is Action.RESTORE)

    def _verify(self, directory: Directory | None, backup: Backup) -> Backup:
        """Return the verified backup, or what is safe of it. Raises CommandError."""
        how = restore_options(self._wishes)
        try:
            return check_restorable(backup, how)
        except UnusableBackup:
            action, _ = decide(directory, backup.manifest, self._wishes, has_damaged_files=True)
            if action is Action.REFUSE:
                raise
        return check_restorable(backup, replace(how, salvage=True))

    def _set_up_keys(self) -> None:
        try:
            set_up_keys(self._var, self._keys)
        except UsageError as error:
            # A full disk or a damaged key must not keep the node from serving.
            print_stderr(f"stele: the backup's key files are not up to date: {error}")

    def _describe_doubt(self, reason: Reason, directory: Directory, problem: str) -> str:
        root = self._var.root
        if reason is Reason.DISPUTED:
            return (
                f"{self._target} has changes that {root} lacks, perhaps from another host, so it "
                "is not updated. See `stele doctor`"
            )
        if reason is Reason.NO_MANIFEST and (directory.followed_id or directory.has_lost_database):
            return f"{root} is checked against its backup once that can be read: {problem}"
        return ""

    def _describe_override(self) -> str:
        return (
            f"\n{self._var.root} is older than its backup. If it cannot catch up, restore into an "
            f"empty directory. {_OVERRIDE}"
        )

    def _refuse(self, reason: Reason, manifest: Manifest | None, problem: str) -> NoReturn:
        root, target = self._var.root, self._target
        if reason is Reason.IS_REHEARSAL:
            message = (
                f"{root} is a rehearsal, so it must not write to a backup. Add --rehearse, or "
                "restore into an empty directory. To back it up to a new location, add --as-is."
            )
        elif reason is Reason.IS_NO_REHEARSAL:
            message = f"{root} has a cluster. Rehearse in an empty directory, or omit --rehearse."
        elif reason is Reason.REPLACED and manifest and serve_peers.has_several_nodes(manifest):
            message = (
                f"{root} is from before its cluster got more hosts, so it must not serve. To bring "
                "the first host back, move that directory away, and restore into an empty one with "
                "--backup-key and --ca-key (see docs/three-hosts.md)."
            )
        elif reason is Reason.REPLACED and manifest and manifest.following:
            message = (
                f"another host has taken {target} over at "
                f"{format_time(manifest.following.taken_over_ms)} UTC, so {root} must not serve. "
                "Keep this host off, or stop the other one and restore into an empty directory. "
                f"{_OVERRIDE} It then needs a new --backup, and --take-over."
            )
        else:
            if reason is not Reason.NO_MANIFEST:
                problem = f"{target} is not the current backup of {root}"
            check = "Check the location, and that its disk or share is mounted."
            has_data = self._var.has_cluster() and not foreground.has_unfinished_restore(self._var)
            override = self._describe_override() if has_data else ""
            message = f"cannot restore {root}, because {problem}. {check}{override}"
        raise UsageError(message)


def _warn(warning: str) -> None:
    if warning:
        print_stderr(f"stele: {warning}.")


def _read_given_keys(var: ClusterDirectory, key_file: Path | None) -> BackupKeys:
    if not (name := key_file or os.environ.get(BACKUP_KEY_VARIABLE)):
        return NO_KEYS
    try:
        keys = read_keys(key_file or Path(name))
    except UsageError as error:
        if not (var.has_cluster() and var.existing_backup_keys()):
            raise
        # A service repeats its options, and the recovery key is offline again by then.
        print_stderr(f"stele: continuing with the key in {var.root}: {error}")
        return NO_KEYS
    if keys.exposure:
        print_stderr(f"stele: {keys.exposure}")
    return keys
