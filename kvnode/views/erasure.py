"""The request and the receipt of ``POST /admin/erase``, which ``stele erase`` prints."""

from typing import Literal

import msgspec


class EraseRequest(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """Body of ``POST /admin/erase``. It must have exactly one of ``id`` and ``key``."""

    id: str | None = None
    key: str | None = None
    tenant: str = ""
    #: The requesting user, for the log. A secure cluster uses the authenticated name instead.
    requested_by: str = msgspec.field(default="", name="by")
    #: From an earlier receipt, to poll that erasure instead of starting another.
    erased_at_ms: int | None = None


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
