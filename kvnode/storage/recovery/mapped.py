"""Finds unreadable tables after the node's process has been killed by SIGBUS.

LevelDB memory-maps up to 1,000 tables, and has no option to disable that. If the disk cannot read a
page of a mapped table, or the table is truncated, the process is killed by SIGBUS instead of
getting an error. The next process would read the same page and be killed too.

Rules
-----
1. Python's fault handler records a fatal signal in a file next to the database.
2. If a node finds SIGBUS there at start-up, it first reads all tables as ordinary files, which
   yields errors instead of signals. It skips tables that the MANIFEST does not list: the signal may
   have interrupted a compaction, whose output is then incomplete.
3. After any other exit the tables are not read, because that takes minutes for a large database.
4. An I/O error may be transient, for example from a loose cable. The start waits for it to pass
   (``kvnode.storage.read_errors``).
5. A node that exits because LevelDB has met an I/O error requests the same check.

Source: LevelDB, util/env_posix.cc (``NewRandomAccessFile``); mmap(2), "Errors".
"""

import errno
import faulthandler
import os
from pathlib import Path
from typing import Final

from kvnode.errors import DatabaseUnreadable
from kvnode.runtime.paths import exists
from kvnode.storage.disk import write_synced
from kvnode.storage.recovery.powercut import table_files_in_manifest

#: The fault handler's output file. It is empty unless there was a fault.
FATAL_SIGNAL_FILE_NAME: Final = "FAULT"
#: The fault handler's name for SIGBUS.
SIGBUS_MESSAGE: Final = "Bus error"
#: Stands in for a signal after an I/O error (rule 5).
IO_ERROR_MESSAGE: Final = "I/O error"
#: The magic number at the end of a complete table.
_TABLE_MAGIC: Final = 0xDB4775248B80FB57.to_bytes(8, "little")
_READ_CHUNK_BYTES: Final = 1024 * 1024


def record_fatal_signals(directory: Path) -> None:
    """Record any fatal signal in a file, for the next start to find. Raises OSError."""
    with (directory / FATAL_SIGNAL_FILE_NAME).open("wb") as fault_file:
        # The fault handler needs only a descriptor, and never closes it.
        faulthandler.enable(os.dup(fault_file.fileno()), all_threads=False)


def request_table_check(directory: Path) -> None:
    """Make the next start read all tables (rule 5). Raises OSError."""
    write_synced(directory / FATAL_SIGNAL_FILE_NAME, IO_ERROR_MESSAGE)


def last_fatal_signal(directory: Path) -> str:
    """Return the name of the fatal signal that killed the previous process, or "" if none did.

    Call this before ``record_fatal_signals``, which clears the record. Raises OSError.
    """
    fault_file = directory / FATAL_SIGNAL_FILE_NAME
    text = fault_file.read_text(encoding="utf-8", errors="replace") if exists(fault_file) else ""
    return text.partition("\n")[0].removeprefix("Fatal Python error: ")


def describe_truncated_table(directory: Path) -> str | None:
    """Read all tables, and return a description of the first truncated one, or None.

    Raises DatabaseUnreadable for EIO, and OSError for any other error.
    """
    for table in table_files_in_manifest(directory):
        if has_io_error_on_read(table):
            detail = f"{table} can't be read: {os.strerror(errno.EIO)}; check the disk"
            raise DatabaseUnreadable(detail, file=str(table))
        with table.open("rb") as opened:
            opened.seek(max(0, table.stat().st_size - len(_TABLE_MAGIC)))
            if opened.read() != _TABLE_MAGIC:
                return f"{table.name} is truncated"
    return None


def is_only_file_unreadable(path: Path) -> bool:
    """Return whether a database's file fails with EIO while its disk reads CURRENT."""
    try:
        with path.with_name("CURRENT").open("rb", buffering=0) as current:
            os.posix_fadvise(current.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            current.read()
        return has_io_error_on_read(path)
    except OSError:
        return False


def has_io_error_on_read(path: Path) -> bool:
    """Return whether reading a file fails with EIO. Raises OSError on other errors."""
    buffer = bytearray(_READ_CHUNK_BYTES)
    try:
        with path.open("rb", buffering=0) as opened:
            while opened.readinto(buffer):
                pass
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return True
    return False
