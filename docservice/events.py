"""Writes a log line for each created or deleted document, subject to a rate limit.

Rules
-----
1. The setting ``log.documents_per_s`` limits the lines per second, for creates and deletes
   separately. After lines were suppressed, the next line that is written reports their number in
   its field ``unlogged``. The metrics still count every document.
2. A line has the document's id, sizes and times, but never its content or an idempotency key. The
   protocol's adapter adds the ids of the request and of its trace.
3. A line has the client-visible id, not the stored id. It names the tenant, except for the default
   tenant.
"""

from collections import Counter
from collections.abc import Callable, Mapping

from kvnode.model.record import NEVER_EXPIRES_MS, Create
from kvnode.runtime.log import Log, LogRateLimiter
from kvnode.runtime.ports import Clock
from kvnode.store import ResultWithAckCounts, WriteResult
from kvnode.topology.ids import format_document_id, is_secret_id
from kvnode.views.rates import DOCUMENT_ERASURES, TAKES

#: Returns log fields that identify a request. It is called only if a line is written, and fields
#: without a value are left out.
GetLogFields = Callable[[], Mapping[str, str | None]]


class DocumentEventLogger:
    """Writes the events ``document.created`` and ``document.deleted``.

    Args:
        removals: Counts all takes and erasing deletes, whether or not they are logged.
    """

    def __init__(self, log: Log, clock: Clock, lines_per_s: int, removals: Counter[str]) -> None:
        self._log, self._removals = log, removals
        self._now_s = clock.monotonic_s
        self._create_log_sampler, self._delete_log_sampler = (
            LogRateLimiter(lines_per_s),
            LogRateLimiter(lines_per_s),
        )

    def throttle_create_logs(self, count: int) -> bool:
        """Return whether the log rate limit prevents logging a batch of ``count`` creates.

        If it does, the creates are counted as suppressed. The next line that is logged for a create
        reports that count in its field ``unlogged``.
        """
        return self._create_log_sampler.suppress_if_over_limit(self._now_s(), count)

    def log_create(
        self,
        tenant: str,
        document_id: bytes,
        create: Create,
        acks: ResultWithAckCounts,
        get_log_fields: GetLogFields,
    ) -> None:
        """Log an acknowledged create."""
        unlogged = self._create_log_sampler.try_admit_event(self._now_s())
        if unlogged is not None:
            fields = _common_log_fields(tenant, document_id, acks, get_log_fields, unlogged)
            self._log.info("document.created", **fields, **_size_and_expiry_fields(create))

    def log_delete(
        self,
        tenant: str,
        document_id: bytes,
        stored: WriteResult,
        get_log_fields: GetLogFields,
        *,
        erased: bool = False,
        taken: bool = False,
    ) -> None:
        """Log an acknowledged delete or take. Deletes of unknown documents are logged too."""
        if taken:
            self._removals[TAKES] += 1
        elif erased and not is_secret_id(document_id):
            self._removals[DOCUMENT_ERASURES] += 1
        unlogged = self._delete_log_sampler.try_admit_event(self._now_s())
        if unlogged is not None:
            fields = _common_log_fields(tenant, document_id, stored, get_log_fields, unlogged)
            fields |= {name: True for name, on in (("erased", erased), ("taken", taken)) if on}
            self._log.info("document.deleted", **fields)


def _common_log_fields(
    tenant: str,
    document_id: bytes,
    acks: ResultWithAckCounts,
    get_log_fields: GetLogFields,
    unlogged: int,
) -> dict[str, object]:
    is_secret = is_secret_id(document_id)
    optional = {**get_log_fields(), "tenant": tenant, "secret": is_secret, "unlogged": unlogged}
    return {
        "document": format_document_id(document_id),
        "acks": acks.acked,
        "hints": acks.hints,
        **{name: value for name, value in optional.items() if value},
    }


def _size_and_expiry_fields(create: Create) -> dict[str, int]:
    if create.expires_at_ms == NEVER_EXPIRES_MS:
        return {"size_bytes": len(create.content)}
    return {"size_bytes": len(create.content), "expires_at_ms": create.expires_at_ms}
