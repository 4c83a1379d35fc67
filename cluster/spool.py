"""Temporary files whose content is unreadable once the process has ended.

The blocks of a deleted file stay on the disk, out of the reach of any erasure. So a spool encrypts
its content with a random key that exists only in memory. AES in counter mode allows reads at any
offset. A spool only grows, because overwriting would reuse the key stream.
"""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from io import BufferedReader, RawIOBase
from pathlib import Path
from tempfile import SpooledTemporaryFile, gettempdir
from typing import IO, TYPE_CHECKING, Final, cast

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

#: See file-hierarchy(7).
_USUAL_DIRECTORY, _LARGE_FILES_DIRECTORY = "/tmp", "/var/tmp"  # noqa: S108 (files have no names)
#: A spool of up to this size creates no file.
_MEMORY_BYTES_MAX: Final = 2 * 1024 * 1024
_READ_BUFFER_BYTES: Final = 64 * 1024
_AES_BLOCK_BYTES: Final = 16
_KEY_BYTES: Final = 32


class SpoolError(OSError):
    """A temporary file cannot be used. ``filename`` is its directory."""


@cache
def _is_in_memory(directory: str) -> bool:
    """Return False if that is unknown, as without /proc."""
    kind = ""
    with suppress(OSError):
        # The last of several mounts in one place hides the others.
        for line in Path("/proc/self/mounts").read_text(errors="replace").splitlines():
            _, path, found, *_ = line.split(" ")
            kind = found if path == directory else kind
    return kind == "tmpfs"


def spool_directory() -> str:
    """Return the directory for temporary files, which can be as large as a backup's layer."""
    chosen = os.environ.get("TMPDIR")
    if chosen and not os.access(chosen, os.W_OK):
        # Python would use /tmp in silence, as in a unit that may not write to that directory.
        return chosen
    usual = gettempdir()
    is_default = not chosen and usual == _USUAL_DIRECTORY
    if is_default and _is_in_memory(usual) and os.access(_LARGE_FILES_DIRECTORY, os.W_OK):
        return _LARGE_FILES_DIRECTORY
    return usual


class _Seekable(RawIOBase):
    """A readable file on top of ``read_at``."""

    size = 0
    _position = 0

    def read_at(self, offset: int, size: int) -> bytes:
        raise NotImplementedError

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        self._position = offset + (0, self._position, self.size)[whence]
        return self._position

    def read(self, size: int | None = -1, /) -> bytes:
        content = self.read_at(self._position, self.size if size is None or size < 0 else size)
        self._position += len(content)
        return content

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer)
        content = self.read(len(view))
        view[: len(content)] = content
        return len(content)


class Spool(_Seekable):
    """An encrypted temporary file without a name. Methods raise SpoolError.

    Args:
        directory: Where the file is created. None: ``spool_directory``.
    """

    def __init__(self, directory: Path | None = None) -> None:
        self._directory = str(directory) if directory else spool_directory()
        self._file = SpooledTemporaryFile(  # noqa: SIM115 (``close`` closes it)
            _MEMORY_BYTES_MAX, dir=self._directory
        )
        self.clear()

    def clear(self) -> None:
        """Discard the content, and continue with a new key."""
        key = algorithms.AES(secrets.token_bytes(_KEY_BYTES))
        self._cipher = Cipher(key, modes.CTR(bytes(_AES_BLOCK_BYTES))).encryptor()
        self.size = self._position = 0

    def as_file(self) -> IO[bytes]:
        return cast("IO[bytes]", self)

    def writable(self) -> bool:
        return True

    def write(self, content: ReadableBuffer, /) -> int:
        """Append to the spool, whatever the position."""
        encrypted = self._apply_key_stream(self.size, bytes(content))
        with self._name_directory_in_errors():
            self._file.seek(self.size)
            self._file.write(encrypted)
        self.size = self._position = self.size + len(encrypted)
        return len(encrypted)

    def read_at(self, offset: int, size: int) -> bytes:
        with self._name_directory_in_errors():
            self._file.seek(offset)
            encrypted = self._file.read(max(0, min(size, self.size - offset)))
        return self._apply_key_stream(offset, encrypted)

    def close(self) -> None:
        super().close()
        with self._name_directory_in_errors():
            self._file.close()

    def _apply_key_stream(self, offset: int, content: bytes) -> bytes:
        block, skipped = divmod(offset, _AES_BLOCK_BYTES)
        self._cipher.reset_nonce(block.to_bytes(_AES_BLOCK_BYTES))
        self._cipher.update(bytes(skipped))
        return self._cipher.update(content)

    @contextmanager
    def _name_directory_in_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise SpoolError(error.errno, error.strerror, self._directory) from error


class SpooledFile(_Seekable):
    """One of several files that share a spool."""

    def __init__(self, spool: Spool, start: int, size: int) -> None:
        self._spool, self._start, self.size = spool, start, size

    def read_at(self, offset: int, size: int) -> bytes:
        return self._spool.read_at(self._start + offset, min(size, self.size - offset))

    def open(self) -> IO[bytes]:
        """Return a reader with a position of its own."""
        return BufferedReader(SpooledFile(self._spool, self._start, self.size), _READ_BUFFER_BYTES)
