"""Truncates writes that a power cut has torn, before LevelDB opens the database.

This module also detects corruption that LevelDB overlooks: a record length that points past the end
of a log, zeros between batches, and a missing log.

A power cut can also leave unused files: tables and logs that no manifest lists, a new manifest, or
a new ``CURRENT`` file (``*.dbtmp``). LevelDB removes those itself. The files in use are complete,
because LevelDB syncs each file before referring to it. An empty log counts as intact.

Rules
-----
1. The last batch of the newest log may be torn (``kvnode.storage.recovery.logcheck``). It is
   truncated, because LevelDB would otherwise report the whole database as corrupt. That batch was
   never acknowledged, because its fsync never returned. No later batch exists, because it would
   have waited for that fsync.
2. If batches are not synced individually (``storage.fsync`` is "interval" or "os"), several may
   have been in flight, in two logs. The log is truncated at the first batch that is torn or lacks a
   sector. All later batches are dropped too, so that no write survives without its predecessors.
   For the same reason, the newer log is emptied if there is a gap between the two logs' sequence
   numbers.
3. The last edit in the manifest may be torn. It is truncated only if all files that the earlier
   edits list still exist. LevelDB deletes files only after it has synced an edit. So if a file is
   missing, the last edit was once intact and is now corrupt.
4. Anything else that is invalid is corruption, in which case no file is changed.

Source: LevelDB 1.23, db/db_impl.cc (Open, MakeRoomForWrite, Write), db/version_set.cc
(LogAndApply), db/filename.cc (SetCurrentFile), util/env_posix.cc (Sync).
"""

import os
import re
from collections.abc import Sequence
from io import BytesIO
from pathlib import Path
from typing import NamedTuple

from kvnode.runtime.paths import exists, files_like
from kvnode.storage.recovery.logcheck import (
    FilesListedInManifest,
    InvalidBatch,
    find_invalid_batch,
    parse_manifest,
    sequence_range_of,
)


class TornWrite(NamedTuple):
    """An incomplete write at the end of ``file``. Truncating to ``new_size_bytes`` removes it."""

    file: Path
    new_size_bytes: int
    original_size_bytes: int

    def __str__(self) -> str:
        return (
            f"{self.original_size_bytes - self.new_size_bytes} bytes at the end of {self.file.name}"
        )


class DatabaseIntegrityReport(NamedTuple):
    """The corruption or the torn writes that were found in a database's files."""

    #: A description of the corruption; None if there is none.
    corruption_message: str | None
    #: The torn writes, in the order in which they must be truncated. Empty if there is corruption.
    torn_writes: Sequence[TornWrite] = ()


def find_corruption_and_torn_writes(
    directory: Path, *, synced: bool = True
) -> DatabaseIntegrityReport:
    """Check a closed database for corruption and torn writes. Raises OSError.

    Args:
        synced: Whether each batch was fsynced before the next one was written. If False, several
            batches may be torn, so the first torn batch and all later ones are marked for
            truncation (see rule 2 in the module docstring).
    """
    manifest = current_manifest(directory)
    if manifest is None:
        return DatabaseIntegrityReport("its CURRENT file does not name a manifest")
    report, oldest_log_number = check_manifest(manifest)
    if report.corruption_message is not None:
        return report
    logs = check_logs(directory, oldest_log_number, synced=synced)
    if logs.corruption_message is not None:
        return logs
    return DatabaseIntegrityReport(None, [*report.torn_writes, *logs.torn_writes])


def check_manifest(manifest: Path) -> tuple[DatabaseIntegrityReport, int]:
    """Apply rule 3. Also returns the number of the oldest unflushed log. Raises OSError."""
    content = manifest.read_bytes()
    truncations = []
    if broken := find_invalid_batch(BytesIO(content)):
        truncations.append(TornWrite(manifest, broken.offset, len(content)))
    tables = parse_manifest(content[: broken.offset] if broken else content)
    damaged = f"{manifest.name} is damaged at byte {broken.offset if broken else 0}"
    if (
        tables is None
        or tables.oldest_unflushed_log_number is None
        or (broken and broken.is_corruption)
    ):
        return DatabaseIntegrityReport(damaged), 0
    missing = describe_missing_file(manifest.parent, tables)
    if missing is not None:
        return DatabaseIntegrityReport(damaged if broken else f"{missing} is missing"), 0
    return DatabaseIntegrityReport(None, truncations), tables.oldest_unflushed_log_number


def check_logs(directory: Path, oldest_number: int, *, synced: bool) -> DatabaseIntegrityReport:
    """Apply rules 1 and 2 to the logs from a given number on. Raises OSError."""
    truncations: list[TornWrite] = []
    logs = _unflushed_logs(directory, oldest_number)
    for index, log in enumerate(logs):
        with log.open("rb") as opened:
            broken = find_invalid_batch(opened)
        if broken is None and (synced or _continues_in_next_log(log, logs[index + 1 :])):
            continue
        if broken and not _is_torn_write(broken, is_last=log == logs[-1], synced=synced):
            return DatabaseIntegrityReport(f"{log.name} is damaged at byte {broken.offset}")
        # Truncate the newest log first, so that the next start can finish after an interruption.
        sizes = [(later, later.stat().st_size) for later in reversed(logs[index + 1 :])]
        truncations += [
            TornWrite(later, 0, size_bytes) for later, size_bytes in sizes if size_bytes
        ]
        if broken:
            truncations.append(TornWrite(log, broken.offset, log.stat().st_size))
        break
    return DatabaseIntegrityReport(None, truncations)


def truncate_torn_batches(directory: Path, *, synced: bool) -> Sequence[TornWrite]:
    """Truncate a database's torn writes, and return the truncations. Raises OSError."""
    truncations = find_corruption_and_torn_writes(directory, synced=synced).torn_writes
    for truncation in truncations:
        with truncation.file.open("r+b") as opened:
            opened.truncate(truncation.new_size_bytes)
            os.fsync(opened.fileno())
    return truncations


def table_files_in_manifest(directory: Path) -> Sequence[Path]:
    """Return the table files that the intact part of the manifest lists. Raises OSError.

    The directory may hold further tables that were being written when the process died.
    """
    manifest = current_manifest(directory)
    tables = parse_manifest(manifest.read_bytes()) if manifest is not None else None
    live = tables.tables if tables is not None else {}
    return [
        table
        for table in files_like(directory, "*.ldb")
        if table.stem.isdecimal() and int(table.stem) in live
    ]


def _is_torn_write(broken: InvalidBatch, *, is_last: bool, synced: bool) -> bool:
    if synced:
        return is_last and not broken.is_corruption
    return broken.has_missing_sector or not broken.is_corruption


def _continues_in_next_log(log: Path, later: Sequence[Path]) -> bool:
    """Return whether no writes are missing between ``log`` and the next log, ``later[0]``."""
    if not later:
        return True
    before, after = sequence_range_of(log.read_bytes()), sequence_range_of(later[0].read_bytes())
    return before is not None and (after is None or after.first == before.stop)


def current_manifest(directory: Path) -> Path | None:
    """Return the manifest that ``CURRENT`` refers to; None if there is no such file."""
    try:
        name = (directory / "CURRENT").read_bytes().decode(errors="replace")
    except FileNotFoundError:
        return None
    known = re.fullmatch(r"MANIFEST-[0-9]{1,20}\n", name)
    return manifest if known and exists(manifest := directory / name.rstrip()) else None


def describe_missing_file(directory: Path, tables: FilesListedInManifest) -> str | None:
    """Describe the first missing file that the manifest lists. Returns None if all exist."""
    log = f"{tables.oldest_unflushed_log_number:06d}.log"
    if tables.oldest_unflushed_log_number and not exists(directory / log):
        return f"the log {log}"
    for table in sorted(tables.tables):
        if not any(exists(directory / f"{table:06d}{end}") for end in (".ldb", ".sst")):
            return f"the table {table:06d}.ldb"
    return None


def _unflushed_logs(directory: Path, first: int) -> Sequence[Path]:
    """Return the logs numbered ``first`` or higher, oldest first, without trailing empty logs.

    These logs hold the writes that have not been flushed to tables yet.
    """
    logs = files_like(directory, "*.log")
    numbered = {int(log.stem): log for log in logs if log.stem.isdecimal()}
    later = [numbered[number] for number in sorted(numbered) if number >= first]
    while later and not later[-1].stat().st_size:
        later.pop()
    return later
