"""The *recovery key*: ``backup.key`` with the cluster secret, the one file that a restore needs.

Rules
-----
1. The secret is in a comment, so the program age and earlier releases read the file as a key file.
   It never enters a backup, the admin API or ``backup.key``.
2. An update removes no private key and no secret, because the file may be their only copy. A
   directory that has held several clusters thus has one recovery key for all their backups.
3. A recovered cluster gets a new CA and a new signing secret. So ``stele rotate`` never outdates
   the file, and no earlier token works before the restore has copied the revocations.
"""

import re
from pathlib import Path
from secrets import token_hex
from typing import Final

from cluster.directory import ClusterDirectory
from cluster.errors import UsageError
from cluster.keys.key_file import (
    NO_KEYS,
    BackupKeys,
    merge_keys,
    parse_keys,
    read_keys,
    write_key_file,
)
from kvnode.config.secret import SECRET_BYTES, ClusterIdentity
from kvnode.runtime.paths import lexists
from kvnode.topology.ids import fingerprint_secret

_HEADING: Final = "# This is a Stele recovery key. Keep it offline, and apart from backups.\n"
#: A damaged secret matches too, so that it is reported, and never copied into ``backup.key``.
_SECRET_LINE: Final = re.compile(
    r"^#+ *cluster secret *:? *(.*[0-9a-f]{16}.*)\n", re.MULTILINE | re.IGNORECASE
)


def is_recovery_key(keys: BackupKeys) -> bool:
    return _SECRET_LINE.search(keys.text) is not None


def without_secrets(key_text: str) -> str:
    """Return the text of the ``backup.key`` that a recovery key contains."""
    return _SECRET_LINE.sub("", key_text).replace(_HEADING, "")


def format_recovery_key(keys: BackupKeys, secret: str, earlier: BackupKeys = NO_KEYS) -> str:
    """Return the text of a recovery key that also has everything of an ``earlier`` one (rule 2)."""
    secrets = dict.fromkeys([secret, *_SECRET_LINE.findall(earlier.text)])
    lines = "".join(f"# cluster secret: {known}\n" for known in secrets)
    return _HEADING + lines + without_secrets(merge_keys(keys, earlier))


def write_recovery_key(path: Path, keys: BackupKeys, secret: str) -> None:
    """Create or update a recovery key. Raises UsageError."""
    earlier = read_keys(path) if lexists(path) else NO_KEYS
    if earlier and not is_recovery_key(earlier):
        raise UsageError(f"{path} exists, and is not a recovery key. Choose another name.")
    if (text := format_recovery_key(keys, secret, earlier)) != earlier.text:
        write_key_file(path, text)


def install_keys(var: ClusterDirectory, key_text: str, secret: str) -> None:
    """Write a new cluster's ``backup.key`` and recovery key. Raises UsageError.

    Args:
        key_text: The text of a key file. It may be empty if the directory has a ``backup.key``.
    """
    path = var.backup_key_file
    given = parse_keys(key_text, str(path)) if key_text else NO_KEYS
    present = read_keys(path) if lexists(path) else NO_KEYS
    # A file that has all the keys is at least as recent, so its order and recipients stay.
    if merge_keys(present, given) != present.text:
        write_key_file(path, without_secrets(merge_keys(given, present)))
    write_recovery_key(var.recovery_key_file, read_keys(path), secret)


def recover_identity(
    keys: BackupKeys, cluster_id: str, secret_id: str, rotations: int
) -> ClusterIdentity | None:
    """Return the identity for a backup with these fields, or None if its secret is missing."""
    for text in _SECRET_LINE.findall(keys.text):
        secret = "".join(text.lower().split())
        is_valid = re.fullmatch(f"[0-9a-f]{{{2 * SECRET_BYTES}}}", secret)
        if is_valid and fingerprint_secret(bytes.fromhex(secret)) == secret_id:
            return ClusterIdentity(cluster_id, secret, rotations + 1, token_hex(SECRET_BYTES))
    return None


def advise_saving(path: Path) -> str:
    return (
        f"Save {path} offline, apart from this machine and from the backup. That recovery key and "
        "a backup restore the cluster."
    )
