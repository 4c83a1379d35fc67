"""Saves a few bytes durably, as a *note* outside the database, while the disk is full.

A node may talk to its peers only after its start is durable, and confirms a peer's start only after
that is durable. Without notes, a node on a full disk could neither start nor let its peers start.

A note is the name of an empty file in the node's directory, so it needs no data block. It is
removed once the database has the same information. Replaying a note twice must be harmless.
"""

import re
from pathlib import Path
from typing import NamedTuple

from kvnode.storage.disk import sync_directory


class Note(NamedTuple):
    """A few bytes that are stored as the name of an empty file, which works on a full disk."""

    kind: str
    content: bytes

    def path(self, directory: Path) -> Path:
        return directory / f"note-{self.kind}-{self.content.hex()}"


def write_note(directory: Path, note: Note) -> bool:
    """Make a note durable, and return whether it is new. Raises OSError."""
    is_new = not note.path(directory).exists()
    note.path(directory).touch()
    sync_directory(directory)
    return is_new


def read_notes(directory: Path, kind: str) -> list[Note]:
    """Return the notes of one kind, ordered by content. Raises OSError."""
    pattern = re.compile(rf"note-{kind}-((?:[0-9a-f]{{2}})+)")
    matches = (pattern.fullmatch(path.name) for path in directory.iterdir())
    return sorted(Note(kind, bytes.fromhex(match[1])) for match in matches if match)
