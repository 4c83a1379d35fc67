"""A session token hides its checksum prefixes, in a form that release 0.4 can still use."""

import hashlib
import hmac
from base64 import b64decode, b64encode
from struct import Struct

from hypothesis import given
from hypothesis import strategies as st

from docservice.sessions.session import (
    Session,
    SessionEntry,
    SessionTokenCodec,
    entry_for_live_document,
)
from kvnode.model.record import Create, Record, VersionSeenByClient
from tests.support.http import NOW_MS, without_core

SECRET, ID = bytes(range(32)), bytes([0x80] * 16)
with without_core():
    PYTHON = SessionTokenCodec(SECRET)
CODECS = PYTHON, SessionTokenCodec(SECRET)
#: A row, as release 0.4 reads and writes it.
ROW = Struct(">16s?2sIQQ3s")
HIGHEST = VersionSeenByClient.GENERATION_MAX

entries = st.builds(
    SessionEntry,
    deleted=st.booleans(),
    region=st.binary(min_size=2, max_size=2),
    observed_at_s=st.integers(2**30, 2**31 - 1) | st.integers(2**31, 3 * 2**30 - 1),
    id_reuse_cutoff_ms=st.integers(0, 2**64 - 1),
    created_at_ms=st.sampled_from([0, 2**48 - 1]) | st.integers(0, 2**48 - 1),
    checksum_prefix=st.binary(min_size=3, max_size=3),
    generation=st.sampled_from([0, 1, HIGHEST - 1, HIGHEST]),
)


def session_with(*seen):
    session = Session()
    for number, entry in enumerate(seen):
        session.add_entry(bytes([number]) + ID[1:], entry)
    return session


def document(content, generation=0):
    return Create(content, NOW_MS, 0, hashlib.sha256(content).digest(), generation=generation)


def token_after_reading(create, codec=PYTHON):
    terms = {"region": b"ab", "now_ms": NOW_MS, "retention_ms": 1000, "clock_skew_ms": 10}
    return b64decode(codec.write(session_with(entry_for_live_document(create, **terms))))


def prefix_in(token):
    return ROW.unpack_from(token, 2)[-1]


@given(st.lists(entries, max_size=4))
def test_core_and_python_mask_alike_and_restore_every_entry(seen):
    session = session_with(*seen)
    [token] = {codec.write(session) for codec in CODECS}
    for codec in CODECS:
        assert codec.read(token).encoded_entries == session.encoded_entries


def test_token_does_not_narrow_down_a_login_code():
    """Without the secret, neither the prefix nor its difference from a rival's can be computed."""
    codes = [document(b"%06d" % number) for number in range(300)]
    plain = [int.from_bytes(code.checksum[:3]) for code in codes]
    masked = [int.from_bytes(prefix_in(token_after_reading(code))) for code in codes]
    assert len({a ^ b for a, b in zip(plain, masked, strict=True)}) == len(codes)
    for bit in range(24):
        assert 100 < sum((a ^ b) >> bit & 1 for a, b in zip(plain, masked, strict=True)) < 200
    other = SessionTokenCodec(b"another secret")
    assert all(
        prefix_in(token_after_reading(code, other)) != prefix_in(token_after_reading(code))
        for code in codes
    )


@given(st.binary(max_size=8), st.sampled_from([0, 1, HIGHEST - 1, HIGHEST, HIGHEST + 1]))
def test_release_0_4_finds_the_document_of_a_masked_row(content, generation):
    create = document(content, generation)
    *_, both, prefix = ROW.unpack_from(token_after_reading(create), 2)
    seen = VersionSeenByClient(both % 2**48, prefix, generation=both >> 48)
    assert seen.is_satisfied_by(Record(create))
    assert not seen.is_satisfied_by(None)


@given(st.lists(entries.filter(lambda entry: entry.observed_at_s < 2**31), min_size=2, max_size=2))
def test_token_of_release_0_4_may_mix_its_own_rows_with_masked_ones(seen):
    session = session_with(*seen)
    masked = b64decode(PYTHON.write(session))[: 2 + ROW.size]
    body = masked + session.encoded_entries[ROW.size :]
    token = b64encode(body + hmac.digest(PYTHON.key, body, "sha256")[:16]).decode()
    for codec in CODECS:
        assert codec.read(token).encoded_entries == session.encoded_entries
