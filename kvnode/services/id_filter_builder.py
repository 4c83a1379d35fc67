"""``IdFilterBuilder`` fills the in-memory filter of stored ids, and keeps it effective."""

from typing import Final

from kvnode.services.context import ServiceBase
from kvnode.services.service import RunOutcome

#: Records read per call of ``run_once``, which takes a few milliseconds.
_RECORDS_PER_RUN: Final = 500
#: How far in the future the filter of stored ids still considers an id's timestamp plausible, in
#: addition to the clock tolerance (``kvnode.replica.id_filter``).
_ID_CLOCK_SKEW_MARGIN_MS: Final = 30_000
#: How often the latest plausible id timestamp is advanced.
_ID_TIME_LIMIT_REFRESH_S: Final = 10.0
_UNRELIABLE_CLOCK_POLL_INTERVAL_S: Final = 1.0


class IdFilterBuilder(ServiceBase):
    """Builds the in-memory filter of stored ids, which lets most creates skip a disk lookup.

    The service scans all stored ids after each start. The filter relies on the timestamps in UUIDv7
    ids. Ids with future timestamps can make it ineffective, in which case the service scans again.

    The service also regularly advances the filter's *horizon*: the latest timestamp that an id can
    plausibly have (``kvnode.replica.id_filter``).
    """

    name = "indexing"
    interval_s = 0.25

    async def run_once(self) -> RunOutcome:
        guard, records = self._node_state.clock_guard, self._replica.records
        now_ms = guard.wall_ms()
        horizon_ms = now_ms + guard.tolerance_ms + _ID_CLOCK_SKEW_MARGIN_MS
        if guard.is_reliable and records.set_horizon(now_ms, horizon_ms):
            await self._disk.wait_until_durable()
        if records.load_next_page_into_id_filter(_RECORDS_PER_RUN):
            return RunOutcome.BUSY
        self.interval_s = (
            _ID_TIME_LIMIT_REFRESH_S if guard.is_reliable else _UNRELIABLE_CLOCK_POLL_INTERVAL_S
        )
        return RunOutcome.IDLE
