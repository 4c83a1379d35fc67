"""The machine on which ``cluster.backup.restore.start`` runs: its directory, node and keys.

``stele serve --backup`` supplies the real one (``cluster.serving.host``), and the simulator
another. A host decides nothing.
"""

from contextlib import AbstractContextManager
from typing import Protocol

from cluster.admin.cluster import Cluster
from cluster.backup.format.manifest import Manifest
from cluster.backup.restore.decision import Directory
from cluster.backup.restore.evidence import Probe
from cluster.backup.storage.backends import Storage
from kvnode.topology.settings import NodeSettings


class Host(Protocol):
    """One start of a host. ``str`` returns its directory. Methods raise CommandError."""

    @property
    def has_data(self) -> bool:
        """Whether the directory has a cluster, and no unfinished restore."""

    @property
    def inherits_ca(self) -> bool:
        """Whether applications would accept both this host and the one that it replaces."""

    @property
    def refused_backup_id(self) -> str:
        """The backup on which an earlier start has met a live host, or ""."""

    # Evidence

    def open_target(self, target: str) -> Storage:
        """Return the target's storage, with this host's keys."""

    def probe_target(self, target: str, timeout_s: float | None) -> Probe:
        """Read the target's manifest, or report why that is impossible."""

    def read_files(self) -> Directory | None:
        """Return what the directory shows without its database, or None if it has no cluster."""

    def read_database(self, files: Directory, manifest: Manifest | None) -> Directory | None:
        """Add what the stopped node's database shows. Returns None if it cannot be read now."""

    def find_peers(self, storage: Storage, manifest: Manifest | None) -> list[NodeSettings]:
        """Return the nodes that still run, if the backup is that of several."""

    # Each start calls one of these, which reserve the node for this process.

    def open_cluster(self) -> None:
        """Use the cluster that the directory has."""

    def create_cluster(self, storage: Storage) -> None:
        """Create an empty cluster, for a target that has no backup."""

    def rejoin(self, storage: Storage, manifest: Manifest, peers: list[NodeSettings]) -> None:
        """Replace the first host of a cluster whose other nodes still run."""

    def create_planned_cluster(self) -> None:
        """Create the cluster of ``plan_cluster``, unless an interrupted restore has done so."""

    def mark_as_compared(self) -> None:
        """Let the node of this start serve without waiting for its follower."""

    # Restores

    def plan_cluster(self, storage: Storage, manifest: Manifest) -> None:
        """Check that the keys and options suit the backed-up cluster. This changes nothing."""

    def mark_as_outdated(self) -> None:
        """Keep the database from serving until it is restored. Raises OSError."""

    def set_database_aside(self) -> str:
        """Give the node an empty database, and return where the old one is. Raises OSError."""

    def save_writer_id(self, writer: str) -> None:
        """Give the directory the id with which its follower signs. Raises OSError."""

    def save_refused_backup_id(self, backup_id: str) -> None:
        """Store ``refused_backup_id``, even in an empty directory. Raises OSError."""

    def node_for_restore(self) -> AbstractContextManager[Cluster]:
        """Run the node without clients. It may serve afterwards, unless the block raises."""
