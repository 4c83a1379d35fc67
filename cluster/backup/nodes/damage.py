"""Reports a damaged backup to its cluster, for ``stele doctor``, and withdraws the report.

The nodes cannot check a backup, so a report lasts until a command withdraws it. A path means
something only on one host. The cluster directory therefore notes which directories were reported
from here, and only a command with that note may conclude that such a backup was removed. The note
also has the backup's mount point, because a backup on an unmounted share looks removed too.
"""

import os
import threading
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Final

from cluster.admin.cluster import Cluster
from cluster.directory import ClusterDirectory
from kvnode.config.ownership import acting_as, find_owner
from kvnode.runtime.paths import lexists
from kvnode.views import routes
from kvnode.views.backup import encode_backup_damage, name_of_location

#: How long a file system may take to tell whether a path exists. A dead share never does.
_LOOKUP_TIMEOUT_S: Final = 2.0


def report(cluster: Cluster, var: ClusterDirectory, location: str, at_ms: int) -> None:
    """Record that a backup is damaged. Raises CommandError or ConfigError."""
    entry = encode_backup_damage(location, at_ms, is_damaged=True)
    cluster.send_to_any(routes.RESTORE_ACCESS(body=[entry]))
    if Path(location).is_absolute():
        # An operator file may have no writable directory. The report is then only harder to end.
        with suppress(OSError), _as_owner(var):
            _notes_directory(var).mkdir(parents=True, exist_ok=True)
            note = f"{location}\0{_mount_point_of(location)}"
            _note_file(var, location).write_text(note, "utf-8", "surrogateescape")


def is_reported(cluster: Cluster, location: str) -> bool:
    """Whether the cluster counts a backup as damaged. Raises CommandError or ConfigError."""
    return name_of_location(location) in cluster.send_to_any(routes.BACKUP_INFO()).damaged_backups


def is_noted(var: ClusterDirectory, location: str) -> bool:
    """Whether a backup's damage was reported from this cluster directory."""
    return lexists(_note_file(var, location))


def withdraw(cluster: Cluster, var: ClusterDirectory, location: str, as_of_ms: int) -> None:
    """Withdraw the reports about a backup up to a time. Raises CommandError or ConfigError."""
    request = routes.RESTORE_ACCESS(
        body=[encode_backup_damage(location, as_of_ms, is_damaged=False)]
    )
    cluster.send_to_any(request)
    # The nodes would pass it on, but the doctor may query them first.
    cluster.send_to_all(request)
    with suppress(OSError), _as_owner(var):
        _note_file(var, location).unlink()


def removed_backups(var: ClusterDirectory) -> list[str]:
    """Return the directories that were reported from here, and no longer exist."""
    mounts: dict[str, str] = {}
    with suppress(OSError), _as_owner(var):
        for note in sorted(_notes_directory(var).iterdir()):
            location, _, mount = note.read_text("utf-8", "surrogateescape").partition("\0")
            mounts[location] = mount
    return [location for location, mount in mounts.items() if _is_certainly_absent(location, mount)]


def _mount_point_of(location: str) -> Path:
    path = Path(os.path.realpath(location))
    return next(filter(os.path.ismount, (path, *path.parents)))


def _is_certainly_absent(location: str, mount: str) -> bool:
    is_absent = threading.Event()

    def look_up() -> None:
        try:
            Path(location).lstat()
        except OSError as error:
            if isinstance(error, FileNotFoundError) and mount and os.path.ismount(mount):
                is_absent.set()

    lookup = threading.Thread(target=look_up, daemon=True)
    lookup.start()
    lookup.join(_LOOKUP_TIMEOUT_S)
    return is_absent.is_set()


def _as_owner(var: ClusterDirectory) -> AbstractContextManager[None]:
    """Root may verify a backup, but the notes belong to the service, and may be its links."""
    return acting_as(owner) if (owner := find_owner(var.root)) else nullcontext()


def _notes_directory(var: ClusterDirectory) -> Path:
    return var.root / "run" / "damaged-backups"


def _note_file(var: ClusterDirectory, location: str) -> Path:
    return _notes_directory(var) / name_of_location(location)
