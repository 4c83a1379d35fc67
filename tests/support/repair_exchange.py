"""Two replicas that run anti-entropy repair with each other."""

import asyncio
from types import SimpleNamespace

from kvnode.model.record import merge
from kvnode.services.repair.exchange import RepairSession
from kvnode.topology.ids import NodeId
from tests.support.context import context_of
from tests.support.owners import LoopClock, Owner, Wire

PARTITIONS = 2
HERE, THERE = NodeId("a1"), NodeId("a2")


class Two:
    """Two replicas with some documents. The first one starts the repairs."""

    def __init__(self, documents, now_ms=1_000_000):
        self.documents = documents
        self.clock = LoopClock(now_ms)
        self.here, self.there = (Owner(self.clock, PARTITIONS) for _ in range(2))
        self.wire = Wire({HERE: self.here, THERE: self.there})
        for document_id, records in documents.items():
            for owner, record in zip((self.here, self.there), records, strict=True):
                if record is not None:
                    owner.join(document_id, record)

    async def compare(self, allowance=lambda: 1, spend=lambda _: None):
        await asyncio.gather(
            self.here.replica.disk.wait_until_durable(),
            self.there.replica.disk.wait_until_durable(),
        )
        found = RepairSession(
            context_of(
                HERE,
                replica=self.here.replica,
                requester=self.wire.asker(self.clock),
                merge_batcher=self.wire.merges(),
                clock=self.clock,
                background_throttle=SimpleNamespace(
                    spend_bytes=lambda _, size_bytes: spend(size_bytes),
                    allowed_bytes=lambda *_: allowance(),
                ),
            ),
            THERE,
            "anti-entropy",
        )
        await found.run(range(PARTITIONS))
        return found

    def wrong(self):
        """Return the documents for which a replica differs from the expected merge."""
        return [
            document_id.hex()
            for document_id, (one, other) in self.documents.items()
            if {self.here.stored(document_id), self.there.stored(document_id)} != {join(one, other)}
        ]


def join(one, other):
    return merge(one, other) if one and other else one or other
