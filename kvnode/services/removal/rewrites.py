"""``UrgentRewriter`` runs erasure passes on request, for the erasures that someone waits for.

An erasure keeps no list of its steps. It is complete when a pass that started after it has finished
(``kvnode.services.removal.disk_erasure``), whoever ran that pass.
"""

import asyncio
from typing import Final

from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.removal.disk_erasure import DiskErasureService
from kvnode.services.service import RunOutcome, Sleeper
from kvnode.storage.commit import DiskErasureFailed

#: The delay before a pass, so that requests which arrive together share it.
_BATCHING_INTERVAL_S: Final = 0.1
#: The same for erasures that are not urgent, and the delay after a failure.
_LONG_INTERVAL_S: Final = 1.0


class PendingRewrite:
    """Tells when the content that was dropped until now has become unreadable on the disk."""

    def __init__(self, erasure: DiskErasureService) -> None:
        self._erasure = erasure
        self.pass_number = erasure.started_pass_count + 1
        self._bytes_at_start = erasure.rewritten_bytes

    @property
    def is_done(self) -> bool:
        return self._erasure.finished_pass_count >= self.pass_number

    def fraction_done(self) -> float:
        if self.is_done:
            return 1.0
        has_started = self._erasure.started_pass_count == self.pass_number
        return self._erasure.fraction_of_pass_done if has_started else 0.0

    @property
    def rewritten_bytes(self) -> int:
        """The bytes that the node has rewritten since this erasure started, for any reason."""
        return self._erasure.rewritten_bytes - self._bytes_at_start


class UrgentRewriter(ServiceBase):
    """Runs passes until every requested one has finished."""

    name = "rewrite"

    def __init__(self, context: ServiceContext, erasure: DiskErasureService) -> None:
        super().__init__(context)
        self.interval_s = _BATCHING_INTERVAL_S
        self._erasure = erasure
        #: The number of the last pass that an urgent erasure waits for, and that any waits for.
        self._urgent_pass = self._wanted_pass = 0
        self._next_unurgent_pass_s = 0.0
        self._sleeper = Sleeper()
        #: Why the last step failed, or empty if it did not. A failed step is retried.
        self.failure = ""

    def start(self, *, is_urgent: bool = True) -> PendingRewrite:
        """Request a pass. Unless it is urgent, tables are left to the regular pass."""
        rewrite = PendingRewrite(self._erasure)
        self._wanted_pass = rewrite.pass_number
        if is_urgent:
            self._urgent_pass, self.failure = rewrite.pass_number, ""
        self._sleeper.wake()
        return rewrite

    async def wait_until_erased(self) -> None:
        """Run a complete pass. Raises DiskErasureFailed."""
        rewrite = PendingRewrite(self._erasure)
        while not rewrite.is_done:
            await self._erasure.advance_to(rewrite.pass_number)

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        self.interval_s, number = _BATCHING_INTERVAL_S, self._urgent_pass
        finished, now_s = self._erasure.finished_pass_count, self._clock.monotonic_s()
        if finished >= self._wanted_pass:
            self.failure = ""
            return self._sleeper.sleep()
        if finished >= number:
            if (
                now_s < self._next_unurgent_pass_s
                or self._replica.erasure_marks.ranges_to_rewrite()
            ):
                return self._sleeper.sleep(_LONG_INTERVAL_S)
            self._next_unurgent_pass_s, number = now_s + _LONG_INTERVAL_S, self._wanted_pass
        try:
            await self._erasure.advance_to(number)
        except DiskErasureFailed as error:
            self.failure, self.interval_s = str(error), _LONG_INTERVAL_S
            return RunOutcome.IDLE
        self.failure = ""
        return RunOutcome.BUSY
