"""The votes that cluster format 5 has left on a disk last as long as their documents."""

import asyncio

import pytest

from kvnode.model.codec import encode
from kvnode.model.record import Create, Record
from kvnode.storage.keys import (
    IDEMPOTENCY_VOTE_PREFIX,
)
from kvnode.topology.ids import id_from_idempotency_key
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk, MemoryEngine
from tests.support.replicas import disk_failed, format5_vote_rows, new_replica

ID = id_from_idempotency_key(bytes(16), "", "key")
FIRST, SECOND = (bytes([number]) * 16 for number in (1, 2))
HOUR_S = 3600
EXPIRED = Record(Create(b"first", 1000, 2000, bytes(32), FIRST))
REUSED = Record(Create(b"second", 2000 * HOUR_S, 0, bytes(32), SECOND))


class Voter:
    def __init__(self):
        self.clock, self.disk = HandCrankedLoop(), MemoryDisk()
        self.clock.now_s = 1.0
        self.engine = MemoryEngine(self.disk, asyncio.get_running_loop(), failed=disk_failed)
        self.replica = new_replica(self.engine, self.clock, partitions=1)

    def leave_vote(self, fingerprint, counted_ms=None):
        self.disk.apply(format5_vote_rows(ID, fingerprint, counted_ms))
        self.replica.format5_votes.load_from_disk()
        assert self.has_vote()

    def has_vote(self):
        return self.replica.format5_votes.has_vote(ID)

    def receive(self, record):
        return self.replica.merge_verified(ID, encode(ID, record))

    async def sweep(self):
        self.replica.remove_if_expired_or_purged(
            ID, self.replica.records.find_bucket_in_expiry_index(ID), expiring=1, deleted=0
        )
        await self.replica.disk.wait_until_durable()


@pytest.mark.parametrize("counted_ms", [None, 1000])
async def test_vote_is_removed_with_the_expired_document(counted_ms):
    voter = Voter()
    voter.leave_vote(FIRST, counted_ms)
    voter.receive(EXPIRED)
    voter.clock.now_s = 2.0 * HOUR_S
    assert voter.has_vote()
    await voter.sweep()
    assert not [key for key in voter.disk.values if key.startswith(IDEMPOTENCY_VOTE_PREFIX)]


async def test_vote_is_removed_if_its_document_arrives_expired():
    voter = Voter()
    voter.leave_vote(FIRST, 1000)
    voter.clock.now_s = 2.0 * HOUR_S
    voter.receive(EXPIRED)
    assert not voter.has_vote()


async def test_vote_for_a_reused_key_is_kept_when_the_expired_document_arrives_late():
    """Without the vote, a new document could get the generation of the one that was voted for."""
    voter = Voter()
    voter.clock.now_s = 2.0 * HOUR_S
    voter.leave_vote(SECOND, voter.clock.wall_ms())
    voter.receive(EXPIRED)
    assert voter.has_vote()


@pytest.mark.parametrize("order", [(EXPIRED, REUSED), (REUSED, EXPIRED)])
async def test_expired_copy_does_not_replace_a_new_document_with_the_same_key(order):
    voter = Voter()
    voter.receive(order[0])
    voter.clock.now_s = 2.0 * HOUR_S
    voter.receive(order[1])
    await voter.replica.disk.wait_until_durable()
    assert voter.replica.get(ID)[0] == REUSED
