"""The requests and responses of ``POST /admin/lookup`` and ``POST /admin/erase``."""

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
    #: The key's newest generation, if it was requested and the id has generations.
    generation: int | None = None

    @property
    def is_certainly_missing(self) -> bool:
        """Whether every node was checked, and none has the document or has erased it."""
        return self.state == "not_found" and not self.unchecked_nodes


def has_content(replicas: "Sequence[ReplicaView]") -> bool:
    """Return whether any node has a document's content in its record or in quarantine."""
    return any(
        view.quarantine_state or (view.record and view.record.size_bytes is not None)
        for view in replicas
    )


def unchecked_nodes(replicas: "Sequence[ReplicaView]", fetched: Container[str]) -> dict[str, str]:
    """Return the nodes whose state of a document is unknown, each with the reason.

    A view does not show what a hint contains, or whether a tombstone erases. ``fetched`` has the
    nodes whose record or hint the caller has read.
    """

    def reason(view: "ReplicaView") -> str:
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
    #: Erase the id even if no node has the document. Release 0.2 rejects this field.
    missing_ok: bool = False
    #: The generation of a key to erase, instead of its newest. A poll takes it from the receipt.
    generation: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)] | None = None


class NodeErasureReceipt(msgspec.Struct):
    """The progress or result of an erasure on one node."""

    node: str
    region: str
    #: "confirmed": no file on the node contains the content. "partial": the database is clean, but
    #: one of ``old_database_directories`` may still contain it.
    state: Literal["confirmed", "partial", "running", "failed", "unreachable"]
    #: When the node finished rewriting its files, in UTC on its own clock.
    completed_at: str | None = None
    #: The kinds of rows that still had the content when the node received the request.
    removed_from: list[str] = []
    rewritten_bytes: int = 0
    #: Directories of databases that the node no longer uses. An erasure does not rewrite them.
    old_database_directories: list[str] = msgspec.field(default_factory=list, name="set_aside")
    #: Why the state is "failed" or "unreachable".
    reason: str = ""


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
    #: What the erasure found. None in the response to a poll, and from release 0.2.
    result: ErasureResult | None = None
    #: The key's generation that was erased, with all earlier ones. None if the document has no
    #: key, or before cluster format 6.
    generation: int | None = None
