"""Every kind of new document gets the record that released nodes build for it."""

from hashlib import sha256
from types import SimpleNamespace

import pytest

from docservice.creation import NewDocument, new_documents, prepare_document, select_record_builder
from kvnode.attributes import Attributes

#: The digests are those of the ids and records that release 0.2.0 builds.
RELEASED = {
    "plain": (NewDocument("text", None, "k"), "a41a99f4c169db02"),
    "plain, as bytes": (NewDocument(b"text", 60, "k", Attributes()), "b78c972a4d9c64ba"),
    "largest plain": (NewDocument("é" * 1024, None, "k"), "a095f95277cb3dff"),
    "large": (NewDocument("é" * 1024 + "x", None, "k"), "f81162240f25826f"),
    "large, no key": (NewDocument("x" * 2049), "2e0c8296e30d9f0b"),
    "binary": (NewDocument(b"\xff", None, "k"), "c1ceb49a0eec2afe"),
    "media type": (NewDocument("text", 60, "k", Attributes("a/b")), "a3557d56b72a0064"),
    "media type, no key": (NewDocument("text", None, None, Attributes("a/b")), "09ae7fd3170a031e"),
    "create-only": (NewDocument("text", None, "k", fail_if_key_exists=True), "8e7a93883fa6301a"),
}


@pytest.mark.parametrize("build", [new_documents, select_record_builder()], ids=["python", "best"])
@pytest.mark.parametrize("kind", RELEASED)
def test_new_record_equals_the_released_one(kind, build):
    """Otherwise a create that is retried across an upgrade would conflict with itself."""
    new, digest = RELEASED[kind]
    prepared = prepare_document(new, SimpleNamespace(random_bytes=bytes))
    flat, _ = build([prepared], 5, bytes(10), 0, 8, bytes(16), "", bytes(16))
    assert sha256(b"".join(flat)).hexdigest()[:16] == digest
