"""The core reads, records and encodes a document exactly as Python does."""

import tempfile
from contextlib import suppress
from hashlib import sha256
from threading import Thread

import pytest
from crc32c import crc32c
from hypothesis import given, settings
from hypothesis import strategies as st

from docservice.http.wire import bodies
from docservice.sessions.session import (
    InvalidToken,
    Session,
    SessionTokenCodec,
    entry_for_deleted_document,
    entry_for_live_document,
)
from kvnode.capacity.capacity import UNCOUNTED_RECORD_BYTES_MAX
from kvnode.errors import CorruptRecord, UnsupportedFormat
from kvnode.model.attributes import StoredAttributes, client_attributes_json, encode_attributes
from kvnode.model.codec import HEADER_BYTES, decode, encode
from kvnode.model.record import ATTRIBUTES_BYTES_MAX, NEVER_EXPIRES_MS, Create, Record, Tombstone
from kvnode.native import core
from kvnode.storage.keys import record_key
from kvnode.topology.ids import partition_of, xor_id_with_tenant_mask
from tests.native.building import needs_core
from tests.support.http import without_core
from tests.support.mutations import changed
from tests.support.torn import write

pytestmark = needs_core

REGION, KEPT_MS, PARTITIONS = b"no", 3_600_000, 256
NATIVE_TOKENS = SessionTokenCodec(b"secret")
with without_core():
    TOKENS = SessionTokenCodec(b"secret")
#: The end of the year 9999, when Python's dates end.
LAST_MS = 253_402_300_799_999
TIMES = st.integers(0, 3) | st.integers(0, LAST_MS)
IDS = st.binary(min_size=16, max_size=16)
MEDIA_TYPES = st.sampled_from([None, "a/b", 'a/b; c="\\"'])
document_json = bodies.JsonBodyEncoder().encode_document


@pytest.fixture(scope="module")
def database():
    """One database for all examples, which have different ids."""
    with tempfile.TemporaryDirectory() as directory:
        opened = core.DB(directory, create_if_missing=True)
        yield opened
        opened.close()


def read_live(database, document_id, now_ms=5, mask=0, session=None):
    session = session or Session()
    wanted = document_id, session.encoded_new_entries, session.encoded_client_entries
    terms = Create, REGION, KEPT_MS, PARTITIONS
    return core.read_live(*terms, database, mask.to_bytes(16, "big"), now_ms, wanted)


def entry_of(create, now_ms, region=REGION):
    return entry_for_live_document(
        create, region=region, now_ms=now_ms, retention_ms=KEPT_MS, clock_skew_ms=0
    )


@given(
    created_ms=TIMES,
    ttl_ms=st.none() | st.integers(1, 10**12),
    read_after_ms=st.integers(0, 10**10),
    document_id=IDS,
    others=st.lists(st.tuples(IDS, st.booleans()), max_size=40),
    earlier=st.sampled_from([None, "same", "other", "deleted"]),
    earlier_ms=st.sampled_from([-1000, 0, 1000]),
    earlier_region=st.sampled_from([b"ab", b"zz"]),
    in_token=st.booleans(),
    mask=st.integers(0, 2**128 - 1),
)
def test_core_read_returns_the_same_document_and_session_as_python(
    database,
    created_ms,
    ttl_ms,
    read_after_ms,
    document_id,
    others,
    earlier,
    earlier_ms,
    earlier_region,
    in_token,
    mask,
):
    expires_ms = NEVER_EXPIRES_MS if ttl_ms is None else created_ms + ttl_ms
    now_ms, stored_id = created_ms + read_after_ms, xor_id_with_tenant_mask(document_id, mask)
    create = Create(b"text", created_ms, expires_ms, sha256(b"text").digest(), b"f" * 16)
    write(database, {record_key(stored_id): encode(stored_id, Record(create))})
    other = entry_of(Create(b"", created_ms, 0, bytes(32)), now_ms)
    deleted = entry_for_deleted_document(
        None, region=b"ab", now_ms=now_ms, retention_ms=1, clock_skew_ms=1
    )
    same = entry_of(create, max(0, now_ms + earlier_ms), earlier_region)
    session = Session()
    for other_id, is_deleted in others:
        if other_id != document_id:
            session.add_entry(other_id, deleted if is_deleted else other)
    if earlier:
        session.add_entry(document_id, {"same": same, "other": other, "deleted": deleted}[earlier])
    if in_token:
        session = Session(session.encoded_entries)
    found = read_live(database, document_id, now_ms, mask, session)
    noted = core.note_shown(
        REGION,
        KEPT_MS,
        document_id,
        create,
        session.encoded_new_entries,
        session.encoded_client_entries,
        now_ms,
    )
    if earlier in ("other", "deleted"):
        assert (found, noted) == (None, None)
        return
    session.add_entry(document_id, entry_of(create, now_ms))
    assert noted == session.encoded_new_entries
    assert NATIVE_TOKENS.write(session) == TOKENS.write(session)
    is_expired = ttl_ms is not None and ttl_ms <= read_after_ms
    assert found == (None if is_expired else (partition_of(stored_id, PARTITIONS), create, noted))


@pytest.mark.parametrize(("now_ms", "is_live"), [(9, True), (10, False)])
def test_core_treats_a_document_as_expired_exactly_from_its_expiry_time(database, now_ms, is_live):
    document_id = b"e" * 16
    record = Record(Create(b"", 1, 10, sha256(b"").digest()))
    write(database, {record_key(document_id): encode(document_id, record)})
    assert (read_live(database, document_id, now_ms) is not None) == is_live


@given(ids=st.lists(IDS, max_size=33), random=st.randoms(use_true_random=False))
def test_core_and_python_accept_the_same_session_tokens(ids, random):
    session = Session()
    for document_id in ids:
        session.add_entry(
            document_id,
            entry_for_deleted_document(
                None, region=b"ab", now_ms=1, retention_ms=1, clock_skew_ms=1
            ),
        )
    token, native = TOKENS.write(session), NATIVE_TOKENS._native_codec
    assert native.read(token) == session.encoded_entries
    assert native.read(SessionTokenCodec(b"another secret").write(session)) is None
    for text in ("", token[:-4], changed([token.encode()], random).decode("latin-1")):
        try:
            expected = TOKENS._decode_token(text).encoded_entries
        except InvalidToken:
            expected = None
        assert native.read(text) == expected


@pytest.mark.slow
@given(
    content=st.text(max_size=500).map(str.encode) | st.binary(max_size=50),
    attributes=st.builds(
        StoredAttributes,
        MEDIA_TYPES,
        st.sampled_from([None, "a"]),
        st.booleans(),
        key=...,
        tenant=...,
    ),
    created_ms=TIMES,
    expires_ms=TIMES,
    document_id=IDS,
)
def test_core_and_python_encode_identical_json(
    content, attributes, created_ms, expires_ms, document_id
):
    checksum, stored = sha256(content).digest(), encode_attributes(attributes)
    create = Create(content, created_ms, expires_ms, checksum, attributes=stored)
    assert document_json(document_id, create) == bodies.document_json(document_id, create)
    result = core.create_result_json(document_id, create)
    assert result == bodies.create_result_json(document_id, create)


@pytest.mark.parametrize("encoder", [document_json, bodies.document_json])
def test_core_and_python_reject_the_same_unencodable_documents(encoder):
    with pytest.raises(ValueError, match="year"):
        encoder(bytes(16), Create(b"", LAST_MS + 1, NEVER_EXPIRES_MS, bytes(32)))
    with pytest.raises(CorruptRecord):
        encoder(bytes(16), Create(b"", 1, NEVER_EXPIRES_MS, bytes(32), attributes=b"\xc1"))


@pytest.mark.parametrize("name", [{"key": "k"}, {"tenant": ""}, {"key": "k" * 255, "tenant": "t"}])
def test_core_does_not_call_python_for_a_document_that_has_only_a_key_or_a_tenant(name):
    plain = Create(b"text", 1, NEVER_EXPIRES_MS, bytes(32))
    named = Create(b"text", 1, 0, bytes(32), attributes=encode_attributes(StoredAttributes(**name)))
    assert core.document_json(None, bytes(16), named) == bodies.document_json(bytes(16), plain)


def test_core_and_python_agree_on_utf8_validity_for_boundary_byte_values():
    for first in range(0x7F, 0x100):
        for second in (0x7F, 0x80, 0x8F, 0x90, 0x9F, 0xA0, 0xBF, 0xC0):
            for size in range(1, 5):
                content = bytes([first, second, 0x80, 0xBF])[:size]
                create = Create(content, 1, NEVER_EXPIRES_MS, bytes(32))
                assert document_json(bytes(16), create) == bodies.document_json(bytes(16), create)


@pytest.mark.slow
@given(
    version=st.integers(0, 3),
    flags=st.sampled_from([1, 1, 1, 0, 2, 3, 5, 6]),
    attributes=st.sampled_from([0, 1, ATTRIBUTES_BYTES_MAX, ATTRIBUTES_BYTES_MAX + 1]),
    size=st.sampled_from(
        [0, 2048, ATTRIBUTES_BYTES_MAX, UNCOUNTED_RECORD_BYTES_MAX - HEADER_BYTES]
    ),
    extra=st.integers(0, 3),
)
@settings(max_examples=500)
def test_core_reads_exactly_the_valid_live_records_that_are_too_small_to_be_counted(
    database, version, flags, attributes, size, extra
):
    document_id = b"v" * 16
    rest = (attributes.to_bytes(2, "big") + bytes(size + extra))[: size + extra]
    body = bytes([version, flags]) + bytes(80) + rest
    record = crc32c(body, crc32c(document_id)).to_bytes(4, "big") + body
    write(database, {record_key(document_id): record})
    expected = None
    with suppress(CorruptRecord, UnsupportedFormat):
        decoded = decode(document_id, record)
        if decoded.tombstone is None and len(record) <= UNCOUNTED_RECORD_BYTES_MAX:
            expected = decoded.create
    found = read_live(database, document_id)
    assert (found and found[1]) == expected


def test_read_is_declined_if_its_attributes_are_corrupt_or_it_starts_inside_another(database):
    document_id, inner = b"a" * 16, []

    def respond():
        return responder.respond(database, bytes(16), 5, document_id, None, b"")

    def encode_and_read_again(attributes):
        inner.append(respond())
        return client_attributes_json(attributes)

    terms = b"key", REGION, KEPT_MS, PARTITIONS, encode_and_read_again
    responder = core.ReadResponder(*terms, *[""] * 4)
    for attributes, is_served in (b"\xc1", False), (b"\x80", True):
        create = Create(b"", 1, NEVER_EXPIRES_MS, bytes(32), attributes=attributes)
        write(database, {record_key(document_id): encode(document_id, Record(create))})
        assert (respond() is not None) == is_served
    assert inner == [None, None]


@given(record=st.binary(max_size=200), at=st.integers(0, 5000))
def test_native_read_returns_none_for_deleted_and_corrupt_records(database, record, at):
    document_id = sha256(record).digest()[:16]
    create = Create(b"text", 1, NEVER_EXPIRES_MS, sha256(b"text").digest())
    intact = encode(document_id, Record(create))
    write(database, {record_key(document_id): intact})
    # The second read caches the record, and the third finds it there.
    assert [read_live(database, document_id)[1] for _ in range(3)] == [create] * 3
    corrupt = bytearray(intact)
    corrupt[at % len(intact)] ^= 1 + at % 255
    deleted = encode(document_id, Record(create, Tombstone(2, 3)))
    for wrong in (record, deleted, bytes(corrupt), intact[: at % len(intact)]):
        write(database, {record_key(document_id): wrong})
        assert read_live(database, document_id) is None


def test_record_cache_never_returns_an_overwritten_value(database):
    """The core caches records, while another thread changes them."""
    document_id, written = bytes(15) + b"\1", [0]
    # Writes of these take a while, in which the core reads.
    others = {b"x%d" % number: b"" for number in range(2000)}

    def replace():
        for number in range(1, 30):
            create = Create(b"%d" % number, 1, NEVER_EXPIRES_MS, sha256(b"").digest())
            record = encode(document_id, Record(create))
            write(database, others | {record_key(document_id): record})
            written[0] = number

    writer = Thread(target=replace)
    writer.start()
    while writer.is_alive():
        at_least = written[0]
        found = read_live(database, document_id)
        assert (int(found[1].content) if found else 0) >= at_least
