"""The request and the receipt of ``POST /admin/erase``, which ``stele erase`` prints."""

from typing import Literal

import msgspec


class EraseRequest(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """Names a document by exactly one of ``id`` and ``key``."""

    id: str | None = None
    key: str | None = None
    tenant: str = ""
    #: Who requests it. In a secure cluster, the operator's authenticated name is used instead.
    by: str = ""
    #: From an earlier receipt, to poll that erasure instead of starting another.
    erased_at_ms: int | None = None


class NodeReceipt(msgspec.Struct):
    node: str
    region: str
    #: "confirmed": no file of the node has the content. "partial": its database does not, but a
    #: directory in ``set_aside`` may.
    state: Literal["confirmed", "partial", "running", "failed", "unreachable"]
    #: When the node had rewritten its files, in UTC on its own clock.
    completed_at: str | None = None
    #: The kinds of rows that still had the content when the node received the request.
    removed_from: list[str] = []
    rewritten_bytes: int = 0
    set_aside: list[str] = []
    #: Why the state is "failed" or "unreachable".
    reason: str = ""


class Receipt(msgspec.Struct):
    cluster_id: str
    id: str
    tenant: str
    requested_by: str
    erased_at: str
    erased_at_ms: int
    #: Every member of every region.
    nodes: list[NodeReceipt]
    #: The time up to which the latest backup is complete; None if the cluster knows of none.
    last_backup_at: str | None
