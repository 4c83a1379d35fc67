"""Makes a command that root runs on a service's directory become that service's user.

Rules
-----
1. The command drops root permanently before it opens anything in the directory. So new files and
   processes belong to the service, and a link leads nowhere that the service could not go.
2. The files that the operator has named are first copied into memory, because they may be in /root.
3. If the user cannot read this program or a named directory, the command keeps the right to read,
   but not to write. The processes that it starts do not get that right.
"""

import ctypes
import getpass
import os
import pwd
import stat
import sys
from collections.abc import Iterable
from pathlib import Path, PosixPath
from typing import Final

from cluster.errors import CommandError
from kvnode.config.ownership import Owner, acting_as, acting_as_owner
from kvnode.runtime.memory_files import create_memory_file
from kvnode.runtime.paths import is_dir

#: The files in question are keys and settings.
_FILE_BYTES_MAX: Final = 16 * 1024 * 1024
#: See prctl(2) and capset(2).
_PR_SET_KEEPCAPS: Final = 8
_CAPABILITY_VERSION_3: Final = 0x20080522
_CAP_DAC_READ_SEARCH: Final = 1 << 2


class _CopiedFile(PosixPath):
    """A path that prints as the operator has typed it, but opens a copy in memory."""

    descriptor: int | None = None

    def __fspath__(self) -> str:
        return str(self) if self.descriptor is None else f"/proc/self/fd/{self.descriptor}"


def keep_readable(path: Path, owner: Owner) -> Path:
    """Return a path by which ``owner`` can read a file (rule 2). Raises OSError."""
    if _can_access(owner, path, os.R_OK):
        return path
    with acting_as_owner(path):
        # The command itself reports a path that is missing or unusable.
        if not os.path.exists(path) or is_dir(path):  # noqa: PTH110 (never raises)
            return path
        with path.open("rb") as file:
            content, status = file.read(_FILE_BYTES_MAX + 1), os.fstat(file.fileno())
    if len(content) > _FILE_BYTES_MAX:
        raise CommandError(f"{path} is too large for a key or for settings. Check the path.")
    copy = _CopiedFile(path)
    copy.descriptor = create_memory_file()
    with os.fdopen(copy.descriptor, "wb", closefd=False) as file:
        file.write(content)
    # Commands warn of a key that others can read.
    os.fchmod(copy.descriptor, stat.S_IMODE(status.st_mode) | stat.S_IRUSR)
    os.fchown(copy.descriptor, *owner)
    return copy


def become(owner: Owner, paths: Iterable[Path]) -> None:
    """Apply rules 1 and 3 for a command that reads ``paths``. Raises CommandError."""
    needed = [Path(sys.executable), Path(__file__), Path(os.__file__), *paths]
    keeps_reading = any(_is_closed_to(owner, path.absolute()) for path in needed)
    if not (keeps_reading or _can_access(owner, Path.cwd(), os.X_OK)):
        # No relative path is in use, or the user would need the right to read.
        os.chdir("/")
    # Receipts name the operator.
    os.environ.setdefault("LOGNAME", getpass.getuser())
    try:
        _set_groups_and_home(owner)
        if keeps_reading:
            _set_user_but_keep_reading(owner.uid)
        else:
            os.setresuid(owner.uid, owner.uid, owner.uid)
    except OSError as error:
        raise CommandError(
            f"the cluster's directory belongs to the user {owner.uid}, and root cannot become that "
            f"user here ({error.strerror}). Run the command as that user."
        ) from error


def _set_user_but_keep_reading(uid: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_PR_SET_KEEPCAPS, 1, 0, 0, 0)
    os.setresuid(uid, uid, uid)
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0)
    # The effective, permitted and inheritable sets, for two groups of 32 capabilities.
    sets = (ctypes.c_uint32 * 6)(_CAP_DAC_READ_SEARCH, _CAP_DAC_READ_SEARCH, 0, 0, 0, 0)
    if libc.capset(header, sets):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _set_groups_and_home(owner: Owner) -> None:
    try:
        user = pwd.getpwuid(owner.uid)
    except KeyError:
        os.setgroups([])
    else:
        # The backup's share may be open to a group.
        os.initgroups(user.pw_name, owner.gid)
        os.environ["HOME"] = user.pw_dir
    os.setresgid(owner.gid, owner.gid, owner.gid)


def _is_closed_to(owner: Owner, path: Path) -> bool:
    """Return whether a user cannot read a path, and has not caused that."""
    for place in (*reversed(path.parents), path):
        if not os.path.lexists(place) or place.lstat().st_uid == owner.uid:
            return False
        if not _can_access(owner, place, os.R_OK if place == path else os.X_OK):
            return os.path.exists(place) and place.stat().st_uid != owner.uid  # noqa: PTH110
    return False


def _can_access(owner: Owner, path: Path, mode: int) -> bool:
    with acting_as(owner):
        return os.access(path, mode, effective_ids=True)
