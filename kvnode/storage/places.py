"""The places in a node's directory that can hold content outside the live database.

Erasure rewrites only the live database, so a receipt must name every other place.

Rules
-----
1. Code that moves or copies a database gets the path from ``SetAside``, and code that looks for
   such a database calls this module (``tests/unit/kvnode/storage/test_places.py``).
2. LevelDB creates no subdirectories. So any subdirectory counts as a place, even if its name is
   unknown: it may come from another release, from an operator, or from LevelDB's repair tool.
3. The file system's own entries are exempt, because they belong to the medium. ``lost+found``
   counts if the node may list it and fsck has put files there.
4. Stele creates a place only while the node's database is closed.

LevelDB's unfinished and obsolete files are part of the live database. It removes them when it is
opened, and ``kvnode.storage.leveldb`` checks that they are gone after each rewrite.
"""

import os
from contextlib import suppress
from enum import Enum
from pathlib import Path

from kvnode.storage.disk import SYSTEM_FILE_NAMES


class SetAside(Enum):
    """The kinds of database that Stele keeps beside the live one, by the prefix of their name."""

    #: A corrupt database, which the node has replaced (``kvnode.storage.recovery.replacement``).
    DAMAGED = "damaged-"
    #: The working copy of a damaged database (``kvnode.replica.old_databases``). An earlier release
    #: used names with this prefix for a copy that then replaced the database.
    RECOVERY_COPY = "taking-back"
    #: The files of a local cluster's node, after ``stele replace`` or ``stele forget``.
    REPLACED = "replaced-"

    def path(self, directory: Path, suffix: str = "") -> Path:
        return directory / f"{self.value}{suffix}"

    def find(self, directory: Path) -> list[Path]:
        """Return the databases of this kind in a node's directory, oldest first."""
        return sorted(directory.glob(f"{self.value}*"))


def is_set_aside(path: Path) -> bool:
    """Return whether an entry of a node's directory is a database that Stele has set aside."""
    return path.name.startswith(tuple(kind.value for kind in SetAside))


def places_outside_database(directory: Path) -> list[Path]:
    """Return the directories that may hold a node's content, other than its live database.

    This lists the whole directory, so do not call it in the event loop. Raises OSError.
    """
    with os.scandir(directory) as entries:
        names = [entry.name for entry in entries if entry.is_dir()]
    places = [directory / name for name in sorted(names) if name not in SYSTEM_FILE_NAMES]
    with suppress(FileNotFoundError, PermissionError):
        if any((directory / "lost+found").iterdir()):
            places.append(directory / "lost+found")
    # The local clusters of older releases kept a replaced database beside the node's directory.
    beside = sorted(directory.parent.glob(f"{directory.name}.{SetAside.REPLACED.value}*"))
    return [*beside, *places]


def still_exists(place: Path) -> bool:
    """Return whether a place that was found earlier is still there. Raises OSError."""
    try:
        place.stat()
    except FileNotFoundError:
        return False
    return True
