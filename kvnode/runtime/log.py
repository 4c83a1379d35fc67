"""Structured logging to standard error, one JSON object per line.

Events are named ``noun.past_participle``. There are three levels: an error needs an operator's
action, a warning means that data or redundancy was at risk, and info reports a state change.

Rules
-----
1. The log never contains a document's content or an idempotency key. Successful requests are not
   logged, except for a few sampled documents per second (``docservice.events``).
2. If standard error is a file, each line is appended with a single write, however the file was
   opened. The log can therefore be copied and truncated at any time (logrotate's ``copytruncate``)
   without leaving a hole.
3. If the log file is renamed, the process keeps writing to it until ``reopen`` is called, so
   rotation loses no lines.
4. The process keeps running if its log is unwritable (a full disk, or a closed pipe or terminal).
   Lost lines are counted, and the count is logged once writing works again.
"""

import json
import os
import stat
from collections.abc import Callable, MutableMapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TextIO, cast

import structlog
from structlog.typing import FilteringBoundLogger

from kvnode.runtime.appending import nonblocking_writer

_STDOUT, _STDERR = 1, 2
_NEW_FILE_MODE: Final = 0o600
_APPEND_FLAGS: Final = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC


class LogFile:
    """The file object that structlog writes to."""

    def __init__(self, descriptor: int = _STDERR) -> None:
        self._descriptor = descriptor
        self._copy: LogFile | None = None
        self._path = _path_of_file_descriptor(descriptor)
        self._write: Callable[[bytes], int] = partial(os.write, descriptor)
        self._opened = ExitStack()
        self._lost_line_count = 0
        #: Whether the last line was only partly written.
        self._is_last_line_partial = False
        if self._path is not None:
            import fcntl  # noqa: PLC0415 (``stele.testing`` also runs on systems without it)

            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
            fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | os.O_APPEND)

    @property
    def is_terminal(self) -> bool:
        """Whether the log goes to a terminal, which may be closed while the process runs."""
        return os.isatty(self._descriptor)

    def copy_to(self, path: Path) -> None:
        """Append all further lines to this file as well. Raises OSError."""
        self._copy = LogFile(os.open(path, _APPEND_FLAGS, _NEW_FILE_MODE))

    def stop_waiting_if_shared_with(self, descriptor: int) -> None:
        """Drop lines rather than wait for a reader, if ``descriptor`` is the same pipe."""
        if self._path is None and os.path.sameopenfile(descriptor, self._descriptor):
            self._write = nonblocking_writer(self._descriptor, self._opened)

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
            mode = stat.S_IMODE(os.fstat(self._descriptor).st_mode) or _NEW_FILE_MODE
            opened = os.open(self._path, _APPEND_FLAGS, mode)
        except OSError as error:
            return f"{self._path}: {error.strerror}"
        try:
            # Standard output may be closed.
            with suppress(OSError):
                if self._descriptor == _STDERR and os.path.sameopenfile(_STDOUT, _STDERR):
                    os.dup2(opened, _STDOUT)
            os.dup2(opened, self._descriptor)
        finally:
            os.close(opened)
        return ""


def _path_of_file_descriptor(descriptor: int) -> Path | None:
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            return None
        return Path(f"/proc/self/fd/{descriptor}").readlink()
    except OSError:
        # The descriptor is closed, or there is no /proc.
        return None


Log = FilteringBoundLogger


def create_process_logger(
    follow: Callable[[str], None] | None = None, file: LogFile | None = None, **bound: str
) -> Log:
    """Create this process's logger.

    Args:
        follow: Called with each rendered line.
        bound: Fields that are added to every line.
    """
    render = structlog.processors.JSONRenderer()

    def render_and_forward(log: object, level: str, event: MutableMapping[str, Any]) -> str:
        line = str(render(log, level, event))
        if follow is not None:
            follow(line)
        return line

    log: Log = structlog.wrap_logger(
        structlog.WriteLogger(cast("TextIO", file or LogFile())),
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            render_and_forward,
        ],
        wrapper_class=structlog.make_filtering_bound_logger("info"),
        cache_logger_on_first_use=True,
    ).bind(**bound)
    return log


class LogRateLimiter:
    """A rate limiter that admits ``per_s`` events per second, and counts the rest."""

    def __init__(self, per_s: int) -> None:
        self._events_per_s_max = per_s
        self._window_start_s = float("-inf")
        self._admitted_count = 0
        self._suppressed_count = 0

    def try_admit_event(self, now_s: float) -> int | None:
        """Try to admit one event.

        Returns None if the event is suppressed, or else the number of events that were suppressed
        since the last admitted one.
        """
        if now_s - self._window_start_s >= 1.0:
            self._window_start_s = now_s
            self._admitted_count = 0
        if self._admitted_count >= self._events_per_s_max:
            self._suppressed_count += 1
            return None
        self._admitted_count += 1
        suppressed, self._suppressed_count = self._suppressed_count, 0
        return suppressed

    def suppress_if_over_limit(self, now_s: float, count: int) -> bool:
        """If the rate limit is reached, count ``count`` events as suppressed and return True."""
        is_full = (
            now_s - self._window_start_s < 1.0 and self._admitted_count >= self._events_per_s_max
        )
        if is_full:
            self._suppressed_count += count
        return is_full
