"""Recovering a node's old database merges it with its replacement, and loses data of neither."""

from collections.abc import Callable
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from kvnode.clocks.guard import ClockGuard
from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.model.codec import decode, encode, lifetime_of
from kvnode.model.endings import Cause, Ending
from kvnode.model.erasure_order import ErasureOrder
from kvnode.model.record import Create, Record, Tombstone, merge
from kvnode.replica.hashtree import MerkleForest
from kvnode.replica.hints import decode_hint
from kvnode.replica.lifecycle import PurgeState
from kvnode.replica.old_databases import merge_databases
from kvnode.replica.replica import Replica
from kvnode.state.cluster_state import Incarnation
from kvnode.state.registry import ClusterRegistry
from kvnode.storage.identity import DatabaseIdentity, decode_identity
from kvnode.storage.keys import (
    IDENTITY_KEY,
    REPLACED_DATABASE_MARKER_KEY,
    hint_key,
    idempotency_vote_key,
    layout_key,
    merkle_leaf_change_key,
    record_key,
)
from kvnode.topology.ids import NodeId, secret_id
from kvnode.topology.layout import Layout, RebalancePhase
from kvnode.topology.settings import ClusterSettings, NodeSettings, ReplicationSettings
from tests.support.owners import LoopClock, Owner, virtually
from tests.support.records import document_ids, records
from tests.support.replicas import new_replica, node_state_of

A1, A2, B1 = (
    NodeSettings(id=name, region=name[0], zone="z", http_port=1, rpc_port=2, ops_port=3)
    for name in ("a1", "a2", "b1")
)
CLUSTER = ClusterSettings(
    cluster_id="0" * 32, replication=ReplicationSettings(partitions=1, copies=1), node=(A1, B1)
)
#: The id of a key.
DOCUMENT, TARGET = bytes(6) + b"\x80" + bytes(8) + b"\x01", NodeId("a2")
CREATED = Record(Create(b"text", 50_000, 0, bytes(32)))
DELETED = Record(None, Tombstone(60_000, 90_000))
Change = Callable[[Replica], object]


@virtually
async def merged_databases(before, since, check):
    """Modify the databases, merge them twice as if interrupted, and check the result."""
    # The times in ``records`` are near zero.
    clock = LoopClock(1)
    databases = [Owner(clock, 1, regions=["b"]) for _ in range(2)]
    for number, (one, change) in enumerate(zip(databases, (before, since), strict=True)):
        engine = one.replica._engine
        engine.put(IDENTITY_KEY, DatabaseIdentity("0" * 32, "a1", 1, 9 - number).encode())
        node_state_of(one.replica).incarnations.record_own_incarnation(
            Incarnation(9 - number, bytes(8))
        )
        one.replica.outbox.load_from_disk(is_new=True)
        engine.put(merkle_leaf_change_key(0), b"damaged")  # so the hash trees must be rebuilt
        if not number:
            engine.put(record_key(b"\xff" * 16), b"damaged")  # which must be ignored
        change(one.replica)
        await one.replica.disk.wait_until_durable()
    old, new = (one.replica._engine for one in databases)
    layout = new.get(layout_key("a")) or old.get(layout_key("a"))
    for _ in range(2):
        await merge_databases(old, new, CLUSTER, A1, ClockGuard(clock, CLUSTER.lifecycle))
    replica = new_replica(
        new, clock, partitions=CLUSTER.replication.partitions, region="a", regions=["b"]
    )
    assert replica.load_from_disk()
    assert new.get(layout_key("a")) == layout
    assert new.get(layout_key("b")) is None, "it follows from the cluster file"
    assert new.get(REPLACED_DATABASE_MARKER_KEY) is None
    assert decode_identity(new.get(IDENTITY_KEY)).incarnation == 9
    assert node_state_of(replica).incarnations.has_own_incarnation(Incarnation(9, bytes(8)))
    replica.outbox.load_from_disk(is_new=False)
    assert [debt.partition for debt in replica.outbox.pending_repairs("b")] == [0]
    check(replica)


def holding(documents, replica):
    for document_id, record in documents.items():
        encoded = encode(document_id, record)
        replica.records.put(document_id, encoded, lifetime_of(encoded), None)


has = partial(holding, {DOCUMENT: CREATED})
held = st.dictionaries(document_ids, records, max_size=6)


@pytest.mark.slow
@given(before=held, since=held, shared=st.dictionaries(document_ids, st.tuples(records, records)))
@settings(max_examples=30, deadline=None)
def test_recovery_merges_the_records_of_the_old_and_the_replacement_database(before, since, shared):
    before |= {document_id: pair[0] for document_id, pair in shared.items()}
    since |= {document_id: pair[1] for document_id, pair in shared.items()}

    def check(replica):
        trees = MerkleForest(1, replica.lifecycle.bucket_ms)
        for document_id in before | since:
            known = [one[document_id] for one in (before, since) if document_id in one]
            stored = replica.records.get_durable(document_id)
            assert decode(document_id, stored) == merge(known[0], known[-1])
            trees.add_or_remove_record(document_id, stored, lifetime_of(stored))
        assert replica.records.count == len(before | since)
        assert replica.records.forest.total_digest == trees.total_digest

    merged_databases(partial(holding, before), partial(holding, since), check)


PURGED = PurgeState(9, 9, 60_000)


@pytest.mark.parametrize(
    ("before", "since", "is_held"),
    [
        (PurgeState(), PURGED, False),
        (PurgeState(), replace(PURGED, newest_purged_deletion_ms=40_000), True),
        (PurgeState(0, 9, 0), PURGED, True),
        (replace(PURGED, fenced=True), PURGED, False),
    ],
    ids=["purged", "later", "promised", "untrusted"],
)
def test_possibly_purged_record_from_the_old_database_is_quarantined(before, since, *, is_held):
    def old(replica):
        has(replica)
        replica.states.set_purge_state(0, before)

    def check(replica):
        assert (replica.get(DOCUMENT) is not None) == is_held
        assert (replica.quarantine.state_of(DOCUMENT) is None) == is_held
        assert replica.lifecycle.purge_state(0) == since

    merged_databases(old, lambda new: new.states.set_purge_state(0, since), check)


@pytest.mark.parametrize(("deleted_at_ms", "is_deleted"), [(60_000, True), (1000, False)])
@pytest.mark.parametrize("fenced", [False, True])
def test_tombstone_from_the_old_database_deletes_the_document_unless_its_key_was_reused(
    deleted_at_ms, *, is_deleted, fenced
):
    """Otherwise copies of the document would come back. A newer document with that key stays."""
    deletion = {DOCUMENT: Record(None, Tombstone(deleted_at_ms, 90_000))}

    def new(replica):
        if not fenced:
            has(replica)
        replica.states.set_purge_state(0, PurgeState(9, 9, 0, fenced))

    def check(replica):
        found = replica.get(DOCUMENT)
        assert (found[0].tombstone is not None) == (is_deleted or fenced)
        assert replica.states.fenced[0] == fenced, "until it was compared, nothing is removed"

    merged_databases(partial(holding, deletion), new, check)


def _fence(replica):
    replica.states.set_fenced(0, True)


def _begin_empty(replica):
    replica._engine.put(REPLACED_DATABASE_MARKER_KEY, b"")


def _give_up(region, replica):
    _fence(replica)
    node_state_of(replica).region_states.merge({region: 2})


def _change_owners(member, replica):
    _fence(replica)
    owners = ((member.node_id,),)
    node_state_of(replica).put_layout(
        Layout("a", 2, RebalancePhase.STABLE, 1, (A1, A2), owners, owners, owners)
    )


@pytest.mark.parametrize(
    ("before", "since", "is_trusted"),
    [
        (has, _fence, True),
        (_fence, _fence, False),
        (_fence, has, True),
        (_fence, _begin_empty, False),
        (has, _begin_empty, True),
        (has, partial(_give_up, "a"), False),
        (has, partial(_give_up, "b"), True),
        (has, partial(_change_owners, A1), False),
        (has, partial(_change_owners, A2), False),
        (partial(_change_owners, A2), has, False),
    ],
)
def test_recovered_partition_is_served_if_either_database_served_it_under_the_same_layout(
    before, since, *, is_trusted
):
    """Otherwise all nodes would wait for one another."""

    def check(replica):
        assert replica.states.fenced[0] != is_trusted

    merged_databases(before, since, check)


def test_recovery_merges_idempotency_votes_hints_and_token_revocations_of_both_databases():
    def told(vote, name, replica):
        engine = replica._engine
        engine.put(idempotency_vote_key(DOCUMENT), vote)
        book = ClusterRegistry(engine)
        book.revoke(name, 5, 0)
        book.revoke("both", 5 if vote == b"old" else 7, 0)
        replica.hints.store_hint(TARGET, vote.ljust(16), encode(vote.ljust(16), CREATED), print)
        record = CREATED if vote == b"old" else DELETED
        replica.hints.store_hint(TARGET, DOCUMENT, encode(DOCUMENT, record), print)

    def check(replica):
        engine, book = replica._engine, ClusterRegistry(replica._engine)
        assert engine.get(idempotency_vote_key(DOCUMENT)) == b"old"
        book.load_from_disk(0)
        assert book.revocation_cutoffs_s == {"before": 5, "since": 5, "both": 7}
        hints = [engine.get(hint_key(TARGET, one)) for one in (b"old".ljust(16), DOCUMENT)]
        assert [decode_hint(hint or b"")[0] for hint in hints] == [1, 1]
        assert decode(DOCUMENT, decode_hint(hints[1])[1]) == merge(CREATED, DELETED)

    merged_databases(partial(told, b"old", "before"), partial(told, b"new", "since"), check)


@pytest.mark.parametrize("order_is_old", [False, True])
def test_recovery_brings_back_no_content_that_an_erasure_order_covers(order_is_old):
    attributes = encode_attributes(StoredAttributes(tenant="shop"))
    covered = Record(replace(CREATED.create, attributes=attributes))
    order = ErasureOrder(bytes(16), "shop", 60_000, 60_000)

    def before(replica):
        holding({DOCUMENT: covered}, replica)
        replica.hints.store_hint(TARGET, DOCUMENT, encode(DOCUMENT, covered), lambda _: None)
        replica.quarantine.add(DOCUMENT, encode(DOCUMENT, covered))
        if order_is_old:
            replica.erasure_orders.add(order)

    def since(replica):
        if not order_is_old:
            replica.erasure_orders.add(order)

    def check(replica):
        assert order.id in replica.erasure_orders.states
        rows = replica._engine.scan(b"", b"\xff", 1000)
        assert [key[:1] for key, value in rows if CREATED.create.content in value] == []

    merged_databases(before, since, check)


@pytest.mark.parametrize("cause", [None, *Cause])
def test_secret_is_recovered_only_as_a_tombstone_that_claims_at_most_a_take(cause):
    document_id, record, expected = secret_id(50_000, bytes(10)), CREATED, None
    if cause is not None:
        record = Record(None, Tombstone(60_000, 90_000, True, ending=Ending(cause, 60_000)))
        expected = cause if cause is Cause.TAKEN else Cause.UNKNOWN

    def store(replica):
        replica.merge_verified(document_id, encode(document_id, record))
        replica.hints.store_hint(TARGET, document_id, encode(document_id, record), lambda _: None)

    def check(replica):
        hint = replica._engine.get(hint_key(TARGET, document_id))
        for encoded in (replica.records.get_durable(document_id), hint and decode_hint(hint)[1]):
            assert (encoded and decode(document_id, encoded).ending(0).cause) == expected

    merged_databases(store, lambda _: None, check)
