"""Encrypts each person's documents with their own key, so that erasure also covers every copy.

A disk snapshot or a copy of a backup keeps only ciphertext, which is useless once the key is gone.
"""

from collections.abc import MutableMapping

import stele
from cryptography.hazmat.primitives.ciphers.aead import AESSIV


class PersonalDocuments:
    """Stores non-empty documents that belong to one subject each.

    ``keys`` must be durable, and ``setdefault`` atomic. Keep it in a key management service or a
    small database, outside Stele and its snapshots, and let its own backups expire quickly.
    """

    def __init__(self, store: stele.Client, keys: MutableMapping[str, bytes]) -> None:
        self._store, self._keys = store, keys

    def create(self, subject: str, name: str, content: bytes) -> None:
        key = self._keys.setdefault(subject, AESSIV.generate_key(512))
        # AES-SIV is deterministic, so a repeated create has the same content and is a replay.
        ciphertext = AESSIV(key).encrypt(content, [name.encode()])
        self._store.create(ciphertext, key=name, subjects=[subject])

    def get(self, subject: str, name: str) -> bytes:
        """Raise KeyError if the subject was erased."""
        return AESSIV(self._keys[subject]).decrypt(self._store.get(key=name).data, [name.encode()])

    def erase(self, subject: str) -> None:
        self._keys.pop(subject, None)
        self._store.erase_subject(subject)
