"""Reads and replaces the files from which applications take their tokens.

Rules
-----
1. A file is replaced atomically, and keeps its owner, group, mode and access control list. So an
   application can read a complete token at any time.
2. Root runs the renewal, but the application may own the file and its directory. So only links of
   root or of the caller are followed, and a node verifies the old token (``kvnode.admin.access``).
"""

import errno
import os
import stat
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from cluster.errors import UsageError
from kvnode.runtime.paths import is_dir
from kvnode.security.tokens import (
    ISSUER_CLOCK_SKEW_MAX_S,
    TOKEN_LENGTH_MAX,
    read_unverified_times_s,
)
from kvnode.storage.disk import sync_directory

_NEW_FILE_MODE: Final = 0o640
_ACL_ATTRIBUTE: Final = "system.posix_acl_access"
#: A token is due after this share of its lifetime, which leaves time to repair a failing timer.
_DUE_AFTER_SHARE: Final = 1 / 3
_LINKS_MAX: Final = 8


def find_files(paths: Iterable[Path]) -> list[Path]:
    """Replace each directory with its entries, except hidden ones. Raises OSError."""
    files: list[Path] = []
    for path in paths:
        if is_dir(path) and _link_owner(path) in (None, 0, os.geteuid()):
            files += sorted(entry for entry in path.iterdir() if not entry.name.startswith("."))
        else:
            files.append(path)
    return files


def read_token(path: Path) -> str:
    """Return the token in a file, without verifying it. Raises OSError or UsageError."""
    descriptor = os.open(_follow_own_links(path), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
        content = os.read(descriptor, TOKEN_LENGTH_MAX) if is_file else b""
    finally:
        os.close(descriptor)
    token = content.decode(errors="replace").strip()
    if read_unverified_times_s(token) is None:
        raise UsageError("it must be a file with one token and nothing else")
    return token


def is_due(token: str, now_s: float) -> bool:
    """Return whether a token has used up a share of its lifetime, or is from the future."""
    times_s = read_unverified_times_s(token)
    assert times_s is not None
    issued_s, expires_s = times_s
    due_s = issued_s + (expires_s - issued_s) * _DUE_AFTER_SHARE
    return not issued_s - ISSUER_CLOCK_SKEW_MAX_S <= now_s < due_s


def write_token(path: Path, token: str) -> None:
    """Create or replace a token's file (rule 1). Raises OSError or UsageError."""
    path = _follow_own_links(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor, draft = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with os.fdopen(descriptor, "w", encoding="ascii") as file:
            file.write(f"{token}\n")
            file.flush()
            _copy_permissions(path, descriptor)
            os.fsync(descriptor)
        Path(draft).replace(path)
    finally:
        Path(draft).unlink(missing_ok=True)
    sync_directory(path.parent)


def _copy_permissions(path: Path, descriptor: int) -> None:
    try:
        old = path.lstat()
    except FileNotFoundError:
        os.fchmod(descriptor, _NEW_FILE_MODE)
        return
    if not stat.S_ISREG(old.st_mode):
        raise UsageError(f"{path} is not a regular file. Choose another path for the token.")
    os.fchown(descriptor, old.st_uid, old.st_gid)
    os.fchmod(descriptor, stat.S_IMODE(old.st_mode))
    try:
        acl = os.getxattr(path, _ACL_ATTRIBUTE, follow_symlinks=False)
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOTSUP):
            raise
    else:
        os.setxattr(descriptor, _ACL_ATTRIBUTE, acl)


def _link_owner(path: Path) -> int | None:
    """Return the user who owns a symbolic link, or None if the path is not a link."""
    try:
        found = path.lstat()
    except FileNotFoundError:
        return None
    return found.st_uid if stat.S_ISLNK(found.st_mode) else None


def _follow_own_links(path: Path) -> Path:
    for _ in range(_LINKS_MAX):
        if (owner := _link_owner(path)) is None:
            break
        if owner not in (0, os.geteuid()):
            raise UsageError(f"{path} is another user's link. Pass the path of the file itself.")
        path = path.parent / path.readlink()
    return path
