"""Migrates the databases of a stopped cluster to the oldest format that this release serves.

Rules
-----
1. Every release's records, hints, outboxes and votes are readable as they are. So a migration
   writes only the format number in the identity row, as ``stele upgrade finalize`` does.
2. That is one synced write for each database. An interrupted migration can be repeated, and a node
   whose database was left out adopts the format from its peers (``kvnode.rpc.format_check``).
3. For the same reason, one migrated database commits the whole cluster. So nothing is changed while
   any node in the cluster file accepts connections.
4. A database that is missing, corrupt or another node's is left to its node, which replaces it or
   reports the problem.
"""

import os
import socket
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import msgspec

from kvnode.errors import CannotStart
from kvnode.native import leveldb
from kvnode.storage.database import (
    build_write_batch,
    can_open_read_only,
    error_message_of,
    open_database,
)
from kvnode.storage.disk import exists
from kvnode.storage.identity import DatabaseIdentity, decode_identity
from kvnode.storage.keys import IDENTITY_KEY
from kvnode.storage.recovery.replacement import CORRUPTION_MARKER_NAME, truncate_torn_writes
from kvnode.topology.formats import OLDEST_SERVED_FORMAT
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.formatting import format_list

_CONNECT_TIMEOUT_S: Final = 3.0
_CONCURRENT_CONNECTIONS_MAX: Final = 64


class Migration(msgspec.Struct, frozen=True):
    """The result of a migration."""

    #: The format that each migrated database had before.
    migrated: dict[str, int]
    #: The nodes whose databases needed no migration.
    current: list[str]
    #: Why each of the other databases could not be read.
    unreadable: dict[str, str]
    #: The nodes whose hosts could not be reached, and which were assumed to be stopped.
    unreachable: list[str]

    def describe(self) -> list[str]:
        """Return a sentence for each part of the result."""
        lines = [f"Skipped {node}: {reason}." for node, reason in self.unreadable.items()]
        if self.migrated:
            lines.append(
                f"Migrated {format_list(list(self.migrated))} to cluster format "
                f"{OLDEST_SERVED_FORMAT}. Releases before 0.3 can no longer open the data."
            )
        if self.current:
            lines.append(f"No migration is needed for {format_list(self.current)}.")
        if self.unreachable:
            lines.append(
                f"Could not check that {format_list(self.unreachable)} stopped, because the "
                "network gave no response."
            )
        return lines


def read_identity(directory: Path) -> DatabaseIdentity:
    """Return the identity of a closed database. Raises CannotStart.

    With the native core, no file changes. Otherwise LevelDB rewrites its log, but no row changes.
    """
    if exists(directory / CORRUPTION_MARKER_NAME):
        raise CannotStart(f"the database in {directory} is marked as corrupt")
    with closing(open_database(directory, read_only=can_open_read_only())) as database:
        try:
            return decode_identity(database.get(IDENTITY_KEY, verify_checksums=True))
        except leveldb.Error as error:
            message = f"LevelDB cannot read {directory}: {error_message_of(error)}"
            raise CannotStart(message) from error


def migrate(settings: ClusterSettings, directories: Mapping[str, Path]) -> Migration:
    """Migrate the databases of these nodes. Raises CannotStart."""
    # LevelDB creates files, which must be as private as those that a node creates.
    umask = os.umask(0o077)
    try:
        return _migrate(settings, directories)
    finally:
        os.umask(umask)


def _migrate(settings: ClusterSettings, directories: Mapping[str, Path]) -> Migration:
    identities, unreadable = dict[str, DatabaseIdentity](), dict[str, str]()
    for node, directory in directories.items():
        try:
            identity = _read_identity_after_crash(directory, settings)
            identity.require_same_node_and_cluster(DatabaseIdentity.new(settings, node))
            identities[node] = identity
        except CannotStart as error:
            unreadable[node] = str(error)
    old = {
        node: identity.format_version
        for node, identity in identities.items()
        if identity.format_version < OLDEST_SERVED_FORMAT
    }
    unreachable = _require_nodes_stopped(settings) if old else []
    for node in old:
        migrated = msgspec.structs.replace(identities[node], format_version=OLDEST_SERVED_FORMAT)
        _write_identity(directories[node], migrated)
    return Migration(old, [node for node in identities if node not in old], unreadable, unreachable)


def _read_identity_after_crash(directory: Path, settings: ClusterSettings) -> DatabaseIdentity:
    # A database that opens is not touched, so that its node can log what it truncates.
    with suppress(CannotStart):
        identity = read_identity(directory)
        if identity.format_version >= OLDEST_SERVED_FORMAT:
            return identity
    truncate_torn_writes(directory, synced=settings.storage.fsync == "always")
    return read_identity(directory)


def _write_identity(directory: Path, identity: DatabaseIdentity) -> None:
    try:
        with closing(open_database(directory)) as database:
            build_write_batch(database, {IDENTITY_KEY: identity.encode()}, sync=True).write()
    except (leveldb.Error, CannotStart) as error:
        raise CannotStart(
            f"cannot migrate the database in {directory}: {error_message_of(error)}; fix the "
            "cause, and repeat the command"
        ) from error


def _require_nodes_stopped(settings: ClusterSettings) -> list[str]:
    """Raise CannotStart if a node is running. Returns the nodes that could not be checked."""
    with ThreadPoolExecutor(_CONCURRENT_CONNECTIONS_MAX) as pool:
        states = [*zip(settings.node, pool.map(_is_listening, settings.node), strict=True)]
    if running := [node.id for node, is_listening in states if is_listening]:
        raise CannotStart(
            f"nothing was migrated, because nodes are still running: {format_list(running)}. Stop "
            "all nodes first. If the running nodes have been migrated, just start the others"
        )
    return [node.id for node, is_listening in states if is_listening is None]


def _is_listening(node: NodeSettings) -> bool | None:
    """Return whether a node's RPC port accepts connections; None if its host does not respond."""
    try:
        socket.create_connection((node.host, node.rpc_port), _CONNECT_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return False
    except OSError:
        return None
    return True
