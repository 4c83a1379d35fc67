"""Records form a join-semilattice, their encoding is canonical, and corruption is detected."""

import hashlib
import struct
from datetime import UTC, datetime
from pathlib import Path

import crc32c
import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvnode import storage
from kvnode.errors import CorruptRecord, UnsupportedFormat
from kvnode.model import codec
from kvnode.model.codec import (
    HEADER_BYTES,
    NEWEST_RECORD_VERSION,
    RECORD_BYTES_MAX,
    decode,
    encode,
    header_of,
    verify,
)
from kvnode.model.endings import TRACE_BYTES, TRACES_MAX, Cause, Ending
from kvnode.model.record import (
    ATTRIBUTES_BYTES_MAX,
    CONTENT_BYTES_MAX,
    DEFAULT_CONTENT_BYTES_MAX,
    NEVER_EXPIRES_MS,
    Create,
    Record,
    Status,
    Tombstone,
    merge,
)
from kvnode.replica.hints import encode_hint
from kvnode.storage.keys import (
    document_id_of,
    hint_key,
    hint_prefix,
    hint_target_of,
    idempotency_vote_key,
    partition_key_range,
    prefix_end_key,
    record_key,
)
from kvnode.storage.sealing.node_keys import NodeKey, derive_node_key
from kvnode.storage.sealing.values import reference_to, seal
from kvnode.topology.ids import NodeId, parse_document_id, partition_of
from tests.support.pages import example_bytes
from tests.support.records import any_records, creates, document_ids, records, tombstones
from tests.support.records import records_of_both_versions as both

CREATE = Create(b"content", 5, 9, b"c" * 32, b"f" * 16)
TOMBSTONE = Tombstone(5, 9)


@given(both, both, both)
def test_merge_is_commutative_associative_and_idempotent(a, b, c):
    """So reordered or repeated deliveries cannot change the result."""
    assert merge(a, b) == merge(b, a)
    assert merge(merge(a, b), c) == merge(a, merge(b, c))
    assert merge(a, a) == a


@given(both, both)
def test_merge_returns_the_same_object_if_nothing_changes(a, b):
    """A replica writes only records that changed, and detects a change by object identity."""
    joined = merge(a, b)
    assert (joined is a) == (joined == a)
    assert merge(joined, b) is joined


@given(records, records)
def test_merge_never_mixes_fields_of_two_creates_or_tombstones(a, b):
    """Deletion is also final: if either side has a tombstone, so does the result."""
    joined = merge(a, b)
    assert joined.create in (a.create, b.create)
    assert joined.tombstone in (a.tombstone, b.tombstone)
    assert (joined.create is None) == (a.create is None and b.create is None)
    assert (joined.tombstone is None) == (a.tombstone is None and b.tombstone is None)


@given(both, tombstones)
def test_merging_a_record_with_a_tombstone_marked_as_erased_always_drops_the_content(
    record, tombstone
):
    erasing = msgspec.structs.replace(tombstone, erased=True)
    merged = merge(record, Record(tombstone=erasing))
    ordinary = merge(record, Record(tombstone=tombstone)).tombstone
    assert merged == Record(tombstone=msgspec.structs.replace(ordinary, erased=True))
    encoded = encode(ID, merged)
    assert codec.is_erased(header_of(encoded))
    # A short secret could be guessed from its checksum or its fingerprint.
    assert encoded[6:70] + encoded[HEADER_BYTES:] == bytes(66)


@given(creates, creates)
def test_merge_keeps_the_earlier_of_two_creates_and_breaks_ties_by_checksum(a, b):
    """A direct check of rule 2."""
    wins = merge(Record(a), Record(b)).create
    assert (wins.created_at_ms, wins.checksum) == min(
        (a.created_at_ms, a.checksum), (b.created_at_ms, b.checksum)
    )


@given(tombstones, tombstones)
def test_tombstone_with_the_later_purge_time_wins(a, b):
    """Rule 3: the row is kept for the longest time that any client was promised."""
    wins = merge(Record(tombstone=a), Record(tombstone=b)).tombstone
    assert wins.purge_at_ms == max(a.purge_at_ms, b.purge_at_ms)


@pytest.mark.parametrize(
    ("one", "field"),
    [(CREATE, field) for field in CREATE.__struct_fields__[:6]]
    + [(TOMBSTONE, field) for field in TOMBSTONE.__struct_fields__[:3]],
)
def test_merge_is_deterministic_for_records_that_differ_in_any_one_field(one, field):
    """Rule 4: a field that the ordering ignored would leave replicas different forever."""
    value = getattr(one, field)
    more = value + 1 if isinstance(value, int) else b"z" * max(1, len(value))
    more = True if value is False else more
    other = msgspec.structs.replace(one, **{field: more})
    part = type(one).__name__.lower()
    this, that = Record(**{part: one}), Record(**{part: other})
    assert merge(this, that) == merge(that, this) == (this if part == "create" else that)


def test_document_is_deleted_exactly_at_its_expiry_time():
    """Expiry is permanent and the same on all replicas. Zero means "never", not the year 1970."""
    record = Record(msgspec.structs.replace(CREATE, expires_at_ms=1000))
    assert record.status(999) is Status.ACTIVE
    assert record.status(1000) is record.status(1 << 62) is Status.DELETED
    lasting = Record(msgspec.structs.replace(CREATE, expires_at_ms=NEVER_EXPIRES_MS))
    assert lasting.status(1 << 62) is Status.ACTIVE
    # A tombstone may arrive without its create, which may be late or lost.
    for create in (lasting.create, None):
        assert Record(create, TOMBSTONE).status(0) is Status.DELETED


ID = bytes(range(16))
FULL = Record(
    Create(b"x" * CONTENT_BYTES_MAX, 1, 2, b"c" * 32, b"f" * 16, b"a" * ATTRIBUTES_BYTES_MAX),
    Tombstone(3, 1 << 62),
)
nodes = st.text(
    st.characters(categories=["L", "N"], max_codepoint=0x17F), min_size=1, max_size=32
).map(NodeId)


def refused(document_id, encoded):
    refusals = 0
    for read in (verify, decode):
        try:
            read(document_id, encoded)
        except CorruptRecord, UnsupportedFormat:
            refusals += 1
    assert refusals in (0, 2), "what verify takes, decode must take"
    return refusals == 2


def with_crc(document_id, body):
    return struct.pack(">I", crc32c.crc32c(body, crc32c.crc32c(document_id))) + body


@given(document_ids, any_records | both)
@example(ID, FULL)
def test_record_round_trips_through_its_encoding(document_id, record):
    encoded = encode(document_id, record)
    assert HEADER_BYTES <= len(encoded) <= RECORD_BYTES_MAX
    verify(document_id, encoded)
    assert decode(document_id, encoded) == record
    create, tombstone = record.create or Create(b"", 0, 0, b""), record.tombstone
    family = codec.EXPIRING if create.expires_at_ms else codec.LASTING
    expires_or_purge_at_ms, deleted_at_ms = create.expires_at_ms, 0
    if tombstone is not None:
        family, expires_or_purge_at_ms = codec.DELETED, tombstone.purge_at_ms
        deleted_at_ms = tombstone.deleted_at_ms
    lifetime = codec.RecordLifetime(
        family, expires_or_purge_at_ms, create.created_at_ms, deleted_at_ms
    )
    assert codec.lifetime_of(encoded) == lifetime
    assert codec.has_create(encoded) == (record.create is not None)
    assert codec.has_tombstone(encoded) == (tombstone is not None)


@given(both, both)
def test_comparing_encodings_or_headers_gives_the_same_result_as_comparing_records(a, b):
    """Replicas compare both, to avoid decoding or sending records that the peer already has."""
    one, other = encode(ID, a), encode(ID, b)
    assert (one == other) == (header_of(one) == header_of(other)) == (a == b)


@given(document_ids, any_records)
@settings(max_examples=15, deadline=None)
def test_detects_every_flipped_bit(document_id, record):
    """A corrupt record must never be served or merged."""
    encoded = bytearray(encode(document_id, record))
    for bit in range(8 * len(encoded)):
        encoded[bit >> 3] ^= 1 << (bit & 7)
        assert refused(document_id, bytes(encoded)), f"bit {bit} may flip unnoticed"
        encoded[bit >> 3] ^= 1 << (bit & 7)


@given(document_ids, any_records, st.binary(min_size=1, max_size=3))
@settings(max_examples=25, deadline=None)
def test_detects_truncated_or_extended_records(document_id, record, more):
    encoded = encode(document_id, record)
    for size in range(len(encoded)):
        assert refused(document_id, encoded[:size]), f"{size} bytes pass for the whole"
    assert refused(document_id, encoded + more)


@given(document_ids, document_ids, any_records)
def test_detects_a_record_stored_under_the_wrong_id(a, b, record):
    """Rule 2: a fault that moves a record to another key must not turn it into that document."""
    if a != b:
        assert refused(b, encode(a, record))


@given(st.binary(max_size=2 * HEADER_BYTES))
def test_arbitrary_bytes_are_rejected_without_crashing(stored):
    """A broken disk can contain any bytes."""
    assert refused(ID, stored)
    assert refused(ID, with_crc(ID, stored)) or 1 <= stored[0] <= NEWEST_RECORD_VERSION


@pytest.mark.parametrize(
    ("size", "attributes", "version"),
    [
        (0, b"", 1),
        (DEFAULT_CONTENT_BYTES_MAX, b"", 1),
        (DEFAULT_CONTENT_BYTES_MAX + 1, b"", 2),
        (0, b"a", 2),
    ],
)
def test_record_uses_format_version_1_when_possible(size, attributes, version):
    create = msgspec.structs.replace(CREATE, content=bytes(size), attributes=attributes)
    for tombstone in (None, TOMBSTONE):
        assert encode(ID, Record(create, tombstone))[4] == version


def test_each_cluster_format_has_its_record_versions():
    assert [*map(codec.newest_version_in_format, range(4, 9))] == [1, 2, 3, 4, 4]


def test_rejects_records_that_are_too_long_or_not_canonical():
    """A replica stores what ``verify`` accepts, and compares records by their bytes."""
    full, small = encode(ID, FULL), encode(ID, Record(CREATE))
    erased = encode(ID, Record(tombstone=Tombstone(1, 2, erased=True)))
    later = encode(ID, Record(msgspec.structs.replace(FULL.create, generation=1)))
    named = encode(ID, Record(tombstone=TOMBSTONE.naming(None)))
    ending = Ending(Cause.DELETED, 5, bytes(TRACES_MAX * TRACE_BYTES))
    deleted = Record(FULL.create, msgspec.structs.replace(TOMBSTONE, ending=ending))
    assert len(encode(ID, deleted)) == RECORD_BYTES_MAX
    bodies = [
        full[4:] + b"x",
        small[4:] + bytes(DEFAULT_CONTENT_BYTES_MAX),
        erased[4:] + b"x",
        erased[4:-2],
        later[4:] + b"x",
        named[4:] + b"x",
        # Version 3 without a generation or a name, and a name without a tombstone.
        later[4:HEADER_BYTES] + bytes(24) + later[HEADER_BYTES + 24 :],
        named[4:HEADER_BYTES] + bytes(26),
        later[4 : HEADER_BYTES + 8] + b"\1" * 8 + later[HEADER_BYTES + 16 :],
        b"\0" + small[5:],
        # Version 2 for a record that fits version 1, and attributes that are cut off or too long.
        b"\2" + small[5:HEADER_BYTES] + b"\0\0content",
        b"\2" + small[5:HEADER_BYTES] + b"\0\x09content",
        b"\2" + small[5:HEADER_BYTES] + b"\x10\x01" + bytes(5000),
        *(small[4:5] + bytes([flags]) + small[6:] for flags in (0, 4, 6, 0x80)),
        *(full[4:5] + bytes([flags]) + full[6:] for flags in (0, 2, 4, 5, 6, 7, 0xFF)),
    ]
    for body in bodies:
        with pytest.raises(CorruptRecord):
            verify(ID, with_crc(ID, body))


@given(
    st.integers(NEWEST_RECORD_VERSION + 1, 255),
    st.sampled_from([1, HEADER_BYTES, RECORD_BYTES_MAX + 1]),
)
def test_newer_record_version_is_reported_as_unsupported_instead_of_corrupt(version, size):
    encoded = with_crc(ID, bytes([version]) + bytes(size))
    with pytest.raises(
        UnsupportedFormat, match=f"version {version}, .* up to {NEWEST_RECORD_VERSION}: upgrade"
    ):
        verify(ID, encoded)
    with pytest.raises(CorruptRecord):
        verify(ID, encoded[:-1] + b"x")


@given(document_ids, nodes, nodes)
def test_records_votes_and_the_hints_for_each_node_have_disjoint_storage_key_ranges(
    document_id, target, other
):
    """Scans rely on keys alone, so this must hold even if one name is a prefix of another."""
    hint, record, vote = (
        hint_key(target, document_id),
        record_key(document_id),
        idempotency_vote_key(document_id),
    )
    assert [key[:1] for key in (hint, record, vote)] == [b"h", b"r", b"v"]
    assert len(record) == len(vote) == 17
    assert document_id_of(record) == document_id_of(hint) == document_id
    assert hint_target_of(hint) == target
    prefix = hint_prefix(other)
    assert (prefix <= hint < prefix_end_key(prefix)) == (other == target)


@given(document_ids, st.integers(0, 12), st.data())
def test_each_partition_is_one_contiguous_key_range(document_id, bits, data):
    """For any partition count, the range holds all of the partition's keys and no others."""
    partitions = 1 << bits
    own = partition_of(document_id, partitions)
    partition = data.draw(st.just(own) | st.integers(0, partitions - 1))
    start, stop = partition_key_range(partition, partitions)
    assert (start <= record_key(document_id) < stop) == (partition == own)


def test_format_doc_example_matches_the_encoder():
    """People use that page to read hex dumps."""
    document_id = parse_document_id("019b76da-a800-7abc-9def-0123456789ab")
    content = b"Hello, stele!"
    created_at_ms = int(datetime(2026, 1, 1, tzinfo=UTC).timestamp() * 1000)
    create = Create(
        content, created_at_ms, created_at_ms + 3_600_000, hashlib.sha256(content).digest()
    )
    deleted_at_ms = created_at_ms + 60_000
    tombstone = Tombstone(deleted_at_ms, deleted_at_ms + 30 * 86_400_000)
    record = encode(document_id, Record(create, tombstone))
    hint = encode_hint(created_at_ms, record)
    assert partition_of(document_id, 256) == 137
    page = Path(storage.__file__).with_name("FORMAT.md")
    assert example_bytes(page, "## Example") == [
        record_key(document_id),
        record,
        hint_key(NodeId("a3"), document_id),
        hint.removesuffix(record),
    ]
    secret, sealed = example_bytes(page, "### Sealed example")
    assert seal(record_key(document_id), record, (reference_to(300, secret), secret)) == sealed
    cluster_secret, derived, wrapping_key, key_id, slot = example_bytes(page, "### Wrapped example")
    key = derive_node_key(cluster_secret)
    assert (key, key.wrapping_key, key.name) == (NodeKey(derived), wrapping_key, key_id.hex())
    assert key.unwrap(slot) == secret


def test_error_for_a_corrupt_record_does_not_depend_on_its_content():
    """The error reaches logs and receipts, where a CRC would confirm a guess of the content."""
    messages = set()
    for content in (b"123456", b"654321"):
        encoded = encode(bytes(16), Record(Create(content, 1, 0, bytes(32))))
        with pytest.raises(CorruptRecord) as raised:
            decode(bytes(16), encoded + b"!")
        messages.add(str(raised.value))
    assert len(messages) == 1
