"""The core spells tickets and encrypts secrets exactly as Python does."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from docservice.operations import tickets
from kvnode.native import core
from tests.native.building import needs_core

pytestmark = needs_core


@given(st.binary(max_size=130), st.text(tickets._DIGITS, max_size=160))
@example(b"\0\0\1", "001")
def test_base62_equals_python(raw, digits):
    assert core.to_base62(raw) == tickets._to_base62_in_python(raw)
    assert core.from_base62(digits) == tickets._from_base62_in_python(digits)


@pytest.mark.parametrize("base", [62, 256])
def test_base62_carries_at_every_length(base):
    for number in (base**power + step for power in range(161) for step in (-1, 0, 1)):
        raw = number.to_bytes((number.bit_length() + 7) // 8)
        digits = tickets._to_base62_in_python(raw)
        assert (core.to_base62(raw), core.from_base62(digits)) == (digits, raw)


@pytest.mark.parametrize("digits", ["a-b", "é", "a\0"])
def test_other_characters_are_rejected(digits):
    with pytest.raises(ValueError, match="letters and digits"):
        core.from_base62(digits)


@given(st.binary(min_size=32, max_size=32), st.binary(max_size=300), st.binary(), st.integers(0))
def test_cipher_equals_python_and_rejects_any_change(key, plaintext, associated, at):
    encrypted = tickets._encrypt_in_python(key, plaintext, associated)
    assert core.encrypt_secret(key, plaintext, associated) == encrypted
    at %= len(encrypted)
    flipped = encrypted[:at] + bytes([encrypted[at] ^ 1]) + encrypted[at + 1 :]
    for decrypt in (core.decrypt_secret, tickets._decrypt_in_python):
        assert decrypt(key, flipped, associated) is None
        assert decrypt(key, encrypted[:at], associated) is None
        assert decrypt(key, encrypted, associated + b"x") is None
        assert decrypt(key[:-1] + bytes([key[-1] ^ 1]), encrypted, associated) is None
        assert decrypt(key, encrypted, associated) == plaintext
