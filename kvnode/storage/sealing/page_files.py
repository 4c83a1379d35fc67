"""The two files in a node's directory that hold its keys."""

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

from kvnode.errors import CannotStart
from kvnode.runtime.paths import exists
from kvnode.storage.disk import sync_directory
from kvnode.storage.sealing.node_keys import NodeKeys, require_keys
from kvnode.storage.sealing.pages import needed_key_ids, scan_pages

KEY_FILE_NAMES: Final = ("KEYS.0", "KEYS.1")
#: Marks a database that was replaced because of KeyFilesMismatch, so ``stele recover`` offers it.
MISMATCH_MARKER_NAME: Final = "MISMATCHED-KEYS"


class DiskPageFile:
    """A ``PageFile`` on disk. It is created if it is missing, unless it is only read."""

    def __init__(self, path: Path, *, read_only: bool = False) -> None:
        self._path = path
        mode = os.O_RDONLY if read_only else os.O_RDWR | os.O_CREAT
        self.descriptor = os.open(path, mode | os.O_CLOEXEC, 0o600)

    def read(self, offset: int, size: int) -> bytes:
        return os.pread(self.descriptor, size, offset)

    def write(self, offset: int, page: bytes) -> None:
        while page:
            written = os.pwrite(self.descriptor, page, offset)
            offset, page = offset + written, page[written:]

    def sync(self) -> None:
        os.fdatasync(self.descriptor)
        # Otherwise new keys would be lost at the next start, and destroyed keys would be back.
        if not os.path.samestat(os.fstat(self.descriptor), self._path.stat()):
            raise OSError(errno.ESTALE, "the key file was replaced while in use", str(self._path))

    def size(self) -> int:
        return os.fstat(self.descriptor).st_size

    def truncate(self, size: int) -> None:
        os.ftruncate(self.descriptor, size)

    def drop_cache(self) -> None:
        os.posix_fadvise(self.descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def close(self) -> None:
        os.close(self.descriptor)


def has_key_files(directory: Path) -> bool:
    return any(exists(directory / name) for name in KEY_FILE_NAMES)


def require_node_keys(directory: Path, node_keys: NodeKeys) -> None:
    """Check for a missing node key before anything else opens a database, and change no file.

    Raises NodeKeyMissing or CannotStart.
    """
    try:
        with _reading_key_files(directory) as files:
            require_keys(needed_key_ids(files), node_keys.all)
    except OSError as error:
        raise CannotStart(f"cannot use the database's key files: {error}") from error


def key_ids_in(directory: Path) -> set[int] | None:
    """Return the node keys that a closed database may need; None if some page does not tell."""
    try:
        with _reading_key_files(directory) as files:
            pages = list(scan_pages(files))
    except OSError:
        return None
    if not all(page.trailers and not page.has_read_error for page in pages):
        return None
    return {trailer.key_id for page in pages for trailer in page.trailers}


@contextmanager
def _reading_key_files(directory: Path) -> Iterator[list[DiskPageFile]]:
    with ExitStack() as opened:
        paths = [directory / name for name in KEY_FILE_NAMES if exists(directory / name)]
        yield [opened.enter_context(closing(DiskPageFile(path, read_only=True))) for path in paths]


def open_key_files(directory: Path) -> list[DiskPageFile]:
    """Open both files, and durably create any that is missing. Raises OSError."""
    files: list[DiskPageFile] = []
    try:
        for name in KEY_FILE_NAMES:
            _unshare(directory / name)
            files += [DiskPageFile(directory / name)]
        sync_directory(directory)
    except OSError:
        for file in files:
            file.close()
        raise
    return files


def _unshare(path: Path) -> None:
    """Replace a file that has other hard links with a copy.

    A directory that was copied with ``cp -al`` would otherwise destroy the keys of its original.
    """
    copy = path.with_name(f"{path.name}.copy")
    copy.unlink(missing_ok=True)
    if exists(path) and path.stat().st_nlink > 1:
        shutil.copy(path, copy)
        with copy.open("rb") as opened:
            os.fsync(opened.fileno())
        copy.replace(path)
