"""Unwraps the slots of key files with node keys, and lists the node keys that a key file needs."""

import os
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import BinaryIO, Final

from crc32c import crc32c
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

KEY_BYTES: Final = 16
KEYS_PER_PAGE: Final = 254
PAGE_BYTES: Final = 4096
#: Two fields of a page's trailer.
_NUMBER: Final = slice(4072, 4076)
_GENERATION: Final = slice(4076, 4084)
_KEY_ID_BYTES: Final = 3
#: No key file has this many pages, so a higher number shows that a page's trailer is destroyed.
_PAGE_NUMBER_MAX: Final = 1 << 20
_INVERTED_CRC: Final = 0xFFFFFFFF


def derive_node_key(cluster_secret: bytes) -> bytes:
    return blake2b(key=cluster_secret, digest_size=32, person=b"stele-node-key").digest()


class Unwrapper:
    """The node keys that an audit has."""

    def __init__(self, node_keys: Iterable[bytes] = ()) -> None:
        keys = list(dict.fromkeys(node_keys))
        self.names = {_name_of(key) for key in keys}
        self._ciphers = [
            Cipher(algorithms.AES(_wrapping_key(key)), modes.ECB()).encryptor()  # noqa: S305
            for key in keys
        ]

    def candidates(self, slot: bytes) -> Iterator[bytes]:
        """Yield every sealing key that a slot may stand for. Its page may name the wrong key."""
        if len(slot) == KEY_BYTES and any(slot):
            for cipher in self._ciphers:
                yield cipher.update(slot)
            yield slot


def read_trailers(file: BinaryIO) -> Iterator[tuple[int, int, str]]:
    """Yield the position, number and node key of each page whose trailer is plausible.

    The key's name is empty if the page is not wrapped. Corrupt pages count too, because they may
    have intact slots. Raises OSError.
    """
    descriptor = file.fileno()
    for position in range(os.fstat(descriptor).st_size // PAGE_BYTES):
        page = os.pread(descriptor, PAGE_BYTES, position * PAGE_BYTES)
        number, generation = int.from_bytes(page[_NUMBER]), page[_GENERATION]
        if number < _PAGE_NUMBER_MAX and any(generation):
            # Only the CRC of a valid page proves that it is not wrapped.
            may_be_wrapped = any(generation[:-_KEY_ID_BYTES]) and _crc_difference(page)
            yield position, number, generation[-_KEY_ID_BYTES:].hex() if may_be_wrapped else ""


def starts_with_valid_page(file: BinaryIO) -> bool:
    """Return whether a file of any name is a copy of a key file. Raises OSError."""
    page = os.pread(file.fileno(), PAGE_BYTES, 0)
    return len(page) == PAGE_BYTES and _crc_difference(page) in (0, _INVERTED_CRC)


def _crc_difference(page: bytes) -> int:
    return crc32c(page[:-4]) ^ int.from_bytes(page[-4:])


def _name_of(node_key: bytes) -> str:
    digest = blake2b(key=node_key, digest_size=_KEY_ID_BYTES, person=b"stele-key-id").digest()
    return f"{int.from_bytes(digest) or 1:06x}"


def _wrapping_key(node_key: bytes) -> bytes:
    return blake2b(key=node_key, digest_size=32, person=b"stele-wrapping").digest()
