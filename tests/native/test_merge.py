"""The boundaries at which the core leaves a replica's incoming records to Python."""

from hashlib import sha256
from unittest.mock import patch

import pytest
from crc32c import crc32c
from hypothesis import given
from hypothesis import strategies as st

from kvnode.capacity.capacity import UNCOUNTED_RECORD_BYTES_MAX
from kvnode.model import codec
from kvnode.model.codec import HEADER_BYTES, encode
from kvnode.model.endings import TRACE_BYTES, Cause, Ending
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record, Tombstone, merge
from kvnode.native import core
from kvnode.rpc.batches import BUCKET_NUMBER_LIMIT
from kvnode.storage.keys import record_key
from kvnode.topology.ids import uuid7
from tests.native.building import needs_core
from tests.support.records import endings

pytestmark = needs_core

CREATED_MS = 1000
ID = uuid7(CREATED_MS, bytes(range(10)))
ERASURE = Record(tombstone=Tombstone(2000, 5000, True, 0, CREATED_MS))
ENDED = Record(None, Tombstone(2000, 5000, ending=Ending(Cause.TAKEN, 2000, bytes(TRACE_BYTES))))


def created(content=b"text", expires_at_ms=NEVER_EXPIRES_MS, attributes=b""):
    checksum = sha256(content).digest()
    return encode(ID, Record(Create(content, CREATED_MS, expires_at_ms, checksum, b"", attributes)))


def deleted(delete_at_ms=5000):
    return encode(ID, Record(tombstone=Tombstone(2000, delete_at_ms)))


def flipped(record):
    return record[:-1] + bytes([record[-1] ^ 1])


def is_merged(
    record,
    stored=None,
    *,
    created_after_ms=-1,
    is_sound=False,
    first_bucket=0,
    first_retained_ttl_bucket=0,
):
    """Whether the core merges one record. If it does not, it must change nothing."""
    admission = 8, lambda _: True, created_after_ms, core.IdFilter(0), is_sound
    left, changes, *_ = core.merge_plain(
        [(ID, record)],
        *admission,
        lambda _: stored,
        1,
        first_bucket,
        lambda: first_retained_ttl_bucket,
    )
    assert bool(left) != bool(changes)
    return not left


def test_core_does_not_merge_a_delete_into_a_corrupt_record():
    assert is_merged(deleted(), created())
    assert not is_merged(deleted(), flipped(created()))


def test_delete_of_an_absent_or_deleted_document_falls_back_to_python():
    for stored in (None, deleted()):
        assert not is_merged(deleted(), stored)


def test_core_stores_records_of_the_versions_1_and_2():
    for record in (created(), created(bytes(2048)), created(bytes(2049)), created(attributes=b"a")):
        assert is_merged(record)


def test_core_leaves_large_records_to_python_which_limits_the_size_of_a_commit():
    size = UNCOUNTED_RECORD_BYTES_MAX - len(created(b"", attributes=b"a"))
    largest, too_large = (created(bytes(size + more), attributes=b"a") for more in (0, 1))
    assert [is_merged(largest), is_merged(deleted(), largest)] == [True, True]
    assert [is_merged(too_large), is_merged(deleted(), too_large)] == [False, False]


@pytest.mark.parametrize("named", [(), (0, CREATED_MS)])
def test_core_rejects_an_erasing_tombstone_of_the_wrong_size(named):
    erasure = encode(ID, Record(tombstone=Tombstone(2000, 5000, True, *named)))
    assert is_merged(erasure, created())
    for wrong in (
        *(erasure[:size] for size in range(len(erasure))),
        erasure + b"x",
        flipped(erasure),
    ):
        assert not is_merged(wrong, created(), is_sound=True)


@given(endings, st.booleans(), st.sampled_from([0, CREATED_MS]), st.sampled_from([b"", b"a"]))
def test_core_merges_an_ending_as_python_does(ending, erased, named_ms, attributes):
    stored = created(attributes=attributes)
    deletion = Record(None, Tombstone(2000, 5000, erased, 0, named_ms, ending=ending))
    pair = ID, encode(ID, deletion)
    admission = 8, lambda _: True, -1, core.IdFilter(0), False
    _, changes, *_ = core.merge_plain([pair], *admission, lambda _: stored, 1, 0, int)
    assert changes[record_key(ID)] == encode(ID, merge(codec.decode(ID, stored), deletion))


def test_core_does_not_merge_an_incoming_corrupt_record():
    assert not is_merged(flipped(created()))
    assert not is_merged(flipped(deleted()), created())


@pytest.mark.parametrize(("record", "stored"), [(created(b""), None), (deleted(), created())])
def test_core_does_not_merge_a_malformed_record_even_if_checksums_are_not_verified(record, stored):
    assert is_merged(record, stored, is_sound=True)
    assert is_merged(record + bytes(2048), stored, is_sound=True)
    truncated = [record[:size] for size in range(HEADER_BYTES)]
    other_version, other_flags = (record[:at] + b"\3" + record[at + 1 :] for at in (4, 5))
    for wrong in (*truncated, record + bytes(2049), other_version, other_flags):
        assert not is_merged(wrong, stored, is_sound=True)


def test_core_does_not_merge_a_create_that_has_expired_or_whose_tombstone_may_have_been_purged():
    assert is_merged(created(), created_after_ms=CREATED_MS - 1)
    assert not is_merged(created(), created_after_ms=CREATED_MS)
    assert is_merged(created(expires_at_ms=9000), first_retained_ttl_bucket=9000)
    assert is_merged(created(expires_at_ms=9000), first_retained_ttl_bucket=-1)
    assert not is_merged(created(expires_at_ms=9000), first_retained_ttl_bucket=9001)
    assert not is_merged(created(expires_at_ms=9000), created_after_ms=CREATED_MS)
    assert not is_merged(created(expires_at_ms=BUCKET_NUMBER_LIMIT))


def test_core_merges_a_delete_only_if_the_tombstone_purge_time_is_in_the_allowed_range():
    assert is_merged(deleted(5000), created(), first_bucket=5000)
    assert not is_merged(deleted(4999), created(), first_bucket=5000)
    assert is_merged(deleted(BUCKET_NUMBER_LIMIT - 1), created())
    assert not is_merged(deleted(BUCKET_NUMBER_LIMIT), created())


@pytest.mark.parametrize(
    "sizes",
    [
        *({"generation_ids": ids} for ids in (0, (1 << 24) + 1)),
        *({"filter_ids": ids} for ids in (0, 3, 1 << 25)),
    ],
)
def test_id_filter_rejects_sizes_that_are_not_powers_of_two(sizes):
    with pytest.raises(ValueError, match="power of two"):
        core.IdFilter(0, **sizes)


def test_only_small_intact_first_documents_pass_as_such():
    first = created(attributes=b"attributes")
    later = Create(b"text", CREATED_MS, NEVER_EXPIRES_MS, bytes(32), generation=1)
    ended = Record(Create(b"text", CREATED_MS, NEVER_EXPIRES_MS, bytes(32)), Tombstone(2000, 5000))
    others = [deleted(), encode(ID, ended), encode(ID, Record(later)), first[:-1], first[:3]]
    assert core.are_first_documents([(ID, created()), (ID, first)])
    assert not core.are_first_documents([(bytes(16), first)])
    for other in (*others, created(bytes(UNCOUNTED_RECORD_BYTES_MAX))):
        assert not core.are_first_documents([(ID, first), (ID, other)])


@pytest.mark.slow
@given(
    st.sampled_from(
        [created(), created(attributes=b"a"), deleted(), encode(ID, ERASURE), encode(ID, ENDED)]
    ),
    st.dictionaries(st.integers(4, HEADER_BYTES + 36), st.sampled_from([0, 1, 2, 3, 4, 5, 6])),
    st.integers(-3, 3),
)
def test_core_accepts_no_record_that_python_rejects(record, changes, extra_bytes):
    body = bytearray(record[: len(record) + extra_bytes].ljust(len(record) + extra_bytes, b"\0"))
    for at, value in changes.items():
        body[at % len(body)] = value
    sealed = crc32c(ID + body[4:]).to_bytes(4, "big") + bytes(body[4:])
    assert core.is_small_and_valid(ID, record)
    assert not core.is_small_and_valid(bytes(16), record)
    if core.is_small_and_valid(ID, sealed):
        with patch.object(codec, "core", None):
            codec.verify(ID, sealed)
