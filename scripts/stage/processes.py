"""Finds and kills local processes by their command lines."""

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from cluster.local.processes import command_line


def process_table() -> Iterator[tuple[int, list[bytes]]]:
    """Yield the id and the command-line arguments of each process."""
    for entry in Path("/proc").glob("[0-9]*"):
        yield int(entry.name), command_line(int(entry.name))


def kill_all_under(directory: Path) -> None:
    """Kill every process whose arguments include a path under a directory."""
    prefix = os.fsencode(directory) + b"/"
    for pid, arguments in process_table():
        if any(argument.startswith(prefix) for argument in arguments):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
