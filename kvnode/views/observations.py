"""``Observations`` records an erasure's targets, and the nodes' responses as they arrived.

Nothing here is a conclusion: ``kvnode.views.verdict`` draws those. All documents form one *job*,
and each subject or tenant another. An *attempt* is one sending of a job, with the polls after it.
"""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from kvnode.views.erasure import ErasedDocument, ErasureStatus
from kvnode.views.erasure_targets import DocumentTarget, OrderTarget, Target


class DocumentResponse(NamedTuple):
    """A node's response for one document, with the fields of its page (``ErasedDocuments``)."""

    found: ErasedDocument
    at_ms: int
    clock_tolerance_ms: int
    clock_lead_ms: int = 0


class DocumentLog(msgspec.Struct):
    """A document as it was requested, and the responses for it."""

    target: DocumentTarget
    #: The response to the dry run that read a key's generation before the erasure.
    preview: DocumentResponse | None = None
    responses: list[DocumentResponse] = []


class Attempt(msgspec.Struct):
    """The statuses of one attempt. For an order, the first is the response that started it."""

    statuses: list[ErasureStatus] = []
    #: Whether this is a tenant's second order, which only confirms that the first spared nothing.
    is_second_scan: bool = False

    def add(self, status: ErasureStatus) -> None:
        """Record a poll.

        An erasure may be polled for hours. So of a series of polls that differ only in their
        progress, only the first and the last are kept. The others cannot affect the verdict.
        """
        series = [*self.statuses[-2:], status]
        if len(series) == 3 and all(map(_has_only_progressed, series, series[1:], strict=False)):
            self.statuses[-1] = status
        else:
            self.statuses.append(status)


class OrderLog(msgspec.Struct):
    """A subject or a tenant as it was requested, and the attempts to erase it."""

    target: OrderTarget
    attempts: list[Attempt] = []


class BackupReport(Protocol):
    """The result of an erasure in a backup."""

    @property
    def pending(self) -> Sequence[str]:
        """What remains or could not be checked. The backup is clean if this is empty."""

    @property
    def unattributed_records(self) -> int:
        """The documents that name no tenant, and so were not erased."""


class Observations(msgspec.Struct, kw_only=True):
    """All that is known about one run of an erasure."""

    #: The latest possible time at the start of the run, on one node's clock.
    started_at_ms: int
    #: Whether that clock was suspect, or had jumped.
    may_be_ahead: bool = False
    dry_run: bool = False
    #: Whether the targets come from receipts, and so have their cutoffs already.
    is_replay: bool = False
    #: Whether this is a response of the HTTP API, which does not wait until files are rewritten.
    is_for_application: bool = False
    documents: list[DocumentLog] = []
    #: The attempts for all documents. One that left nothing to poll is omitted.
    set_attempts: list[Attempt] = []
    orders: list[OrderLog] = []
    #: The attempts of the order that rewrites the files of keys for which no tombstone was stored.
    rewrite_attempts: list[Attempt] = []
    #: Why the requests to the nodes stopped early.
    error: str = ""
    #: The backups that the operator has named.
    backups: Sequence[BackupReport] = ()
    #: Why the update of those backups stopped early.
    backup_error: str = ""
    #: Whether the run needs an update of a followed backup, and whether it has seen one complete.
    is_followed: bool = False
    is_in_followed_backup: bool = False

    @property
    def targets(self) -> list[Target]:
        """The targets as they were requested."""
        return [*(log.target for log in self.documents), *(log.target for log in self.orders)]


def _has_only_progressed(earlier: ErasureStatus, later: ErasureStatus) -> bool:
    """Return whether two statuses are equal, except that running nodes have done more work."""
    nodes = [
        replace(
            old,
            progress=new.progress,
            rewritten_bytes=max(old.rewritten_bytes, new.rewritten_bytes),
        )
        if old.state == "running"
        else old
        for old, new in zip(earlier.nodes, later.nodes, strict=False)
    ]
    return len(earlier.nodes) == len(later.nodes) and later == replace(
        earlier,
        nodes=nodes,
        document_count=max(earlier.document_count, later.document_count),
        unattributed_count=max(earlier.unattributed_count, later.unattributed_count),
    )
