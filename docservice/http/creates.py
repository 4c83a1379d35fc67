"""Serves POST /documents. The request-handling rules in ``docservice.http.api`` apply here too.

A create passes through callbacks, which cost less CPU than a coroutine: ``CreateApi.respond``
checks the headers, ``on_body`` passes the document to the service, and ``on_result`` responds.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Final

import msgspec

from docservice.consistency import Quorums
from docservice.creation import CREATE_BYTES_PER_CONTENT_BYTE, NewDocument
from docservice.elections import create_preferring_election
from docservice.http.bodies import (
    SMALL_CREATE_BODY_BYTES_MAX,
    CreateRequest,
    JsonBodyDecoder,
    create_request_bytes_max,
    to_new_document,
    with_subjects,
)
from docservice.http.digests import DIGEST_HEADERS, verify_digests
from docservice.http.headers import (
    ACCEPT,
    IDEMPOTENCY_KEY,
    PREFER,
    SESSION_HEADER,
    TIMEOUT_HEADER,
    TTL_HEADER,
    idempotency_key,
    parse_session,
    parse_timeout_ms,
    prefers_election,
    request_log_fields,
    require_json_accepted,
    require_json_body,
    ttl_of_json_create,
    wants_content_in_response,
)
from docservice.http.inputs import INPUTS
from docservice.http.replies import DOCUMENTS_ROUTE, Reply, ReplyWriter
from docservice.http.routing import RoutingHints
from docservice.http.server.messages import ClientGone, HttpExchange, Request, RequestRefused
from docservice.outcomes import CreateSuccess
from docservice.service import Caller, Service
from docservice.session import Session
from kvnode.access_log import Access
from kvnode.errors import StoreError
from kvnode.runtime.ports import Clock
from kvnode.runtime.work import await_callback_result, start
from kvnode.store import WriteOptions

_INPUTS: Final = INPUTS[DOCUMENTS_ROUTE, "POST"]
#: Most creates have only these headers, so one test replaces the checks of all others.
_COMMON_HEADERS: Final = _INPUTS.headers - DIGEST_HEADERS - {TTL_HEADER}
#: How many parsed query strings are cached. Clients use only a few different ones.
_PARSED_QUERY_CACHE_SIZE: Final = 64
#: A callback that receives the response, or None if the client has disconnected.
_OnReply = Callable[[Reply | None], None]


class CreateApi:
    """Serves POST /documents, and holds the state that all such requests share.

    Args:
        parse_quorums: A function that parses a query string into read and write quorums.
    """

    def __init__(
        self,
        service: Service,
        replies: ReplyWriter,
        routing_hints: RoutingHints,
        body_reader: JsonBodyDecoder,
        parse_quorums: Callable[[str], Quorums],
        timeout_ms_max: int,
        clock: Clock,
    ) -> None:
        self.replies: Final = replies
        self.routing_hints: Final = routing_hints
        self.body_reader: Final = body_reader
        self.now_s: Final = clock.monotonic_s
        self._service = service
        self._parse_quorums = lru_cache(_PARSED_QUERY_CACHE_SIZE)(
            lambda query: parse_quorums(_INPUTS.check({}, query))
        )
        self._default_write_options = parse_quorums("").write
        self._timeout_ms_max = timeout_ms_max
        self._body_bytes_max = create_request_bytes_max(service.documents.content_bytes_max)

    def respond(self, exchange: HttpExchange, caller: Caller, query: str, done: _OnReply) -> None:
        """Serve a POST /documents request, and pass the response to the callback ``done``."""
        request, replies, session = exchange.request, self.replies, None
        headers, body = request.headers, request.body
        try:
            session = (
                parse_session(headers, self._service.session_tokens)
                if SESSION_HEADER in headers
                else Session()
            )
            require_json_body(headers)
            if ACCEPT in headers:
                require_json_accepted(headers)
            call = _CreateRequestState(
                self,
                request,
                caller,
                session,
                idempotency_key(headers) if IDEMPOTENCY_KEY in headers else None,
                self._parse_quorums(query).write if query else self._default_write_options,
                parse_timeout_ms(headers, self._timeout_ms_max)
                if TIMEOUT_HEADER in headers
                else self._timeout_ms_max,
                replies.new_create_request_id(),
                done,
            )
        except Exception as error:  # noqa: BLE001 (every exception becomes a response)
            reply = replies.error_response(error, headers, session)
            done(
                replies.add_cors_and_charge_quota(
                    reply, DOCUMENTS_ROUTE, request, caller.quota_account
                )
            )
            return
        if type(body) is bytes and len(body) <= SMALL_CREATE_BODY_BYTES_MAX:
            call.on_body(body)
        else:
            exchange.read_body(self._body_bytes_max, call.on_body, estimate_create_memory_bytes)


class _CreateRequestState(msgspec.Struct):
    """The state of one POST /documents request, after its headers have been validated.

    The request's callbacks are methods of this object, because a bound method is cheaper than a
    ``functools.partial``.
    """

    api: CreateApi
    request: Request
    caller: Caller
    session: Session
    idempotency_key_in_header: str | None
    options: WriteOptions
    timeout_ms: int
    request_id: str
    on_reply: _OnReply

    def on_body(self, body: bytes | Exception) -> None:
        """Decode the complete body, and pass its document to the service."""
        if not isinstance(body, bytes):
            self.on_result(body)
            return
        api, caller, key = self.api, self.caller, self.idempotency_key_in_header
        if caller.quota_account is not None:
            caller.quota_account.charge(len(body))
        try:
            if _COMMON_HEADERS.issuperset(self.request.headers):
                fields = api.body_reader.decode_create(body)
            else:
                fields = self._decode_with_rare_headers(body)
            if fields.idempotency_key:
                key = _require_matching_idempotency_keys(key, fields.idempotency_key)
            new = to_new_document(fields, key)
            if fields.subjects:
                new = with_subjects(new, fields, caller.subject_service)
        except Exception as error:  # noqa: BLE001 (every exception becomes a response)
            self.on_result(error)
            return
        if caller.trail is not None:
            document_id = b"" if key is None else caller.document_service.id_of_key(key)
            caller.trail.accesses.append(Access(document_id, new.subject_hashes or None))
        deadline_s = api.now_s() + self.timeout_ms / 1000
        if key is not None and prefers_election(self.request.headers):
            start(self._create_preferring_election(new, deadline_s), lambda _: None)
            return
        caller.document_service.create(
            new, self.options, deadline_s, self.session, self.log_fields, self.on_result
        )

    async def _create_preferring_election(self, new: NewDocument, deadline_s: float) -> None:
        copies, now_s = self.caller.document_service.copies, self.api.now_s()
        result: CreateSuccess | Exception
        try:
            [result] = await create_preferring_election(
                self._create_only_document, [new], self.options, copies, now_s, deadline_s
            )
        except Exception as error:  # noqa: BLE001 (every exception becomes a response)
            self.on_result(error)
        else:
            self.on_result(result)

    async def _create_only_document(
        self, wanted: Sequence[NewDocument], options: WriteOptions, deadline_s: float
    ) -> Sequence[CreateSuccess | StoreError]:
        """Like ``create_all``, but batched with the creates of other requests."""
        [new], create = wanted, self.caller.document_service.create
        try:
            begin = partial(create, new, options, deadline_s, self.session, self.log_fields)
            return [await await_callback_result(begin)]
        except StoreError as error:
            return [error.with_traceback(None)]

    def _decode_with_rare_headers(self, body: bytes) -> CreateRequest:
        headers = self.request.headers
        _INPUTS.check(headers, "")
        verify_digests(headers, body)
        fields = self.api.body_reader.decode_create(body)
        ttl_s = ttl_of_json_create(headers, fields.ttl_seconds or None)
        return msgspec.structs.replace(fields, ttl_seconds=ttl_s)

    def on_result(self, result: CreateSuccess | Exception) -> None:
        """Respond with the created document's metadata, or with an error."""
        request, replies = self.request, self.api.replies
        headers = request.headers
        if isinstance(result, CreateSuccess):
            if self.caller.trail is not None:
                self.caller.trail.confirm(result.document_id, result.stored_document.attributes)
            try:
                representation = PREFER in headers and wants_content_in_response(headers)
                reply = replies.created_response(
                    result, self.session, self.request_id, representation
                )
                if self.idempotency_key_in_header is not None:
                    tenant = self.caller.document_service.tenant
                    reply.head += self.api.routing_hints.routing_header_line(
                        result.document_id, tenant
                    )
            except Exception as error:  # noqa: BLE001 (every exception becomes a response)
                reply = replies.error_response(error, headers, self.session)
        elif isinstance(result, ClientGone):
            self.on_reply(None)
            return
        else:
            reply = replies.error_response(result, headers, self.session)
        self.on_reply(
            replies.add_cors_and_charge_quota(
                reply, DOCUMENTS_ROUTE, request, self.caller.quota_account
            )
        )

    def log_fields(self) -> dict[str, str | None]:
        """Return the fields that identify this request in the log."""
        return request_log_fields(self.request.headers, self.request_id)


def _require_matching_idempotency_keys(in_header: str | None, in_body: str) -> str:
    if in_header not in (None, in_body):
        raise RequestRefused(
            "invalid-header",
            "The Idempotency-Key header differs from the 'idempotency_key' field in the body; "
            "send only one of them",
        )
    return in_body


def estimate_create_memory_bytes(length: int) -> int:
    """Estimate the memory to reserve for a create whose body has ``length`` bytes.

    Small creates reserve none.
    """
    return CREATE_BYTES_PER_CONTENT_BYTE * length if length > SMALL_CREATE_BODY_BYTES_MAX else 0
