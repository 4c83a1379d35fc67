"""``LocalCopies`` keeps a writer's recent uploads and downloads, because a clean-up rereads files.

The copies are spools, so they leave no content behind. A file's name is never used for other
content while its writer is the only one.
"""

import shutil
from collections.abc import Collection
from typing import IO, Final

from cluster.spool import Spool, SpooledFile, spool_directory

_BYTES_MAX: Final = 1024**3
#: The copies get at most this share of the space that the temporary directory has for them.
_SPACE_SHARE: Final = 0.25
#: Each needs a file descriptor, or some memory.
_FILES_MAX: Final = 128


class LocalCopies:
    """The least recently used copy is evicted first. A reader keeps its copy alive."""

    def __init__(self) -> None:
        self._spools: dict[str, Spool] = {}

    def open(self, name: str) -> IO[bytes] | None:
        if (spool := self._spools.pop(name, None)) is None:
            return None
        self._spools[name] = spool
        return SpooledFile(spool, 0, spool.size).open()

    def add(self, name: str, spool: Spool) -> None:
        """Take over a spool, which the caller must not close."""
        self._spools.pop(name, None)
        used = sum(other.size for other in self._spools.values())
        limit = min(_BYTES_MAX, _SPACE_SHARE * (shutil.disk_usage(spool_directory()).free + used))
        while self._spools and (used + spool.size > limit or len(self._spools) >= _FILES_MAX):
            used -= self._spools.pop(next(iter(self._spools))).size
        self._spools[name] = spool

    def retain(self, names: Collection[str]) -> None:
        self._spools = {name: spool for name, spool in self._spools.items() if name in names}
