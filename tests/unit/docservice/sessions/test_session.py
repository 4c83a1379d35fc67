"""Session tokens: what they record, and that only the cluster can create one."""

import hashlib
import hmac
from binascii import a2b_base64, b2a_base64
from functools import partial
from itertools import permutations

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from docservice.sessions.session import (
    _ENTRY_STRUCT,
    ENTRIES_MAX,
    HMAC_TAG_BYTES,
    MAGIC,
    TOKENS_PER_REQUEST_MAX,
    InvalidToken,
    Session,
    SessionEntry,
    SessionTokenCodec,
    entry_for_deleted_document,
    entry_for_live_document,
    merge_entries,
)
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record, Tombstone, merge, region_name_hash
from tests.support.sessions import hides, is_stale

SECRET = bytes(range(32))
TOKENS = SessionTokenCodec(SECRET)
REGION = region_name_hash("north")
RETENTION_MS = 100
SKEW_MS = 30

# A few ids with shared bytes, to provoke any possible mix-up of rows.
IDS = [bytes(16), bytes([1] * 16), bytes([0] * 15 + [1]), bytes([1] + [0] * 15)]
ID_OF_KEY = bytes([0x80] * 16)
ids = st.sampled_from([*IDS, ID_OF_KEY])
times = st.integers(0, 50)
creates = st.builds(
    lambda content, created, ttl: Create(
        content,
        created,
        NEVER_EXPIRES_MS if ttl is None else created + ttl,
        hashlib.sha256(content).digest(),
    ),
    st.sampled_from([b"one", b"two"]),
    times,
    # No create is made after another has expired. ``tests/unit/kvnode/model/test_generations.py``
    # has such histories.
    st.none() | st.integers(51, 70),
)
tombstones = st.builds(
    lambda deleted: Tombstone(deleted, deleted + RETENTION_MS), st.integers(50, 80)
)
records = st.builds(Record, creates, st.none() | tombstones) | st.builds(
    lambda tombstone: Record(tombstone=tombstone), tombstones
)
regions = st.sampled_from(["north", "south"]).map(region_name_hash)
knowns = st.builds(
    lambda region, seen_s, created_ms, lasts_ms, head: SessionEntry(
        False, region, seen_s, created_ms + lasts_ms, created_ms, head
    ),
    regions,
    # A token has the observation of a live document from the year 2004 to 2072.
    st.integers(2**30, 3 * 2**30 - 1),
    st.integers(0, 5) | st.integers(0, 2**48 - 1),
    st.integers(0, 5) | st.integers(0, 2**62),
    st.binary(min_size=3, max_size=3),
) | st.builds(
    SessionEntry, st.just(value=True), regions, st.integers(0, 2**32 - 1), st.integers(0, 2**64 - 1)
)
sessions = st.lists(st.tuples(ids, knowns), max_size=5)


def session_of(notes):
    session = Session()
    for document_id, known in notes:
        session.add_entry(document_id, known)
    return session


#: The session entry of a client that has seen a document, or its deletion.
shown = partial(
    entry_for_live_document,
    region=REGION,
    now_ms=90,
    retention_ms=RETENTION_MS,
    clock_skew_ms=SKEW_MS,
)
gone = partial(
    entry_for_deleted_document,
    region=REGION,
    now_ms=90,
    retention_ms=RETENTION_MS,
    clock_skew_ms=SKEW_MS,
)


def knowledge(record, now_ms=90):
    if record.create is not None and record.tombstone is None:
        return shown(record.create, now_ms=now_ms)
    return gone(record, now_ms=now_ms)


def created(content, created_ms):
    return Create(content, created_ms, NEVER_EXPIRES_MS, hashlib.sha256(content).digest())


@given(st.lists(records, min_size=1, max_size=4))
def test_session_that_saw_several_versions_accepts_the_merge_of_those_versions(seen):
    """Records and their session entries agree, in whatever order they are merged."""
    merged = seen[0]
    for record in seen:
        merged = merge(merged, record)
    for order in permutations(seen):
        known = knowledge(order[0])
        for record in order:
            known = merge_entries(known, knowledge(record))
        assert known.deleted == (merged.tombstone is not None)
        assert not is_stale(known, merged)


@given(records, records)
def test_record_is_stale_exactly_if_the_session_has_seen_a_newer_version(seen, held):
    """A read must continue only in that case. An equal or newer version ends it."""
    known = knowledge(seen)
    if known.deleted:
        assert held.create is None or hides(known, held.create)
        return
    assert is_stale(known, None)
    before = (seen.create.created_at_ms, seen.create.checksum)
    assert is_stale(known, held) == (
        held.tombstone is None
        and held.create is not None
        and (held.create.created_at_ms, held.create.checksum) > before
    )


@given(st.lists(st.tuples(st.sampled_from([b"one", b"two"]), times), min_size=3, max_size=3))
def test_merged_session_entry_treats_a_record_as_stale_if_either_entry_did(bodies):
    one, other, held = [Record(created(*body)) for body in bodies]
    known = [knowledge(one), knowledge(other)]
    assert is_stale(merge_entries(*known), held) == any(is_stale(each, held) for each in known)


@given(st.lists(st.tuples(times, times), min_size=2, max_size=2), st.integers(0, 200))
def test_merged_session_entry_hides_a_deleted_document_if_either_entry_did(deleted, created_ms):
    """The deletes may have been seen in any order, and the later one counts."""
    known = [
        gone(Record(None, Tombstone(at_ms, at_ms + RETENTION_MS)), now_ms=1000 * seen_s)
        for at_ms, seen_s in deleted
    ]
    create = created(b"one", created_ms)
    assert hides(merge_entries(*known), create) == any(hides(each, create) for each in known)


@given(st.integers(0, 3), st.integers(0, 3))
def test_delete_wins_over_an_expiry_with_the_same_cutoff(expiry_seen_s, delete_seen_s):
    expired = Record(Create(b"", 1000, 5000, bytes(32)))
    expiry = gone(expired, now_ms=5000 + 1000 * expiry_seen_s)
    delete = SessionEntry(True, expiry.region, 5 + delete_seen_s, 5000)
    carried = TOKENS.read(TOKENS.write(session_of([(bytes(16), expiry)])))
    assert carried.get_document_entry(bytes(16)).is_bare_expiry
    assert merge_entries(expiry, delete) == merge_entries(delete, expiry) == delete


@given(knowns, knowns)
def test_session_merge_is_commutative_and_idempotent(a, b):
    """Two devices of one client may send their tokens in any order."""
    assert merge_entries(a, a) == a
    assert merge_entries(a, b) == merge_entries(b, a)


@given(times, st.permutations([0, 1000, 2000]))
def test_session_and_replicas_pick_the_same_winner_of_two_simultaneous_creates(created_ms, seen_ms):
    """The order in which they were seen must not matter, or a client would flip between them."""
    one, other = Record(created(b"one", created_ms)), Record(created(b"two", created_ms))
    kept = merge(one, other)
    for shown_in_turn in permutations([one, other, one]):
        client = Session()
        for record, now_ms in zip(shown_in_turn, seen_ms, strict=True):
            client.add_entry(bytes(16), knowledge(record, now_ms))
        known = client.get_document_entry(bytes(16))
        assert [is_stale(known, each) for each in (one, other)] == [one != kept, other != kept]


@pytest.mark.parametrize(("created_ms", "is_old"), [(10, True), (120, True), (121, False)])
def test_key_reused_after_a_purge_counts_as_a_new_document(created_ms, is_old):
    """A session that saw the delete accepts the new document, but not the old one."""
    deletion = gone(Record(created(b"old", 10), Tombstone(20, 120)), now_ms=20)
    other = created(b"new", created_ms)
    seen = shown(other, now_ms=500)
    assert hides(deletion, other) == is_old
    assert (
        merge_entries(deletion, seen)
        == merge_entries(seen, deletion)
        == (deletion if is_old else seen)
    )


@given(creates, st.integers(-SKEW_MS, SKEW_MS), st.integers(0, 10), st.booleans())
def test_clock_skew_is_not_mistaken_for_key_reuse(create, ahead_ms, retention_ms, told):
    """Regression: a clock that was behind dated a delete before its create.

    The retention may be very short. In simulations it is even shorter than the clock skew.
    """
    create = created(create.content, create.created_at_ms + SKEW_MS)
    now_ms = create.created_at_ms + ahead_ms
    record = None if told else Record(tombstone=Tombstone(now_ms, now_ms + retention_ms))
    deletion = gone(record, now_ms=now_ms)
    assert hides(deletion, create)
    lives = [
        shown(one, now_ms=0, retention_ms=retention_ms)
        for one in (create, created(b"other", now_ms))
    ]
    assert merge_entries(*lives).created_at_ms == min(create.created_at_ms, now_ms)
    assert merge_entries(deletion, lives[0]).deleted


@given(creates, st.integers(-1, 2**43), st.integers(0, 10))
def test_session_entry_round_trips_through_its_encoding(create, now_ms, retention_ms):
    known = shown(create, now_ms=now_ms, retention_ms=retention_ms)
    assert (
        Session(session_of([(bytes(16), known)]).encoded_entries).get_document_entry(bytes(16))
        == known
    )


@given(creates)
def test_session_entry_expires_with_the_documents_ttl(create):
    """After expiry the document may have been removed, so its absence proves nothing."""
    purge_ms = create.created_at_ms + RETENTION_MS
    assert shown(create).id_reuse_cutoff_ms == min(purge_ms, create.expires_at_ms or purge_ms)


def merged(document_id, *entries):
    """Only a key can have a document after a deletion."""
    deletions = [entry for entry in entries if entry.deleted]
    is_final = document_id != ID_OF_KEY and len(deletions) == 1
    return deletions[0] if is_final else merge_entries(*entries)


@given(st.lists(st.tuples(ids, knowns)))
def test_session_merges_all_observations_of_a_document(notes):
    session = session_of(notes)
    expected = {}
    for document_id, known in notes:
        before = expected.get(document_id)
        expected[document_id] = known if before is None else merged(document_id, before, known)
    for document_id in (*IDS, ID_OF_KEY, bytes([2] * 16)):
        assert session.get_document_entry(document_id) == expected.get(document_id)


@given(st.lists(st.integers(0, 60), max_size=100))
def test_session_keeps_the_most_recent_entries(numbers):
    session = session_of([(bytes([number] * 16), KNOWN) for number in numbers])
    latest = list(dict.fromkeys(reversed(numbers)))[:ENTRIES_MAX]
    for number in range(61):
        assert (session.get_document_entry(bytes([number] * 16)) is not None) == (number in latest)
    assert len(session.encoded_entries) == len(latest) * _ENTRY_STRUCT.size, "each of them once"
    assert len(TOKENS.write(session)) <= 1816


@given(sessions, sessions)
def test_reading_two_tokens_merges_their_sessions(one, other):
    """A client that uses several connections sends all its tokens."""
    both = TOKENS.read(f"{TOKENS.write(session_of(one))}, {TOKENS.write(session_of(other))}")
    apart = session_of(one), session_of(other)
    for document_id, _ in one + other:
        known = [session.get_document_entry(document_id) for session in apart]
        there = [each for each in known if each is not None]
        joined = there[0] if len(there) == 1 else merged(document_id, *there)
        assert both.get_document_entry(document_id) == joined


def test_merging_sessions_keeps_the_newest_entries():
    old = session_of([(bytes([n] * 16), at(1)) for n in range(ENTRIES_MAX)])
    new = session_of([(bytes([n + 100] * 16), at(2)) for n in range(5)])
    both = TOKENS.read(f"{TOKENS.write(old)},{TOKENS.write(new)}")
    assert all(both.get_document_entry(bytes([n] * 16)) for n in range(ENTRIES_MAX)), (
        "while it is served"
    )
    after = TOKENS.read(TOKENS.write(both))
    assert len(after.encoded_entries) == len(old.encoded_entries)
    assert all(after.get_document_entry(bytes([n + 100] * 16)) for n in range(5))


def test_entries_from_the_request_token_are_not_evicted_during_the_request():
    """Regression: a thousand creates before a read in one request evicted the read's entry."""
    brought = TOKENS.read(TOKENS.write(session_of([(bytes(16), KNOWN)])))
    for number in range(1, 100):
        brought.add_entry(bytes([number] * 16), KNOWN)
    assert brought.get_document_entry(bytes(16)) == KNOWN
    assert TOKENS.read(TOKENS.write(brought)).get_document_entry(bytes(16)) is None


@given(sessions)
def test_session_round_trips_through_its_token(notes):
    """The token is base64 without padding, so it fits into a header without quotes."""
    session = session_of(notes)
    token = TOKENS.write(session)
    assert TOKENS.read(token).encoded_entries == session.encoded_entries
    assert "=" not in token
    assert "," not in token


@given(sessions)
def test_token_is_signed_with_a_derived_key(notes):
    """The signature matches the standard library's HMAC-SHA256, with a single-purpose key."""
    raw = a2b_base64(TOKENS.write(session_of(notes)))
    key = hmac.digest(SECRET, b"stele session token", "sha256")
    assert (
        raw[-HMAC_TAG_BYTES:] == hmac.digest(key, raw[:-HMAC_TAG_BYTES], "sha256")[:HMAC_TAG_BYTES]
    )


@given(sessions, st.data())
def test_rejects_a_tampered_token(notes, data):
    """Any flipped bit or added or removed byte is detected, so clients can't forge a session."""
    raw = a2b_base64(TOKENS.write(session_of(notes)))
    bit = data.draw(st.integers(0, 8 * len(raw) - 1))
    flipped = bytearray(raw)
    flipped[bit // 8] ^= 1 << bit % 8
    cut = data.draw(st.integers(0, len(raw) - 1))
    for forged in (bytes(flipped), raw[:cut], raw[cut + 1 :], raw + b"\0", b"\0" + raw):
        with pytest.raises(InvalidToken):
            TOKENS.read(b2a_base64(forged, newline=False).decode())


@given(st.text(max_size=60))
@example("é")
@example("")
@example("XgE=\n")
def test_rejects_arbitrary_text_as_a_token(text):
    assume(text != TOKENS.write(Session()))
    with pytest.raises(InvalidToken):
        TOKENS.read(text)


def test_rejects_tokens_of_another_cluster_or_version():
    with pytest.raises(InvalidToken):
        TOKENS.read(SessionTokenCodec(bytes(32)).write(Session()))
    body = MAGIC[:1] + b"\x02"
    later = b2a_base64(body + TOKENS._hmac_tag(body), newline=False).decode()
    with pytest.raises(InvalidToken):
        TOKENS.read(later)


def test_number_of_session_tokens_per_request_is_limited():
    """Each token costs CPU time before the sender is authenticated."""
    token = TOKENS.write(Session())
    TOKENS.read(",".join([token] * TOKENS_PER_REQUEST_MAX))
    with pytest.raises(InvalidToken):
        TOKENS.read(",".join([token] * (TOKENS_PER_REQUEST_MAX + 1)))


KNOWN = SessionEntry(True, REGION, 1, 2)


def at(seen_s):
    return SessionEntry(True, REGION, seen_s, 2)


@pytest.mark.parametrize(
    ("record", "until_ms"),
    [
        (None, 1010),
        (Record(None, Tombstone(100, 500)), 500),
        (Record(None, Tombstone(100, 100)), 110),
        (Record(Create(b"", 100, 300, bytes(32))), 300),
    ],
)
def test_session_remembers_a_delete_until_no_replica_can_serve_the_document(record, until_ms):
    """It is remembered while the tombstone is kept, and at least for the allowed clock skew."""
    known = gone(record, now_ms=1000, clock_skew_ms=10)
    assert (known.deleted, known.id_reuse_cutoff_ms) == (True, until_ms)
