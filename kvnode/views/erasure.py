"""The requests and responses of the admin routes ``lookup``, ``erase`` and ``erasures/...``."""

from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec

# `stele rm` imports this module, and must start quickly.
if TYPE_CHECKING:
    from kvnode.views.nodes import ReplicaView

DocumentState = Literal["stored", "erased", "not_found"]
ErasureResult = Literal["erased", "already_erased", "not_found"]
#: The result of erasing a document, by the state that it had before.
ERASURE_RESULTS: Final[dict[DocumentState, ErasureResult]] = {
    "stored": "erased",
    "erased": "already_erased",
    "not_found": "not_found",
}


def describe_secret_id(text: str) -> str:
    """Return the error for a secret's id where only a document's is accepted."""
    return (
        f"{text} is the id of a secret, not of a document, and only its ticket opens it; use "
        "`stele secret take` with its ticket, `stele secret status` with its handle, or `stele "
        "erase` to erase it"
    )


class DocumentSelector(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """Selects a document. It must have exactly one of ``id`` and ``key``."""

    id: str | None = None
    key: str | None = None
    tenant: str = ""


class LookupRequest(DocumentSelector, forbid_unknown_fields=True, omit_defaults=True):
    """Body of ``POST /admin/lookup``."""

    #: Whether to report a key's newest generation, which means waiting for every node.
    with_generation: bool = False


class DocumentLookup(msgspec.Struct):
    """Response to ``POST /admin/lookup``: whether the cluster has a document."""

    id: str
    tenant: str
    #: The search ends at the first copy of a "stored" document, and the other fields stay empty.
    state: DocumentState
    #: The time of the id's tombstone, if it has one.
    deleted_at_ms: int | None = None
    #: The nodes that may have the document but could not be checked, each with the reason.
    unchecked_nodes: dict[str, str] = {}
    #: Other tenants that have a document with this id or key. The default tenant is "".
    other_tenants: list[str] = []
    #: The key's newest generation, if it was requested and enough replicas could be read.
    generation: int | None = None

    @property
    def is_certainly_missing(self) -> bool:
        """Whether every node was checked, and none has the document or has erased it."""
        return self.state == "not_found" and not self.unchecked_nodes


def has_content(replicas: Sequence[ReplicaView]) -> bool:
    """Return whether any node has a document's content in its record or in quarantine."""
    return any(
        view.quarantine_state or (view.record and view.record.size_bytes is not None)
        for view in replicas
    )


def unchecked_nodes(replicas: Sequence[ReplicaView], fetched: Container[str]) -> dict[str, str]:
    """Return the nodes whose state of a document is unknown, each with the reason.

    A view does not show what a hint contains, or whether a tombstone erases. ``fetched`` has the
    nodes whose record or hint the caller has read.
    """

    def reason(view: ReplicaView) -> str:
        if not view.has_responded:
            return view.failure_reason
        if view.is_corrupt:
            return "its record is unreadable"
        if view.node in fetched:
            return ""
        if view.hinted_handoff_targets:
            return "its hint could not be read"
        return "its tombstone could not be read" if view.record and view.is_owner else ""

    return {view.node: text for view in replicas if (text := reason(view))}


class EraseRequest(DocumentSelector, forbid_unknown_fields=True, omit_defaults=True):
    """Body of ``POST /admin/erase``."""

    #: The requesting user, for the log. A secure cluster uses the authenticated name instead.
    requested_by: str = msgspec.field(default="", name="by")
    #: From an earlier receipt, to poll that erasure instead of starting another.
    erased_at_ms: int | None = None
    #: Erase the id even if no node has the document.
    missing_ok: bool = False
    #: The generation of a key to erase, instead of its newest. A poll takes it from the receipt.
    generation: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)] | None = None


class NodeErasureReceipt(msgspec.Struct):
    """The progress or result of an erasure on one node."""

    node: str
    region: str
    #: "confirmed": no file on the node contains the content. "partial": the database is clean, but
    #: one of ``old_database_directories`` may still contain it. "interrupted": the node lacks a
    #: page of the set or has restarted, so the erasure must be repeated.
    state: Literal["confirmed", "partial", "running", "failed", "unreachable", "interrupted"]
    #: When the content became unreadable in the node's files, in UTC on its own clock.
    completed_at: str | None = None
    #: The kinds of rows that still had the content when the node received the request.
    removed_from: list[str] = []
    #: What the node has written meanwhile to destroy keys, and to rewrite tables.
    rewritten_bytes: int = 0
    #: Old databases and stray files in the node's directory. An erasure does not cover them.
    old_database_directories: list[str] = msgspec.field(default_factory=list, name="set_aside")
    #: Why the state is "failed", "unreachable" or "interrupted", or what delays a "running" node.
    reason: str = ""
    #: Whether the covered content can no longer be read from the node.
    is_dropped: bool = False
    #: How much of the current step is done, from 0 to 1. The steps are dropping and erasing.
    progress: float = 0.0
    #: Whether the node may have a subject's document that is dated after the cutoff, although it
    #: was created before the request. That is possible only if the first search was incomplete, or
    #: has found such a document.
    may_have_earlier_document: bool = False
    #: Why the node's device may keep what was erased from its files. This affects no state.
    caveats: list[str] = []


class UnwipedNode(msgspec.Struct):
    """A former node whose disk may have content, because nobody has confirmed that it is wiped."""

    node: str
    region: str
    #: What happened to the node, such as "it was replaced".
    reason: str


class ErasureReceipt(msgspec.Struct):
    """Response to ``POST /admin/erase``: the state of an erasure on all nodes."""

    cluster_id: str
    id: str
    tenant: str
    requested_by: str
    erased_at: str
    erased_at_ms: int
    #: Every member of every region.
    nodes: list[NodeErasureReceipt]
    #: The time up to which the latest backup is complete; None if the cluster knows of none.
    last_backup_at: str | None
    #: What the erasure found. None in the response to a poll.
    result: ErasureResult | None = None
    #: The key's generation that was erased, with all earlier ones. None if the document has no
    #: key, or if too few replicas could be read.
    generation: int | None = None
    #: The ids of the copies that ``stele recover`` created, which are erased too.
    recovered_copies: list[str] = []
    unwiped_nodes: list[UnwipedNode] = []


#: The limit on the documents in one page of an erasure.
DOCUMENTS_PER_PAGE_MAX: Final = 500
#: The limit on the pages of one erasure.
PAGES_PER_ERASURE_MAX: Final = 2000
#: Identifies an erasure: 16 random bytes in hexadecimal.
ErasureId = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$(?!\n)")]
_UnixTimeMs = Annotated[int, msgspec.Meta(ge=0, le=1 << 47)]


class DocumentToErase(DocumentSelector, forbid_unknown_fields=True, omit_defaults=True):
    """One document of a set."""

    #: The generation of a key to erase, with all earlier ones. By default, this is its newest.
    generation: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)] | None = None
    #: The time of an earlier erasure that is being repeated. A key's document that was created
    #: since is spared whatever its generation, because generations restart after a purge.
    created_until_ms: _UnixTimeMs | None = None


class _ErasureRequest(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    #: The requesting user, for the log. A secure cluster uses the authenticated name instead.
    requested_by: str = msgspec.field(default="", name="by")
    #: Erase even if no node has a document, because its content may still be in the files.
    missing_ok: bool = False
    #: Only report what would be erased.
    dry_run: bool = False


class EraseDocumentsRequest(_ErasureRequest, forbid_unknown_fields=True, omit_defaults=True):
    """Body of ``POST /admin/erasures/documents``: one page of a set of documents.

    A repeated request may erase a key's next document, unless it specifies the generation. A dry
    run returns the generations.
    """

    #: The caller chooses the id, and uses it for all pages of the set.
    erasure: ErasureId
    #: The pages are numbered from 0.
    page: Annotated[int, msgspec.Meta(ge=0, lt=PAGES_PER_ERASURE_MAX)]
    documents: Annotated[list[DocumentToErase], msgspec.Meta(max_length=DOCUMENTS_PER_PAGE_MAX)]
    #: Whether an earlier erasure is being repeated, so that a key which is not found must stay
    #: free.
    is_replay: bool = False


class ErasedDocument(msgspec.Struct):
    """What an erasure found of one document."""

    id: str
    tenant: str
    #: None if the document could not be erased; ``error`` then has the reason.
    result: ErasureResult | None
    #: The key's generation that was erased, with all earlier ones. None if it has no key, or if
    #: too few replicas could be read.
    generation: int | None = None
    #: The ids of the copies that ``stele recover`` created, which were erased too.
    recovered_copies: list[str] = []
    #: As in ``DocumentLookup``.
    unchecked_nodes: dict[str, str] = {}
    other_tenants: list[str] = []
    error: str = ""
    #: The documents that a limit on the generation or the time has spared: the key's later
    #: document, and its copies. None if a node was not checked.
    remaining: int | None = None
    #: Whether no tombstone was stored for the key, so that this set does not rewrite its files.
    is_skipped: bool = False


class ErasedDocuments(msgspec.Struct):
    """Response to ``POST /admin/erasures/documents``, in the order of the request."""

    requested_by: str
    erased_at_ms: int
    documents: list[ErasedDocument]
    #: A key's document is spared only if it is dated more than this after ``created_until_ms``.
    clock_tolerance_ms: int = 0
    #: The part of ``erased_at_ms`` that is due to an unconfirmed jump of the clocks.
    clock_lead_ms: int = 0


class _OrderRequest(_ErasureRequest, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    #: Respond before the cutoff has passed, so that several orders can share one wait. The caller
    #: must then wait for the response's ``wait_s``.
    no_wait: bool = False


class EraseSubjectRequest(_OrderRequest, forbid_unknown_fields=True, omit_defaults=True):
    """Body of ``POST /admin/erasures/subject``."""

    subject: str
    tenant: str = ""
    #: From an earlier receipt, to spare the documents that were created since.
    created_until_ms: _UnixTimeMs | None = None


class EraseTenantRequest(_OrderRequest, forbid_unknown_fields=True, omit_defaults=True):
    """Body of ``POST /admin/erasures/tenant``. The tenant must have a name.

    Only a scan shows whether the tenant has documents, so the order is stored in any case.
    """

    tenant: str
    #: From an earlier receipt, to spare the documents that were created since.
    created_until_ms: _UnixTimeMs | None = None


class ReplayRequest(_OrderRequest, forbid_unknown_fields=True, omit_defaults=True):
    """Body of ``POST /admin/erasures/replay``. The order is stored even if it finds nothing."""

    #: As ``POST /subjects/erase`` returned it.
    receipt: str


class VerifyReceiptsRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``POST /admin/erasures/verify``: receipts that applications have received."""

    receipts: Annotated[list[str], msgspec.Meta(max_length=DOCUMENTS_PER_PAGE_MAX)]


class VerifiedReceipts(msgspec.Struct):
    """Response to ``POST /admin/erasures/verify``."""

    #: For each receipt, why this cluster rejects it, or "" if it is valid.
    errors: list[str]


class ErasureStatusRequest(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """Body of ``POST /admin/erasures/status``."""

    erasure: ErasureId
    #: For a set of documents, the number of its pages. The request then starts the file rewrite.
    pages: Annotated[int, msgspec.Meta(ge=0, le=PAGES_PER_ERASURE_MAX)] | None = None


class ErasureStatus(msgspec.Struct):
    """The state of an erasure on all nodes."""

    cluster_id: str
    #: None if there is nothing to poll: after a subject's dry run, or if it was not found.
    erasure: str | None
    #: Every member of every region that is not declared gone. In a dry run, "confirmed" means that
    #: the node was searched.
    nodes: list[NodeErasureReceipt]
    unwiped_nodes: list[UnwipedNode]
    #: The time up to which the latest backup is complete; None if the cluster knows of none.
    last_backup_at: str | None
    #: The other fields describe the erasure of a subject or a tenant, as far as the responding
    #: nodes have got. "already_erased" means that it found nothing, but an earlier one exists.
    result: ErasureResult | None = None
    document_count: int = 0
    #: For a tenant, the documents that name no tenant, and so were not erased.
    unattributed_count: int = 0
    #: For a subject's dry run, the ids of its documents. Only some are listed if there are many.
    ids: list[str] = []
    erased_at_ms: int | None = None
    #: The erasure covers the documents that were created up to this time.
    created_until_ms: int | None = None
    #: Set only in the response to the request that starts the erasure.
    requested_by: str = ""
    #: After ``no_wait``, how long a new document may still be erased.
    wait_s: float = 0.0
    #: For a subject, its documents of any date that the nodes still have. None if that is unknown.
    remaining: int | None = None
    #: Whether a later poll will have ``remaining``, because nodes are rewriting their files again.
    is_remaining_pending: bool = False
    #: For a tenant, the documents that the scan has spared because of their date; None until every
    #: node has reported. A hint may move during a scan, so only a second order can confirm a 0.
    spared_count: int | None = None
    #: For a subject, whether no restore of the followed backup brings its documents back. None if
    #: no backup follows the cluster.
    backed_up: bool | None = None
