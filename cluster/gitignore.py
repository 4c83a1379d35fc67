"""Makes git ignore a directory with keys or documents, as a virtual environment does.

People run ``stele`` in their application's repository, where ``git add -A`` would stage both.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from kvnode.runtime.paths import is_file, lexists

IGNORE_FILE: Final = ".gitignore"
_HEADER: Final = "# Created by Stele, because this directory holds keys or documents.\n"


def create_ignore_file(directory: Path, patterns: Iterable[str] = ("*",)) -> None:
    """Create the directory's ignore file, unless it has one. Raises OSError."""
    from kvnode.storage.disk import replace_file  # noqa: PLC0415 (slow to import)

    if not lexists(path := directory / IGNORE_FILE):
        replace_file(path, _HEADER + "".join(f"{pattern}\n" for pattern in patterns))


def is_own_ignore_file(path: Path) -> bool:
    """Return whether ``create_ignore_file`` has written this file."""
    is_candidate = path.name == IGNORE_FILE and is_file(path)
    return is_candidate and path.read_bytes().startswith(_HEADER.encode())
