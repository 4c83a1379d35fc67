"""Subjects: the people whose data a document holds, and the keyed hashes that stand for them.

A subject is an opaque string of the application, such as ``user:42``. A record stores only its
hash, in the attributes, and a replica indexes its records by a prefix of that hash
(``kvnode.replica.subject_index``).

Rules
-----
1. The hash is specific to the cluster id and the tenant, and for a named tenant to the cluster
   secret. The stored id of a key depends on the same inputs, so a restore that keeps keys and
   tenants also keeps subjects.
2. Only a document's record contains a complete hash, so the hash is erased with the content.
"""

import hashlib
import hmac
from collections.abc import Iterable
from typing import Final

from kvnode.topology.ids import fingerprint_secret

SUBJECTS_PER_DOCUMENT_MAX: Final = 16
#: The limit on a subject's length in UTF-8. A subject is not empty, and is not normalised.
SUBJECT_BYTES_MAX: Final = 255
SUBJECT_HASH_BYTES: Final = 16
#: The length of the prefix by which a hash is indexed. One in 16 million other subjects shares it.
SUBJECT_PREFIX_BYTES: Final = 3
_TENANT_KEY_HMAC_LABEL: Final = b"stele subjects "
_KEY_ID_BYTES: Final = 8


def subject_key_id(cluster_id: bytes, secret_fingerprint: str, tenant: str) -> str:
    """Return ``SubjectHasher.key_id``. An export computes it from a backup, which has no secret."""
    named = f"{secret_fingerprint} {tenant}" if tenant else ""
    return hashlib.blake2b(
        named.encode(), key=cluster_id, digest_size=_KEY_ID_BYTES, person=b"stele-key-id"
    ).hexdigest()


class SubjectHasher:
    """Computes the hashes of one tenant's subjects.

    Args:
        cluster_id: The 16 bytes of the cluster's id.
        tenant: The tenant's name, which is "" for the default tenant.
    """

    def __init__(self, secret: bytes, cluster_id: bytes, tenant: str) -> None:
        self._key = cluster_id
        if tenant:
            self._key += hmac.digest(secret, _TENANT_KEY_HMAC_LABEL + tenant.encode(), "sha256")
        #: A fingerprint of the key. Hashes are valid wherever the fingerprint is the same.
        self.key_id = subject_key_id(cluster_id, fingerprint_secret(secret), tenant)

    def hash(self, subject: str) -> bytes:
        return hashlib.blake2b(
            subject.encode(), key=self._key, digest_size=SUBJECT_HASH_BYTES, person=b"stele-subject"
        ).digest()

    def hash_all(self, subjects: Iterable[str]) -> tuple[bytes, ...]:
        """Return the hashes in the form that a record stores: sorted, and without duplicates."""
        return tuple(sorted(set(map(self.hash, subjects))))
