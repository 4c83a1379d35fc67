"""Reads the cluster secret: 32 random bytes with which a node proves that it is a member.

A local cluster keeps the secret in a separate file, and a secure cluster keeps it in each node
file. A file with secrets is rejected if other users can read it, because they may have copied it.
"""

import os
import secrets
import shlex
import stat
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from kvnode.config.ownership import acting_as_owner
from kvnode.errors import ConfigError

SECRET_BYTES: Final = 32
#: The file with a local cluster's secret, beside its cluster file.
LOCAL_SECRET_FILE: Final = "cluster.secret"  # noqa: S105 (a file's name)


def file_permission_problem(path: Path, file_stat: os.stat_result) -> str:
    """Check that other users cannot access a file that contains secrets.

    Returns "" if they cannot. Otherwise returns text for an error message, with the file's mode and
    the fix.

    As an exception, a world-readable file is accepted if it is read-only and belongs to root.
    Kubernetes, Docker and Podman mount secrets that way, and the container cannot change the mode.
    """
    is_read_only = bool(os.statvfs(path).f_flag & os.ST_RDONLY)
    is_mounted = file_stat.st_uid == 0 and (is_read_only or not file_stat.st_mode & 0o222)
    mode = stat.S_IMODE(file_stat.st_mode)
    if not mode & (0o033 if is_mounted else 0o077):
        return ""
    remedy = (
        "mount it with mode 0400" if is_read_only else f"run `chmod 600 {shlex.quote(str(path))}`"
    )
    return f"(mode {mode:04o}); {remedy}"


class ClusterIdentity(msgspec.Struct, frozen=True):
    """A cluster's id and secret, which are random by default.

    Document ids depend on both values. The cluster id is used to derive a document id from an
    idempotency key. The secret is used to map each tenant's ids to separate storage keys.
    """

    cluster_id: str = msgspec.field(default_factory=partial(secrets.token_hex, 16))
    #: 64 hexadecimal digits.
    secret: str = msgspec.field(default_factory=partial(secrets.token_hex, SECRET_BYTES))
    #: After a rotation, the generation and the secret that signs tokens. A cluster that inherited
    #: only ``secret`` would accept the tokens of a stolen node file again.
    generation: int = 0
    signing_secret: str = ""


def read_secret(path: Path) -> bytes:
    """Read the cluster secret from a file.

    Raises ConfigError if the file is unreadable or invalid, or if other users can access it.
    """
    try:
        with acting_as_owner(path), path.open("rb") as file:
            mode_and_fix = file_permission_problem(path, os.fstat(file.fileno()))
            text = file.read()
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot read the cluster secret ({error.strerror}). Restore the file that "
            "the cluster was created with."
        ) from error
    if mode_and_fix:
        raise ConfigError(f"{path}: other users can read the cluster secret {mode_and_fix}.")
    return decode_secret(text.decode("latin-1"), f"{path}: the cluster secret")


def decode_secret(text: str, subject: str) -> bytes:
    """Decode a hexadecimal secret. Raises ConfigError, whose message starts with ``subject``."""
    with suppress(ValueError):
        if len(secret := bytes.fromhex(text)) == SECRET_BYTES:
            return secret
    raise ConfigError(
        f"{subject} must be {2 * SECRET_BYTES} hexadecimal digits; restore the file that the "
        "cluster was created with."
    )
