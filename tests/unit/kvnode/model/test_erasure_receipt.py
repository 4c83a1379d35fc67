"""The signed receipts that applications keep."""

import pytest
from msgspec.structs import replace

from kvnode.model.erasure_order import ErasureOrder
from kvnode.model.erasure_receipt import InvalidReceipt, ReceiptSigner, SubjectClaim

SECRET, CLUSTER_ID = b"s" * 32, b"c" * 16
SIGNER = ReceiptSigner(SECRET, CLUSTER_ID)
CLAIM = SubjectClaim.from_order(ErasureOrder(b"i" * 16, "shop", 1, 2).for_subject(b"h" * 16))
#: Applications keep receipts for years, so this must stay valid.
RECORDED = (
    "stele-receipt-1.lgCkc2hvcALEEGlpaWlpaWlpaWlpaWlpaWnEA2hoaMQQvr4y2TvWzD"
    "-4BeyZ4-Ho6yHYaQ9WsWqD9heYZAhzSQr-Ck9M-Fm9Ay0HHmqC3rMIb8YKFw"
)


def test_recorded_receipt_is_valid():
    assert SIGNER.verify(RECORDED, is_secure=True) == CLAIM


def test_every_truncation_and_every_changed_character_is_rejected():
    for at in range(len(RECORDED)):
        start, end = RECORDED[:at], RECORDED[at + 1 :]
        edits = {start + other + end for other in ("", "A", "b", "=", "é", "\ud800")}
        for text in (edits | {start, end}) - {RECORDED}:
            with pytest.raises(InvalidReceipt, match="truncated or edited"):
                SIGNER.verify(text, is_secure=False)


@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.parametrize("tenant", ["", "shop"])
def test_only_a_cluster_without_tenants_may_have_another_secret(tenant, is_secure):
    claim = replace(CLAIM, tenant=tenant)
    with pytest.raises(InvalidReceipt, match="another cluster"):
        SIGNER.verify(ReceiptSigner(SECRET, bytes(16)).sign(claim), is_secure=is_secure)
    receipt = ReceiptSigner(b"another secret", CLUSTER_ID).sign(claim)
    if tenant or is_secure:
        with pytest.raises(InvalidReceipt, match="secret"):
            SIGNER.verify(receipt, is_secure=is_secure)
    else:
        assert SIGNER.verify(receipt, is_secure=is_secure) == claim


def test_not_even_a_signed_receipt_covers_a_whole_tenant():
    with pytest.raises(InvalidReceipt):
        SIGNER.verify(SIGNER.sign(replace(CLAIM, prefix=b"", digest=b"")), is_secure=True)
