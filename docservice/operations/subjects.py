"""The subjects of one tenant's documents: the people whose data the documents hold.

Rules
-----
1. A subject is hashed as soon as it arrives (``kvnode.model.subjects``). Neither a subject nor its
   hash appears in a response, a log line, a trace or a metric.
2. A document that is copied from an export has only hashes. They are accepted only with this
   tenant's key id, because no erasure would find a hash that another key has produced.
3. An application learns only counts about an erasure, and only about those of its own tenant. It
   also gets a receipt (``kvnode.model.erasure_receipt``).
"""

import re
from collections.abc import Sequence
from typing import Final

from kvnode.errors import StoreError
from kvnode.model.erasure_receipt import ReceiptSigner, SubjectClaim
from kvnode.model.subjects import (
    SUBJECT_BYTES_MAX,
    SUBJECT_HASH_BYTES,
    SUBJECTS_PER_DOCUMENT_MAX,
    SubjectHasher,
)
from kvnode.store import DocumentStore, SubjectEraser, SubjectErasure

#: The requirement for a valid subject, as error messages state it.
SUBJECT_RULE: Final = f"1 to {SUBJECT_BYTES_MAX} bytes in UTF-8"
_HASH_PATTERN: Final = re.compile(f"[0-9a-f]{{{2 * SUBJECT_HASH_BYTES}}}")


class InvalidSubjects(StoreError):
    """A request has too many subjects, or an invalid subject or hash."""

    code = "invalid-document"


class SubjectNotFound(StoreError):
    """Every node was searched, and none has a document or an earlier erasure of the subject."""

    code = "not-found"


class ErasureNotFound(StoreError):
    """The tenant has no erasure with this id."""

    code = "no-such-erasure"


class SubjectService:
    """Hashes and erases the subjects of one tenant."""

    def __init__(
        self,
        store: DocumentStore,
        eraser: SubjectEraser,
        hasher: SubjectHasher,
        signer: ReceiptSigner,
        tenant: str,
    ) -> None:
        self._store = store
        self._eraser = eraser
        self._tenant = tenant
        self._hasher = hasher
        self._signer = signer
        self.key_id = hasher.key_id

    def hashes_to_store(
        self, subjects: Sequence[str], exported_hashes: Sequence[str] = (), key_id: str = ""
    ) -> tuple[bytes, ...]:
        """Return the hashes for a new document. Raises InvalidSubjects.

        Args:
            exported_hashes: Further subjects, which are already hashed, in hexadecimal.
            key_id: The id of the key that has produced ``exported_hashes``.
        """
        if (count := len(subjects) + len(exported_hashes)) > SUBJECTS_PER_DOCUMENT_MAX:
            raise InvalidSubjects(
                f"The document has {count:,} subjects; the limit is {SUBJECTS_PER_DOCUMENT_MAX}"
            )
        hashes = {*map(self._hash, subjects), *map(_parse_hash, exported_hashes)}
        if exported_hashes and key_id != self.key_id:
            raise InvalidSubjects(
                "subject_key_id is missing, or belongs to another tenant or cluster, so no erasure "
                "would find this document by its subject_hashes; load it into the original tenant "
                "of the original cluster, or of a cluster that was created with --like"
            )
        return tuple(sorted(hashes))

    async def erase(
        self, subject: str, deadline_s: float, *, record_missing: bool = False
    ) -> SubjectErasure:
        """Erase a subject's documents. Raises InvalidSubjects, SubjectNotFound or StoreError."""
        subject_hash = self._hash(subject)
        erasure = await self._eraser.erase_subject(
            self._tenant, subject_hash, deadline_s, record_missing=record_missing
        )
        if erasure is None:
            raise SubjectNotFound(
                "No document has this subject, so nothing was erased; check its spelling, and the "
                "token's tenant"
            )
        return erasure

    async def get_erasure(self, erasure_id: bytes, deadline_s: float) -> SubjectErasure:
        """Return the current state of an erasure. Raises ErasureNotFound or StoreError."""
        erasure = await self._eraser.subject_erasure(self._tenant, erasure_id, deadline_s)
        if erasure is None:
            raise ErasureNotFound
        return erasure

    def receipt_for(self, erasure: SubjectErasure) -> str:
        return self._signer.sign(SubjectClaim.from_order(erasure.order))

    def _hash(self, subject: str) -> bytes:
        if not 0 < (size := len(subject.encode())) <= SUBJECT_BYTES_MAX:
            raise InvalidSubjects(f"A subject has {size:,} bytes; it must have {SUBJECT_RULE}")
        return self._hasher.hash(subject)


def _parse_hash(text: str) -> bytes:
    if not _HASH_PATTERN.fullmatch(text):
        raise InvalidSubjects(
            f"Each of subject_hashes must be {2 * SUBJECT_HASH_BYTES} lower-case hexadecimal "
            "digits; send them as `stele export` wrote them"
        )
    return bytes.fromhex(text)
