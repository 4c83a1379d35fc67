"""Chooses the storage backend for a backup's location: a path or ``s3://BUCKET/PREFIX``."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from cluster.backup.keys.key_file import NO_KEYS, BackupKeys
from cluster.backup.storage.backends import BackupError, DirectoryStorage, Storage
from cluster.directory import ClusterDirectory
from kvnode.runtime.paths import exists

#: Where a backup is: a storage backend, a directory, or a string with a path or an S3 URL.
Location = Storage | Path | str

_URL_PATTERN: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://([^/]*)/?(.*)", re.DOTALL)
#: The start of ``s3:backups``, ``s3:/backups`` and ``host:path``, as other tools name a remote.
_REMOTE_LOOKING_PATTERN: Final = re.compile(r"[\w.@-]+:")
_S3_PACKAGES: Final = ("boto3", "botocore", "s3transfer")


def is_url(location: str) -> bool:
    return _URL_PATTERN.fullmatch(location) is not None


def describe_remote_looking(location: str) -> str:
    """Return a warning if a location that looks remote is a local directory, or else ""."""
    if is_url(location) or not _REMOTE_LOOKING_PATTERN.match(location):
        return ""
    return (
        f"{location} is a directory on this machine. For a bucket, pass s3://BUCKET/PREFIX; for "
        f"the directory, ./{location} avoids this warning"
    )


def describe_shared_disk(location: str, var: ClusterDirectory) -> str:
    """Return a warning if a backup is on the file system of a local node's data, or else ""."""
    # Whoever uses the location reports that it cannot be accessed.
    with suppress(OSError):
        if is_url(location) or var.is_remote:
            return ""
        own = [*map(var.node_directory, var.node_names())] or [var.root]
        if _device_of(Path(location)) in map(_device_of, own):
            return (
                f"the backup {location} is on the same file system as the data, so both would be "
                "lost together. Use another disk, a share or s3://BUCKET/PREFIX"
            )
    return ""


def _device_of(path: Path) -> int:
    return next(filter(exists, (path, *path.absolute().parents))).stat().st_dev


def parse_s3_url(location: str) -> tuple[str, str]:
    """Return the bucket and the prefix. Raises BackupError."""
    url = _URL_PATTERN.fullmatch(location)
    if url is None or url[1].lower() != "s3" or not url[2]:
        raise BackupError(
            f"{location} is not a supported location; use a directory or s3://BUCKET/PREFIX."
        )
    return url[2], url[3]


def storage_at(location: Location, keys: BackupKeys = NO_KEYS) -> Storage:
    """Return the storage backend for a path or S3 URL, without any IO. Raises BackupError.

    A location that is a storage backend already keeps its own keys.
    """
    if isinstance(location, Storage):
        return location
    if not is_url(str(location)):
        return DirectoryStorage(Path(location), keys)
    bucket, prefix = parse_s3_url(str(location))
    try:
        from cluster.backup.storage.s3 import S3  # noqa: PLC0415 (an optional extra, and slow to import)
    except ModuleNotFoundError as error:
        if error.name not in _S3_PACKAGES:
            raise
        raise BackupError(
            f"{location} needs S3 support (the s3 extra), which is not installed. Run `pip "
            "install '.[s3]'` in a checkout of Stele, or `pip install 'WHEEL[s3]'`."
        ) from error
    return S3(bucket, prefix, keys)
