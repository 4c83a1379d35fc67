"""``DiskErasureService`` erases what the engine does not erase by itself, within a deadline.

The key of a dropped row is destroyed within a second (``kvnode.storage.sealing``). What remains is
*marked* (``kvnode.replica.erasure_marks``): old Merkle digests, and the key ranges of dropped rows
that no key protected. A *pass* drops the digests that ``old_digests`` has not dropped yet, waits
for the keys, and then rewrites the files of any marked ranges. After a pass, nothing that was
dropped before it can be read from the disk.

Rules
-----
1. A regular pass starts when the oldest mark is half as old as the erasure deadline. Waiting lets
   one rewrite cover many removals, and still leaves half of the time for the rewrite.
2. Regular passes are a minimum time apart. If the node learns of a delete late, the content is due
   for erasure immediately, and a series of such deletes would cause continuous rewrites.
3. A *step* rewrites neighbouring ranges together, because each step has a fixed cost. Its size is
   limited, because a shutdown must wait for it.
4. A failed step keeps its marks, and is retried.
"""

import asyncio
from math import inf
from typing import Final

from kvnode.replica.erasure_marks import OLD_DIGESTS
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.service import RunOutcome
from kvnode.storage.commit import DiskErasureFailed
from kvnode.topology.settings import ClusterSettings, LifecycleSettings

#: The longest time between two checks for content to erase, as a fraction of the erasure deadline.
#: It is also the minimum time between two rewrite passes.
CHECK_INTERVAL_FRACTION_OF_DEADLINE: Final = 1 / 16


def erasure_check_interval_s(settings: LifecycleSettings) -> float:
    """Return the polling interval of the services that must meet the erasure deadline."""
    return min(
        settings.sweep_interval_s, CHECK_INTERVAL_FRACTION_OF_DEADLINE * settings.erasure_deadline_s
    )


class DeadlineService(ServiceBase):
    """Base class of the services whose schedule follows from the erasure deadline."""

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self._scheduled_for = context.settings.lifecycle
        self._reschedule()
        context.config.watch(self._reschedule_if_changed)

    @property
    def _erasure_deadline_s(self) -> float:
        return self._settings.lifecycle.erasure_deadline_s

    def _reschedule_if_changed(self, settings: ClusterSettings) -> None:
        if settings.lifecycle != self._scheduled_for:
            self._scheduled_for = settings.lifecycle
            self._reschedule()

    def _reschedule(self) -> None:
        """Discard all plans that depend on the deadline or on the recovery window."""
        self.interval_s = erasure_check_interval_s(self._settings.lifecycle)
        self._next_round_at_s = -inf


class DiskErasureService(DeadlineService):
    """Runs the regular passes, and the steps of any other."""

    name = "erasure"

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self._eraser = context.eraser
        self._erasure_marks = context.replica.erasure_marks
        self._step_lock = asyncio.Lock()
        self.started_pass_count = self.finished_pass_count = 0
        #: The slots that the current pass has yet to rewrite; None until its keys are destroyed.
        self._slots: list[bytes] | None = None
        self._slot_count = 0
        self._rewritten_table_bytes = 0
        #: The number of the last regular pass, and its start.
        self._regular_pass = 0
        self._regular_pass_started_at_s = -inf
        self._rewritten_bytes_at_pass_start = 0

    @property
    def rewritten_bytes(self) -> int:
        """The bytes of tables and key files that were written to erase content."""
        return self._rewritten_table_bytes + self._replica.sealing.key_destruction_bytes

    @property
    def fraction_of_pass_done(self) -> float:
        return 1 - len(self._slots) / self._slot_count if self._slots else 0.0

    @property
    def oldest_unerased_age_s(self) -> float:
        """How long the oldest removed content has been waiting to be erased from the files.

        The value is 0 if nothing is waiting.
        """
        oldest_ms = self._erasure_marks.oldest_unerased_deletion_ms()
        # The absolute value makes a future-dated mark age too, after the clock has jumped back.
        return 0.0 if oldest_ms is None else abs(self._clock.now_ms() - oldest_ms) / 1000

    async def run_once(self) -> RunOutcome:
        now_s, deadline_s = self._clock.monotonic_s(), self._erasure_deadline_s
        if self.finished_pass_count >= self._regular_pass:
            since_last_s = now_s - self._regular_pass_started_at_s
            is_too_soon = since_last_s < CHECK_INTERVAL_FRACTION_OF_DEADLINE * deadline_s
            if is_too_soon or self.oldest_unerased_age_s < deadline_s / 2:
                return RunOutcome.IDLE
            self._regular_pass = self.finished_pass_count + 1
            self._regular_pass_started_at_s = now_s
            self._rewritten_bytes_at_pass_start = self.rewritten_bytes
        try:
            await self.advance_to(self._regular_pass)
        except DiskErasureFailed as error:
            self._log.warning("erasure.postponed", reason=str(error))
            return RunOutcome.IDLE
        if self.finished_pass_count < self._regular_pass:
            return RunOutcome.BUSY
        took_s = round(self._clock.monotonic_s() - self._regular_pass_started_at_s, 3)
        size_bytes = self.rewritten_bytes - self._rewritten_bytes_at_pass_start
        self._log.info("erasure.completed", rewritten_bytes=size_bytes, duration_s=took_s)
        return RunOutcome.IDLE

    async def advance_to(self, pass_number: int) -> None:
        """Take the next step, unless that pass has finished. Raises DiskErasureFailed."""
        async with self._step_lock:
            if self.finished_pass_count >= pass_number:
                return
            self.started_pass_count = self.finished_pass_count + 1
            if self._slots is None:
                await self._eraser.erase_old_digests_and_keys()
                self._slots = self._erasure_marks.ranges_to_rewrite()
                self._slot_count = len(self._slots)
            else:
                count, size_bytes = await self._eraser.rewrite_first_slots(self._slots)
                del self._slots[:count]
                self._rewritten_table_bytes += size_bytes
            if not self._slots:
                # Only this mark is backdated, so it must outlast the others.
                self._erasure_marks.finish_clearing([OLD_DIGESTS])
                self._slots, self.finished_pass_count = None, self.started_pass_count
