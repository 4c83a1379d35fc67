"""Saves a few bytes durably, as a *note* outside the database, while the disk is full.

A node must durably record its own start before it contacts its peers. It must also durably record
that a peer has started, before it confirms this to the peer. Without notes, one node's full disk
would therefore keep both that node and its peers from starting.

A note is the name of an empty file in the node's directory, so it needs no data block. It is
removed once the database has the same information. Replaying a note twice must be harmless.
"""

import re
from pathlib import Path
from typing import NamedTuple

from kvnode.runtime.paths import exists
from kvnode.storage.disk import sync_directory


class DiskFullNote(NamedTuple):
    """A few bytes that are stored as the name of an empty file, which works on a full disk."""

    kind: str
    content: bytes

    def path(self, directory: Path) -> Path:
        return directory / f"note-{self.kind}-{self.content.hex()}"


def write_disk_full_note(directory: Path, note: DiskFullNote) -> bool:
    """Durably save a few bytes (``note``) in the name of an empty file, even on a full disk.

    Returns False if the same note was already saved. Raises OSError.
    """
    is_new = not exists(note.path(directory))
    note.path(directory).touch()
    sync_directory(directory)
    return is_new


def read_disk_full_notes(directory: Path, kind: str) -> list[DiskFullNote]:
    """Return the notes of one kind that ``write_disk_full_note`` saved, sorted by content.

    Raises OSError.
    """
    pattern = re.compile(rf"note-{kind}-((?:[0-9a-f]{{2}})+)")
    matches = (pattern.fullmatch(path.name) for path in directory.iterdir())
    return sorted(DiskFullNote(kind, bytes.fromhex(match[1])) for match in matches if match)
