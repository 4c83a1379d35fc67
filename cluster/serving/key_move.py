"""Moves the keys of an installed host off its data disk, and leaves links in their place.

The service does this before its node starts, so root never opens the files. The links keep all
paths valid, also for the previous release.

Rules
-----
1. A key is deleted only once an equal copy is durable in the keys' directory, and was read back.
2. Nothing there is overwritten. A different file of the same name, as after a restore with a new
   CA, is renamed to NAME.earlier-N.
3. The link and the original change places in one step, so each path leads to its key at all times.
   A file system that cannot do that needs two steps, and the next start undoes a lone first one.
4. Rule 1 is checked again after that step. A command may have changed the original since it was
   copied, or the start that exchanged it may have been interrupted.
5. An original is overwritten before it is deleted, because its blocks would keep the key.
"""

import ctypes
import errno
import os
import stat
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from cluster.directory import KEY_FILE_NAMES, ClusterDirectory
from cluster.errors import UsageError
from kvnode.config.commands import LOCAL_CREDENTIALS_DIRECTORY
from kvnode.runtime.paths import exists, is_symlink, lexists
from kvnode.storage.disk import sync_directory, write_synced

#: See renameat2(2).
_AT_FDCWD: Final = -100
_RENAME_EXCHANGE: Final = 2


class _File(NamedTuple):
    content: bytes
    mode: int


#: A file, a link's target or a directory.
type _Tree = _File | Path | dict[str, _Tree]


def list_unmoved(var: ClusterDirectory) -> list[Path]:
    """Return the keys that are still in a directory. Raises OSError."""
    originals = [_original_of(var, name) for name in KEY_FILE_NAMES]
    places = (
        *(var.root / name for name in KEY_FILE_NAMES),
        *originals,
        *map(_destroyed_name, originals),
    )
    return [place for place in places if lexists(place) and not is_symlink(place)]


def undo_half_exchanges(var: ClusterDirectory) -> None:
    """Apply rule 3 before anything takes a key for missing, and creates another. Raises OSError."""
    for name in KEY_FILE_NAMES:
        path, original = var.root / name, _original_of(var, name)
        if lexists(original) and not (is_symlink(original) or lexists(path)):
            original.rename(path)


def require_linked_keys(var: ClusterDirectory) -> None:
    """Raise UsageError if the data is here, but a key without which it is unreadable is not."""
    for link in (var.secret_file, var.root / LOCAL_CREDENTIALS_DIRECTORY):
        if is_symlink(link) and not exists(link):
            raise UsageError(
                f"{link.readlink()} is missing, so the data in {var.root} cannot be read. Copy "
                f"{link.readlink().parent} from the data's host. If that is lost, empty "
                f"{var.root}, and restore the backup."
            )


def move_keys(var: ClusterDirectory, keys: Path) -> None:
    """Move a directory's keys into ``keys``, or finish doing so. Raises OSError."""
    for name in KEY_FILE_NAMES:
        path, original, target = var.root / name, _original_of(var, name), keys / name
        _retire(original, target)
        if lexists(path) and not is_symlink(path):
            _install(_read(path), target)
            original.symlink_to(target)
            _exchange(path, original)
            for directory in (path.parent, original.parent):
                sync_directory(directory)
            _retire(original, target)


def _original_of(var: ClusterDirectory, name: str) -> Path:
    return var.root / "run" / f"moving-{name}"


def _install(tree: _Tree, target: Path) -> None:
    """Apply rule 2."""
    if lexists(target) and _read(target) != tree:
        target.rename(_unused_name(target))
    if not lexists(target):
        _store(tree, target)
    # An interrupted start may have renamed its copy, without making that durable.
    sync_directory(target.parent)


def _retire(original: Path, target: Path) -> None:
    """Apply rules 1, 4 and 5."""
    if is_symlink(original):
        # The exchange has not happened.
        original.unlink()
    elif lexists(original):
        if _read(original) != (_read(target) if lexists(target) else None):
            _store(_read(original), _unused_name(target))
        # Under another name, a half-destroyed original cannot pass for a key.
        original.rename(_destroyed_name(original))
        sync_directory(original.parent)
    _destroy(_destroyed_name(original))


def _destroyed_name(original: Path) -> Path:
    return original.with_name(f"{original.name}.copied")


def _unused_name(target: Path) -> Path:
    paths = (target.with_name(f"{target.name}.earlier-{number}") for number in count(1))
    return next(path for path in paths if not lexists(path))


def _read(path: Path) -> _Tree:
    mode = path.lstat().st_mode
    if stat.S_ISLNK(mode):
        return path.resolve()
    if stat.S_ISDIR(mode):
        return {entry.name: _read(entry) for entry in path.iterdir()}
    if not stat.S_ISREG(mode):
        raise OSError(errno.EINVAL, "not a regular file", str(path))
    content = path.read_bytes()
    if path.suffix == ".stele" and b'"../' in content:
        raise OSError(
            errno.EINVAL, "a path in it starts with ../, so make that absolute", str(path)
        )
    return _File(content, stat.S_IMODE(mode))


def _store(tree: _Tree, target: Path) -> None:
    """Create a copy atomically and durably, and check it."""
    draft = target.with_name(f".{target.name}.new")
    _destroy(draft)
    _write(tree, draft)
    if _read(draft) != tree:
        raise OSError(errno.EIO, "the copy differs from its original", str(draft))
    draft.rename(target)
    sync_directory(target.parent)


def _write(tree: _Tree, path: Path) -> None:
    if isinstance(tree, Path):
        path.symlink_to(tree)
    elif isinstance(tree, _File):
        write_synced(path, tree.content, private=True)
        path.chmod(tree.mode)
    else:
        path.mkdir(0o700)
        for name, entry in tree.items():
            _write(entry, path / name)
        sync_directory(path)


def _exchange(path: Path, link: Path) -> None:
    try:
        _exchange_atomically(path, link)
    except OSError as error:
        # NFS and ZFS before 2.2 lack the flag.
        if error.errno not in (errno.EINVAL, errno.ENOSYS):
            raise
        target = link.readlink()
        link.unlink()
        path.rename(link)
        try:
            path.symlink_to(target)
        except OSError:
            link.rename(path)
            raise


def _exchange_atomically(first: Path, second: Path) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(_AT_FDCWD, bytes(first), _AT_FDCWD, bytes(second), _RENAME_EXCHANGE):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(first))


def _destroy(path: Path) -> None:
    if not lexists(path):
        return
    status = path.lstat()
    if stat.S_ISDIR(status.st_mode):
        for entry in path.iterdir():
            _destroy(entry)
        path.rmdir()
        return
    # Another hard link is somebody's copy.
    if stat.S_ISREG(status.st_mode) and status.st_nlink == 1:
        path.chmod(0o600)
        with path.open("r+b", buffering=0) as file:
            file.write(bytes(status.st_size))
            os.fsync(file.fileno())
    path.unlink()
