"""Signed receipts, which an application keeps so that an operator can repeat its erasures.

A receipt is ``RECEIPT_PREFIX`` and then, in URL-safe base64: what was erased in MessagePack, a MAC
under the cluster's id, a MAC under the cluster secret, and a CRC-32. Receipts are kept as long as
backups, so every later release must read this format.

Rules
-----
1. A receipt names one subject or document of one tenant. It cannot express a whole tenant.
2. Like an order, it has neither a subject nor its hash. Nor does it have the secret's fingerprint,
   with which an application could imitate an operator's receipt.
3. A rotation changes neither key, and a receipt never expires.
4. A cluster without authentication is restored from its backup alone, which has no secret. Such a
   cluster has no tenants to protect from each other, so it checks only the first MAC.
"""

import hmac
import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from kvnode.model.erasure_order import ErasureOrder, RawErasureId, TenantName, UnixTimeMs
from kvnode.model.subjects import SUBJECT_PREFIX_BYTES
from kvnode.topology.ids import DOCUMENT_ID_BYTES

RECEIPT_PREFIX: Final = "stele-receipt-1."
_MAC_LABEL: Final = b"stele erasure receipt "
_MAC_BYTES: Final = 16
_CRC_BYTES: Final = 4
_CORRUPT: Final = "the receipt is truncated or edited; use it exactly as the API returned it"
OTHER_IDENTITY_REMEDY: Final = (
    "check --cluster; to replay it after a restore, create the cluster with --like OLD, where OLD "
    "is the old cluster's directory"
)


class InvalidReceipt(Exception):
    """A receipt cannot be replayed. The message has the reason and the remedy."""


class SubjectClaim(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The fields of a subject's ``ErasureOrder`` that decide which documents it covers."""

    tenant: TenantName
    created_until_ms: UnixTimeMs
    order_id: RawErasureId
    #: An order with an empty prefix would cover the whole tenant (rule 1).
    prefix: Annotated[bytes, Meta(min_length=SUBJECT_PREFIX_BYTES, max_length=SUBJECT_PREFIX_BYTES)]
    digest: bytes

    @classmethod
    def from_order(cls, order: ErasureOrder) -> SubjectClaim:
        subject = order.subject_prefix, order.subject_digest
        return cls(order.tenant, order.created_until_ms, order.id, *subject)

    def to_order(self) -> ErasureOrder:
        """Return an urgent order that covers the same documents, with no request time yet."""
        return ErasureOrder(
            self.order_id, self.tenant, 0, self.created_until_ms, True, self.prefix, self.digest
        )


class DocumentClaim(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The document of an erasing delete. The cutoff and the generation spare a key's later ones."""

    tenant: TenantName
    created_until_ms: UnixTimeMs
    #: The id as the tenant knows it.
    id: Annotated[bytes, Meta(min_length=DOCUMENT_ID_BYTES, max_length=DOCUMENT_ID_BYTES)]
    #: None for a document without a key.
    generation: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)] | None


Claim = SubjectClaim | DocumentClaim
_DECODER: Final[msgspec.msgpack.Decoder[Claim]] = msgspec.msgpack.Decoder(Claim)


class ReceiptSigner:
    """Signs and verifies the receipts of one cluster."""

    def __init__(self, secret: bytes, cluster_id: bytes) -> None:
        self._keys = cluster_id, hmac.digest(secret, _MAC_LABEL + cluster_id, "sha256")

    def sign(self, claim: Claim) -> str:
        payload = msgspec.msgpack.encode(claim)
        return _encode(payload + b"".join(self._macs(payload)))

    def verify(self, receipt: str, *, is_secure: bool) -> Claim:
        """Return what a receipt of this cluster has erased. Raises InvalidReceipt."""
        claim, (payload, *macs) = read_claim(receipt), _split(receipt)
        has_id, has_secret = map(hmac.compare_digest, macs, self._macs(payload), strict=True)
        if not has_id:
            raise InvalidReceipt(
                f"the receipt is from another cluster, or was edited; {OTHER_IDENTITY_REMEDY}"
            )
        if not has_secret and (is_secure or claim.tenant):
            raise InvalidReceipt(
                f"the receipt was not signed with this cluster's secret; {OTHER_IDENTITY_REMEDY}"
            )
        return claim

    def _macs(self, payload: bytes) -> list[bytes]:
        return [hmac.digest(key, _MAC_LABEL + payload, "sha256")[:_MAC_BYTES] for key in self._keys]


def read_claim(receipt: str) -> Claim:
    """Decode a receipt without verifying its signature. Raises InvalidReceipt."""
    try:
        return _DECODER.decode(_split(receipt)[0])
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise InvalidReceipt(_CORRUPT) from None


def _encode(signed: bytes) -> str:
    checked = signed + zlib.crc32(signed).to_bytes(_CRC_BYTES)
    return RECEIPT_PREFIX + urlsafe_b64encode(checked).decode().rstrip("=")


def _split(receipt: str) -> tuple[bytes, bytes, bytes]:
    """Return a receipt's payload and its two MACs. Raises InvalidReceipt."""
    try:
        signed = urlsafe_b64decode(receipt.removeprefix(RECEIPT_PREFIX) + "==")[:-_CRC_BYTES]
    except ValueError:
        raise InvalidReceipt(_CORRUPT) from None
    # This checks the prefix and the CRC, and finds the characters that the decoder has skipped.
    if _encode(signed) != receipt:
        raise InvalidReceipt(_CORRUPT)
    return signed[: -2 * _MAC_BYTES], signed[-2 * _MAC_BYTES : -_MAC_BYTES], signed[-_MAC_BYTES:]
