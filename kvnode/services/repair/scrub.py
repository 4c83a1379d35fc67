"""``Scrub`` verifies every record's checksum, and replaces corrupt records from other replicas.

The scrub also corrects the digests that anti-entropy repair compares. Records without a TTL are
hashed into the leaves of a Merkle tree. Tombstones and expiring records are hashed into time
*buckets* instead.

Rules
-----
1. A pass reads each record once, a few at a time, and then waits for the scrub interval. It stores
   a checkpoint between partitions, so that a restart neither repeats it nor starts it early. A pass
   that is too short to reach a checkpoint is repeated after a restart.
2. A corrupt record is replaced by a valid copy from another replica, and never merged with it.
   Until a copy is found, the record stays on disk and is counted as corrupt. This node responds to
   reads of it with "unknown". No copy will ever be found if all other replicas lack the record and
   may have purged its document. The record is then quarantined, as an intact copy would be.
3. Each digest is recomputed from the records on disk. A record that the disk has lost is then
   missing from the digest, so anti-entropy fetches it again. A digest is not corrected while a
   write that changes it is in flight. A bucket's records are spread over its partition, so the
   bucket may change while a pass reads them. If its digest differs at the partition's end, the
   bucket is read by itself.
4. A record from a newer release is left unchanged, and so is the digest that includes it.
5. A large bucket is read over several calls of ``run_once``. Its digest is corrected only if the
   bucket has not changed in the meantime.
6. A corrupt record or a wrong digest can block a repair or a purge, and can't wait for the next
   pass. So *suspect* leaves and buckets (``kvnode.replica.scrub_state``) are checked once in each
   anti-entropy interval, even during a pass, until nothing is wrong with them.
"""

from array import array
from collections import Counter, defaultdict, deque
from math import inf
from typing import Final

import msgspec
from msgspec.structs import replace

from kvnode.errors import StoreError, Unreadable, UnsupportedFormat
from kvnode.model.codec import DELETED, EXPIRING, LASTING, LifetimeFamily, lifetime_of, verify
from kvnode.replica.hashtree import DIGEST_BYTES, LeafRange, digest_of, leaf_number_of
from kvnode.replica.scrub_state import Segment
from kvnode.runtime.ports import SCAN_PAGE_BYTES, is_last_page
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.delivery import record_from_response, response_confirms_record_absent
from kvnode.services.integrity import is_record_corrupt, is_record_valid
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import MERKLE_LEAF_COUNT, TimeBucket
from kvnode.topology.ids import DocumentId, creation_time_ms, format_document_id, partition_of

#: The most leaves read per call of ``run_once``.
_LEAVES_PER_RUN: Final = 16_384
#: After this many records, ``run_once`` stops at the next leaf or bucket boundary. A call blocks
#: clients, so it takes only about 1 ms.
_RECORDS_PER_RUN: Final = 128
#: A pass stores a checkpoint once it has read this much since the last.
_CHECKPOINT_BYTES: Final = 1024 * 1024

_RecordPage = list[tuple[DocumentId, bytes]]


class _BucketDigestCheck(msgspec.Struct):
    """The progress of recomputing the digest of one time bucket of records."""

    bucket: TimeBucket
    #: The bucket's digest in the Merkle trees when the check started.
    digest_at_start: int
    recomputed_digest: int = 0
    resume_after_id: bytes = b""


class _Unrepaired(msgspec.Struct):
    """The corrupt records that are left in one Merkle tree leaf."""

    count: int = 0
    #: How many of them all other replicas lack.
    only_copy_count: int = 0


class Scrub(ServiceBase):
    """Verifies all stored records, replaces corrupt ones, and corrects Merkle tree digests."""

    name = "scrub"

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        settings = context.settings.antientropy
        self._scrub_interval_s = settings.effective_scrub_interval_s
        self.interval_s = min(settings.interval_s, self._scrub_interval_s)
        self._state = context.replica.records.scrub_state
        #: When the next pass starts; None until the stored checkpoint has been applied.
        self._next_pass_s: float | None = None
        self._next_leaf = self._bytes_since_checkpoint = 0
        #: By partition, the digests of the buckets, as far as the pass has read their records.
        self._bucket_digests: defaultdict[int, Counter[tuple[LifetimeFamily, int]]] = defaultdict(
            Counter
        )
        self._next_suspects_s = -inf
        self._segments_to_check: deque[Segment] = deque()
        #: The bucket check that the next call of ``run_once`` continues.
        self._unfinished_bucket_check: _BucketDigestCheck | None = None
        self.completed_pass_count = 0
        self.corrupt_count = 0
        #: The number of corrupt records that were replaced by a valid copy.
        self.healed_count = 0
        self.quarantined_count = 0
        self._unrepaired_by_leaf: dict[int, _Unrepaired] = {}

    @property
    def unrepaired_count(self) -> int:
        """The corrupt records that are left. ``corrupt_count`` counts them again in each check."""
        checked = sum(left.count for left in self._unrepaired_by_leaf.values())
        return checked + len(self._unchecked_ids())

    @property
    def only_copy_count(self) -> int:
        """The unrepaired records that all other replicas lack, so that waiting does not help."""
        checked = sum(left.only_copy_count for left in self._unrepaired_by_leaf.values())
        return checked + sum(not self._other_replicas(key) for key in self._unchecked_ids())

    @property
    def replaced_count(self) -> int:
        """The corrupt records that were replaced. The state also counts most of the healed ones."""
        return max(self.healed_count, self._state.replaced_count)

    def _unchecked_ids(self) -> list[DocumentId]:
        """Return the corrupt records that only a request, a repair or a backup has found so far."""
        return [
            DocumentId(document_id)
            for leaf, ids in self._state.unchecked_ids.items()
            if leaf not in self._unrepaired_by_leaf
            for document_id in ids
        ]

    @property
    def progress(self) -> float:
        """The fraction of the Merkle tree leaves that the current scrub pass has read."""
        return self._next_leaf / MERKLE_LEAF_COUNT

    async def run_once(self) -> RunOutcome:
        now_s = self._clock.monotonic_s()
        if not self._background_throttle.allowed_bytes(self.name, now_s):
            return RunOutcome.THROTTLED
        if self._next_pass_s is None:
            self._next_pass_s = now_s + self._resume_from_checkpoint()
        if now_s >= self._next_suspects_s:
            self._next_suspects_s = inf
            self._segments_to_check += self._state.suspects
        if self._segments_to_check or self._unfinished_bucket_check:
            await self._check_next_segments()
            return RunOutcome.BUSY
        # The pause starts only now, so that many lasting suspects can't starve the pass.
        self._next_suspects_s = min(self._next_suspects_s, now_s + self.interval_s)
        if self._next_leaf == MERKLE_LEAF_COUNT:
            self._finish_pass(now_s)
        # The next call may come up to one interval later.
        elif now_s + self.interval_s >= self._next_pass_s:
            await self._continue_pass()
            return RunOutcome.BUSY
        self._next_suspects_s = -inf
        return RunOutcome.IDLE

    def _resume_from_checkpoint(self) -> float:
        """Continue an interrupted pass, or return the time that is left until the next pass."""
        if self._state.checkpoint is None:
            return 0.0
        partition, ended_ms = self._state.checkpoint
        self._next_leaf = self._replica.records.forest.leaf_range_of_partition(partition).first_leaf
        age_s = (self._clock.now_ms() - ended_ms) / 1000
        # A time in the future comes from a wrong clock, and must not postpone the pass.
        return 0.0 if partition or age_s < 0 else self._scrub_interval_s - age_s

    def _finish_pass(self, now_s: float) -> None:
        if self._state.checkpoint is not None or self._bytes_since_checkpoint >= _CHECKPOINT_BYTES:
            self._state.save_checkpoint(0, self._clock.now_ms())
        self._next_leaf = self._bytes_since_checkpoint = 0
        self._next_pass_s = now_s + self._scrub_interval_s
        self.completed_pass_count += 1

    async def _continue_pass(self) -> None:
        first, width = self._next_leaf, MERKLE_LEAF_COUNT // self._replica.records.forest.partitions
        page, self._next_leaf = self._read_leaves(first, _LEAVES_PER_RUN)
        self._bytes_since_checkpoint += sum(len(encoded) for _, encoded in page)
        await self._verify_leaves(LeafRange(first, self._next_leaf - first), page, is_pass=True)
        for partition in range(first // width, self._next_leaf // width):
            self._queue_differing_buckets(partition)
            is_last = (partition + 1) * width == MERKLE_LEAF_COUNT
            if self._bytes_since_checkpoint >= _CHECKPOINT_BYTES and not is_last:
                self._bytes_since_checkpoint = 0
                self._state.save_checkpoint(partition + 1, 0)

    def _queue_differing_buckets(self, partition: int) -> None:
        """Compare a partition's buckets with the records that the pass has read (rule 3)."""
        differences = self._bucket_digests.pop(partition, Counter())
        forest = self._replica.records.forest
        for family in (EXPIRING, DELETED):
            for number, digest in forest.bucket_numbers_and_digests(family, partition, 0):
                differences[family, number] ^= digest
        for (family, number), difference in differences.items():
            if difference:
                self._segments_to_check.append(TimeBucket(family, partition, number))

    async def _check_next_segments(self) -> None:
        if check := self._unfinished_bucket_check:
            self._unfinished_bucket_check = None
            self._check_bucket(check)
            return
        left, forest = _RECORDS_PER_RUN, self._replica.records.forest
        while self._segments_to_check and left > 0 and self._unfinished_bucket_check is None:
            # A write in flight would put off the correction for an interval (rule 3).
            await self._disk.wait_until_durable()
            segment = self._segments_to_check.popleft()
            if not isinstance(segment, TimeBucket):
                page, _ = self._read_leaves(segment, 1)
                await self._verify_leaves(LeafRange(segment, 1), page, is_pass=False)
                return
            self._state.suspect(segment)
            check = _BucketDigestCheck(segment, forest.digest_of_bucket(segment))
            left -= 1 + self._check_bucket(check)
        if self._unfinished_bucket_check is not None:
            # Writes that the digest includes may not have been on disk yet, so start again.
            self._unfinished_bucket_check = replace(
                self._unfinished_bucket_check, recomputed_digest=0, resume_after_id=b""
            )
            await self._disk.wait_until_durable()

    def _check_bucket(self, check: _BucketDigestCheck) -> int:
        """Recompute a time bucket's digest from its records, and correct it if needed.

        The digest is left unchanged if any record in the bucket is unreadable. The bucket stays
        suspect until its digest is right. Returns the number of records read.
        """
        records, bucket = self._replica.records, check.bucket
        if records.forest.digest_of_bucket(bucket) != check.digest_at_start:
            return 0
        count = size_bytes = 0
        while page := records.expiry_entries_in_bucket(
            bucket, check.resume_after_id, _RECORDS_PER_RUN
        ):
            for document_id, _ in page:
                if size_bytes >= SCAN_PAGE_BYTES or count == _RECORDS_PER_RUN:
                    self._unfinished_bucket_check = check
                    return count
                count, check.resume_after_id = count + 1, document_id
                try:
                    encoded = records.get_durable(document_id)
                    if encoded is None:
                        continue
                    verify(document_id, encoded)
                except Unreadable, UnsupportedFormat:
                    # The digest can't be computed without this record.
                    self._state.suspect(leaf_number_of(document_id))
                    return count
                lifetime = lifetime_of(encoded)
                size_bytes += len(encoded)
                self._background_throttle.spend_bytes(self.name, len(encoded))
                lasting = lifetime.family is LASTING
                if not lasting and records.forest.bucket_of(document_id, lifetime) == bucket:
                    check.recomputed_digest ^= digest_of(document_id, encoded)
        if records.correct_bucket_digest(bucket, check.recomputed_digest):
            self._log.warning("bucket.corrected", partition=bucket.partition)
        if records.forest.digest_of_bucket(bucket) == check.recomputed_digest:
            self._state.clear(bucket)
        return count

    async def _verify_leaves(self, span: LeafRange, page: _RecordPage, *, is_pass: bool) -> None:
        """Verify all records of some leaves, correct their digests, and replace corrupt records."""
        first, records = span.first_leaf, self._replica.records
        digests = array("Q", bytes(DIGEST_BYTES * span.leaf_count))
        width, bucket_ms = MERKLE_LEAF_COUNT // records.forest.partitions, records.forest.bucket_ms
        unverifiable: dict[int, None] = {}
        corrupt: list[DocumentId] = []
        size_bytes = span.leaf_count
        for document_id, encoded in page:
            size_bytes += len(encoded)
            leaf = leaf_number_of(document_id)
            if not is_record_valid(document_id, encoded):
                if is_record_corrupt(document_id, encoded):
                    corrupt.append(document_id)
                else:
                    self._log.warning(
                        "record.unsupported", document=format_document_id(document_id)
                    )
                unverifiable[leaf] = None
            elif (lifetime := lifetime_of(encoded)).family is LASTING:
                digests[leaf - first] ^= digest_of(document_id, encoded)
            elif is_pass:
                bucket = lifetime.family, lifetime.expires_or_purge_at_ms // bucket_ms
                self._bucket_digests[leaf // width][bucket] ^= digest_of(document_id, encoded)
        self._background_throttle.spend_bytes(self.name, size_bytes)
        uncorrected = []
        for leaf in records.forest.differing_leaves(first, digests):
            if leaf in unverifiable:
                continue
            if records.correct_leaf_digest(leaf, digests[leaf - first]):
                self._log.warning("leaf.corrected", tail=leaf)
            else:
                uncorrected.append(leaf)
                self._state.suspect(leaf)
        if not (is_pass or corrupt or uncorrected):
            self._state.clear(first)
        if not (is_pass or corrupt):
            self._unrepaired_by_leaf.pop(first, None)
        self._state.note_checked(range(first, first + span.leaf_count))
        await self._replace_corrupt_records(corrupt)

    def _read_leaves(self, first: int, count: int) -> tuple[_RecordPage, int]:
        """Read all records of up to ``count`` Merkle tree leaves, starting with leaf ``first``.

        Returns the records, and the number of the first leaf that was not read.
        """
        in_span = self._replica.records.records_in_leaf_range
        stop = min(first + count, MERKLE_LEAF_COUNT)
        page = more = in_span(LeafRange(first, stop - first), b"", _RECORDS_PER_RUN)
        while not is_last_page(more, _RECORDS_PER_RUN):
            # The last leaf may continue beyond this page.
            stop = leaf_number_of(page[-1][0]) + 1
            more = in_span(LeafRange(stop - 1, 1), page[-1][0], _RECORDS_PER_RUN)
            page += more
        return page, stop

    async def _replace_corrupt_records(self, ids: list[DocumentId]) -> None:
        left: dict[int, _Unrepaired] = {}
        for document_id in ids:
            leaf = leaf_number_of(document_id)
            self._state.suspect_durably(leaf)
            await self._replace_corrupt_record(document_id, left.setdefault(leaf, _Unrepaired()))
        # A record that is counted but has no outcome yet would be reported as repaired.
        self.corrupt_count += len(ids)
        self._unrepaired_by_leaf |= left

    async def _replace_corrupt_record(self, document_id: DocumentId, left: _Unrepaired) -> None:
        document = format_document_id(document_id)
        state_version = self._staleness_counters(document_id)
        responses = self._fetch_from_replicas(document_id)
        absent_count = 0
        for owner, pending in responses.items():
            response = await pending
            if self._staleness_counters(document_id) != state_version:
                break
            absent_count += response_confirms_record_absent(response)
            encoded = record_from_response(response)
            if encoded is None:
                continue
            try:
                verify(document_id, encoded)
                self._replica.merge_verified(document_id, encoded, vouched=True)
            except StoreError:
                continue
            await self._disk.wait_until_durable()
            self.healed_count += 1
            self._log.warning("record.healed", document=document, source=owner)
            return
        self._log.warning("record.damaged", document=document)
        if 0 < absent_count == len(responses) and self._quarantine_if_maybe_purged(document_id):
            await self._disk.wait_until_durable()
            self.quarantined_count += 1
            self._log.warning("orphan.quarantined", orphans=1)
        else:
            left.count += 1
            left.only_copy_count += absent_count == len(responses)

    def _quarantine_if_maybe_purged(self, document_id: DocumentId) -> bool:
        """Quarantine a corrupt record that no other replica has, and return whether it did."""
        replica, partition = self._replica, partition_of(document_id, self._rings.partitions)
        # The record's own timestamps cannot be trusted.
        if replica.lifecycle.has_all_tombstones_since(partition, creation_time_ms(document_id)):
            return False
        records = replica.records
        try:
            # A write may have replaced the record while the replicas were queried.
            stored = records.get_including_uncommitted(document_id)
            if stored is None or not is_record_corrupt(document_id, stored):
                return False
            replica.quarantine.add_orphan(document_id, stored)
        except Unreadable:
            # The disk cannot read a block, so the next check tries again.
            return False
        records.remove_corrupt(document_id, records.find_bucket_in_expiry_index(document_id))
        return True
