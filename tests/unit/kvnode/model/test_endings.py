"""Endings merge in any order, never hide a take, and survive every encoding."""

from functools import reduce

import msgspec
import pytest
from crc32c import crc32c
from hypothesis import given
from hypothesis import strategies as st

from kvnode.errors import CorruptRecord
from kvnode.model import codec
from kvnode.model.endings import TRACES_MAX, Cause, Ending, decode_traces
from kvnode.model.record import Record, Tombstone, TombstoneMark, merge
from kvnode.services.backup.lines import line_to_record, record_to_line, required_record_version
from kvnode.views.backup import BackupLine
from tests.support.generations import ID, document
from tests.support.records import endings, records_with_endings

_deletions = st.builds(
    lambda at_ms, erased, ending: Record(None, Tombstone(at_ms, 5000, erased, ending=ending)),
    st.sampled_from([0, 1000]),
    st.booleans(),
    st.none() | endings,
)


@given(*[records_with_endings | _deletions] * 3)
def test_merge_is_commutative_associative_and_idempotent(a, b, c):
    assert merge(a, b) == merge(b, a)
    assert merge(merge(a, b), c) == merge(a, merge(b, c))
    assert merge(a, a) is a


@given(st.lists(_deletions, min_size=1, max_size=5))
def test_cause_is_a_take_or_unknown_if_any_is_and_otherwise_the_earliest(records):
    given_endings = [record.ending(0) for record in records]
    causes, merged = {ending.cause for ending in given_endings}, reduce(merge, records)
    if Cause.TAKEN in causes:
        assert merged.ending(0).cause is Cause.TAKEN
    elif Cause.UNKNOWN in causes:
        assert merged.ending(0).cause is Cause.UNKNOWN
    else:
        assert merged.ending(0).at_ms == min(ending.at_ms for ending in given_endings)
    traces = {trace for ending in given_endings for trace in decode_traces(ending.traces)}
    assert decode_traces(merged.traces) == sorted(traces)[-TRACES_MAX:]
    has_ending = any(record.tombstone.ending for record in records)
    assert (codec.encode(ID, merged)[4] == 4) == has_ending


@given(records_with_endings)
def test_record_with_an_ending_survives_the_codec_and_a_backup(record):
    encoded = codec.encode(ID, record)
    assert codec.decode(ID, encoded) == record
    assert codec.attributes_of(encoded) == (record.create.attributes if record.create else b"")
    line = msgspec.json.decode(msgspec.json.encode(record_to_line(ID, encoded)), type=BackupLine)
    assert (line_to_record(line), required_record_version(line)) == ((ID, encoded), 4)


@pytest.mark.parametrize(("offset", "value"), [(7, 1), (24, 4), (25, 5), (34, 1), (34, 13)])
def test_rejects_an_invalid_generation_mark_cause_or_number_of_traces(offset, value):
    body = bytearray(codec.encode(ID, Record(None, Tombstone(1, 2, ending=Ending()))))
    body[codec.HEADER_BYTES + offset] = value
    with pytest.raises(CorruptRecord):
        codec.verify(ID, crc32c(ID + body[4:]).to_bytes(4, "big") + bytes(body[4:]))


@pytest.mark.parametrize("mark", TombstoneMark)
def test_only_a_record_without_an_ending_stores_its_mark_in_the_purge_time(mark):
    old = Tombstone(500, 7500, erased=True, created_at_ms=1, mark=mark)
    new = msgspec.structs.replace(old, ending=Ending())
    stored = [codec.decode(ID, codec.encode(ID, Record(None, t))).tombstone for t in (old, new)]
    assert [(t.mark, t.purge_at_ms) for t in stored] == [(mark, 7500 + mark), (mark, 7500)]


@pytest.mark.parametrize(
    ("deleted_at_ms", "expected"),
    [(14, Ending(Cause.DELETED, 14)), (20, Ending(Cause.EXPIRED, 15))],
)
def test_delete_after_the_expiry_is_reported_as_the_expiry(deleted_at_ms, expected):
    live = Record(document(10, ttl_ms=5))
    tombstone = Tombstone(deleted_at_ms, 1000, ending=Ending(Cause.DELETED, deleted_at_ms))
    deleted = merge(live, Record(None, tombstone))
    erased = merge(deleted, Record(None, tombstone.erasing(deleted)))
    for record in (deleted, erased, Record(None, tombstone.deleting(live))):
        assert record.ending(30) == expected
