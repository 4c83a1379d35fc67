"""The query and the results of a lookup of a subject's documents, and how the results combine.

A lookup finds only *candidates*: ids for which some node has a live document of the subject. That
node may have missed a delete, so each candidate must then be read like any other document.

Rules
-----
1. Candidates come in the order of the subject index, so a page can resume after any id.
2. A page resumes only after an id that has belonged to the subject. Clients get that id, and any
   other would reveal a stranger's document.
3. A page ends where the first node has stopped, because that node may have more candidates.
4. An erasure order that any node has excludes the document, even if the others still serve it.
5. A partition's ``Coverage`` counts only replicas that vouch for their data in the layout that the
   coordinator has.
6. A deleted document is *recoverable* while any node has its content. It is no candidate, because
   nobody may read it.
7. A page has at most ``limit`` candidates, and at most as many recoverable documents.
"""

from collections.abc import Iterable, Sequence
from enum import IntEnum
from operator import attrgetter
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from kvnode.model.subjects import SUBJECT_HASH_BYTES
from kvnode.topology.ids import DOCUMENT_ID_BYTES

CANDIDATES_PER_PAGE_MAX: Final = 500
#: A page ends with the document that takes it to this size.
PAGE_BYTES_MAX: Final = 2 * 1024 * 1024

_StoredId = Annotated[bytes, Meta(min_length=DOCUMENT_ID_BYTES, max_length=DOCUMENT_ID_BYTES)]


class Coverage(IntEnum):
    """Which replicas of a partition were searched. Each level includes the lower ones."""

    #: In some active region, fewer than a majority.
    PARTIAL = 0
    #: A majority in every active region, and so every write that a strict majority acknowledged.
    MAJORITY = 1
    #: Every replica in every active region.
    ALL = 2


class ReplicaTrust(IntEnum):
    """What one node's search of a partition proves."""

    NOTHING = 0
    #: It has listed what it has, but may have lost writes (``kvnode.replica.probation``).
    ON_PROBATION = 1
    TRUSTED = 2


class SubjectQuery(msgspec.Struct, frozen=True, array_like=True):
    """A request for one page of candidates."""

    tenant: str
    #: If it is all zeros, every hint is reported.
    subject_hash: Annotated[
        bytes, Meta(min_length=SUBJECT_HASH_BYTES, max_length=SUBJECT_HASH_BYTES)
    ]
    #: None for the first page.
    after: _StoredId | None
    #: With 0, a node only reports its hints.
    limit: Annotated[int, Meta(ge=0, le=CANDIDATES_PER_PAGE_MAX)]
    #: Whether the response should list recoverable documents.
    with_recoverable: bool = False


class ListedDocument(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's undeleted document of the subject."""

    stored_id: _StoredId
    #: Tells the generations of a key apart.
    created_at_ms: int
    size_bytes: int
    #: Whether one of the node's erasure orders covers the document.
    is_erased: bool


class RecoverableDocument(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A deleted document of the subject whose content a node still has (rule 6)."""

    stored_id: _StoredId
    deleted_at_ms: int


class NodeListing(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One node's response to a ``SubjectQuery``."""

    documents: list[ListedDocument]
    #: Where the node has stopped, or None if it has no more.
    resume_after: _StoredId | None
    #: The epoch of its region's layout, to which ``trust`` refers.
    layout_epoch: int
    #: A ``ReplicaTrust`` for each partition.
    trust: bytes
    #: Whether it has a hint that may be the only copy of one of the subject's writes.
    has_hints: bool
    recoverable: list[RecoverableDocument] = []


class SubjectCandidates(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One page of candidates from all nodes."""

    stored_ids: list[_StoredId]
    #: None on the last page.
    resume_after: _StoredId | None
    #: A ``Coverage`` for each partition.
    coverage: bytes
    #: Whether a write may be on none of the replicas: a node has such a hint, or did not respond.
    may_be_hinted: bool
    recoverable: list[RecoverableDocument] = []


def index_position(stored_id: bytes) -> bytes:
    """Return the sort key of an id in the subject index (``kvnode.storage.keys``)."""
    return stored_id[14:] + stored_id[:14]


def merge_listings(listings: Sequence[NodeListing], limit: int) -> tuple[list[bytes], bytes | None]:
    """Return one page of candidates, and the id after which the next page starts, if any."""
    stops = [listing.resume_after for listing in listings if listing.resume_after is not None]
    deleted = {found.stored_id for listing in listings for found in listing.recoverable}
    if len(deleted) > limit:
        stops.append(sorted(deleted, key=index_position)[limit - 1])
    stop = min(stops, key=index_position, default=None)
    listed = [document for listing in listings for document in listing.documents]
    erased = {(found.stored_id, found.created_at_ms) for found in listed if found.is_erased}
    sizes: dict[bytes, int] = {}
    for found in listed:
        is_in_page = stop is None or index_position(found.stored_id) <= index_position(stop)
        if is_in_page and (found.stored_id, found.created_at_ms) not in erased:
            sizes[found.stored_id] = max(found.size_bytes, sizes.get(found.stored_id, 0))
    page: list[bytes] = []
    page_bytes = 0
    for stored_id in sorted(sizes, key=index_position):
        if len(page) == limit or page_bytes >= PAGE_BYTES_MAX:
            return page, page[-1]
        page.append(stored_id)
        page_bytes += sizes[stored_id]
    return page, stop


def merge_recoverable(
    listings: Iterable[NodeListing], stop: bytes | None
) -> list[RecoverableDocument]:
    """Return the recoverable documents of a page that ends with the id ``stop`` (rule 6)."""
    by_id: dict[bytes, RecoverableDocument] = {}
    for listing in listings:
        for found in listing.recoverable:
            if stop is None or index_position(found.stored_id) <= index_position(stop):
                known = by_id.get(found.stored_id, found)
                by_id[found.stored_id] = max(known, found, key=attrgetter("deleted_at_ms"))
    return [*by_id.values()]


def coverage_in_region(trust: Iterable[int], majority: int) -> Coverage:
    """Return a partition's coverage in one region, given the trust in each of its replicas."""
    levels = list(trust)
    if all(levels):
        return Coverage.ALL
    is_majority = levels.count(ReplicaTrust.TRUSTED) >= majority
    return Coverage.MAJORITY if is_majority else Coverage.PARTIAL
