"""Keyed creates in cluster format 5 that are elected and stored in one round trip."""

import asyncio
from functools import partial

import pytest

from kvnode.coordinator.format5.voter import Format5Voter
from kvnode.errors import IdempotencyKeyReused, StoreError
from kvnode.rpc.operations import Op
from kvnode.storage.keys import idempotency_vote_key
from kvnode.store import WriteOptions, WriteResult
from tests.support.owners import Fate, virtually
from tests.support.replicas import node_state_of
from tests.unit.test_coordinator import (
    A1,
    A2,
    A3,
    FIRST,
    LIVE,
    OWNERS,
    PATIENT_S,
    SOON_S,
    Region,
    many,
)

MAJORITY = WriteOptions(2, sloppy=True, has_idempotency_key=True)


async def vote_for_another_body(region, *owners):
    for owner in owners:
        Format5Voter(
            region.nodes[owner].replica, node_state_of(region.nodes[owner].replica).format
        ).vote_on_idempotency_key(region.id, FIRST.create.fingerprint, lambda *_: None)
    await asyncio.sleep(0.1)


@pytest.mark.parametrize("here", [A1])
@partial(many, cluster_format=5)
async def test_create_with_an_idempotency_key_is_stored_only_if_most_replicas_vote_for_it(
    region, random
):
    await vote_for_another_body(region, *(owner for owner in OWNERS if random.random() < 0.3))
    options = WriteOptions(random.choice([2, 3]), random.random() < 0.5, has_idempotency_key=True)
    (result,) = await region.coordinator.create([(region.id, LIVE)], options, region._deadline_s)
    await region.settled()
    votes = [
        region.nodes[owner].disk.values.get(idempotency_vote_key(region.id)) for owner in OWNERS
    ]
    copies = region.having(LIVE) | region.hinting(*OWNERS)
    assert not copies or votes.count(LIVE.create.fingerprint) >= 2
    if isinstance(result, StoreError):
        assert result.outcome == "unknown" or not copies
    else:
        assert len(copies) >= result.acked >= options.quorum
        assert region.having(LIVE) | region.owed() == {*OWNERS}


@virtually
async def test_a_batch_of_new_keys_takes_one_message_per_peer():
    region = Region(A1, cluster_format=5)
    ids = [region.id[:15] + bytes([number]) for number in range(5)]
    records = [(document_id, LIVE) for document_id in ids]
    results = await region.coordinator.create(records, MAJORITY, region._deadline_s)
    await region.settled()
    assert [result.record for result in results] == [LIVE] * 5
    assert sorted(region.wire.sent) == [(A2, Op.VOTE_MERGE), (A3, Op.VOTE_MERGE)]
    for region.id in ids:
        assert region.having(LIVE) == {*OWNERS}


@pytest.mark.parametrize("contested_at", [[A2], [A3], [A2, A3]])
@virtually
async def test_conflict_on_one_key_does_not_fail_the_rest_of_its_batch(contested_at):
    region = Region(A1, cluster_format=5)
    ids = [region.id[:15] + bytes([number]) for number in range(3)]
    region.id = ids[1]
    await vote_for_another_body(region, *contested_at)
    records = [(document_id, LIVE) for document_id in ids]
    results = await region.coordinator.create(records, MAJORITY, region._deadline_s)
    await region.settled()
    has_lost = len(contested_at) == 2
    assert [type(result) for result in results] == [
        WriteResult,
        IdempotencyKeyReused if has_lost else WriteResult,
        WriteResult,
    ]
    for region.id, result in zip(ids, results, strict=True):
        assert region.having(LIVE) == ({*OWNERS} if isinstance(result, WriteResult) else set())
        assert not getattr(result, "replayed", False)


@virtually
async def test_keyed_create_needs_separate_vote_and_write_rounds_if_a_peer_is_on_an_older_release():
    region = Region(A1, cluster_format=5)
    region.wire.outdated = {A3}
    stored, _, _ = await region.create(2, sloppy=True, has_idempotency_key=True)
    assert stored.record == LIVE
    assert {op for _, op in region.wire.sent} == {Op.VOTE, Op.MERGE}


@pytest.mark.parametrize("peer", [A2, A3])
@virtually
async def test_one_hung_peer_does_not_delay_a_keyed_create(peer):
    region = Region(A1, cluster_format=5)
    region.begin(**{peer: Fate.HANGS})
    stored, _, took_s = await region.create(2, sloppy=False, has_idempotency_key=True)
    assert (stored.acked, took_s < SOON_S) == (2, True)


@virtually
async def test_create_with_a_key_reaches_its_quorum_through_peers_while_the_local_disk_stalls():
    region = Region(A1, cluster_format=5)
    region.nodes[A1].commit_s = 60.0
    stored, _, took_s = await region.create(2, sloppy=False, has_idempotency_key=True)
    assert (stored.acked, took_s < PATIENT_S + SOON_S) == (2, True)
