"""Hashes text with the cluster secret, for clients that derive keys from content.

A document's id is a public hash of its key, and outlives an erasure in tombstones, logs and
receipts. If the key is a plain hash of the content, the id lets anyone confirm a guess of the
content. With a hash from this module, every guess needs a request with the tenant's token.
"""

import hashlib
import hmac
from collections.abc import Iterable
from typing import Final

from kvnode.store import DocumentStore

_HMAC_LABEL: Final = b"stele key hashes "
_HASH_BYTES: Final = 16


class KeyHasher:
    """Hashes the keys of one tenant. The results must never change, because clients store them."""

    def __init__(self, store: DocumentStore, secret: bytes, tenant: str) -> None:
        self._store = store
        self._key = hmac.digest(secret, _HMAC_LABEL + tenant.encode(), "sha256")

    def hash_all(self, keys: Iterable[str]) -> list[str]:
        """Return each key's hash in hexadecimal."""
        return [
            hashlib.blake2b(key.encode(), key=self._key, digest_size=_HASH_BYTES).hexdigest()
            for key in keys
        ]
