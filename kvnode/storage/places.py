"""The places in a node's directory that can hold content outside the live database.

Erasure rewrites only the live database, so a receipt must name every other place.

Rules
-----
1. Code that moves or copies a database gets the path from ``SetAside``, and code that looks for
   such a database calls this module (``tests/unit/kvnode/storage/test_places.py``).
2. Every entry counts as a place, unless it is an empty file or one of the node's own files. It may
   come from another release, from an operator, from a crash, or from LevelDB's repair tool. An
   entry that cannot be examined counts too.
3. The file system's own directories belong to the medium, and an operator may be unable to remove
   them. So they are only reported as unchecked. ``lost+found`` counts if the node may list it and
   fsck has put files there.
4. Stele creates a place only while the node's database is closed.

LevelDB's unfinished and obsolete files are part of the live database. It removes them when it is
opened, and ``kvnode.storage.leveldb`` checks that they are gone after each rewrite.
``kvnode.storage.strays`` finds the files that merely have such a name.
"""

import errno
import glob
import os
import re
from collections.abc import Iterable
from enum import Enum
from itertools import islice
from pathlib import Path
from typing import Final

from kvnode.runtime.paths import files_like
from kvnode.storage.disk import BALLAST_FILE_NAME, SYSTEM_FILE_NAMES
from kvnode.storage.recovery.mapped import FATAL_SIGNAL_FILE_NAME
from kvnode.storage.sealing.page_files import KEY_FILE_NAMES

#: The limit on the places in one report. The others are named once these have been removed.
PLACES_NAMED_MAX: Final = 20
#: The names that LevelDB gives to its tables, logs, temporary files and manifests.
LEVELDB_NUMBERED_FILE: Final = re.compile(r"[0-9]+\.(ldb|sst|log|dbtmp)|MANIFEST-[0-9]+")
#: The other files of a running node, except those that are always empty.
_OWN_FILE_NAMES: Final = frozenset(
    {"CURRENT", "LOG", "LOG.old", BALLAST_FILE_NAME, FATAL_SIGNAL_FILE_NAME, *KEY_FILE_NAMES}
)
_LOST_FILES_NAME: Final = "lost+found"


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
        return files_like(directory, f"{self.value}*")


def is_set_aside(path: Path) -> bool:
    """Return whether an entry of a node's directory is a database that Stele has set aside."""
    return path.name.startswith(tuple(kind.value for kind in SetAside))


def is_old_database(place: str) -> bool:
    """Return whether a place is a database that Stele has set aside, in or beside its directory."""
    path = Path(place)
    return is_set_aside(path) or f".{SetAside.REPLACED.value}" in path.name


def places_outside_database(directory: Path) -> list[Path]:
    """Return the entries that may hold a node's content, other than its live database.

    This lists the whole directory, so do not call it in the event loop. Raises OSError.
    """
    with os.scandir(directory) as entries:
        places = sorted(Path(entry.path) for entry in entries if _may_hold_content(entry))
    # The local clusters of older releases kept a replaced database beside the node's directory.
    pattern = f"{glob.escape(directory.name)}.{SetAside.REPLACED.value}*"
    return [*_siblings_like(directory, pattern), *places]


def _siblings_like(directory: Path, pattern: str) -> list[Path]:
    try:
        return files_like(directory.parent, pattern)
    except PermissionError:
        # A local cluster may list its own directories, so this parent is not one of those.
        return []


def _may_hold_content(entry: os.DirEntry[str]) -> bool:
    name = entry.name
    try:
        if entry.is_dir(follow_symlinks=False):
            if name == _LOST_FILES_NAME:
                return bool(_has_entries(Path(entry.path)))
            return name not in SYSTEM_FILE_NAMES
        if not entry.is_file(follow_symlinks=False):
            # Keys are overwritten through a link, whereas removing a linked table leaves its data.
            return name not in KEY_FILE_NAMES
        is_own = name in _OWN_FILE_NAMES or LEVELDB_NUMBERED_FILE.fullmatch(name)
        return not is_own and entry.stat(follow_symlinks=False).st_size > 0
    except FileNotFoundError:
        return False
    except OSError:
        # Nothing is known about the entry, so the receipt names it.
        return True


def _has_entries(directory: Path) -> bool | None:
    """Return whether a directory has entries, or None if it may not be listed. Raises OSError."""
    try:
        with os.scandir(directory) as entries:
            return any(entries)
    except PermissionError:
        return None


def unjudged_system_directories(directory: Path) -> list[Path]:
    """Return the file system's own directories that may have files, and are no places (rule 3)."""
    unjudged = []
    for path in sorted(directory / name for name in SYSTEM_FILE_NAMES):
        try:
            has_entries = _has_entries(path)
        except FileNotFoundError, NotADirectoryError:
            continue
        except OSError:
            has_entries = None
        if has_entries is None or (has_entries and path.name != _LOST_FILES_NAME):
            unjudged.append(path)
    return unjudged


def name_remaining(places: Iterable[Path]) -> list[str]:
    """Return the first of some places that are still there, as valid Unicode."""
    remaining = islice(filter(still_exists, places), PLACES_NAMED_MAX)
    return [os.fsencode(place).decode(errors="backslashreplace") for place in remaining]


def still_exists(place: Path) -> bool:
    """Return whether a place that was found earlier may still be there."""
    try:
        place.lstat()
    except OSError as error:
        return error.errno != errno.ENOENT
    return True
