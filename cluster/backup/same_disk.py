"""Keeps a secure host's backup off the file system of its data.

Rules
-----
1. Such a backup is lost together with the data, and it is what a share that is not mounted looks
   like. So a secure host starts none, and takes no run into one.
2. A follower continues one that exists, because a host must start after an upgrade, and after a
   restore from a local copy. ``stele doctor`` then fails.
3. The operator's consent is a file in the target. It thus outlasts the command, holds under every
   supervisor, and is absent from the empty mount point of another target.
"""

from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import Final

from cluster.backup.locations import is_url
from cluster.backup.storage.backends import BackupError, DirectoryStorage
from cluster.directory import ClusterDirectory
from kvnode.runtime.paths import exists

_CONSENT_FILE: Final = ".allow-same-disk"
_SHARE_TIMEOUT_S: Final = 3.0


def describe_shared_disk(location: str, var: ClusterDirectory) -> str:
    """Return the problem if a backup shares a local node's file system without consent, or ""."""
    # Whoever uses the location reports that it cannot be accessed.
    with suppress(OSError):
        if _shares_disk(location, var) and not exists(Path(location, _CONSENT_FILE)):
            return (
                f"the backup {location} is on the same file system as the data, so both would be "
                "lost together. Check that its disk or share is mounted, or use another disk or "
                "s3://BUCKET/PREFIX. To accept that risk, pass --allow-same-disk once"
            )
    return ""


def is_known_to_share_disk(location: str, var: ClusterDirectory) -> bool:
    """Like ``describe_shared_disk``, with a deadline. A share that hangs is another disk."""
    found: list[str] = []
    thread = Thread(target=lambda: found.append(describe_shared_disk(location, var)), daemon=True)
    thread.start()
    thread.join(_SHARE_TIMEOUT_S)
    return any(found)


def require_other_disk(location: str, var: ClusterDirectory) -> None:
    """Apply rule 1, for a cluster that is secure. Raises BackupError."""
    if problem := describe_shared_disk(location, var):
        raise BackupError(f"{problem}.")


def allow_same_disk(location: str, var: ClusterDirectory) -> None:
    """Apply rule 3, unless the target is on another disk. Raises OSError."""
    if _shares_disk(location, var):
        Path(location).mkdir(mode=0o700, parents=True, exist_ok=True)
        DirectoryStorage(Path(location)).write_or_replace_file(_CONSENT_FILE, b"")


def _shares_disk(location: str, var: ClusterDirectory) -> bool:
    if is_url(location) or not (own := var.site.data_directories()):
        return False
    return _device_of(Path(location)) in map(_device_of, own)


def _device_of(path: Path) -> int:
    return next(filter(exists, (path, *path.absolute().parents))).stat().st_dev
