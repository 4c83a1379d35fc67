"""``LineAppender`` appends complete lines to a file or to standard output, and never waits.

Rules
-----
1. A line that cannot be written at once is dropped. The caller learns how many lines were written.
2. Several processes may append to one file or pipe. Each write holds only complete lines, and is
   small enough to be atomic on a pipe.
3. A full disk may accept only the start of a line. That fragment is overwritten with spaces, which
   JSON ignores. Truncating the file instead could remove a line that another process has added.
4. The flags of standard output are shared with other processes, so O_NONBLOCK is never set on it.
5. A file is opened for appending, so it can be copied and truncated at any time. If it is renamed
   or deleted, ``follow_rotation`` opens its path again.
6. A file that replaces a rotated one gets its permissions, so a log shipper can still read it.
"""

import errno
import os
import select
import socket
import stat
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

STDOUT: Final = 1
STDERR: Final = 2
_ACL_ATTRIBUTE: Final = "system.posix_acl_access"
_NEW_FILE_MODE: Final = 0o600
#: PIPE_BUF of Linux, up to which a write to a pipe is atomic.
_ATOMIC_WRITE_BYTES_MAX: Final = 4096
#: The most that an unprivileged process may request by default. A bulk request or a page of a
#: backup has more lines than the usual 64 KiB hold.
_PIPE_CAPACITY_BYTES: Final = 1024 * 1024


def nonblocking_writer(descriptor: int, opened: ExitStack) -> Callable[[bytes], int]:
    """Return a function like ``os.write`` that raises OSError rather than wait for a reader.

    ``opened`` receives the descriptors that the function uses. Raises OSError.
    """
    import fcntl  # noqa: PLC0415 (``stele.testing`` also runs on systems without it)

    mode = os.fstat(descriptor).st_mode
    if stat.S_ISREG(mode):
        fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_APPEND)
        return partial(os.write, descriptor)
    if stat.S_ISCHR(mode) and not os.isatty(descriptor):
        # A device such as /dev/null has no reader.
        return partial(os.write, descriptor)
    if stat.S_ISSOCK(mode):
        stream = opened.enter_context(socket.socket(fileno=os.dup(descriptor)))
        return lambda data: stream.send(data, socket.MSG_DONTWAIT)
    # A terminal has no capacity, and a user's pipes have a common limit.
    with suppress(OSError):
        fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, _PIPE_CAPACITY_BYTES)
    try:
        own = os.open(f"/proc/self/fd/{descriptor}", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
    except OSError:
        # The pipe belongs to another user, as in some containers.
        return partial(_write_if_ready, descriptor)
    opened.callback(os.close, own)
    return partial(os.write, own)


def _write_if_ready(descriptor: int, data: bytes) -> int:
    poll = select.poll()
    poll.register(descriptor, select.POLLOUT)
    if not poll.poll(0):
        raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
    return os.write(descriptor, data[:_ATOMIC_WRITE_BYTES_MAX])


class LineAppender:
    """Appends lines to the file at a path, or to an open descriptor such as STDOUT."""

    def __init__(self, target: Path | int) -> None:
        self._target = target
        self._opened = ExitStack()
        self._descriptor = -1
        self._write: Callable[[bytes], int] | None = None
        #: The end of a line whose start could not be taken back. It precedes all further lines.
        self._unfinished = b""
        #: Why the latest line was dropped, or why the target is not open.
        self.failure = ""
        self.follow_rotation()

    def append(self, lines: bytes) -> int:
        """Write lines that each end with a line feed, and return how many were dropped."""
        write, start, size = self._write, 0, len(lines)
        try:
            while write is not None and self._unfinished:
                self._unfinished = self._unfinished[write(self._unfinished) :]
            while write is not None:
                end = size
                if end - start > _ATOMIC_WRITE_BYTES_MAX:
                    last = lines.rfind(b"\n", start, start + _ATOMIC_WRITE_BYTES_MAX)
                    end = max(last, lines.index(b"\n", start)) + 1
                start += write(lines[start:end])
                if start == size:
                    return 0
                if start < end:
                    self.failure = "it is full"
                    return lines.count(b"\n", self._repair_partial_line(lines, start))
        except BlockingIOError:
            self.failure = "its reader does not keep up"
        except OSError as error:
            self.failure = os.strerror(error.errno or errno.EIO)
        return lines.count(b"\n", start)

    def _repair_partial_line(self, lines: bytes, cut: int) -> int:
        """Deal with a write that stopped at ``cut``. Returns where the dropped lines start."""
        fragment = lines[lines.rfind(b"\n", 0, cut) + 1 : cut]
        if not fragment or self._overwrite_with_spaces(fragment):
            return cut
        end = lines.index(b"\n", cut) + 1
        self._unfinished = lines[cut:end]
        return end

    def _overwrite_with_spaces(self, fragment: bytes) -> bool:
        """Overwrite the bytes that were just appended (rule 3). Returns whether that worked."""
        try:
            start = os.lseek(self._descriptor, 0, os.SEEK_CUR) - len(fragment)
            # With O_APPEND, Linux would ignore the position.
            with Path(f"/proc/self/fd/{self._descriptor}").open("r+b", buffering=0) as file:
                # The file may have been truncated since.
                is_there = os.pread(file.fileno(), len(fragment), start) == fragment
                spaces = b" " * len(fragment)
                return is_there and os.pwrite(file.fileno(), spaces, start) == len(spaces)
        except OSError:
            # It is no file, or its file system needs a free block for every change.
            return False

    def follow_rotation(self) -> None:
        """Open the target unless it is open. After a failure, a renamed file stays in use."""
        target = self._target
        if self._write is not None and (
            isinstance(target, int) or _is_same_file(target, self._descriptor)
        ):
            return
        with ExitStack() as opened:
            try:
                descriptor = target if isinstance(target, int) else self._open(target, opened)
                self._write = nonblocking_writer(descriptor, opened)
            except OSError as error:
                self.failure = os.strerror(error.errno or errno.EIO)
                if self._write is not None and not os.fstat(self._descriptor).st_nlink:
                    # Nobody could read further lines, so they must count as dropped.
                    self.close()
                return
            self._opened.close()
            self._opened, self._descriptor, self._unfinished = opened.pop_all(), descriptor, b""

    def _open(self, path: Path, opened: ExitStack) -> int:
        try:
            descriptor = open_log(path, None if self._write is None else self._descriptor)
        except OSError:
            # A path such as /dev/stdout cannot be opened if it is a socket, or another user's pipe.
            for standard in (STDOUT, STDERR):
                if _is_same_file(path, standard):
                    return standard
            raise
        opened.callback(os.close, descriptor)
        return descriptor

    def close(self) -> None:
        self._write = None
        self._opened.close()


def _is_same_file(path: Path, descriptor: int) -> bool:
    try:
        return os.path.samestat(path.stat(), os.fstat(descriptor))
    except OSError:
        return False


def open_log(path: Path, rotated: int | None = None) -> int:
    """Open a file for appending, and return its descriptor. Raises OSError.

    A new file gets the permissions of the open file ``rotated``, or else is private.
    """
    # Without O_NONBLOCK, opening a named pipe would wait for its reader.
    flags = os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_NOCTTY
    with suppress(FileNotFoundError):
        return os.open(path, flags)
    descriptor = os.open(path, flags | os.O_CREAT, _NEW_FILE_MODE)
    if rotated is not None:
        # A file system without permissions must not stop the log.
        with suppress(OSError):
            _copy_permissions(rotated, descriptor)
    return descriptor


def _copy_permissions(source: int, target: int) -> None:
    old = os.fstat(source)
    mode = stat.S_IMODE(old.st_mode) | _NEW_FILE_MODE
    try:
        os.fchown(target, -1, old.st_gid)
    except OSError:
        # This process is not in that group, and its own group must not gain access instead.
        os.fchmod(target, mode & ~stat.S_IRWXG)
        return
    if _ACL_ATTRIBUTE in _attribute_names(source):
        os.setxattr(target, _ACL_ATTRIBUTE, os.getxattr(source, _ACL_ATTRIBUTE))
    os.fchmod(target, mode)


def _attribute_names(descriptor: int) -> list[str]:
    try:
        return os.listxattr(descriptor)
    except OSError:
        # The file system has no extended attributes.
        return []
