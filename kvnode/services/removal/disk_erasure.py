"""``DiskErasureService`` removes deleted content from the database files, within a deadline.

LevelDB keeps the bytes of a removed value until it rewrites the file. The keys are divided into
ranges called *slots*. When the replica removes content, it *marks* the slot with the time of the
removal (``kvnode.replica.erasure_marks``). A *pass* rewrites the files of all marked slots. It
consists of one or more *steps*, each of which is one call to the storage engine.

Rules
-----
1. A pass starts when the oldest mark is about half as old as the erasure deadline. Waiting lets one
   rewrite cover many removals, and still leaves half of the time for the rewrite. All replicas
   remove the same content at the same moment, so their passes are staggered.
2. Passes are a minimum time apart. If the node learns of a delete late, the content is due for
   erasure immediately. Without the minimum, a series of such deletes would cause continuous
   rewrites.
3. A step rewrites adjacent slots together, because each step has a fixed cost: it flushes the write
   buffer and rewrites LevelDB's upper levels. The size of a step is limited, because a shutdown
   must wait for the step to finish.
4. A pass pauses between steps to stay within the byte rate of anti-entropy repair. The pauses are
   shortened if needed, so that the pass finishes within three quarters of the deadline. The native
   core also paces the writes within a step.
5. A failed step keeps its marks, and is retried.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Final

from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.service import RunOutcome
from kvnode.storage.commit import DiskErasureFailed
from kvnode.topology.settings import ClusterSettings, LifecycleSettings

#: A key range, from the start key up to the stop key.
KeyRange = tuple[bytes, bytes]

#: The size limit for the key ranges that one call to the storage engine rewrites together.
BYTES_PER_FILE_REWRITE_MAX: Final = 256 * 1024 * 1024
#: Rewriting a gap of this size between two slots is cheaper than another step.
GAP_BETWEEN_RANGES_BYTES_MAX: Final = 32 * 1024 * 1024
#: A rewrite pass starts before this fraction of the erasure deadline has elapsed.
_REWRITE_START_FRACTION_OF_DEADLINE: Final = 1 / 2
#: A rewrite pass should finish before this fraction of the erasure deadline has elapsed.
_REWRITE_END_FRACTION_OF_DEADLINE: Final = 3 / 4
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


def count_ranges_to_rewrite_together(
    ranges: Sequence[KeyRange], size_bytes: Callable[[bytes, bytes], int]
) -> int:
    """Return how many key ranges from the start of ``ranges`` to erase in one file rewrite.

    Nearby ranges are combined because each rewrite has a fixed cost. ``ranges`` must be sorted.
    Ranges are added while the gaps between them are small and their total size is within
    BYTES_PER_FILE_REWRITE_MAX. The result is at least 1.
    """
    first = ranges[0][0]
    limit = bisect_right(
        ranges,
        BYTES_PER_FILE_REWRITE_MAX,
        lo=1,
        key=lambda key_range: size_bytes(first, key_range[1]),
    )

    def extend_over_small_gaps(length: int) -> int:
        stop = ranges[length - 1][1]
        return bisect_right(
            ranges,
            GAP_BETWEEN_RANGES_BYTES_MAX,
            length,
            limit,
            key=lambda r: size_bytes(stop, r[0]),
        )

    length = 1
    while (further := extend_over_small_gaps(length)) > length:
        length = further
    return length


class DiskErasureService(DeadlineService):
    """Schedules and throttles the rewriting of database files that still hold deleted content."""

    name = "erasure"

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self._eraser = context.eraser
        self._erasure_marks = context.replica.erasure_marks
        #: Held during a step, from claiming its slots until their marks are cleared.
        self._rewrite_lock = asyncio.Lock()
        #: The ranges that the current pass has yet to rewrite.
        self._ranges_to_rewrite: list[KeyRange] = []
        self._pass_started_at_s = -inf
        self._rewritten_bytes_at_pass_start = 0
        self.rewritten_bytes = 0

    @property
    def oldest_unerased_age_s(self) -> float:
        """How long the oldest removed content has been waiting to be erased from the files.

        The value is 0 if nothing is waiting.
        """
        oldest_ms = self._erasure_marks.oldest_unerased_deletion_ms()
        # The absolute value makes a future-dated mark age too, after the clock has jumped back.
        return 0.0 if oldest_ms is None else abs(self._clock.now_ms() - oldest_ms) / 1000

    async def run_once(self) -> RunOutcome:
        self.interval_s = erasure_check_interval_s(self._settings.lifecycle)
        now_s = self._clock.monotonic_s()
        if not self._ranges_to_rewrite:
            if not self._is_erasure_pass_due(now_s):
                return RunOutcome.IDLE
            self._ranges_to_rewrite = self._key_ranges_from_start_keys(
                self._erasure_marks.ranges_to_rewrite()
            )
            self._pass_started_at_s, self._rewritten_bytes_at_pass_start = (
                now_s,
                self.rewritten_bytes,
            )
        before = len(self._ranges_to_rewrite)
        try:
            size_bytes = await self._erase_next_key_ranges(self._ranges_to_rewrite)
        except DiskErasureFailed as error:
            self._log.warning("erasure.postponed", reason=str(error))
            return RunOutcome.IDLE
        if not self._ranges_to_rewrite:
            took_s = round(self._clock.monotonic_s() - self._pass_started_at_s, 3)
            size_bytes = self.rewritten_bytes - self._rewritten_bytes_at_pass_start
            self._log.info("erasure.completed", rewritten_bytes=size_bytes, duration_s=took_s)
            return RunOutcome.IDLE
        paced_s = size_bytes / self._settings.antientropy.rate_bytes_per_s
        left_s = (
            _REWRITE_END_FRACTION_OF_DEADLINE * self._erasure_deadline_s
            - self.oldest_unerased_age_s
        )
        allowed_s = left_s * (before - len(self._ranges_to_rewrite)) / before
        self.interval_s = min(paced_s, allowed_s) - (self._clock.monotonic_s() - now_s)
        return RunOutcome.IDLE if self.interval_s > 0 else RunOutcome.BUSY

    async def rewrite_first_slots(self, slots: Sequence[bytes]) -> None:
        """Rewrite the files of one step's worth of the sorted ``slots``, outside of any pass.

        Raises DiskErasureFailed.
        """
        await self._erase_next_key_ranges(self._key_ranges_from_start_keys(slots))

    def _is_erasure_pass_due(self, now_s: float) -> bool:
        if (
            now_s - self._pass_started_at_s
            < CHECK_INTERVAL_FRACTION_OF_DEADLINE * self._erasure_deadline_s
        ):
            return False
        nodes = self._rings.nodes_of(self._region)
        turn = nodes.index(self._node) if self._node in nodes else 0
        share = _REWRITE_START_FRACTION_OF_DEADLINE - CHECK_INTERVAL_FRACTION_OF_DEADLINE * (
            turn % self._settings.replication.copies % 3
        )
        return self.oldest_unerased_age_s >= share * self._erasure_deadline_s

    def _key_ranges_from_start_keys(self, slots: Sequence[bytes]) -> list[KeyRange]:
        return [(slot, self._erasure_marks.range_end_key(slot)) for slot in slots]

    async def _erase_next_key_ranges(self, ranges: list[KeyRange]) -> int:
        """Erase deleted content from the next few key ranges, by rewriting their database files.

        ``ranges`` is the caller's list of key ranges that still need erasing. The finished ranges
        are removed from its front, so the next call continues with the rest. Returns the number of
        bytes written.
        """
        async with self._rewrite_lock:
            length = await self._eraser.plan_with_sizes(
                partial(count_ranges_to_rewrite_together, ranges)
            )
            slots = [start for start, _ in ranges[:length]]
            size_bytes = await self._eraser.rewrite_files_to_erase_content(
                slots, ranges[length - 1][1]
            )
        del ranges[:length]
        self.rewritten_bytes += size_bytes
        return size_bytes
