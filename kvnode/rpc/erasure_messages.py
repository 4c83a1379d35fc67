"""The fields of the RPC requests and responses about erasures. PROTOCOL.md lists them."""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from kvnode.model.erasure_order import ErasureOrder, RawErasureId, TenantName, UnixTimeMs
from kvnode.model.subjects import SUBJECT_HASH_BYTES
from kvnode.rpc.schema import FieldStruct, RawDocumentId
from kvnode.topology.ids import NodeId
from kvnode.views.erasure import DOCUMENTS_PER_PAGE_MAX, PAGES_PER_ERASURE_MAX

ORDERS_PER_MESSAGE_MAX: Final = 1024
#: The limit on the documents that one node lists for a subject.
FOUND_IDS_MAX: Final = 10_000
#: The limit on the copies that ``stele recover`` has created of one document, directly or not.
RECOVERED_COPIES_MAX: Final = 12

#: The values of ``error_message`` with which a node may still serve one of an order's documents.
#: Coordinators compare these texts, so they must not change.
UNREADABLE_ROWS: Final = "part of its database is unreadable; `stele doctor` shows the repair"
REBUILDING: Final = "it is rebuilding or handing over a partition with such a document"
MISDATED: Final = (
    "a wrong clock has dated one of the documents in the future; erase it by its id, "
    "which a dry run lists, and then repeat this erasure"
)

_SubjectHash = Annotated[bytes, Meta(min_length=SUBJECT_HASH_BYTES, max_length=SUBJECT_HASH_BYTES)]
_OrderIds = Annotated[list[RawErasureId], Meta(max_length=ORDERS_PER_MESSAGE_MAX)]


class SetPage(FieldStruct):
    """ERASE_PAGE."""

    erasure_id: RawErasureId
    page: Annotated[int, Meta(ge=0, lt=PAGES_PER_ERASURE_MAX)]
    #: Each id with its encoded, erasing tombstone.
    tombstones: Annotated[
        list[tuple[RawDocumentId, bytes]],
        Meta(max_length=DOCUMENTS_PER_PAGE_MAX * (1 + RECOVERED_COPIES_MAX)),
    ]


class ProgressQuery(FieldStruct):
    """ERASURE_PROGRESS."""

    erasure_id: RawErasureId
    #: The number of a set's pages, or None for an order.
    page_count: Annotated[int, Meta(ge=0, le=PAGES_PER_ERASURE_MAX)] | None


class DocumentProgress(msgspec.Struct, array_like=True):
    """The response to ERASE: the state of one document's erasure on one node."""

    #: When the work finished or failed, on the node's clock, or None while it is in progress.
    ended_at_ms: UnixTimeMs | None = None
    #: Why the work has failed, or what delays it while it is in progress. Normally empty.
    error_message: str = ""
    #: The kinds of rows that still had the content when the request arrived.
    locations_with_content: list[str] = []
    rewritten_bytes: int = 0
    #: The directories of the node's old databases, which may still contain the content.
    old_database_directories: list[str] = []


class BackupCoverage(msgspec.Struct, frozen=True, array_like=True):
    """Whether the followed backup has been updated since a node dropped an order's content."""

    backup_id: str
    is_covered: bool


class NodeProgress(DocumentProgress):
    """The response to ERASURE_PROGRESS: the state of one erasure on one node."""

    #: False if the node lacks the order, or a page of the set.
    is_known: bool = False
    #: Whether the content can no longer be read from the node.
    is_dropped: bool = False
    #: How much of the current step is done. The steps are dropping and rewriting.
    fraction_done: float = 0.0
    #: The remaining fields are for orders (``kvnode.replica.erasure_orders.OrderState``).
    order: ErasureOrder | None = None
    erased_counts: list[tuple[int, int]] = []
    unattributed_counts: list[tuple[int, int]] = []
    is_dry_run: bool = False
    #: Always true. These two keep the positions of the later fields.
    can_search_orders: bool = True
    can_count_spared: bool = True
    #: None until the order has searched all rows.
    spared_counts: list[tuple[int, int]] | None = None
    #: What a confirmation does not cover. None before it.
    caveats: list[str] | None = None
    #: None if the node knows no followed backup.
    backup: BackupCoverage | None = None
    #: Whether the order may stand for a repeat (``kvnode.services.removal.repeats``).
    is_reusable: bool = False

    @property
    def is_clean(self) -> bool:
        """Whether the node's database has no file with the content."""
        return self.ended_at_ms is not None and not self.error_message

    @property
    def has_kept_document(self) -> bool:
        """Whether the node has met a row that it could not drop, and that it may still serve."""
        return self.error_message in (UNREADABLE_ROWS, REBUILDING, MISDATED)

    @property
    def has_dropped_what_it_can(self) -> bool:
        """Whether the node has searched its rows for an order, whatever it had to keep."""
        is_blocked = self.error_message in (UNREADABLE_ROWS, REBUILDING)
        return self.is_dropped or is_blocked or self.spared_counts is not None

    def failed(self, message: str, now_ms: int) -> NodeProgress:
        return msgspec.structs.replace(self, ended_at_ms=now_ms, error_message=message)


class SearchRequest(FieldStruct):
    """SEARCH_SUBJECT."""

    tenant: TenantName
    #: None before the erasure of a tenant, for which no documents are searched.
    subject_hash: _SubjectHash | None
    created_until_ms: UnixTimeMs | None


class SearchResult(FieldStruct):
    """The response to SEARCH_SUBJECT."""

    now_ms: UnixTimeMs
    #: The latest order for the same subject or tenant.
    earlier_order_id: RawErasureId | None
    ids: Annotated[list[RawDocumentId], Meta(max_length=FOUND_IDS_MAX)] = msgspec.field(
        default_factory=list
    )
    #: When the newest of those documents was created.
    newest_created_at_ms: int = 0
    #: Why the node may have more documents than ``ids``; normally empty.
    unchecked_reason: str = ""


class OrderOffer(FieldStruct):
    """OFFER_ORDERS."""

    ids: _OrderIds
    sender: NodeId


class OfferResponse(FieldStruct):
    """The response to OFFER_ORDERS."""

    #: The id of the receiver's incarnation.
    process: bytes
    lacking: _OrderIds
    #: Whether the receiver has orders that it has yet to offer to the sender.
    has_more_to_offer: bool


class Orders(FieldStruct):
    """STORE_ORDERS."""

    orders: Annotated[list[ErasureOrder], Meta(max_length=ORDERS_PER_MESSAGE_MAX)]
    is_dry_run: bool = False


class SubjectRequest(FieldStruct):
    """ERASE_SUBJECT, with a subject's hash, and SUBJECT_ERASURE, with an erasure's id."""

    tenant: TenantName
    hash_or_id: RawErasureId
