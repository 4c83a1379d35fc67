"""Sends HTTP requests to a node's admin API, with or without TLS.

Rules
-----
1. Every request goes through ``open_response``. Commands use it through
   ``cluster.admin.cluster``, which chooses the nodes.
2. Requests and responses carry the cluster id in a header. If a node of another cluster listens on
   the port, that node ignores the request, and this module raises WrongCluster.
3. The cluster file holds the credentials. ``open_cluster_file`` attaches them to each node's
   settings, so callers need not handle them.
4. A node's certificate establishes its identity. If a different node responds at the expected
   node's address, the connection fails.
5. The client-facing HTTP API may use the operator's own certificate instead of the node's.
   Connections to that API then verify the certificate's host name, as a browser does.
6. In TLS 1.3, a client completes its handshake before the server checks the client's certificate. A
   node that rejects the certificate then just closes the connection, so further requests are needed
   to find that cause.
7. A node whose release is too old is rejected when it first reports its version. Its responses may
   still decode, but it would ignore parts of this release's requests.
"""

import http.client
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from email.utils import mktime_tz, parsedate_tz
from typing import Final, cast

import msgspec

from cluster.deployment.access import TLS_CONTEXTS_ATTRIBUTE, TLSContexts
from cluster.deployment.operator_file import OperatorFile
from cluster.errors import CommandError
from kvnode.security.contexts import client_context
from kvnode.security.identity import peer_subject
from kvnode.topology.ids import CLUSTER_ID_HEADER
from kvnode.topology.settings import NodeSettings, host_and_port
from kvnode.views import routes
from kvnode.views.findings import make_finding
from kvnode.views.releases import OLDEST_PEER_RELEASE, Release
from kvnode.views.routes import Request
from kvnode.views.templates import FindingValues

_RESPONSE_BYTES_MAX: Final = 4 * 1024 * 1024
#: A longer cluster id in a response is truncated for the error message.
_SHOWN_CLUSTER_ID_CHARS_MAX: Final = 32
_REQUEST_REJECTED_STATUSES: Final = (http.HTTPStatus.BAD_REQUEST, http.HTTPStatus.CONFLICT)
_AUTH_ERROR_STATUSES: Final = (http.HTTPStatus.UNAUTHORIZED, http.HTTPStatus.FORBIDDEN)
#: The text of an error response is truncated to this length for the error message.
_ERROR_TEXT_CHARS_MAX: Final = 200
#: The errors of a connection that the other side has closed.
_DISCONNECT_ERRORS: Final = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError)
#: A command that changes anything first requests one of these routes (rule 7).
_ROUTES_WITH_RELEASE: Final = (routes.VERSION, routes.CLUSTER, routes.STATUS)


class NodeCertificateMismatch(OSError):
    """The server's certificate names a different node than the one expected at that address."""


def copy_node_settings(node: NodeSettings, **changes: object) -> NodeSettings:
    """Copy a node's settings with some changes, keeping its credentials."""
    return with_credentials_of(node, msgspec.structs.replace(node, **changes))


def with_credentials_of(source: NodeSettings, node: NodeSettings) -> NodeSettings:
    """Copy a node's settings, with the cluster id and the credentials of another node."""
    other = msgspec.structs.replace(node)
    other.__dict__.update(source.__dict__)
    return other


def with_tls_context(node: NodeSettings, context: ssl.SSLContext) -> NodeSettings:
    """Copy a node's settings, with other credentials for reaching it."""
    other = copy_node_settings(node)
    other.__dict__[TLS_CONTEXTS_ATTRIBUTE] = TLSContexts(context, context)
    return other


def uses_tls(node: NodeSettings) -> bool:
    """Return whether a node is reached over TLS."""
    return TLS_CONTEXTS_ATTRIBUTE in node.__dict__


def client_tls_context(node: NodeSettings) -> ssl.SSLContext | None:
    """Return the TLS context for a node's HTTP API, or None if the cluster has no TLS."""
    contexts = cast("TLSContexts | None", node.__dict__.get(TLS_CONTEXTS_ATTRIBUTE))
    return None if contexts is None else contexts.http_api_context


def operator_file_of(node: NodeSettings) -> OperatorFile | None:
    """Return the file whose credentials are used to reach a node, if there is one."""
    contexts = cast("TLSContexts | None", node.__dict__.get(TLS_CONTEXTS_ATTRIBUTE))
    return None if contexts is None else contexts.operator_file


def base_url(node: NodeSettings, port: int) -> str:
    """Return the base URL of one of a node's ports."""
    return f"{'https' if uses_tls(node) else 'http'}://{host_and_port(node.host, port)}"


def connect(node: NodeSettings, port: int, timeout_s: float) -> http.client.HTTPConnection:
    """Return a connection to one of a node's ports, with TLS in a secure cluster."""
    contexts = cast("TLSContexts | None", node.__dict__.get(TLS_CONTEXTS_ATTRIBUTE))
    if contexts is None:
        return http.client.HTTPConnection(node.host, port, timeout=timeout_s)
    if port == node.http_port and contexts.http_api_context is not contexts.admin_api_context:
        return http.client.HTTPSConnection(
            node.host, port, timeout=timeout_s, context=contexts.http_api_context
        )
    return _NodeConnection(node, port, timeout_s, contexts.admin_api_context)


class ResponseTimeout(TimeoutError):
    """The connection was established, but the response timed out."""


class _NodeConnection(http.client.HTTPSConnection):
    """An HTTPS connection that checks that the server's certificate names the expected node."""

    def __init__(
        self, node: NodeSettings, port: int, timeout_s: float, context: ssl.SSLContext
    ) -> None:
        super().__init__(node.host, port, timeout=timeout_s, context=context)
        self._node = node

    def connect(self) -> None:
        super().connect()
        assert isinstance(self.sock, ssl.SSLSocket)
        subject = peer_subject(self.sock.getpeercert())
        # A document service has no name in the cluster file, so its address serves as its id.
        # It may run with any node's file.
        is_service = ":" in self._node.id
        if subject is None or not (
            is_service or (subject.kind, subject.name) == ("node", self._node.id)
        ):
            self.close()
            peer = f"{subject.kind} {subject.name}" if subject else "an unidentified peer"
            raise NodeCertificateMismatch(f"{peer} responded at the address of {self._node.id}")


class RequestRejected(CommandError):
    """The node rejected the request. The message is the node's reason, with no final period."""


class NoResponse(Exception):
    """The node is unreachable, timed out, or sent an invalid response."""


class RequestFailed(NoResponse):
    """The node is running, but cannot serve the request. Another node may be able to."""


class NotFound(RequestFailed):
    """The node lacks the route, or the requested job."""


class WrongCluster(NoResponse):
    """A node of another cluster responded, and ignored the request."""

    def __init__(self, node: NodeSettings, cluster_id: str) -> None:
        super().__init__(
            f"port {node.ops_port} is used by a node of cluster {cluster_id}, but {node.id} "
            f"belongs to cluster {node.cluster_id}"
        )


class AccessDenied(NoResponse):
    """The node is reachable, but the TLS handshake or the operator's authentication failed.

    Args:
        values: The values of the finding, if the reason alone does not select the right advice.
    """

    def __init__(
        self, node: NodeSettings, reason: str, values: FindingValues | None = None
    ) -> None:
        super().__init__(f"{node.id} cannot be queried: {reason}")
        self.reason = reason
        self.finding = make_finding("barred", node.id, **values or FindingValues(why=reason))


class OutdatedNode(AccessDenied):
    """The node is running, but its release is too old for this command (rule 7)."""

    def __init__(self, node: NodeSettings, version: str = "") -> None:
        reason = f"it runs a release before {OLDEST_PEER_RELEASE}" + (version and f" ({version})")
        super().__init__(node, reason, FindingValues(why=reason, kind="release"))


def _raise_if_certificate_rejected(node: NodeSettings, timeout_s: float) -> None:
    """Raise AccessDenied if a node responds only without the operator's certificate (rule 6)."""
    if (file := operator_file_of(node)) is None:
        return

    def fetch_date(context: ssl.SSLContext) -> str:
        with closing(_NodeConnection(node, node.ops_port, timeout_s, context)) as connection:
            connection.request("GET", "/livez")
            return connection.getresponse().getheader("Date", "")

    try:
        date = parsedate_tz(fetch_date(client_context(file.authority, allow_expired=True)))
    except OSError, http.client.HTTPException:
        # The certificate is not the cause, and the caller reports the original error.
        return
    try:
        fetch_date(client_context(file.authority, file.credentials, allow_expired=True))
    except (OSError, http.client.HTTPException) as error:
        if isinstance(error, _DISCONNECT_ERRORS) or "ALERT" in str(getattr(error, "reason", "")):
            values = file.explain_rejection(mktime_tz(date) if date else None)
            raise AccessDenied(node, str(values["why"]), values) from error


def _explain_tls_error(node: NodeSettings, error: ssl.SSLError) -> NoResponse:
    from kvnode.security.listener import handshake_failure_reason  # noqa: PLC0415 (it imports asyncio)

    # A proxy in front of a stopped node does this, so it says nothing about trust.
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return NoResponse("the connection was closed")
    return AccessDenied(node, handshake_failure_reason(error))


@contextmanager
def open_response(
    node: NodeSettings,
    path: str,
    timeout_s: float,
    *,
    method: str = "GET",
    body: bytes | None = None,
    reuse: http.client.HTTPConnection | None = None,
) -> Iterator[http.client.HTTPResponse]:
    """Send a request to a node and yield the response, which must be read inside the context.

    Raises NoResponse if connecting, sending or reading fails, and RequestRejected if the node
    rejects the request.

    Args:
        reuse: An existing connection to send the request on. It stays open after a success.
    """
    connection = reuse or connect(node, node.ops_port, timeout_s)
    keep_open, is_new, response = False, connection.sock is None, None
    headers = {CLUSTER_ID_HEADER: node.cluster_id} if node.cluster_id else {}
    try:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        # Another program on that port names no cluster, and neither does an outdated node.
        cluster_id = response.getheader(CLUSTER_ID_HEADER)
        if cluster_id and node.cluster_id and cluster_id != node.cluster_id:
            raise WrongCluster(node, cluster_id[:_SHOWN_CLUSTER_ID_CHARS_MAX])
        if response.status in (*_AUTH_ERROR_STATUSES, *_REQUEST_REJECTED_STATUSES):
            reason = response.read(_RESPONSE_BYTES_MAX).decode(errors="replace").strip()
            # Imported late, because the module imports asyncio.
            from kvnode.security.listener import TLS_REQUIRED_RESPONSE  # noqa: PLC0415

            if reason and TLS_REQUIRED_RESPONSE.endswith(f"{reason}\n".encode()):
                raise AccessDenied(node, "it takes only TLS")
            if response.status in _REQUEST_REJECTED_STATUSES:
                raise RequestRejected(reason)
            reason = reason[:_ERROR_TEXT_CHARS_MAX].rstrip(".") or str(response.status)
            raise AccessDenied(node, f"it does not accept this operator: {reason}")
        yield response
        keep_open = reuse is not None
    except ssl.SSLError as error:
        if is_new and response is None and not isinstance(error, ssl.SSLCertVerificationError):
            _raise_if_certificate_rejected(node, timeout_s)
        raise _explain_tls_error(node, error) from error
    except TimeoutError as error:
        was_connected = connection.sock is not None
        raise NoResponse(f"no response within {timeout_s:g} s") from (
            ResponseTimeout() if was_connected else error
        )
    except (OSError, http.client.HTTPException) as error:
        if is_new and response is None and isinstance(error, _DISCONNECT_ERRORS):
            _raise_if_certificate_rejected(node, timeout_s)
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        raise NoResponse(reason) from error
    except (msgspec.MsgspecError, ValueError) as error:
        raise NoResponse(f"invalid response to {path}: {error}") from error
    finally:
        if not keep_open:
            connection.close()


def send[Response](
    node: NodeSettings,
    request: Request[Response],
    timeout_s: float | None = None,
    *,
    reuse: http.client.HTTPConnection | None = None,
) -> Response:
    """Send a request to a node, and decode the response. Raises NoResponse or RequestRejected.

    Args:
        timeout_s: Replaces the route's timeout.
        reuse: An existing connection to send the request on. It stays open after a success.
    """
    route, body = request.route, request.body
    encoded = body if isinstance(body, bytes | None) else msgspec.json.encode(body)
    with open_response(
        node,
        request.target,
        timeout_s or route.timeout_s,
        method=route.method,
        body=encoded,
        reuse=reuse,
    ) as response:
        # A node that is not ready, or has no such trace, sends an error status with a JSON result.
        is_json = response.headers.get_content_type() == "application/json"
        if response.status >= http.HTTPStatus.BAD_REQUEST and not is_json:
            text = response.read(_ERROR_TEXT_CHARS_MAX).decode(errors="replace")
            is_missing = response.status == http.HTTPStatus.NOT_FOUND
            # After the semicolon, a 404 lists the alternatives.
            reason = " ".join((text.partition(";")[0] if is_missing else text).split()).rstrip(".")
            raise (NotFound if is_missing else RequestFailed)(
                f"{node.id} responded to {route.path} with status {response.status}: {reason}"
            )
        if (response_type := route.response_type()) is bytes:
            return cast("Response", response.read())
        content = response.read(_RESPONSE_BYTES_MAX)
        if route in _ROUTES_WITH_RELEASE:
            release = msgspec.json.decode(content, type=Release)
            if release.is_outdated:
                raise OutdatedNode(node, release.version)
        return msgspec.json.decode(content, type=response_type)
