"""The log of a process: structured events on standard error, one JSON object a line.

Events are named ``noun.past_participle``, not with sentences. There are three levels. An error
needs a human to act. A warning says that data or redundancy was at risk. Info says that a state
changed.

Rules
-----
1. The log never holds a document's content or an idempotency key. Requests that succeed have no
   line, except for a few documents a second (``docservice.events``).
2. If standard error is a file, each line is appended with one write, whatever program opened the
   file. So a log may be copied and truncated at any time (logrotate's ``copytruncate``) and has no
   hole afterwards.
3. A log file that was renamed is written to until ``reopen``, so no line is lost in between.
4. The process goes on when its log can't be written: on a full disk, or to a closed pipe or
   terminal. The lines that are lost are counted, and the count is logged as soon as that works.
"""

import fcntl
import json
import os
import stat
from collections.abc import Callable, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TextIO, cast

import structlog
from structlog.typing import FilteringBoundLogger

_OUTPUT, _ERRORS = 1, 2
_NEW_FILE_MODE: Final = 0o600


class LogFile:
    """The file object that structlog writes to."""

    def __init__(self, descriptor: int = _ERRORS) -> None:
        self._descriptor = descriptor
        self._path = _path_of(descriptor)
        self._lost_count = 0
        #: Whether only a part of the last line could be written.
        self._torn = False
        if self._path is not None:
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
            fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | os.O_APPEND)

    @property
    def is_terminal(self) -> bool:
        """Whether the log goes to a terminal, which may be closed while the process runs."""
        return os.isatty(self._descriptor)

    def write(self, text: str) -> int:
        line = text.encode("utf-8", "backslashreplace")
        if self._lost_count:
            told = {"event": "log.lines_lost", "level": "warning", "count": self._lost_count}
            line = json.dumps(told).encode() + b"\n" + line
        if self._torn:
            line = b"\n" + line
        written = 0
        try:
            while written < len(line):
                written += os.write(self._descriptor, line[written:])
        except OSError:
            self._lost_count += 1
            self._torn = self._torn or written > 0
        else:
            self._lost_count, self._torn = 0, False
        return len(text)

    def flush(self) -> None:
        """Do nothing: ``write`` has no buffer."""

    def reopen(self) -> str:
        """Open the file again by the name that it had at the start, and go on there.

        Returns why that failed, or an empty string.
        """
        if self._path is None:
            return "it is no file"
        try:
            mode = stat.S_IMODE(os.fstat(self._descriptor).st_mode) or _NEW_FILE_MODE
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
            opened = os.open(self._path, flags, mode)
        except OSError as error:
            return f"{self._path}: {error.strerror}"
        try:
            # Standard output may be closed.
            with suppress(OSError):
                if self._descriptor == _ERRORS and os.path.sameopenfile(_OUTPUT, _ERRORS):
                    os.dup2(opened, _OUTPUT)
            os.dup2(opened, self._descriptor)
        finally:
            os.close(opened)
        return ""


def _path_of(descriptor: int) -> Path | None:
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            return None
        return Path(f"/proc/self/fd/{descriptor}").readlink()
    except OSError:
        # The descriptor is closed, or there is no /proc.
        return None


Log = FilteringBoundLogger


def process_log(
    follow: Callable[[str], None] | None = None, file: LogFile | None = None, **bound: str
) -> Log:
    """The log of this process. ``bound`` is on every line, and ``follow`` gets each one as well."""
    render = structlog.processors.JSONRenderer()

    def render_and_tell(log: object, level: str, event: MutableMapping[str, Any]) -> str:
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
            render_and_tell,
        ],
        wrapper_class=structlog.make_filtering_bound_logger("info"),
        cache_logger_on_first_use=True,
    ).bind(**bound)
    return log


class Sampler:
    """Admits ``per_s`` events each second, and counts the others."""

    def __init__(self, per_s: int) -> None:
        self._per_s = per_s
        self._second_from_s = float("-inf")
        self._let_through = 0
        self._left_out = 0

    def admit(self, now_s: float) -> int | None:
        """How many events were left out since the last one that was admitted; None: so is this."""
        if now_s - self._second_from_s >= 1.0:
            self._second_from_s = now_s
            self._let_through = 0
        if self._let_through >= self._per_s:
            self._left_out += 1
            return None
        self._let_through += 1
        left_out, self._left_out = self._left_out, 0
        return left_out

    def leave_out(self, now_s: float, count: int) -> bool:
        """Leave out several events, if not even the first would be admitted. Returns whether."""
        is_full = now_s - self._second_from_s < 1.0 and self._let_through >= self._per_s
        if is_full:
            self._left_out += count
        return is_full
