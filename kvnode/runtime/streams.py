"""Keeps the standard streams usable when they are closed or their pipe is broken.

Rules
-----
1. After a broken pipe (``stele status | head -1``), a command still finishes its work, and its exit
   code reports the result. Further output is dropped.
2. A command that runs until it is stopped polls ``stdout_has_reader``, and exits once the pipe is
   broken.
3. If a stream is closed when the process starts (``>&-``), it is redirected to the null device.
   Otherwise the next file or socket would reuse its descriptor, and receive all output.
4. A command whose output cannot be produced again calls ``check_stdout_is_writable`` before it
   acts, and ``confirm_stdout_was_written`` afterwards.
5. A server calls ``divert_stderr``, so that a library's warning or a traceback cannot make it wait
   for a reader.
"""

import errno
import io
import os
import select
import stat
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, TextIO

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_STDIN, _STDOUT, _STDERR = range(3)
#: Characters that the terminal's encoding lacks are printed as escapes, without an exception.
_ENCODING_ERROR_HANDLER: Final = "backslashreplace"


class _BrokenPipeSafeFile(io.FileIO):
    """A file that silently drops writes once its pipe is broken.

    Any other failure, such as a full disk, is raised only once. Otherwise flushing the buffers at
    exit would raise it again after it has been reported.
    """

    _has_failed = False
    has_broken_pipe = False
    diverted_to: Callable[[str], object] | None = None

    def write(self, data: ReadableBuffer, /) -> int:
        try:
            if self.diverted_to is None:
                return super().write(data)
            self.diverted_to(str(data, errors=_ENCODING_ERROR_HANDLER))
        except BrokenPipeError:
            self.has_broken_pipe = True
        except OSError:
            if not self._has_failed:
                self._has_failed = True
                raise
        return memoryview(data).nbytes


def protect_standard_streams() -> None:
    """Make stdin, stdout and stderr safe to use even if they are closed or a pipe breaks.

    Entry points call this first. Streams that were already replaced, for example by a test, are
    left alone.
    """
    for descriptor in (_STDIN, _STDOUT, _STDERR):
        try:
            os.fstat(descriptor)
        except OSError:
            # The stream is closed. A new file gets the lowest free number, which is this one.
            os.open(os.devnull, os.O_RDWR)
    if sys.stdin is None:
        sys.stdin = os.fdopen(_STDIN, closefd=False)
    if sys.stdout is sys.__stdout__:
        sys.stdout = _wrap_stream(sys.stdout, _STDOUT)
    if sys.stderr is sys.__stderr__:
        sys.stderr = _wrap_stream(sys.stderr, _STDERR)


def divert_stderr(write: Callable[[str], object]) -> None:
    """Pass the lines of ``sys.stderr`` to ``write``, if ``protect_standard_streams`` has set it."""
    file = getattr(getattr(sys.stderr, "buffer", None), "raw", None)
    if isinstance(file, _BrokenPipeSafeFile):
        file.diverted_to = write


def _wrap_stream(original: TextIO | None, descriptor: int) -> TextIO:
    if original is not None:
        original.flush()
    return io.TextIOWrapper(
        io.BufferedWriter(_BrokenPipeSafeFile(descriptor, "w", closefd=False)),
        encoding=original.encoding if original else "utf-8",
        errors=_ENCODING_ERROR_HANDLER,
        line_buffering=os.isatty(descriptor) or descriptor == _STDERR,
    )


def _stdout_descriptor() -> int | None:
    """Return the descriptor of standard output, or None if the output is kept in memory."""
    try:
        return sys.stdout.fileno()
    except OSError, ValueError:
        return None


def stdout_has_reader() -> bool:
    """Return whether standard output still has a reader, as far as that can be detected."""
    if (descriptor := _stdout_descriptor()) is None:
        return True
    poll = select.poll()
    poll.register(descriptor, 0)
    return not poll.poll(0)


def check_stdout_is_writable() -> None:
    """Raise OSError if it is already clear that output would be lost."""
    if (descriptor := _stdout_descriptor()) is None:
        return
    if sys.__stdout__ is None:
        raise _os_error(errno.EBADF)
    if not stdout_has_reader():
        raise _os_error(errno.EPIPE)
    # Even an empty write fails on a read-only descriptor and on /dev/full.
    os.write(descriptor, b"")
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        disk = os.fstatvfs(descriptor)
        # Root may use the reserved blocks. Some file systems report no blocks at all.
        if disk.f_blocks and not (disk.f_bavail if os.geteuid() else disk.f_bfree):
            raise _os_error(errno.ENOSPC)


def confirm_stdout_was_written() -> None:
    """Flush standard output, and raise OSError if any of it was lost."""
    sys.stdout.flush()
    if (descriptor := _stdout_descriptor()) is None:
        return
    file = getattr(sys.stdout.buffer, "raw", None)
    if isinstance(file, _BrokenPipeSafeFile) and file.has_broken_pipe:
        raise _os_error(errno.EPIPE)
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        # A network file system may report a full disk only now.
        os.fsync(descriptor)


def _os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))
