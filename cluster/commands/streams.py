"""Makes the standard streams safe to use when they are closed, or when their reader has gone.

Rules
-----
1. When the reader goes (``stele status | head -1``), a command still does its work to the end, and
   its exit code tells how that went. What it prints then is dropped.
2. A command that never ends by itself asks ``is_read`` now and then, and ends when the reader has
   gone.
3. A stream that the caller has closed (``>&-``) becomes the null device. Otherwise the next file or
   socket that is opened would get its number, and all that is printed.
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
_ERRORS: Final = "backslashreplace"


class _Patient(io.FileIO):
    """A file that accepts and drops what is written when its reader has gone.

    Any other failure, such as a full disk, is raised once only. Otherwise the text that is left in
    buffers would raise it again at the end of the process, after it has been reported.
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


def attach() -> None:
    """Make the standard streams follow the module's rules. Each entry point calls this first.

    Streams that were replaced before, such as by a test, stay as they are.
    """
    for number in (_STDIN, _STDOUT, _STDERR):
        try:
            os.fstat(number)
        except OSError:
            # The stream is closed. A new file gets the lowest free number, which is this one.
            os.open(os.devnull, os.O_RDWR)
    if sys.stdin is None:
        sys.stdin = os.fdopen(_STDIN, closefd=False)
    if sys.stdout is sys.__stdout__:
        sys.stdout = _attached(sys.stdout, _STDOUT)
    if sys.stderr is sys.__stderr__:
        sys.stderr = _attached(sys.stderr, _STDERR)


def _attached(before: TextIO | None, number: int) -> TextIO:
    if before is not None:
        before.flush()
    return io.TextIOWrapper(
        io.BufferedWriter(_Patient(number, "w", closefd=False)),
        encoding=before.encoding if before else "utf-8",
        errors=_ERRORS,
        line_buffering=os.isatty(number) or number == _STDERR,
    )


def is_read() -> bool:
    """Whether standard output still has a reader, as far as that can be known."""
    try:
        number = sys.stdout.fileno()
    except (OSError, ValueError):
        # The output is kept in memory.
        return True
    poll = select.poll()
    poll.register(number, 0)
    return not poll.poll(0)
