"""Reads the end of a log file, and follows it through rotation.

Rules
-----
1. Only the end of a log is read, however long the file is.
2. A line is returned once it is complete, or once nothing more can be appended to it.
3. Rotation renames the log. The logging process keeps writing to the renamed file until a signal
   tells it to reopen the log, even if a new file exists already. The reader therefore follows both
   files, until the renamed file is deleted or the log is rotated again.
4. After logrotate's ``copytruncate`` has emptied the file, it is read from its start. The file's
   size does not reveal the truncation, because the file may have grown past the read position
   again. So the reader checks whether the bytes before that position have changed.
"""

import os
from pathlib import Path
from typing import Final

_TAIL_READ_BLOCK_BYTES: Final = 65_536
#: To detect truncation (rule 4), this many bytes before the read position are read again and
#: compared. In a typical log they include a timestamp, so new content never matches them.
_TAIL_FINGERPRINT_BYTES: Final = 4_096


class _OpenFile:
    """An open log file and its read position. It stays readable after the file is renamed."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("rb", buffering=0)
        self._last_read_bytes = b""
        self._partial_line = b""

    def close(self) -> None:
        self._file.close()

    def stat(self) -> os.stat_result:
        return os.fstat(self._file.fileno())

    def seek_last_lines(self, count: int, start_min: int) -> None:
        """Seek back to read the last ``count`` lines, but not before offset ``start_min``."""
        start, newlines = self.stat().st_size, 0
        start_min = start_min if start_min <= start else 0
        while start > start_min and newlines <= count:
            length = min(start - start_min, _TAIL_READ_BLOCK_BYTES)
            start -= length
            newlines += os.pread(self._file.fileno(), length, start).count(b"\n")
        self._file.seek(start)

    def read(self) -> list[str]:
        """Return the lines that were completed since the last call."""
        lines = []
        start = self._file.tell() - len(self._last_read_bytes)
        if (
            os.pread(self._file.fileno(), len(self._last_read_bytes), start)
            != self._last_read_bytes
        ):
            lines = self.pop_partial_line()
            self._file.seek(0)
            self._last_read_bytes = b""
        added = self._file.readall()
        self._last_read_bytes = (self._last_read_bytes + added[-_TAIL_FINGERPRINT_BYTES:])[
            -_TAIL_FINGERPRINT_BYTES:
        ]
        *complete, self._partial_line = (self._partial_line + added).split(b"\n")
        return lines + [_decode_line(line) for line in complete]

    def pop_partial_line(self) -> list[str]:
        line, self._partial_line = self._partial_line, b""
        return [_decode_line(line)] if line else []


class LogFile:
    """Reads the last lines of a log file and then its new lines, like ``tail -F``.

    The constructor raises OSError if the file can't be opened.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._current_file = _OpenFile(path)
        self._rotated_file: _OpenFile | None = None

    def close(self) -> None:
        self._current_file.close()
        if self._rotated_file is not None:
            self._rotated_file.close()

    def tail(self, count: int, *, partial: bool = False, start_min: int = 0) -> list[str]:
        """Return the last ``count`` lines. Call it once, before ``read_new_lines``.

        Args:
            partial: Include a last line without a line break, as a killed process may leave.
            start_min: Ignore the bytes before this offset, unless the file is shorter than that.
        """
        self._current_file.seek_last_lines(count, start_min)
        lines = self._current_file.read()
        if partial:
            lines += self._current_file.pop_partial_line()
        return lines[max(0, len(lines) - count) :]

    def read_new_lines(self) -> list[str]:
        """Return the lines that were written since the last call, oldest first."""
        lines = []
        replacement = self._open_new_file_if_rotated()
        if self._rotated_file is not None:
            is_finished = replacement is not None or self._rotated_file.stat().st_nlink == 0
            lines += self._rotated_file.read()
            if is_finished:
                lines += self._rotated_file.pop_partial_line()
                self._rotated_file.close()
                self._rotated_file = None
        if replacement is not None:
            lines += self._current_file.read()
            self._rotated_file, self._current_file = self._current_file, replacement
        return lines + self._current_file.read()

    def _open_new_file_if_rotated(self) -> _OpenFile | None:
        """Open the new file at the log's path if the log was rotated. Otherwise return None."""
        try:
            is_same = os.path.samestat(self._path.stat(), self._current_file.stat())
            return None if is_same else _OpenFile(self._path)
        except FileNotFoundError:
            # The log was renamed, and its process has not created the new file yet.
            return None


def _decode_line(line: bytes) -> str:
    return line.decode(errors="replace").rstrip("\r")
