"""Finds tables that can't be read, after such a table has ended the node's process with SIGBUS.

LevelDB maps up to 1,000 tables into memory, and has no option against that. If the disk can't read
a page of such a table, or the table was cut short, the process gets no error. It gets the signal
SIGBUS, which ends it. The next process would read the same page and end as well.

Rules
-----
1. Python's fault handler writes the signal that ends a process to a file beside the database.
2. If a node finds SIGBUS there at its start, it first reads all tables as ordinary files, which
   gives errors instead of signals. It leaves out tables that the database does not name: the signal
   may have ended a compaction, and then the table that it was writing has no end.
3. After any other end it reads none, because that would take minutes with a large database.
4. An input/output error may pass, for example if a cable was loose. It is damage if it comes again.

Source: LevelDB, util/env_posix.cc (``NewRandomAccessFile``); mmap(2), "Errors".
"""

import errno
import faulthandler
import os
from pathlib import Path
from typing import Final

from kvnode.storage.recovery.powercut import manifest_tables

#: The file to which the fault handler writes. It is empty as long as there was no fault.
FAULT_NAME: Final = "FAULT"
#: The fault handler's name for SIGBUS.
BUS_ERROR: Final = "Bus error"
#: A whole table ends with these bytes.
_TABLE_END: Final = 0xDB4775248B80FB57.to_bytes(8, "little")
_READ_BYTES: Final = 1024 * 1024


def watch_for_faults(directory: Path) -> None:
    """Have a signal that ends this process written down for the next start. Raises OSError."""
    with (directory / FAULT_NAME).open("wb") as noted:
        # The fault handler needs only a descriptor, and never closes it.
        faulthandler.enable(os.dup(noted.fileno()), all_threads=False)


def last_fault(directory: Path) -> str:
    """Return the signal that ended the last process, such as BUS_ERROR; empty if there was none.

    ``watch_for_faults`` deletes that information. Raises OSError.
    """
    noted = directory / FAULT_NAME
    said = noted.read_text(encoding="utf-8", errors="replace") if noted.exists() else ""
    return said.partition("\n")[0].removeprefix("Fatal Python error: ")


def unreadable_table(directory: Path) -> str | None:
    """Say which table is damaged and how; None if all are whole. Raises OSError if it may pass."""
    for table in manifest_tables(directory):
        if is_unreadable(table):
            return f"{table.name} can't be read: {os.strerror(errno.EIO)}"
        with table.open("rb") as opened:
            opened.seek(max(0, table.stat().st_size - len(_TABLE_END)))
            if opened.read() != _TABLE_END:
                return f"{table.name} was cut short"
    return None


def is_unreadable(path: Path) -> bool:
    """Return whether reading a file ends with an input/output error. Raises OSError for others."""
    buffer = bytearray(_READ_BYTES)
    try:
        with path.open("rb", buffering=0) as opened:
            while opened.readinto(buffer):
                pass
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return True
    return False
