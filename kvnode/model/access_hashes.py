"""The keyed hashes that stand for documents and subjects in the access log.

An id, and the default tenant's hash of a subject, can be computed from the public cluster id. The
log hashes both again with the cluster secret, so the log alone cannot confirm a guess. It hashes
the stored id, because a backup knows no other, and because it differs between tenants.
"""

import hmac
from functools import lru_cache, partial
from hashlib import blake2b
from typing import Final

from kvnode.model.subjects import SubjectHasher
from kvnode.topology.ids import (
    DOCUMENT_ID_BYTES,
    derive_tenant_id_xor_mask,
    id_from_idempotency_key,
    xor_id_with_tenant_mask,
)

_HMAC_LABEL: Final = b"stele access log "
_HASH_BYTES: Final = 12
_KEY_ID_BYTES: Final = 4
_CACHED_TENANTS_MAX: Final = 1024


class AccessHasher:
    """Computes the hashes in one cluster's access log. They must never change between releases."""

    def __init__(self, secret: bytes, cluster_id: bytes) -> None:
        self._secret, self._cluster_id = secret, cluster_id
        key = hmac.digest(secret, _HMAC_LABEL + cluster_id, "sha256")
        #: A fingerprint of the key. Hashes are comparable wherever it is the same.
        self.key_id = blake2b(key=key, digest_size=_KEY_ID_BYTES, person=b"key").hexdigest()
        self._documents = blake2b(key=key, digest_size=_HASH_BYTES, person=b"document")
        self._subjects = blake2b(key=key, digest_size=_HASH_BYTES, person=b"subject")
        self._mask_of = lru_cache(_CACHED_TENANTS_MAX)(partial(derive_tenant_id_xor_mask, secret))

    def hash_document(self, tenant: str, document_id: bytes) -> str:
        """Hash a document's id, as its tenant sees it."""
        if tenant:
            # Calling ``switch_id_mask`` would add half to the cost.
            stored = int.from_bytes(document_id) ^ self._mask_of(tenant)
            document_id = stored.to_bytes(DOCUMENT_ID_BYTES)
        return self.hash_stored_id(document_id)

    def hash_stored_id(self, stored_id: bytes) -> str:
        digest = self._documents.copy()
        digest.update(stored_id)
        return digest.hexdigest()

    def hash_subject(self, stored_hash: bytes) -> str:
        """Hash a subject, given the hash that records store of it."""
        digest = self._subjects.copy()
        digest.update(stored_hash)
        return digest.hexdigest()

    def switch_id_mask(self, tenant: str, document_id: bytes) -> bytes:
        """Convert an id that a tenant sees to the stored id, or the other way round."""
        return xor_id_with_tenant_mask(document_id, self._mask_of(tenant))

    def id_of_key(self, tenant: str, key: str) -> bytes:
        return id_from_idempotency_key(self._cluster_id, tenant, key)

    def stored_hash_of_subject(self, tenant: str, subject: str) -> bytes:
        return SubjectHasher(self._secret, self._cluster_id, tenant).hash(subject)
