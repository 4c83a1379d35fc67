"""A node that ships its outbox, and the region that receives it."""

import asyncio
from types import SimpleNamespace

from kvnode.model.codec import encode
from kvnode.model.record import Create, Record
from kvnode.rpc.batches import RECORDS_MAX, parse_record_pairs, unpack_batch
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import DONE
from kvnode.services.regions.shipping import CrossRegionShipper
from kvnode.topology.ids import DocumentId, NodeId
from kvnode.topology.settings import RegionSettings
from tests.support.context import context_of
from tests.support.memory import MemoryDisk
from tests.support.owners import LoopClock
from tests.support.replicas import memory_engine, new_replica
from tests.support.rings import rings_with
from tests.support.wire import fields_of

PARTITIONS = 4
A1, B1, B2 = map(NodeId, ("a1", "b1", "b2"))


class Regions:
    """A node with writes for region b, whose nodes accept or lose them."""

    def __init__(self, batch_bytes_max=1 << 20):
        self._loop = asyncio.get_running_loop()
        self.clock = LoopClock()
        self.disk = MemoryDisk()
        engine = memory_engine(self._loop, self.disk, commit_s=0.0)
        self.replica = new_replica(
            engine, self.clock, partitions=PARTITIONS, region="a", regions=("b",)
        )
        self.outbox = self.replica.outbox
        self.outbox.load_from_disk(is_new=True)
        self.up = {B1, B2}
        self.rings = rings_with({"a": [(A1,)] * PARTITIONS, "b": [(B1, B2)] * PARTITIONS})
        #: The number of upcoming batches to lose.
        self.losing = 0
        #: The target and time of each batch, and the records that arrived.
        self.asked = []
        self.traced = []
        self.sizes = []
        self.sent_bytes = 0
        self.arrived = []
        #: The context of the span that created each entry, and the outcomes of the batches' spans.
        self.contexts = {}
        self.ended = []
        self.noted = []
        self.told = []
        log = SimpleNamespace(info=lambda event, **fields: self.told.append((event, fields)))
        tracer = SimpleNamespace(outbox_span_contexts=self.contexts, begin_span=self._begin)
        self.shipping = CrossRegionShipper(
            context_of(
                A1,
                replica=self.replica,
                rings=self.rings,
                regions=RegionSettings(batch_bytes_max=batch_bytes_max),
                requester=self,
                transport=SimpleNamespace(connected=self.up.__contains__),
                tracer=tracer,
                clock=self.clock,
                log=log,
            ),
            "b",
        )

    def change_members(self, *nodes):
        self.rings.install_layout(rings_with({"b": [nodes] * PARTITIONS}).layouts["b"])
        self.shipping.review()

    def _begin(self, name, kind, *, parent):
        assert (name, kind) == ("rpc.ship", "client")
        return SimpleNamespace(
            context=parent[::-1],
            set_attributes=lambda **noted: self.noted.append(noted),
            end=lambda code: self.ended.append((parent, code)),
        )

    def send(self, node, op, request, _size_bytes):
        fields = fields_of(op, request)
        if op is Op.TRACED:
            contexts, op, *fields = fields
            self.traced.append(contexts)
        assert op == Op.SHIP
        self.sent_bytes += len(fields[1])
        self.asked.append((node, self.clock.monotonic_s()))
        answer = self._loop.create_future()
        if self.losing:
            self.losing -= 1
            self._loop.call_later(
                0.01, answer.set_result, RpcFailure("timeout", "", may_have_executed=True)
            )
        else:
            pairs = parse_record_pairs(unpack_batch(*fields), RECORDS_MAX)
            self.sizes.append(len(pairs))
            self.arrived += pairs
            self._loop.call_later(0.01, answer.set_result, DONE)
        return answer

    async def write(self, count, *, here=True):
        written = []
        for _ in range(count):
            number = self.outbox.last_sequence
            document_id = DocumentId(number.to_bytes(14, "big") + bytes([number % 256, 0]))
            record = Record(Create(b"%d" % number, 1, 0, b"c" * 32, b"f" * 16))
            encoded = encode(document_id, record)
            if here:
                self.replica.merge_verified(document_id, encoded)
            self.outbox.append(document_id, None if here else encoded)
            written.append((document_id, encoded))
        await self.replica.disk.wait_until_durable()
        return written
