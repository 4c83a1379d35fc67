"""Serves deletes and takes under /documents. The rules in ``docservice.http.api`` apply too.

Like a create, such a request passes through callbacks, which cost less CPU than a coroutine.
Erasing can't be undone, so the whole request is validated first.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Final

import msgspec

from docservice.consistency import Quorums
from docservice.deletes import Deletion
from docservice.http.bulk import require_document_id
from docservice.http.conditions import parse_delete_condition
from docservice.http.headers import (
    ORIGIN,
    SESSION_HEADER,
    extract_erase_parameter,
    extract_key_parameter,
    parse_created_at,
    parse_generation,
    parse_request_nonce,
    parse_session,
    parse_timeout_ms,
    request_log_fields,
    require_json_accepted,
    require_json_body,
)
from docservice.http.inputs import INPUTS
from docservice.http.replies import (
    DOCUMENT_BY_ID_ROUTE,
    DOCUMENTS_ROUTE,
    TAKE_BY_ID_ROUTE,
    TAKE_BY_KEY_ROUTE,
    TAKE_PATH_SUFFIX,
    Reply,
    ReplyWriter,
)
from docservice.http.routing import RoutingHints
from docservice.http.server.messages import HttpExchange, Request
from docservice.outcomes import FoundDocument
from docservice.service import Caller, Service
from docservice.session import Session
from docservice.takes import Taking
from kvnode.model.repeats import tag_of_take
from kvnode.runtime.ports import Clock
from kvnode.security.tokens import Scope
from kvnode.store import WriteResult
from kvnode.topology.ids import DocumentId

#: The routes and methods that ``DeleteApi`` serves.
DELETES_AND_TAKES: Final = frozenset(
    {
        (DOCUMENT_BY_ID_ROUTE, "DELETE"),
        (DOCUMENTS_ROUTE, "DELETE"),
        (TAKE_BY_ID_ROUTE, "POST"),
        (TAKE_BY_KEY_ROUTE, "POST"),
    }
)
ID_OFFSET_IN_PATH: Final = len("/documents/")
#: How many parsed query strings are cached. Clients use only a few different ones.
_PARSED_QUERY_CACHE_SIZE: Final = 64
_OnReply = Callable[[Reply], None]


class DeleteApi:
    """Serves DELETES_AND_TAKES, and holds the state that all such requests share.

    Args:
        parse_quorums: A function that parses a query string into read and write quorums.
    """

    def __init__(
        self,
        service: Service,
        replies: ReplyWriter,
        routing_hints: RoutingHints,
        parse_quorums: Callable[[str], Quorums],
        timeout_ms_max: int,
        clock: Clock,
    ) -> None:
        self.replies: Final = replies
        self.routing_hints: Final = routing_hints
        self._service = service
        self._now_s = clock.monotonic_s
        self._timeout_ms_max = timeout_ms_max

        def parse_options(query: str) -> tuple[bool, Quorums]:
            erase, query = extract_erase_parameter(query)
            return erase, parse_quorums(query)

        self._parse_options = lru_cache(_PARSED_QUERY_CACHE_SIZE)(parse_options)

    def respond(
        self,
        exchange: HttpExchange,
        caller: Caller,
        route: str,
        path: str,
        query: str,
        done: _OnReply,
    ) -> None:
        """Serve a delete or a take, and pass the response to the callback ``done``."""
        request, documents = exchange.request, caller.document_service
        headers, call = request.headers, _RequestState(self, request, caller, route, done)
        wanted: Deletion | Taking
        try:
            call.session = session = (
                parse_session(headers, self._service.session_tokens)
                if SESSION_HEADER in headers
                else Session()
            )
            if headers or query:
                query = INPUTS[route, request.method].check(headers, query)
            if request.method == "DELETE":
                wanted = self._parse_delete(exchange, call, session, path, query)
            else:
                wanted = self._parse_take(exchange, call, session, path, query)
        except Exception as error:  # noqa: BLE001 (every exception becomes a response)
            call.on_result(error)
            return
        if isinstance(wanted, Deletion):
            documents.start_delete(wanted, call.on_result)
        else:
            documents.start_take(wanted, call.on_result)

    def _parse_delete(
        self, exchange: HttpExchange, call: "_RequestState", session: Session, path: str, query: str
    ) -> Deletion:
        headers, by_key = call.request.headers, call.route is DOCUMENTS_ROUTE
        if by_key:
            key, query = extract_key_parameter(query)
            call.document_id = call.caller.document_service.id_of_key(key)
        else:
            call.document_id = require_document_id(path[ID_OFFSET_IN_PATH:])
        erase, quorums = self._parse_options(query)
        if erase and call.caller.trail is not None:
            call.caller.trail.operation = "erase"
        timeout_ms, condition, generation, created_at_ms = self._timeout_ms_max, None, None, None
        if headers:
            timeout_ms = parse_timeout_ms(headers, timeout_ms)
            condition, generation = parse_delete_condition(headers), parse_generation(headers)
            created_at_ms = parse_created_at(headers, generation)
        call.request_id = self.replies.new_request_id()
        deadline_s = self._now_s() + timeout_ms / 1000
        return Deletion(
            call.document_id,
            quorums,
            deadline_s,
            session,
            call.log_fields,
            condition,
            erase,
            generation,
            by_key,
            exchange.client_wait(timeout_ms / 1000),
            created_at_ms,
        )

    def _parse_take(
        self, exchange: HttpExchange, call: "_RequestState", session: Session, path: str, query: str
    ) -> Taking:
        headers, caller, by_key = call.request.headers, call.caller, call.route is TAKE_BY_KEY_ROUTE
        self._service.require_scope(caller, Scope.TAKE)
        if by_key:
            key, _ = extract_key_parameter(query)
            call.document_id = caller.document_service.id_of_key(key)
        else:
            call.document_id = require_document_id(path[ID_OFFSET_IN_PATH : -len(TAKE_PATH_SUFFIX)])
        timeout_ms, tag = self._timeout_ms_max, b""
        if headers:
            if nonce := parse_request_nonce(headers):
                tag = tag_of_take(nonce)
            if ORIGIN in headers:
                # Without this, any web page could send a take with no CORS preflight.
                require_json_body(headers)
            require_json_accepted(headers)
            timeout_ms = parse_timeout_ms(headers, timeout_ms)
        deadline_s = self._now_s() + timeout_ms / 1000
        wait = exchange.client_wait(timeout_ms / 1000)
        return Taking(
            call.document_id, deadline_s, session, call.log_fields, by_key, tag, wait=wait
        )


class _RequestState(msgspec.Struct):
    """The state of one delete or take. The last fields are set while the request is parsed."""

    api: DeleteApi
    request: Request
    caller: Caller
    route: str
    on_reply: _OnReply
    session: Session | None = None
    document_id: DocumentId = DocumentId(b"")
    #: A delete's log line has the id of its response.
    request_id: str = ""

    def on_result(self, result: WriteResult | FoundDocument | Exception) -> None:
        """Respond to the request."""
        replies, request, route = self.api.replies, self.request, self.route
        if isinstance(result, Exception):
            reply = replies.error_response(result, request.headers, self.session)
        else:
            try:
                reply = self._success_response(result)
            except Exception as error:  # noqa: BLE001 (every exception becomes a response)
                reply = replies.error_response(error, request.headers, self.session)
        account = self.caller.quota_account
        self.on_reply(replies.add_cors_and_charge_quota(reply, route, request, account))

    def _success_response(self, result: WriteResult | FoundDocument) -> Reply:
        replies, session, document_id = self.api.replies, self.session, self.document_id
        assert session is not None
        if self.caller.trail is not None:
            create = (
                result.record.create if isinstance(result, WriteResult) else result.stored_document
            )
            self.caller.trail.add(document_id, create.attributes if create else None)
        if isinstance(result, WriteResult):
            reply = replies.deleted_response(result, session, self.request_id)
        else:
            # As after a read by key, no cache may store the response.
            reply = replies.document_response(document_id, result, session)
        tenant = self.caller.document_service.tenant
        reply.head += self.api.routing_hints.routing_header_line(document_id, tenant)
        if self.route is DOCUMENTS_ROUTE or self.route is TAKE_BY_KEY_ROUTE:
            replies.add_content_location(reply, document_id)
        return reply

    def log_fields(self) -> dict[str, str | None]:
        """Return the fields that identify this request in the log."""
        return request_log_fields(self.request.headers, self.request_id or None)
