"""Replicas in one process that respond to the queries of a backup."""

from kvnode.model.codec import encode
from kvnode.model.record import Create, Record
from kvnode.services.background_throttle import BackgroundThrottle
from kvnode.services.backup import reading
from kvnode.services.backup.reading import BackupReader
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import HttpSettings
from kvnode.views.backup import HintedWritesRequest
from tests.support.context import context_of
from tests.support.owners import LoopClock, Owner, Wire
from tests.support.rings import rings_with

NODES = A1, A2, A3 = [NodeId(name) for name in ("a1", "a2", "a3")]
#: All but the last one are in the first of two partitions.
DOCUMENTS = [bytes([number]) + bytes(15) for number in range(7)] + [b"\xff" * 16]
ALIVE = Record(Create(b"text", 1_000, 0, bytes(32)))
#: The longest duration of a request.
REQUEST_MS = 1_000


class Cluster:
    """Three replicas of one partition and two of another. Queries go to the first node."""

    def __init__(self):
        clock, rings = LoopClock(), rings_with({"a": [(A1, A2, A3), (A1, A2)]})
        self.owners = {node: Owner(clock, 2, region="a") for node in NODES}
        self.asked = self.owners[A1]
        replica = self.asked.replica
        self.wire = Wire(self.owners)
        self.reading = BackupReader(
            context_of(
                A1,
                replica=replica,
                rings=rings,
                requester=self.wire.asker(clock),
                background_throttle=BackgroundThrottle({}),
                clock=clock,
                http=HttpSettings(request_timeout_ms=REQUEST_MS),
            )
        )

    async def hint(self, target, document_id, record):
        kept = []
        store = self.asked.replica.hints
        store.store_hint(target, document_id, encode(document_id, record), kept.append)
        await self.asked.replica.disk.wait_until_durable()
        assert kept == [True]

    async def hinted(self):
        """Return all hints that the node lists for the first partition."""
        question, rows = HintedWritesRequest(0), []
        for _ in range(100):
            answer = await self.reading.handle_decoded_request(question)
            assert len(answer.rows) <= reading.PAGE_RECORDS
            rows += answer.rows
            if not answer.after:
                return rows
            question = HintedWritesRequest(0, answer.target, answer.after)
        raise AssertionError("there is no end to it")
