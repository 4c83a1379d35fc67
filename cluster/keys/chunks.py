"""Decrypts the intact chunks of a damaged age file (https://c2sp.org/age).

The format authenticates every 64 KiB separately, by the file's key and the chunk's position. But
pyrage stops at the first fault, and does not reveal that key. So this module derives the key
itself. It ignores the header's MAC, because a wrong key could not authenticate any chunk.
"""

import base64
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from cluster.keys.encryption import CHUNK_BYTES, NONCE_BYTES, TAG_BYTES
from cluster.keys.key_file import BackupKeys

#: A recipient's ephemeral share and wrapped file key.
_STANZA: Final = re.compile(rb"([A-Za-z0-9+/]{43})\n([A-Za-z0-9+/]{43})")
#: The header's last line, and the payload's nonce.
_HEADER_END: Final = re.compile(rb"\n--- .{44}(.{%d})" % NONCE_BYTES, re.DOTALL)
_BECH32_DIGITS: Final = str.maketrans(
    "QPZRY9X8GF2TVDW0S3JN54KHCE6MUA7L", "0123456789abcdefghijklmnopqrstuv"
)
_KEY_BYTES: Final = 32


def decrypt_chunks(
    read_at: Callable[[int, int], bytes], size: int, keys: BackupKeys
) -> Iterator[bytes | None]:
    """Yield the plaintext of each chunk, or None if it is not authentic.

    Args:
        read_at: Takes an offset and a size. It may return too few bytes.
        size: The size of the intact file, which shows where its last chunk is.
    """
    start = read_at(0, CHUNK_BYTES)
    end = _HEADER_END.search(start)
    file_key = _unwrap_file_key(start[: end.start()], keys) if end else None
    if not (end and file_key and end.end() < size):
        yield None
        return
    cipher, step = _cipher_from(file_key, end[1], b"payload"), CHUNK_BYTES + TAG_BYTES
    for number, offset in enumerate(range(end.end(), size, step)):
        nonce = number.to_bytes(11, "big") + bytes([offset + step >= size])
        try:
            yield cipher.decrypt(nonce, read_at(offset, min(step, size - offset)), None)
        except InvalidTag:
            yield None


def _unwrap_file_key(header: bytes, keys: BackupKeys) -> bytes | None:
    for identity in keys.identities:
        private = _parse_identity(str(identity))
        for stanza in _STANZA.findall(header):
            share, wrapped = (base64.b64decode(field + b"=") for field in stanza)
            # The stanza is damaged, or another recipient's.
            with suppress(InvalidTag, ValueError):
                secret = private.exchange(X25519PublicKey.from_public_bytes(share))
                salt = share + private.public_key().public_bytes_raw()
                cipher = _cipher_from(secret, salt, b"age-encryption.org/v1/X25519")
                return cipher.decrypt(bytes(12), wrapped, None)
    return None


def _parse_identity(text: str) -> X25519PrivateKey:
    """Decode a valid Bech32 key, which ends with 4 bits of padding and 6 digits of checksum."""
    number = int(text.rpartition("1")[2][:-6].translate(_BECH32_DIGITS), 32) >> 4
    return X25519PrivateKey.from_private_bytes(number.to_bytes(_KEY_BYTES, "big"))


def _cipher_from(secret: bytes, salt: bytes, label: bytes) -> ChaCha20Poly1305:
    return ChaCha20Poly1305(HKDF(SHA256(), _KEY_BYTES, salt, label).derive(secret))
