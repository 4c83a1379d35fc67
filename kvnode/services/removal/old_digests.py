"""``OldDigestEraser`` drops the stored Merkle digests of a document soon after its content.

A digest confirms a guess of a short secret (``kvnode.replica.leaf_store``, rule 4). Dropping it in
the same batch as the content could cost each take a chunk of 32 KB, so one batch does it for all
takes of about a second. After a crash, the mark OLD_DIGESTS shows that this is still to be done.
"""

import asyncio

from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.service import RunOutcome, Sleeper


class OldDigestEraser(ServiceBase):
    """Sleeps until content is dropped, and then drops the rows that have its digests."""

    name = "digests"
    #: A service that is woken waits for half of its interval.
    interval_s = 2.0

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self._sleeper = Sleeper()
        self._replica.records.on_old_digests = self._sleeper.wake

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        if self._disk.out_of_space:
            return RunOutcome.IDLE
        if not self._replica.records.drop_old_digests():
            return self._sleeper.sleep()
        await self._disk.wait_until_durable()
        return RunOutcome.BUSY
