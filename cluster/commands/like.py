"""The option ``--like``, which gives a new cluster the identity that a restore needs."""

import os
from pathlib import Path

from cluster.backup.keys import generate_key, read_key_text
from cluster.backup.locations import is_url
from cluster.backup.manifest import MANIFEST_FILE
from cluster.directory import ClusterDirectory
from cluster.errors import UsageError
from cluster.hosts.files import read_cluster_id_and_secret
from kvnode.config.secret import ClusterIdentity


def is_backup(like: str) -> bool:
    """Return whether the value of ``--like`` is a backup's location, and not a cluster."""
    path = Path(like)
    if is_url(like) or (path / MANIFEST_FILE).exists():
        return True
    return path.is_file() and not ClusterDirectory(path).has_cluster()


def read_identity(like: str) -> ClusterIdentity:
    """Return the identity of a cluster, or a backup's cluster id with a new secret.

    A backup does not contain the secret, because anyone who has the secret can issue tokens.
    """
    if is_backup(like):
        from cluster.commands.restore import open_backup_source  # noqa: PLC0415 (slow to import)

        with open_backup_source(like) as backup:
            return ClusterIdentity(backup.manifest.cluster_id)
    directory = ClusterDirectory(Path(like))
    if not directory.has_cluster():
        raise UsageError(
            f"{like} is neither a cluster nor a backup. Pass the old cluster's directory to "
            "--like, or the location of its backup."
        )
    return read_cluster_id_and_secret(directory)


def inherit_backup_key(old: ClusterDirectory | None) -> str:
    """Return the text of the old cluster's key file, which a restore needs, or else a new key."""
    if old is not None and os.path.lexists(old.backup_key_file):
        return read_key_text(old.backup_key_file)
    return generate_key()
