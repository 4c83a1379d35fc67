"""``PresumedExpiry`` removes the expired documents that a new cluster has created itself.

While the time is only presumed, the sweep removes nothing, because the clocks may have jumped and
an older disk may have documents that only seem expired. That is no reason to keep the documents
that were created since (``kvnode.clocks.guard``, rule 4).

Rules
-----
1. Only stored records are removed. Arriving records, repair and backups still wait for a proven
   time, so a repair may bring a record back until the other replicas have removed it too.
2. A record that cannot be read has no known date, and stays.
"""

from collections.abc import Iterator
from typing import Final

from kvnode.errors import StoreError
from kvnode.model.codec import EXPIRING, decode
from kvnode.services.context import ServiceContext
from kvnode.services.removal.disk_erasure import DeadlineService
from kvnode.services.removal.sweep import Sweep
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import TimeBucket

#: The limit of one call of ``run_once``. A call blocks clients, so it must take less than 1 ms.
_RECORDS_PER_RUN: Final = 16


class PresumedExpiry(DeadlineService):
    """Stands in for the sweep until the node has a proven time."""

    name = "presumed"

    def __init__(self, context: ServiceContext, sweep: Sweep) -> None:
        super().__init__(context)
        self._sweep = sweep
        self._round: Iterator[None] | None = None

    async def run_once(self) -> RunOutcome:
        if self._node_state.clock_guard.is_proven:
            return RunOutcome.FINISHED
        if self._disk.out_of_space:
            return RunOutcome.IDLE
        self._round = self._round or self._remove_expired()
        for _ in self._round:
            await self._disk.wait_until_durable()
            return RunOutcome.BUSY
        self._round = None
        return RunOutcome.IDLE

    def _remove_expired(self) -> Iterator[None]:
        """Visit all buckets that may have expired, and yield after each page."""
        records = self._replica.records
        first = self._replica.lifecycle.first_retained_ttl_bucket_for(self._clock.now_ms())
        for partition in range(self._rings.partitions):
            for number in [*records.forest.bucket_numbers_before(EXPIRING, partition, first)]:
                bucket, after = TimeBucket(EXPIRING, partition, number), b""
                while page := records.expiry_entries_in_bucket(bucket, after, _RECORDS_PER_RUN):
                    after = page[-1][0]
                    count = sum(self._remove_if_expired(entry[0], bucket) for entry in page)
                    self._sweep.expired_count += count
                    self._sweep.add_to_removed_record_count(partition, count)
                    yield

    def _remove_if_expired(self, document_id: bytes, bucket: TimeBucket) -> bool:
        replica = self._replica
        try:
            stored = replica.records.get_including_uncommitted(document_id)
            created_at_ms = 0 if stored is None else decode(document_id, stored).created_at_ms
        except StoreError:
            # Rule 2. The scrub repairs the record.
            return False
        first = replica.lifecycle.first_retained_ttl_bucket_for(created_at_ms)
        return bucket.number < first and replica.remove_if_expired_or_purged(
            document_id, bucket, expiring=first, deleted=0
        )
