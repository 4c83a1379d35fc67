"""``LoggedApplication`` replaces ``DocumentApplication`` while the access log is on.

Rules
-----
1. Every request for a route in ``OPERATIONS_BY_ROUTE`` gets at least one line, whatever its handler
   does. No other route gets a ``Caller``, so no other route can reach a document.
2. A handler notes its documents on ``Caller.trail``. If it has noted none, for example because the
   request was rejected, the line gets the document that the request's URL names.
3. The lines are written before the server gets the response, and also if the client has gone.
4. Reads do not use ``LocalReadFastPath``, whose response does not reveal the document's subjects.
   They use the native core's steps one at a time (``docservice.reads``).
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import lru_cache
from typing import Final

import msgspec
from msgspec.structs import replace

from docservice.http.api import AuthenticationResult
from docservice.http.application import OPERATIONS_BY_ROUTE, DocumentApplication, split_target
from docservice.http.credentials import bearer_token
from docservice.http.deletes import ID_OFFSET_IN_PATH
from docservice.http.headers import FORWARDED_FOR, extract_key_parameter
from docservice.http.objects import extract_object_key
from docservice.http.replies import (
    DOCUMENT_BY_ID_ROUTE,
    DOCUMENTS_ROUTE,
    OBJECT_ROUTE,
    OBJECTS_PREFIX,
    TAKE_BY_ID_ROUTE,
    TAKE_BY_KEY_ROUTE,
    TAKE_PATH_SUFFIX,
    Reply,
    ReplyWriter,
)
from docservice.http.server.messages import HandlerResult, HttpExchange, Request, RequestRefused
from docservice.service import Caller, Service
from kvnode.access_log import AccessLog, Actor, Trail
from kvnode.admin.metrics.requests import HttpMetrics
from kvnode.topology.ids import parse_document_id
from kvnode.topology.settings import HttpSettings
from kvnode.tracing import Tracer
from kvnode.views.access_log import OK

#: The operation of a method that its route does not serve.
_OTHER_OPERATION: Final = "other"
#: The outcome if the client has disconnected before its body was complete, or the node has stopped.
_ABANDONED: Final = "abandoned"
_CACHED_ADDRESSES_MAX: Final = 1024
#: A client can make X-Forwarded-For much longer, and such a header must not be kept.
_CACHED_HEADER_LENGTH_MAX: Final = 256
_OnReply = Callable[[Reply | None], None]


class LoggedApplication(DocumentApplication):
    """Serves the document API, and writes each request to the access log."""

    def __init__(
        self,
        service: Service,
        replies: ReplyWriter,
        http: HttpSettings,
        tracer: Tracer,
        metrics: HttpMetrics,
    ) -> None:
        super().__init__(service, replies, http, tracer, metrics)
        assert service.access_log is not None
        self._access_log = service.access_log
        self._cached_client_address = lru_cache(_CACHED_ADDRESSES_MAX)(self._proxies.resolve)
        # Every caller needs its own trail, so none may skip ``_authenticate_and_check_quota``.
        self._anonymous_caller = self._local_reads = None
        #: The request that ``respond`` is starting.
        self._starting: _LoggedRequest | None = None

    def respond(self, exchange: HttpExchange, header_suffix: bytes) -> HandlerResult[Reply]:
        request, peer = exchange.request, exchange.client_address()
        logged = self._starting = _LoggedRequest(self._access_log, request, Trail(), peer)
        if FORWARDED_FOR in request.headers:
            logged.client = self._forwarded_client(peer, request.headers[FORWARDED_FOR])
            logged.proxy = "" if logged.client == peer else peer
        result = super().respond(exchange, header_suffix)
        self._starting = None
        assert not isinstance(result, bytes), "only the fast path of reads returns bytes"
        if callable(result):
            logged.serve = result
            return logged.start
        return logged.await_reply(result)

    def _forwarded_client(self, peer: str, forwarded: str) -> str:
        is_short = len(forwarded) <= _CACHED_HEADER_LENGTH_MAX
        return (self._cached_client_address if is_short else self._proxies.resolve)(peer, forwarded)

    def _authenticate_and_check_quota(
        self, exchange: HttpExchange, route: str
    ) -> AuthenticationResult:
        logged = self._starting
        assert logged is not None
        result = self._service.anonymous_caller or super()._authenticate_and_check_quota(
            exchange, route
        )
        if isinstance(result, Exception):
            token = bearer_token(exchange.request.headers)
            logged.token_name, logged.caller = self._service.identify(token, result)
            return result
        assert result is not None
        logged.caller = result
        return replace(result, trail=logged.trail)


class _LoggedRequest(msgspec.Struct):
    """The state of one request. The last fields are set while it is started."""

    log: AccessLog
    request: Request
    trail: Trail
    client: str
    proxy: str = ""
    #: Set only if the request was rejected.
    token_name: str = ""
    caller: Caller | None = None
    serve: Callable[[_OnReply], None] | None = None
    on_reply: _OnReply | None = None

    def start(self, done: _OnReply) -> None:
        serve, self.serve, self.on_reply = self.serve, None, done
        assert serve is not None
        serve(self._write_and_pass_on)

    def _write_and_pass_on(self, reply: Reply | None) -> None:
        assert self.on_reply is not None
        try:
            self._write(reply)
        finally:
            self.on_reply(reply)

    async def await_reply(self, serving: Awaitable[Reply | None]) -> Reply | None:
        reply = None
        try:
            reply = await serving
        finally:
            self._write(reply)
        return reply

    def _write(self, reply: Reply | None) -> None:
        request, trail, caller, log = self.request, self.trail, self.caller, self.log
        # A CORS preflight has no route.
        route = split_target(request.target)[0] if reply is None else reply.route
        if (operations := OPERATIONS_BY_ROUTE.get(route)) is None:
            return
        trail.operation = trail.operation or operations.get(request.method, _OTHER_OPERATION)
        token, operator = self.token_name, ""
        if caller is not None:
            if (grant := caller.permissions) is not None:
                token, operator, trail.tenant = grant.name, grant.operator, grant.tenant
            if not trail.accesses and (named := _document_in_target(request.target, caller)):
                trail.add(named)
        actor = Actor("http", self.client, token, operator, self.proxy)
        if log.relayed_actors:
            actor = log.relayed_actors.get(request.headers.get(FORWARDED_FOR, ""), actor)
        if reply is None:
            log.write(actor, trail, _ABANDONED)
        else:
            log.write(actor, trail, reply.error_code or OK, reply.request_id())


def _document_in_target(target: str, caller: Caller) -> bytes | None:
    """Return the id of the document that a URL names, or None if it names no valid one."""
    route, path, query = split_target(target)
    if route in (DOCUMENT_BY_ID_ROUTE, TAKE_BY_ID_ROUTE):
        return parse_document_id(path[ID_OFFSET_IN_PATH:].removesuffix(TAKE_PATH_SUFFIX))
    id_of_key = caller.document_service.id_of_key
    with suppress(RequestRefused):
        if route in (DOCUMENTS_ROUTE, TAKE_BY_KEY_ROUTE):
            return id_of_key(extract_key_parameter(query)[0])
        if route == OBJECT_ROUTE:
            return id_of_key(extract_object_key(path[len(OBJECTS_PREFIX) :], query)[0])
    return None
