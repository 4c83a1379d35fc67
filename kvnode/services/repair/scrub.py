"""``Scrub`` verifies every record's checksum, and replaces corrupt records from other replicas.

The scrub also corrects the digests that anti-entropy repair compares. Records without a TTL are
hashed into the leaves of a Merkle tree. Tombstones and expiring records are hashed into time
*buckets* instead.

Rules
-----
1. A pass reads all records, a few at a time, and then waits for the interval.
2. A corrupt record is replaced by a valid copy from another replica, and never merged with it.
   Until a copy is found, the record stays on disk and is counted as corrupt. This node responds to
   reads of it with "unknown". No copy will ever be found if all other replicas lack the record and
   may have purged its document. The record is then quarantined, as an intact copy would be.
3. Each digest is recomputed from the records on disk. A record that the disk has lost is then
   missing from the digest, so anti-entropy fetches it again. A leaf is skipped while a write to it
   is in flight. Buckets are checked after the leaves, because a corrupt record and its replacement
   may belong to different digests.
4. A record from a newer release is left unchanged, and so is the digest that includes it.
5. A large bucket is read over several calls of ``run_once``. Its digest is corrected only if the
   bucket has not changed in the meantime.
"""

from array import array
from typing import Final

import msgspec
from msgspec.structs import replace

from kvnode.errors import CorruptRecord, StoreError, UnsupportedFormat
from kvnode.model.codec import LASTING, lifetime_of, verify
from kvnode.replica.hashtree import DIGEST_BYTES, LeafRange, digest_of, leaf_number_of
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
#: clients, so it takes only about 2 ms.
_RECORDS_PER_RUN: Final = 48

_RecordPage = list[tuple[DocumentId, bytes]]


class _BucketDigestCheck(msgspec.Struct):
    """The progress of recomputing the digest of one time bucket of records."""

    bucket: TimeBucket
    #: The bucket's digest in the Merkle trees when the check started.
    digest_at_start: int
    recomputed_digest: int = 0
    resume_after_id: bytes = b""


class Scrub(ServiceBase):
    """Verifies all stored records, replaces corrupt ones, and corrects Merkle tree digests."""

    name = "scrub"

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self.interval_s = context.settings.antientropy.interval_s
        self._next_leaf = 0
        self._buckets_to_check: list[TimeBucket] = []
        #: The bucket check that the next call of ``run_once`` continues.
        self._unfinished_bucket_check: _BucketDigestCheck | None = None
        self.completed_pass_count = 0
        self.corrupt_count = 0
        #: The number of corrupt records that were replaced by a valid copy.
        self.healed_count = 0
        self.quarantined_count = 0
        self._unrepaired_in_this_pass = self._unrepaired_in_last_pass = 0
        self._only_copies_in_this_pass = self._only_copies_in_last_pass = 0

    @property
    def unrepaired_count(self) -> int:
        """The corrupt records that are left. ``corrupt_count`` counts them again in each pass."""
        return max(self._unrepaired_in_this_pass, self._unrepaired_in_last_pass)

    @property
    def only_copy_count(self) -> int:
        """The unrepaired records that all other replicas lack, so that waiting does not help."""
        return max(self._only_copies_in_this_pass, self._only_copies_in_last_pass)

    @property
    def progress(self) -> float:
        """The fraction of the Merkle tree leaves that the current scrub pass has read."""
        return self._next_leaf / MERKLE_LEAF_COUNT

    async def run_once(self) -> RunOutcome:
        if not self._background_throttle.allowed_bytes(self.name, self._clock.monotonic_s()):
            return RunOutcome.THROTTLED
        if self._buckets_to_check or self._unfinished_bucket_check:
            check, self._unfinished_bucket_check = self._unfinished_bucket_check, None
            if check is None:
                await self._check_buckets()
            else:
                self._check_bucket(check)
            return (
                RunOutcome.BUSY
                if self._buckets_to_check or self._unfinished_bucket_check
                else self._finish_pass()
            )
        corrupt: list[DocumentId] = []
        first = self._next_leaf
        size_bytes = self._verify_next_merkle_leaves(corrupt)
        self._background_throttle.spend_bytes(self.name, size_bytes + self._next_leaf - first)
        for document_id in corrupt:
            await self._replace_corrupt_record(document_id)
            # A record that is counted but has no outcome yet would be reported as repaired.
            self.corrupt_count += 1
        if self._next_leaf < MERKLE_LEAF_COUNT:
            return RunOutcome.BUSY
        self._buckets_to_check = list(self._replica.records.forest.all_buckets())
        return RunOutcome.BUSY if self._buckets_to_check else self._finish_pass()

    def _finish_pass(self) -> RunOutcome:
        self._next_leaf = 0
        self.completed_pass_count += 1
        self._unrepaired_in_last_pass = self._unrepaired_in_this_pass
        self._only_copies_in_last_pass = self._only_copies_in_this_pass
        self._unrepaired_in_this_pass = self._only_copies_in_this_pass = 0
        return RunOutcome.IDLE

    async def _check_buckets(self) -> None:
        left, forest = _RECORDS_PER_RUN, self._replica.records.forest
        while self._buckets_to_check and left > 0 and self._unfinished_bucket_check is None:
            bucket = self._buckets_to_check.pop()
            left -= 1 + self._check_bucket(
                _BucketDigestCheck(bucket, forest.digest_of_bucket(bucket))
            )
        if self._unfinished_bucket_check is not None:
            # Writes that the digest includes may not have been on disk yet, so start again.
            self._unfinished_bucket_check = replace(
                self._unfinished_bucket_check, recomputed_digest=0, resume_after_id=b""
            )
            await self._disk.wait_until_durable()

    def _check_bucket(self, check: _BucketDigestCheck) -> int:
        """Recompute a time bucket's digest from its records, and correct it if needed.

        The digest is left unchanged if any record in the bucket is unreadable. Returns the number
        of records read.
        """
        records, bucket = self._replica.records, check.bucket
        if records.forest.digest_of_bucket(bucket) != check.digest_at_start:
            return 0
        count = size_bytes = 0
        while page := records.expiry_entries_in_bucket(
            bucket, check.resume_after_id, _RECORDS_PER_RUN
        ):
            for document_id, _ in page:
                if size_bytes >= SCAN_PAGE_BYTES:
                    self._unfinished_bucket_check = check
                    return count
                count, check.resume_after_id = count + 1, document_id
                try:
                    encoded = records.get_durable(document_id)
                    if encoded is None:
                        continue
                    verify(document_id, encoded)
                except (CorruptRecord, UnsupportedFormat):
                    # The digest can't be computed without this record.
                    return count
                lifetime = lifetime_of(encoded)
                size_bytes += len(encoded)
                self._background_throttle.spend_bytes(self.name, len(encoded))
                lasting = lifetime.family is LASTING
                if not lasting and records.forest.bucket_of(document_id, lifetime) == bucket:
                    check.recomputed_digest ^= digest_of(document_id, encoded)
        if records.correct_bucket_digest(bucket, check.recomputed_digest):
            self._log.warning("bucket.corrected", partition=bucket.partition)
        return count

    def _verify_next_merkle_leaves(self, corrupt: list[DocumentId]) -> int:
        """Verify the next Merkle tree leaves, and add the ids of corrupt records to ``corrupt``.

        Returns the number of bytes read.
        """
        first = self._next_leaf
        page, self._next_leaf = self._read_records_of_next_leaves(first)
        digests = array("Q", bytes(DIGEST_BYTES * (self._next_leaf - first)))
        unverifiable: dict[int, None] = {}
        size_bytes = 0
        for document_id, encoded in page:
            size_bytes += len(encoded)
            if not is_record_valid(document_id, encoded):
                if is_record_corrupt(document_id, encoded):
                    corrupt.append(document_id)
                else:
                    self._log.warning(
                        "record.unsupported", document=format_document_id(document_id)
                    )
                unverifiable[leaf_number_of(document_id)] = None
                continue
            if lifetime_of(encoded).family is LASTING:
                digests[leaf_number_of(document_id) - first] ^= digest_of(document_id, encoded)
        for tail in self._replica.records.forest.differing_leaves(first, digests):
            if tail not in unverifiable and self._replica.records.correct_leaf_digest(
                tail, digests[tail - first]
            ):
                self._log.warning("leaf.corrected", tail=tail)
        return size_bytes

    def _read_records_of_next_leaves(self, first: int) -> tuple[_RecordPage, int]:
        """Read all records of a few Merkle tree leaves, starting with leaf number ``first``.

        Returns the records, and the number of the first leaf that was not read.
        """
        in_span = self._replica.records.records_in_leaf_range
        stop = min(first + _LEAVES_PER_RUN, MERKLE_LEAF_COUNT)
        page = in_span(LeafRange(first, stop - first), b"", _RECORDS_PER_RUN)
        if is_last_page(page, _RECORDS_PER_RUN):
            return page, stop
        # The last leaf may continue beyond this page.
        last = leaf_number_of(page[-1][0])
        complete = [row for row in page if leaf_number_of(row[0]) < last]
        if complete:
            return complete, last
        resume_after_id = page[-1][0]
        while more := in_span(LeafRange(last, 1), resume_after_id, _RECORDS_PER_RUN):
            page += more
            resume_after_id = more[-1][0]
        return page, last + 1

    async def _replace_corrupt_record(self, document_id: DocumentId) -> None:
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
            self._unrepaired_in_this_pass += 1
            self._only_copies_in_this_pass += absent_count == len(responses)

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
        except CorruptRecord:
            # The disk cannot read a block, so the next pass tries again.
            return False
        records.remove_corrupt(document_id, records.find_bucket_in_expiry_index(document_id))
        return True
