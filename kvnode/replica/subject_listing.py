"""Lists one page of this node's documents of a subject (``kvnode.model.subject_lookup``).

It reads only the subject's index rows and their records, so its cost follows the subject. It omits
the documents that have expired on every clock. Any other expiry is left to the read that follows,
because this node's clock may be wrong.
"""

from collections.abc import Callable
from itertools import islice
from typing import Final

from kvnode.errors import Unreadable, UnsupportedFormat
from kvnode.model.attributes import decode_attributes
from kvnode.model.codec import decode
from kvnode.model.record import Record, Status, merge
from kvnode.model.recovery import deletion_time_ms, why_not_recoverable
from kvnode.model.subject_lookup import (
    PAGE_BYTES_MAX,
    ListedDocument,
    NodeListing,
    RecoverableDocument,
    ReplicaTrust,
    SubjectQuery,
)
from kvnode.model.subjects import SUBJECT_PREFIX_BYTES
from kvnode.replica.replica import Replica
from kvnode.rpc.response_types import FetchCaveat
from kvnode.runtime.work import next_iteration
from kvnode.topology.ids import is_secret_id, partition_of

#: The limit on the subject's records that one page examines, including deleted and expired ones.
_RECORDS_PER_PAGE_MAX: Final = 1000
_ROWS_PER_SLICE: Final = 64
#: The limit on the subject's hints that are compared with this node's records.
_COMPARED_HINTS_MAX: Final = 256


async def list_subject(
    replica: Replica, query: SubjectQuery, partitions: int, layout_epoch: Callable[[], int]
) -> NodeListing:
    """Return this node's part of a page. Raises StoreError if the database fails."""
    if not query.limit:
        return NodeListing([], None, layout_epoch(), b"", _has_hints(replica, query, partitions))
    epoch, trust_before = layout_epoch(), _trust_by_partition(replica, partitions)
    unreadable: set[int] = set()
    gaps: list[tuple[bytes, bytes]] = []
    recoverable: list[RecoverableDocument] = []
    documents, resume_after = await _scan(replica, query, recoverable, gaps, unreadable, partitions)
    # A partition may have been fenced or rebuilt during the scan.
    trust = bytearray(map(min, trust_before, _trust_by_partition(replica, partitions), strict=True))
    for partition in range(partitions) if gaps or epoch != layout_epoch() else unreadable:
        trust[partition] = ReplicaTrust.NOTHING
    has_hints = _has_hints(replica, query, partitions)
    return NodeListing(documents, resume_after, epoch, bytes(trust), has_hints, recoverable)


async def _scan(
    replica: Replica,
    query: SubjectQuery,
    recoverable: list[RecoverableDocument],
    gaps: list[tuple[bytes, bytes]],
    unreadable: set[int],
    partitions: int,
) -> tuple[list[ListedDocument], bytes | None]:
    """Return the documents, and the id after which there are more.

    Deleted documents are added to ``recoverable``, unreadable parts of the index to ``gaps``, and
    the partitions of unreadable records to ``unreadable``.
    """
    prefix = query.subject_hash[:SUBJECT_PREFIX_BYTES]
    documents: list[ListedDocument] = []
    last_id, record_count, page_bytes = None, 0, 0
    passed_ms = replica.lifecycle.time_passed_on_all_clocks_ms()
    rows = replica.records.subjects.candidates(prefix, gaps, query.after)
    for number, stored_id in enumerate(rows, 1):
        if number % _ROWS_PER_SLICE == 0:
            await next_iteration()
        try:
            record = _record_of_subject(replica, stored_id, query)
        except Unreadable, UnsupportedFormat:
            unreadable.add(partition_of(stored_id, partitions))
            continue
        if record is None or (create := record.create) is None:
            continue
        is_full = len(documents) == query.limit or record_count == _RECORDS_PER_PAGE_MAX
        # The coordinator drops the last of these, whose presence shows that there are more.
        is_full |= len(recoverable) > query.limit
        if is_full or page_bytes >= PAGE_BYTES_MAX:
            return documents, last_id
        size_bytes = len(create.content)
        last_id, record_count, page_bytes = stored_id, record_count + 1, page_bytes + size_bytes
        if record.status(passed_ms) is Status.ACTIVE:
            is_erased = replica.erasure_orders.covering(create) is not None
            documents.append(ListedDocument(stored_id, create.created_at_ms, size_bytes, is_erased))
        elif query.with_recoverable and _is_recoverable(replica, stored_id, record, passed_ms):
            recoverable.append(RecoverableDocument(stored_id, deletion_time_ms(record) or 0))
    return documents, None


def _is_recoverable(replica: Replica, stored_id: bytes, record: Record, now_ms: int) -> bool:
    return not (
        is_secret_id(stored_id)
        or why_not_recoverable(record, now_ms, replica.lifecycle.content_expiry_ms(record))
        or replica.erasure_orders.covering(record.create)
    )


def _record_of_subject(replica: Replica, stored_id: bytes, query: SubjectQuery) -> Record | None:
    """Return the record of an index row, unless it only shares the prefix of the subject's hash."""
    found = replica.get(stored_id)
    if found is None or found[0].create is None:
        return None
    attributes = decode_attributes(found[0].create.attributes)
    return found[0] if attributes.belongs_to(query.tenant, query.subject_hash) else None


def _trust_by_partition(replica: Replica, partitions: int) -> list[ReplicaTrust]:
    states = replica.states

    def trust(partition: int) -> ReplicaTrust:
        if not states.may_read(partition):
            return ReplicaTrust.NOTHING
        is_on_probation = states.read_caveat(partition) is FetchCaveat.ON_PROBATION
        return ReplicaTrust.ON_PROBATION if is_on_probation else ReplicaTrust.TRUSTED

    return [*map(trust, range(partitions))]


def _has_hints(replica: Replica, query: SubjectQuery, partitions: int) -> bool:
    """Return whether a hint on this node may be the only copy of a write that concerns a query."""
    hints = replica.hints
    if not hints.stored_count:
        return False
    if not any(query.subject_hash) or any(
        not replica.states.owns(partition) and hints.has_hints_in_partition(partition)
        for partition in range(partitions)
    ):
        return True
    # A replica may lack the record of its own hint: it has rejected it, or became a replica later.
    candidates = hints.subjects.candidates(query.subject_hash[:SUBJECT_PREFIX_BYTES])
    ids = [*islice(candidates, _COMPARED_HINTS_MAX + 1)]
    return len(ids) > _COMPARED_HINTS_MAX or any(_lacks_hinted(replica, each) for each in ids)


def _lacks_hinted(replica: Replica, stored_id: bytes) -> bool:
    """Return whether this node's hints for a document may be newer than its record."""
    try:
        hint, held = replica.hints.merge_hints_for_document(stored_id, 0), replica.get(stored_id)
        return hint is not None and (
            held is None or merge(held[0], decode(stored_id, hint)) != held[0]
        )
    except Unreadable, UnsupportedFormat:
        return True
