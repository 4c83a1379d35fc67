"""Tests for files that raise OSError unless the file is certainly absent.

Their namesakes in ``pathlib`` and ``os.path`` return False for every error, and ``glob`` returns
too few files. A failing disk or share would then look like a missing database, key or backup.
"""

import errno
import stat
from fnmatch import fnmatchcase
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


def lexists(path: Path) -> bool:
    """Return whether a path exists, even as a link without a target."""
    return _mode_of(path, follow_symlinks=False) is not None


def is_symlink(path: Path) -> bool:
    """Return whether a path is a symbolic link."""
    return stat.S_ISLNK(_mode_of(path, follow_symlinks=False) or 0)


def is_mount(path: Path) -> bool:
    """Return whether a path is the root of another file system than its parent."""
    if not stat.S_ISDIR(_mode_of(path, follow_symlinks=False) or 0):
        return False
    own, parent = path.stat(), (path / "..").stat()
    return own.st_dev != parent.st_dev or own.st_ino == parent.st_ino


def files_like(directory: Path, *patterns: str) -> list[Path]:
    """Return a directory's entries that match a pattern, sorted; none if it does not exist."""
    try:
        paths = sorted(directory.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []
    return [path for path in paths if any(fnmatchcase(path.name, one) for one in patterns)]


def _mode_of(path: Path, *, follow_symlinks: bool = True) -> int | None:
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except OSError as error:
        if error.errno in _ABSENT_ERRNOS:
            return None
        raise
