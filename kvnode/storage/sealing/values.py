"""The format of a sealed value. DO NOT CHANGE: these bytes are on disk.

    value     := magic(5) reference ciphertext tag(16)
    reference := slot(4) name(8)

The *name* of a key is its hash. A slot is reused for other keys, so only the name shows whether a
slot still has the key of a value. The cipher is AES-128-GCM. Each key seals one value, so the nonce
is constant. The tag also covers the row's key, so a value does not open in another row.
"""

import struct
from collections.abc import Callable
from hashlib import blake2b
from typing import Final, NewType

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvnode.native import core
from kvnode.storage import keys

#: A key's slot in the key file, followed by the key's name.
KeyReference = NewType("KeyReference", bytes)
#: A key that has not sealed a value yet, with its reference.
SpareKey = tuple[KeyReference, bytes]

KEY_BYTES: Final = 16
REFERENCE_BYTES: Final = 12
#: No record has version 255, and no time, count or ballot starts like this.
MAGIC: Final = b"\xff" * 5
_SLOT: Final = struct.Struct(">I")
_HEAD_BYTES: Final = len(MAGIC) + REFERENCE_BYTES
_TAG_BYTES: Final = 16
OVERHEAD_BYTES: Final = _HEAD_BYTES + _TAG_BYTES
_NONCE: Final = bytes(12)

#: The rows that can hold content, a hash of content, or the link from a subject to a document, in
#: key order. Guesses of the content can be checked against a hash, such as a Merkle digest.
SEALED_PREFIXES: Final = b"".join(
    sorted(
        (
            keys.RECORD_PREFIX,
            keys.HINT_PREFIX,
            keys.QUARANTINE_PREFIX,
            keys.OUTBOX_PREFIX,
            keys.KEY_VOTE_PREFIX,
            keys.IDEMPOTENCY_VOTE_PREFIX,
            keys.IDEMPOTENCY_CONFLICT_PREFIX,
            keys.SUBJECT_TRIE_PREFIX,
            keys.BUCKET_DIGEST_PREFIX,
            keys.MERKLE_LEAF_SNAPSHOT_PREFIX,
            keys.MERKLE_LEAF_CHANGES_PREFIX,
            keys.RECORD_TOTALS_KEY,
        )
    )
)
_RECORD, _OUTBOX, _SUBJECT_TRIE = keys.RECORD_PREFIX + keys.OUTBOX_PREFIX + keys.SUBJECT_TRIE_PREFIX
#: A record without content has these flags and no checksum (FORMAT.md, "Record"). Both are checked,
#: because the record may be corrupt.
_FLAGS: Final = slice(5, 6)
_TOMBSTONE_FLAGS: Final = (b"\x02", b"\x06")
_CHECKSUM: Final = slice(22, 54)
_NO_CHECKSUM: Final = bytes(32)
#: The size of an outbox entry that has no record, and of an inner node of the subject index.
_BARE_OUTBOX_ENTRY_BYTES: Final = 32
_INNER_NODE_BYTES: Final = 2


def has_content(key: bytes, value: bytes) -> bool:
    """Return whether an unsealed row with one of the SEALED_PREFIXES has anything to erase."""
    prefix = key[0]
    if prefix == _RECORD:
        return value[_CHECKSUM] != _NO_CHECKSUM or value[_FLAGS] not in _TOMBSTONE_FLAGS
    if prefix == _OUTBOX:
        return len(value) != _BARE_OUTBOX_ENTRY_BYTES
    return prefix != _SUBJECT_TRIE or len(value) != _INNER_NODE_BYTES


def is_sealed(key: bytes, value: bytes) -> bool:
    return (
        value.startswith(MAGIC)
        and key[0] in SEALED_PREFIXES
        and len(value) >= _HEAD_BYTES + _TAG_BYTES
    )


def reference_to_in_python(slot: int, secret: bytes) -> KeyReference:
    return KeyReference(_SLOT.pack(slot) + blake2b(secret, digest_size=8).digest())


def reference_in(sealed: bytes) -> KeyReference:
    return KeyReference(sealed[len(MAGIC) : _HEAD_BYTES])


def slot_of(reference: bytes) -> int:
    slot: int = _SLOT.unpack_from(reference)[0]
    return slot


def seal_in_python(key: bytes, value: bytes, spare: SpareKey) -> bytes:
    head = MAGIC + spare[0]
    return head + AESGCM(spare[1]).encrypt(_NONCE, value, head + key)


def unseal(key: bytes, sealed: bytes, secret: bytes) -> bytes | None:
    """Return the plaintext of a row, or None if ``secret`` does not open it."""
    if len(secret) != KEY_BYTES:
        return None
    try:
        return AESGCM(secret).decrypt(_NONCE, sealed[_HEAD_BYTES:], sealed[:_HEAD_BYTES] + key)
    except InvalidTag:
        return None


# These run for every row, where a wrapper would take as long as the core's function.
reference_to: Final[Callable[[int, bytes], KeyReference]] = (
    reference_to_in_python if core is None else core.reference_to
)
seal: Final[Callable[[bytes, bytes, SpareKey], bytes]] = (
    seal_in_python if core is None else core.seal
)
