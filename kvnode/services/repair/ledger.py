"""``RepairLedger``: what was compared, what is wanted sooner, what untrusted partitions lack.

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
from kvnode.services.context import Component, ServiceContext
from kvnode.services.jobs import Job
from kvnode.topology.ids import NodeId, PartitionId

#: The pause before a partition is compared with the same peer again.
_RETRY_DELAY_S: Final = 1.0


class RepairAttempt(msgspec.Struct, frozen=True):
    peer: NodeId
    number: int
    #: By partition, what was owed to the peer for lost hints when it began.
    owed: dict[int, PendingRepair]


class RepairLedger(Component):
    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        #: The number of the latest comparison; see rule 1.
        self.sequence = 0
        #: The number of the last complete comparison, by partition and peer.
        self._completed: dict[tuple[int, NodeId], int] = {}
        #: By peer, the partitions whose comparison somebody waits for.
        self._requested: dict[NodeId, dict[int, None]] = {}
        #: The number of the latest comparison when partitions were last distrusted.
        self._fenced_at = 0
        #: For each untrusted partition, the co-owners that were asked since it is.
        #: The value is whether the comparison was complete; it is not when the co-owner is
        #: untrusted too.
        self._rebuild_sources: dict[int, dict[NodeId, bool]] = {}
        #: By peer, when partitions were last compared before their turn.
        self._attempted_s: dict[NodeId, dict[int, float]] = {}

    def is_complete(self, partition: int, peer: NodeId, since: int) -> bool:
        """Whether a comparison is complete that began after the one with the number ``since``."""
        return self._completed.get((partition, peer), 0) > since

    def request(self, partition: int, peer: NodeId) -> None:
        self._requested.setdefault(peer, {})[partition] = None

    def layout_changed(self) -> None:
        """Forget all comparisons, because owners may have changed; see rule 3."""
        self._completed.clear()
        self._requested.clear()
        for debt in self._replica.hints.pending_repairs():
            if not self._is_between_owners(debt):
                self._replica.hints.complete_repair(debt)

    def _is_between_owners(self, debt: PendingRepair) -> bool:
        owners = self._rings.owners(debt.partition)
        return self._replica.owns(debt.partition) and debt.target in owners

    def handlers(self) -> Mapping[int, Handler]:
        return {Op.COMPARED_SINCE: self._handle_compared_since}

    def _handle_compared_since(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        region, rows = fields
        # With each incarnation the numbers begin anew.
        incarnation_id = self._context.incarnation.incarnation_id
        connection.reply(
            request_id, [incarnation_id, *self.repair_status(region, rows)], 2 * len(rows)
        )

    def repair_status(self, region: str, rows: Sequence[Sequence[Any]]) -> Fields:
        """Say which partitions have been compared with a region since a given number.

        The rows are [partition, number told before or nil]. Raises ValueError.
        """
        if region not in self._rings.by_region:
            raise ValueError("no such region")
        done = []
        for partition, since in msgspec.convert(rows, list[tuple[int, int | None]]):
            check_partition(partition, self._rings.partitions)
            done.append(
                self._is_repaired(region, partition, self.sequence if since is None else since)
            )
        return [self.sequence, done]

    def _is_repaired(self, region: str, partition: int, since: int) -> bool:
        owners = self._rings.owners_in(region, partition)
        missing = [peer for peer in owners if not self.is_complete(partition, peer, since)]
        if self._replica.owns(partition):
            for peer in missing:
                self.request(partition, peer)
        return not missing

    @property
    def has_priority_work(self) -> bool:
        fenced = any(self._replica.fenced)
        return bool(
            fenced or self._replica.hints.pending_repairs() or any(self._requested.values())
        )

    def next_priority_batch(
        self, peer: NodeId, shared: Container[int], limit: int, now_s: float
    ) -> list[PartitionId]:
        """Some partitions to compare before their turn, and each only now and then."""
        # A co-owner that a partition was waiting for may have gone down.
        for partition in list(self._rebuild_sources):
            self._unfence_if_rebuilt(partition)
        missing = [
            partition
            for partition in self.fenced_partitions()
            if partition in shared and not self._rebuild_sources.get(partition, {}).get(peer, False)
        ] or self.requested(peer)
        # The peer may be untrusted there too or stop answering, or clients write there.
        tried = self._attempted_s.setdefault(peer, {})
        ready = [one for one in missing if tried.get(one, -inf) + _RETRY_DELAY_S <= now_s]
        unit = sorted(ready, key=lambda one: tried.get(one, -inf))[:limit]
        tried.update(dict.fromkeys(unit, now_s))
        return unit

    def clear_retry_delay(self, peer: NodeId, partitions: Sequence[int]) -> None:
        for partition in partitions:
            self._attempted_s[peer].pop(partition, None)

    def requested(self, peer: NodeId) -> list[PartitionId]:
        """Partitions to compare with a peer before their turn, ascending."""
        # An untrusted copy is rebuilt first; see rule 2.
        fenced = self._replica.fenced
        found = {*self._pending_for_lost_hints(peer), *self._requested.get(peer, ())}
        return [PartitionId(one) for one in sorted(found) if not fenced[one]]

    def _pending_for_lost_hints(self, peer: NodeId) -> dict[int, PendingRepair]:
        """What is owed to a peer for lost hints, by partition, as far as both are owners there."""
        return {
            debt.partition: debt
            for debt in self._replica.hints.pending_repairs()
            if debt.target == peer and self._is_between_owners(debt)
        }

    def start_attempt(self, peer: NodeId) -> RepairAttempt:
        self.sequence += 1
        return RepairAttempt(peer, self.sequence, self._pending_for_lost_hints(peer))

    def finish_attempt(
        self, comparison: RepairAttempt, complete: Sequence[int], fenced_on_peer: Sequence[int] = ()
    ) -> None:
        """Note which partitions are equal on both sides, and which the peer does not believe."""
        peer = comparison.peer
        for partition in (*fenced_on_peer, *complete):
            if self._replica.fenced[partition]:
                if comparison.number > self._fenced_at:
                    self._rebuild_sources.setdefault(partition, {})[peer] = partition in complete
                    self._unfence_if_rebuilt(partition)
            elif partition in complete:
                self._completed[partition, peer] = comparison.number
                self._requested.get(peer, {}).pop(partition, None)
                if partition in comparison.owed:
                    self._replica.hints.complete_repair(comparison.owed[partition])

    def fenced_partitions(self) -> list[PartitionId]:
        owned = self._rings.partitions_of(self._node)
        return [partition for partition in owned if self._replica.fenced[partition]]

    def fence_all(self) -> None:
        self.fence(self._rings.partitions_of(self._node))

    def fence(self, partitions: Iterable[PartitionId]) -> None:
        """Distrust some partitions. Comparisons that have begun before don't count."""
        for partition in partitions:
            self._replica.set_fenced(partition, True)
            self._rebuild_sources.pop(partition, None)
        self._fenced_at = self.sequence

    def _unfence_if_rebuilt(self, partition: int) -> None:
        """Trust a partition if rule 5 allows it by now."""
        # The partition may have moved to another owner meanwhile.
        if not self._replica.owns(partition):
            del self._rebuild_sources[partition]
            return
        sources = self._rebuild_sources[partition]
        owners = self._rings.owners(partition)
        others = [owner for owner in owners if owner != self._node and self._is_up(owner)]
        if any(sources.values()) and all(owner in sources for owner in others):
            self._unfence(partition)
            if not self.fenced_partitions():
                self._log.info("node.rebuilt")

    def unfence_all(self) -> Job:
        """Trust all partitions because an operator says so; see rule 6. Raises Refused."""
        if self._replica.region_states.is_own_gone:
            raise Refused(
                f"region {self._replica.region_states.own} is gone; say first that it is back"
            )
        fenced = self.fenced_partitions()
        job = self._jobs.begin("trust", len(fenced), lambda: None)
        for partition in fenced:
            self._unfence(partition)
        job.done = len(fenced)
        self._jobs.end(job)
        self._replica.incarnations.trust()
        self._log.warning("node.trusted", partitions=len(fenced))
        return job

    def _unfence(self, partition: int) -> None:
        self._rebuild_sources.pop(partition, None)
        self._replica.set_fenced(partition, False)
