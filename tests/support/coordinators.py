"""A coordinator and its replicas in one process, with any fault on the request to each node."""

import asyncio
from functools import partial
from math import inf
from types import MappingProxyType

import pytest

from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.coordinator import Coordinator
from kvnode.coordinator.placement import PeerLatencyEstimator, Placement
from kvnode.errors import Unavailable
from kvnode.model.record import Create, Record, Tombstone, merge
from kvnode.rpc.operations import Op
from kvnode.runtime.system import SystemEntropy
from kvnode.runtime.work import await_callback_result
from kvnode.storage.keys import hint_key
from kvnode.store import ReadOptions, WriteOptions, single_result_or_raise
from kvnode.topology.ids import DocumentId, NodeId
from tests.support.capacity import new_capacity
from tests.support.owners import Fate, LoopClock, Owner, Wire
from tests.support.replicas import node_state_of
from tests.support.rings import rings_with

A1, A2, A3, A4, A5 = NODES = [NodeId(f"a{number}") for number in range(1, 6)]
OWNERS = (A1, A2, A3)
#: The replicas of each partition. The test documents are in the first partition.
PARTITIONS = [OWNERS, (A3, A4, A5)]
LIVE = Record(Create(b"x", 5, 0, b"c" * 32, b"f" * 16))
#: An earlier create with the same key and different content.
FIRST = Record(Create(b"y", 4, 0, b"d" * 32, b"g" * 16))
DELETED = Record(LIVE.create, Tombstone(7, 10**12))
#: The record that a delete writes.
GONE = Record(tombstone=Tombstone(7, 10**12))
DEADLINE_S = 2.0
#: Far below the deadline: a request that takes longer has waited for a hung node.
SOON_S = 0.3
heres = pytest.mark.parametrize("here", [A1, A4])


class Line(Wire):
    """A wire that also records which writes are sent as urgent."""

    #: No replica has a link on which it could be asked to step aside.
    usable_links = MappingProxyType({})
    untried_peers = frozenset

    def predates_safe_level(self, _):
        """These replicas grant no read leases."""
        return True

    def request(self, node, op, deadline_s, fields, *more):
        if op is Op.MERGE:
            self.urgent[node] = not fields.deferrable
        super().request(node, op, deadline_s, fields, *more)


class Region:
    """Five nodes, one of which coordinates. The first three are the documents' replicas."""

    def __init__(self, here, **more):
        self.here = here
        self.clock, more = LoopClock(), {"region": "a", **more}
        self.nodes = {
            node: Owner(self.clock, 2, lambda one, node=node: node in PARTITIONS[one], **more)
            for node in NODES
        }
        self.wire = Line(self.nodes)
        rings = rings_with({"a": PARTITIONS})
        latencies = PeerLatencyEstimator()
        zones = dict.fromkeys(NODES, "z")
        self.placement = Placement(
            rings.by_region["a"], here, zones, self.wire.connected, latencies.estimate_s_by_node
        )
        self.context = CoordinatorContext(
            node=here,
            rings=rings,
            placement=self.placement,
            node_state=node_state_of(self.nodes[here].replica),
            replica=self.nodes[here].replica,
            transport=self.wire,
            latencies=latencies,
            clock=self.clock,
            capacity=new_capacity(),
            copies=3,
        )
        self.context.lease_grants._started_s = -inf
        self.coordinator = Coordinator(self.context, SystemEntropy())
        self._last = 0
        self.begin()

    def begin(self, **fates):
        """Switch to a new document. The coordinator and nodes without a fate respond normally."""
        self._last += 1
        self.id = DocumentId(self._last.to_bytes(14, "big") + bytes(2))
        self.wire.fates = {**fates, self.here: Fate.ANSWERS}
        self.wire.sent.clear()
        self.wire.urgent = {}
        self.placement.drop_stale_routing_plans()

    async def hold(self, *holding):
        for owner, record in zip(OWNERS, holding, strict=True):
            if record is not None:
                self.nodes[owner].join(self.id, record)
        await asyncio.sleep(0.1)

    async def settled(self):
        """Wait until all background work of earlier requests has finished."""
        await asyncio.sleep(3 * DEADLINE_S)
        assert not self.context.write_timers, "nothing is watched for ever"
        assert not self.context.hedge_timers
        assert self.here not in self.context.latencies.estimate_s_by_node, "it asks itself"

    def owners(self, *fates):
        return {one for one in OWNERS if self.wire.fates.get(one, Fate.ANSWERS) in fates}

    def having(self, record):
        """Return the nodes whose stored record includes all of this record."""
        return {
            node
            for node, one in self.nodes.items()
            if (held := one.stored(self.id)) is not None and merge(held, record) is held
        }

    def owed(self):
        """Return the replicas for which some node has a hint on disk."""
        return {owner for owner in OWNERS if self.hinting(owner)}

    def hinting(self, *owners):
        """Return the nodes that have a hint on disk for one of these replicas."""
        keys = [hint_key(owner, self.id) for owner in owners]
        return {
            node for node, one in self.nodes.items() if any(key in one.disk.values for key in keys)
        }

    async def read(self, quorum, **more):
        options = ReadOptions(quorum, **more)
        answer = await self._timed(self.coordinator.read(self.id, options, self._deadline_s))
        assert not self.context.hedge_timers, "nobody else is asked after the answer"
        return answer

    async def create(self, quorum, record=LIVE, **more):
        records, options = [(self.id, record)], WriteOptions(quorum, **more)
        results = self.coordinator.create(records, options, self._deadline_s)
        return await self._timed(results, single_result_or_raise)

    async def store_tombstone(self, *arguments):
        return await await_callback_result(partial(self.coordinator.delete, *arguments))

    async def delete(self, quorum, **more):
        options = WriteOptions(quorum, **more)
        return await self._timed(self.store_tombstone(self.id, GONE, options, self._deadline_s))

    @property
    def _deadline_s(self):
        return self.clock.monotonic_s() + DEADLINE_S

    async def _timed(self, request, of=lambda found: found):
        began_s, found, failed = self.clock.monotonic_s(), None, None
        try:
            found = of(await request)
        except Unavailable as error:
            failed = error
        took_s = self.clock.monotonic_s() - began_s
        assert took_s <= DEADLINE_S + 0.1
        return found, failed, took_s
