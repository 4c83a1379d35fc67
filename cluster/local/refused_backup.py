"""The id of the backup on which a start of this directory has met a host that still runs.

``cluster.backup.restore.decision`` keeps refusing that backup. The directory may have no cluster.
"""

from cluster.directory import REFUSED_BACKUP_FILE, ClusterDirectory
from kvnode.runtime.paths import exists
from kvnode.storage.disk import replace_file, sync_directory


def read_refused_backup_id(var: ClusterDirectory) -> str:
    """Return the id, or "" if there is none. Raises OSError."""
    file = var.root / REFUSED_BACKUP_FILE
    return file.read_text(errors="replace").strip() if exists(file) else ""


def save_refused_backup_id(var: ClusterDirectory, backup_id: str) -> None:
    """Store an id, or remove it if ``backup_id`` is empty. Raises OSError."""
    file = var.root / REFUSED_BACKUP_FILE
    if backup_id:
        var.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(file, f"{backup_id}\n")
    elif exists(file):
        file.unlink()
        sync_directory(var.root)
