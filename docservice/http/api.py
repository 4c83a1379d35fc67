"""Serves an authenticated request: parses it, calls the service, and formats the response.

Rules
-----
1. A path is compared exactly as it was sent. It is never percent-decoded or normalised, so a path
   with dots or encoded slashes does not match an id. Only ids may be in upper or lower case (RFC
   9562, section 4); responses have them in lower case.
2. Every exception is caught here and becomes the error response that
   ``docservice.client.errors.CATALOGUE`` defines. An unexpected exception is logged and gets status
   500.
3. A request's timeout starts when its body is complete. The deadline is passed to the store
   unchanged.
4. In a secure cluster the token is checked first, and the body is read only if the token is valid.
   The request can access only the documents of the token's tenant.
"""

from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Final

import msgspec

from docservice.consistency import Quorums
from docservice.http.bodies import (
    BULK_BYTES_MAX,
    JsonBodyDecoder,
)
from docservice.http.bulk import (
    BulkRequestState,
    BulkRunner,
    estimate_bulk_memory_bytes,
    require_document_id,
)
from docservice.http.conditions import CONDITIONAL_HEADERS, is_not_modified
from docservice.http.cors import resource_policy_header
from docservice.http.creates import CreateApi
from docservice.http.deletes import DELETES_AND_TAKES, ID_OFFSET_IN_PATH, DeleteApi
from docservice.http.digests import verify_digests
from docservice.http.erasures import ErasureApi
from docservice.http.headers import (
    SESSION_HEADER,
    extract_key_parameter,
    parse_consistency,
    parse_session,
    parse_timeout_ms,
    request_log_fields,
    require_json_accepted,
    require_json_body,
)
from docservice.http.inputs import check_inputs
from docservice.http.key_hashes import KeyHashApi
from docservice.http.objects import ObjectApi
from docservice.http.pages import DocsPages
from docservice.http.problems import method_not_allowed
from docservice.http.replies import (
    BULK_ROUTE,
    DOCUMENT_BY_ID_ROUTE,
    DOCUMENTS_ROUTE,
    ERASE_SUBJECT_ROUTE,
    ERASURE_ROUTE,
    HASH_KEYS_ROUTE,
    OBJECT_ROUTE,
    SECRET_ROUTES,
    SUBJECT_DOCUMENTS_ROUTE,
    TAKE_BY_ID_ROUTE,
    TAKE_BY_KEY_ROUTE,
    Reply,
    ReplyWriter,
)
from docservice.http.routing import RoutingHints
from docservice.http.secrets import SecretApi
from docservice.http.server.messages import (
    ClientGone,
    HttpExchange,
    Request,
)
from docservice.http.subject_documents import SubjectDocumentsApi
from docservice.service import Caller, Service
from docservice.session import Session
from kvnode.runtime.ports import Clock
from kvnode.runtime.work import await_callback_result
from kvnode.store import ReadOptions
from kvnode.topology.settings import HttpSettings

_READ_METHODS: Final = ("GET", "HEAD")
#: How many parsed query strings are cached. Clients use only a few different ones.
_PARSED_QUERY_CACHE_SIZE: Final = 256

#: The admitted client, or the reason why it was rejected. None for pages and CORS preflights, which
#: need no token.
AuthenticationResult = Caller | Exception | None
#: Serves a request, given its caller, session, path and query string.
_Handler = Callable[[HttpExchange, Caller, Session, str, str], Awaitable[Reply]]


class LocalReadMiss(msgspec.Struct):
    """The parsed options and the deadline of a GET that must fall back to a normal read.

    ``LocalReadFastPath`` creates this object if it cannot serve the GET from this node's database.
    The normal read then need not parse the request again.
    """

    options: ReadOptions
    deadline_s: float


class DocumentApi:
    """Translates HTTP requests into calls to the document service, and builds the responses."""

    def __init__(
        self, service: Service, replies: ReplyWriter, http: HttpSettings, clock: Clock
    ) -> None:
        self.replies = replies
        self._service = service
        self._now_s = clock.monotonic_s
        self.timeout_ms_max = http.request_timeout_ms
        self._body_reader = JsonBodyDecoder()
        self.routing_hints = RoutingHints(
            service.local_replica, service.settings, clock.monotonic_s
        )
        self._bulk_runner = BulkRunner(service, replies, clock.monotonic_s)
        content_bytes_max = service.documents.content_bytes_max
        self._pages = DocsPages(
            replies, secure=service.anonymous_caller is None, content_bytes_max=content_bytes_max
        )
        #: Converts a query string to read and write quorums, and caches the result.
        self.parse_quorums = lru_cache(_PARSED_QUERY_CACHE_SIZE)(self._parse_quorums_uncached)
        erasures = ErasureApi(service, replies, self._body_reader, self.timeout_ms_max, clock)
        #: The handlers of the routes that ``respond`` does not test for itself.
        self._handlers: dict[str, _Handler] = {
            OBJECT_ROUTE: ObjectApi(service.settings, replies, clock).respond,
            **dict.fromkeys((TAKE_BY_ID_ROUTE, TAKE_BY_KEY_ROUTE, *SECRET_ROUTES), _require_post),
            ERASE_SUBJECT_ROUTE: erasures.erase,
            ERASURE_ROUTE: erasures.poll,
            SUBJECT_DOCUMENTS_ROUTE: SubjectDocumentsApi(
                service, replies, self._body_reader, self.timeout_ms_max, clock
            ).respond,
            HASH_KEYS_ROUTE: KeyHashApi(replies, self._body_reader).respond,
        }
        self._create_api = CreateApi(
            service,
            replies,
            self.routing_hints,
            self._body_reader,
            self.parse_quorums,
            self.timeout_ms_max,
            clock,
        )
        self._secret_api = SecretApi(
            service, replies, self._body_reader, self.timeout_ms_max, clock
        )
        self._delete_api = DeleteApi(
            service, replies, self.routing_hints, self.parse_quorums, self.timeout_ms_max, clock
        )

    async def respond(
        self,
        exchange: HttpExchange,
        route: str,
        path: str,
        query: str,
        caller: AuthenticationResult,
        fast_path_miss: LocalReadMiss | None = None,
    ) -> Reply | None:
        """Serve a request for any route. Returns None if the client has disconnected.

        Args:
            caller: The authenticated client, or the authentication error to respond with. It is
                None if the request needs no token.
            fast_path_miss: The parsed read options and deadline, if the fast path was tried first.
        """
        request, replies = exchange.request, self.replies
        method, headers, session, cors = request.method, request.headers, None, replies.cors
        if isinstance(caller, Caller) and (
            write := self.write_handler(exchange, route, path, query, caller)
        ):
            # Only a traced write takes this path, because its span needs a coroutine.
            return await await_callback_result(write)
        try:
            if isinstance(caller, Caller):
                session_tokens = self._service.session_tokens
                session = (
                    parse_session(headers, session_tokens)
                    if SESSION_HEADER in headers
                    else Session()
                )
                if headers or query:
                    query = check_inputs(route, method, headers, query)
                if route is DOCUMENT_BY_ID_ROUTE or route is DOCUMENTS_ROUTE:
                    reply = await self._serve_read(
                        request, caller, session, path, query, fast_path_miss
                    )
                elif route is BULK_ROUTE:
                    reply = await self._serve_bulk(exchange, caller, session, query)
                else:
                    reply = await self._handlers[route](exchange, caller, session, path, query)
            elif caller is not None:
                reply = replies.error_response(caller, headers)
            elif cors is not None and (lines := cors.preflight_header_lines(method, headers)):
                return replies.no_content(lines + cors.header_lines(headers))
            else:
                reply = self._pages.respond(method, path, headers)
        except ClientGone:
            return None
        except Exception as error:  # noqa: BLE001 (see rule 2)
            reply = replies.error_response(error, headers, session)
        if route is OBJECT_ROUTE:
            reply.head += resource_policy_header(cors, headers)
        account = caller.quota_account if isinstance(caller, Caller) else None
        return replies.add_cors_and_charge_quota(reply, route, request, account)

    def write_handler(
        self, exchange: HttpExchange, route: str, path: str, query: str, caller: Caller
    ) -> Callable[[Callable[[Reply | None], None]], None] | None:
        """Return a function that serves a write or a request about a secret; otherwise None."""
        method = exchange.request.method
        if route is DOCUMENTS_ROUTE and method == "POST":
            return partial(self._create_api.respond, exchange, caller, query)
        if (route, method) in DELETES_AND_TAKES:
            return partial(self._delete_api.respond, exchange, caller, route, path, query)
        if route in SECRET_ROUTES and method == "POST":
            return partial(self._secret_api.respond, exchange, caller, route, query)
        return None

    async def _serve_read(
        self,
        request: Request,
        caller: Caller,
        session: Session,
        path: str,
        query: str,
        fast_path_miss: LocalReadMiss | None,
    ) -> Reply:
        """Read a document, by the id in the path or by the key in the query."""
        method, headers, replies = request.method, request.headers, self.replies
        documents, by_key = caller.document_service, path == DOCUMENTS_ROUTE
        if method not in _READ_METHODS:
            allowed = "GET, HEAD, POST, DELETE" if by_key else "GET, HEAD, DELETE"
            raise method_not_allowed(method, allowed)
        if by_key:
            key, query = extract_key_parameter(query)
            document_id = documents.id_of_key(key)
        else:
            document_id = require_document_id(path[ID_OFFSET_IN_PATH:])
        if fast_path_miss is None:
            options = self.parse_quorums(query).read
            deadline_s = self._now_s() + parse_timeout_ms(headers, self.timeout_ms_max) / 1000
            require_json_accepted(headers)
            found = await documents.read(document_id, options, deadline_s, session)
        else:
            options, deadline_s = fast_path_miss.options, fast_path_miss.deadline_s
            found = await documents.read_from_replicas(document_id, options, deadline_s, session)
        if caller.trail is not None:
            caller.trail.add(document_id, found.stored_document.attributes)
        if not CONDITIONAL_HEADERS.isdisjoint(headers) and is_not_modified(
            headers, found.stored_document
        ):
            reply = replies.not_modified_response(found, session)
        else:
            reply = replies.document_response(document_id, found, session)
        reply.used_native_core = found.used_native_core
        if by_key:
            replies.add_content_location(reply, document_id)
        reply.head += self.routing_hints.routing_header_line(document_id, documents.tenant)
        return reply

    async def _serve_bulk(
        self, exchange: HttpExchange, caller: Caller, session: Session, query: str
    ) -> Reply:
        method, headers = exchange.request.method, exchange.request.headers
        if method != "POST":
            raise method_not_allowed(method, "POST")
        require_json_body(headers)
        require_json_accepted(headers)
        quorums = self.parse_quorums(query)
        effective_timeout_ms = parse_timeout_ms(headers, self.timeout_ms_max)
        body: bytes = await await_callback_result(
            partial(exchange.read_body, BULK_BYTES_MAX, cost=estimate_bulk_memory_bytes)
        )
        verify_digests(headers, body)
        operations = self._body_reader.decode_bulk(body)
        if caller.quota_account is not None:
            caller.quota_account.charge(len(body), requests=max(0, len(operations) - 1))
        deadline_s, get_log_fields = (
            self._now_s() + effective_timeout_ms / 1000,
            partial(request_log_fields, headers, None),
        )
        bulk = BulkRequestState(
            caller,
            session,
            quorums,
            deadline_s,
            headers,
            get_log_fields,
            exchange.reserve_memory,
            exchange.wait_for_turn,
            exchange.client_wait(effective_timeout_ms / 1000),
        )
        reply = self.replies.json_response(await self._bulk_runner.run(operations, bulk), session)
        reply.used_native_core = (
            self.replies.body_writer.uses_native_core and not bulk.used_slow_path
        )
        return reply

    def _parse_quorums_uncached(self, query: str) -> Quorums:
        return self._service.documents.resolve_quorums(parse_consistency(query))


async def _require_post(exchange: HttpExchange, *_: object) -> Reply:
    raise method_not_allowed(exchange.request.method, "POST")
