"""Inspection shows operators everything that a node stores about a document but its content."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.admin.reports import report_quarantine
from kvnode.model.codec import encode
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record, Tombstone
from kvnode.replica.handlers import inspect_document
from kvnode.rpc.connection import parse_outcome
from kvnode.rpc.operations import MALFORMED_RESPONSE_CODE, Op
from kvnode.rpc.response_types import DocumentInspection, RecordMetadata
from kvnode.storage.keys import record_key
from kvnode.topology.ids import NodeId
from tests.support.http import NOW_MS, StoppedWallClock
from tests.support.memory import MemoryDisk
from tests.support.replicas import memory_engine, new_replica
from tests.support.wire import received

ID, OTHER = bytes(16), bytes(15) + b"\x01"
CHECKSUM = b"c" * 32
LIVE = Record(Create(b"secret", NOW_MS, NOW_MS + 9, CHECKSUM))
LASTING = Record(Create(b"secret", NOW_MS, NEVER_EXPIRES_MS, CHECKSUM))
DELETED = Record(LIVE.create, Tombstone(NOW_MS + 1, NOW_MS + 2))


async def replica_with(record, *, owner=True):
    disk = MemoryDisk()
    engine = memory_engine(disk=disk)
    replica = new_replica(engine, StoppedWallClock(), owned=lambda _: owner)
    if record is not None:
        replica.merge_verified(ID, encode(ID, record))
    await replica.disk.wait_until_durable()
    return replica, disk


async def test_a_record_is_shown_without_its_content():
    """Times, size and checksum are enough to see which replica differs."""
    for record, held in (
        (LIVE, RecordMetadata(NOW_MS, NOW_MS + 9, CHECKSUM, 6, None, NOW_MS + 9)),
        (LASTING, RecordMetadata(NOW_MS, None, CHECKSUM, 6, None, None)),
        (DELETED, RecordMetadata(NOW_MS, NOW_MS + 9, CHECKSUM, 6, NOW_MS + 1, NOW_MS + 2)),
        (
            Record(None, DELETED.tombstone),
            RecordMetadata(None, None, None, None, NOW_MS + 1, NOW_MS + 2),
        ),
    ):
        inspection = inspect_document((await replica_with(record))[0], ID, 0)
        assert inspection.record == held
        assert "secret" not in repr(inspection)


async def test_inspection_shows_hints_and_quarantined_copies():
    """A fallback node shows them too, although it is not a replica."""
    replica, _ = await replica_with(None, owner=False)
    replica.hints.store_hint(NodeId("a3"), ID, encode(ID, LIVE), lambda _: None)
    replica.hints.store_hint(NodeId("a2"), OTHER, encode(ID, LIVE), lambda _: None)
    replica.quarantine.add(ID, encode(ID, LIVE))
    await replica.disk.wait_until_durable()
    seen = inspect_document(replica, ID, 0)
    assert (seen.is_owner, seen.record, seen.hint_target_nodes) == (False, None, ("a3",))
    assert seen.quarantine_state == "asked"
    (copy,) = replica.quarantine.copies(b"", 1)
    replica.quarantine.mark_orphan(copy)
    await replica.disk.wait_until_durable()
    assert inspect_document(replica, ID, 0).quarantine_state == "orphan"
    assert inspect_document(replica, OTHER, 0).quarantine_state is None


async def test_quarantine_report_names_the_state_of_each_copy():
    """The names are part of the admin API, so they must not follow the enum's member names."""
    replica, _ = await replica_with(None)
    for document_id in (ID, OTHER):
        replica.quarantine.add(document_id, encode(document_id, LIVE))
    await replica.disk.wait_until_durable()
    replica.quarantine.mark_orphan(replica.quarantine.copies(ID, 1)[0])
    await replica.disk.wait_until_durable()
    report = report_quarantine(SimpleNamespace(replica=replica))
    assert [copy["state"] for copy in report.copies] == ["asked", "orphan"]


async def test_inspection_shows_whether_the_replica_is_joining_fenced_or_corrupt():
    """Operators inspect a document when something is wrong, so these states must be visible."""
    replica, disk = await replica_with(LIVE)
    replica.states.leased_until_s[0] = float("-inf")
    assert inspect_document(replica, ID, 0).not_serving_reason == "joining"
    replica.states.set_fenced(0, True)
    seen = inspect_document(replica, ID, 0)
    assert (seen.not_serving_reason, seen.record is not None) == ("fenced", True)
    disk.values[record_key(ID)] = disk.values[record_key(ID)][:-1] + b"?"
    seen = inspect_document(replica, ID, 0)
    assert (seen.record, seen.is_record_unreadable) == (None, True)


_times = st.none() | st.integers(0, 1 << 47)
_held = st.builds(RecordMetadata, _times, _times, st.none() | st.binary(), _times, _times, _times)
_inspections = st.builds(
    DocumentInspection,
    is_owner=st.booleans(),
    not_serving_reason=st.sampled_from(["fenced", "joining", None]),
    record=st.none() | _held,
    is_record_unreadable=st.booleans(),
    hint_target_nodes=st.lists(st.text().map(NodeId)).map(tuple),
    quarantine_state=st.sampled_from(["asked", "orphan", None]),
)


@given(_inspections)
def test_inspection_round_trips_over_the_wire(inspection):
    assert received(Op.INSPECT, inspection) == inspection


@pytest.mark.parametrize("raw", [None, [], [1], [True, "doubt", None, False, [], None], {}])
def test_rejects_a_malformed_inspection(raw):
    assert parse_outcome(Op.INSPECT, raw).code == MALFORMED_RESPONSE_CODE
