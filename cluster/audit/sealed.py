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

from cluster.audit.node_keys import KEY_BYTES, KEYS_PER_PAGE, PAGE_BYTES, Unwrapper, read_trailers

#: The magic bytes, the key's slot, and the key's name.
_HEAD: Final = re.compile(rb"\xff\xff\xff\xff\xff(?=([^\xff]...)(.{8}))", re.DOTALL)
_HEAD_BYTES: Final = 17
#: GCM's first counter block for a nonce of zeros (NIST SP 800-38D).
_COUNTER: Final = modes.CTR((2).to_bytes(16))


class Keys:
    """The sealing keys in some key files, which are read on demand. Checksums are ignored."""

    def __init__(self, node_keys: Iterable[bytes]) -> None:
        self._unwrapper = Unwrapper(node_keys)
        self._descriptors: list[int] = []
        #: The file and the position of each page that was written to the wrong place, by number.
        self._misplaced: dict[int, list[tuple[int, int]]] = {}

    def add(self, file: BinaryIO) -> None:
        """Use a key file, which must stay open. Raises OSError."""
        self._descriptors.append(descriptor := file.fileno())
        for position, number, _ in read_trailers(file):
            if number != position:
                self._misplaced.setdefault(number, []).append((descriptor, position))

    def missing_node_keys(self, file: BinaryIO) -> set[str] | None:
        """Return the node keys that a key file needs now, and that were not given.

        Returns None if no page shows which key it needs. Raises OSError.
        """
        names = {name for _, _, name in read_trailers(file)}
        return names - self._unwrapper.names - {""} if names else None

    def find(self, slot: int, name: bytes) -> bytes | None:
        number, index = divmod(slot, KEYS_PER_PAGE)
        places = ((descriptor, number) for descriptor in self._descriptors)
        for descriptor, position in chain(places, self._misplaced.get(number, ())):
            stored = os.pread(descriptor, KEY_BYTES, position * PAGE_BYTES + index * KEY_BYTES)
            for key in self._unwrapper.candidates(stored):
                if blake2b(key, digest_size=8).digest() == name:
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
