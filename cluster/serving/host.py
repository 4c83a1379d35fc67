"""The directory of ``stele serve``, as the ``Host`` of ``cluster.backup.restore.start``."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster.admin.cluster import Cluster
from cluster.backup.format.manifest import Manifest
from cluster.backup.locations import storage_at
from cluster.backup.restore import evidence, startup
from cluster.backup.restore.decision import Directory
from cluster.backup.restore.start import UNREACHABLE_ADVICE
from cluster.backup.restore.startup import partitioning_of
from cluster.backup.same_disk import describe_shared_disk, require_other_disk
from cluster.backup.storage.backends import Storage
from cluster.backup.writer.running import now_ms
from cluster.directory import ClusterDirectory
from cluster.errors import UsageError, explain_write_errors
from cluster.keys.key_file import BackupKeys, merge_keys, parse_keys
from cluster.keys.recovery_key import install_keys
from cluster.local import (
    credentials,
    first_host,
    first_start,
    foreground,
    refused_backup,
    restoring,
    writer_id,
)
from cluster.local.foreground import ServeOptions
from cluster.serving import rejoin
from cluster.terminal import print_stderr
from kvnode.runtime.paths import exists
from kvnode.storage.restore_marker import mark_as_outdated
from kvnode.topology.settings import NodeSettings


class DirectoryHost:
    """One start of a directory. ``cluster.backup.restore.host`` describes the methods.

    Args:
        keys: The keys that the command was given, which may be none.
    """

    #: Known once the node is reserved for this process.
    node: NodeSettings

    def __init__(
        self,
        var: ClusterDirectory,
        options: ServeOptions,
        keys: BackupKeys,
        ca_key_file: Path | None,
    ) -> None:
        self._var, self._options, self._keys, self._ca_key_file = var, options, keys, ca_key_file
        #: What applications must do once the planned cluster is restored.
        self.advice_for_applications = ""
        self.is_compared = False

    def __str__(self) -> str:
        return str(self._var.root)

    @property
    def has_data(self) -> bool:
        return self._var.has_cluster() and not foreground.has_unfinished_restore(self._var)

    @property
    def inherits_ca(self) -> bool:
        return self._options.ca_key is not None

    @property
    def refused_backup_id(self) -> str:
        with explain_write_errors(self._var.root, "fix that, and run the same command"):
            return refused_backup.read_refused_backup_id(self._var)

    def open_target(self, target: str) -> Storage:
        if not self.has_data:
            return storage_at(target, self._keys or startup.read_own_keys(self._var))
        own = startup.read_own_keys(self._var)
        keys = parse_keys(merge_keys(own, self._keys), own.source) if own else self._keys
        return storage_at(target, keys)

    def probe_target(self, target: str, timeout_s: float | None) -> evidence.Probe:
        return evidence.probe_target(target, self._var, timeout_s)

    def read_files(self) -> Directory | None:
        return evidence.read_files(self._var) if self._var.has_cluster() else None

    def read_database(self, files: Directory, manifest: Manifest | None) -> Directory | None:
        return evidence.read_database(self._var, files, manifest)

    def open_cluster(self) -> None:
        var = self._var
        startup.reject_key_of_other_cluster(var, self._keys)
        if var.site.has_grown:
            self.node = first_host.prepare(var, self._options, print_stderr)
        else:
            options = self._options._replace(must_restore=True)
            self.node = foreground.prepare(var, options, print_stderr)
        self._set_up_keys()

    def create_cluster(self, storage: Storage) -> None:
        if self._ca_key_file:
            raise UsageError(f"{storage} has no backup to restore. Check the location.")
        # With a key, the next check reports that the backup is missing.
        if self._options.secure and not (self._options.allows_same_disk or storage.keys):
            require_other_disk(str(storage), self._var)
        with explain_write_errors(storage, UNREACHABLE_ADVICE):
            startup.require_new_target(storage)
        self.node = foreground.prepare(self._var, self._options, print_stderr)
        self._set_up_keys()
        self._warn_of_shared_disk(storage)

    def find_peers(self, storage: Storage, manifest: Manifest | None) -> list[NodeSettings]:
        peers = rejoin.find_running_nodes(storage, manifest, self._options) if manifest else []
        if self._options.advertise and not peers:
            raise UsageError(f"{storage} has no other hosts to rejoin. Omit --advertise.")
        return peers

    def rejoin(self, storage: Storage, manifest: Manifest, peers: list[NodeSettings]) -> None:
        var, options = self._var, self._options
        how = startup.require_identity(var, storage, manifest), self._ca_key_file, options
        rejoin.replace_first_host(var, storage, manifest, peers, *how)
        self.open_cluster()

    def plan_cluster(self, storage: Storage, manifest: Manifest) -> None:
        var, file = self._var, self._ca_key_file
        identity = startup.require_identity(var, storage, manifest)
        ca_key = startup.read_saved_ca_key(file, manifest, identity) if file else None
        authority = credentials.authority_file(var)
        if ca_key and exists(authority) and ca_key.certificate not in authority.read_text():
            raise UsageError(
                f"the restore of {var.root} has started with a new CA. Omit --ca-key, or restore "
                "into an empty directory."
            )
        self._options = self._options._replace(
            secure=self._options.secure or bool(manifest.secure),
            identity=identity,
            backup_key=storage.keys.text,
            partitioning=partitioning_of(manifest),
            must_restore=True,
            ca_key=ca_key,
        )
        foreground.check_new_cluster(var, self._options)
        self.advice_for_applications = self._advise_applications(authority)
        self._warn_of_shared_disk(storage)

    def create_planned_cluster(self) -> None:
        options = self._options
        assert options.identity is not None
        self.node = foreground.prepare(self._var, options, print_stderr)
        install_keys(self._var, options.backup_key, options.identity.secret)

    def mark_as_compared(self) -> None:
        self.is_compared = True

    def mark_as_outdated(self) -> None:
        mark_as_outdated(self._var.node_directory(self.node.id))

    def set_database_aside(self) -> str:
        return str(restoring.set_database_aside(self._var, self.node, now_ms()))

    def save_writer_id(self, writer: str) -> None:
        writer_id.save_writer_id(self._var, writer)

    def save_refused_backup_id(self, backup_id: str) -> None:
        refused_backup.save_refused_backup_id(self._var, backup_id)

    @contextmanager
    def node_for_restore(self) -> Iterator[Cluster]:
        with restoring.node_for_restore(self._var, self.node, self._options):
            first_start.mark_as_done(self._var)
            yield Cluster(self._var)

    def _advise_applications(self, authority: Path) -> str:
        if self.inherits_ca:
            return (
                "applications keep their tokens and ca.crt; if a token was revoked after the last "
                "update of the backup, revoke it again"
            )
        # An earlier attempt has either created this CA, or set a database of this host aside.
        condition = "if this host is new, " * exists(authority)
        advice = f"{condition}applications need new tokens, and the new {authority}"
        return advice * self._options.secure

    def _set_up_keys(self) -> None:
        try:
            startup.set_up_keys(self._var, self._keys)
        except UsageError as error:
            # A full disk or a damaged key must not keep the node from serving.
            print_stderr(f"stele: the backup's key files are not up to date: {error}")

    def _warn_of_shared_disk(self, storage: Storage) -> None:
        is_accepted = self._options.allows_same_disk or self._options.is_rehearsal
        if not is_accepted and (warning := describe_shared_disk(str(storage), self._var)):
            print_stderr(f"stele: {warning}.")
