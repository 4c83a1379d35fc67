"""Keeps the standard streams usable when they are closed or their pipe is broken.

Rules
-----
1. After a broken pipe (``stele status | head -1``), a command still finishes its work, and its exit
   code reports the result. Further output is dropped.
2. A command that runs until it is stopped polls ``stdout_has_reader``, and exits once the pipe is
   broken.
3. If a stream is closed when the process starts (``>&-``), it is redirected to the null device.
   Otherwise the next file or socket would reuse its descriptor, and receive all output.
"""

import io
import os
import select
import sys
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

    def write(self, data: "ReadableBuffer", /) -> int:
        try:
            return super().write(data)
        except BrokenPipeError:
            pass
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


def _wrap_stream(original: TextIO | None, descriptor: int) -> TextIO:
    if original is not None:
        original.flush()
    return io.TextIOWrapper(
        io.BufferedWriter(_BrokenPipeSafeFile(descriptor, "w", closefd=False)),
        encoding=original.encoding if original else "utf-8",
        errors=_ENCODING_ERROR_HANDLER,
        line_buffering=os.isatty(descriptor) or descriptor == _STDERR,
    )


def stdout_has_reader() -> bool:
    """Return whether standard output still has a reader, as far as that can be detected."""
    try:
        descriptor = sys.stdout.fileno()
    except (OSError, ValueError):
        # The output is kept in memory.
        return True
    poll = select.poll()
    poll.register(descriptor, 0)
    return not poll.poll(0)
