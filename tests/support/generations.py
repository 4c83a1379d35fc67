"""Records for the generations of one key, and a replica that votes on them."""

import asyncio

from kvnode.model.codec import encode
from kvnode.model.generations import Proposal
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.key_voter import KeyVoter
from kvnode.replica.votes import Vote
from kvnode.topology.ids import id_from_idempotency_key
from tests.support.memory import MemoryDisk
from tests.support.owners import LoopClock
from tests.support.replicas import memory_engine, new_replica

ID = id_from_idempotency_key(bytes(16), "", "key")
RETENTION_MS = 100


def document(created_at_ms, ttl_ms=None, generation=0):
    content, expires_at_ms = b"%d" % created_at_ms, created_at_ms + ttl_ms if ttl_ms else 0
    return Create(content, created_at_ms, expires_at_ms, bytes(32), bytes(16), b"", generation)


def deletion_of(record, at_ms, *, erased=False):
    return Record(tombstone=Tombstone(at_ms, at_ms + RETENTION_MS, erased).naming(record))


class Voter:
    """One replica of the key."""

    def __init__(self):
        self.clock, self.disk = LoopClock(), MemoryDisk()
        self.restart()

    def restart(self):
        self.replica = new_replica(memory_engine(disk=self.disk), self.clock)
        self.replica.load_from_disk()
        self.voter = KeyVoter(self.replica, self.clock, lambda: 1)

    async def call(self, method, *arguments):
        done = asyncio.get_running_loop().create_future()
        method(*arguments, done.set_result)
        return await done

    async def prepare(self, ballot, document_id=ID, epoch=1):
        return await self.call(self.voter.prepare, document_id, epoch, ballot, 0, None)

    async def accept(self, ballot, create):
        vote = Vote(ballot, False, Proposal(create)).encode(ID)
        return (await self.call(self.voter.accept, ID, 1, vote)).has_voted

    async def store(self, record):
        self.replica.merge_verified(ID, encode(ID, record))
        await self.replica.disk.wait_until_durable()
