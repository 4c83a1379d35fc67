"""Keeps the id of a loaded document from revealing its content.

An id is a public hash of the key, and outlives an erasure in tombstones, logs and receipts. Anyone
could confirm a guess of the content from the id of a key that is derived from the content alone.

Rules
-----
1. Such a *plain* key only identifies a document within the input. The cluster gets a *protected*
   key, in which a hash under the cluster secret (``POST /keys/hash``) replaces the SHA-256.
2. Loads before cluster format 6 stored plain keys. So a load first looks for each plain key, and
   keeps it if the cluster has a document or a tombstone for it.
3. An export has plain keys again, because it has the content anyway. Another cluster then
   recognises the exported documents when it loads their original file.
"""

import hashlib
import re
from collections.abc import Sequence
from typing import Final

import msgspec

import docservice.client as stele
from cluster.loading.documents import DERIVED_KEY_PREFIX, EXPORT_KEY_PREFIX, SUBJECTS_KEY_MARK
from docservice.client.wire import Request
from kvnode.topology.ids import is_derived_from_key, parse_document_id

_PROTECTED_KEY_PREFIX: Final = "load-hmac-"
#: The start of a protected key from which an export cannot rebuild the plain key.
_OPAQUE_KEY_PREFIX: Final = "load-opaque-"
_PROTECTED_START_PATTERN: Final = re.compile(f"{_PROTECTED_KEY_PREFIX}[0-9a-f]{{32}}")
_PLAIN_START_PATTERN: Final = re.compile(f"{DERIVED_KEY_PREFIX}[0-9a-f]{{64}}")


class KeyHashes(msgspec.Struct, frozen=True):
    """The response to ``POST /keys/hash``."""

    hashes: list[str]
    subject_key_id: str


async def fetch_key_hashes(client: stele.AsyncClient, keys: Sequence[str]) -> KeyHashes:
    """Hash keys with the cluster secret. Raises SteleError."""
    body, headers = msgspec.json.encode({"keys": keys}), {"Content-Type": "application/json"}
    request = Request(method="POST", target="/keys/hash", body=body, headers=headers)
    response = await client._send_single(request)  # noqa: SLF001 (only this command needs it)
    return msgspec.json.decode(response.body, type=KeyHashes)


def is_plain_key(key: str, content: bytes) -> bool:
    """Return whether a key was generated from nothing but the content, or from such an id."""
    if key.startswith(EXPORT_KEY_PREFIX):
        exported_id = parse_document_id(key.removeprefix(EXPORT_KEY_PREFIX))
        return exported_id is not None and is_derived_from_key(exported_id)
    return key.startswith(DERIVED_KEY_PREFIX) and key.startswith(_plain_start(content))


def is_protected_key(key: str) -> bool:
    return key.startswith((_PROTECTED_KEY_PREFIX, _OPAQUE_KEY_PREFIX))


def protect_key(plain_key: str, keyed_hash: str) -> str:
    """Return the protected form of a plain key, given its hash from the cluster."""
    start = _PLAIN_START_PATTERN.match(plain_key)
    # The rest of a key with subjects would let a reader of the record guess them.
    if start is None or SUBJECTS_KEY_MARK in plain_key:
        return _OPAQUE_KEY_PREFIX + keyed_hash
    return _PROTECTED_KEY_PREFIX + keyed_hash + plain_key[start.end() :]


def key_for_export(stored_key: str, content: bytes) -> str:
    """Return the plain form of a protected key if it can be rebuilt, and otherwise the same key."""
    start = _PROTECTED_START_PATTERN.match(stored_key)
    return _plain_start(content) + stored_key[start.end() :] if start else stored_key


def _plain_start(content: bytes) -> str:
    return DERIVED_KEY_PREFIX + hashlib.sha256(content).hexdigest()
