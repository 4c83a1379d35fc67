"""``UrgentRewriter`` rewrites marked files at once, for an erasure that an operator waits for.

The regular pass (``kvnode.services.removal.disk_erasure``) clears the same marks, so either may
finish the work. An erasure therefore keeps no list of its steps. It keeps a *ticket* from
``kvnode.replica.erasure_marks``, and is complete when no mark from before the ticket is left.
"""

import asyncio
from collections.abc import Collection
from typing import Final

from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.removal.disk_erasure import DiskErasureService
from kvnode.services.service import RunOutcome, Sleeper
from kvnode.storage.commit import DiskErasureFailed

#: The delay before a rewrite, so that requests which arrive together share it.
_BATCHING_INTERVAL_S: Final = 0.1
_RETRY_INTERVAL_S: Final = 1.0


class PendingRewrite:
    """The files that must be rewritten before content that was dropped until now has left the disk.

    Args:
        slots: The key ranges that may have had the content, or None for all.
    """

    def __init__(self, rewriter: "UrgentRewriter", slots: Collection[bytes] | None = None) -> None:
        self._marks, self._erasure = rewriter.marks, rewriter.erasure
        self.ticket = self._marks.new_ticket()
        self._slots = slots
        self._bytes_at_start = self._erasure.rewritten_bytes
        self._slot_count_at_start: int | None = None

    def remaining_slots(self) -> list[bytes]:
        remaining = self._marks.slots_marked_before(self.ticket, self._slots)
        if self._slot_count_at_start is None:
            self._slot_count_at_start = len(remaining)
        return remaining

    @property
    def is_done(self) -> bool:
        if self._slots is None:
            return not self._marks.is_any_marked_before(self.ticket)
        return not self.remaining_slots()

    def fraction_done(self) -> float:
        remaining = len(self.remaining_slots())
        return 1 - remaining / (self._slot_count_at_start or 1)

    @property
    def rewritten_bytes(self) -> int:
        """The bytes that the node has rewritten since the ticket, for any reason."""
        return self._erasure.rewritten_bytes - self._bytes_at_start


class UrgentRewriter(ServiceBase):
    """Rewrites the requested key ranges step by step, without the pauses of a regular pass."""

    name = "rewrite"

    def __init__(self, context: ServiceContext, erasure: DiskErasureService) -> None:
        super().__init__(context)
        self.interval_s = _BATCHING_INTERVAL_S
        self.marks = context.replica.erasure_marks
        self.erasure = erasure
        #: The ticket for which each slot must be rewritten.
        self._tickets_by_slot: dict[bytes, int] = {}
        self._sleeper = Sleeper()
        #: Why the last step failed, or empty if it did not. A failed step is retried.
        self.failure = ""

    def start(self, slots: Collection[bytes] | None) -> PendingRewrite:
        """Start rewriting those of ``slots`` that are marked now, or all marked slots for None."""
        rewrite = PendingRewrite(self, slots)
        self._tickets_by_slot |= dict.fromkeys(rewrite.remaining_slots(), rewrite.ticket)
        self.failure = ""
        self._sleeper.wake()
        return rewrite

    async def wait_until_erased(self) -> None:
        """Rewrite all marked files, and return once that is done. Raises DiskErasureFailed."""
        rewrite = PendingRewrite(self)
        while slots := rewrite.remaining_slots():
            await self.erasure.rewrite_first_slots(sorted(slots))

    async def run_once(self) -> "RunOutcome | asyncio.Future[None]":
        self.interval_s = _BATCHING_INTERVAL_S
        self._tickets_by_slot = {
            slot: ticket
            for slot, ticket in self._tickets_by_slot.items()
            if self.marks.is_marked_before(slot, ticket)
        }
        if not self._tickets_by_slot:
            self.failure = ""
            return self._sleeper.sleep()
        try:
            await self.erasure.rewrite_first_slots(sorted(self._tickets_by_slot))
        except DiskErasureFailed as error:
            self.failure, self.interval_s = str(error), _RETRY_INTERVAL_S
            return RunOutcome.IDLE
        self.failure = ""
        return RunOutcome.BUSY
