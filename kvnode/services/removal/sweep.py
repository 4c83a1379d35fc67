"""Removes ended records from the disk, and returns their space to the file system.

``Sweep`` removes records, ``Compaction`` has LevelDB rewrite the tables that held them, which may
never happen otherwise, and ``Verify`` asks other owners of a sample whether it is gone.
``StaleCopyResolver`` asks them about copies that come after that (``kvnode.replica.quarantine``).

Rules
-----
1. EXPIRING records go when their bucket is over, with allowance for a clock's error. By then no
   replica serves them, and a stale copy of one expires by itself.
2. DELETED records go when their bucket is purged, because all owners have agreed to that, but never
   before their own deadline. An untrusted owner was not asked, and may be the only one to know of a
   deletion. So it keeps its tombstones until it was compared with the others
   (``kvnode.replica.lifecycle``).
3. Partitions are compacted once the records removed from them are at least a third of those that
   are left. LevelDB gives back much of the space by itself, and to hurry it costs more than that:
   it first writes out what is in memory, and then all tables that this touches.
4. That is why small partitions are compacted together with their neighbours.
5. One such group is compacted at a time, and none while it is still being swept.
6. Removals are not remembered over a restart. Their space is returned with that of later removals.
7. A removed document is verified when every owner says that it has nothing. A copy without a
   tombstone contradicts the proof behind a purge, and so does one that outlives its time to live.
   It is counted and logged as an error, but not removed, because it is evidence.
8. When an owner knows the document of a stale copy, it was never purged, or is known to be deleted.
   The copy is then merged with the owners' copies, and only that is stored. When it is purged
   already, nothing is, while the stale copy alone would have brought the document back.
9. A copy is an orphan only when every other owner says, and can vouch, that it has nothing.
10. While one owner can't answer, nothing is decided, and the owners are asked again later. The same
    holds when a purge or an operator's word about a region comes meanwhile.
"""

from typing import Final

from kvnode.codec import DELETED, EXPIRING, Family
from kvnode.services.context import Component, ServiceContext
from kvnode.services.removal.erasure import check_interval_s
from kvnode.services.service import Work
from kvnode.storage.keys import Bucket
from kvnode.topology.ids import DocumentId

#: Records that one unit of work removes: less than 1 ms, for which clients wait.
_UNIT_RECORDS: Final = 16
#: Removed ids of each family that are kept to be verified.
_SAMPLE_SIZE: Final = 256


class Sweep(Component):
    name = "sweep"

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self.interval_s = check_interval_s(context.settings.lifecycle)
        self.expired_count = 0
        self.purged_count = 0
        self._logged_counts = (0, 0)
        #: For each family the ids that were removed last, oldest first. Each comes with a time that
        #: had surely passed when it was removed: a document created later is another one under the
        #: same key.
        self.sampled: dict[Family, dict[DocumentId, int]] = {
            DELETED: {},
            EXPIRING: {},
        }
        #: By partition, how many records were removed since it was compacted.
        self.removed: dict[int, int] = {}
        self._next_partition = 0

    async def run_once(self) -> Work:
        left = _UNIT_RECORDS
        first_kept = self._replica.lifecycle.first_kept()
        for _ in range(self._rings.partitions):
            firsts = self._first_kept_buckets(self._next_partition, first_kept)
            for bucket in self._due_buckets(self._next_partition, firsts):
                if left <= 0:
                    await self._replica.durable()
                    return Work.BUSY
                left -= self._remove(bucket, firsts, left)
            self._next_partition = (self._next_partition + 1) % self._rings.partitions
        if left < _UNIT_RECORDS:
            await self._replica.durable()
            return Work.BUSY
        self._log_progress()
        return Work.IDLE

    @property
    def done_until_ms(self) -> int:
        """No record is left whose expiry bucket ended before this time."""
        forest = self._replica.records.forest
        numbers = (forest.oldest(EXPIRING, partition) for partition in range(forest.partitions))
        ends = [(number + 1) * forest.bucket_ms for number in numbers if number is not None]
        return min([self._clock.wall_ms(), *ends])

    def is_due(self, partition: int) -> bool:
        lifecycle = self._replica.lifecycle
        return bool(
            self._due_buckets(
                partition, self._first_kept_buckets(partition, lifecycle.first_kept())
            )
        )

    def _first_kept_buckets(self, partition: int, first_kept: int) -> dict[Family, int]:
        """For each family, the first bucket whose records are kept."""
        lifecycle = self._replica.lifecycle
        state = lifecycle.purge_state(partition)
        first_deleted = min(state.purged_up_to, lifecycle.first_compared_expiring())
        return {EXPIRING: first_kept, DELETED: 0 if state.fenced else first_deleted}

    def _due_buckets(self, partition: int, firsts: dict[Family, int]) -> list[Bucket]:
        forest = self._replica.records.forest
        return [
            Bucket(family, partition, number)
            for family, first in firsts.items()
            for number in forest.before(family, partition, first)
        ]

    def _remove(self, bucket: Bucket, firsts: dict[Family, int], limit: int) -> int:
        """Remove records, or correct the digest of an empty bucket. Returns how much that was."""
        records = self._replica.records
        found = records.in_bucket(bucket, b"", limit)
        removed = 0
        for document_id, _ in found:
            removed += self._replica.remove_obsolete(
                document_id,
                bucket,
                expiring=firsts[EXPIRING],
                deleted=firsts[DELETED],
            )
            self.add_sample(bucket.family, document_id, self._replica.lifecycle.safe_past_ms())
        corrected = not found and records.correct_bucket(bucket, 0)
        # Its digest counted records that are damaged or not there.
        if corrected:
            self._log.warning("bucket.corrected", partition=bucket.partition)
        if bucket.family is DELETED:
            self.purged_count += removed
        else:
            self.expired_count += removed
        self.note_removed(bucket.partition, removed)
        return len(found) + corrected

    def note_removed(self, partition: int, count: int) -> None:
        self.removed[partition] = self.removed.get(partition, 0) + count

    def _log_progress(self) -> None:
        purged, expired = (
            self.purged_count - self._logged_counts[0],
            self.expired_count - self._logged_counts[1],
        )
        if purged:
            self._log.info("document.purged", documents=purged)
        if expired:
            self._log.info("document.expired", documents=expired)
        self._logged_counts = (self.purged_count, self.expired_count)

    def add_sample(self, family: Family, document_id: DocumentId, before_ms: int) -> None:
        """Keep an id to be verified. When there are too many, the oldest is forgotten."""
        sampled = self.sampled[family]
        sampled[document_id] = before_ms
        if len(sampled) > _SAMPLE_SIZE:
            del sampled[next(iter(sampled))]
