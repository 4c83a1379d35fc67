"""``Transfer``: takes over the partitions that a change brings to a node, and gives others away.

Rules (for the phases see ``kvnode.topology.layout``)
---------------------------------------------
1. FILL: a partition that the node is to own is untrusted as soon as the node hears of that, and is
   rebuilt like any other (``kvnode.services.repair.ledger``).
2. LEVEL: once all members have settled, the node compares each of these partitions with *every* old
   owner, because each may have writes that were acknowledged while the partition was untrusted.
3. RETIRE: once all members have settled, nobody writes to the old owners any more. The node
   compares each partition that it no longer owns with every new owner, and only then removes it.
4. Stale copies in quarantine are given to the new owners, which decide about them. A node that
   leaves the region must also have handed on its hints and its writes for other regions. It
   coordinates no writes then, so no new ones are added.
5. What the node gives away but can't compare, because it was untrusted at that time or comes from
   an old copy of its disk, becomes hints for a present owner, as do the copies of rule 4. The node
   does not vouch for hints, so a record that may have been purged goes into quarantine there.
6. All of this can be begun again at any time, and steps that were done are found to be done.
7. A record of a later release stays on this disk, because no comparison shows who else has it.
"""

from collections.abc import Callable
from typing import Final

from kvnode.ports import PAGE_BYTES
from kvnode.replica.quarantine import HeldCopy, State
from kvnode.services.context import Component, ServiceContext
from kvnode.services.integrity import is_unsupported
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import Work
from kvnode.topology.ids import NodeId, PartitionId, partition_of
from kvnode.topology.layout import Layout, Phase

#: Records that one unit of work removes.
_UNIT_SIZE: Final = 500


class Transfer(Component):
    name = "moving"
    interval_s = 0.25

    def __init__(
        self,
        context: ServiceContext,
        ledger: RepairLedger,
        note_removed: Callable[[int, int], None],
        *,
        all_settled: Callable[[], bool],
    ) -> None:
        super().__init__(context)
        self._ledger = ledger
        self._note_removed = note_removed
        self._all_settled = all_settled
        #: The partitions of this phase, and the peers with which each must be compared.
        self._moved: dict[PartitionId, tuple[NodeId, ...]] = {}
        #: The number of the latest comparison when all had settled. Only later ones count.
        self._settled_at: int | None = None
        self._handed_over: dict[PartitionId, None] = {}
        #: Partitions whose records are given away by rule 5; None before they were looked for.
        self._leftovers: list[PartitionId] | None = None
        #: Whether the quarantine may hold undecided copies that other owners must decide about.
        self._copies_left = True
        #: By partition, the id up to which only records of rule 7 are left.
        self._skipped_up_to: dict[PartitionId, bytes] = {}
        self.layout_changed()

    @property
    def _layout(self) -> Layout:
        return self._rings.layouts[self._region]

    @property
    def peers(self) -> list[NodeId]:
        return list(dict.fromkeys(peer for peers in self._moved.values() for peer in peers))

    def layout_changed(self) -> None:
        layout = self._layout
        self._moved, self._handed_over, self._settled_at = {}, {}, None
        if layout.phase is Phase.LEVEL:
            self._moved = {one: layout.old[one] for one in layout.gained_by(self._node)}
        elif layout.phase is Phase.RETIRE:
            self._moved = {one: layout.new[one] for one in layout.lost_by(self._node)}
        self._leftovers, self._copies_left, self._skipped_up_to = None, True, {}

    def progress(self) -> tuple[int, int]:
        """How many of this node's partitions the phase has finished, and how many there are."""
        layout, fenced = self._layout, self._replica.fenced
        gained = layout.gained_by(self._node)
        if layout.phase is Phase.FILL:
            return sum(not fenced[one] for one in gained), len(gained)
        if layout.phase is Phase.LEVEL:
            compared = [
                one for one in gained if not fenced[one] and not self._unrepaired_peers(one)
            ]
            return len(compared), len(gained)
        return len(self._handed_over), len(self._moved)

    def is_done(self) -> bool:
        done, total = self.progress()
        is_last = self._layout.phase is Phase.RETIRE
        return done == total and not (is_last and self.pending_handover())

    def pending_handover(self) -> list[str]:
        """What this node must still hand on besides its records, in words; see rule 4."""
        outbox = self._replica.outbox
        waiting = {"late copies": len(self._foreign_stale_copies())}
        if self._node in self._layout.leaving:
            waiting |= {
                "hints": self._replica.hints.held,
                "writes for other regions": sum(map(outbox.waiting, outbox.regions)),
                "comparisons for other regions": sum(
                    len(outbox.pending_repairs(region)) for region in outbox.regions
                ),
            }
        return [f"{count} {what}" for what, count in waiting.items() if count]

    def _foreign_stale_copies(self) -> list[HeldCopy]:
        """Some undecided copies in quarantine that other owners must decide about."""
        quarantine, partitions = self._replica.quarantine, self._rings.partitions
        found: list[HeldCopy] = []
        after, size_bytes = b"", 0
        while (
            quarantine.counts[State.ASKED] and len(found) < _UNIT_SIZE and size_bytes < PAGE_BYTES
        ):
            copies = quarantine.copies(after, _UNIT_SIZE)
            if not copies:
                break
            after = copies[-1].document_id
            found += [
                one
                for one in copies
                if one.state is State.ASKED
                and not self._replica.owns(partition_of(one.document_id, partitions))
            ]
            size_bytes = sum(len(one.encoded) for one in found)
        return found

    def _unrepaired_peers(self, partition: PartitionId) -> list[NodeId]:
        peers, since = self._moved[partition], self._settled_at
        if since is None:
            return list(peers)
        return [peer for peer in peers if not self._ledger.is_complete(partition, peer, since)]

    def _request_repairs(self) -> None:
        if self._settled_at is None and self._all_settled():
            self._settled_at = self._ledger.sequence
        if self._settled_at is not None:
            for partition in self._moved:
                for peer in self._unrepaired_peers(partition):
                    self._ledger.request(partition, peer)

    async def run_once(self) -> Work:
        self._request_repairs()
        if self._leftovers is None:
            self._leftovers = self._find_leftovers()
        if self._leftovers:
            if await self._hand_over_batch(self._leftovers[-1]) is Work.FINISHED:
                self._leftovers.pop()
            return Work.BUSY
        if self._copies_left:
            copies = self._foreign_stale_copies()
            self._copies_left = bool(copies)
            for copy in copies:
                if self._store_as_hint(copy.document_id, copy.encoded):
                    self._replica.quarantine.release(copy)
            await self._replica.durable()
        if self._layout.phase is not Phase.RETIRE or self._settled_at is None:
            return Work.IDLE
        for partition in self._moved:
            fenced = self._replica.fenced[partition]
            if partition not in self._handed_over and (
                fenced or not self._unrepaired_peers(partition)
            ):
                epoch = self._layout.epoch
                work = await self._hand_over_batch(partition, entrusted=fenced)
                if work is Work.FINISHED and epoch == self._layout.epoch:
                    self._handed_over[partition] = None
                    self._log.info("partition.handed_over", partition=partition)
                return Work.BUSY
        return Work.IDLE

    def _find_leftovers(self) -> list[PartitionId]:
        replica = self._replica
        return [
            partition
            for partition in map(PartitionId, range(self._layout.partitions))
            if replica.fenced[partition]
            and not replica.owns(partition)
            and partition not in self._moved
            and replica.records.first_page_of(partition, 1)
        ]

    async def _hand_over_batch(self, partition: PartitionId, *, entrusted: bool = True) -> Work:
        """Remove some records, if entrusted only once an owner has them. OVER: none was left."""
        records, after = self._replica.records, self._skipped_up_to.get(partition, b"")
        found = records.in_span(records.forest.span_of(partition), after, _UNIT_SIZE)
        later = [one for one, encoded in found if is_unsupported(one, encoded)]
        rest = [pair for pair in found if pair[0] not in later]
        gone = [one for one, encoded in rest if not entrusted or self._store_as_hint(one, encoded)]
        if later and not rest:
            self._skipped_up_to[partition] = later[-1]
            self._log.warning("record.unsupported", partition=partition, records=len(later))
        records.forget(gone)
        self._note_removed(partition, len(gone))
        await self._replica.durable()
        if found:
            return Work.BUSY
        self._skipped_up_to.pop(partition, None)
        return Work.FINISHED
