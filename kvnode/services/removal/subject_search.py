"""Searches this node for a subject's documents, before an erasure, after it, or in its dry run.

Indexes make the cost follow the subject. A search is still limited in rows and in time, because a
request waits for it, and a node that responds late counts as unreachable. An incomplete search
leads to an order, whose execution has no limit.

Outside a dry run, a search also ends the repeats of the subject's takes, as it may lead to no order
(``kvnode.replica.kept_documents``, rule 4). That comes last, as a take may finish meanwhile.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from kvnode.errors import StoreError
from kvnode.model.attributes import StoredAttributes, decode_attributes
from kvnode.model.codec import decode
from kvnode.model.erasure_order import ErasureOrder
from kvnode.model.record import Create
from kvnode.model.recovery import original_date_ms
from kvnode.model.subjects import SUBJECT_PREFIX_BYTES
from kvnode.replica.copies import pages_of_subject_copies
from kvnode.replica.replica import Replica
from kvnode.rpc.erasure_messages import FOUND_IDS_MAX, SearchRequest, SearchResult
from kvnode.runtime.work import next_iteration

_ROWS_PER_SLICE: Final = 64
#: The limit on the votes, hints, outbox entries and quarantined copies that are searched.
_OTHER_ROWS_MAX: Final = 4096

#: A document's id, and its create if the row has one.
_Row = tuple[bytes, Create | None]


async def search_subject(
    replica: Replica,
    request: SearchRequest,
    now_ms: int,
    is_late: Callable[[], bool],
    *,
    is_dry_run: bool = False,
) -> SearchResult:
    """Return the documents of a subject that this node has, live or not."""
    tenant, subject_hash = request.tenant, request.subject_hash
    earlier = replica.erasure_orders.latest_for(tenant, subject_hash or b"")
    result = SearchResult(now_ms, earlier.id if earlier else None)
    if subject_hash is None:
        return result

    def concerns(attributes: StoredAttributes) -> bool:
        return subject_hash in attributes.subjects and (attributes.tenant or "") == tenant

    prefix = subject_hash[:SUBJECT_PREFIX_BYTES]
    await _add_documents(result, replica, prefix, concerns, request.created_until_ms, is_late)
    if not is_dry_run:
        replica.kept_documents.drop_matching(prefix, concerns, request.created_until_ms)
    return result


async def search_order(
    replica: Replica, order: ErasureOrder, now_ms: int, is_late: Callable[[], bool]
) -> SearchResult:
    """Return the documents on this node that a subject's order covers, live or not."""
    state = replica.erasure_orders.states.get(order.id)
    result = SearchResult(now_ms, order.id if state and state.has_found_documents else None)
    if not order.subject_prefix:
        return result
    return await _add_documents(
        result, replica, order.subject_prefix, order.concerns, order.created_until_ms, is_late
    )


async def _add_documents(
    result: SearchResult,
    replica: Replica,
    prefix: bytes,
    concerns: Callable[[StoredAttributes], bool],
    until_ms: int | None,
    is_late: Callable[[], bool],
) -> SearchResult:
    async def search(rows: Iterator[_Row], limit: int) -> None:
        for number, (document_id, create) in enumerate(islice(rows, limit), 1):
            if create is not None and (until_ms is None or original_date_ms(create) <= until_ms):
                attributes = decode_attributes(create.attributes)
                if concerns(attributes):
                    result.ids.append(document_id)
                    newest_ms = max(result.newest_created_at_ms, original_date_ms(create))
                    result.newest_created_at_ms = newest_ms
            if number % _ROWS_PER_SLICE == 0:
                await next_iteration()
            if is_late():
                break
        if next(rows, None) is not None:
            result.unchecked_reason = "it has more documents or queued writes than a search covers"

    gaps: list[tuple[bytes, bytes]] = []
    try:
        await search(_indexed_records(replica, prefix, gaps), FOUND_IDS_MAX)
        await search(_other_rows(replica, prefix), _OTHER_ROWS_MAX)
    except StoreError as error:
        result.unchecked_reason = f"one of its records is unreadable: {error}"
    if gaps:
        result.unchecked_reason = "part of its index of subjects is unreadable"
    result.ids = list(dict.fromkeys(result.ids))[:FOUND_IDS_MAX]
    return result


def _indexed_records(
    replica: Replica, prefix: bytes, gaps: list[tuple[bytes, bytes]]
) -> Iterator[_Row]:
    for document_id in replica.records.subjects.candidates(prefix, gaps):
        found = replica.get(document_id)
        yield document_id, found[0].create if found else None


def _other_rows(replica: Replica, prefix: bytes) -> Iterator[_Row]:
    for document_id in list(replica.votes.open):
        vote = replica.votes.get(document_id)
        yield document_id, vote.proposal.record.create if vote else None
    for page in pages_of_subject_copies(replica, prefix):
        if not page:
            # The outbox has read many entries that have no record, which counts as a slice.
            yield from [(b"", None)] * _ROWS_PER_SLICE
        for copy in page:
            yield copy.document_id, decode(copy.document_id, copy.encoded_record).create
