"""Finds sealed values by their first bytes, and decrypts those whose key is in a key file.

Neither a value's row nor its length is needed, so torn and dropped values open too. AES-GCM
encrypts in counter mode, and its tag can be ignored. Decryption continues up to the next value that
opens, and turns the bytes in between into noise.
"""

import os
import re
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import chain
from typing import BinaryIO, Final

from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes

#: The magic bytes, the key's slot, and the key's name.
_HEAD: Final = re.compile(rb"\xff\xff\xff\xff\xff(?=([^\xff]...)(.{8}))", re.DOTALL)
_HEAD_BYTES: Final = 17
_KEY_BYTES: Final = 16
_PAGE_BYTES: Final = 4096
_KEYS_PER_PAGE: Final = 254
_PAGE_NUMBER_AT: Final = _KEYS_PER_PAGE * _KEY_BYTES + 8
#: GCM's first counter block for a nonce of zeros (NIST SP 800-38D).
_COUNTER: Final = modes.CTR((2).to_bytes(16))


class Keys:
    """The keys in some key files, which are read on demand. Checksums are ignored."""

    def __init__(self) -> None:
        self._descriptors: list[int] = []
        #: The file and the position of each page that was written to the wrong place, by number.
        self._misplaced: dict[int, list[tuple[int, int]]] = {}

    def add(self, file: BinaryIO) -> None:
        """Use a key file, which must stay open. Raises OSError."""
        self._descriptors.append(descriptor := file.fileno())
        for position in range(os.fstat(descriptor).st_size // _PAGE_BYTES):
            stored = os.pread(descriptor, 4, position * _PAGE_BYTES + _PAGE_NUMBER_AT)
            if (number := int.from_bytes(stored)) != position:
                self._misplaced.setdefault(number, []).append((descriptor, position))

    def find(self, slot: int, name: bytes) -> bytes | None:
        number, index = divmod(slot, _KEYS_PER_PAGE)
        places = ((descriptor, number) for descriptor in self._descriptors)
        for descriptor, position in chain(places, self._misplaced.get(number, ())):
            key = os.pread(descriptor, _KEY_BYTES, position * _PAGE_BYTES + index * _KEY_BYTES)
            if blake2b(key, digest_size=8).digest() == name and len(key) == _KEY_BYTES:
                return key
        return None


class Decrypter:
    """Decrypts the sealed values of one file, and counts them."""

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        self.opened_count = self.keyless_count = 0

    def decrypt(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the plaintext of all values that open, as one stream."""
        cipher: CipherContext | None = None
        rest = b""
        for chunk in chunks:
            data, at, plain = rest + chunk, 0, []
            for head in _HEAD.finditer(data):
                if key := self._keys.find(int.from_bytes(head[1]), head[2]):
                    self.opened_count += 1
                    plain.append(cipher.update(data[at : head.start()]) if cipher else b"")
                    cipher = Cipher(algorithms.AES(key), _COUNTER).decryptor()
                    at = head.start() + _HEAD_BYTES
                elif not data.endswith(b"\xff", 0, head.start()):
                    # A longer run of these bytes is a large number in an unsealed row.
                    self.keyless_count += 1
            # The next chunk may complete a head.
            end = max(at, len(data) - _HEAD_BYTES + 1)
            rest = data[end:]
            if cipher:
                yield b"".join((*plain, cipher.update(data[at:end])))
        if cipher:
            yield cipher.update(rest)
