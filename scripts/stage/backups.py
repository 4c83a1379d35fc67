"""Decrypts the files of backups for ``scripts.stage.search``."""

from contextlib import suppress
from pathlib import Path

from cluster.backup.keys.key_file import read_keys
from cluster.backup.storage.backends import BackupError, DirectoryStorage
from cluster.directory import BACKUP_KEY_FILE
from scripts.stage.cluster import ClusterError


def decrypt_backup_file(path: Path, searched: Path) -> bytes:
    """Decrypt a file with a key from below the searched directory, or from a cluster beside it.

    Raises ClusterError if no key opens it, so that no search passes for lack of a key.
    """
    beside = searched.parent.glob(f"*/{BACKUP_KEY_FILE}")
    for key_file in sorted({*searched.rglob(BACKUP_KEY_FILE), *beside}):
        storage = DirectoryStorage(path.parent, read_keys(key_file))
        with suppress(BackupError), storage.open_content(path.name) as content:
            return content.read()
    raise ClusterError(
        f"cannot search {path}: no {BACKUP_KEY_FILE} in or beside {searched} opens it"
    )
