"""The disk under a node's directory: its free space, and whether the files there are a copy.

After a write that found no space, LevelDB must be opened again, which takes space for the content
of its logs (``kvnode.storage.leveldb``). So creates are refused (507) while there is still space.
If other programs fill the disk nevertheless, the ballast is released and deletes can still be
written. When that space is used up too, the node only serves reads until there is space again.

Rules
-----
1. While less than ``low_bytes`` are free, creates are refused. Reads and deletes go on. Creates are
   accepted again with a quarter more free space than that, so that the state does not flap.
2. When less than half the size of the ballast is free, the ballast is released.
3. The ballast is allocated again only if that leaves more than ``low_bytes`` free, and enough for
   rule 2 not to release it at the next check.
4. While the database can't be written the disk counts as low, however much space the file system
   reports (a quota may be used up), and the ballast is not allocated.
"""

import ctypes
import errno
import os
import struct
import tempfile
from pathlib import Path
from typing import Final

from kvnode.errors import CannotStart

BALLAST_NAME: Final = "ballast"
#: The errors of a write that finds no space: the disk is full, a quota is used up, or the process
#: may not make a file of that size.
FULL: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
#: What file systems and the devices that serve them put into a directory by themselves. A new disk
#: or share has some of it, and is empty all the same. Nobody but their makers may move it.
FILESYSTEM_ENTRIES: Final = frozenset(
    {
        "lost+found",  # ext4
        *("System Volume Information", "$RECYCLE.BIN"),  # Windows
        *("@eaDir", "#recycle", "#snapshot"),  # Synology
        *("@Recycle", "@Recently-Snapshot"),  # QNAP
        *(".Trashes", ".Spotlight-V100", ".fseventsd"),  # macOS
        ".snapshot",  # NetApp
    }
)
#: What shares answer that can't sync a directory, such as SMB and those of virtual machines.
_NO_SYNC: Final = (errno.EINVAL, errno.ENOTSUP)
_AT_FDCWD: Final = -100
_STATX_BTIME: Final = 0x800
#: Of ``struct statx``: its mask, the inode number, and the birth time in seconds and nanoseconds.
_STATX: Final = struct.Struct("=I28xQ40xqI")
_STATX_BYTES: Final = 256


class DiskGuard:
    """Watches the file system of a node's directory. The node calls ``check`` once a second."""

    def __init__(self, directory: Path, *, ballast_bytes: int, low_bytes: int) -> None:
        self._directory = directory
        self._ballast = directory / BALLAST_NAME
        self._ballast_bytes = ballast_bytes
        self._low_bytes = low_bytes
        self.free_bytes = 0
        self.low = False
        #: Whether the database waits for free space (rule 4).
        self.exhausted = False

    def check(self) -> None:
        """Measure free space, and apply the rules. Raises CannotStart if that can't be done."""
        try:
            self.free_bytes = self._measure()
            held = self._ballast.exists()
            spare_bytes = 0 if self.exhausted else self.free_bytes - self._ballast_bytes
            if held and self.free_bytes < self._ballast_bytes // 2:
                self._ballast.unlink()
                self.free_bytes = self._measure()
            elif not held and spare_bytes > max(self._low_bytes, self._ballast_bytes // 2):
                self._allocate()
                self.free_bytes = self._measure()
        except OSError as error:
            msg = f"cannot check the free space for {self._directory}: {error}"
            raise CannotStart(msg) from error
        enough_bytes = self._low_bytes + (self._low_bytes // 4 if self.low else 0)
        self.low = self.exhausted or self.free_bytes < enough_bytes

    def place(self) -> bytes:
        """Return what identifies the node's files (``kvnode.ports.Disk``). Raises CannotStart."""
        try:
            # Some tools restore only files whose size or time differs from that in the backup.
            # ``LOCK`` is always empty, so each start gives it a new time.
            os.utime(self._directory / "LOCK")
            return place_of(self._directory)
        except OSError as error:
            msg = f"cannot tell whether the files of {self._directory} are a copy: {error}"
            raise CannotStart(msg) from error

    def release(self) -> None:
        """Delete the ballast, because a write has found no space. Raises OSError."""
        self._ballast.unlink(missing_ok=True)

    def _measure(self) -> int:
        found = os.statvfs(self._directory)
        return found.f_bavail * found.f_frsize

    def _allocate(self) -> None:
        if self._ballast_bytes == 0:
            return
        descriptor = os.open(self._ballast, os.O_CREAT | os.O_WRONLY, 0o600)
        try:
            os.posix_fallocate(descriptor, 0, self._ballast_bytes)
            os.fsync(descriptor)
        except OSError as error:
            if error.errno not in FULL:
                raise
            # Other programs took the space first. The ballast is allocated when there is some
            # again.
            self._ballast.unlink()
        finally:
            os.close(descriptor)


def has_free_space(directory: Path, size_bytes: int) -> bool:
    """Return whether this process can write a file of that size now. Raises OSError."""
    found = os.statvfs(directory)
    # Root may use the reserved blocks too.
    if (found.f_bavail if os.geteuid() else found.f_bfree) * found.f_frsize < size_bytes:
        return False
    # Quotas and limits show only in an attempt.
    try:
        with tempfile.TemporaryFile(dir=directory) as probe:
            os.posix_fallocate(probe.fileno(), 0, size_bytes)
    except OSError as error:
        if error.errno not in FULL:
            raise
        return False
    return True


def place_of(directory: Path) -> bytes:
    """Return bytes that stay the same until the files of a database are copied. Raises OSError.

    A file that is restored from a backup gets a new birth time, whatever tool restores it. Its
    inode number may be the same as before. LevelDB creates ``LOCK`` once and never replaces it. A
    disk that is restored as a whole, from a snapshot, can't be recognised.

    The bytes are empty if the file system has no birth times, or a sandbox that does not know the
    call forbids it, as older versions of Docker do.

    Source: statx(2). Python has no call for it before 3.15.
    """
    statx = getattr(ctypes.CDLL(None, use_errno=True), "statx", None)
    found, path = ctypes.create_string_buffer(_STATX_BYTES), directory / "LOCK"
    if statx is None:
        return b""
    if statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, found):
        number = ctypes.get_errno()
        if number in (errno.EPERM, errno.ENOSYS):
            return b""
        raise OSError(number, os.strerror(number), str(path))
    mask, inode, born_s, born_ns = _STATX.unpack_from(found.raw)
    return struct.pack(">QqI", inode, born_s, born_ns) if mask & _STATX_BTIME else b""


def sync_directory(directory: Path) -> None:
    """Make the names in a directory durable, after files were made or renamed there.

    Some shares can't do that. There, it is up to them when names are durable.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _NO_SYNC:
            raise
    finally:
        os.close(descriptor)


def write_synced(path: Path, content: str | bytes, *, private: bool = False) -> None:
    """Write a file, and return when its content is on the disk.

    Args:
        private: Only the owner may read it. It must not exist yet, for an old one keeps its mode.
    """
    only_new, mode = (os.O_EXCL, 0o600) if private else (os.O_TRUNC, 0o666)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | only_new, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content.encode() if isinstance(content, str) else content)
        file.flush()
        os.fsync(file.fileno())


def replace_file(path: Path, content: str | bytes, *, private: bool = False) -> None:
    """Write a file whole or not at all, in place of the one that is there."""
    draft = path.with_name(f"{path.name}.new")
    draft.unlink(missing_ok=True)
    try:
        write_synced(draft, content, private=private)
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)
    sync_directory(path.parent)
