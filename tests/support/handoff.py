"""A node that holds hints, and the nodes that it delivers them to."""

import asyncio
from types import SimpleNamespace

from msgspec.structs import replace

from kvnode.model.codec import encode
from kvnode.model.record import Create, Record
from kvnode.services.background_throttle import BackgroundThrottle
from kvnode.services.repair.handoff import Handoff
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import DocumentId, NodeId
from tests.support.context import context_of
from tests.support.owners import LoopClock, Owner, Wire
from tests.support.rings import rings_with

A1, A2, A3, A4 = NODES = [NodeId(f"a{number}") for number in range(1, 5)]
#: The replicas of each partition. a1 holds the hints, and owns only the second partition.
PARTITIONS = [(A2, A3), (A1, A3), (A4,)]
FIRST, SECOND = b"\x00\x00", b"\x40\x00"
MISSED = Record(Create(b"x" * 100, 1, 0, b"c" * 32, b"f" * 16))
#: Three nodes, each with the id suffix of a document that it owns.
SHARES = {A2: FIRST, A3: SECOND, A4: b"\x80\x00"}


class Region:
    """Four nodes, of which one holds hints."""

    def __init__(self, rate_bytes_per_s=1 << 40):
        self.clock = LoopClock()
        self.owners = [*PARTITIONS, (A4,)]
        self.nodes = {
            node: Owner(self.clock, 4, owned=lambda one, node=node: node in self.owners[one])
            for node in NODES
        }
        self.rings = rings_with({"a": self.owners})
        self.wire = Wire(self.nodes)
        self.replica = self.nodes[A1].replica
        self.book = self.replica.hints
        self.events = []
        log = SimpleNamespace(info=self._note, warning=self._note)
        self.handoff = Handoff(
            context_of(
                A1,
                replica=self.replica,
                rings=self.rings,
                merge_batcher=self.wire.merges(),
                background_throttle=BackgroundThrottle({"handoff": rate_bytes_per_s}),
                is_node_up=self.wire.connected,
                clock=self.clock,
                log=log,
            )
        )
        self.handoff.interval_s = 1.0
        self._count = 0

    def _note(self, event, **fields):
        self.events.append((event, fields))

    def move(self, partition, *owners):
        self.owners[partition] = owners
        layout, held = self.rings.layouts["a"], tuple(self.owners)
        changes = {"old": held, "new": held, "target": held, "epoch": layout.epoch + 1}
        self.rings.install_layout(replace(layout, **changes))
        self.handoff.layout_changed()

    async def miss(self, target, count, tail=FIRST):
        ids = []
        for _ in range(count):
            self._count += 1
            ids.append(DocumentId(self._count.to_bytes(14, "big") + tail))
            self.replica.hints.store_hint(target, ids[-1], encode(ids[-1], MISSED), lambda _: None)
        await self.replica.disk.wait_until_durable()
        return ids

    def having(self, node, ids):
        return sum(self.nodes[node].stored(one) is not None for one in ids)

    async def run(self, seconds):
        until_s = self.clock.monotonic_s() + seconds
        while self.clock.monotonic_s() < until_s:
            work = await self.handoff.run_once()
            await asyncio.sleep(0.001 if work is RunOutcome.BUSY else 0.1)
