"""Serves the console below ``/ui``: the page, its live updates, and requests for documents.

Rules
-----
1. The page is sent fully rendered. Its Content-Security-Policy allows scripts, styles and images
   only from this origin, and none inline. The page may also connect to other nodes, for failover.
2. Once a second, the page polls ``/ui/live`` for the sections whose HTML has changed. A stream
   would occupy one of the six connections that all tabs of a browser share.
3. Document requests go through the node's own HTTP API, like those of any client.
   ``kvnode.admin.listener`` rejects cross-site requests and form submissions.
4. In a secure cluster, operators sign in with a token. ``kvnode.admin.operators`` defines the
   session that their browser receives. Only then can they list a subject's documents: without
   authentication, no web page may do that.
5. Links and redirects are relative, because a proxy may serve the console under another path.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from html import escape
from importlib.resources import files
from typing import Any, Final
from zlib import crc32

import aiohttp
import msgspec
from aiohttp import web

from kvnode.access_log import Access, Trail
from kvnode.admin import reports
from kvnode.admin.console.document import render_document, render_trace
from kvnode.admin.console.history import HISTORY_INTERVAL_S, NodeTrafficHistory
from kvnode.admin.console.monitor import ClusterMonitor
from kvnode.admin.console.overview import Overview
from kvnode.admin.console.sections import render_sections
from kvnode.admin.events import EventRingBuffer
from kvnode.admin.listener import AUTHENTICATED_OPERATOR_KEY, LOGGED_REQUEST_KEY
from kvnode.admin.lookup import selected_document_id
from kvnode.admin.operators import (
    SESSION_COOKIE_NAME,
    SIGN_IN_PATH,
    AuthError,
    OperatorAuthenticator,
)
from kvnode.admin.traces import TraceEndpoints, newest_and_slowest_traces
from kvnode.errors import MalformedAdminRequest
from kvnode.node import Node
from kvnode.runtime.ports import Entropy
from kvnode.security.tokens import Grant
from kvnode.topology.ids import DocumentId, format_document_id, is_secret_id, parse_document_id
from kvnode.topology.settings import NodeSettings, host_and_port
from kvnode.views import routes
from kvnode.views.erasure import DocumentSelector, describe_secret_id
from kvnode.views.nodes import EVENTS_PER_RESPONSE_MAX
from kvnode.views.pasting import CommandRewriter
from kvnode.views.rates import Traffic

#: This many digits of a cluster's id are enough to tell clusters apart.
_SHORT_CLUSTER_ID_DIGITS: Final = 8
#: If the history timer fires at most this long before an interval ends, that interval counts as
#: complete. The timer's clock can run slightly faster than the wall clock.
_EARLY_WAKEUP_TOLERANCE_S: Final = 0.5
_HISTORY_INTERVAL_NUMBER_PATTERN: Final = re.compile(r"[0-9]{1,15}")
#: The timeout of a request to the node's HTTP API, whose own deadline is shorter.
_DOCUMENT_REQUEST_TIMEOUT_S: Final = 15.0
#: The most bytes that one byte of content can take in a JSON body, as in the escape ``\u0000``.
_JSON_ESCAPE_EXPANSION_MAX: Final = 6
#: The bytes allowed in a create request's body for all fields other than the content.
_CREATE_BODY_OVERHEAD_BYTES: Final = 4_096
#: The URLs of other nodes' consoles are appended to ``connect-src``, so that the page can fail over
#: to them (rule 1).
_CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; connect-src 'self'"
)
_RESPONSE_HEADERS: Final = {
    "Content-Security-Policy": _CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    # Without any referrer, browsers would also hide which origin has sent a form.
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
_CSP_ALLOWING_FORMS: Final = _CONTENT_SECURITY_POLICY.replace(
    "form-action 'none'", "form-action 'self'"
)
_FORM_PAGE_HEADERS: Final = {
    **_RESPONSE_HEADERS,
    "Content-Security-Policy": _CSP_ALLOWING_FORMS,
}
SIGN_OUT_PATH: Final = "/ui/sign-out"
#: The deadline for receiving the sign-in form. Anyone can post it, and connections are limited.
SIGN_IN_TIMEOUT_S = 3.0
_SIGN_OUT_FORM: Final = (
    f'<form id="sign-out" method="post" action=".{SIGN_OUT_PATH}"><button>Sign out</button></form>'
)
#: Only secure clusters have tenants.
_TENANT_INPUT_HTML: Final = (
    '<div class="row"><div><label for="tenant">Tenant '
    '<span class="aside">that owns the documents</span></label>'
    '<input id="tenant" autocomplete="off" spellcheck="false"></div></div>'
)
_SUBJECT_READING_HTML: Final = (
    '<button type="submit" value="listSubject">List all</button>'
    '<button type="button" id="next-page" hidden>Next page</button>'
)
_RECEIPT_HEADER: Final = "Stele-Receipt"
_CONTENT_TYPE_BY_STATIC_FILE: Final = {
    "style.css": "text/css",
    "script.js": "text/javascript",
    "icon.svg": "image/svg+xml",
}
#: A snapshot has this many of the newest traces, and as many of the slowest.
_TRACES_PER_CATEGORY_MAX: Final = 8


class SignInPage:
    """Serves the sign-in form of a secure cluster, and starts and ends sessions."""

    def __init__(
        self,
        operators: OperatorAuthenticator,
        node: str,
        entropy: Entropy,
        end_session: Callable[[Grant], Awaitable[None]],
    ) -> None:
        self._authenticator, self._entropy, self._end_session = operators, entropy, end_session
        page = files("kvnode.admin.console").joinpath("signin.html").read_text(encoding="utf-8")
        self._page_template = page.replace("<!-- node -->", escape(node))

    def add_routes(self, app: web.Application) -> None:
        app.router.add_get(SIGN_IN_PATH, self._show_form)
        app.router.add_post(SIGN_IN_PATH, self._sign_in)
        app.router.add_post(SIGN_OUT_PATH, self._sign_out)

    async def _show_form(self, _: web.Request, error: str = "", status: int = 200) -> web.Response:
        text = self._page_template.replace("<!-- refusal -->", escape(error))
        return web.Response(
            text=text, status=status, content_type="text/html", headers=_FORM_PAGE_HEADERS
        )

    async def _sign_in(self, request: web.Request) -> web.Response:
        try:
            async with asyncio.timeout(SIGN_IN_TIMEOUT_S):
                form = await request.post()
        except TimeoutError:
            raise web.HTTPRequestTimeout(text="The sign-in form timed out. Try again.\n") from None
        token = str(form.get("token", "")).strip()
        try:
            session, lifetime_s = self._authenticator.begin_session(
                token, request.remote or "", self._entropy
            )
        except AuthError as error:
            return await self._show_form(request, str(error), error.status)
        response = web.HTTPSeeOther("../ui")
        response.set_cookie(
            SESSION_COOKIE_NAME,
            session,
            max_age=lifetime_s,
            secure=True,
            httponly=True,
            samesite="Strict",
        )
        raise response

    async def _sign_out(self, request: web.Request) -> web.Response:
        # A client certificate may have authenticated this request, so check the cookie itself.
        cookie = request.cookies.get(SESSION_COOKIE_NAME, "")
        try:
            grant = self._authenticator.verify_token(cookie, request.remote or "")
        except AuthError as error:
            if error.is_transient:
                return web.Response(text=f"You are still signed in. {error}\n", status=error.status)
        else:
            if grant.session:
                await self._end_session(grant)
        response = web.HTTPSeeOther(f"..{SIGN_IN_PATH}")
        response.del_cookie(SESSION_COOKIE_NAME, secure=True, httponly=True, samesite="Strict")
        raise response


class Console:
    """Serves one node's web console. If ``operators`` is None, no sign-in is required."""

    def __init__(
        self,
        node: Node,
        traffic: Callable[[], Traffic],
        events: EventRingBuffer,
        traces: TraceEndpoints,
        style_for: Callable[[Sequence[NodeSettings]], CommandRewriter | None] = lambda _: None,
        operators: OperatorAuthenticator | None = None,
    ) -> None:
        self._node = node
        self._get_request_totals = traffic
        self._events = events
        self._traces = traces
        #: Returns the rewriter for the current members, because their hosts can change.
        self._command_style_for = style_for
        self._authenticator = operators
        self._short_cluster_id = node.settings.cluster_id[:_SHORT_CLUSTER_ID_DIGITS]
        self._history = NodeTrafficHistory()
        contexts = node.certificates.contexts if node.certificates else None
        self._monitor = ClusterMonitor(
            node.settings, node.rings, node.clock, contexts, node.access.node_with_current_address
        )
        #: The latest overview, and its rendered sections. All open pages share them.
        self._rendered_sections_cache: tuple[Overview | None, dict[str, str]] = None, {}
        package = files("kvnode.admin.console")
        self._page_template = package.joinpath("page.html").read_text(encoding="utf-8")
        self._static_file_contents = {
            name: package.joinpath(name).read_text(encoding="utf-8")
            for name in _CONTENT_TYPE_BY_STATIC_FILE
        }

    def add_routes(self, app: web.Application) -> None:
        async def record_history_while_running(_: web.Application) -> AsyncIterator[None]:
            task = asyncio.create_task(self._record_traffic_history(), name="console history")
            yield
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

        app.cleanup_ctx.append(record_history_while_running)
        app.on_shutdown.append(self._monitor.stop)
        router = app.router
        router.add_get("/", self._redirect_to_console)
        router.add_get("/ui", self._show_page)
        router.add_get("/ui/live", self._send_changed_sections)
        router.add_get("/ui/traces/{trace}", self._send_trace)
        router.add_get(routes.SNAPSHOT.path, self._send_status_snapshot)
        for path in ("/ui/documents", "/ui/documents/take", "/ui/documents/{id}/take"):
            router.add_post(path, self._proxy_document_request)
        router.add_post("/ui/subjects/erase", self._proxy_document_request)
        router.add_get("/ui/subjects/erasures/{erasure:[0-9a-f]{32}}", self._proxy_document_request)
        # Without an id in the path, the query has a key.
        for path in ("/ui/inspect/{id}", "/ui/inspect"):
            router.add_get(path, self._send_document_details)
        for path in ("/ui/documents/{id}", "/ui/documents"):
            router.add_get(path, self._proxy_document_request)
            router.add_delete(path, self._proxy_document_request)
        if self._authenticator is not None:
            router.add_post("/ui/subjects/documents", self._proxy_document_request)
            node_id, entropy = self._node.own_settings.id, self._node.entropy
            SignInPage(self._authenticator, node_id, entropy, self._end_session).add_routes(app)
        router.add_get("/ui/{file}", self._send_static_file)

    async def _end_session(self, grant: Grant) -> None:
        self._node.access_sync.end_session(grant)
        await self._node.replica.disk.wait_until_durable()

    def _get_traffic_totals(self) -> Traffic:
        totals = self._get_request_totals().with_removals(self._node.erasures.request_counts)
        stale_reads = self._node.coordinator.counts.stale_reads
        return msgspec.structs.replace(totals, stale_reads=stale_reads)

    async def _record_traffic_history(self) -> None:
        """Record this node's traffic and replication lag every HISTORY_INTERVAL_S seconds."""
        while True:
            wall_ms, now_s = self._node.clock.now_ms(), self._node.clock.monotonic_s()
            regions = reports.report_regions(self._node).regions
            lags = {name: view.lag_s for name, view in regions.items() if view.lag_s is not None}
            self._history.record_sample(wall_ms, now_s, self._get_traffic_totals(), lags)
            left_s = HISTORY_INTERVAL_S - wall_ms / 1000 % HISTORY_INTERVAL_S
            # The timer's clock may be faster than the wall clock. If it fired a little early, the
            # step counts as over, and the next sleep covers the rest of it too.
            await asyncio.sleep(
                left_s if left_s > _EARLY_WAKEUP_TOLERANCE_S else left_s + HISTORY_INTERVAL_S
            )

    async def _redirect_to_console(self, _: web.Request) -> web.Response:
        raise web.HTTPFound("ui")

    async def _show_page(self, request: web.Request) -> web.Response:
        if request.query.get("cluster", self._short_cluster_id) != self._short_cluster_id:
            raise web.HTTPConflict(
                text=(
                    f"Node {self._node.own_settings.id} belongs to a different cluster than the "
                    "page that linked here. Open /ui to see this node's cluster.\n"
                )
            )
        sections = await self._current_sections()
        page = self._page_template.replace("<!-- node -->", self._node.own_settings.id)
        page = page.replace("<!-- cluster -->", self._short_cluster_id)
        bytes_max = self._node.settings.documents.content_bytes_max
        page = page.replace("<!-- bytes-max -->", str(bytes_max))
        page = page.replace("<!-- limit -->", f"{bytes_max:,}")
        for name, html in sections.items():
            page = page.replace(f"<!-- {name} -->", html)
        has_session = SESSION_COOKIE_NAME in request.cookies
        page = page.replace("<!-- session -->", _SIGN_OUT_FORM if has_session else "")
        page = page.replace("<!-- tenant -->", _TENANT_INPUT_HTML if self._authenticator else "")
        reading = _SUBJECT_READING_HTML if self._authenticator else ""
        page = page.replace("<!-- subject-reading -->", reading)
        policy = _CSP_ALLOWING_FORMS if has_session else _CONTENT_SECURITY_POLICY
        policy = " ".join([policy, *self._monitor.failover_console_urls])
        headers = {**_RESPONSE_HEADERS, "Content-Security-Policy": policy}
        return web.Response(text=page, content_type="text/html", headers=headers)

    async def _send_static_file(self, request: web.Request) -> web.Response:
        name = request.match_info["file"]
        if name not in self._static_file_contents:
            raise web.HTTPNotFound(text="Not found. The console is at /ui.\n")
        return web.Response(
            text=self._static_file_contents[name],
            content_type=_CONTENT_TYPE_BY_STATIC_FILE[name],
            headers=_RESPONSE_HEADERS,
        )

    async def _send_status_snapshot(self, request: web.Request) -> web.Response:
        after, brief = request.query.get("after"), "brief" in request.query
        fields = build_status_snapshot(
            self._node, self._get_traffic_totals(), self._events, after, brief=brief
        )
        if match := _HISTORY_INTERVAL_NUMBER_PATTERN.fullmatch(request.query.get("step", "")):
            fields["steps"] = self._history.samples_after(int(match[0]))
        body = msgspec.json.encode(fields)
        return web.Response(body=body, content_type="application/json", headers=_RESPONSE_HEADERS)

    async def _current_sections(self) -> dict[str, str]:
        async with self._monitor.keep_polling():
            if self._monitor.overview is None:
                await self._monitor.wait_for_next_poll()
        overview = self._monitor.overview
        if self._rendered_sections_cache[0] is not overview:
            self._rendered_sections_cache = (
                overview,
                render_sections(
                    self._monitor, self._command_style_for(self._monitor.members_with_addresses())
                ),
            )
        return self._rendered_sections_cache[1]

    async def _send_changed_sections(self, request: web.Request) -> web.Response:
        """Send the sections whose checksums the query lacks, and the checksums for the next one."""
        sections, known = await self._current_sections(), request.query.get("known", "").split(".")
        checksums = {name: f"{crc32((name + html).encode()):x}" for name, html in sections.items()}
        changed = {name: html for name, html in sections.items() if checksums[name] not in known}
        update = {"sections": changed, "known": ".".join(checksums.values())}
        return web.json_response(update, headers=_RESPONSE_HEADERS)

    async def _send_trace(self, request: web.Request) -> web.Response:
        try:
            found = await self._traces.get_trace(request.match_info["trace"])
        except MalformedAdminRequest as error:
            raise web.HTTPBadRequest(text=f"{error}\n") from error
        html = render_trace(found)
        return web.Response(text=html, content_type="text/html", headers=_RESPONSE_HEADERS)

    def _selected_id(self, request: web.Request) -> DocumentId:
        """Return the id in a request's path, or the id of the key in its query."""
        if "id" in request.match_info:
            document_id = parse_document_id(request.match_info["id"])
            if document_id is None:
                raise web.HTTPBadRequest(text="Invalid document id. Enter a UUID with hyphens.")
            if is_secret_id(document_id):
                raise web.HTTPBadRequest(text=describe_secret_id(format_document_id(document_id)))
            return document_id
        selector = DocumentSelector(None, request.query.get("key"), request.query.get("tenant", ""))
        try:
            return selected_document_id(self._node, selector)
        except MalformedAdminRequest as error:
            raise web.HTTPBadRequest(text=f"{error}\n") from error

    async def _send_document_details(self, request: web.Request) -> web.Response:
        document_id = self._selected_id(request)
        if (logged := request.get(LOGGED_REQUEST_KEY)) is not None:
            logged.trail = Trail("inspect", request.query.get("tenant", ""), [Access(document_id)])
        async with self._monitor.keep_polling():
            # The next round of polling fetches all events up to now.
            await self._monitor.wait_for_next_poll()
        replicas = await reports.report_document_replicas(
            self._node, request.query.get("tenant", ""), document_id
        )
        traces = await self._traces.list_traces({"document": format_document_id(document_id)})
        events, overview = self._monitor.events, self._monitor.overview
        html = render_document(replicas, traces.traces, events, overview, self._node.clock.now_ms())
        return web.Response(text=html, content_type="text/html", headers=_RESPONSE_HEADERS)

    def _document_api_target(self, request: web.Request) -> str:
        """Return the target in the HTTP API. It is rebuilt, so that no id can lead elsewhere."""
        path = request.path.removeprefix("/ui")
        if path.startswith("/subjects/") or (request.method, path) == ("POST", "/documents"):
            return path
        target = f"/documents/{format_document_id(self._selected_id(request))}"
        if request.method == "POST":
            return f"{target}/take"
        return f"{target}?erase=true" if request.query.get("erase") == "true" else target

    async def _proxy_document_request(self, request: web.Request) -> web.Response:
        path = self._document_api_target(request)
        own, certificates = self._node.own_settings, self._node.certificates
        url = f"http{'s' if certificates else ''}://{host_and_port(own.host, own.http_port)}{path}"
        names = ("Content-Type", "Idempotency-Key")
        headers = {name: request.headers[name] for name in names if name in request.headers}
        if request.method == "DELETE" and "id" not in request.match_info:
            # Otherwise, deleting a mistyped key would block that key.
            headers["If-Match"] = "*"
        if self._authenticator is not None:
            tenant = request.query.get("tenant", "")
            try:
                token = self._authenticator.issue_document_api_token(
                    request[AUTHENTICATED_OPERATOR_KEY], tenant
                )
            except ValueError as error:
                raise web.HTTPBadRequest(text=f"{error}\n") from error
            headers["Authorization"] = f"Bearer {token}"
        # The HTTP API may have a certificate from a CA that this node does not know, so pin it.
        tls = (
            aiohttp.Fingerprint(certificates.http_certificate_fingerprint) if certificates else True
        )
        timeout = aiohttp.ClientTimeout(total=_DOCUMENT_REQUEST_TIMEOUT_S)
        content_bytes_max = self._node.settings.documents.content_bytes_max
        body_bytes_max = (
            _JSON_ESCAPE_EXPANSION_MAX * content_bytes_max + _CREATE_BODY_OVERHEAD_BYTES
        )
        body = await request.clone(client_max_size=body_bytes_max).read()
        try:
            async with (
                _relayed_for_access_log(request, headers),
                aiohttp.ClientSession(timeout=timeout) as client,
                client.request(
                    request.method, url, data=body or None, headers=headers, ssl=tls
                ) as response,
            ):
                passed_on = {**_RESPONSE_HEADERS, "Content-Type": "application/json"}
                if receipt := response.headers.get(_RECEIPT_HEADER):
                    passed_on[_RECEIPT_HEADER] = receipt
                return web.Response(
                    status=response.status, body=await response.read(), headers=passed_on
                )
        except (aiohttp.ClientError, TimeoutError) as error:
            raise web.HTTPBadGateway(
                text=f"The node's HTTP API does not respond: {error}"
            ) from error


@asynccontextmanager
async def _relayed_for_access_log(
    request: web.Request, headers: dict[str, str]
) -> AsyncIterator[None]:
    """Let the HTTP API log the request with ``headers`` under the browser's address."""
    if (logged := request.get(LOGGED_REQUEST_KEY)) is None:
        yield
        return
    with logged.log.relaying(logged.actor) as headers["X-Forwarded-For"]:
        yield
    logged.is_relayed = True


def build_status_snapshot(
    node: Node, traffic: Traffic, events: EventRingBuffer, after: str | None, *, brief: bool = False
) -> dict[str, Any]:
    """Build this node's status snapshot, which consoles poll at ``/ui/glance``.

    ``after`` is the id of the last log event that the console has received. The snapshot includes
    only newer events.

    The result has more fields than the ``NodeStatusSnapshot`` type, because the consoles of older
    releases need them.
    """
    position, _ = events.resume_position(after)
    return {
        "status": reports.report_status(node, brief=brief),
        "hints": reports.report_hints(node),
        "lifecycle": reports.report_expiry_purge_and_repair(node),
        "quarantine": reports.report_quarantine(node),
        "members": reports.report_members(node, brief=brief),
        "conflicts": reports.report_key_conflicts(node),
        "traffic": traffic,
        "joining": len(node.lease_manager.partitions_without_lease),
        "traces": newest_and_slowest_traces(node.tracer.store.traces(), _TRACES_PER_CATEGORY_MAX),
        "events": [
            {"id": events.id_of(event), "line": event.json_line}
            for event in events.events_after(position, EVENTS_PER_RESPONSE_MAX)
        ],
    }
