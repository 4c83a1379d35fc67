"""Chooses the storage backend for a backup's location: a path or ``s3://BUCKET/PREFIX``."""

import os
import re
from pathlib import Path
from typing import Final

from cluster.backup.storage.backends import BackupError, DirectoryStorage, Storage
from cluster.errors import UsageError
from cluster.keys.key_file import NO_KEYS, BackupKeys

#: Where a backup is: a storage backend, a directory, or a string with a path or an S3 URL.
Location = Storage | Path | str

_URL_PATTERN: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://([^/]*)/?(.*)", re.DOTALL)
#: The start of ``s3:backups``, ``s3:/backups`` and ``host:path``, as other tools name a remote.
_REMOTE_LOOKING_PATTERN: Final = re.compile(r"[\w.@-]+:")
_S3_PACKAGES: Final = ("boto3", "botocore", "s3transfer")


def is_url(location: str) -> bool:
    return _URL_PATTERN.fullmatch(location) is not None


def reject_remote_looking(location: str) -> None:
    """Raise BackupError for a directory that its operator probably takes for another machine."""
    if not is_url(location) and _REMOTE_LOOKING_PATTERN.match(location):
        raise BackupError(
            f"{location} would be a directory on this machine. For a bucket, pass "
            f"s3://BUCKET/PREFIX; for the directory, pass ./{location}."
        )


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


def parse_target(target: str, directory: Path) -> str:
    """Return a URL or an absolute path, without accessing it. Raises CommandError."""
    if is_url(target):
        parse_s3_url(target)
        return target
    if target in ("", "-"):
        raise UsageError(f"--backup cannot be {target!r}. Pass a directory or s3://BUCKET/PREFIX.")
    # Resolving links would hang if a share is down.
    own, other = (Path(os.path.abspath(path)) for path in (directory, target))  # noqa: PTH100
    if other.is_relative_to(own) or own.is_relative_to(other):
        raise UsageError(
            f"the backup {target} and {directory} overlap, so they would be lost together. Pass a "
            "directory on another disk to --backup, or s3://BUCKET/PREFIX."
        )
    reject_remote_looking(target)
    return str(Path(target).absolute())
