"""``PartitionTransfer`` copies the partitions that a node gains, and hands over those it loses.

A layout change moves partitions from their old replicas to new ones. This service works in three of
its phases: FILL, LEVEL and RETIRE (``kvnode.topology.layout``). In LEVEL and RETIRE, the work
starts only after all nodes have finished their requests from earlier phases. A *fenced* partition
serves no reads until it has been rebuilt from other replicas.

Rules for each phase
--------------------
1. FILL: a partition that the node gains is fenced as soon as the node learns of the change. It is
   rebuilt like any other fenced partition (``kvnode.services.repair.ledger``). With fewer than
   three old replicas, every take and election of the next phase needs this node's vote. The phase
   then also waits until the partition's probation has ended (``kvnode.replica.probation``).
2. LEVEL: the node repairs each gained partition against *every* old replica, because any of them
   may have writes that were acknowledged while the partition was fenced.
3. RETIRE: no node writes to the old replicas any more. The node repairs each partition that it
   gives up against every new replica, and only then removes the partition from its disk.

Rules for data that repair can't move
-------------------------------------
4. The node's quarantine holds *stale copies*: records of documents that may have been deleted and
   purged. The node sends these copies to the new replicas as hints. A node that leaves the region
   must also deliver its hints and its writes for other regions. A leaving node coordinates no
   writes by then, so these queues no longer grow. It also sends the stale copies that wait for an
   operator's decision, and the new replicas quarantine them in turn.
5. Repair can't hand over two kinds of partition. (a) The partition was fenced when the node gave it
   up. (b) The node no longer owns the partition, but has it on a disk that was restored from an old
   copy. The node sends the records of these partitions to a current replica as hints. The receiver
   checks each hint, and quarantines it if its document may have been purged.

Rules for restarts and upgrades
-------------------------------
6. Every step can be repeated after a restart. The layout is on disk, and steps that were already
   completed find nothing to do.
7. Records written by a newer release stay on this disk, because repair can't verify that another
   node has them.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from kvnode.replica.quarantine import QuarantinedCopy, QuarantineState
from kvnode.runtime.ports import SCAN_PAGE_BYTES
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.integrity import is_record_from_newer_release
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import RunOutcome, Sleeper
from kvnode.topology.ids import NodeId, PartitionId, partition_of
from kvnode.topology.layout import Layout, RebalancePhase

#: Records or stale copies handed over per call of ``run_once``.
_HANDOVER_RECORDS_PER_RUN: Final = 500
#: The lowest replication factor at which a majority can do without one replica.
_COPIES_WITH_SPARE_VOTE: Final = 3


class PartitionTransfer(ServiceBase):
    """Moves partitions to and from this node during a layout change.

    Args:
        count_removed_records: Called with a partition and the number of records removed from it.
        all_finished_earlier_requests: Returns whether every node has finished the requests that it
            started in earlier phases of the layout change.
    """

    name = "moving"
    interval_s = 0.25

    def __init__(
        self,
        context: ServiceContext,
        ledger: RepairLedger,
        count_removed_records: Callable[[int, int], None],
        *,
        all_finished_earlier_requests: Callable[[], bool],
    ) -> None:
        super().__init__(context)
        self._ledger = ledger
        self._on_records_removed = count_removed_records
        self._all_finished_earlier_requests = all_finished_earlier_requests
        #: The partitions that move in this phase, and the peers that each must be repaired against.
        self._repair_peers_by_partition: dict[PartitionId, tuple[NodeId, ...]] = {}
        #: The ledger's sequence number when all members had finished their requests from earlier
        #: phases. Only later repairs count.
        self._ignore_repairs_up_to_sequence: int | None = None
        self._handed_over_partitions: dict[PartitionId, None] = {}
        #: The partitions whose records become hints (rule 5), or None before they are searched for.
        self._unowned_partitions_with_records: list[PartitionId] | None = None
        #: Whether the quarantine may hold unresolved copies from partitions that this node has
        #: lost.
        self._may_have_stale_copies = True
        #: For each partition, the id up to which only records of a newer release remain (rule 7).
        self._last_skipped_id_by_partition: dict[PartitionId, bytes] = {}
        self._sleeper = Sleeper()
        self.layout_changed()

    @property
    def _layout(self) -> Layout:
        return self._rings.layouts[self._region]

    @property
    def peers_to_repair_with(self) -> list[NodeId]:
        """The peers to run repairs with in the current phase of a layout change."""
        return list(
            dict.fromkeys(
                peer for peers in self._repair_peers_by_partition.values() for peer in peers
            )
        )

    def layout_changed(self) -> None:
        """Reset the progress for a new layout phase, and list the partitions to move in it."""
        layout = self._layout
        (
            self._repair_peers_by_partition,
            self._handed_over_partitions,
            self._ignore_repairs_up_to_sequence,
        ) = {}, {}, None
        if layout.phase is RebalancePhase.LEVEL:
            self._repair_peers_by_partition = {
                partition: layout.old[partition]
                for partition in layout.partitions_gained_by(self._node)
            }
        elif layout.phase is RebalancePhase.RETIRE:
            self._repair_peers_by_partition = {
                partition: layout.new[partition]
                for partition in layout.partitions_lost_by(self._node)
            }
        (
            self._unowned_partitions_with_records,
            self._may_have_stale_copies,
            self._last_skipped_id_by_partition,
        ) = (
            None,
            True,
            {},
        )
        self._sleeper.wake()

    def transfer_progress(self) -> tuple[int, int]:
        """Return how many partitions this node has moved in this layout phase, and the total."""
        layout, is_fenced = self._layout, self._states.is_fenced
        gained = layout.partitions_gained_by(self._node)
        if layout.phase is RebalancePhase.FILL:
            return sum(not is_fenced(partition) for partition in gained), len(gained)
        if layout.phase is RebalancePhase.LEVEL:
            repaired = [
                partition
                for partition in gained
                if not is_fenced(partition) and not self._peers_left_to_repair_with(partition)
            ]
            return len(repaired), len(gained)
        return len(self._handed_over_partitions), len(self._repair_peers_by_partition)

    def is_done(self) -> bool:
        """Return whether this node has moved all its data for the current layout phase."""
        done, total = self.transfer_progress()
        is_last = self._layout.phase is RebalancePhase.RETIRE
        is_moved = done == total and not (is_last and self.describe_pending_handover())
        return is_moved and not self._lacks_needed_vote()

    def _lacks_needed_vote(self) -> bool:
        """Return whether a probation of this node would block the next phase's takes (rule 1)."""
        layout, probation = self._layout, self._states.probation
        return (
            layout.phase is RebalancePhase.FILL
            and layout.copies_in_effect < _COPIES_WITH_SPARE_VOTE
            and any(partition in probation for partition in layout.partitions_gained_by(self._node))
        )

    def has_handed_over_everything(self) -> bool:
        """Return whether this node has done its part, and no earlier request can add to it."""
        is_searched = self._unowned_partitions_with_records == []
        return is_searched and self._all_finished_earlier_requests() and self.is_done()

    def describe_pending_handover(self) -> list[str]:
        """List the hints, queued writes and quarantined copies that this node must hand over.

        Each item is a phrase for operators, such as "3 hints". The layout change waits until the
        list is empty.
        """
        outbox = self._replica.outbox
        waiting = {"stale copies": len(self._quarantined_copies_to_hand_over())}
        if self._node in self._layout.leaving:
            waiting |= {
                "hints": self._replica.hints.stored_count,
                "writes for other regions": sum(map(outbox.backlog_count, outbox.regions)),
                "repairs for other regions": sum(
                    len(outbox.pending_repairs(region)) for region in outbox.regions
                ),
            }
        return [f"{count} {label}" for label, count in waiting.items() if count]

    def _quarantined_copies_to_hand_over(self) -> list[QuarantinedCopy]:
        """Return a batch of quarantined records from partitions that this node no longer owns.

        Records that wait for an operator's decision are excluded, unless this node is leaving.
        """
        quarantine, partitions = self._replica.quarantine, self._rings.partitions
        is_leaving = self._node in self._layout.leaving
        states = [*QuarantineState] if is_leaving else [QuarantineState.AWAITING_CHECK]
        found: list[QuarantinedCopy] = []
        after, size_bytes = b"", 0
        while (
            any(quarantine.counts[state] for state in states)
            and len(found) < _HANDOVER_RECORDS_PER_RUN
            and size_bytes < SCAN_PAGE_BYTES
        ):
            copies = quarantine.copies(after, _HANDOVER_RECORDS_PER_RUN)
            if not copies:
                break
            after = copies[-1].document_id
            found += [
                copy
                for copy in copies
                if copy.state in states
                and not self._states.owns(partition_of(copy.document_id, partitions))
            ]
            size_bytes = sum(len(copy.encoded_record) for copy in found)
        return found

    def _peers_left_to_repair_with(self, partition: PartitionId) -> list[NodeId]:
        peers, since = (
            self._repair_peers_by_partition[partition],
            self._ignore_repairs_up_to_sequence,
        )
        if since is None:
            return list(peers)
        return [
            peer for peer in peers if not self._ledger.was_repaired_since(partition, peer, since)
        ]

    def _request_repairs(self) -> None:
        if self._ignore_repairs_up_to_sequence is None and self._all_finished_earlier_requests():
            self._ignore_repairs_up_to_sequence = self._ledger.latest_attempt_number
        if self._ignore_repairs_up_to_sequence is not None:
            for partition in self._repair_peers_by_partition:
                for peer in self._peers_left_to_repair_with(partition):
                    self._ledger.request_repair(partition, peer)

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        self._request_repairs()
        if self._unowned_partitions_with_records is None:
            self._unowned_partitions_with_records = self._find_unowned_partitions_with_records()
        if self._unowned_partitions_with_records:
            if (
                await self._hand_over_batch(self._unowned_partitions_with_records[-1])
                is RunOutcome.FINISHED
            ):
                self._unowned_partitions_with_records.pop()
            return RunOutcome.BUSY
        if self._may_have_stale_copies:
            copies = self._quarantined_copies_to_hand_over()
            self._may_have_stale_copies = bool(copies)
            for copy in copies:
                if self._store_as_hint(copy.document_id, copy.encoded_record):
                    self._replica.quarantine.remove(copy)
            await self._disk.wait_until_durable()
        if self._layout.is_stable and not self._may_have_stale_copies:
            return self._sleeper.sleep()
        if (
            self._layout.phase is not RebalancePhase.RETIRE
            or self._ignore_repairs_up_to_sequence is None
        ):
            return RunOutcome.IDLE
        for partition in self._repair_peers_by_partition:
            fenced = self._states.is_fenced(partition)
            if partition not in self._handed_over_partitions and (
                fenced or not self._peers_left_to_repair_with(partition)
            ):
                epoch = self._layout.epoch
                work = await self._hand_over_batch(partition, as_hints=fenced)
                if work is RunOutcome.FINISHED and epoch == self._layout.epoch:
                    self._handed_over_partitions[partition] = None
                    self._log.info("partition.handed_over", partition=partition)
                return RunOutcome.BUSY
        return RunOutcome.IDLE

    def _find_unowned_partitions_with_records(self) -> list[PartitionId]:
        replica = self._replica
        return [
            partition
            for partition in map(PartitionId, range(self._layout.partitions))
            if replica.states.is_fenced(partition)
            and not replica.states.owns(partition)
            and partition not in self._repair_peers_by_partition
            and replica.records.first_page_of_partition(partition, 1)
        ]

    async def _hand_over_batch(
        self, partition: PartitionId, *, as_hints: bool = True
    ) -> RunOutcome:
        """Remove a batch of records from a partition that this node no longer owns.

        With ``as_hints``, each record is first stored as a hint for a current replica. A record
        stays in place if its hint can't be stored. Returns FINISHED if the partition had no records
        left to process, and BUSY otherwise.
        """
        records, after = (
            self._replica.records,
            self._last_skipped_id_by_partition.get(partition, b""),
        )
        found = records.records_in_leaf_range(
            records.forest.leaf_range_of_partition(partition), after, _HANDOVER_RECORDS_PER_RUN
        )
        unsupported = [
            document_id
            for document_id, encoded in found
            if is_record_from_newer_release(document_id, encoded)
        ]
        rest = [pair for pair in found if pair[0] not in unsupported]
        removable = [
            document_id
            for document_id, encoded in rest
            if not as_hints or self._store_as_hint(document_id, encoded)
        ]
        if unsupported and not rest:
            self._last_skipped_id_by_partition[partition] = unsupported[-1]
            self._log.warning("record.unsupported", partition=partition, records=len(unsupported))
        records.remove_transferred_records(removable)
        self._on_records_removed(partition, len(removable))
        await self._disk.wait_until_durable()
        if found:
            return RunOutcome.BUSY
        self._last_skipped_id_by_partition.pop(partition, None)
        return RunOutcome.FINISHED
