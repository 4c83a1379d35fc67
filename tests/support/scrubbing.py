"""A replica whose disk is scrubbed, and an intact replica to repair it from."""

from types import SimpleNamespace

from kvnode.model.codec import LifetimeFamily
from kvnode.model.record import Create, Record, Tombstone
from kvnode.services.repair.scrub import Scrub
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import record_key
from kvnode.topology.ids import DocumentId, NodeId
from kvnode.topology.settings import AntiEntropySettings
from tests.support.context import context_of
from tests.support.owners import LoopClock, Owner, Wire
from tests.support.replicas import memory_engine, new_replica
from tests.support.rings import rings_with

HERE, THERE = NodeId("a1"), NodeId("a2")
PARTITIONS = 2
LATER_MS = 10**10
#: Records of each kind per leaf or bucket: few, more than are read at once, and a round 128.
COUNTS = [1, 300, 1, 128]
TAILS = [b"\x00\x07", b"\x00\x08", b"\x00\x09", b"\xff\xff"]


class Disks:
    """Two replicas with the same documents, one of which is scrubbed."""

    def __init__(self, antientropy=AntiEntropySettings(interval_s=60)):  # noqa: B008
        clock = LoopClock()
        self.here, self.there = (Owner(clock, PARTITIONS, region="a") for _ in range(2))
        owners = rings_with({"a": [(HERE, THERE)] * PARTITIONS})
        self.wire = Wire({THERE: self.there})
        self.logged = []
        log = SimpleNamespace(warning=lambda event, **_: self.logged.append(event))
        self._parts = {"rings": owners, "requester": self.wire.asker(clock), "log": log}
        self._parts |= {"clock": clock, "antientropy": antientropy}
        self.clock = clock
        self._start_scrub()
        self.ids = {family: [] for family in LifetimeFamily}
        for tail, count in zip(TAILS, COUNTS, strict=True):
            for number in range(count):
                self._fill(number.to_bytes(13, "big"), tail)

    def _start_scrub(self):
        self.scrub = Scrub(context_of(HERE, replica=self.here.replica, **self._parts))

    async def restart(self):
        await self.here.replica.disk.wait_until_durable()
        engine = memory_engine(disk=self.here.disk)
        self.here.replica = new_replica(engine, self.clock, partitions=PARTITIONS, region="a")
        assert self.here.replica.load_from_disk()
        self._start_scrub()

    async def until_idle(self):
        """Run the scrub until it has nothing to do, and return the ids that it has read."""
        records, read = self.here.replica.records, []
        in_span, get = records.records_in_leaf_range, records.get_durable

        def counted(*arguments):
            page = in_span(*arguments)
            read.extend(document_id for document_id, _ in page)
            return page

        records.records_in_leaf_range = counted
        records.get_durable = lambda document_id: read.append(document_id) or get(document_id)
        while await self.scrub.run_once() is not RunOutcome.IDLE:
            await self.here.replica.disk.wait_until_durable()
        del records.records_in_leaf_range, records.get_durable
        return read

    def _fill(self, name, tail):
        for family, ids in self.ids.items():
            document_id = DocumentId(name + bytes([family]) + tail)
            ids.append(document_id)
            ends_ms = LATER_MS if family is LifetimeFamily.EXPIRING else 0
            record = Record(
                Create(name, 1, ends_ms, b"c" * 32, b"f" * 16),
                Tombstone(2, LATER_MS) if family is LifetimeFamily.DELETED else None,
            )
            for owner in (self.here, self.there):
                owner.join(document_id, record)

    async def one_pass(self):
        passes = self.scrub.completed_pass_count
        while await self.scrub.run_once() is not RunOutcome.IDLE:
            assert self.scrub.completed_pass_count == passes
            assert 0.0 <= self.scrub.progress <= 1.0
        assert self.scrub.completed_pass_count == passes + 1
        await self.here.replica.disk.wait_until_durable()

    def damage(self, document_id):
        values, key = self.here.disk.values, record_key(document_id)
        values[key] = values[key][:-1] + bytes([values[key][-1] ^ 1])

    def roots(self, owner):
        forest = owner.replica.records.forest
        return [forest.total_digest, *(forest.root_digest(one, 0, 0) for one in range(PARTITIONS))]
