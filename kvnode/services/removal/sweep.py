"""``Sweep`` removes expired records and purged tombstones from the database.

Records with a TTL (EXPIRING) and tombstones (DELETED) are grouped into *buckets* by the time at
which they may be removed. The sweep does not decide when a record may be removed: its TTL or the
purge protocol does.

Rules
-----
1. EXPIRING records are removed when their bucket has ended, with a margin for clock skew. By then
   no replica serves them, and any copy that remains on another node has expired too, so it can't
   resurrect the document.
2. DELETED records are removed once their retention has ended and all replicas have agreed to purge
   their bucket (``kvnode.services.removal.purge``). A fenced replica (one that is waiting to be
   rebuilt) keeps its tombstones until it has been repaired against the other replicas
   (``kvnode.replica.lifecycle``). It did not take part in the purge, so it may be the only replica
   that knows of a delete.
3. Partitions take turns. A turn makes one pass over each bucket that was removable at its start,
   and may last many runs. So a bucket is read once, however large it is, and a partition that keeps
   gaining removable records can't starve the others.
"""

from collections import deque
from typing import Final

from kvnode.model.codec import DELETED, EXPIRING, LifetimeFamily
from kvnode.services.context import ServiceContext
from kvnode.services.removal.disk_erasure import DeadlineService
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import TimeBucket
from kvnode.topology.ids import DocumentId

#: Records removed per call of ``run_once``. A call blocks clients, so it must take less than 1 ms.
_RECORDS_PER_RUN: Final = 16
#: The number of removed ids that are retained for verification. Tombstones and TTL records are
#: sampled separately.
_REMOVED_ID_SAMPLE_SIZE: Final = 256


class Sweep(DeadlineService):
    """Removes expired records and purged tombstones from the database.

    It also counts the removals for ``Compaction``, and samples their ids for ``RemovalVerifier``.
    """

    name = "sweep"

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self.expired_count = 0
        self.purged_count = 0
        self._last_logged_counts = (0, 0)
        #: The most recently removed ids, oldest first, separately for tombstones and TTL records.
        #: Each maps to a lower bound of its removal time. A document created after that time is a
        #: new one under the same key.
        self.sampled_removed_ids: dict[LifetimeFamily, dict[DocumentId, int]] = {
            DELETED: {},
            EXPIRING: {},
        }
        #: For each partition, the number of records removed since its last compaction.
        self.removed_count_by_partition: dict[int, int] = {}
        self._next_partition = 0
        #: The buckets that are left in the current partition's turn (rule 3).
        self._turn: deque[TimeBucket] = deque()
        #: The last id that was removed from the first of those buckets. A scan from the bucket's
        #: start would step over LevelDB's deletion marker for each removed entry.
        self._cursor = b""

    async def run_once(self) -> RunOutcome:
        left, turns_left = _RECORDS_PER_RUN, self._rings.partitions
        first_retained_ttl_bucket = self._replica.lifecycle.first_retained_ttl_bucket()
        while left > 0 and (self._turn or turns_left):
            if self._turn:
                left -= self._continue_turn(first_retained_ttl_bucket, left)
            else:
                partition, turns_left = self._next_partition, turns_left - 1
                self._turn.extend(self._removable_buckets(partition, first_retained_ttl_bucket))
                self._next_partition = (partition + 1) % self._rings.partitions
        if left < _RECORDS_PER_RUN:
            await self._replica.disk.wait_until_durable()
            return RunOutcome.BUSY
        self._log_removal_counts()
        return RunOutcome.IDLE

    @property
    def processed_until_ms(self) -> int:
        """The Unix time up to which all expired records have been removed."""
        forest = self._replica.records.forest
        numbers = (
            forest.oldest_bucket_number(EXPIRING, partition)
            for partition in range(forest.partitions)
        )
        ends = [(number + 1) * forest.bucket_ms for number in numbers if number is not None]
        return min([self._clock.now_ms(), *ends])

    def has_removable_records(self, partition: int) -> bool:
        """Return whether a partition has expired records or purged tombstones left to remove."""
        first_retained_ttl_bucket = self._replica.lifecycle.first_retained_ttl_bucket()
        return bool(self._removable_buckets(partition, first_retained_ttl_bucket))

    def _oldest_time_buckets_to_keep(
        self, partition: int, first_retained_ttl_bucket: int
    ) -> dict[LifetimeFamily, int]:
        """Return the oldest time bucket to keep, separately for TTL records and tombstones."""
        lifecycle = self._replica.lifecycle
        state = lifecycle.purge_state(partition)
        first_deleted = min(state.purged_up_to_bucket, lifecycle.first_unexpired_ttl_bucket())
        return {EXPIRING: first_retained_ttl_bucket, DELETED: 0 if state.fenced else first_deleted}

    def _removable_buckets(
        self, partition: int, first_retained_ttl_bucket: int
    ) -> list[TimeBucket]:
        forest = self._replica.records.forest
        first_kept_buckets = self._oldest_time_buckets_to_keep(partition, first_retained_ttl_bucket)
        return [
            TimeBucket(family, partition, number)
            for family, first in first_kept_buckets.items()
            for number in forest.bucket_numbers_before(family, partition, first)
        ]

    def _continue_turn(self, first_retained_ttl_bucket: int, limit: int) -> int:
        """Remove up to ``limit`` records from the first bucket of the current turn.

        If the bucket is already empty, its Merkle tree digest is reset instead. Returns the amount
        of work done, counted in records.
        """
        records, bucket = self._replica.records, self._turn[0]
        first_kept_buckets = self._oldest_time_buckets_to_keep(
            bucket.partition, first_retained_ttl_bucket
        )
        # Since the turn started, the partition may have been fenced, or the clock corrected.
        if bucket.number >= first_kept_buckets[bucket.family]:
            self._end_bucket()
            return 0
        found = records.expiry_entries_in_bucket(bucket, self._cursor, limit)
        removed, removal_time_ms = 0, self._replica.lifecycle.time_passed_on_all_clocks_ms()
        for document_id, _ in found:
            removed += self._replica.remove_if_expired_or_purged(
                document_id,
                bucket,
                expiring=first_kept_buckets[EXPIRING],
                deleted=first_kept_buckets[DELETED],
            )
            self.remember_removed_id_to_verify(bucket.family, document_id, removal_time_ms)
        # An entry may have been added before the cursor. The partition's next turn finds it.
        corrected = not found and not self._cursor and records.correct_bucket_digest(bucket, 0)
        # The digest of the empty bucket still included corrupt or missing records.
        if corrected:
            self._log.warning("bucket.corrected", partition=bucket.partition)
        if bucket.family is DELETED:
            self.purged_count += removed
        else:
            self.expired_count += removed
        self.add_to_removed_record_count(bucket.partition, removed)
        if len(found) == limit:
            self._cursor = found[-1][0]
        else:
            self._end_bucket()
        return len(found) + corrected

    def _end_bucket(self) -> None:
        self._turn.popleft()
        self._cursor = b""

    def add_to_removed_record_count(self, partition: int, count: int) -> None:
        self.removed_count_by_partition[partition] = (
            self.removed_count_by_partition.get(partition, 0) + count
        )

    def _log_removal_counts(self) -> None:
        purged, expired = (
            self.purged_count - self._last_logged_counts[0],
            self.expired_count - self._last_logged_counts[1],
        )
        if purged:
            self._log.info("document.purged", documents=purged)
        if expired:
            self._log.info("document.expired", documents=expired)
        self._last_logged_counts = (self.purged_count, self.expired_count)

    def remember_removed_id_to_verify(
        self, family: LifetimeFamily, document_id: DocumentId, removal_time_ms: int
    ) -> None:
        """Add a removed document's id to the sample that ``RemovalVerifier`` checks.

        If the sample is full, its oldest id is evicted.
        """
        sampled = self.sampled_removed_ids[family]
        sampled[document_id] = removal_time_ms
        if len(sampled) > _REMOVED_ID_SAMPLE_SIZE:
            del sampled[next(iter(sampled))]
