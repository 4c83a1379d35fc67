"""``start`` brings a host up to date with its backup, before the host's node serves.

``stele serve --backup`` and the simulator both call it. It collects the evidence, and carries out
``cluster.backup.restore.decision``. A restore or a catch-up takes these steps:

1. Verify the backup's files.
2. Check that no other host uses the backup (``cluster.backup.restore.takeover``, rule 1).
3. Create the cluster, or set a database aside that cannot catch up.
4. Run the node without clients, restore the backup into it, and claim the backup.
"""

import dataclasses
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.backup.format.integrity import UnusableBackup
from cluster.backup.format.manifest import Manifest, read_manifest
from cluster.backup.format.reading import Backup
from cluster.backup.restore import refusals, takeover
from cluster.backup.restore.decision import (
    Action,
    Decision,
    Directory,
    NoManifest,
    Reason,
    Wishes,
    decide,
    is_compared,
)
from cluster.backup.restore.driver import Restored, RestoreOptions, check_restorable, restore
from cluster.backup.restore.host import Host
from cluster.backup.restore.salvaging import losses_of
from cluster.backup.storage.backends import Storage
from cluster.errors import (
    CommandError,
    UsageError,
    explain_write_errors,
    translate_keyboard_interrupt,
)
from cluster.local.writer_id import generate_writer_id
from cluster.terminal import Report
from kvnode.views import routes

UNREACHABLE_ADVICE: Final = "the node has no complete data, so it needs that target to start"
#: How long a directory with data waits for its target, before its node starts to wait instead.
_TARGET_TIMEOUT_S: Final = 10.0
_RESUME_ADVICE: Final = "run the same command to continue the restore"
_REASONS_TO_RESTORE: Final = {
    Reason.ROLLED_BACK: "is older than its backup, so it catches up",
    Reason.CORRUPT: "has lost its database to corruption, so it is restored",
    Reason.TOO_OLD: "is too old to catch up with its backup, so it is restored",
}


class Restoration(NamedTuple):
    """What a start has restored, and from which state of the backup."""

    restored: Restored
    manifest: Manifest


def start(host: Host, target: str, wishes: Wishes, report: Report) -> Restoration | None:
    """Make a host fit to serve. Returns None if nothing was restored. Raises CommandError."""
    attempt = _Start(host, target, wishes, report)
    return attempt.with_data() if host.has_data else attempt.without_data()


class _Start:
    def __init__(self, host: Host, target: str, wishes: Wishes, report: Report) -> None:
        self._host, self._target, self._wishes, self._report = host, target, wishes, report
        self._options = RestoreOptions(
            configure=True, is_unattended=True, is_rehearsal=wishes.rehearse
        )

    def without_data(self) -> Restoration | None:
        """Create or restore the directory. It needs its target, so errors end the start."""
        host, storage = self._host, self._host.open_target(self._target)
        with explain_write_errors(storage, UNREACHABLE_ADVICE):
            manifest = read_manifest(storage, salvage=self._wishes.salvage)
        if peers := host.find_peers(storage, None if self._wishes.rehearse else manifest):
            assert manifest is not None
            # Unless this host joins them, a retry must not replace them during their next outage.
            self._keep_refusing(manifest)
            host.rejoin(storage, manifest, peers)
            self._stop_refusing()
            return None
        directory = host.read_files()
        action, reason = self._decide(directory, manifest or NoManifest.ABSENT)
        if action is Action.REFUSE:
            problem = f"{storage} has no backup"
            raise refusals.build_refusal(host, self._target, reason, manifest, problem)
        if action is Action.CREATE:
            if self._wishes.salvage:
                raise UsageError(f"{storage} has no backup to restore. Check the location.")
            host.create_cluster(storage)
            host.mark_as_compared()
            return None
        assert manifest is not None
        host.plan_cluster(storage, manifest)
        self._report.warn(f"restoring {host} from {storage}")
        with self._noting_live_host(manifest):
            backup = self._require_no_follower(self._verify(directory, storage, manifest))
            host.create_planned_cluster()
            return self._restore(backup, (directory and directory.writer) or generate_writer_id())

    def with_data(self) -> Restoration | None:
        """Serve the directory, unless its backup proves that it is outdated."""
        host, target = self._host, self._target
        host.open_cluster()
        files = host.read_files()
        assert files is not None
        probe = host.probe_target(target, None if files.is_marked_outdated else _TARGET_TIMEOUT_S)
        stored = directory = host.read_database(files, probe.manifest)
        if directory is None:
            # The node waits for such errors to pass, and its follower then repeats the check.
            problem = f"the database in {host} cannot be read"
            directory, probe = files, replace(probe, manifest=None, problem=problem)
        manifest = probe.manifest
        action, reason = self._decide(directory, manifest or probe.absence)
        if action is Action.SERVE:
            doubt = refusals.describe_doubt(host, target, reason, directory, probe.problem)
            for warning in filter(None, (probe.warning, doubt)):
                self._report.warn(f"stele: {warning}.")
            if stored and is_compared(stored, manifest or probe.absence):
                host.mark_as_compared()
            return None
        if action is not Action.REFUSE or reason is Reason.REPLACED:
            # A full disk must not hide the actual reason. The next start finds that again.
            with suppress(OSError):
                host.mark_as_outdated()
        if action is Action.REFUSE:
            raise refusals.build_refusal(host, target, reason, manifest, probe.problem)
        assert manifest is not None
        self._report.warn(f"{host} {_REASONS_TO_RESTORE[reason]} from {target}")
        try:
            with self._noting_live_host(manifest):
                return self._catch_up(directory, manifest)
        except CommandError as error:
            message = f"{error}{refusals.describe_override(host)}"
            raise CommandError(message, error.exit_code) from error

    def _decide(
        self,
        directory: Directory | None,
        backup: Manifest | NoManifest,
        *,
        is_damaged: bool = False,
    ) -> Decision:
        refused_id = self._host.refused_backup_id
        return decide(
            directory,
            backup,
            self._wishes,
            refused_backup_id=refused_id,
            has_damaged_files=is_damaged,
        )

    def _catch_up(self, directory: Directory, manifest: Manifest) -> Restoration:
        """Bring a directory up to date. It keeps its CA, and so its tokens."""
        host, state = self._host, manifest.following
        backup = self._verify(directory, host.open_target(self._target), manifest)
        action, _ = self._decide(directory, manifest, is_damaged=losses_of(backup) is not None)
        backup = self._require_no_follower(backup)
        if action is Action.RESTORE:
            with explain_write_errors(host, "fix that, and run the same command"):
                aside = host.set_database_aside()
            self._report.warn(
                f"the old database is in {aside}; it has erased documents, so remove it"
            )
        writer = (state and state.writer) or directory.writer or generate_writer_id()
        return self._restore(backup, writer, is_same_host=True)

    def _verify(self, directory: Directory | None, storage: Storage, manifest: Manifest) -> Backup:
        """Return the verified backup, or what is safe of it."""
        backup = Backup(storage, manifest, True)
        with explain_write_errors(storage, UNREACHABLE_ADVICE):
            try:
                return check_restorable(backup, self._options)
            except UnusableBackup:
                action, _ = self._decide(directory, manifest, is_damaged=True)
                if action is Action.REFUSE:
                    raise
            return check_restorable(backup, replace(self._options, salvage=True))

    def _require_no_follower(self, backup: Backup) -> Backup:
        """Return the backup with the manifest that this check has left."""
        storage = backup.storage
        if self._wishes.rehearse or not backup.manifest.following:
            return backup
        wait_s = takeover.knock_wait_s(storage)
        self._report.warn(f"checking for {wait_s:g} s that no other host uses the backup")
        with (
            translate_keyboard_interrupt(_RESUME_ADVICE),
            explain_write_errors(storage, UNREACHABLE_ADVICE),
        ):
            try:
                knocked = takeover.knock(storage, backup.manifest)
            except takeover.Unwritable as error:
                self._go_on_without_fence(error)
            else:
                takeover.wait_for_silence(storage, knocked)
                backup = dataclasses.replace(backup, manifest=knocked)
        self._stop_refusing()
        return backup

    @contextmanager
    def _noting_live_host(self, manifest: Manifest) -> Iterator[None]:
        try:
            yield
        except takeover.BackupInUse:
            self._keep_refusing(manifest)
            raise

    def _keep_refusing(self, manifest: Manifest) -> None:
        """Apply rule 7 of the decision to later starts."""
        try:
            if manifest.following:
                self._host.save_refused_backup_id(manifest.following.id)
        except OSError as error:
            self._report.warn(
                f"stele: cannot record in {self._host} that another host uses the backup "
                f"({error}). Let no service repeat this command, or it may take that host's place."
            )

    def _stop_refusing(self) -> None:
        with explain_write_errors(self._host, f"fix that, and {_RESUME_ADVICE}"):
            self._host.save_refused_backup_id("")

    def _restore(self, backup: Backup, writer: str, *, is_same_host: bool = False) -> Restoration:
        host = self._host
        options = replace(self._options, claim=lambda _: self._claim(backup, writer))
        with explain_write_errors(host, f"fix that, and {_RESUME_ADVICE}"):
            host.save_writer_id(writer)
        with translate_keyboard_interrupt(_RESUME_ADVICE), host.node_for_restore() as cluster:
            with explain_write_errors(backup.storage, UNREACHABLE_ADVICE):
                restored = restore(cluster, backup, options, self._report)
            if is_same_host and restored.is_whole:
                # A node on copied files would otherwise keep advising this very restore.
                cluster.send_to_any(routes.TRUST())
            if restored.losses and not self._wishes.rehearse:
                # No host may continue this backup, or try to catch up with it.
                self._claim(backup, generate_writer_id())
        host.mark_as_compared()
        return Restoration(restored, backup.manifest)

    def _claim(self, backup: Backup, writer: str) -> Manifest:
        try:
            with explain_write_errors(backup.storage, UNREACHABLE_ADVICE):
                return takeover.claim(backup.storage, backup.manifest, writer)
        except takeover.Unwritable as error:
            self._go_on_without_fence(error)
            return backup.manifest

    def _go_on_without_fence(self, error: takeover.Unwritable) -> None:
        """A target that is full or read-only must not keep the data from coming back."""
        problem = f"{error.problem}, so the old host is not fenced"
        if self._host.inherits_ca:
            raise CommandError(
                f"{problem}, and applications could reach both. Fix that, or omit --ca-key."
            ) from error
        self._report.warn(f"stele: {problem}. Make sure that it stays off.")
