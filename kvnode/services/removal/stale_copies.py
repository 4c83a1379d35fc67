"""Resolves the stale copies in quarantine."""

from collections.abc import Sequence
from functools import reduce
from typing import Final

from kvnode.codec import decode, encode
from kvnode.errors import StoreError
from kvnode.record import merge
from kvnode.replica.quarantine import HeldCopy, State
from kvnode.rpc.connection import Outcome
from kvnode.services.context import Component, ServiceContext
from kvnode.services.delivery import is_absent, record_in
from kvnode.services.service import Work

#: Copies that one unit of work looks at.
_UNIT_COPIES: Final = 64


class StaleCopyResolver(Component):
    name = "inquiry"

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self.interval_s = context.settings.lifecycle.sweep_interval_s
        self._after = b""

    async def run_once(self) -> Work:
        if not self._replica.quarantine.counts[State.ASKED]:
            return Work.IDLE
        copies = self._replica.quarantine.copies(self._after, _UNIT_COPIES)
        self._after = copies[-1].document_id if copies else b""
        asked = [copy for copy in copies if copy.state is State.ASKED]
        answers = [self._fetch_from_replicas(copy.document_id) for copy in asked]
        orphans_before = self._replica.quarantine.counts[State.ORPHAN]
        judged_by = [self._purge_epoch(copy.document_id) for copy in asked]
        for copy, outcomes, before in zip(asked, answers, judged_by, strict=True):
            told = [await outcome for outcome in outcomes.values()]
            if self._purge_epoch(copy.document_id) == before:
                self._resolve(copy, told)
        await self._replica.durable()
        if orphans := self._replica.quarantine.counts[State.ORPHAN] - orphans_before:
            self._log.warning("orphan.quarantined", orphans=orphans)
        return Work.BUSY if self._after else Work.IDLE

    def _resolve(self, copy: HeldCopy, outcomes: Sequence[Outcome]) -> None:
        known = [one for one in map(record_in, outcomes) if one is not None]
        try:
            if known:
                copies = [decode(copy.document_id, one) for one in (copy.encoded, *known)]
                merged = encode(copy.document_id, reduce(merge, copies))
                self._replica.merge_verified(copy.document_id, merged, vouched=True)
        except StoreError:
            # The copy is damaged, or the partition was untrusted. The owners are asked again.
            return
        if known:
            self._replica.quarantine.release(copy)
        elif outcomes and all(map(is_absent, outcomes)):
            self._replica.quarantine.mark_orphan(copy)
