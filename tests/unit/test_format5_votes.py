"""A key can be reused after its document is gone, and never has two winners at a time."""

import asyncio

import pytest

from kvnode.coordinator.format5.voter import Format5Voter
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record
from kvnode.storage.keys import (
    IDEMPOTENCY_VOTE_PREFIX,
    idempotency_vote_key,
    idempotency_vote_time_key,
)
from kvnode.topology.ids import id_from_idempotency_key
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk, MemoryEngine
from tests.support.replicas import disk_failed, new_replica, node_state_of

ID = id_from_idempotency_key(bytes(16), "", "key")
FIRST, SECOND, THIRD = (bytes([number]) * 16 for number in (1, 2, 3))
HOUR_S = 3600
EXPIRED = Record(Create(b"first", 1000, 2000, bytes(32), FIRST))
REUSED = Record(Create(b"second", 2000 * HOUR_S, 0, bytes(32), SECOND))


class Voter:
    def __init__(self):
        self.clock, self.disk = HandCrankedLoop(), MemoryDisk()
        self.clock.now_s = 1.0
        self.engine = MemoryEngine(self.disk, asyncio.get_running_loop(), failed=disk_failed)
        self.replica = new_replica(self.engine, self.clock, partitions=1, cluster_format=5)

    async def vote(self, fingerprint):
        voted = asyncio.get_running_loop().create_future()
        Format5Voter(self.replica, node_state_of(self.replica).format).vote_on_idempotency_key(
            ID, fingerprint, lambda vote, _: voted.set_result(vote)
        )
        return await voted

    def receive(self, record):
        return self.replica.merge_verified(ID, encode(ID, record))

    async def sweep(self):
        self.replica.remove_if_expired_or_purged(
            ID, self.replica.records.find_bucket_in_expiry_index(ID), expiring=1, deleted=0
        )
        await self.replica.disk.wait_until_durable()


@pytest.mark.parametrize("older_release", [False, True])
async def test_replica_forgets_its_vote_for_an_idempotency_key_when_it_removes_the_expired_document(
    older_release,
):
    voter = Voter()
    await voter.vote(FIRST)
    if older_release:
        voter.engine.delete(idempotency_vote_time_key(ID))
    voter.receive(EXPIRED)
    voter.clock.now_s = 2.0 * HOUR_S
    assert await voter.vote(SECOND) == FIRST
    await voter.sweep()
    assert not [key for key in voter.disk.values if key.startswith(IDEMPOTENCY_VOTE_PREFIX)]
    assert await voter.vote(SECOND) == SECOND


async def test_replica_forgets_its_vote_for_an_idempotency_key_if_the_document_arrives_expired():
    voter = Voter()
    await voter.vote(FIRST)
    voter.clock.now_s = 2.0 * HOUR_S
    voter.receive(EXPIRED)
    assert await voter.vote(SECOND) == SECOND


@pytest.mark.parametrize("voted_before_the_end", [False, True])
async def test_replica_keeps_its_vote_for_a_reused_key_when_the_expired_document_arrives_late(
    voted_before_the_end,
):
    """If the vote were cleared, the replica could help to elect a second create for the key."""
    voter = Voter()
    if voted_before_the_end:
        await voter.vote(SECOND)
    voter.clock.now_s = 2.0 * HOUR_S
    assert await voter.vote(SECOND) == SECOND
    voter.receive(EXPIRED)
    assert await voter.vote(THIRD) == SECOND
    assert voter.disk.values[idempotency_vote_key(ID)] == SECOND


@pytest.mark.parametrize("order", [(EXPIRED, REUSED), (REUSED, EXPIRED)])
async def test_expired_copy_does_not_replace_a_new_document_with_the_same_key(order):
    voter = Voter()
    voter.receive(order[0])
    voter.clock.now_s = 2.0 * HOUR_S
    voter.receive(order[1])
    await voter.replica.disk.wait_until_durable()
    assert voter.replica.get(ID)[0] == REUSED
