"""``ComparisonLedger``: what was compared, what is wanted sooner, what untrusted partitions lack.

Some can't wait until anti-entropy has come round, and need to know that a comparison began after
something else had happened: a hint was lost, all writes to former owners had ended, writes for
another region were dropped, or records on this disk became *untrusted*.

Rules
-----
1. Comparisons are numbered as they begin. Who waits for one notes the present number first, and
   only later comparisons count.
2. A comparison is complete when both sides are equal, and this side is trusted. An untrusted copy
   has nothing that the peer may lack.
3. When owners change, everything is forgotten, and who still waits asks again. What is owed for
   lost hints stays owed only between owners. A change of owners compares what it moves.
4. A node may owe another region a comparison. Then all owners of the partition must compare it with
   all owners in that region. The node asks each owner for its present number, and then asks again
   with that number until the owner says that this was done.
5. An untrusted partition is rebuilt once it was compared with every co-owner that is up and trusted
   itself, and with at least one. Two untrusted owners don't wait for each other: a third one may be
   sound, and then both rebuild from it. Owners in other regions count as well.
6. When all owners are untrusted there is nothing to rebuild from, and an operator must choose one.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from math import inf
from typing import Any, Final

import msgspec

from kvnode.errors import Refused
from kvnode.replica.hints import PendingRepair
from kvnode.rpc.batches import check_partition
from kvnode.rpc.connection import Handler, Responder
from kvnode.rpc.operations import Fields, Op
from kvnode.services.context import NodePart, ServiceContext
from kvnode.services.jobs import Job
from kvnode.topology.ids import NodeId, PartitionId

#: The pause before a partition is compared with the same peer again.
_PAUSE_S: Final = 1.0


class Comparison(msgspec.Struct, frozen=True):
    peer: NodeId
    number: int
    #: By partition, what was owed to the peer for lost hints when it began.
    owed: dict[int, PendingRepair]


class ComparisonLedger(NodePart):
    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        #: The number of the latest comparison; see rule 1.
        self.now = 0
        #: The number of the last complete comparison, by partition and peer.
        self._complete: dict[tuple[int, NodeId], int] = {}
        #: By peer, the partitions whose comparison somebody waits for.
        self._wanted: dict[NodeId, dict[int, None]] = {}
        #: The number of the latest comparison when partitions were last distrusted.
        self._fenced_at = 0
        #: For each untrusted partition, the co-owners that were asked since it is.
        #: The value is whether the comparison was complete; it is not when the co-owner is
        #: untrusted too.
        self._asked: dict[int, dict[NodeId, bool]] = {}
        #: By peer, when partitions were last compared before their turn.
        self._tried: dict[NodeId, dict[int, float]] = {}

    def is_complete(self, partition: int, peer: NodeId, since: int) -> bool:
        """Whether a comparison is complete that began after the one with the number ``since``."""
        return self._complete.get((partition, peer), 0) > since

    def want(self, partition: int, peer: NodeId) -> None:
        self._wanted.setdefault(peer, {})[partition] = None

    def review(self) -> None:
        """Forget all comparisons, because owners may have changed; see rule 3."""
        self._complete.clear()
        self._wanted.clear()
        for debt in self._replica.hints.pending_repairs():
            if not self._is_between_owners(debt):
                self._replica.hints.complete_repair(debt)

    def _is_between_owners(self, debt: PendingRepair) -> bool:
        owners = self._rings.owners(debt.partition)
        return self._replica.owns(debt.partition) and debt.target in owners

    def handlers(self) -> Mapping[int, Handler]:
        return {Op.COMPARED_SINCE: self._compared_since}

    def _compared_since(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        region, rows = fields
        # With each incarnation the numbers begin anew.
        incarnation_id = self._context.incarnation.incarnation_id
        connection.reply(request_id, [incarnation_id, *self.answer(region, rows)], 2 * len(rows))

    def answer(self, region: str, rows: Sequence[Sequence[Any]]) -> Fields:
        """Say which partitions have been compared with a region since a given number.

        The rows are [partition, number told before or nil]. Raises ValueError.
        """
        if region not in self._rings.by_region:
            raise ValueError("no such region")
        done = []
        for partition, since in msgspec.convert(rows, list[tuple[int, int | None]]):
            check_partition(partition, self._rings.partitions)
            done.append(self._is_compared(region, partition, self.now if since is None else since))
        return [self.now, done]

    def _is_compared(self, region: str, partition: int, since: int) -> bool:
        owners = self._rings.owners_in(region, partition)
        missing = [peer for peer in owners if not self.is_complete(partition, peer, since)]
        if self._replica.owns(partition):
            for peer in missing:
                self.want(partition, peer)
        return not missing

    @property
    def wants_any(self) -> bool:
        fenced = any(self._replica.fenced)
        return bool(fenced or self._replica.hints.pending_repairs() or any(self._wanted.values()))

    def next_from(
        self, peer: NodeId, shared: Container[int], limit: int, now_s: float
    ) -> list[PartitionId]:
        """Some partitions to compare before their turn, and each only now and then."""
        # A co-owner that a partition was waiting for may have gone down.
        for partition in list(self._asked):
            self._conclude(partition)
        missing = [
            partition
            for partition in self.fenced()
            if partition in shared and not self._asked.get(partition, {}).get(peer, False)
        ] or self.wanted(peer)
        # The peer may be untrusted there too or stop answering, or clients write there.
        tried = self._tried.setdefault(peer, {})
        ready = [one for one in missing if tried.get(one, -inf) + _PAUSE_S <= now_s]
        unit = sorted(ready, key=lambda one: tried.get(one, -inf))[:limit]
        tried.update(dict.fromkeys(unit, now_s))
        return unit

    def put_back(self, peer: NodeId, partitions: Sequence[int]) -> None:
        for partition in partitions:
            self._tried[peer].pop(partition, None)

    def wanted(self, peer: NodeId) -> list[PartitionId]:
        """Partitions to compare with a peer before their turn, ascending."""
        # An untrusted copy is rebuilt first; see rule 2.
        fenced = self._replica.fenced
        found = {*self._owed(peer), *self._wanted.get(peer, ())}
        return [PartitionId(one) for one in sorted(found) if not fenced[one]]

    def _owed(self, peer: NodeId) -> dict[int, PendingRepair]:
        """What is owed to a peer for lost hints, by partition, as far as both are owners there."""
        return {
            debt.partition: debt
            for debt in self._replica.hints.pending_repairs()
            if debt.target == peer and self._is_between_owners(debt)
        }

    def begins(self, peer: NodeId) -> Comparison:
        self.now += 1
        return Comparison(peer, self.now, self._owed(peer))

    def ended(
        self, comparison: Comparison, complete: Sequence[int], fenced_on_peer: Sequence[int] = ()
    ) -> None:
        """Note which partitions are equal on both sides, and which the peer does not believe."""
        peer = comparison.peer
        for partition in (*fenced_on_peer, *complete):
            if self._replica.fenced[partition]:
                if comparison.number > self._fenced_at:
                    self._asked.setdefault(partition, {})[peer] = partition in complete
                    self._conclude(partition)
            elif partition in complete:
                self._complete[partition, peer] = comparison.number
                self._wanted.get(peer, {}).pop(partition, None)
                if partition in comparison.owed:
                    self._replica.hints.complete_repair(comparison.owed[partition])

    def fenced(self) -> list[PartitionId]:
        owned = self._rings.partitions_of(self._node)
        return [partition for partition in owned if self._replica.fenced[partition]]

    def fence_all(self) -> None:
        self.fence(self._rings.partitions_of(self._node))

    def fence(self, partitions: Iterable[PartitionId]) -> None:
        """Distrust some partitions. Comparisons that have begun before don't count."""
        for partition in partitions:
            self._replica.set_fenced(partition, True)
            self._asked.pop(partition, None)
        self._fenced_at = self.now

    def _conclude(self, partition: int) -> None:
        """Trust a partition if rule 5 allows it by now."""
        # The partition may have moved to another owner meanwhile.
        if not self._replica.owns(partition):
            del self._asked[partition]
            return
        sources = self._asked[partition]
        owners = self._rings.owners(partition)
        others = [owner for owner in owners if owner != self._node and self._is_up(owner)]
        if any(sources.values()) and all(owner in sources for owner in others):
            self._trust(partition)
            if not self.fenced():
                self._log.info("node.rebuilt")

    def trust(self) -> Job:
        """Trust all partitions because an operator says so; see rule 6. Raises Refused."""
        if self._replica.region_states.is_own_gone:
            raise Refused(
                f"region {self._replica.region_states.own} is gone; say first that it is back"
            )
        fenced = self.fenced()
        job = self._jobs.begin("trust", len(fenced), lambda: None)
        for partition in fenced:
            self._trust(partition)
        job.done = len(fenced)
        self._jobs.end(job)
        self._replica.incarnations.trust()
        self._log.warning("node.trusted", partitions=len(fenced))
        return job

    def _trust(self, partition: int) -> None:
        self._asked.pop(partition, None)
        self._replica.set_fenced(partition, False)
