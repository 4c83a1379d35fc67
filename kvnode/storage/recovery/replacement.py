"""Moves a corrupt database to a subdirectory, and creates an empty one to rebuild from peers.

Rules
-----
1. Only a corrupt database is replaced: a checksum fails, or a file is missing or truncated. On any
   other problem the node does not start and changes nothing. Examples are a database that is locked
   or belongs to another node, an unreadable or full disk, and a directory that never held a
   database.
2. Nothing is deleted. The files move to ``damaged-<UTC time>`` inside the same directory, because
   that directory may be the root of a file system.
3. The new database has a ``ReplacedDatabaseMarker``. Without it, the node would treat its missing
   documents as deleted or never created.
4. A marker file flags the old database as corrupt. The file is written before the replacement and
   removed after it, so an interrupted replacement is repeated at the next start.
"""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import chain, count
from pathlib import Path
from typing import Final

from kvnode.errors import CannotStart, Damage, DatabaseCorrupt
from kvnode.runtime.paths import exists
from kvnode.storage.database import check_key_readable, create_database, lock_database
from kvnode.storage.disk import (
    BALLAST_FILE_NAME,
    SYSTEM_FILE_NAMES,
    sync_directory,
    write_synced,
)
from kvnode.storage.identity import DatabaseIdentity, ReplacedDatabaseMarker
from kvnode.storage.keys import IDENTITY_KEY, REPLACED_DATABASE_MARKER_KEY
from kvnode.storage.places import SetAside, is_set_aside
from kvnode.storage.recovery.mapped import FATAL_SIGNAL_FILE_NAME
from kvnode.storage.recovery.powercut import TornWrite, truncate_torn_batches

#: The marker file, which contains the reason why the database must not be opened again. Its last
#: line is the kind of ``Damage``, if that is known.
CORRUPTION_MARKER_NAME: Final = "DAMAGED"
#: A marker file in an old database's directory, once its data has been merged into the live one.
RECOVERED_MARKER_NAME: Final = "TAKEN-BACK"
#: The files that are not part of the database, and are not moved.
_NON_DATABASE_FILES: Final = (
    "LOCK",
    CORRUPTION_MARKER_NAME,
    BALLAST_FILE_NAME,
    FATAL_SIGNAL_FILE_NAME,
)


def replace_if_corrupt(
    directory: Path, identity: DatabaseIdentity, now_ms: int
) -> ReplacedDatabaseMarker | None:
    """If a node's database is corrupt, move it to a subdirectory and create an empty one.

    Returns the new database's ``ReplacedDatabaseMarker``, or None if the old database is intact.
    Raises CannotStart if there is no space for a new database, or if the old one cannot be opened
    for a reason other than corruption (see rule 1 in the module docstring).
    """
    try:
        if any(
            exists(SetAside.RECOVERY_COPY.path(directory, f".{state}"))
            for state in ("complete", "moving-in")
        ):
            raise CannotStart(
                f"an earlier release was interrupted while recovering the database in {directory}: "
                "start the node with that release once to finish the recovery"
            )
        found = _find_corruption(directory)
        return None if found is None else _replace_database(directory, identity, now_ms, *found)
    except OSError as error:
        msg = f"cannot replace the corrupt database in {directory}: {error}"
        raise CannotStart(msg) from error


def truncate_torn_writes(directory: Path, *, synced: bool) -> Sequence[TornWrite]:
    """Truncate writes that a crash left incomplete, and list them. Raises CannotStart."""
    try:
        if not exists(directory / "CURRENT") or exists(directory / CORRUPTION_MARKER_NAME):
            return ()
        with lock_database(directory):
            return truncate_torn_batches(directory, synced=synced)
    except OSError as error:
        msg = f"cannot check the database in {directory} for unfinished writes: {error}"
        raise CannotStart(msg) from error


def mark_corrupt(directory: Path, reason: str, damage: Damage = Damage.OTHER) -> None:
    """Mark the database as corrupt, so that the next start replaces it. Raises OSError."""
    write_synced(directory / CORRUPTION_MARKER_NAME, f"{reason}\n{damage}" if damage else reason)
    sync_directory(directory)


def has_unrecovered_old_database(directory: Path) -> bool:
    """Return whether ``directory`` holds an old database whose data was never recovered.

    An old database is one that was moved to a subdirectory because it seemed corrupt.
    """
    return any(
        not exists(aside / RECOVERED_MARKER_NAME) for aside in SetAside.DAMAGED.find(directory)
    )


def _find_corruption(directory: Path) -> tuple[str, Damage] | None:
    mark = directory / CORRUPTION_MARKER_NAME
    if exists(mark):
        text = mark.read_text(encoding="utf-8", errors="replace")
        reason, _, last_line = text.rpartition("\n")
        damage = next((kind for kind in Damage if kind == last_line), Damage.OTHER)
        return (reason if damage else text), damage
    try:
        check_key_readable(directory, IDENTITY_KEY)
    except DatabaseCorrupt as error:
        return str(error), error.damage
    return None


def _replace_database(
    directory: Path, identity: DatabaseIdentity, now_ms: int, reason: str, damage: Damage
) -> ReplacedDatabaseMarker:
    with lock_database(directory):
        mark_corrupt(directory, reason, damage)
        aside = unused_path_for_old_database(directory, now_ms)
        aside.mkdir()
        for path in database_files(directory):
            path.rename(aside / path.name)
        sync_directory(aside)
        sync_directory(directory)
        replaced = ReplacedDatabaseMarker(now_ms, reason, aside.name, damage)
        rows = {IDENTITY_KEY: identity.encode(), REPLACED_DATABASE_MARKER_KEY: replaced.encode()}
        create_database(directory, dict(rows))
        (directory / CORRUPTION_MARKER_NAME).unlink()
        sync_directory(directory)
    return replaced


def unused_path_for_old_database(directory: Path, now_ms: int) -> Path:
    now = datetime.fromtimestamp(now_ms / 1000, UTC)
    time = f"{now:%Y%m%dT%H%M%SZ}"
    suffixes = chain([time], (f"{time}-{number}" for number in count(2)))
    paths = (SetAside.DAMAGED.path(directory, suffix) for suffix in suffixes)
    return next(path for path in paths if not exists(path))


def database_files(directory: Path) -> Iterator[Path]:
    for path in sorted(directory.iterdir()):
        stays = path.name in _NON_DATABASE_FILES or path.name in SYSTEM_FILE_NAMES
        if not stays and not is_set_aside(path):
            yield path
