"""Every kind of new document gets the record that released nodes build, and later its name."""

from hashlib import blake2b, sha256
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from docservice.creation import NewDocument, new_documents, prepare_document, select_record_builder
from kvnode.model.attributes import Attributes, decode_attributes, encode_attributes
from kvnode.model.codec import decode, encode
from kvnode.model.record import Record
from tests.support.pages import example_bytes
from tests.support.project import ROOT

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
TENANTS = [None, "", "shop"]

every_builder = pytest.mark.parametrize(
    "build", [new_documents, select_record_builder()], ids=["python", "best"]
)


def built(build, new, tenant):
    entropy = SimpleNamespace(random_bytes=bytes)
    prepared = prepare_document(new, entropy, tenant)
    return build([prepared], 5, bytes(10), 0, 8, bytes(16), "", bytes(16))


@every_builder
@pytest.mark.parametrize("kind", RELEASED)
@pytest.mark.parametrize("tenant", TENANTS)
def test_new_record_is_the_released_one_with_its_key_and_tenant(kind, build, tenant):
    """With another fingerprint, a repeat of a create of that release would conflict with itself."""
    new, digest = RELEASED[kind]
    (stored_id, encoded), _ = built(build, new, tenant)
    create = decode(stored_id, encoded).create
    attributes = decode_attributes(create.attributes)
    assert (attributes.key, attributes.tenant) == (new.key, tenant)
    unnamed = b"" if "plain" in kind else encode_attributes(replace(attributes, tenant=None))
    released = encode(stored_id, Record(replace(create, attributes=unnamed)))
    assert sha256(stored_id + released).hexdigest()[:16] == digest


@every_builder
@pytest.mark.parametrize(
    ("ttl_s", "requested_ms", "expires_at_ms"),
    [(60, 900, 900), (60, 99_000, 60_005), (None, 99_000, 99_000), (60, 2, 6)],
)
def test_expiry_time_can_shorten_the_ttl_and_keeps_the_fingerprint(
    build, ttl_s, requested_ms, expires_at_ms
):
    original = NewDocument("text", ttl_s, "k")
    first, copy = (
        built(build, new, None)[1][0][1]
        for new in (original, replace(original, expires_at_ms=requested_ms))
    )
    assert copy == replace(first, expires_at_ms=expires_at_ms)


@every_builder
def test_format_page_defines_the_fingerprint(build):
    page = ROOT / "kvnode/storage/FORMAT.md"
    plain, attributes, typed = example_bytes(page, "#### Fingerprint example")
    for given, hashed, shown in ((None, b"", plain), ("text/plain", attributes, typed)):
        new = NewDocument("Hello, stele!", 3600, "greeting", Attributes(given))
        defined = sha256(b"Hello, stele!").digest() + (3600).to_bytes(8) + hashed
        assert blake2b(defined, digest_size=16).digest() == shown
        assert built(build, new, "shop")[1][0][1].fingerprint == shown
