"""Marks a database that ``stele serve --backup`` has not finished restoring.

Such a database lacks documents and tombstones, and an erasure in it would be undone. The marker is
in the node's directory, so that it also stops a node that another command starts, or a copy.

A second marker is for an *outdated* database, which is intact, but older than its backup. Unlike
the first, an operator may remove it.
"""

from pathlib import Path
from typing import Final

from kvnode.errors import CannotStart
from kvnode.runtime.paths import exists
from kvnode.storage.disk import sync_directory, write_synced

#: It is empty, so that it does not count as a place for content (``kvnode.storage.places``).
_MARKER_NAME: Final = "RESTORING"
_OUTDATED_MARKER_NAME: Final = "OUTDATED"


def mark_as_restoring(directory: Path) -> None:
    write_synced(directory / _MARKER_NAME, "")
    sync_directory(directory)


def mark_as_restored(directory: Path) -> None:
    (directory / _MARKER_NAME).unlink(missing_ok=True)
    mark_as_current(directory)


def mark_as_outdated(directory: Path) -> None:
    write_synced(directory / _OUTDATED_MARKER_NAME, "")
    sync_directory(directory)


def mark_as_current(directory: Path) -> None:
    (directory / _OUTDATED_MARKER_NAME).unlink(missing_ok=True)
    sync_directory(directory)


def is_outdated(directory: Path) -> bool:
    return exists(directory / _OUTDATED_MARKER_NAME)


def is_restoring(directory: Path) -> bool:
    return exists(directory / _MARKER_NAME)


def require_restored(directory: Path) -> None:
    """Raise CannotStart if the database in a directory is only partly restored, or outdated."""
    try:
        is_marked, is_old = is_restoring(directory), is_outdated(directory)
    except OSError as error:
        raise CannotStart(f"cannot check the database in {directory}: {error}") from error
    if is_marked:
        raise CannotStart(
            f"the restore of {directory} has not finished, so it must not serve; continue with "
            "`stele serve --backup TARGET`"
        )
    if is_old:
        raise CannotStart(
            f"{directory} is older than its backup, so it may have erased documents; catch up with "
            "`stele serve --backup TARGET`, or accept that with `stele serve --as-is`"
        )
