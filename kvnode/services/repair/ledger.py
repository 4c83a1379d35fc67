"""``RepairLedger`` tracks completed and requested repairs, and unfences rebuilt partitions.

Anti-entropy eventually repairs every partition with every replica. These events require a repair
sooner. In each case, a repair counts only if it starts after the event:

- A hint was lost (``kvnode.replica.hints``).
- This node may have missed or lost writes (``kvnode.services.repair.catchup``, ``probation``).
- A layout change has stopped writes to the former replicas (``kvnode.services.layout.transfer``).
- Cross-region replication has dropped queued writes (``kvnode.services.regions.repair``).
- A partition was *fenced*, because its records may be outdated. It serves no reads until repairs
  with the other replicas have rebuilt it.

Rules
-----
1. Each repair attempt gets a sequence number when it starts. A caller that needs a repair notes the
   current number first, and only later attempts count.
2. A repair is complete when both sides match and this side is not fenced. A fenced replica sends no
   records, so its repairs prove nothing about what the peer has.
3. A layout change clears the ledger, so callers that are still waiting repeat their requests. A
   repair for lost hints is cancelled if either node is no longer a replica, because the layout
   change itself repairs the partitions that it moves.
4. To repair a partition with another region, each local replica must repair it against each replica
   in that region. The node that needs the repair fetches each local replica's current sequence
   number. It then polls with that number until the replica reports completion.
5. A fenced partition is rebuilt once it has been repaired against every *source*: every other
   replica that is up and not fenced. There must be at least one source. Two fenced replicas don't
   wait for each other, because both can rebuild from a healthy third. Replicas in other regions are
   sources too, so a region that has lost all its disks is rebuilt from another. In a region that
   was declared gone, such sources must be a majority of their region. Otherwise they could all lack
   a key's document, and this replica's older one would replace it later.
6. If all replicas are fenced, there is no source to rebuild from, and an operator must choose one.
7. Each node repairs partitions in its own pseudorandom order. When a node returns, it and all its
   peers start to repair the same partitions at the same time. In a common order, they would all
   transfer the same records. Different starting points are not enough, because a node skips the
   partitions that are repaired, and so catches up with the node ahead. Fenced partitions are
   rebuilt in key order, which leaves LevelDB less to compact.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from hashlib import blake2b
from math import inf
from typing import Final

import msgspec

from kvnode.errors import AdminRequestRefused
from kvnode.replica.hints import PendingRepair
from kvnode.rpc.batches import check_partition
from kvnode.rpc.connection import Handler, Responder
from kvnode.rpc.dispatch import route
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import ComparedSince
from kvnode.rpc.response_types import RepairStatus
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.jobs import Job
from kvnode.topology.ids import NodeId, PartitionId

#: The minimum time between two priority repairs of a partition with the same peer.
_RETRY_DELAY_S: Final = 1.0


class RepairAttempt(msgspec.Struct, frozen=True):
    """A repair session that has started, with its sequence number."""

    peer: NodeId
    sequence_number: int
    #: For each partition, the repair that was pending for the peer's lost hints at the start.
    repairs_for_lost_hints: dict[int, PendingRepair]


class RepairLedger(ServiceBase):
    """Records completed repairs, and tracks which partitions need a repair ahead of schedule."""

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        #: The sequence number of the latest attempt (rule 1).
        self.latest_attempt_number = 0
        #: For each partition and peer, the sequence number of the last complete repair.
        self._last_completed_attempt_number: dict[tuple[int, NodeId], int] = {}
        #: For each peer, the partitions for which a repair has been requested.
        self._requested_partitions: dict[NodeId, dict[int, None]] = {}
        #: The sequence number at the time when partitions were last fenced.
        self._repair_sequence_at_last_fencing = 0
        #: For each fenced partition, the replicas contacted since it was fenced. The value is
        #: whether the repair was complete, which it is not if that replica is fenced too.
        self._rebuild_results_by_partition: dict[int, dict[NodeId, bool]] = {}
        #: For each peer and partition, the time of the last priority repair.
        self._last_attempt_at_s: dict[NodeId, dict[int, float]] = {}
        #: The sort key of each partition in this node's repair order (rule 7).
        self._repair_order_keys = [
            blake2b(f"{self._node}/{partition}".encode(), digest_size=8).digest()
            for partition in range(self._rings.partitions)
        ]
        self._on_repair_requested: Callable[[], None] = lambda: None

    def watch_urgent_repairs(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` whenever ``has_urgent_repairs`` may become true."""
        self._on_repair_requested = callback
        self._states.on_rebuild_needed = callback
        self._replica.hints.on_repair_scheduled = callback

    def in_repair_order(self, partitions: Iterable[PartitionId]) -> list[PartitionId]:
        """Return partitions in the order in which this node repairs them (rule 7)."""
        return sorted(partitions, key=self._repair_order_keys.__getitem__)

    def was_repaired_since(self, partition: int, peer: NodeId, since: int) -> bool:
        """Return whether a partition was fully repaired with a peer after a given point.

        Repair attempts are numbered as they start, and only those numbered above ``since`` count.
        """
        return self._last_completed_attempt_number.get((partition, peer), 0) > since

    def request_repair(self, partition: int, peer: NodeId) -> None:
        """Request a repair of a partition with a peer ahead of the regular schedule."""
        self._requested_partitions.setdefault(peer, {})[partition] = None
        self._on_repair_requested()

    def layout_changed(self) -> None:
        """Discard all completed and requested repairs, after a layout change (module rule 3)."""
        self._last_completed_attempt_number.clear()
        self._requested_partitions.clear()
        for repair in self._replica.hints.pending_repairs():
            if not self._both_nodes_own_partition(repair):
                self._replica.hints.complete_repair(repair)

    def _both_nodes_own_partition(self, repair: PendingRepair) -> bool:
        owners = self._rings.owners(repair.partition)
        return self._states.owns(repair.partition) and repair.target_node in owners

    def handlers(self) -> Mapping[int, Handler]:
        return route(Op.COMPARED_SINCE, self._handle_repair_status_poll)

    def _handle_repair_status_poll(
        self, connection: Responder[RepairStatus], request_id: int, _: float, request: ComparedSince
    ) -> None:
        region, rows = request.region, request.partitions
        connection.reply(request_id, self.poll_repairs_with_region(region, rows), 2 * len(rows))

    def poll_repairs_with_region(
        self, region: str, rows: Sequence[tuple[int, int | None]]
    ) -> RepairStatus:
        """Report which partitions have been repaired with a region, and schedule missing repairs.

        Raises ValueError if the request is invalid.

        Args:
            rows: A [partition, sequence number] pair for each partition. Repair attempts are
                numbered as they start, and only attempts with a higher number count. If the number
                is None, only future attempts count.
        """
        # The caller may have chosen a region just before it left.
        has_left = region in self._rings.by_region.former
        if not (has_left or region in self._rings.by_region):
            raise ValueError(f"no such region: {region!r}")
        done = []
        for partition, since in rows:
            check_partition(partition, self._rings.partitions)
            done.append(
                not has_left
                and self._ensure_repaired_with_region(
                    region, partition, self.latest_attempt_number if since is None else since
                )
            )
        return RepairStatus(
            self._context.incarnation.incarnation_id, self.latest_attempt_number, done
        )

    def _ensure_repaired_with_region(self, region: str, partition: int, since: int) -> bool:
        """Return whether a partition was repaired with a region, and request missing repairs."""
        owners = self._rings.owners_in_region(region, partition)
        missing = [peer for peer in owners if not self.was_repaired_since(partition, peer, since)]
        if self._states.owns(partition):
            for peer in missing:
                self.request_repair(partition, peer)
        return not missing

    @property
    def has_urgent_repairs(self) -> bool:
        """Whether any partition must be rebuilt, or needs a repair ahead of schedule."""
        fenced = any(self._states.fenced)
        return bool(
            fenced
            or self._replica.hints.pending_repairs()
            or any(self._requested_partitions.values())
        )

    def next_urgent_partitions(
        self, peer: NodeId, shared: Container[int], limit: int, now_s: float
    ) -> list[PartitionId]:
        """Return up to ``limit`` partitions to repair with a peer ahead of the schedule.

        Partitions that were attempted within the retry delay are skipped.
        """
        # A replica that a fenced partition was waiting for may have gone down.
        for partition in list(self._rebuild_results_by_partition):
            self._unfence_if_rebuilt(partition)
        missing = [
            partition
            for partition in self.fenced_partitions()
            if partition in shared
            and not self._rebuild_results_by_partition.get(partition, {}).get(peer, False)
        ] or self.in_repair_order(self.partitions_awaiting_repair(peer))
        # Retries are delayed, because an attempt can keep failing: the peer may be fenced or
        # unresponsive, or clients may be writing to the partition.
        attempted_s = self._last_attempt_at_s.setdefault(peer, {})
        ready = [
            partition
            for partition in missing
            if attempted_s.get(partition, -inf) + _RETRY_DELAY_S <= now_s
        ]
        batch = sorted(ready, key=lambda partition: attempted_s.get(partition, -inf))[:limit]
        attempted_s.update(dict.fromkeys(batch, now_s))
        return batch

    def clear_retry_delay(self, peer: NodeId, partitions: Sequence[int]) -> None:
        """Allow an immediate retry for partitions whose repair was cut short by the rate limit."""
        for partition in partitions:
            self._last_attempt_at_s[peer].pop(partition, None)

    def partitions_awaiting_repair(self, peer: NodeId) -> list[PartitionId]:
        """Return the sorted partitions that are waiting for a priority repair with a peer."""
        # A fenced partition must be rebuilt first (rule 2).
        is_fenced = self._states.is_fenced
        found = {*self._repairs_for_lost_hints(peer), *self._requested_partitions.get(peer, ())}
        return [PartitionId(partition) for partition in sorted(found) if not is_fenced(partition)]

    def _repairs_for_lost_hints(self, peer: NodeId) -> dict[int, PendingRepair]:
        """Return the repairs that a peer needs because hints for it were lost, by partition.

        Only partitions that both nodes still replicate are included.
        """
        return {
            repair.partition: repair
            for repair in self._replica.hints.pending_repairs()
            if repair.target_node == peer and self._both_nodes_own_partition(repair)
        }

    def start_attempt(self, peer: NodeId) -> RepairAttempt:
        """Assign the next sequence number to a repair session that is about to start."""
        self.latest_attempt_number += 1
        return RepairAttempt(peer, self.latest_attempt_number, self._repairs_for_lost_hints(peer))

    def finish_attempt(
        self, attempt: RepairAttempt, complete: Sequence[int], fenced_on_peer: Sequence[int] = ()
    ) -> None:
        """Record the result of a repair session.

        ``complete`` lists the partitions that were fully repaired. ``fenced_on_peer`` lists those
        that the peer could not supply, because it is not serving them.
        """
        peer = attempt.peer
        for partition in (*fenced_on_peer, *complete):
            if self._states.is_fenced(partition):
                if attempt.sequence_number > self._repair_sequence_at_last_fencing:
                    self._rebuild_results_by_partition.setdefault(partition, {})[peer] = (
                        partition in complete
                    )
                    self._unfence_if_rebuilt(partition)
            elif partition in complete:
                self._last_completed_attempt_number[partition, peer] = attempt.sequence_number
                self._requested_partitions.get(peer, {}).pop(partition, None)
                if partition in attempt.repairs_for_lost_hints:
                    self._replica.hints.complete_repair(attempt.repairs_for_lost_hints[partition])

    def fenced_partitions(self) -> list[PartitionId]:
        """Return this node's partitions that serve no reads until they have been rebuilt."""
        owned = self._rings.partitions_of(self._node)
        return [partition for partition in owned if self._states.is_fenced(partition)]

    def fence_all(self) -> None:
        """Stop serving all of this node's partitions until they have been rebuilt."""
        self.fence(self._rings.partitions_of(self._node))

    def fence(self, partitions: Iterable[PartitionId]) -> None:
        """Stop serving partitions until they have been rebuilt from other replicas.

        Repairs that started before this call don't count toward the rebuild.
        """
        for partition in partitions:
            self._states.set_fenced(partition, True)
            self._rebuild_results_by_partition.pop(partition, None)
        self._repair_sequence_at_last_fencing = self.latest_attempt_number

    def _unfence_if_rebuilt(self, partition: int) -> None:
        """Resume serving a partition if its rebuild from the other replicas is done."""
        # The partition may have moved to another node in the meantime.
        if not self._states.owns(partition):
            del self._rebuild_results_by_partition[partition]
            return
        sources = self._rebuild_results_by_partition[partition]
        owners = self._rings.owners(partition)
        others = [owner for owner in owners if owner != self._node and self._is_up(owner)]
        if self._are_enough_sources(partition, sources) and all(
            owner in sources for owner in others
        ):
            self._unfence(partition)
            if not self.fenced_partitions():
                self._log.info("node.rebuilt")

    def _are_enough_sources(self, partition: int, sources: Mapping[NodeId, bool]) -> bool:
        """Return whether the complete repairs in ``sources`` suffice for a rebuild (rule 5)."""
        counts = Counter(self._rings.region_of[peer] for peer, done in sources.items() if done)
        if self._region in counts or not self._node_state.region_states.state_counter_of(
            self._region
        ):
            return bool(counts)
        return any(
            2 * count
            > len(self._rings.by_region[region].replicas_serving_reads(PartitionId(partition)))
            for region, count in counts.items()
        )

    def unfence_all(self) -> Job:
        """Resume serving all partitions that are waiting for a rebuild, at an operator's request.

        An operator needs this when all replicas are waiting, so that none can be the source of a
        rebuild. Raises AdminRequestRefused if this node's region is declared gone.
        """
        if self._node_state.region_states.is_own_region_gone:
            raise AdminRequestRefused(
                f"region {self._node_state.region_states.own_region} is declared gone; "
                "run `stele region back` first"
            )
        fenced = self.fenced_partitions()
        job = self._jobs.begin("trust", len(fenced), lambda: None)
        for partition in fenced:
            self._unfence(partition)
        job.items_done = len(fenced)
        self._jobs.end(job)
        self._node_state.incarnations.mark_disk_verified()
        self._log.warning("node.trusted", partitions=len(fenced))
        return job

    def _unfence(self, partition: int) -> None:
        self._rebuild_results_by_partition.pop(partition, None)
        self._states.set_fenced(partition, False)
        # A probation waits for repairs with the other replicas, so a lone node needs none.
        if partition in self._states.probation and [*self._rings.nodes] == [self._node]:
            self._states.probation.end(partition)
