"""Builds the body of every error response (RFC 9457) from ``docservice.client.errors.CATALOGUE``.

Rules
-----
1. An error body states what is wrong with the request. It quotes only the offending name or value,
   shortened and escaped. It never quotes a document's content, an idempotency key or a token.
   Response headers quote nothing from the invalid input.
2. The field ``outcome`` reports whether the request took effect: ``not_applied``, ``unknown`` or
   ``applied``. Clients use it to decide whether and how to retry. If the store raised the error,
   ``outcome`` and ``retryable`` come from that error.
3. The field ``type`` is the path of a page on this server that explains the error.
"""

from typing import Final, cast

import msgspec
from msgspec import UNSET, UnsetType

from docservice.authentication import TokenMissing
from docservice.client.errors import CATALOGUE, PROBLEM_TYPE_PREFIX, EndingCause
from docservice.client.redaction import hide_credentials
from docservice.http.server.messages import RequestRefused
from docservice.http.wire.times import LATEST_TIME_MS, format_time
from docservice.outcomes import DocumentDeleted
from kvnode.errors import (
    FailedWriteOutcome,
    IdempotencyKeyDeleted,
    IdempotencyKeyReused,
    RejectedByRegion,
    StoreError,
)
from kvnode.key_rules import ended_record_of, predecessor_in
from kvnode.model.endings import UNKNOWN_ENDING, Cause, Ending

#: The Content-Type of error responses.
MEDIA_TYPE: Final = "application/problem+json"
#: Sent with ``same_region`` and with ``home-unavailable``. Envoy cannot read the body, and by
#: default never retries a response that has this header.
NO_ENVOY_RETRY_HEADER: Final = "x-envoy-ratelimited"
_QUOTED_INPUT_LENGTH_MAX: Final = 60
#: The codes of problems that occur only in a secure cluster.
SECURE_CLUSTER_ERROR_CODES: Final = (
    "unauthorized",
    "scope-missing",
    "quota-exceeded",
    "too-many-tokens",
)
#: The way out for a create whose key is taken. A put reports its conflicts as other errors.
_ADVICE_FOR_USED_KEY: Final = (
    ". A create never reuses a key. Use another key, or a put (PUT /objects/KEY, `put` in the "
    "clients, `stele put --reuse`), which sets an expired key again, and with "
    "reuse_deleted=True or documents.reuse_deleted_keys also a deleted or taken key"
)
_ADVICE_FOR_ENDED_KEY: Final = (
    ". To reuse only this key, pass reuse_deleted=True to put, or send the header "
    "Stele-Predecessor: {}"
)


class KeyHasEnded(RequestRefused):
    """A PUT has found its key's document ended, and may not follow that document."""

    def __init__(self, deleted: IdempotencyKeyDeleted) -> None:
        self.predecessor = predecessor_in(deleted)
        advice = _ADVICE_FOR_ENDED_KEY.format(self.predecessor) if self.predecessor else ""
        super().__init__("object-conflict", f"{deleted}{advice}")


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """The body of an error response, ``application/problem+json``."""

    #: The path on this server that explains this kind of problem.
    type: str
    title: str
    status: int
    #: The message that explains this occurrence of the error.
    detail: str
    #: Identifies this response. Its last part is the X-Request-Id.
    instance: str
    code: str
    #: Whether the unchanged request may succeed later.
    retryable: bool
    #: Whether the request took effect: ``not_applied``, ``unknown`` or ``applied``.
    outcome: FailedWriteOutcome
    #: How many replicas responded in time, and how many were required. Null if none was queried.
    acks: int | None
    required: int | None
    trace_id: str
    #: The generation to send, in the error ``generation-required``.
    generation: int | UnsetType = UNSET
    #: If a write was rejected because its key's document has ended, the number that reuses the key.
    predecessor: int | UnsetType = UNSET
    #: Present and true if the write must not be sent to another region, which could lose it.
    same_region: bool | UnsetType = UNSET
    #: Present and true if the cause is this node's own state, so another node should be tried.
    out_of_service: bool | UnsetType = UNSET
    #: In the error ``deleted``, how the document ended. ``taken`` does not prove a delivery.
    cause: EndingCause | UnsetType = UNSET
    #: In the error ``deleted``, when the document ended. Null if the cause is unknown.
    ended_at: str | UnsetType | None = UNSET


def quote_safely(text: str, length_max: int = _QUOTED_INPUT_LENGTH_MAX) -> str:
    """Quote a client's text, shortened and escaped so that it is safe to log and display."""
    shown = text if len(text) <= length_max else f"{text[:length_max]}..."
    # This escapes everything that can't be printed, including bytes that are not text.
    return repr(hide_credentials(shown))


def rejection_with_advice(code: str, cause: str) -> RequestRefused:
    """Build an error whose message is ``cause``, followed by the standard advice for ``code``."""
    return RequestRefused(code, f"{cause}. {CATALOGUE[code].detail}")


def method_not_allowed(method: str, allowed: str) -> RequestRefused:
    """Build the 405 error. ``allowed`` is the value of its Allow header."""
    return RequestRefused(
        "method-not-allowed",
        f"{quote_safely(method)} is not allowed at this path; allowed: {allowed}",
        headers=f"Allow: {allowed}\r\n",
    )


def problem_from_exception(error: Exception, *, instance: str, trace_id: str) -> Problem:
    """Convert an exception to an RFC 9457 error body.

    An unexpected exception gets the error code ``internal``.
    """
    store_error = error if isinstance(error, StoreError) else None
    code = error.code if isinstance(error, StoreError | RequestRefused) else ""
    kind = CATALOGUE.get(code, CATALOGUE["internal"])
    detail = error.detail if isinstance(error, RequestRefused) else str(store_error or "")
    if isinstance(error, TokenMissing):
        detail = (
            "The request has no token; send the header Authorization: Bearer TOKEN, or use the "
            "token as the password of Basic authentication."
        )
    elif isinstance(error, IdempotencyKeyDeleted | IdempotencyKeyReused) and detail:
        detail += _ADVICE_FOR_USED_KEY
    problem = Problem(
        type=PROBLEM_TYPE_PREFIX + kind.code,
        title=kind.title,
        status=kind.status,
        detail=detail or kind.detail,
        instance=instance,
        code=kind.code,
        retryable=(store_error or kind).retryable,
        outcome=(store_error or kind).outcome,
        acks=getattr(store_error, "acked", None),
        required=getattr(store_error, "required", None),
        trace_id=trace_id,
        generation=getattr(store_error, "generation", UNSET),
        predecessor=_predecessor_in(error) or UNSET,
        same_region=isinstance(error, RejectedByRegion) or UNSET,
        out_of_service=getattr(store_error, "out_of_service", False) or UNSET,
    )
    if (ending := _ending_in(error)) is None:
        return problem
    ended_at = format_time(min(ending.at_ms, LATEST_TIME_MS))
    return msgspec.structs.replace(
        problem,
        cause=cast("EndingCause", ending.cause.name.lower()),
        ended_at=None if ending.cause is Cause.UNKNOWN else ended_at,
    )


def _predecessor_in(error: Exception) -> int | None:
    if isinstance(error, KeyHasEnded):
        return error.predecessor
    return predecessor_in(error) if isinstance(error, IdempotencyKeyDeleted) else None


def _ending_in(error: Exception) -> Ending | None:
    """Return how the document ended, if the error is about a deleted one."""
    if isinstance(error, IdempotencyKeyDeleted):
        ended = ended_record_of(error)
        return (ended and ended.tombstone and ended.tombstone.ending) or UNKNOWN_ENDING
    return error.ending if isinstance(error, DocumentDeleted) else None
