"""``LogFile`` writes a process's log to standard error.

Rules
-----
1. If standard error is a file, each line is appended with a single write, however the file was
   opened. The log can therefore be copied and truncated at any time (logrotate's ``copytruncate``)
   without leaving a hole.
2. If the log file is renamed, the process keeps writing to it until ``reopen`` is called, so
   rotation loses no lines.
3. The process keeps running if its log is unwritable (a full disk, or a closed pipe or terminal).
   It never waits for a reader either. Lost lines are counted, and the count is logged once writing
   works again.
4. A copy of the log rotates itself, because its host may run for years without an operator.
"""

import json
import os
import stat
import weakref
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from kvnode.runtime.appending import STDERR, STDOUT, nonblocking_writer, open_log

#: The size at which a copy replaces its one predecessor.
COPY_BYTES_MAX: Final = 32 << 20
_SIZE_CHECKS_PER_COPY: Final = 32


class LogFile:
    """The file object that structlog writes to."""

    def __init__(self, descriptor: int = STDERR) -> None:
        self._descriptor = descriptor
        self._copy: LogFile | None = None
        self._path = _path_of_file_descriptor(descriptor)
        opened = ExitStack()
        # The log must stay writable while the interpreter exits.
        weakref.finalize(self, opened.close).atexit = False
        self._write = nonblocking_writer(descriptor, opened)
        #: The lines that were lost since the process started, and since the last written line.
        self.lost_line_total = self._lost_line_count = 0
        #: Whether the last line was only partly written.
        self._is_last_line_partial = False

    @property
    def is_terminal(self) -> bool:
        """Whether the log goes to a terminal, which may be closed while the process runs."""
        return os.isatty(self._descriptor)

    def copy_to(self, path: Path) -> None:
        """Append all further lines to this file as well. Raises OSError."""
        self._copy = _RotatingCopy(path)

    def write(self, text: str) -> int:
        if self._copy is not None:
            self._copy.write(text)
        line = text.encode("utf-8", "backslashreplace")
        if self._lost_line_count:
            notice = {"event": "log.lines_lost", "level": "warning", "count": self._lost_line_count}
            line = json.dumps(notice).encode() + b"\n" + line
        if self._is_last_line_partial:
            line = b"\n" + line
        written = 0
        try:
            while written < len(line):
                written += self._write(line[written:])
        except OSError:
            self._lost_line_count += 1
            self.lost_line_total += 1
            self._is_last_line_partial = self._is_last_line_partial or written > 0
        else:
            self._lost_line_count, self._is_last_line_partial = 0, False
        return len(text)

    def flush(self) -> None:
        """Do nothing: ``write`` has no buffer."""

    def reopen(self) -> str:
        """Reopen the log under its original path, for log rotation.

        Returns the reason for a failure, or an empty string.
        """
        if self._copy is not None and ((failure := self._copy.reopen()) or self._path is None):
            return failure
        if self._path is None:
            return "the log is not a regular file"
        try:
            opened = open_log(self._path, self._descriptor)
        except OSError as error:
            return f"{self._path}: {error.strerror}"
        try:
            # Standard output may be closed.
            with suppress(OSError):
                if self._descriptor == STDERR and os.path.sameopenfile(STDOUT, STDERR):
                    os.dup2(opened, STDOUT)
            os.dup2(opened, self._descriptor)
        finally:
            os.close(opened)
        return ""


class _RotatingCopy(LogFile):
    """Applies rule 4. The predecessor's name differs from those that logrotate chooses."""

    def __init__(self, path: Path) -> None:
        super().__init__(open_log(path))
        self._current, self._old = path, path.with_name(f"{path.name}.old")
        self._bytes_until_check = 0

    def write(self, text: str) -> int:
        if self._bytes_until_check <= 0:
            self._bytes_until_check = COPY_BYTES_MAX // _SIZE_CHECKS_PER_COPY
            if failure := self._rotate_if_full():
                detail = f"cannot rotate {self._current}: {failure}"
                notice = {"event": "log.uncopied", "level": "warning", "detail": detail}
                super().write(f"{json.dumps(notice)}\n")
        self._bytes_until_check -= len(text)
        return super().write(text)

    def _rotate_if_full(self) -> str:
        """Return the reason for a failure, or an empty string."""
        try:
            if os.fstat(self._descriptor).st_size < COPY_BYTES_MAX:
                return ""
            # An operator or an earlier attempt may have renamed the file already.
            with suppress(FileNotFoundError):
                self._current.replace(self._old)
        except OSError as error:
            return str(error.strerror)
        return self.reopen()


def _path_of_file_descriptor(descriptor: int) -> Path | None:
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            return None
        return Path(f"/proc/self/fd/{descriptor}").readlink()
    except OSError:
        # The descriptor is closed, or there is no /proc.
        return None
