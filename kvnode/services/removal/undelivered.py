"""``UndeliveredErasures`` finds erasures that this node has failed to deliver to other nodes.

A node that has not received an erasure keeps the content, and can't know that it is late. So the
node that should deliver the erasure counts it as overdue.

Rules
-----
1. An erasure is an erasing tombstone, or a key's later generation, which erases the earlier ones.
   It waits in a hint for another node, or in the outbox for another region.
2. A pending repair replaces hints or outbox entries that were dropped, and their records are no
   longer known. So it counts as an erasure.
3. The queues are searched at intervals of a quarter of the erasure deadline, and only if they have
   waited for half of it. So every erasure is found before it is overdue.
"""

from collections.abc import Iterator
from typing import Final

from kvnode.errors import StoreError
from kvnode.model.codec import generation_of, is_erased, lifetime_of
from kvnode.replica.hints import decode_hint
from kvnode.replica.outbox import ENTRY_ROW
from kvnode.services.context import ServiceContext
from kvnode.services.integrity import is_record_valid
from kvnode.services.removal.deleted_content_eraser import SCAN_INTERVAL_FRACTION_OF_DEADLINE
from kvnode.services.removal.disk_erasure import DeadlineService
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import NodeId

_RECORDS_PER_RUN: Final = 64


class UndeliveredErasures(DeadlineService):
    """Searches hints, the outbox and pending repairs for erasures that have waited too long."""

    name = "undelivered"

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self._started_at_ms = self._clock.now_ms()
        self._search: Iterator[None] | None = None
        #: The time of the oldest erasure that the last search found, by node and by region.
        self._oldest_in_hints_ms: dict[NodeId, int] = {}
        self._oldest_in_outbox_ms: dict[str, int] = {}
        #: For each node and each "region NAME" that lacks an erasure, the time of the oldest.
        self._waiting_since_ms: dict[str, int] = {}

    @property
    def overdue_s(self) -> dict[str, float]:
        """For each node and "region NAME" that lacks an overdue erasure, how late it is."""
        due_ms = self._clock.now_ms() - self._erasure_deadline_s * 1000
        waiting = sorted(self._waiting_since_ms.items())
        return {name: (due_ms - since_ms) / 1000 for name, since_ms in waiting if since_ms < due_ms}

    async def run_once(self) -> RunOutcome:
        now_s = self._clock.monotonic_s()
        if self._search is None and now_s >= self._next_round_at_s:
            self._next_round_at_s = (
                now_s + SCAN_INTERVAL_FRACTION_OF_DEADLINE * self._erasure_deadline_s
            )
            self._search = self._search_queues()
        for _ in self._search or ():
            return RunOutcome.BUSY
        self._search = None
        # Oldest last, so that it wins.
        self._waiting_since_ms = dict(sorted(self._waiting(), key=lambda pair: -pair[1]))
        return RunOutcome.IDLE

    def _waiting(self) -> Iterator[tuple[str, int]]:
        """Yield the receiver and the time of each erasure that may not have been delivered."""
        hints, outbox = self._replica.hints, self._replica.outbox
        for node, held in hints.target_nodes_with_stats():
            since_ms = self._oldest_in_hints_ms.get(node)
            if since_ms is not None and (held.oldest_hint_time_ms or 0) <= since_ms:
                yield node, since_ms
        for hint_repair in hints.pending_repairs():
            yield hint_repair.target_node, hint_repair.since_ms
        for region in outbox.regions:
            since_ms = self._oldest_in_outbox_ms.get(region)
            if since_ms is not None and outbox.watermark_ms(region) <= since_ms:
                yield f"region {region}", since_ms
            for repair in outbox.pending_repairs(region):
                # After the loss of a disk, the time of its writes is unknown.
                yield f"region {region}", repair.writes_missing_since_ms or self._started_at_ms

    def _search_queues(self) -> Iterator[None]:
        """Search the queues that have waited for half the deadline. Yields after each page."""
        until_ms = self._clock.now_ms() - round(self._erasure_deadline_s * 500)
        in_hints: dict[NodeId, int] = {}
        in_outbox: dict[str, int] = {}
        hints, outbox = self._replica.hints, self._replica.outbox
        for node, held in hints.target_nodes_with_stats():
            after = b""
            while (held.oldest_hint_time_ms or 0) <= until_ms and (
                page := hints.page_for_target(node, after, _RECORDS_PER_RUN)
            ):
                after = page[-1][0]
                for document_id, hint in page:
                    if at_ms := _erasure_time_ms(document_id, *decode_hint(hint)):
                        in_hints[node] = min(at_ms, in_hints.get(node, at_ms))
                yield
        for region in outbox.regions:
            sequence = outbox.cursors[region].sequence
            while outbox.backlog_count(region) and (
                entries := outbox.read(sequence, _RECORDS_PER_RUN * ENTRY_ROW.size)
            ):
                if entries[0].appended_at_ms > min(until_ms, in_outbox.get(region, until_ms)):
                    break
                sequence = entries[-1].sequence
                for entry in entries:
                    record = entry.record or self._own_record(entry.document_id)
                    if at_ms := _erasure_time_ms(entry.document_id, entry.appended_at_ms, record):
                        in_outbox[region] = min(at_ms, in_outbox.get(region, at_ms))
                yield
        self._oldest_in_hints_ms, self._oldest_in_outbox_ms = in_hints, in_outbox

    def _own_record(self, document_id: bytes) -> bytes | None:
        """Return this node's record. It is empty if it is unreadable, and None if there is none."""
        try:
            return self._replica.records.get_durable(document_id)
        except StoreError:
            return b""


def _erasure_time_ms(document_id: bytes, queued_at_ms: int, encoded: bytes | None) -> int | None:
    """Return since when a queued record has been an erasure, or None if it is not an erasure."""
    if encoded is None:
        return None
    if not is_record_valid(document_id, encoded):
        # An unreadable record may be an erasure.
        return queued_at_ms
    lifetime = lifetime_of(encoded)
    # A hint keeps its age, and an outbox entry its position, when the document is erased later.
    if is_erased(encoded):
        return max(queued_at_ms, lifetime.deleted_at_ms)
    return max(queued_at_ms, lifetime.created_at_ms) if generation_of(encoded) else None
