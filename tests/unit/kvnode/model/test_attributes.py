"""The attributes of a document have one encoding, which later releases can extend."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.errors import CorruptRecord
from kvnode.model.attributes import (
    Attributes,
    StoredAttributes,
    client_attributes_json,
    decode_attributes,
    encode_attributes,
)


@given(
    st.sampled_from([None, "image/png", "text/html; charset=utf-8"]),
    st.booleans(),
    st.none() | st.text(max_size=255),
    st.binary(max_size=8),
)
def test_attributes_round_trip_and_internal_fields_stay_hidden(media_type, binary, key, nonce):
    given = Attributes(media_type)
    stored = StoredAttributes(given.media_type, binary=binary, key=key, nonce=nonce)
    decoded = decode_attributes(encode_attributes(stored))
    assert (decoded, decoded.client_attributes) == (stored, given)


@given(st.builds(StoredAttributes, st.sampled_from([None, "a/b"]), key=..., tenant=..., nonce=...))
def test_clients_see_exactly_their_own_attributes(stored):
    if encoded := encode_attributes(stored):
        assert client_attributes_json(encoded) == msgspec.json.encode(stored.client_attributes)


def test_attribute_encoding_is_byte_for_byte_stable():
    assert encode_attributes(StoredAttributes()) == b""
    encoded = encode_attributes(StoredAttributes("a/b", binary=True, key="k"))
    assert encoded == b"\x83\xaamedia_type\xa3a/b\xa6binary\xc3\xa3key\xa1k"


def test_decoder_ignores_unknown_fields_from_a_newer_release():
    later = msgspec.msgpack.encode({"media_type": "a/b", "language": "en"})
    assert decode_attributes(later).client_attributes == Attributes("a/b")


@pytest.mark.parametrize("encoded", [b"\xc1", b"\x01", b"\x81\xa3key\xa1\xff"])
def test_invalid_attributes_raise_corrupt_record(encoded):
    with pytest.raises(CorruptRecord):
        decode_attributes(encoded)


@pytest.mark.parametrize("value", ["", "png", "a/b\n", "a/b;\r\nX: y", "a/é", "a/" + "b" * 254])
def test_rejects_a_media_type_that_is_not_safe_in_a_header(value):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"media_type": value}, Attributes)
