"""Encrypts and decrypts streams in the age format (https://c2sp.org/age), with pyrage.

pyrage turns the exceptions of a stream into errors of its own, even KeyboardInterrupt, and it
ignores a failure of its last write. So the streams are wrapped to keep their exceptions, and the
size of the result is checked against the format.
"""

import errno
import os
from collections.abc import Callable
from typing import IO, Final

import pyrage

from cluster.keys.key_file import BackupKeys

_HEADER_END_PREFIX: Final = b"--- "
NONCE_BYTES: Final = 16
CHUNK_BYTES: Final = 64 * 1024
TAG_BYTES: Final = 16


class DecryptionError(ValueError):
    """A file is truncated or corrupt, or none of the keys opens it."""


class _Transfer:
    """The reader and the writer that pyrage gets."""

    def __init__(self, source: IO[bytes], target: IO[bytes]) -> None:
        self._source, self._target = source, target
        self._error: BaseException | None = None
        self.written_bytes = 0

    def read(self, size: int) -> bytes:
        try:
            return self._source.read(size)
        except BaseException as error:
            self._error = self._error or error
            raise

    def write(self, content: bytes) -> int:
        try:
            self._target.write(content)
        except BaseException as error:
            self._error = self._error or error
            raise
        self.written_bytes += len(content)
        return len(content)

    def flush(self) -> None:
        """Do nothing, because the target's owner flushes it."""

    def run(self, function: Callable[..., None], keys: list[object]) -> str:
        """Process the whole source. Returns pyrage's own error, and raises those of the streams."""
        problem = ""
        self._source.seek(0)
        try:
            function(self, self, keys)
        except (pyrage.EncryptError, pyrage.DecryptError, OSError) as error:
            problem = str(error)
        if self._error is not None:
            raise self._error
        if problem.startswith(KeyboardInterrupt.__name__):
            # The signal was handled on entering ``read`` or ``write``.
            raise KeyboardInterrupt
        return problem


def encrypt(source: IO[bytes], target: IO[bytes], keys: BackupKeys) -> None:
    """Encrypt a seekable file into an empty one, which must be readable too. Raises OSError."""
    recipients = [pyrage.x25519.Recipient.from_str(recipient) for recipient in keys.recipients]
    problem = _Transfer(source, target).run(pyrage.encrypt_io, recipients)
    if problem or not _holds_plaintext_of_size(target, source.seek(0, os.SEEK_END)):
        raise OSError(errno.EIO, f"the encryption failed ({problem or 'incomplete output'})")


def decrypt(source: IO[bytes], target: IO[bytes], keys: BackupKeys) -> None:
    """Append the plaintext of a seekable file to ``target``. Raises DecryptionError or OSError."""
    transfer = _Transfer(source, target)
    if problem := transfer.run(pyrage.decrypt_io, [*keys.identities]):
        raise DecryptionError(problem)
    if not _holds_plaintext_of_size(source, transfer.written_bytes):
        raise DecryptionError("incomplete output")


def _holds_plaintext_of_size(file: IO[bytes], size: int) -> bool:
    """Return whether an age file is exactly as long as one with ``size`` bytes of plaintext."""
    file.seek(0)
    while (line := file.readline(CHUNK_BYTES)) and not line.startswith(_HEADER_END_PREFIX):
        pass
    header_bytes, chunks = file.tell(), max(1, -(-size // CHUNK_BYTES))
    return file.seek(0, os.SEEK_END) == header_bytes + NONCE_BYTES + size + chunks * TAG_BYTES
