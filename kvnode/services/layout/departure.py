"""``Departure`` erases a leaving node's files before the layout change ends.

Once a node has left, no erasure reaches it, and the operator soon stops it.

Rules
-----
1. The erasure is part of the node's work in the last phase of the change, so every tool that waits
   for the change also waits for the erasure. It starts when the node has handed over its data.
2. The node reports what it could not erase (``kvnode.services.membership.former_disks``). It never
   removes a database that is set aside, or a record that it could not hand over, because either
   may be a document's only copy.
3. A failing disk is a common reason to remove a node, so the node gives up if the rewriting keeps
   failing.
"""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from typing import Final

from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.service import RunOutcome, Sleeper
from kvnode.storage.commit import DiskErasureFailed
from kvnode.storage.places import is_old_database
from kvnode.topology.layout import RebalancePhase
from kvnode.views.formatting import format_count, format_list

#: How long the rewriting may keep failing before the node leaves without it.
GIVE_UP_AFTER_S: Final = 30.0


class Departure(ServiceBase):
    """Erases this node's files in the last phase of a layout change that removes the node.

    Args:
        has_handed_over: Returns whether the node has given its data to the nodes that stay.
        wait_until_erased: Rewrites the files that have dropped content. Raises DiskErasureFailed.
        report: Called with the layout's epoch, and a description of the content that remains.
    """

    name = "departure"
    interval_s = 0.25

    def __init__(
        self,
        context: ServiceContext,
        *,
        has_handed_over: Callable[[], bool],
        wait_until_erased: Callable[[], Awaitable[None]],
        report: Callable[[int, str], None],
    ) -> None:
        super().__init__(context)
        self._has_handed_over = has_handed_over
        self._wait_until_erased = wait_until_erased
        self._report = report
        self._finished_epoch = 0
        self._give_up_at_s = inf
        self._sleeper = Sleeper()

    @property
    def is_pending(self) -> bool:
        """Whether the current phase of a layout change must wait for this node's erasure."""
        layout = self._rings.layouts[self._region]
        return (
            self._node in layout.leaving
            and layout.phase is RebalancePhase.RETIRE
            and layout.epoch != self._finished_epoch
            and layout.is_last_rebalance_step
        )

    def layout_changed(self) -> None:
        self._give_up_at_s = inf
        self._sleeper.wake()

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        if not self.is_pending:
            return self._sleeper.sleep()
        epoch = self._rings.layouts[self._region].epoch
        if not self._has_handed_over() or self._drop_leftover_rows():
            await self._disk.wait_until_durable()
            return RunOutcome.IDLE
        await self._disk.wait_until_durable()
        if self._context.eraser.has_unerased_content():
            try:
                await self._wait_until_erased()
            except DiskErasureFailed as error:
                self._log.warning("erasure.postponed", reason=str(error))
                now_s = self._clock.monotonic_s()
                self._give_up_at_s = min(self._give_up_at_s, now_s + GIVE_UP_AFTER_S)
                if now_s >= self._give_up_at_s:
                    await self._finish(epoch, f"they could not be rewritten ({error})")
            # The next run checks that nothing has arrived meanwhile.
            return RunOutcome.IDLE
        await self._finish(epoch, self._describe_remains())
        return RunOutcome.IDLE

    def _drop_leftover_rows(self) -> bool:
        """Drop some of the rows that no other node needs. Returns whether any were left."""
        replica = self._replica
        has_outbox_entries = bool(replica.outbox.oldest_entries(1))
        replica.outbox.delete_acknowledged_entries()
        return (
            has_outbox_entries
            # ``VoteSettler`` drops the votes of partitions that the node does not own.
            or bool(replica.votes.open)
            or replica.format5_votes.drop_for_unowned_partitions(
                self._rings.partitions, replica.states.owns
            )
            or replica.conflicts.erase_fingerprints(lambda _: True) > 0
        )

    def _describe_remains(self) -> str:
        """Describe the content that is still on this node's disk, or return ""."""
        remains = []
        if count := self._replica.records.count:
            remains.append(f"it could not hand over {format_count(count, 'record')}")
        try:
            if places := self._context.eraser.old_database_directories():
                kind = "an old database" if all(map(is_old_database, places)) else "unknown data"
                remains.append(f"{kind} is in {format_list(places)}")
        except OSError as error:
            remains.append(str(error))
        return ", and ".join(remains)

    async def _finish(self, epoch: int, remains: str) -> None:
        self._report(epoch, remains)
        await self._disk.wait_until_durable()
        self._finished_epoch = epoch
