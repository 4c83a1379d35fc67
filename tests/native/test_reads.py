"""The core reads, records and encodes a document exactly as Python does."""

import tempfile
from hashlib import sha256
from threading import Thread

import pytest
from hypothesis import given
from hypothesis import strategies as st

from docservice.http import bodies
from docservice.session import (
    InvalidToken,
    Session,
    SessionTokenCodec,
    entry_for_deleted_document,
    entry_for_live_document,
)
from kvnode.codec import encode
from kvnode.native import core
from kvnode.record import NEVER_EXPIRES_MS, Create, Record, Tombstone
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
    deleted = entry_for_deleted_document(None, region=b"ab", now_ms=now_ms, clock_skew_ms=1)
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
            document_id, entry_for_deleted_document(None, region=b"ab", now_ms=1, clock_skew_ms=1)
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


@given(content=st.text(max_size=500), created_ms=TIMES, expires_ms=TIMES, document_id=IDS)
def test_core_and_python_encode_identical_json(content, created_ms, expires_ms, document_id):
    text = content.encode("utf-8", "replace")
    create = Create(text, created_ms, expires_ms, sha256(text).digest())
    for name in ("document_json", "create_result_json"):
        assert getattr(core, name)(document_id, create) == getattr(bodies, name)(
            document_id, create
        )


@pytest.mark.parametrize(
    ("content", "created_ms"),
    [
        *((text, 1) for text in (b"\xc3", b"\xed\xa0\x80", b"\xf4\x90\x80\x80", b"\xc0\x80")),
        (b"", LAST_MS + 1),
    ],
)
def test_core_and_python_reject_the_same_unencodable_documents(content, created_ms):
    for encoder in (core.document_json, bodies.document_json):
        with pytest.raises(ValueError, match=r"(?i)utf-8|year"):
            encoder(bytes(16), Create(content, created_ms, NEVER_EXPIRES_MS, bytes(32)))


def test_core_and_python_agree_on_utf8_validity_for_boundary_byte_values():
    def json_of(encoder, content):
        try:
            return encoder(bytes(16), Create(content, 1, NEVER_EXPIRES_MS, bytes(32)))
        except ValueError:
            return None

    for first in range(0x7F, 0x100):
        for second in (0x7F, 0x80, 0x8F, 0x90, 0x9F, 0xA0, 0xBF, 0xC0):
            for size in range(1, 5):
                text = bytes([first, second, 0x80, 0xBF])[:size]
                assert json_of(core.document_json, text) == json_of(bodies.document_json, text)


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
