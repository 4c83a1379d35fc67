"""The core's answers to reads are those of Python, for any document and any session."""

import json
import tempfile
from hashlib import sha256
from threading import Thread
from unittest.mock import patch

import pytest
import structlog
from hypothesis import given
from hypothesis import strategies as st

from docservice.documents import Found
from docservice.http.bodies import BulkResult, document_of, encoded
from docservice.http.conditions import etag_of
from docservice.http.replies import ReplyWriter, acks
from docservice.session import Session, Tokens, gone, shown
from kvnode.codec import encode
from kvnode.native import core
from kvnode.record import NEVER_MS, Create, Record, Tombstone, region_tag
from kvnode.storage.keys import record_key
from kvnode.store import Fetched
from kvnode.system import SystemEntropy
from kvnode.topology.ids import format_document_id, masked, partition_of
from tests.native.building import needs_core
from tests.support.torn import write

pytestmark = needs_core

REGION, KEPT_MS, COPIES = "north", 3_600_000, 3
TOKENS = Tokens(b"secret")
REPLIES = ReplyWriter(
    region=REGION, tokens=TOKENS, entropy=SystemEntropy(), log=structlog.get_logger()
)
#: The end of the year 9999, when Python's dates end.
LAST_MS = 253_402_300_799_999
TIMES = st.integers(0, 3) | st.integers(0, LAST_MS)
IDS = st.binary(min_size=16, max_size=16)
HEADERS = b" HTTP/1.1\r\nHost: a\r\nStele-Session: %b\r\nUser-Agent: b\r\n\r\n"
FIRST_OF = b"HTTP/1.1 200 OK\r\nX-Request-Id: a-", 0x1F
PARTITIONS = 256
FIRST = b"%b%x\r\n" % FIRST_OF


@pytest.fixture(scope="module")
def database():
    """One for all examples, which have different ids."""
    with tempfile.TemporaryDirectory() as directory:
        opened = core.DB(directory, create_if_missing=True)
        yield opened
        opened.close()


def reads():
    """As a listener makes them."""
    return core.Reads(
        key=TOKENS.key,
        region=region_tag(REGION),
        kept_ms=KEPT_MS,
        acks=acks(1, 1, COPIES).encode(),
        partitions=PARTITIONS,
    )


def seen_of(create, now_ms):
    return shown(
        create, region=region_tag(REGION), now_ms=now_ms, retention_ms=KEPT_MS, clock_skew_ms=0
    )


def python_reply(document_id, create, session, now_ms):
    """What ``DocumentApi`` answers, from the first line that is the same each time."""
    session.note(document_id, seen_of(create, now_ms))
    found = Found(create, Fetched(Record(create), 1, 1, COPIES))
    name = format_document_id(document_id)
    with patch("docservice.http.replies.core", None):
        reply = REPLIES.document(name, etag_of(create), found, session)
    return FIRST + reply.head[reply.head.index(b"Content-Type") :] + reply.body


@given(
    content=st.text(max_size=500),
    created_ms=TIMES,
    lives_ms=st.just(None) | st.integers(1, 10**12),
    read_after_ms=st.integers(0, 10**10),
    document_id=IDS,
    seen=st.lists(st.tuples(IDS, st.booleans()), max_size=40),
    again=st.none() | st.tuples(st.sampled_from([-1000, 0, 1000]), st.sampled_from([b"ab", b"zz"])),
    mask=st.integers(0, 2**128 - 1),
)
def test_a_document_is_answered_alike(
    database, content, created_ms, lives_ms, read_after_ms, document_id, seen, again, mask
):
    text = content.encode("utf-8", "replace")
    expires_ms = NEVER_MS if lives_ms is None else created_ms + lives_ms
    now_ms = created_ms + read_after_ms
    create = Create(text, created_ms, expires_ms, sha256(text).digest())
    stored_id = masked(document_id, mask)
    write(database, {record_key(stored_id): encode(stored_id, Record(create))})
    session = Session()
    other = Create(b"", created_ms, 0, bytes(32))
    for one, is_deleted in seen:
        if is_deleted:
            session.note(one, gone(None, region=b"ab", now_ms=now_ms, clock_skew_ms=1))
        else:
            known = shown(other, region=b"ab", now_ms=now_ms, retention_ms=1, clock_skew_ms=1)
            session.note(one, known)
    if again is not None:
        when_ms, region = max(0, now_ms + again[0]), again[1]
        known = shown(create, region=region, now_ms=when_ms, retention_ms=KEPT_MS, clock_skew_ms=1)
        session.note(document_id, known)
    token = TOKENS.write(session)
    data = b"GET /documents/" + format_document_id(document_id).upper().encode() + HEADERS
    before = TOKENS.read(token).known(document_id)
    knows_another = before is not None and (
        before.deleted
        or (before.created_at_ms, before.checksum_head) != (created_ms, create.checksum[:3])
    )
    is_over = lives_ms is not None and lives_ms <= read_after_ms
    if knows_another or is_over or expires_ms > LAST_MS:
        expected = b""
    else:
        expected = python_reply(document_id, create, TOKENS.read(token), now_ms)
    core_reads, request = reads(), data % token.encode()
    assert core_reads.read(database, request, now_ms, *FIRST_OF, b"") is None
    learned = core_reads.learn(
        database, request, now_ms, FIRST, expected, mask.to_bytes(16, "big"), 7
    )
    assert learned == bool(expected)
    found = core_reads.read(database, request, now_ms, *FIRST_OF, b"")
    partition = partition_of(stored_id, PARTITIONS)
    assert found == ((expected, 7, partition) if expected else None)
    name = format_document_id(document_id)
    (found,) = core_reads.read_all(database, [name.upper()], mask.to_bytes(16, "big"), now_ms)
    if is_over or expires_ms > LAST_MS:
        assert found is None
    else:
        result, row, its_partition = found
        assert result == encoded(BulkResult(status=200, document=document_of(name, create)))
        assert its_partition == partition
        session = Session()
        session.note_rows([row])
        assert session.known(document_id) == seen_of(create, now_ms)


@given(record=st.binary(max_size=200), deleted=st.booleans(), at=st.integers(0, 5000))
def test_what_is_no_sound_document_is_left_to_python(database, record, deleted, at):
    """Deleted documents, damaged ones, and bytes of anybody."""
    core_reads, document_id = reads(), sha256(record).digest()[:16]
    create = Create(b"text", 1, NEVER_MS, sha256(b"text").digest())
    sound = encode(document_id, Record(create))
    data = (
        b"GET /documents/"
        + format_document_id(document_id).encode()
        + HEADERS % TOKENS.write(Session()).encode()
    )
    write(database, {record_key(document_id): sound})
    expected = python_reply(document_id, create, Session(), 5)
    assert core_reads.learn(database, data, 5, FIRST, expected, bytes(16), 1)
    damaged = bytearray(sound)
    damaged[at % len(sound)] ^= 1 + at % 255
    with_tombstone = encode(document_id, Record(create, Tombstone(2, 3)))
    for wrong in (record, with_tombstone if deleted else bytes(damaged), sound[: at % len(sound)]):
        write(database, {record_key(document_id): wrong})
        assert core_reads.read(database, data, 5, *FIRST_OF, b"") is None


@pytest.mark.parametrize(
    "change",
    [
        (b"GET", b"get"),
        (b"Host: a", b"Host: b"),
        (b"User-Agent", b"If-None-Match"),
        (b"HTTP/1.1", b"HTTP/1.0"),
        (b" HTTP", b"?r=2 HTTP"),
        (b"\r\n\r\n", b"\r\n"),
        (b"\r\n\r\n", b"\r\n\r\nGET /"),
        (b"Session: ", b"Session: AAAA"),
        (b"Session: ", b"Session: Xg==,Xg=="),
        (b"-", b"0"),
    ],
)
def test_a_request_that_differs_is_left_to_python(database, change):
    """Only the id and the token of the session may."""
    core_reads, document_id = reads(), bytes(range(16))
    create = Create(b"text", 1, NEVER_MS, sha256(b"text").digest())
    write(database, {record_key(document_id): encode(document_id, Record(create))})
    data = (
        b"GET /documents/"
        + format_document_id(document_id).encode()
        + HEADERS % TOKENS.write(Session()).encode()
    )
    expected = python_reply(document_id, create, Session(), 5)
    assert core_reads.learn(database, data, 5, FIRST, expected, bytes(16), 1)
    assert core_reads.read(database, data, 5, *FIRST_OF, b"") is not None
    assert core_reads.read(database, data.replace(*change), 5, *FIRST_OF, b"") is None


@pytest.mark.parametrize(
    "line", ["Stele-Session:{0}", "Stele-Session:\t{0}", "Stele-Session: {0}\r\nstele-session: {0}"]
)
def test_a_token_that_the_core_would_overlook_is_left_to_python(database, line):
    """It would be one of the headers that are the same each time, and say nothing."""
    document_id, create = bytes(15) + b"\2", Create(b"", 1, NEVER_MS, sha256(b"").digest())
    write(database, {record_key(document_id): encode(document_id, Record(create))})
    session = Session()
    session.note(document_id, seen_of(create, 5))
    data = f"GET /documents/{format_document_id(document_id)} HTTP/1.1\r\n{line}\r\n\r\n"
    request = data.format(TOKENS.write(session)).encode()
    expected = python_reply(document_id, create, session, 5)
    assert not reads().learn(database, request, 5, FIRST, expected, bytes(16), 1)


def test_no_read_returns_what_was_replaced_before(database):
    """The core keeps records in memory, while another thread changes them."""
    core_reads, document_id, written = reads(), bytes(15) + b"\1", [0]
    # Writes of these take a while, in which the core reads.
    others = {b"x%d" % number: b"" for number in range(2000)}

    def replace():
        for number in range(1, 30):
            create = Create(b"%d" % number, 1, NEVER_MS, sha256(b"").digest())
            record = encode(document_id, Record(create))
            write(database, others | {record_key(document_id): record})
            written[0] = number

    writer = Thread(target=replace)
    writer.start()
    while writer.is_alive():
        at_least = written[0]
        for found in core_reads.read_all(database, [format_document_id(document_id)], bytes(16), 5):
            content = json.loads(found[0])["document"]["content"] if found else 0
            assert int(content) >= at_least
