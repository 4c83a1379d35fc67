"""Quarantined copies are resolved by asking the replicas whether the document still exists."""

import asyncio
from itertools import product
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.clocks.guard import ClockGuard
from kvnode.errors import CorruptRecord, ReplicaFenced, StaleCopy
from kvnode.model.codec import LifetimeFamily, RecordLifetime, decode, encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.lifecycle import ExpiryAndPurgePolicy, IncomingRecordDecision, PurgeState
from kvnode.replica.quarantine import QuarantineState
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import Fetch
from kvnode.rpc.response_types import FetchResponse, FetchResult
from kvnode.services.context import ServiceBase
from kvnode.services.delivery import (
    deliver_records_to_replicas,
    record_from_response,
    response_confirms_record_absent,
)
from kvnode.services.removal import stale_copies
from kvnode.services.removal.stale_copies import StaleCopyResolver
from kvnode.services.repair.scrub import Scrub
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import record_key
from kvnode.topology.ids import DocumentId, NodeId
from kvnode.topology.ring import ReplicaTarget
from kvnode.topology.settings import LifecycleSettings
from tests.support.context import context_of
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk
from tests.support.replicas import memory_engine, new_replica, node_state_of
from tests.support.rings import rings_with

ID = DocumentId(bytes(16))
CREATE = Create(b"x", 1000, 0, b"c" * 32)
TOMBSTONE = Tombstone(2000, 5000)
PURGED = PurgeState(
    purged_up_to_bucket=9, purge_agreed_up_to_bucket=9, newest_purged_deletion_ms=2000
)
BEFORE = PurgeState(
    purged_up_to_bucket=3, purge_agreed_up_to_bucket=3, newest_purged_deletion_ms=1500
)


LOST = RpcFailure("timeout", "no answer in time", may_have_executed=True)
SAID = ["absent", "unknown", "lost", "live", "deleted", "damaged"]


class Owners:
    """Fake replicas with scripted responses, and an action that runs before those arrive."""

    def __init__(self, said, meanwhile=lambda: None):
        self.said, self.meanwhile = said, meanwhile
        self.asked = []

    def asked_by(self, service):
        service._fetch_from_replicas = self._fetch
        return service

    def _fetch(self, document_id):
        loop = asyncio.get_running_loop()
        loop.call_soon(self.meanwhile)
        self.asked.append(document_id)
        answers = {
            "absent": FetchResponse(FetchResult.ABSENT, None),
            "unknown": FetchResponse(FetchResult.UNKNOWN, None),
            "lost": LOST,
            "live": FetchResponse(FetchResult.FOUND, encode(document_id, Record(CREATE))),
            "deleted": FetchResponse(FetchResult.FOUND, encode(document_id, Record(CREATE, LATER))),
            "over": FetchResponse(
                FetchResult.FOUND, encode(document_id, Record(CREATE, TOMBSTONE))
            ),
            "damaged": FetchResponse(FetchResult.FOUND, b"damaged"),
        }
        found = {}
        for number, one in enumerate(self.said[document_id]):
            found[NodeId(f"a{number}")] = future = loop.create_future()
            loop.call_soon(future.set_result, answers[one])
        return found


async def test_quarantined_copy_is_not_restored_if_a_purge_happens_while_replicas_are_queried():
    replica = _with_a_stale_copy(BEFORE)
    await replica.disk.wait_until_durable()
    owners = Owners({ID: ["live"]}, lambda: replica.states.set_purge_state(0, PURGED))
    await owners.asked_by(StaleCopyResolver(context_of(replica=replica))).run_once()
    assert replica.records.get_durable(ID) is None
    assert replica.quarantine.counts[QuarantineState.AWAITING_CHECK]


async def test_scrub_discards_a_peers_copy_if_the_document_is_purged_during_the_fetch():
    replica, disk = _replica(BEFORE)
    replica.merge_verified(ID, encode(ID, Record(CREATE)), vouched=True)
    await replica.disk.wait_until_durable()
    disk.apply({record_key(ID): disk.values[record_key(ID)][:-1] + b"?"})

    def delete():
        replica.merge_verified(ID, encode(ID, Record(CREATE, TOMBSTONE)), vouched=True)
        replica.states.set_purge_state(0, PURGED)
        replica.records.remove_transferred_records([ID])

    scrub = Scrub(context_of(replica=replica, clock=HandCrankedLoop()))
    await Owners({ID: ["live"]}, delete).asked_by(scrub).run_once()
    await replica.disk.wait_until_durable()
    assert (scrub.corrupt_count, scrub.healed_count) == (1, 0)
    assert replica.records.get_durable(ID) is None


async def test_quarantined_copy_is_discarded_if_a_peer_is_about_to_purge_its_tombstone():
    """The peer's tombstone is already purged here, so the copy would become a live document."""
    replica = _with_a_stale_copy(PURGED)
    await replica.disk.wait_until_durable()
    await Owners({ID: ["over"]}).asked_by(StaleCopyResolver(context_of(replica=replica))).run_once()
    assert replica.records.get_durable(ID) is None
    assert not replica.quarantine.counts[QuarantineState.AWAITING_CHECK], "it is decided"


LATER = Tombstone(3000, 10_000_000)


@pytest.mark.parametrize("unit", [1, 5, 36, 64])
async def test_quarantined_copy_is_resolved_by_querying_all_other_replicas(unit, monkeypatch):
    monkeypatch.setattr(stale_copies, "_COPIES_PER_RUN", unit)
    replica, _ = _replica(BEFORE)
    said = {bytes([n]) * 16: pair for n, pair in enumerate(product(SAID, repeat=2))}
    for one in said:
        with pytest.raises(StaleCopy):
            replica.merge_verified(one, encode(one, Record(CREATE)))
    await replica.disk.wait_until_durable()
    owners, events = Owners(said), []
    log = SimpleNamespace(warning=lambda _, orphans: events.append(orphans))
    service = owners.asked_by(StaleCopyResolver(context_of(replica=replica, log=log)))
    units = 1
    while await service.run_once() is RunOutcome.BUSY:
        assert replica._engine.is_all_durable()
        units += 1
    # Pages are also limited in bytes, so only an empty one ends the round.
    assert units == len(range(0, 36, unit)) + 1
    assert (sorted(owners.asked), sum(events)) == (sorted(said), 1)
    for one, pair in said.items():
        stored = replica.records.get_durable(DocumentId(one))
        if "damaged" not in pair and not {"live", "deleted"}.isdisjoint(pair):
            known = Record(CREATE, LATER) if "deleted" in pair else Record(CREATE)
            assert (replica.quarantine.state_of(one), stored) == (None, encode(one, known))
        else:
            state = "orphan" if pair == ("absent", "absent") else "asked"
            assert (replica.quarantine.state_of(one), stored) == (state, None)
    owners.asked.clear()
    while await service.run_once() is RunOutcome.BUSY:
        pass
    left = [one for one in said if replica.quarantine.state_of(one) == "asked"]
    assert sorted(owners.asked) == left
    assert sum(events) == 1


async def test_copy_stays_quarantined_if_a_region_is_declared_gone_while_replicas_are_queried():
    """The set of replicas to query may have changed. With no replicas, the copy stays too."""
    replica = _with_a_stale_copy(BEFORE)
    await replica.disk.wait_until_durable()

    def speak():
        node_state_of(replica).region_states.merge(
            {"b": node_state_of(replica).region_states.state_counter_of("b") + 1}
        )

    for owners in (Owners({ID: ("absent", "absent")}, speak), Owners({ID: ()})):
        await owners.asked_by(StaleCopyResolver(context_of(replica=replica))).run_once()
        assert replica.quarantine.counts == {
            QuarantineState.AWAITING_CHECK: 1,
            QuarantineState.ORPHAN: 0,
        }


def _replica(state):
    disk = MemoryDisk()
    engine = memory_engine(disk=disk)
    life = LifecycleSettings(purge_bucket_s=1.0)
    replica = new_replica(engine, HandCrankedLoop(), lifecycle=life)
    replica.states.set_purge_state(0, state)
    return replica, disk


def _with_a_stale_copy(state):
    replica, _ = _replica(state)
    with pytest.raises(StaleCopy):
        replica.merge_verified(ID, encode(ID, Record(CREATE)))
    return replica


_ID = bytes(16)
_DELETED_MS = 1_000_000
_BUCKET_MS = 1000


@given(
    skew_ms=st.integers(0, 60_000),
    longer_ms=st.integers(0, 60_000),
    behind=st.floats(0, 1),
    later_ms=st.integers(0, 10_000),
)
def test_new_create_is_not_mistaken_for_a_purged_copy_despite_clock_skew(
    skew_ms, longer_ms, behind, later_ms
):
    """The cluster file requires a tombstone retention of at least the allowed clock skew.

    Otherwise an acknowledged create from a node whose clock is behind would be quarantined as a
    stale copy of a purged document, and then dropped because no replica has it.
    """
    retention_ms = skew_ms + longer_ms
    settings = LifecycleSettings(
        tombstone_retention_s=max(retention_ms, 1) / 1000,
        purge_bucket_s=_BUCKET_MS / 1000,
        clock_skew_max_s=skew_ms / 1000,
    )
    lifecycle = ExpiryAndPurgePolicy(ClockGuard(HandCrankedLoop(), settings), settings, 1)
    delete_at_ms = _DELETED_MS + max(retention_ms, 1)
    bucket = delete_at_ms // _BUCKET_MS + 1
    lifecycle.set_purge_state(
        0, PurgeState(purged_up_to_bucket=bucket, newest_purged_deletion_ms=_DELETED_MS)
    )
    # The earliest time at which any clock sees the bucket as over, and another clock's time then.
    purged_ms = bucket * _BUCKET_MS + skew_ms
    created_ms = purged_ms + later_ms - int(behind * skew_ms)
    new = RecordLifetime(LifetimeFamily.LASTING, 0, created_ms, 0)
    assert lifecycle.classify_incoming_record(0, new, vouched=False) is IncomingRecordDecision.STORE
    old = RecordLifetime(LifetimeFamily.LASTING, 0, _DELETED_MS, 0)
    assert (
        lifecycle.classify_incoming_record(0, old, vouched=False)
        is IncomingRecordDecision.MAYBE_PURGED
    )


@given(vouched=st.booleans(), knows=st.booleans())
def test_removal_of_a_tombstone_is_postponed_only_if_a_replica_still_has_the_live_document(
    vouched, knows
):
    """That replica must learn of the delete. Other late copies must not extend the retention."""
    clock = HandCrankedLoop()
    replica = new_replica(memory_engine(clock), clock, partitions=1)
    create = Create(b"x", 1, 0, b"c" * 32, b"f" * 16)
    deletion = Tombstone(_DELETED_MS, _DELETED_MS)
    replica.merge_verified(_ID, encode(_ID, Record(create, deletion)))
    bucket = 1 + _DELETED_MS // replica.lifecycle.bucket_ms
    replica.states.set_purge_state(
        0, PurgeState(bucket, bucket, newest_purged_deletion_ms=_DELETED_MS)
    )
    theirs = encode(_ID, Record(create, deletion if knows else None))
    # Some senders have only the tombstone.
    for one in (theirs, encode(_ID, Record(None, deletion))):
        replica.merge_verified(_ID, one, vouched=vouched)
    held = replica.records.get_including_uncommitted(_ID)
    assert replica.lifecycle.is_tombstone_in_purged_bucket(0, decode(_ID, held)) is (
        knows or not vouched
    )


@given(told_first=st.booleans())
def test_fenced_replica_does_not_quarantine_a_record_whose_tombstone_has_just_arrived(told_first):
    """Another replica may have sent its tombstone since. The record is then not stale."""
    clock = HandCrankedLoop()
    replica = new_replica(memory_engine(clock), clock, partitions=1)
    assert not replica.quarantine_if_maybe_purged(_ID), "it was removed since it was listed"
    live = encode(_ID, Record(Create(b"x", 1, 0, b"c" * 32, b"f" * 16)))
    replica.merge_verified(_ID, live, vouched=True)
    bucket = 1 + _DELETED_MS // replica.lifecycle.bucket_ms
    replica.states.set_purge_state(
        0,
        PurgeState(purged_up_to_bucket=bucket, newest_purged_deletion_ms=_DELETED_MS, fenced=True),
    )
    if told_first:
        delete_at_ms = (bucket + 1) * replica.lifecycle.bucket_ms
        end = encode(_ID, Record(tombstone=Tombstone(_DELETED_MS, delete_at_ms)))
        replica.merge_verified(_ID, end, vouched=True)
    assert replica.quarantine_if_maybe_purged(_ID) is not told_first
    assert (replica.records.get_including_uncommitted(_ID) is not None) is told_first


@pytest.mark.parametrize(("bucket", "is_purged"), [(4, True), (5, False)])
def test_receiving_a_live_copy_extends_a_tombstones_retention_only_if_its_purge_is_committed(
    bucket, is_purged
):
    """A purge that was only promised may still be vetoed."""
    clock, life = HandCrankedLoop(), LifecycleSettings(purge_bucket_s=0.001, clock_skew_max_s=1)
    replica = new_replica(memory_engine(clock), clock, lifecycle=life)
    replica.merge_verified(_ID, encode(_ID, Record(tombstone=Tombstone(2, bucket))))
    replica.states.set_purge_state(0, PurgeState(5, 9))
    live = encode(_ID, Record(Create(b"x", 1, 0, b"c" * 32)))
    replica.merge_verified(_ID, live, vouched=True)
    found = decode(_ID, replica.records.get_including_uncommitted(_ID))
    assert (found.tombstone.purge_at_ms > bucket) == is_purged


def test_quarantine_check_raises_on_a_corrupt_record():
    """The document's creation time is unknown."""
    clock = HandCrankedLoop()
    replica = new_replica(memory_engine(clock), clock, partitions=1)
    replica._engine.put(record_key(_ID), encode(_ID, Record(tombstone=Tombstone(1, 2)))[:-1] + b"x")
    with pytest.raises(CorruptRecord):
        replica.quarantine_if_maybe_purged(_ID)


LATE = RpcFailure(StaleCopy.code, "was quarantined", may_have_executed=False)
UNTRUSTED = RpcFailure(ReplicaFenced.code, "it is being rebuilt", may_have_executed=False)


class Recipients:
    """Responds to each record with the outcome written in it, in reverse order."""

    def __init__(self, answers):
        self.answers = answers
        self.asked = []

    def send(self, targets, flat, _, sender, **__):
        (target,), (document_id, encoded) = targets, flat
        self.asked.append((target, document_id))
        held = self.answers[encoded]
        asyncio.get_running_loop().call_later(
            -len(self.asked), sender.on_replica_response, target, {0: held}
        )

    def flush(self):
        pass


@pytest.mark.parametrize(("sender_purged", "late"), [(None, None), (3, LATE)])
async def test_record_quarantined_by_its_recipient_counts_as_delivered_unless_it_must_be_merged(
    sender_purged, late
):
    """The record is on the replica's disk, in quarantine, so no other node needs to keep it."""
    answers = {b"new": None, b"late": LATE, b"refused": UNTRUSTED, b"joined": b"more"}
    owners = Recipients(answers)
    records = [
        (NodeId(f"a{n}"), DocumentId(bytes(15) + bytes([n])), one) for n, one in enumerate(answers)
    ]
    outcomes = await deliver_records_to_replicas(owners, records, 1.0, sender_purged=sender_purged)
    assert outcomes == [None, late, UNTRUSTED, b"more"]
    assert owners.asked == [(ReplicaTarget(owner), one) for owner, one, _ in records]


@pytest.mark.parametrize(
    ("answer", "absent", "record"),
    [
        (FetchResponse(FetchResult.ABSENT, None), True, None),
        (FetchResponse(FetchResult.UNKNOWN, None), False, None),
        (FetchResponse(FetchResult.FOUND, b"record"), False, b"record"),
        (UNTRUSTED, False, None),
    ],
)
def test_only_an_unfenced_replica_can_confirm_that_a_document_is_absent(answer, absent, record):
    """A replica that is unreachable or rebuilding may still have the document."""
    assert (response_confirms_record_absent(answer), record_from_response(answer)) == (
        absent,
        record,
    )


def test_resolver_queries_all_other_replicas_except_in_regions_declared_gone():
    """Data in such a region may be older than what the others have purged."""
    a1, a2, b1, c1 = map(NodeId, ("a1", "a2", "b1", "c1"))
    rings = rings_with({"a": [(a1, a2), (a2,)], "b": [(b1,), (b1,)], "c": [(c1,), (c1,)]})
    asked = []
    asker = SimpleNamespace(send=lambda *question: asked.append(question))
    states = SimpleNamespace(is_gone=lambda region: region == "b")
    node_state = SimpleNamespace(region_states=states)
    part = ServiceBase(context_of(a1, rings=rings, requester=asker, node_state=node_state))
    assert list(part._fetch_from_replicas(bytes(16))) == [a2, c1]
    assert asked == [(a2, Op.FETCH, Fetch(bytes(16), None)), (c1, Op.FETCH, Fetch(bytes(16), None))]
