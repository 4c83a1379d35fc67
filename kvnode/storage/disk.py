"""Monitors a node's disk: its free space, and whether the node's files have been copied.

A full disk is hard to recover from. After a write fails for lack of space, LevelDB must be
reopened, and reopening needs space too (``kvnode.storage.leveldb``). So a node reacts in three
stages:

- While some space still remains, it rejects creates (507).
- If other programs keep filling the disk, it removes the *ballast*, a preallocated reserve file.
  That makes room for the writes that delete documents.
- When that space is gone too, it serves only reads until space is freed.

Rules
-----
1. While less than ``low_bytes`` is free, creates are rejected, and reads and deletes continue.
   Creates resume at 1.25 times that amount, so that the state does not flap.
2. The ballast is released when the free space falls below half of its size.
3. The ballast is allocated again only if the remaining free space would exceed both ``low_bytes``
   and the threshold of rule 2. Otherwise the next check could release it again.
4. While the database is waiting for space, the disk counts as low and the ballast is not allocated.
   This applies even if the file system reports free space, because a disk quota may be exhausted.
"""

import ctypes
import errno
import os
import struct
import tempfile
from pathlib import Path
from typing import Final

from kvnode.errors import CannotStart
from kvnode.runtime.paths import exists, lexists

#: The preallocated reserve file, which is deleted to free space when the disk is nearly full.
BALLAST_FILE_NAME: Final = "ballast"
#: The errors that mean no space: a full disk, an exhausted quota, or a file size limit.
DISK_FULL_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
#: The entries that file systems and NAS devices create by themselves. A directory that contains
#: only these counts as empty. They must not be moved.
SYSTEM_FILE_NAMES: Final = frozenset(
    {
        "lost+found",  # ext4
        *("System Volume Information", "$RECYCLE.BIN"),  # Windows
        *("@eaDir", "#recycle", "#snapshot"),  # Synology
        *("@Recycle", "@Recently-Snapshot"),  # QNAP
        *(".Trashes", ".Spotlight-V100", ".fseventsd"),  # macOS
        ".snapshot",  # NetApp
    }
)
#: The errors from file systems that cannot fsync a directory, such as SMB and VM shared folders.
_FSYNC_UNSUPPORTED_ERRNOS: Final = (errno.EINVAL, errno.ENOTSUP)
_AT_FDCWD: Final = -100
_STATX_BTIME: Final = 0x800
#: The needed fields of ``struct statx``: mask, inode number, and birth time (s and ns).
_STATX_FIELDS: Final = struct.Struct("=I28xQ40xqI")
_STATX_STRUCT_BYTES: Final = 256


class DiskGuard:
    """Watches the file system of a node's directory.

    The node calls ``refresh_free_space`` once a second.
    """

    def __init__(self, directory: Path, *, ballast_bytes: int, low_bytes: int) -> None:
        self._directory = directory
        self._ballast_path = directory / BALLAST_FILE_NAME
        self._ballast_bytes = ballast_bytes
        self._min_free_bytes = low_bytes
        self.free_bytes = 0
        #: Whether free space is so low that creates are rejected (rule 1).
        self.is_low_on_space = False
        #: Whether the database is waiting for free space (rule 4).
        self.is_out_of_space = False

    def refresh_free_space(self) -> None:
        """Measure the free space, and update ``is_low_on_space``.

        Also creates or deletes the reserve file (ballast). Raises CannotStart on an I/O error.
        """
        try:
            self.free_bytes = self._measure_free_bytes()
            has_ballast = exists(self._ballast_path)
            # The setting may have been raised since the file was allocated.
            is_complete = has_ballast and self._ballast_path.stat().st_size >= self._ballast_bytes
            spare_bytes = 0 if self.is_out_of_space else self.free_bytes - self._ballast_bytes
            if has_ballast and self.free_bytes < self._ballast_bytes // 2:
                self._ballast_path.unlink()
                self.free_bytes = self._measure_free_bytes()
            elif not is_complete and spare_bytes > max(
                self._min_free_bytes, self._ballast_bytes // 2
            ):
                self._allocate_ballast()
                self.free_bytes = self._measure_free_bytes()
        except OSError as error:
            msg = f"cannot check the free space for {self._directory}: {error}"
            raise CannotStart(msg) from error
        enough_bytes = self._min_free_bytes + (
            self._min_free_bytes // 4 if self.is_low_on_space else 0
        )
        self.is_low_on_space = self.is_out_of_space or self.free_bytes < enough_bytes

    def database_file_identity(self) -> bytes:
        """Return an identifier that changes if the database's files are copied or restored.

        Raises CannotStart on an I/O error.
        """
        try:
            # Some tools restore only files whose size or mtime differs from the backup. ``LOCK`` is
            # always empty, so each start updates its mtime.
            os.utime(self._directory / "LOCK")
            return lock_file_inode_and_birth_time(self._directory)
        except OSError as error:
            msg = f"cannot check whether {self._directory} was copied or restored: {error}"
            raise CannotStart(msg) from error

    def release_ballast(self) -> None:
        """Delete the reserve file (ballast) to free space after a failed write. Raises OSError."""
        self._ballast_path.unlink(missing_ok=True)

    def _measure_free_bytes(self) -> int:
        stats = os.statvfs(self._directory)
        return stats.f_bavail * stats.f_frsize

    def _allocate_ballast(self) -> None:
        if self._ballast_bytes == 0:
            return
        descriptor = os.open(self._ballast_path, os.O_CREAT | os.O_WRONLY, 0o600)
        try:
            os.posix_fallocate(descriptor, 0, self._ballast_bytes)
            os.fsync(descriptor)
        except OSError as error:
            if error.errno not in DISK_FULL_ERRNOS:
                raise
            # Another program took the space first. A later check tries again.
            self._ballast_path.unlink()
        finally:
            os.close(descriptor)


def has_free_space(directory: Path, size_bytes: int) -> bool:
    """Return whether this process can write a file of that size now. Raises OSError."""
    stats = os.statvfs(directory)
    # Root may use the reserved blocks too.
    if (stats.f_bavail if os.geteuid() else stats.f_bfree) * stats.f_frsize < size_bytes:
        return False
    # Quotas and file size limits are revealed only by trying.
    try:
        with tempfile.TemporaryFile(dir=directory) as probe:
            os.posix_fallocate(probe.fileno(), 0, size_bytes)
    except OSError as error:
        if error.errno not in DISK_FULL_ERRNOS:
            raise
        return False
    return True


def lock_file_inode_and_birth_time(directory: Path) -> bytes:
    """Return an identifier that changes when a database's files are copied. Raises OSError.

    It consists of the inode number and the birth time of the ``LOCK`` file, which LevelDB creates
    once and never replaces. A file that is restored from a backup may reuse its inode number, but
    always gets a new birth time. Restoring a whole disk from a snapshot cannot be detected.

    The result is empty if the file system has no birth times, or if a sandbox forbids the system
    call, as older versions of Docker do.

    Source: statx(2). Python has no wrapper for it before 3.15.
    """
    statx = getattr(ctypes.CDLL(None, use_errno=True), "statx", None)
    buffer, path = ctypes.create_string_buffer(_STATX_STRUCT_BYTES), directory / "LOCK"
    if statx is None:
        return b""
    if statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, buffer):
        number = ctypes.get_errno()
        if number in (errno.EPERM, errno.ENOSYS):
            return b""
        raise OSError(number, os.strerror(number), str(path))
    mask, inode, born_s, born_ns = _STATX_FIELDS.unpack_from(buffer.raw)
    return struct.pack(">QqI", inode, born_s, born_ns) if mask & _STATX_BTIME else b""


def sync_directory(directory: Path) -> None:
    """Fsync a directory, so that newly created or renamed entries are durable.

    This does nothing on network file systems that do not support it.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _FSYNC_UNSUPPORTED_ERRNOS:
            raise
    finally:
        os.close(descriptor)


def write_synced(path: Path, content: str | bytes, *, private: bool = False) -> None:
    """Write a file and fsync it.

    Args:
        private: Make it readable only by its owner. The file must not exist yet, because an
            existing file would keep its mode.
    """
    flag, mode = (os.O_EXCL, 0o600) if private else (os.O_TRUNC, 0o666)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | flag, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content.encode() if isinstance(content, str) else content)
        file.flush()
        os.fsync(file.fileno())


def _keep_owner(old: Path, new: Path) -> None:
    """Give a file that root has written to its predecessor's user, who could not read it."""
    if (found := old.lstat()).st_uid and not new.lstat().st_uid:
        os.chown(new, found.st_uid, found.st_gid, follow_symlinks=False)


def replace_file(path: Path, content: str | bytes, *, private: bool = False) -> None:
    """Atomically and durably create or replace a file."""
    temporary = path.with_name(f"{path.name}.new")
    temporary.unlink(missing_ok=True)
    try:
        write_synced(temporary, content, private=private)
        if os.geteuid() == 0 and lexists(path):
            _keep_owner(path, temporary)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    sync_directory(path.parent)
