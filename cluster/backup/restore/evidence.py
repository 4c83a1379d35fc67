"""Reads the facts for ``cluster.backup.restore.decision`` from a directory and from its target.

Both reads run in a child process. A thread that hangs on a share could block ``exec``. And a bad
sector in a table kills its reader with SIGBUS, from which only the node knows how to recover.
"""

import os
import select
import signal
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from cluster.backup.format.manifest import Manifest, read_manifest
from cluster.backup.locations import storage_at
from cluster.backup.restore.decision import Directory, NoManifest
from cluster.backup.same_disk import describe_shared_disk
from cluster.backup.storage.backends import BackupError, Storage
from cluster.directory import ClusterDirectory
from cluster.local import credentials
from cluster.local.foreground import is_rehearsal
from cluster.local.writer_id import read_writer_id
from cluster.terminal import print_stderr
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.overrides import DEFAULT_BY_KEY
from kvnode.config.secret import read_secret
from kvnode.errors import CannotStart, DatabaseCorrupt
from kvnode.native import leveldb
from kvnode.runtime.coredumps import disable_core_dumps
from kvnode.runtime.paths import exists
from kvnode.security.trust import newest_authority_fingerprint
from kvnode.state.registry import ClusterRegistry
from kvnode.state.registry_kinds import BACKUP_COMMIT, FOLLOWED_BACKUP, FOLLOWED_TIME
from kvnode.storage.database import can_open_read_only, is_corruption, open_database
from kvnode.storage.keys import ACCESS_CONTROL_PREFIX
from kvnode.storage.places import SetAside
from kvnode.storage.recovery.replacement import (
    CORRUPTION_MARKER_NAME,
    RECOVERED_MARKER_NAME,
    truncate_torn_writes,
)
from kvnode.storage.restore_marker import is_outdated, is_restoring
from kvnode.topology.ids import fingerprint_secret
from kvnode.topology.settings import ClusterSettings

#: A corrupt database is replaced by an empty one, which misses no delete of any time.
_END_OF_TIME_MS: Final = 2**62
_RETENTION_KEY: Final = "lifecycle.tombstone_retention_s"


class Probe(msgspec.Struct, frozen=True):
    """What a target has shown."""

    manifest: Manifest | None = None
    absence: NoManifest = NoManifest.UNREACHABLE
    #: Why there is no manifest, as a sentence without its period.
    problem: str = ""
    #: A warning if the target shares a file system with the data.
    warning: str = ""


def probe_target(target: str, var: ClusterDirectory, timeout_s: float | None) -> Probe:
    """Read the target's manifest, or report why that is impossible."""
    found = _in_child(partial(_probe, target, var), Probe, timeout_s)
    return found or Probe(problem=f"{target} does not respond")


def _in_child[T](read: Callable[[], T], kind: type[T], timeout_s: float | None) -> T | None:
    """Call a function in a child process. Returns None if that dies or takes too long."""
    reader, writer = os.pipe()
    if not (pid := os.fork()):
        try:
            disable_core_dumps()
            # LevelDB may create files, which must be as private as those that the node creates.
            os.umask(0o077)
            with os.fdopen(writer, "wb") as sink:
                sink.write(msgspec.msgpack.encode(read()))
        except Exception as error:  # noqa: BLE001 (the parent continues without the result)
            print_stderr(f"stele: {error}")
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        try:
            has_responded = bool(select.select([pipe], [], [], timeout_s)[0])
            message = pipe.read() if has_responded else b""
        finally:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    if has_responded:
        with suppress(ChildProcessError):
            os.waitpid(pid, 0)
    return msgspec.msgpack.decode(message, type=kind) if message else None


def _probe(target: str, var: ClusterDirectory) -> Probe:
    warning = describe_shared_disk(target, var)
    return msgspec.structs.replace(probe_storage(target, storage_at), warning=warning)


def probe_storage(target: str, open_storage: Callable[[str], Storage]) -> Probe:
    """Like ``probe_target``, but in this process and without a deadline."""
    absence = NoManifest.UNREACHABLE
    try:
        storage = open_storage(target)
        absence = NoManifest.DAMAGED
        manifest = read_manifest(storage)
    except BackupError as error:
        return Probe(None, absence, str(error).rstrip("."))
    except OSError as error:
        return Probe(problem=f"{target}: {error.strerror or error}")
    return Probe(manifest, NoManifest.ABSENT, f"{target} has no backup")


def read_files(var: ClusterDirectory) -> Directory:
    """Return what a cluster's directory shows without its database."""
    settings, authority = read_cluster_file(var.cluster_file), credentials.authority_file(var)
    database = var.node_directory(settings.node[0].id)
    return Directory(
        cluster_id=settings.cluster_id,
        secret_id=fingerprint_secret(read_secret(var.secret_file)),
        writer=read_writer_id(var),
        authority=_read_authority(authority),
        is_marked_outdated=is_outdated(database),
        has_unfinished_restore=is_restoring(database),
        is_rehearsal=is_rehearsal(var),
    )


def _read_authority(path: Path) -> str:
    # The node does not need this file, so its loss must not fail a start.
    with suppress(OSError, ValueError, IndexError):
        return newest_authority_fingerprint(path.read_text())
    return ""


def read_database(
    var: ClusterDirectory, files: Directory, manifest: Manifest | None
) -> Directory | None:
    """Add what the database of a stopped node shows. Returns None if it cannot be read now."""
    return _in_child(partial(_read_database, var, files, manifest), Directory, None)


def _read_database(var: ClusterDirectory, files: Directory, manifest: Manifest | None) -> Directory:
    settings = read_cluster_file(var.cluster_file)
    database = var.node_directory(settings.node[0].id)
    registry = _read_registry(database, settings)
    replaced_at_ms = 0 if registry is None else _replaced_at_ms(database)
    return with_database(files, settings, manifest, registry, replaced_at_ms)


def with_database(
    files: Directory,
    settings: ClusterSettings,
    manifest: Manifest | None,
    registry: ClusterRegistry | None,
    replaced_at_ms: int,
) -> Directory:
    """Add the facts from a database.

    Args:
        registry: None if the database is corrupt.
        replaced_at_ms: When the node started over after corruption, or 0.
    """
    (node,) = settings.node
    if registry is None:
        registry, replaced_at_ms = ClusterRegistry(), _END_OF_TIME_MS
    _, followed_ms = registry.followed_times.get(node.id, ("", 0))
    return msgspec.structs.replace(
        files,
        commits=registry.backup_commits,
        followed_id=registry.followed_backup_id,
        current_to_ms=followed_ms or replaced_at_ms,
        retention_ms=_retention_ms(settings, manifest),
        has_lost_database=bool(replaced_at_ms) and not registry.backup_commits,
    )


def _retention_ms(settings: ClusterSettings, manifest: Manifest | None) -> int:
    saved = manifest.configuration.settings if manifest and manifest.configuration else {}
    saved_s = msgspec.convert((DEFAULT_BY_KEY | saved)[_RETENTION_KEY], float)
    retention_s = min(saved_s, settings.lifecycle.tombstone_retention_s)
    return round(1000 * (retention_s - settings.lifecycle.clock_skew_max_s))


def _read_registry(database: Path, settings: ClusterSettings) -> ClusterRegistry | None:
    """Return what a database knows of its backups, or None if it is corrupt."""
    if exists(database / CORRUPTION_MARKER_NAME):
        return None
    registry = ClusterRegistry()
    try:
        try:
            entries = [*_read_entries(database)]
        except CannotStart:
            # A power cut leaves a torn write, which is no corruption.
            for cut in truncate_torn_writes(database, synced=settings.storage.fsync == "always"):
                print_stderr(f"stele: a write was in flight at the last stop; truncated {cut}.")
            entries = [*_read_entries(database)]
        registry.merge(entries, now_s=0)
    except DatabaseCorrupt, ValueError:
        return None
    except leveldb.Error as error:
        if is_corruption(error):
            return None
        raise CannotStart(f"LevelDB cannot read {database}: {error}") from error
    return registry


def _read_entries(database: Path) -> Iterator[tuple[bytes, bytes]]:
    with (
        closing(open_database(database, read_only=can_open_read_only())) as opened,
        closing(opened.raw_iterator(verify_checksums=True)) as rows,
    ):
        for kind in (FOLLOWED_BACKUP, FOLLOWED_TIME, BACKUP_COMMIT):
            prefix = ACCESS_CONTROL_PREFIX + kind.prefix
            rows.seek(prefix)
            while rows.valid() and (row := rows.item())[0].startswith(prefix):
                yield row[0].removeprefix(ACCESS_CONTROL_PREFIX), row[1]
                rows.next()


def _replaced_at_ms(database: Path) -> int:
    """Return when the node started over after corruption, or 0 if it may have older records."""
    asides = SetAside.DAMAGED.find(database)
    if not asides or any(exists(aside / RECOVERED_MARKER_NAME) for aside in asides):
        return 0
    stamp = asides[-1].name.removeprefix(SetAside.DAMAGED.value).partition("-")[0]
    try:
        return 1000 * int(
            datetime.strptime(stamp, "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC).timestamp()
        )
    except ValueError:
        return 0
