"""The HTTP server on the operations port: health checks, metrics and the admin API.

Any web page in an operator's browser can send requests to this port. The page cannot read the
response, but a POST would still take effect. Rules 1 and 2 prevent such attacks.

Rules
-----
1. Without TLS, requests for ``/admin/`` and ``/ui`` must have an allowed name in their Host header,
   to prevent DNS rebinding (``kvnode.security.hosts``). With TLS, the Host header is not checked,
   and ``kvnode.admin.operators`` authenticates the requests.
2. The server rejects a cross-origin request that would change state. Browsers reveal such a request
   in the header Sec-Fetch-Site, and older browsers in Origin. curl, ``stele`` and other programs
   send neither header.
3. Each response has a header with the cluster id, because two clusters on one machine may be
   configured with the same ports. A request may have this header too, and is rejected if the id
   belongs to another cluster.
4. This server has its own connection limits, because it must respond while the document API is
   overloaded. Above CONNECTIONS_MAX, it closes the oldest idle connection. If too few connections
   are idle, their number can rise to CONNECTIONS_HARD_MAX. The server then rejects new connections.
5. The server closes an event stream soon after the client's token expires or is revoked.
6. If the access log is on, a request is written to it before the response is sent
   (``kvnode.admin.access_trails``).

Sources: Fetch Metadata Request Headers, W3C; RFC 6454, section 7.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, cast

import msgspec
from aiohttp import hdrs, web
from aiohttp.typedefs import Handler
from msgspec.structs import replace
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import generate_latest

from kvnode.access_log import AccessLog, Actor, Trail
from kvnode.admin.access_trails import LoggedAdminRequest
from kvnode.admin.events import EventRingBuffer, LogEventsEndpoint
from kvnode.admin.health import (
    MEMBERSHIP_CHECK_NAME,
    CheckSeverity,
    HealthCheckResult,
    can_serve_degraded,
    can_store_writes,
    failed_check_messages,
)
from kvnode.admin.metrics.negotiation import metrics_content_type
from kvnode.admin.operators import (
    SESSION_COOKIE_NAME,
    SIGN_IN_PATH,
    AuthError,
    OperatorAuthenticator,
)
from kvnode.admin.reports import installed_version
from kvnode.admin.traces import TraceEndpoints, parse_document_id_or_raise, reject_secret_id
from kvnode.errors import AdminRequestRefused, MalformedAdminRequest, ReadFailed, Unavailable
from kvnode.native import NO_CORE_WARNING
from kvnode.security.hosts import AllowedHosts
from kvnode.security.listener import TLS_REQUIRED_RESPONSE, TlsServer
from kvnode.security.tokens import TOKEN_LENGTH_MAX, Grant
from kvnode.services.jobs import Job, Jobs
from kvnode.topology.ids import CLUSTER_ID_HEADER
from kvnode.views import routes
from kvnode.views.backup import REQUEST_BYTES_MAX
from kvnode.views.nodes import ENVOY_DEGRADED_HEADER
from kvnode.views.routes import AdminRoute

#: Paths under these prefixes require a trusted Host header (rule 1).
_PATH_PREFIXES_WITH_HOST_CHECK: Final = (routes.ADMIN_PATH_PREFIX, "/ui")
#: In a secure cluster, ``request[AUTHENTICATED_OPERATOR_KEY]`` holds the operator's name and
#: permissions.
AUTHENTICATED_OPERATOR_KEY: Final = web.RequestKey("operator", Grant)
#: Set while the access log is on.
LOGGED_REQUEST_KEY: Final = web.RequestKey("logged", LoggedAdminRequest)
_SAFE_METHODS: Final = frozenset({"GET", "HEAD"})
#: The extra response headers for each error status.
_HEADERS_BY_ERROR_STATUS: Final = {
    401: {hdrs.WWW_AUTHENTICATE: 'Bearer realm="stele operators"'},
    429: {hdrs.RETRY_AFTER: "1"},
    503: {hdrs.RETRY_AFTER: "1"},
}
#: How often an event stream checks that the operator's token has not expired or been revoked.
REAUTHENTICATE_INTERVAL_S = 5.0
#: Above this many connections, including event streams, the oldest idle ones are closed (rule 4).
CONNECTIONS_MAX: Final = 48
#: At this many connections, including event streams, new connections are rejected.
CONNECTIONS_HARD_MAX: Final = 64
#: The size limit of a header line, which must fit a token.
_HEADER_LINE_BYTES_MAX: Final = TOKEN_LENGTH_MAX + 1024
#: An idle keep-alive connection is closed after this time.
KEEPALIVE_TIMEOUT_S: Final = 75.0
_TOO_MANY_CONNECTIONS_MESSAGE: Final = (
    b"too many connections to the operations port; close some, or retry later\n"
)
_OVERLOAD_RESPONSE: Final = (
    b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 2\r\nConnection: close\r\n"
    b"Content-Type: text/plain\r\nContent-Length: %d\r\n\r\n%b"
    % (len(_TOO_MANY_CONNECTIONS_MESSAGE), _TOO_MANY_CONNECTIONS_MESSAGE)
)

#: The return value of a route's handler. For a ``Job``, the server responds with status 202 and the
#: job's state. For None, it responds with the node's readiness. Bytes are sent unchanged, and other
#: values as JSON. The JSON for a GET without path parameters also gets a ``version`` field.
RouteResult = Job | msgspec.Struct | dict[str, Any] | bytes | None


class Route(NamedTuple):
    """A route of the admin API, with its handler."""

    #: The ``{parameters}`` of its path are passed to ``handler`` in order. ``{document_id}`` is
    #: validated and parsed first, and must not be a secret's.
    declared: AdminRoute[Any]
    #: The handler. It may raise MalformedAdminRequest (400) or AdminRequestRefused (409).
    handler: Callable[..., RouteResult | Awaitable[RouteResult]]
    #: The type into which the JSON body is decoded for ``handler``; ``bytes`` passes it unchanged.
    body_type: Any = None
    #: Whether ``handler`` also gets the operator's name, which is empty without authentication.
    needs_operator_name: bool = False
    #: Whether the route accepts ``?brief`` (``kvnode.admin.reports``).
    supports_brief_response: bool = False
    #: Whether ``handler`` also gets the operator's ``Grant``, which is None without authentication.
    needs_operator_grant: bool = False


class AdminListenerConfig(msgspec.Struct):
    """The routes, checks, metrics and credentials that a process serves on its operations port."""

    cluster_id: str
    metrics_registry: CollectorRegistry
    #: Runs all checks of the process; ``/readyz`` reports the result.
    run_health_checks: Callable[[], list[HealthCheckResult]]
    #: All routes below ``/admin/`` except jobs, events and traces.
    routes: Sequence[Route]
    jobs: Jobs
    log_event_buffer: EventRingBuffer
    trace_endpoints: TraceEndpoints
    #: Adds the pages of ``kvnode.admin.console``.
    add_console_routes: Callable[[web.Application], None] | None = None
    #: The authenticator and the TLS context of a secure cluster. Set both or neither.
    operator_authenticator: OperatorAuthenticator | None = None
    tls: ssl.SSLContext | None = None
    #: The hosts that a Host header may name in a cluster without TLS (rule 1).
    allowed_hosts: AllowedHosts = AllowedHosts()
    access_log: AccessLog | None = None
    #: Returns whether a peer is ready and can store writes; None if the process stores nothing.
    has_substitute: Callable[[], Awaitable[bool]] | None = None


class AdminListener:
    """The HTTP server on a process's operations port. It runs from ``start`` to ``stop``."""

    def __init__(self, config: AdminListenerConfig) -> None:
        self._config = config
        #: The connections with a request in flight.
        self._busy_connections: set[object] = set()
        self._server: asyncio.Server | TlsServer | None = None
        streams = LogEventsEndpoint(config.log_event_buffer)
        app = web.Application(
            middlewares=[self._write_access_log, self._validate_request, self._authenticate],
            client_max_size=REQUEST_BYTES_MAX,
        )
        app.on_shutdown.append(streams.stop)
        app.on_response_prepare.append(self._add_common_headers)
        app.add_routes(
            [
                web.get("/livez", self._serve_livez),
                web.get("/version", self._serve_version),
                web.get("/metrics", self._serve_metrics),
            ]
        )
        self._handlers: dict[AdminRoute[Any], Handler] = {
            **{route.declared: partial(self._serve_route, route) for route in config.routes},
            routes.READINESS: self._serve_readyz,
            routes.JOBS: self._serve_job_list,
            routes.JOB: self._serve_job,
            routes.CANCEL_JOB: self._serve_job,
            routes.EVENTS: streams.serve,
            routes.TRACES: self._serve_trace_list,
            routes.TRACE: self._serve_trace,
        }
        # Unlike ``add_route``, this serves HEAD wherever it serves GET.
        app.add_routes(
            web.route(route.method, route.path, serve) for route, serve in self._handlers.items()
        )
        if config.add_console_routes is not None:
            config.add_console_routes(app)
        self._runner = web.AppRunner(
            app,
            access_log=None,
            shutdown_timeout=1.0,
            keepalive_timeout=KEEPALIVE_TIMEOUT_S,
            max_field_size=_HEADER_LINE_BYTES_MAX,
        )

    async def start(
        self, host: str, port: int, on_refused: Callable[[str, str], None] = lambda *_: None
    ) -> AdminListener:
        """Start listening. Raises OSError if the port is in use.

        ``on_refused`` is called with the client's address and the reason when a TLS handshake
        fails.
        """
        await self._runner.setup()
        if self._config.tls is None:
            loop = asyncio.get_running_loop()
            self._server = await loop.create_server(self._new_connection, host, port)
        else:
            self._server = TlsServer(
                self._new_connection,
                self._config.tls,
                plaintext_response=TLS_REQUIRED_RESPONSE,
                on_handshake_failure=on_refused,
                handshakes_max=CONNECTIONS_MAX,
            )
            await self._server.start(host, port)
        return self

    @property
    def port(self) -> int:
        """The port that the server listens on. If port 0 was requested, the OS has chosen it."""
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    async def stop(self) -> None:
        """Stop listening, and close all connections."""
        if self._server is not None:
            self._server.close()
        await self._runner.cleanup()

    def _new_connection(self) -> asyncio.Protocol:
        """Create the protocol for a new connection, and enforce the connection limits.

        Above CONNECTIONS_MAX, the oldest idle connections are closed. If CONNECTIONS_HARD_MAX
        connections are already open, the new connection is rejected.
        """
        create_protocol = self._runner.server
        assert create_protocol is not None, "a connection arrived before the server was set up"
        connections = create_protocol.connections
        if len(connections) >= CONNECTIONS_HARD_MAX:
            return _ConnectionRejecter()
        idle = [
            connection for connection in connections if connection not in self._busy_connections
        ]
        for oldest in idle[: max(0, len(connections) + 1 - CONNECTIONS_MAX)]:
            oldest.force_close()
        return create_protocol()

    # Middleware

    @web.middleware
    async def _write_access_log(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if self._config.access_log is None:
            return await handler(request)
        is_console = request.path.startswith("/ui")
        actor = Actor("console" if is_console else "admin", request.remote or "")
        logged = LoggedAdminRequest(self._config.access_log, actor, Trail())
        request[LOGGED_REQUEST_KEY], status = logged, 500
        try:
            response = await handler(request)
            status = response.status
        except web.HTTPException as error:
            status = error.status
            raise
        finally:
            resource = request.match_info.route.resource
            logged.write(request.method, "" if resource is None else resource.canonical, status)
        return response

    @web.middleware
    async def _validate_request(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Reject a request if it is cross-site or is meant for another cluster.

        This middleware also converts the handler's exceptions into HTTP error responses.
        """
        self._busy_connections.add(request.protocol)
        own_id = self._config.cluster_id
        try:
            if request.method not in _SAFE_METHODS and _is_cross_site(request):
                return _error_response(403, "Cross-site requests are not allowed.")
            if request.headers.get(CLUSTER_ID_HEADER, own_id) != own_id:
                return _error_response(
                    421, f"The request is for another cluster. This is cluster {own_id}."
                )
            return await handler(request)
        except (MalformedAdminRequest, AdminRequestRefused, Unavailable, ReadFailed) as error:
            status = 400 if isinstance(error, MalformedAdminRequest) else 409
            is_transient = isinstance(error, Unavailable | ReadFailed)
            return _error_response(503 if is_transient else status, str(error))
        except RecursionError:
            return _error_response(400, "the body is nested too deeply")
        except (web.HTTPNotFound, web.HTTPMethodNotAllowed) as error:
            is_wrong_method = error.status == 405 and request.method not in ("GET", "POST")
            if (
                is_wrong_method
                or request.match_info.http_exception is None
                or not request.path.startswith(routes.ADMIN_PATH_PREFIX)
            ):
                raise
            listed = [route.declared for route in self._config.routes]
            listed += [routes.JOBS, routes.EVENTS, routes.TRACES]
            known = [
                route.path.removeprefix(routes.ADMIN_PATH_PREFIX)
                for route in listed
                if route.method == request.method
            ]
            available = ", ".join(known) or "none"
            return _error_response(404, f"no such route; {request.method} routes: {available}")
        finally:
            self._busy_connections.discard(request.protocol)

    async def _add_common_headers(self, _: web.Request, response: web.StreamResponse) -> None:
        response.headers[CLUSTER_ID_HEADER] = self._config.cluster_id
        # Some routes return content, and no erasure reaches a browser's or a proxy's cache.
        response.headers.setdefault("Cache-Control", "no-store")

    @web.middleware
    async def _authenticate(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Authenticate the operator, and redirect unauthenticated browsers to the sign-in page.

        A cluster without TLS has no authentication. In that case this middleware checks only the
        Host header, to prevent DNS rebinding.
        """
        operators = self._config.operator_authenticator
        if operators is None:
            why = self._host_header_error(request)
            return _error_response(403, why) if why else await handler(request)
        if operators.is_public_path(request.path):
            return await handler(request)
        authorization = request.headers.get(hdrs.AUTHORIZATION)
        certificate, cookie = (
            request.get_extra_info("peercert"),
            request.cookies.get(SESSION_COOKIE_NAME),
        )
        address = request.remote or ""
        authenticate = partial(
            operators.authenticate,
            request.method,
            request.path,
            certificate,
            authorization,
            cookie,
            address,
        )
        logged = request.get(LOGGED_REQUEST_KEY)
        try:
            request[AUTHENTICATED_OPERATOR_KEY] = grant = authenticate()
        except AuthError as error:
            if logged is not None:
                logged.actor = replace(logged.actor, token=error.token, operator=error.operator)
            if request.path in ("/", "/ui") and authorization is None and not error.is_transient:
                raise web.HTTPSeeOther(f".{SIGN_IN_PATH}") from error
            return _error_response(error.status, str(error))
        if logged is not None:
            logged.actor = logged.actor.authenticated_as(grant)
        with _disconnect_when_token_invalid(request, authenticate):
            return await handler(request)

    def _host_header_error(self, request: web.Request) -> str:
        """Return why a request's Host header is not allowed, or "" if it is allowed."""
        is_checked = request.path.startswith(_PATH_PREFIXES_WITH_HOST_CHECK)
        if not is_checked or self._config.allowed_hosts.allows(request.host):
            return ""
        return (
            "Host name not allowed. Use localhost, or add the name to allowed_hosts under [http] "
            "in the cluster file."
        )

    # Handlers

    async def _serve_livez(self, _: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def _serve_readyz(self, request: web.Request) -> web.Response:
        checks = self._config.run_health_checks()
        body = _readiness_report(checks)
        if "verbose" in request.query:
            body["checks"] = [
                {"ok": not check.problem, **msgspec.to_builtins(check)} for check in checks
            ]
        is_load_balancer = "serving" in request.query or "writable" in request.query
        if body["ready"] and (not is_load_balancer or can_store_writes(checks)):
            return web.json_response(body)
        if "serving" not in request.query or not can_serve_degraded(checks):
            return web.json_response(body, status=503)
        has_substitute = self._config.has_substitute
        if body["ready"] and not (has_substitute and await has_substitute()):
            return web.json_response(body)
        return web.json_response(body, headers={ENVOY_DEGRADED_HEADER: "true"})

    async def _serve_version(self, _: web.Request) -> web.Response:
        return _json_response_with_version(
            {"compiled": not NO_CORE_WARNING, "without_core": NO_CORE_WARNING}
        )

    async def _serve_metrics(self, request: web.Request) -> web.Response:
        content_type = metrics_content_type(",".join(request.headers.getall(hdrs.ACCEPT, ())))
        return web.Response(
            body=generate_latest(self._config.metrics_registry),
            headers={hdrs.CONTENT_TYPE: content_type, hdrs.VARY: hdrs.ACCEPT},
        )

    async def _serve_route(self, route: Route, request: web.Request) -> web.StreamResponse:
        arguments: list[object] = [
            reject_secret_id(parse_document_id_or_raise(text)) if name == "document_id" else text
            for name, text in request.match_info.items()
        ]
        if route.body_type is not None:
            arguments.append(decode_body(await request.read(), route.body_type))
        if route.needs_operator_name:
            arguments.append(
                request[AUTHENTICATED_OPERATOR_KEY].name
                if AUTHENTICATED_OPERATOR_KEY in request
                else ""
            )
        if route.needs_operator_grant:
            arguments.append(request.get(AUTHENTICATED_OPERATOR_KEY))
        brief = {"brief": "brief" in request.query} if route.supports_brief_response else {}
        answer = None
        try:
            result = route.handler(*arguments, **brief)
            answer = await result if isinstance(result, Awaitable) else result
        finally:
            if LOGGED_REQUEST_KEY in request:
                request[LOGGED_REQUEST_KEY].note(route.declared, arguments, answer)
        if answer is None:
            return web.json_response(_readiness_report(self._config.run_health_checks()))
        if isinstance(answer, Job):
            view, job = self._config.jobs.admin_api_view(answer), routes.JOB(answer.id).target
            return web.json_response(view, status=202, headers={"Location": job})
        if isinstance(answer, bytes):
            return web.Response(body=answer)
        if route.declared.method == "GET" and not arguments:
            return _json_response_with_version(answer)
        return web.json_response(msgspec.to_builtins(answer))

    async def _serve_job_list(self, _: web.Request) -> web.Response:
        jobs = self._config.jobs
        return web.json_response(
            {"jobs": [jobs.admin_api_view(job) for job in jobs.by_id.values()]}
        )

    async def _serve_job(self, request: web.Request) -> web.Response:
        """Return a job's state. A DELETE request cancels the job first."""
        jobs = self._config.jobs
        job = jobs.by_id.get(request.match_info["id"])
        if job is None:
            return _error_response(
                404, "no such job, or it finished too long ago; /admin/jobs lists the known jobs"
            )
        if request.method == "DELETE":
            jobs.cancel(job)
        return web.json_response(jobs.admin_api_view(job))

    async def _serve_trace_list(self, request: web.Request) -> web.Response:
        return _json_response_with_version(
            await self._config.trace_endpoints.list_traces(request.query)
        )

    async def _serve_trace(self, request: web.Request) -> web.Response:
        view = await self._config.trace_endpoints.get_trace(request.match_info["id"])
        return _json_response_with_version(view, status=200 if view.traces else 404)


class _ConnectionRejecter(asyncio.Protocol):
    """A protocol for connections above the limit. It sends a 503 and closes the connection."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        stream = cast("asyncio.Transport", transport)
        stream.write(_OVERLOAD_RESPONSE)
        stream.close()


@contextmanager
def _disconnect_when_token_invalid(
    request: web.Request, authenticate: Callable[[], object]
) -> Iterator[None]:
    """Call ``authenticate`` periodically during a response, and disconnect if it fails.

    This closes an event stream whose token has expired or was revoked.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def reauthenticate() -> None:
        nonlocal timer
        try:
            authenticate()
        except AuthError as error:
            # The reader was already authenticated, so the stream survives a transient failure.
            if not error.is_transient:
                if request.transport is not None:
                    request.transport.abort()
                return
        timer = loop.call_later(REAUTHENTICATE_INTERVAL_S, reauthenticate)

    timer = loop.call_later(REAUTHENTICATE_INTERVAL_S, reauthenticate)
    try:
        yield
    finally:
        timer.cancel()


def _is_cross_site(request: web.Request) -> bool:
    own = f"{request.scheme}://{request.host}"
    site = request.headers.get("Sec-Fetch-Site", "same-origin")
    # "none" means that the user typed the address or opened a bookmark. No page can cause that.
    return site not in {"same-origin", "none"} or request.headers.get("Origin", own) != own


def _error_response(status: int, why: str) -> web.Response:
    return web.Response(
        status=status, text=f"{why}\n", headers=_HEADERS_BY_ERROR_STATUS.get(status)
    )


def _json_response_with_version(
    result: msgspec.Struct | dict[str, Any], status: int = 200
) -> web.Response:
    """Build a JSON response that also contains this release's version."""
    body = {"version": installed_version(), **msgspec.to_builtins(result)}
    return web.json_response(body, status=status)


def _readiness_report(checks: list[HealthCheckResult]) -> dict[str, Any]:
    reasons = failed_check_messages(checks, CheckSeverity.UNREADY)
    takes_part = not any(check.problem for check in checks if check.name == MEMBERSHIP_CHECK_NAME)
    return {
        "ready": not reasons,
        "reasons": reasons,
        "warnings": failed_check_messages(checks, CheckSeverity.WARNING),
        "takes_part": takes_part,
    }


def decode_body(body: bytes, body_type: Any) -> Any:  # noqa: ANN401 (the type is only known at run time)
    """Decode a JSON request body as ``body_type``.

    If ``body_type`` is ``bytes``, the body is returned unchanged. Raises MalformedAdminRequest if
    the body is invalid.
    """
    try:
        return body if body_type is bytes else msgspec.json.decode(body, type=body_type)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise MalformedAdminRequest(str(error)) from error
