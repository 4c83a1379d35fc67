"""Hypothesis strategies for records. Their ranges are narrow, because merges go wrong at ties."""

from hypothesis import strategies as st
from msgspec.structs import replace

from kvnode.model.endings import Cause, Ending, Trace, encode_traces
from kvnode.model.record import (
    CHECKSUM_BYTES,
    FINGERPRINT_BYTES,
    Create,
    Record,
    Tombstone,
    TombstoneMark,
)
from kvnode.topology.ids import DOCUMENT_ID_BYTES, is_secret_id

U64_MAX = (1 << 64) - 1

document_ids = st.binary(min_size=DOCUMENT_ID_BYTES, max_size=DOCUMENT_ID_BYTES).filter(
    lambda document_id: not is_secret_id(document_id)
)


def random_document_id(random):
    """Return any id but a secret's, whose expiry would leave a tombstone."""
    document_id = random.randbytes(DOCUMENT_ID_BYTES)
    return random_document_id(random) if is_secret_id(document_id) else document_id


_few_ms = st.integers(0, 2)
creates = st.builds(
    Create,
    content=st.sampled_from([b"", b"x", b"y"]),
    created_at_ms=_few_ms,
    # No create is made after another has expired. Such histories are in
    # ``tests/unit/kvnode/model/test_generations.py``.
    expires_at_ms=st.sampled_from([0, 3, 4]),
    checksum=st.sampled_from([bytes(CHECKSUM_BYTES), b"\xff" * CHECKSUM_BYTES]),
    fingerprint=st.sampled_from([bytes(FINGERPRINT_BYTES), b"\xff" * FINGERPRINT_BYTES]),
)
tombstones = st.builds(Tombstone, deleted_at_ms=_few_ms, purge_at_ms=_few_ms)
records = (
    st.builds(Record, create=creates)
    | st.builds(Record, tombstone=tombstones)
    | st.builds(Record, create=creates, tombstone=tombstones)
)

#: Records of both versions. As in real ones, the fingerprint covers the attributes.
records_of_both_versions = (
    records
    | st.builds(Record, tombstone=st.builds(Tombstone, _few_ms, _few_ms, st.just(True)))
    | st.builds(
        Record,
        create=st.builds(
            lambda create, attributes: replace(
                create, attributes=attributes, fingerprint=attributes * FINGERPRINT_BYTES
            ),
            creates,
            st.sampled_from([b"a", b"b"]),
        ),
        tombstone=st.none() | tombstones,
    )
)

_traces = st.builds(Trace, _few_ms, _few_ms, st.sampled_from([b"a" * 8, b"b" * 8]))
endings = st.builds(
    lambda cause, at_ms, traces: Ending(cause, at_ms if cause else 0, encode_traces(traces)),
    st.sampled_from(Cause),
    st.integers(1, 3),
    st.lists(_traces, max_size=18),
)
#: Records of version 4.
records_with_endings = st.builds(
    lambda record, mark, ending: Record(
        record.create, replace(record.tombstone or Tombstone(0, 1), mark=mark, ending=ending)
    ),
    records_of_both_versions,
    st.sampled_from(TombstoneMark),
    endings,
)

_any_ms = st.integers(0, U64_MAX)
_any_creates = st.builds(
    Create,
    content=st.binary(max_size=64),
    created_at_ms=_any_ms,
    expires_at_ms=_any_ms,
    checksum=st.binary(min_size=CHECKSUM_BYTES, max_size=CHECKSUM_BYTES),
    fingerprint=st.binary(min_size=FINGERPRINT_BYTES, max_size=FINGERPRINT_BYTES),
)
_any_tombstones = st.builds(Tombstone, deleted_at_ms=_any_ms, purge_at_ms=_any_ms)
#: Records over the whole range of every field.
any_records = (
    st.builds(Record, create=_any_creates)
    | st.builds(Record, tombstone=_any_tombstones)
    | st.builds(Record, create=_any_creates, tombstone=_any_tombstones)
)
