"""Serves an admitted request: reads its fields, calls the service, and formats the response.

Rules
-----
1. A path is compared exactly as it was sent. It is never percent-decoded or normalised, so a path
   with dots or encoded slashes does not match an id. Only ids may be in upper or lower case (RFC
   9562, section 4); responses have them in lower case.
2. Every exception is caught here and becomes the response that the catalogue of problems defines.
   An unexpected one is logged and gets status 500.
3. The deadline of a request counts from the moment when its body is complete. The store gets it
   unchanged.
4. In a secure cluster the token is checked first, and the body is read only if it is valid. From
   then on, the request sees only the documents of the token's tenant.
"""

from functools import lru_cache, partial
from typing import Final

from docservice.consistency import Quorums
from docservice.creation import NewDocument
from docservice.documents import DocumentService
from docservice.http.bodies import BULK_BYTES_MAX, CREATE_BYTES_MAX, BodyReader
from docservice.http.bulk import BulkRequest, BulkRunner, cost_of_bulk, require_document_id
from docservice.http.conditions import CONDITIONS, condition_of_delete, is_not_modified
from docservice.http.headers import (
    IDEMPOTENCY_KEY,
    PREFER,
    SESSION,
    TIMEOUT_MS,
    consistency_in,
    idempotency_key,
    require_json_accepted,
    require_json_body,
    session_of,
    take_key,
    timeout_ms,
    trace_id,
    wants_representation,
)
from docservice.http.pages import Pages
from docservice.http.problems import method_not_allowed
from docservice.http.replies import BULK, DOCUMENTS, Reply, ReplyWriter
from docservice.http.server.messages import ClientGone, Exchange, Headers, Request, RequestRefused
from docservice.service import Caller, Service
from docservice.session import Session
from kvnode.errors import StoreError
from kvnode.ports import Clock
from kvnode.topology.ids import DocumentId
from kvnode.topology.settings import HttpSettings

_ID_AT: Final = len("/documents/")
_DOCUMENT_METHODS: Final = ("GET", "HEAD", "DELETE")
#: How many parsed query strings are cached. Clients use only a few different ones.
_QUERIES_MAX: Final = 256

#: The admitted client, or the reason why it was rejected. None for pages and CORS preflights, which
#: need no token.
Admission = Caller | Exception | None


class DocumentApi:
    """The HTTP adapter of a ``Service``."""

    def __init__(
        self, service: Service, replies: ReplyWriter, http: HttpSettings, clock: Clock
    ) -> None:
        self.replies = replies
        self._service = service
        self._now_s = clock.monotonic_s
        self._timeout_ms_max = http.request_timeout_ms
        self._bodies = BodyReader()
        self._bulks = BulkRunner(service, replies)
        self._pages = Pages(replies, secure=service.anonymous is None)
        #: Parses a query string.
        self.quorums = lru_cache(_QUERIES_MAX)(self._parse_query)

    async def respond(
        self, exchange: Exchange, route: str, path: str, query: str, caller: Admission
    ) -> Reply | None:
        """Serve any request. Returns None if the client has disconnected."""
        request, replies = exchange.request, self.replies
        method, headers, session, cors = request.method, request.headers, None, replies.cors
        try:
            if isinstance(caller, Caller):
                sessions = self._service.sessions
                session = session_of(headers, sessions) if SESSION in headers else Session()
                if route is DOCUMENTS and method == "POST":
                    reply = await self._create(exchange, caller, session, query)
                elif route is BULK:
                    reply = await self._bulk(exchange, caller, session, query)
                else:
                    reply = await self._document(request, caller.documents, session, path, query)
            elif caller is not None:
                reply = replies.refused(caller, headers)
            elif cors is not None and (lines := cors.preflight(method, headers)):
                return replies.no_content(lines + cors.lines(headers))
            else:
                reply = self._pages.answer(method, path, headers)
        except ClientGone:
            return None
        except Exception as error:  # noqa: BLE001 (see rule 2)
            reply = replies.refused(error, headers, session)
        reply.route = route
        if cors is not None and not reply.code:
            reply.head += cors.lines(headers).encode()
        if isinstance(caller, Caller) and caller.account is not None and method != "HEAD":
            caller.account.charge(len(reply.body))
        return reply

    async def _document(
        self, request: Request, documents: DocumentService, session: Session, path: str, query: str
    ) -> Reply:
        """Read or delete a document, by the id in the path or by the key in the query."""
        method, headers, replies = request.method, request.headers, self.replies
        by_key = path == DOCUMENTS
        if method not in _DOCUMENT_METHODS:
            allowed = "GET, HEAD, POST, DELETE" if by_key else "GET, HEAD, DELETE"
            raise method_not_allowed(method, allowed)
        if by_key:
            key, query = take_key(query)
            document_id = documents.id_of_key(key)
        else:
            document_id = require_document_id(path[_ID_AT:])
        quorums = self.quorums(query)
        within_ms = self._timeout_ms_max
        if TIMEOUT_MS in headers:
            within_ms = timeout_ms(headers, within_ms)
        if method == "DELETE":
            reply = await self._delete(documents, document_id, quorums, within_ms, session, headers)
            return replies.located(reply, document_id) if by_key else reply
        require_json_accepted(headers)
        found = documents.read_local(document_id, quorums.read, session)
        is_local = found is not None
        if found is None:
            deadline_s = self._now_s() + within_ms / 1000
            found = await documents.read(document_id, quorums.read, deadline_s, session)
        if not CONDITIONS.isdisjoint(headers) and is_not_modified(headers, found.create):
            reply = replies.not_modified(found, session, by_key=by_key)
        else:
            reply = replies.document(document_id, found, session, by_key=by_key)
        reply.native = is_local
        return replies.located(reply, document_id) if by_key else reply

    async def _delete(
        self,
        documents: DocumentService,
        document_id: DocumentId,
        quorums: Quorums,
        within_ms: int,
        session: Session,
        headers: Headers,
    ) -> Reply:
        condition, request_id = condition_of_delete(headers), self.replies.new_request_id()
        deadline_s, origin = self._now_s() + within_ms / 1000, partial(_origin, headers, request_id)
        stored = await documents.delete(
            document_id, quorums, deadline_s, session, condition, origin
        )
        return self.replies.deleted(stored, session, request_id)

    async def _create(
        self, exchange: Exchange, caller: Caller, session: Session, query: str
    ) -> Reply:
        request, replies = exchange.request, self.replies
        headers, body = request.headers, request.body
        require_json_body(headers)
        require_json_accepted(headers)
        key = idempotency_key(headers) if IDEMPOTENCY_KEY in headers else None
        options = self.quorums(query).write
        within_ms = self._timeout_ms_max
        if TIMEOUT_MS in headers:
            within_ms = timeout_ms(headers, within_ms)
        if not isinstance(body, bytes) or len(body) > CREATE_BYTES_MAX:
            body = await exchange.read_body(CREATE_BYTES_MAX)
        if caller.account is not None:
            caller.account.charge(len(body))
        fields, request_id = self._bodies.create(body), replies.new_create_id()
        if fields.idempotency_key:
            if key not in (None, fields.idempotency_key):
                raise RequestRefused(
                    "invalid-header",
                    "Idempotency-Key differs from idempotency_key in the body; send only one",
                )
            key = fields.idempotency_key
        created = await caller.documents.create(
            NewDocument(fields.content, fields.ttl_seconds or None, key),
            options,
            self._now_s() + within_ms / 1000,
            session,
            partial(_origin, headers, request_id),
        )
        if isinstance(created, StoreError):
            return replies.refused(created, headers, session)
        representation = PREFER in headers and wants_representation(headers)
        return replies.created(created, session, request_id, representation=representation)

    async def _bulk(
        self, exchange: Exchange, caller: Caller, session: Session, query: str
    ) -> Reply:
        method, headers = exchange.request.method, exchange.request.headers
        if method != "POST":
            raise method_not_allowed(method, "POST")
        require_json_body(headers)
        require_json_accepted(headers)
        if IDEMPOTENCY_KEY in headers:
            raise RequestRefused(
                "invalid-header", "a bulk request has an idempotency_key for each operation"
            )
        quorums = self.quorums(query)
        within_ms = timeout_ms(headers, self._timeout_ms_max)
        body = await exchange.read_body(BULK_BYTES_MAX, cost_of_bulk)
        operations = self._bodies.bulk(body)
        if caller.account is not None:
            caller.account.charge(len(body), requests=max(0, len(operations) - 1))
        deadline_s, origin = self._now_s() + within_ms / 1000, partial(_origin, headers, None)
        bulk = BulkRequest(
            caller, session, quorums, deadline_s, headers, origin, exchange.take_room
        )
        reply = self.replies.bulk(await self._bulks.run(operations, bulk), session)
        reply.native = self.replies.bodies.is_native and not bulk.needed_python
        return reply

    def _parse_query(self, query: str) -> Quorums:
        return self._service.documents.quorums(**consistency_in(query) if query else {})


def _origin(headers: Headers, request_id: str | None) -> dict[str, str | None]:
    """Return the log fields of a request; see ``docservice.events.Origin``."""
    return {"request_id": request_id, "trace_id": trace_id(headers)}
