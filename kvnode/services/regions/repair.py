"""Repairs other regions when writes could not be shipped."""

from collections.abc import Sequence
from typing import Final

from kvnode.replica.outbox import PendingRegionRepair
from kvnode.rpc.connection import Lost, Outcome
from kvnode.rpc.operations import Fields, Op
from kvnode.services.context import ServiceContext
from kvnode.services.delivery import deliver
from kvnode.services.integrity import is_unsupported
from kvnode.services.regions.shipping import OutboxReader
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import Work
from kvnode.topology.ids import DocumentId, NodeId, partition_of

#: How many intervals of shipping pass until owners are asked again.
_POLL_INTERVALS: Final = 5
#: Partitions that one request asks about.
_REQUEST_PARTITIONS_MAX: Final = 512
#: Bytes of the outbox that are dropped at once.
_SHED_BYTES: Final = 64 * 1024


class RegionRepair(OutboxReader):
    name = "settling"

    def __init__(self, context: ServiceContext, ledger: RepairLedger) -> None:
        super().__init__(context)
        self.interval_s = _POLL_INTERVALS * context.settings.regions.ship_interval_s
        self._outbox = context.replica.outbox
        self._ledger = ledger
        #: By owed comparison and owner, the owner's incarnation and its number of comparisons when
        #: it was first asked (``kvnode.services.repair.ledger``).
        self._baselines: dict[tuple[int, NodeId], tuple[bytes, int]] = {}

    async def run_once(self) -> Work:
        self._outbox.trim()
        if self._outbox.overflowing and await self._shed_oldest():
            return Work.BUSY
        if any(map(self._outbox.pending_repairs, self._outbox.regions)):
            # A comparison counts only for writes that were durable when it began.
            await self._replica.durable()
        for region in self._outbox.regions:
            debts = self._outbox.pending_repairs(region)
            for first in range(0, len(debts), _REQUEST_PARTITIONS_MAX):
                await self._poll_repairs(region, debts[first : first + _REQUEST_PARTITIONS_MAX])
        # A debt also gets another number when more is owed.
        owed = {
            debt.number
            for region in self._outbox.regions
            for debt in self._outbox.pending_repairs(region)
        }
        self._baselines = {one: since for one, since in self._baselines.items() if one[0] in owed}
        return Work.IDLE

    async def _shed_oldest(self) -> bool:
        """Drop the oldest entries. Returns whether there were any to drop."""
        entries = self._outbox.oldest(_SHED_BYTES)
        # What only the outbox has must first arrive at an owner.
        sole = []
        for one in entries:
            if one.record is not None and is_unsupported(one.document_id, one.record):
                self._keep_unsupported(one.document_id, one.record)
            elif one.record is not None:
                sole.append((one, one.record))
        rows = [(self._owner_of(one.document_id), one.document_id, record) for one, record in sole]
        outcomes = await deliver(self._merges, rows, self._deadline_s())
        for (entry, _), held in zip(sole, outcomes, strict=True):
            if isinstance(held, Lost):
                del entries[entries.index(entry) :]
                break
        if not entries:
            return False
        self._outbox.drop(entries)
        await self._replica.durable()
        self._log.warning("outbox.overflowed", dropped=len(entries))
        return True

    def _owner_of(self, document_id: DocumentId) -> NodeId:
        partition = partition_of(document_id, self._rings.partitions)
        owners = self._rings.owners_in(self._region, partition)
        return next((one for one in owners if self._transport.connected(one)), owners[0])

    async def _poll_repairs(self, region: str, debts: Sequence[PendingRegionRepair]) -> None:
        unpaid: dict[int, None] = {}
        asked: dict[NodeId, list[PendingRegionRepair]] = {}
        for debt in debts:
            for owner in self._rings.owners_in(self._region, debt.partition):
                asked.setdefault(owner, []).append(debt)
        sent = {
            owner: self._asker.send(
                owner, Op.COMPARED_SINCE, [region, self._request_rows(owner, of)]
            )
            for owner, of in asked.items()
            if owner != self._node
        }
        for owner, of in asked.items():
            if owner in sent:
                answer = await sent[owner]
            else:
                answer = [b"", *self._ledger.repair_status(region, self._request_rows(owner, of))]
            self._apply_response(owner, of, answer, unpaid)
        for debt in debts:
            if debt.number not in unpaid:
                self._outbox.complete_repair(debt)

    def _request_rows(self, owner: NodeId, debts: Sequence[PendingRegionRepair]) -> Fields:
        """What one owner is asked: each partition, and the number that it has told before."""
        told = self._baselines
        return [[debt.partition, told.get((debt.number, owner), (b"", None))[1]] for debt in debts]

    def _apply_response(
        self,
        owner: NodeId,
        debts: Sequence[PendingRegionRepair],
        answer: Outcome,
        unpaid: dict[int, None],
    ) -> None:
        """Note what an owner has yet to compare. After a restart of the owner this begins anew."""
        if isinstance(answer, Lost) or len(answer[2]) != len(debts):
            unpaid.update((debt.number, None) for debt in debts)
            return
        process, count, done = answer
        for debt, one_done in zip(debts, done, strict=True):
            known = self._baselines.get((debt.number, owner))
            if known is None or known[0] != process:
                self._baselines[debt.number, owner] = (process, count)
            if known is None or known[0] != process or not one_done:
                unpaid[debt.number] = None
