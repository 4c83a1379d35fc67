"""Chooses the storage backend for a backup's location: a path or ``s3://BUCKET/PREFIX``."""

import re
from pathlib import Path
from typing import Final

from cluster.backup.keys.key_file import NO_KEYS, BackupKeys
from cluster.backup.storage.backends import BackupError, DirectoryStorage, Storage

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
