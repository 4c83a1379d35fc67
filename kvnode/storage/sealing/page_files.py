"""The two files in a node's directory that hold its keys."""

import errno
import os
from pathlib import Path
from typing import Final

from kvnode.storage.disk import sync_directory

KEY_FILE_NAMES: Final = ("KEYS.0", "KEYS.1")


class DiskPageFile:
    """A ``kvnode.storage.sealing.key_file.PageFile`` on disk. It is created if it is missing."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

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

    def close(self) -> None:
        os.close(self.descriptor)


def has_key_files(directory: Path) -> bool:
    return any((directory / name).exists() for name in KEY_FILE_NAMES)


def open_key_files(directory: Path) -> list[DiskPageFile]:
    """Open both files, and durably create any that is missing. Raises OSError."""
    files: list[DiskPageFile] = []
    try:
        for name in KEY_FILE_NAMES:
            files += [DiskPageFile(directory / name)]
        sync_directory(directory)
    except OSError:
        for file in files:
            file.close()
        raise
    return files
