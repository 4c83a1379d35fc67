"""Puts a damaged database aside, and makes an empty one that is filled from the node's peers.

Rules
-----
1. Only a damaged database is replaced: a checksum fails, or a file is missing or cut off. In other
   cases the node refuses to start and changes nothing. These are a database that another process
   has open or that belongs to another node, a disk that can't be read, and a directory that never
   held a database. A full disk is no damage either.
2. Nothing is deleted. The files move to ``damaged-<UTC time>`` within the same directory, because
   the directory may be the root of a file system.
3. The new database has a row that says that it is a replacement (``Replaced``). Without it the node
   would take the documents that it lacks for deleted, or for never created.
4. A file marks the database as damaged. It is written first and removed last, so an interrupted
   replacement is done again at the next start.
"""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import chain, count
from pathlib import Path
from typing import Final

from kvnode.errors import CannotStart, DatabaseCorrupt
from kvnode.storage.database import check_key, create_database, locked
from kvnode.storage.disk import BALLAST_NAME, FILESYSTEM_ENTRIES, sync_directory, write_synced
from kvnode.storage.identity import Identity, Replaced
from kvnode.storage.keys import IDENTITY_KEY, REPLACED_KEY
from kvnode.storage.recovery.mapped import FAULT_NAME
from kvnode.storage.recovery.powercut import Cut, truncate_torn

#: The mark: a file that says why the database beside it must not be opened again.
MARK_NAME: Final = "DAMAGED"
ASIDE_PREFIX: Final = "damaged-"
#: A file in a directory that was put aside. It says that the database in use has all its content.
TAKEN_NAME: Final = "TAKEN-BACK"
#: The directory for the copy from which ``kvnode.replica.takeback`` reads. An earlier release put
#: such a copy, whose name began like that, in the place of the database.
TAKING_NAME: Final = "taking-back"
#: Files that do not belong to the database and stay in their place.
_STAY: Final = ("LOCK", MARK_NAME, BALLAST_NAME, FAULT_NAME)


def replace_if_corrupt(directory: Path, identity: Identity, now_ms: int) -> Replaced | None:
    """Put a node's database aside if it is damaged, and make a new one.

    Returns the note in the new database; None if the old one is whole. Raises CannotStart if the
    old one can't be opened for another reason (rule 1), or there is no space for a new one.
    """
    if any((directory / f"{TAKING_NAME}.{state}").exists() for state in ("complete", "moving-in")):
        raise CannotStart(
            f"an earlier release was interrupted while it took back the database in {directory}: "
            "start the node with that release once, which finishes it"
        )
    try:
        reason = _damage(directory)
        return _replace(directory, identity, now_ms, reason) if reason is not None else None
    except OSError as error:
        msg = f"cannot put the damaged database in {directory} aside: {error}"
        raise CannotStart(msg) from error


def truncate_torn_writes(directory: Path, *, synced: bool) -> Sequence[Cut]:
    """Cut off what a power cut left unfinished. Raises CannotStart."""
    if not (directory / "CURRENT").exists() or (directory / MARK_NAME).exists():
        return ()
    try:
        with locked(directory):
            return truncate_torn(directory, synced=synced)
    except OSError as error:
        msg = f"cannot check the database in {directory} for unfinished writes: {error}"
        raise CannotStart(msg) from error


def mark_corrupt(directory: Path, reason: str) -> None:
    """Mark the database as damaged, so that the next start puts it aside. Raises OSError."""
    write_synced(directory / MARK_NAME, reason)
    sync_directory(directory)


def has_set_aside(directory: Path) -> bool:
    """Return whether a database was put aside in this directory, and not taken back since."""
    return any(not (aside / TAKEN_NAME).exists() for aside in directory.glob(f"{ASIDE_PREFIX}*"))


def _damage(directory: Path) -> str | None:
    mark = directory / MARK_NAME
    if mark.exists():
        return mark.read_text(encoding="utf-8", errors="replace")
    try:
        check_key(directory, IDENTITY_KEY)
    except DatabaseCorrupt as error:
        return str(error)
    return None


def _replace(directory: Path, identity: Identity, now_ms: int, reason: str) -> Replaced:
    with locked(directory):
        mark_corrupt(directory, reason)
        aside = new_aside(directory, now_ms)
        aside.mkdir()
        for path in database_files(directory):
            path.rename(aside / path.name)
        sync_directory(aside)
        sync_directory(directory)
        replaced = Replaced(now_ms, reason, aside.name)
        rows = {IDENTITY_KEY: identity.encode(), REPLACED_KEY: replaced.encode()}
        create_database(directory, dict(rows))
        (directory / MARK_NAME).unlink()
        sync_directory(directory)
    return replaced


def new_aside(directory: Path, now_ms: int) -> Path:
    name = f"{ASIDE_PREFIX}{datetime.fromtimestamp(now_ms / 1000, UTC):%Y%m%dT%H%M%SZ}"
    names = chain([name], (f"{name}-{number}" for number in count(2)))
    return next(directory / one for one in names if not (directory / one).exists())


def database_files(directory: Path) -> Iterator[Path]:
    for path in sorted(directory.iterdir()):
        stays = path.name in _STAY or path.name in FILESYSTEM_ENTRIES
        if not stays and not path.name.startswith((ASIDE_PREFIX, TAKING_NAME)):
            yield path
