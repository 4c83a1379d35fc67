"""A node that hands over its partitions in the last phase of a layout change."""

from collections import Counter
from types import SimpleNamespace

from kvnode.model.record import Create, Record
from kvnode.services.layout.transfer import PartitionTransfer
from kvnode.services.repair.ledger import RepairLedger
from kvnode.storage.keys import record_key
from kvnode.topology.ids import DocumentId, NodeId, partition_of
from kvnode.topology.layout import Layout, RebalancePhase
from kvnode.topology.rings import Rings
from tests.support.context import context_of
from tests.support.owners import LoopClock, Owner, Wire
from tests.support.rings import member

A1, A2, A3, A4 = A = [NodeId(f"a{number}") for number in range(1, 5)]
PARTITIONS = 8
#: a1 keeps the first two partitions, loses four, and never owned the last two.
OLD = ((A1, A2), (A2, A1), (A1, A2), (A2, A1), (A1, A3), (A1, A4), (A2, A3), (A4, A3))
NEW = ((A1, A2), (A2, A1), (A3, A2), (A2, A4), (A4, A3), (A3, A4), (A2, A3), (A4, A3))
KEPT, LOST, FOREIGN = range(2), range(2, 6), range(6, 8)
CREATE = Create(b"x", 1000, 0, b"c" * 32, b"f" * 16)


class Leaver:
    """Node a1 in the last phase of a layout change, with the current replicas."""

    def __init__(self, phase=RebalancePhase.RETIRE):
        self.clock = LoopClock()
        layout = Layout("a", 5, phase, 2, tuple(map(member, A)), OLD, NEW, NEW)
        self.rings = Rings([layout], dict.fromkeys(A, "a"))
        ring = self.rings.by_region["a"]
        self.nodes = {
            node: Owner(self.clock, PARTITIONS, lambda one, node=node: node in ring.primaries(one))
            for node in A
        }
        self.owner = self.nodes[A1]
        self.replica = self.owner.replica
        self.wire = Wire({node: self.nodes[node] for node in A[1:]})
        self.ledger = RepairLedger(context_of(replica=self.replica, rings=self.rings))
        self.settled = False
        self.events = []
        self.removed = Counter()
        self.transfer = PartitionTransfer(
            context_of(
                A1,
                replica=self.replica,
                rings=self.rings,
                merge_batcher=self.wire.merges(),
                clock=self.clock,
                log=SimpleNamespace(info=lambda event, **_: self.events.append(event)),
            ),
            self.ledger,
            lambda partition, count: self.removed.update({partition: count}),
            all_finished_earlier_requests=lambda: self.settled,
        )

    def put(self, partition, number):
        document_id = DocumentId(number.to_bytes(14, "big") + bytes([partition << 5, 0]))
        self.replica.states.owns, owned = lambda _: True, self.replica.states.owns
        self.owner.join(document_id, Record(CREATE))
        self.replica.states.owns = owned
        return document_id

    def left(self, ids):
        return [one for one in ids if record_key(one) in self.owner.disk.values]

    def is_elsewhere(self, document_id):
        owners = NEW[partition_of(document_id, PARTITIONS)]
        return any(one in owners for one in self.replica.hints.targets_with_hint(document_id))
