"""``POST /admin/recoveries/candidates`` lists this node's documents that a recovery may concern.

Rules
-----
1. The index of tombstones has the time of each delete, so earlier ones are skipped without a read.
2. A tombstone without content is a candidate unless it has erased that content. Another replica may
   have the document, and lack the tombstone.
3. A key's next document leaves no trace of the deleted one. So if deleted keys can be reused, all
   records are read for later generations that were created since the period began.
"""

from typing import Final

from kvnode.admin.lookup import check_tenant
from kvnode.errors import AdminRequestRefused, MalformedAdminRequest
from kvnode.model.attributes import decode_attributes
from kvnode.model.codec import DELETED, EXPIRING, LASTING, decode, generation_of
from kvnode.model.record import Create, Record
from kvnode.model.recovery import deletion_time_ms
from kvnode.model.subjects import SUBJECT_BYTES_MAX
from kvnode.node import Node
from kvnode.runtime.work import next_iteration
from kvnode.services.repair.tree_reader import LeafRangeOrBucket, MerkleTreeReader
from kvnode.storage.keys import TimeBucket
from kvnode.topology.ids import is_secret_id
from kvnode.views.recovery import Candidates, CandidatesRequest, RecoverySelection, ScanPosition

_RECORDS_PER_PAGE: Final = 2048
#: Clients' requests are served between two slices.
_RECORDS_PER_SLICE: Final = 128


class Selector:
    """Recognises the documents of a selection. Raises MalformedAdminRequest."""

    def __init__(self, node: Node, selection: RecoverySelection) -> None:
        self.selection, self._tenant, self._subject_hash = selection, selection.tenant, None
        check_tenant(node, selection.tenant or "")
        if selection.subject is not None:
            if not 0 < len(selection.subject.encode()) <= SUBJECT_BYTES_MAX:
                raise MalformedAdminRequest(
                    f"the subject must be 1 to {SUBJECT_BYTES_MAX} bytes long"
                )
            self._tenant = selection.tenant or ""
            self._subject_hash = node.subject_hasher(self._tenant).hash(selection.subject)
        if selection.with_keys and not node.settings.documents.reuse_deleted_keys:
            raise AdminRequestRefused(
                "a document cannot return under its key, because deleted keys are not reused; run "
                "`stele config set documents.reuse_deleted_keys true` first"
            )

    def may_own(self, create: Create) -> bool:
        """Return whether a document has the tenant and the subject, or its tenant is unknown."""
        attributes = decode_attributes(create.attributes)
        if self._subject_hash is not None:
            return attributes.belongs_to(self._tenant or "", self._subject_hash)
        return self._tenant is None or attributes.tenant in (None, self._tenant)

    def is_reuse(self, record: Record) -> bool:
        """Return whether a record may have replaced a document of the period (rule 3)."""
        return bool(record.generation) and record.created_at_ms >= self.selection.since_ms

    def is_candidate(self, record: Record) -> bool:
        is_in_period = self.selection.has_time(deletion_time_ms(record))
        if record.create is None:
            return is_in_period and record.tombstone is not None and not record.tombstone.erased
        return (is_in_period or self.is_reuse(record)) and self.may_own(record.create)


async def list_candidates(node: Node, request: CandidatesRequest) -> Candidates:
    """Read one page. Raises MalformedAdminRequest, AdminRequestRefused or StoreError."""
    page, start = _Page(node, Selector(node, request.selection)), request.position
    if not start.partition < request.end_partition <= node.rings.partitions:
        raise MalformedAdminRequest(
            f"end_partition must be above the position's, and at most {node.rings.partitions}"
        )
    may_read, problem, position = node.replica.states.may_read, "", None
    for partition in range(start.partition, request.end_partition):
        if not may_read(partition):
            problem = problem or _describe_unread(node, partition)
            continue
        first = start if partition == start.partition else ScanPosition(partition)
        position = await page.read_partition(first)
        # The partition may have been fenced or moved meanwhile.
        if not may_read(partition):
            problem = "it has stopped serving a partition"
        if position is not None:
            break
    return Candidates(page.found, position, problem)


class _Page:
    """Collects the candidates among a limited number of records."""

    def __init__(self, node: Node, selector: Selector) -> None:
        self._node, self._selector, self._reader = node, selector, MerkleTreeReader(node.replica)
        self.found: list[bytes] = []
        self._records_left = _RECORDS_PER_PAGE

    async def read_partition(self, start: ScanPosition) -> ScanPosition | None:
        """Return where the next page begins, or None at the partition's end."""
        for name, segment in _segments(self._node, start.partition):
            if name < start.segment:
                continue
            after: bytes | None = (start.after or b"") if name == start.segment else b""
            while after is not None:
                if self._records_left <= 0:
                    return ScanPosition(start.partition, name, after or None)
                after = self._read_slice(segment, after)
                await next_iteration()
        return None

    def _read_slice(self, segment: LeafRangeOrBucket, after: bytes) -> bytes | None:
        selector = self._selector
        if isinstance(segment, TimeBucket) and segment.family is DELETED:
            rows, count, more = self._reader.read_recent_tombstones(
                segment, after, _RECORDS_PER_SLICE, selector.selection.since_ms
            )
        else:
            rows, count, more = self._reader.read_record_batch(segment, after, _RECORDS_PER_SLICE)
            rows = [row for row in rows if generation_of(row[1])]
        self.found += [
            stored_id
            for stored_id, encoded in rows
            if not is_secret_id(stored_id) and selector.is_candidate(decode(stored_id, encoded))
        ]
        self._records_left -= max(1, count)
        return more


def _describe_unread(node: Node, partition: int) -> str:
    if node.replica.states.owns(partition):
        return "it does not serve all its partitions yet"
    has_hints = node.replica.hints.has_hints_in_partition(partition)
    return "it has writes that have yet to reach their replicas" if has_hints else ""


def _segments(node: Node, partition: int) -> list[tuple[tuple[int, int], LeafRangeOrBucket]]:
    """Return the parts of a partition to read. Tombstones are last, because a delete adds one."""
    forest = node.replica.records.forest
    reads_all = node.settings.documents.reuse_deleted_keys
    segments: list[tuple[tuple[int, int], LeafRangeOrBucket]] = []
    if reads_all:
        segments.append(((LASTING, 0), forest.leaf_range_of_partition(partition)))
    for family in (EXPIRING, DELETED) if reads_all else (DELETED,):
        numbers = sorted(dict(forest.bucket_numbers_and_digests(family, partition, 0)))
        segments += [((family, at), TimeBucket(family, partition, at)) for at in numbers]
    return segments
