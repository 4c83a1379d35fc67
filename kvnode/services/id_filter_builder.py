"""``IdFilterBuilder`` fills the in-memory filter of stored ids, and keeps it effective."""

from math import inf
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
_POLL_INTERVAL_S: Final = 1.0
#: After a start, this many records are read whether or not the filter is needed.
_INITIAL_RECORDS: Final = 10_000
#: Reading this many records costs about as much as one lookup that the filter would have saved.
_RECORDS_PER_MISSED_LOOKUP: Final = 32
#: A filter is replaced only once it has this many removed ids, which take 1 to 2 MB.
_STALE_IDS_MIN: Final = 500_000


class IdFilterBuilder(ServiceBase):
    """Builds the in-memory filter of stored ids, which lets most creates skip a disk lookup.

    The service scans the stored ids after each start. The scan advances with the lookups that find
    no record, so it never costs much more than they do, and a node at rest does not read its disk.

    The filter relies on the timestamps in UUIDv7 ids. Ids with future timestamps can make it
    ineffective, in which case the service scans again. It also does so once most of the filter's
    ids have been removed, which keeps its memory in proportion to the stored records.

    The service also regularly advances the filter's *horizon*: the latest timestamp that an id can
    plausibly have (``kvnode.replica.id_filter``).
    """

    name = "indexing"
    interval_s = 0.25
    #: Falls with each record that is read. The scan waits until missed lookups have paid for them.
    _allowance: float = 0

    async def run_once(self) -> RunOutcome:
        guard, records = self._node_state.clock_guard, self._replica.records
        if records.renew_id_filter(_STALE_IDS_MIN):
            # The scan reads only durable records.
            await self._disk.wait_until_durable()
        now_ms = guard.now_ms()
        horizon_ms = now_ms + guard.tolerance_ms + _ID_CLOCK_SKEW_MARGIN_MS
        if guard.is_reliable and records.set_horizon(now_ms, horizon_ms):
            # The horizon stands still until this scan has finished.
            self._allowance = inf
            await self._disk.wait_until_durable()
        earned = _INITIAL_RECORDS + _RECORDS_PER_MISSED_LOOKUP * records.missed_lookup_count
        if records.is_loading_id_filter and self._allowance + earned > 0:
            self._allowance -= _RECORDS_PER_RUN
            if records.load_next_page_into_id_filter(_RECORDS_PER_RUN):
                return RunOutcome.BUSY
        is_settled = guard.is_reliable and not records.is_loading_id_filter
        self.interval_s = _ID_TIME_LIMIT_REFRESH_S if is_settled else _POLL_INTERVAL_S
        return RunOutcome.IDLE
