"""Mends what a power cut leaves in the files of a database, before LevelDB opens them.

It also finds damage that LevelDB overlooks: a length that leads past the end of a log, zeros
between batches, and a missing log.

LevelDB itself removes other remains of a power cut: tables and logs that no list names, and a new
list of tables or ``CURRENT`` file (``*.dbtmp``) that was not yet in use. It syncs each of these
before it names it. An empty log is whole.

Rules
-----
1. The last batch of the newest log may be torn (``kvnode.storage.recovery.logcheck``). It is cut
   off, because LevelDB would otherwise call the whole database corrupt. This batch was acknowledged
   to nobody, for its sync never ended. Nor was a later one written, for that waits for the sync.
2. If batches are not synced one by one (``storage.fsync`` is "interval" or "os"), several may have
   been in flight, in two logs. The first one that is torn or lacks a sector is cut off, with all
   that follow. So no later write stays without an earlier one. For the same reason the newer log is
   emptied if the older one is whole but ends too early: LevelDB numbers all changes.
3. The last change of the list of tables may be torn. It is cut off if all files are there that the
   list names without this change, for LevelDB removes them only after it has synced the change.
4. Anything else that is not whole is damage. Then no file is changed.

Source: LevelDB 1.23, db/db_impl.cc (Open, MakeRoomForWrite, Write), db/version_set.cc
(LogAndApply), db/filename.cc (SetCurrentFile), util/env_posix.cc (Sync).
"""

import os
from collections.abc import Sequence
from io import BytesIO
from pathlib import Path
from typing import NamedTuple

from kvnode.storage.recovery.logcheck import (
    Break,
    Tables,
    changes_in,
    find_broken_batch,
    read_tables,
)


class Cut(NamedTuple):
    file: Path
    at: int
    size_bytes: int

    def __str__(self) -> str:
        return f"{self.size_bytes - self.at} bytes at the end of {self.file.name}"


class Found(NamedTuple):
    """What ``inspect_files`` found in the files of a database."""

    #: Why the database must not be opened, in words; None if no damage was found.
    damage: str | None
    #: What a power cut left unfinished, in the order in which it must be cut off. Empty if there is
    #: damage.
    cuts: Sequence[Cut] = ()


def inspect_files(directory: Path, *, synced: bool = True) -> Found:
    """Check the files of a database that no process has open. Raises OSError.

    Args:
        synced: Whether each batch was synced before the next one was written (rule 2).
    """
    manifest = _manifest(directory)
    if manifest is None:
        return Found("its CURRENT file names no list of tables")
    content = manifest.read_bytes()
    cuts = []
    if broken := find_broken_batch(BytesIO(content)):
        cuts.append(Cut(manifest, broken.at, len(content)))
    tables = read_tables(content[: broken.at] if broken else content)
    damaged = f"{manifest.name} is damaged at byte {broken.at if broken else 0}"
    if tables is None or tables.log_number is None or (broken and broken.is_corruption):
        return Found(damaged)
    missing = _missing(directory, tables)
    if missing is not None:
        return Found(damaged if broken else f"{missing} is missing")
    logs = _logs(directory, tables.log_number)
    for place, log in enumerate(logs):
        with log.open("rb") as opened:
            broken = find_broken_batch(opened)
        if broken is None and (synced or _is_followed(log, logs[place + 1 :])):
            continue
        if broken and not _is_unfinished(broken, is_last=log == logs[-1], synced=synced):
            return Found(f"{log.name} is damaged at byte {broken.at}")
        # The newest log is cut first. If that is interrupted, the next start finds the rest.
        sizes = [(later, later.stat().st_size) for later in reversed(logs[place + 1 :])]
        cuts += [Cut(later, 0, size_bytes) for later, size_bytes in sizes if size_bytes]
        if broken:
            cuts.append(Cut(log, broken.at, log.stat().st_size))
        break
    return Found(None, cuts)


def truncate_torn(directory: Path, *, synced: bool) -> Sequence[Cut]:
    """Cut off what ``inspect_files`` finds unfinished, and return what that was. Raises OSError."""
    cuts = inspect_files(directory, synced=synced).cuts
    for cut in cuts:
        with cut.file.open("r+b") as opened:
            opened.truncate(cut.at)
            os.fsync(opened.fileno())
    return cuts


def manifest_tables(directory: Path) -> Sequence[Path]:
    """Return the tables that belong to a database, as far as its list of tables is whole.

    Others may lie beside them, which were being written when the process ended. Raises OSError.
    """
    manifest = _manifest(directory) if (directory / "CURRENT").is_file() else None
    tables = read_tables(manifest.read_bytes()) if manifest is not None else None
    live = tables.live if tables is not None else frozenset()
    return [
        table
        for table in sorted(directory.glob("*.ldb"))
        if table.stem.isdecimal() and int(table.stem) in live
    ]


def _is_unfinished(broken: Break, *, is_last: bool, synced: bool) -> bool:
    if synced:
        return is_last and not broken.is_corruption
    return broken.has_missing_sector or not broken.is_corruption


def _is_followed(log: Path, later: Sequence[Path]) -> bool:
    """Return whether no write is missing between a whole log and the next one (rule 2)."""
    if not later:
        return True
    before, since = changes_in(log.read_bytes()), changes_in(later[0].read_bytes())
    return before is not None and (since is None or since.first == before.stop)


def _manifest(directory: Path) -> Path | None:
    """Return the list of tables that ``CURRENT`` names; None if it names none."""
    name = (directory / "CURRENT").read_bytes().decode(errors="replace")
    known = name.startswith("MANIFEST-") and name.endswith("\n")
    manifest = directory / name.rstrip("\n")
    return manifest if known and "/" not in name and manifest.is_file() else None


def _missing(directory: Path, tables: Tables) -> str | None:
    """Return the name of a missing file that a list of tables names; None if all are there."""
    log = f"{tables.log_number:06d}.log"
    if tables.log_number and not (directory / log).exists():
        return f"the log {log}"
    for table in sorted(tables.live):
        if not any((directory / f"{table:06d}{end}").exists() for end in (".ldb", ".sst")):
            return f"the table {table:06d}.ldb"
    return None


def _logs(directory: Path, first: int) -> Sequence[Path]:
    """The logs whose writes are not in tables, the oldest first, without empty ones at the end."""
    numbered = {int(log.stem): log for log in directory.glob("*.log") if log.stem.isdecimal()}
    later = [numbered[number] for number in sorted(numbered) if number >= first]
    while later and not later[-1].stat().st_size:
        later.pop()
    return later
