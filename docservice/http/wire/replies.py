"""Formats the responses of the document API as bytes.

Rules
-----
1. Response headers have a fixed order. Text from the request, such as an id, an origin or a media
   type, appears in a header only after validation. So a client can't inject a header line.
2. The server adds Connection and Date, and omits the body after a HEAD request.
3. Every response gets a new X-Request-Id, never the client's. In an error body, the field
   ``instance`` ends with this id.
4. No response may be stored by a cache, because no erasure reaches a browser's or a proxy's disk.
   Even a response without content may have its checksum.
"""

from collections.abc import Callable
from functools import lru_cache
from http import HTTPStatus
from typing import Final

from docservice.http.server.messages import Headers, Request, RequestRefused, Response
from docservice.http.wire.bodies import (
    JsonBodyEncoder,
    created_document_json,
    encode_json,
    erasure_json,
)
from docservice.http.wire.conditions import etag_of
from docservice.http.wire.cors import Cors
from docservice.http.wire.credentials import www_authenticate_header
from docservice.http.wire.headers import trace_id
from docservice.http.wire.problems import (
    MEDIA_TYPE,
    NO_ENVOY_RETRY_HEADER,
    Problem,
    problem_from_exception,
)
from docservice.http.wire.routes import ERASURES_PREFIX, UNMATCHED_ROUTE
from docservice.outcomes import CreateSuccess, EraseResult, FoundDocument
from docservice.quotas import QuotaAccount, QuotaExceeded
from docservice.sessions.session import Session, SessionTokenCodec
from kvnode import native
from kvnode.errors import HomeUnavailable, drop_tracebacks
from kvnode.model.attributes import decode_attributes
from kvnode.model.record import Create
from kvnode.runtime.log import Log
from kvnode.runtime.ports import Entropy
from kvnode.store import ReadResult, SubjectErasure, WriteResult
from kvnode.topology.ids import format_document_id

_REQUEST_URN_PREFIX: Final = "urn:stele:request:"
_JSON_TYPE_HEADER: Final = "Content-Type: application/json\r\n"
_REQUEST_ID_HEADER_PREFIX: Final = "X-Request-Id: "
_IDEMPOTENCY_REPLAYED_HEADER: Final = "Idempotency-Replayed: true\r\n"
_PREFERENCE_APPLIED_HEADER: Final = "Preference-Applied: return=representation\r\n"
#: The headers of an error response. Its body may quote the request, so browsers must not interpret
#: it as HTML.
_PROBLEM_HEADERS: Final = f"Content-Type: {MEDIA_TYPE}\r\nX-Content-Type-Options: nosniff\r\n"
#: Stored HTML or SVG must never run in a browser: it would share an origin with the API.
_CSP_SANDBOX_HEADERS: Final = (
    "X-Content-Type-Options: nosniff\r\nContent-Security-Policy: sandbox; default-src 'none'\r\n"
)
_DEFAULT_BINARY_MEDIA_TYPE: Final = "application/octet-stream"
_DEFAULT_TEXT_MEDIA_TYPE: Final = "text/plain; charset=utf-8"
_RETRY_AFTER_HEADER_BY_STATUS: Final = {429: "Retry-After: 1\r\n", 503: "Retry-After: 1\r\n"}
#: Errors that many clients get at the same time. Successive responses have different Retry-After
#: values, so that the clients don't all retry at once.
_OVERLOAD_CODES: Final = frozenset({"too-many-connections", "short-of-memory", "overloaded"})
_RETRY_AFTER_MAX_S: Final = 4
#: Tells a client to repeat its creates on another node, which may not be cut off.
SINGLE_COPY_HEADER_LINE: Final = b"Stele-Single-Copy: true\r\n"
#: How many Stele-Acks lines are cached. There are only a few different ones.
_ACKS_HEADER_CACHE_SIZE: Final = 256


class Reply(Response, gc=False):
    """A response, with the additional fields that metrics and traces need."""

    #: Whether the native core has read or built the documents in this response.
    used_native_core: bool = False
    #: The pattern of the path, for the metrics.
    route: str = ""
    #: For an error response, the problem's code and trace id.
    error_code: str = ""
    trace_id: str = ""
    #: Whether a trace span has already been recorded for the request.
    is_traced: bool = False
    #: For the metrics, what a request has done to a secret, or the code of its error.
    secret_outcome: str = ""
    #: The method, route and status of each call in a combined request, which the metrics count.
    calls: tuple[tuple[str, str, int], ...] = ()

    def request_id(self) -> str:
        """Return the value of the X-Request-Id header."""
        return self.head.decode().partition(_REQUEST_ID_HEADER_PREFIX)[2].partition("\r")[0]


class ReplyWriter:
    """Builds the HTTP responses of the document API, and generates their request ids."""

    def __init__(
        self,
        *,
        region: str,
        tokens: SessionTokenCodec,
        entropy: Entropy,
        log: Log,
        cors: Cors | None = None,
        extra_lines: str = "",
    ) -> None:
        #: Builds CORS headers. ``error_response`` adds them to errors, and
        #: ``add_cors_and_charge_quota`` to all other responses.
        self.cors = cors
        self._session_token_codec = tokens
        self._entropy = entropy
        self._log = log
        self.body_writer = JsonBodyEncoder()
        # An id is a random prefix and a count, which makes it unique across processes and restarts.
        self._request_id_prefix = self._new_request_id_prefix()
        self._request_id_counter = 0
        # The region's name was validated with the settings, so it contains no line break.
        common_lines = (
            f"Server: stele\r\nCache-Control: no-store\r\nStele-Region: {region}\r\n"
            f"{extra_lines}{_REQUEST_ID_HEADER_PREFIX}"
        )
        self._head_prefix_by_status = {
            status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n{common_lines}"
            for status in HTTPStatus
        }
        #: Generates the request id for a create. It is called before the response is built, because
        #: the create's log line includes the id.
        self.new_create_request_id: Callable[[], str] = self.new_request_id
        self._native_create_response = None
        if native.core is not None:
            # The core counts its responses itself, so it has its own prefix.
            core = native.core.CreateResponder(
                tokens.key, self._new_request_id_prefix(), self._head_prefix_by_status[201]
            )
            self.new_create_request_id, self._native_create_response = (
                core.new_request_id,
                core.respond,
            )

    def document_response(
        self, document_id: bytes, found: FoundDocument, session: Session
    ) -> Reply:
        """Build the 200 response to a read, with the document as JSON."""
        create, fetched = found.stored_document, found.read_result
        body = self.body_writer.encode_document(document_id, create)
        head = (
            f"{self._head_prefix_by_status[200]}{self.new_request_id()}\r\n"
            f"{_JSON_TYPE_HEADER}ETag: {etag_of(create)}\r\n"
            f"{_acks_header_for_read(fetched)}"
            f"Stele-Session: {self._session_token_codec.write(session)}\r\n"
            f"Content-Length: {len(body)}\r\n"
        )
        return Reply(200, head.encode(), body)

    def raw_content_response(
        self, found: FoundDocument, session: Session, part: range | None
    ) -> Reply:
        """Build the response to a read, with the document's raw content instead of JSON.

        If ``part`` is given, the response has status 206 and only the bytes at those positions.
        """
        create, fetched = found.stored_document, found.read_result
        stored = decode_attributes(create.attributes)
        media_type = stored.media_type or (
            _DEFAULT_BINARY_MEDIA_TYPE if stored.binary else _DEFAULT_TEXT_MEDIA_TYPE
        )
        lines = (
            f"{_CSP_SANDBOX_HEADERS}ETag: {etag_of(create)}\r\n"
            f"Accept-Ranges: bytes\r\n{_acks_header_for_read(fetched)}"
            f"{self._session_header(session)}"
        )
        if part is None:
            return self.ok(create.content, media_type, lines)
        lines += f"Content-Range: bytes {part[0]}-{part[-1]}/{len(create.content)}\r\n"
        return self.ok(create.content[part.start : part.stop], media_type, lines, 206)

    def duplicate_put_response(self, document_id: bytes, create: Create, session: Session) -> Reply:
        """Build the 200 response to a PUT whose key already holds the same content."""
        lines = (
            f"ETag: {etag_of(create)}\r\n"
            f"{_IDEMPOTENCY_REPLAYED_HEADER}{self._session_header(session)}"
        )
        return self.ok(created_document_json(document_id, create), "application/json", lines)

    def native_response_template(self) -> tuple[str, str]:
        """Return a new prefix for request ids, and the head of a 200 response up to that id.

        The native core builds its responses to reads from them.
        """
        return self._new_request_id_prefix(), self._head_prefix_by_status[200]

    def not_modified_response(self, found: FoundDocument, session: Session) -> Reply:
        """Build the 304 response to a conditional read."""
        fetched = found.read_result
        head = (
            f"{self._status_and_common_headers(304)}"
            f"ETag: {etag_of(found.stored_document)}\r\n"
            f"{_acks_header_for_read(fetched)}{self._session_header(session)}"
        )
        return Reply(304, head.encode())

    def created_response(
        self, created: CreateSuccess, session: Session, request_id: str, representation: bool
    ) -> Reply:
        """Build the 201 response to a create.

        If an earlier request with the same key created the document, the response has the header
        Idempotency-Replayed. If ``representation`` is true, the body includes the content.
        """
        create, acks = created.stored_document, created.acks
        replicas = replica_acks_header(acks.acked, acks.required, acks.copies, acks.hints)
        if self._native_create_response is not None and not (created.replayed or representation):
            parts = self._native_create_response(
                request_id,
                created.document_id,
                create,
                replicas,
                session.encoded_new_entries,
                session.encoded_client_entries,
            )
            if parts is not None:
                return Reply(201, parts[0], parts[1], True)
        encode = self.body_writer.encode_document if representation else created_document_json
        body = encode(created.document_id, create)
        head = (
            f"{self._head_prefix_by_status[201]}{request_id}\r\n"
            f"{_JSON_TYPE_HEADER}Location: /documents/{format_document_id(created.document_id)}\r\n"
            f"ETag: {etag_of(create)}\r\n"
            f"{_IDEMPOTENCY_REPLAYED_HEADER if created.replayed else ''}"
            f"{_PREFERENCE_APPLIED_HEADER if representation else ''}"
            f"{replicas}{self._session_header(session)}Content-Length: {len(body)}\r\n"
        )
        return Reply(201, head.encode(), body, self.body_writer.uses_native_core)

    def deleted_response(self, stored: WriteResult, session: Session, request_id: str) -> Reply:
        """Build the 204 response to a delete."""
        head = (
            f"{self._head_prefix_by_status[204]}{request_id}\r\n"
            f"{replica_acks_header(stored.acked, stored.required, stored.copies, stored.hints)}"
            f"{self._session_header(session)}"
        )
        if type(stored) is EraseResult:
            head += f"Stele-Receipt: {stored.receipt}\r\n"
        return Reply(204, head.encode())

    def add_content_location(self, reply: Reply, document_id: bytes) -> Reply:
        """Add a Content-Location header with the document's id, for a request by key."""
        reply.head += f"Content-Location: /documents/{format_document_id(document_id)}\r\n".encode()
        return reply

    def json_response(self, body: bytes, session: Session) -> Reply:
        """Build a 200 response from encoded JSON, with the session's token."""
        return self.ok(body, "application/json", self._session_header(session))

    def secret_response(
        self, status: int, body: bytes, session: Session | None, request_id: str
    ) -> Reply:
        """Build a response about a secret from encoded JSON, with any session of the request."""
        head = (
            f"{self._head_prefix_by_status[status]}{request_id}\r\n{_JSON_TYPE_HEADER}"
            f"{'' if session is None else self._session_header(session)}"
            f"Content-Length: {len(body)}\r\n"
        )
        return Reply(status, head.encode(), body)

    def erasure_response(
        self, erasure: SubjectErasure, receipt: str, session: Session, *, is_new: bool
    ) -> Reply:
        """Build the 202 response to the erasure of a subject, or the 200 response to a poll."""
        lines = self._session_header(session)
        if is_new:
            lines += f"Location: {ERASURES_PREFIX}{erasure.erasure_id.hex()}\r\n"
        body = erasure_json(erasure, receipt)
        return self.ok(body, "application/json", lines, 202 if is_new else 200)

    def ok(self, body: bytes, media_type: str, headers: str = "", status: int = 200) -> Reply:
        """Build a 2xx response. ``headers`` are additional header lines, each ending in CRLF."""
        head = (
            f"{self._status_and_common_headers(status)}Content-Type: {media_type}\r\n{headers}"
            f"Content-Length: {len(body)}\r\n"
        )
        return Reply(status, head.encode(), body)

    def no_content(self, headers: str) -> Reply:
        """Build a 204 response. ``headers`` are additional header lines, each ending in CRLF."""
        return Reply(
            204, f"{self._status_and_common_headers(204)}{headers}".encode(), route=UNMATCHED_ROUTE
        )

    def redirect(self, location: str) -> Reply:
        """Build a 302 response."""
        head = (
            f"{self._status_and_common_headers(302)}Location: {location}\r\nContent-Length: 0\r\n"
        )
        return Reply(302, head.encode())

    def build_problem(self, error: Exception, headers: Headers) -> Problem:
        """Build the RFC 9457 error body for an exception, and log it if it is unexpected."""
        problem = problem_from_exception(
            error,
            instance=f"{_REQUEST_URN_PREFIX}{self.new_request_id()}",
            trace_id=trace_id(headers) or self._entropy.random_bytes(16).hex(),
        )
        if problem.code == "internal":
            self._log.error("request.failed", trace_id=problem.trace_id, exc_info=error)
        drop_tracebacks(error)
        return problem

    def error_response(
        self, error: Exception, headers: Headers, session: Session | None = None
    ) -> Reply:
        """Build the response to a request that has failed.

        If the client's session is known, the response includes its token, so that a client can
        always use the token of its last response.
        """
        problem = self.build_problem(error, headers)
        body = encode_json(problem)
        extra = (
            error.headers if isinstance(error, RequestRefused) else www_authenticate_header(error)
        )
        if problem.same_region or problem.code == HomeUnavailable.code:
            extra += f"{NO_ENVOY_RETRY_HEADER}: true\r\n"
        retry_after_s = error.retry_after_s if isinstance(error, QuotaExceeded) else 0
        if session is not None:
            extra += self._session_header(session)
        if self.cors is not None:
            extra += self.cors.header_lines(headers)
        head = (
            f"{self._head_prefix_by_status[problem.status]}{problem.instance.removeprefix(_REQUEST_URN_PREFIX)}\r\n"
            f"{_PROBLEM_HEADERS}{self._retry_after_header(problem, retry_after_s)}{extra}"
            f"Content-Length: {len(body)}\r\n"
        )
        return Reply(
            problem.status, head.encode(), body, error_code=problem.code, trace_id=problem.trace_id
        )

    def add_cors_and_charge_quota(
        self, reply: Reply, route: str, request: Request, account: QuotaAccount | None
    ) -> Reply:
        """Finish a response: set its route for the metrics, add CORS headers, charge the quota."""
        reply.route = route
        if self.cors is not None and not reply.error_code:
            reply.head += self.cors.header_lines(request.headers).encode()
        if account is not None and request.method != "HEAD":
            account.charge(len(reply.body))
        return reply

    def _retry_after_header(self, problem: Problem, seconds: int) -> str:
        if seconds:
            return f"Retry-After: {seconds}\r\n"
        if problem.code in _OVERLOAD_CODES:
            return f"Retry-After: {1 + self._request_id_counter % _RETRY_AFTER_MAX_S}\r\n"
        return _RETRY_AFTER_HEADER_BY_STATUS.get(problem.status, "")

    def _session_header(self, session: Session) -> str:
        return f"Stele-Session: {self._session_token_codec.write(session)}\r\n"

    def new_request_id(self) -> str:
        """Generate a unique value for a response's X-Request-Id header."""
        self._request_id_counter += 1
        return f"{self._request_id_prefix}{self._request_id_counter:x}"

    def _new_request_id_prefix(self) -> str:
        return f"{self._entropy.random_bytes(6).hex()}-"

    def _status_and_common_headers(self, status: int) -> str:
        return f"{self._head_prefix_by_status[status]}{self.new_request_id()}\r\n"


def _acks_header_for_read(fetched: ReadResult) -> str:
    return replica_acks_header(fetched.response_count, fetched.required, fetched.copies)


@lru_cache(_ACKS_HEADER_CACHE_SIZE)
def replica_acks_header(acked: int, required: int, copies: int, hints: int = 0) -> str:
    """Format the Stele-Acks line, which reports how many replicas have responded."""
    return f"Stele-Acks: {acked}/{required}; n={copies}; hints={hints}\r\n"
