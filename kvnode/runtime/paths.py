"""Tests for files that raise OSError unless the file is certainly absent.

``Path.exists``, ``is_file`` and ``is_dir`` return False for every error. A failing disk or share
would then look like a missing database, key or backup.
"""

import errno
import stat
from pathlib import Path
from typing import Final

_ABSENT_ERRNOS: Final = (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG)


def exists(path: Path) -> bool:
    """Return whether a path, or the target of a link, exists."""
    return _mode_of(path) is not None


def is_file(path: Path) -> bool:
    """Return whether a path leads to a regular file."""
    return stat.S_ISREG(_mode_of(path) or 0)


def is_dir(path: Path) -> bool:
    """Return whether a path leads to a directory."""
    return stat.S_ISDIR(_mode_of(path) or 0)


def _mode_of(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno in _ABSENT_ERRNOS:
            return None
        raise
