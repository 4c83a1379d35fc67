"""``StaleCopyResolver`` queries other replicas to decide whether a quarantined copy can be stored.

A copy of a document is *stale* if it arrives after a purge that may have removed the document's
tombstone. Storing such a copy could resurrect a deleted document, so the replica keeps it in a
quarantine (``kvnode.replica.quarantine``).

Rules
-----
1. If any replica has a record of the document, that record shows whether the document is live or
   deleted. So the stale copy is merged with the replicas' records first, and only the result is
   stored. If the result is a tombstone that has already been purged, nothing is stored. The copy is
   left out if its key has been reused since the purge.
2. If every other replica confirms that it has no record, the copy is marked as an *orphan*. An
   operator must then decide whether to keep it.
3. The query is repeated later in two cases. (a) No replica returned a record, but some could not
   confirm that they have none. (b) During the query, a purge happened or a region was declared gone
   or active again, so the responses may no longer be valid.
4. A corrupt orphan is removed once its document has a record again, because it was restored or
   erased. Nothing else can remove it, because its timestamps cannot be read.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from kvnode.errors import StoreError, Unreadable
from kvnode.model.codec import decode, encode
from kvnode.model.record import merge_oldest_first
from kvnode.replica.quarantine import QuarantinedCopy, QuarantineState
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.response_types import FetchResponse
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.delivery import record_from_response, response_confirms_record_absent
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import partition_of

#: Copies examined per call of ``run_once``.
_COPIES_PER_RUN: Final = 64


class StaleCopyResolver(ServiceBase):
    """Resolves quarantined copies of documents that may have been purged.

    If another replica has the document, the copy is merged into the store. If no replica has it,
    the copy is marked as an orphan, and an operator must decide.
    """

    name = "inquiry"

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self.interval_s = context.settings.lifecycle.sweep_interval_s
        self._resume_after_id = b""

    async def run_once(self) -> RunOutcome:
        if self._remove_replaced_corrupt_orphans():
            await self._disk.wait_until_durable()
        if not self._replica.quarantine.counts[QuarantineState.AWAITING_CHECK]:
            return RunOutcome.IDLE
        copies = self._replica.quarantine.copies(self._resume_after_id, _COPIES_PER_RUN)
        self._resume_after_id = copies[-1].document_id if copies else b""
        unresolved = [copy for copy in copies if copy.state is QuarantineState.AWAITING_CHECK]
        pending = [self._fetch_from_replicas(copy.document_id) for copy in unresolved]
        orphans_before = self._replica.quarantine.counts[QuarantineState.ORPHAN]
        state_versions = [self._staleness_counters(copy.document_id) for copy in unresolved]
        for copy, outcomes, before in zip(unresolved, pending, state_versions, strict=True):
            responses = [await outcome for outcome in outcomes.values()]
            if self._staleness_counters(copy.document_id) == before:
                self._merge_or_mark_orphan(copy, responses)
        await self._disk.wait_until_durable()
        if orphans := self._replica.quarantine.counts[QuarantineState.ORPHAN] - orphans_before:
            self._log.warning("orphan.quarantined", orphans=orphans)
        return RunOutcome.BUSY if self._resume_after_id else RunOutcome.IDLE

    def _remove_replaced_corrupt_orphans(self) -> int:
        """Apply rule 4, and return the number of removed copies."""
        quarantine, removed = self._replica.quarantine, 0
        for document_id in sorted(quarantine.corrupt_orphan_ids):
            # If the disk cannot read a block, the next run tries again.
            with suppress(Unreadable):
                if self._replica.records.get_durable(document_id) is not None and (
                    copy := quarantine.copy_of(document_id)
                ):
                    removed += quarantine.remove(copy)
        return removed

    def _merge_or_mark_orphan(
        self, copy: QuarantinedCopy, outcomes: Sequence[FetchResponse | RpcFailure]
    ) -> None:
        known = [record for record in map(record_from_response, outcomes) if record is not None]
        try:
            if known:
                document_id = copy.document_id
                stale = decode(document_id, copy.encoded_record)
                records = [decode(document_id, encoded) for encoded in known]
                merged = merge_oldest_first(records)
                partition = partition_of(document_id, self._rings.partitions)
                if not self._replica.lifecycle.was_purged_before_reuse(partition, stale, merged):
                    merged = merge_oldest_first([*records, stale])
                self._replica.merge_verified(document_id, encode(document_id, merged), vouched=True)
        except StoreError:
            # A copy is corrupt, or the partition has been fenced. The replicas are queried again
            # later.
            return
        if known:
            self._replica.quarantine.remove(copy)
        elif outcomes and all(map(response_confirms_record_absent, outcomes)):
            self._replica.quarantine.mark_orphan(copy)
