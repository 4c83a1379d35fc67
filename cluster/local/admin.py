"""The client for the nodes' admin API, with or without TLS.

Rules
-----
1. Every request goes through ``answering``, most of them by way of ``get`` or ``post``. A request
   is a value (``Ask``) that can be sent to one node, to nodes in turn, or to all concurrently.
2. Requests and responses name their cluster. A node of another cluster on the same port ignores the
   request, and is reported as AnotherCluster.
3. The cluster file holds the credentials. ``opened`` attaches them to each node's settings, so
   callers need not handle them.
4. A node's certificate establishes its identity. A different node at its address is rejected.
5. The HTTP API may use a certificate that the operator supplied. Its host name is then verified, as
   in a browser.
"""

import asyncio
import errno
import http.client
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, Generic, NamedTuple, TypeVar, cast
from urllib.parse import quote

import msgspec

from cluster.config.nodefile import read_trust
from cluster.config.topology import read_cluster_file
from cluster.errors import EXIT_UNREACHABLE, CommandError, UsageError
from kvnode.security.contexts import client_context
from kvnode.security.identity import subject_of
from kvnode.security.listener import NEEDS_TLS, reason_of
from kvnode.topology.ids import CLUSTER_HEADER
from kvnode.topology.settings import ClusterSettings, NodeSettings, host_and_port
from kvnode.views.backup import Entry
from kvnode.views.catalog import Code
from kvnode.views.findings import Finding, found
from kvnode.views.layout import LayoutView
from kvnode.views.nodes import (
    EVENTS_MAX,
    AccessView,
    HintsView,
    LogLine,
    NodeStatus,
    OwnersView,
    Quota,
    Readiness,
    RecoveredView,
    RegionsView,
    RingView,
    Snapshot,
    Token,
)
from kvnode.views.rejections import remedy
from kvnode.views.traces import TracesView

#: The timeout of requests that go to many nodes.
TIMEOUT_S: Final = 5.0
#: This many nodes are queried concurrently. If that many hang, the rest must wait.
_CONCURRENCY_MAX: Final = 128
#: Larger clusters are summarised, and only some of their nodes are queried about all members.
MANY: Final = 30
_RESPONSE_BYTES_MAX: Final = 4 * 1024 * 1024
#: A longer cluster id in a response is truncated for the error message.
_ID_LENGTH_MAX: Final = 32
_REJECTIONS: Final = (http.HTTPStatus.BAD_REQUEST, http.HTTPStatus.CONFLICT)
_AUTH_ERRORS: Final = (http.HTTPStatus.UNAUTHORIZED, http.HTTPStatus.FORBIDDEN)
_REASON_LENGTH_MAX: Final = 200
_Answer = TypeVar("_Answer")
_Item = TypeVar("_Item")
#: Sends a request to one node, with a timeout in seconds. Raises NoAnswer or Declined.
Ask = Callable[[NodeSettings, float], _Answer]


#: The attribute of a node's settings that holds its ``_Keys``. It is not in the cluster file.
_KEYS: Final = "keys"


class _Keys(NamedTuple):
    #: For the operations listener.
    operations: ssl.SSLContext
    #: For the HTTP API. It is the same context, unless the operator supplied a certificate.
    clients: ssl.SSLContext


class Stranger(OSError):
    """A different node responded than the one that was called. The message names both."""


def opened(file: Path, *, allow_expired: bool = False) -> ClusterSettings:
    """Read a cluster file, and attach the credentials for reaching its nodes.

    With ``allow_expired``, nodes are trusted even if their certificates have expired.
    """
    settings, trust = read_cluster_file(file), read_trust(file)
    if trust is not None:
        if trust.credentials[0].kind != "operator":
            names = ", ".join(one.name for one in trust.credentials)
            raise UsageError(
                f"{file} is the node file of {names}, and grants no operator access. Use the "
                "cluster's operator.stele."
            )
        operations = client_context(
            trust.authority, trust.credentials[0], allow_expired=allow_expired
        )
        clients = operations
        if settings.tls.certificate:
            clients = ssl.create_default_context()
            clients.load_verify_locations(cadata=trust.authority)
        for node in settings.node:
            node.__dict__[_KEYS] = _Keys(operations, clients)
    elif settings.secure:
        raise UsageError(
            f"{file} has no credentials, but the cluster is secure. Use operator.stele."
        )
    return settings


def like(node: NodeSettings, **changes: object) -> NodeSettings:
    """Copy a node's settings with some changes, keeping its credentials."""
    other = msgspec.structs.replace(node, **changes)
    if _KEYS in node.__dict__:
        other.__dict__[_KEYS] = node.__dict__[_KEYS]
    return other


def is_secure(node: NodeSettings) -> bool:
    """Return whether a node is reached over TLS."""
    return _KEYS in node.__dict__


def for_clients(node: NodeSettings) -> ssl.SSLContext | None:
    """Return the TLS context for a node's HTTP API, or None if the cluster has no TLS."""
    keys = cast("_Keys | None", node.__dict__.get(_KEYS))
    return None if keys is None else keys.clients


def url(node: NodeSettings, port: int) -> str:
    """Return the base URL of one of a node's ports."""
    return f"{'https' if is_secure(node) else 'http'}://{host_and_port(node.host, port)}"


def connect(node: NodeSettings, port: int, timeout_s: float) -> http.client.HTTPConnection:
    """Return a connection to one of a node's ports, with TLS in a secure cluster."""
    keys = cast("_Keys | None", node.__dict__.get(_KEYS))
    if keys is None:
        return http.client.HTTPConnection(node.host, port, timeout=timeout_s)
    if port == node.http_port and keys.clients is not keys.operations:
        return http.client.HTTPSConnection(node.host, port, timeout=timeout_s, context=keys.clients)
    return _ToNode(node, port, timeout_s, keys.operations)


class Hung(TimeoutError):
    """The connection was established, but the response timed out."""


#: The finding code for each type of request error. The first match counts.
_FINDING_CODES: Final[Mapping[type[Exception], Code]] = {
    ConnectionRefusedError: "down",
    Stranger: "moved",
    Hung: "swallowed",
    TimeoutError: "unreachable",
    socket.gaierror: "unknown-host",
    ConnectionError: "broken-off",
    http.client.HTTPException: "broken-off",
}


def trouble(node: NodeSettings, error: BaseException | None) -> Finding:
    """Return the finding for a remote node, given the error of a request to it."""
    codes = (code for kind, code in _FINDING_CODES.items() if isinstance(error, kind))
    code: Code = next(codes, "silent")
    if isinstance(error, OSError) and error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH):
        code = "no-route"
    why = str(error or "reason unknown")
    return found(code, node.id, host=node.host, port=node.ops_port, why=why)


class _ToNode(http.client.HTTPSConnection):
    """A connection that verifies the node's identity (rule 4)."""

    def __init__(
        self, node: NodeSettings, port: int, timeout_s: float, context: ssl.SSLContext
    ) -> None:
        super().__init__(node.host, port, timeout=timeout_s, context=context)
        self._node = node

    def connect(self) -> None:
        super().connect()
        assert isinstance(self.sock, ssl.SSLSocket)
        found = subject_of(self.sock.getpeercert())
        # A document service has no name in the cluster file, so its address serves as its id.
        named = found is not None and found.kind == "service" and ":" in self._node.id
        if found is None or not (named or (found.kind, found.name) == ("node", self._node.id)):
            self.close()
            who = f"{found.kind} {found.name}" if found else "an unidentified peer"
            raise Stranger(f"{who} responded at the address of {self._node.id}")


class Declined(CommandError):
    """The node rejected the request. The message is its reason, without a full stop."""


class NoAnswer(Exception):
    """The node is unreachable, timed out, or sent an invalid response."""


class AnotherCluster(NoAnswer):
    """A node of another cluster responded, and ignored the request."""

    def __init__(self, node: NodeSettings, found: str) -> None:
        super().__init__(
            f"port {node.ops_port} is used by a node of cluster {found}, but {node.id} belongs to "
            f"cluster {node.cluster_id}"
        )


class Barred(NoAnswer):
    """The node is reachable, but it and the operator do not trust each other.

    ``reason`` follows the node's name. ``kvnode.views.rejections.remedy`` has the fix for it.
    """

    def __init__(self, node: NodeSettings, reason: str) -> None:
        super().__init__(f"{node.id} cannot be queried: {reason}")
        self.reason = reason


@contextmanager
def answering(
    node: NodeSettings,
    path: str,
    timeout_s: float,
    *,
    method: str = "GET",
    body: bytes | None = None,
    over: http.client.HTTPConnection | None = None,
) -> Iterator[http.client.HTTPResponse]:
    """Send a request and yield the response, which must be read inside the context.

    Read errors inside the context also raise NoAnswer. ``over`` is a connection to reuse.
    """
    connection = over or connect(node, node.ops_port, timeout_s)
    keep = False
    about = {CLUSTER_HEADER: node.cluster_id} if node.cluster_id else {}
    try:
        connection.request(method, path, body, about)
        response = connection.getresponse()
        # Nodes of older releases don't name their cluster.
        found = response.getheader(CLUSTER_HEADER)
        if found and node.cluster_id and found != node.cluster_id:
            raise AnotherCluster(node, found[:_ID_LENGTH_MAX])
        if response.status in (*_AUTH_ERRORS, *_REJECTIONS):
            why = response.read(_RESPONSE_BYTES_MAX).decode(errors="replace").strip()
            if why and NEEDS_TLS.endswith(f"{why}\n".encode()):
                raise Barred(node, "it takes only TLS")
            if response.status in _REJECTIONS:
                raise Declined(why)
            why = why[:_REASON_LENGTH_MAX].rstrip(".") or str(response.status)
            raise Barred(node, f"it does not accept this operator: {why}")
        yield response
        keep = over is not None
    except ssl.SSLError as error:
        raise Barred(node, reason_of(error)) from error
    except TimeoutError as error:
        hung = connection.sock is not None
        raise NoAnswer(f"no response within {timeout_s:g} s") from Hung() if hung else error
    except (OSError, http.client.HTTPException) as error:
        why = getattr(error, "strerror", None) or str(error) or type(error).__name__
        raise NoAnswer(why) from error
    except (msgspec.MsgspecError, ValueError) as error:
        raise NoAnswer(f"invalid response to {path}: {error}") from error
    finally:
        if not keep:
            connection.close()


def get(path: str, answer: type[_Answer]) -> Ask[_Answer]:
    """Build a GET request whose JSON response has the type ``answer``."""
    return post(path, answer, method="GET")


def post(
    path: str, answer: type[_Answer], body: object = None, method: str = "POST"
) -> Ask[_Answer]:
    """Build a request with an optional JSON body, whose JSON response has the type ``answer``."""
    sent = None if body is None else msgspec.json.encode(body)

    def ask(node: NodeSettings, timeout_s: float) -> _Answer:
        with answering(node, path, timeout_s, method=method, body=sent) as response:
            return msgspec.json.decode(response.read(_RESPONSE_BYTES_MAX), type=answer)

    return ask


# The routes ---------------------------------------------------------------------------------------


readiness = get("/readyz", Readiness)
#: The hints that the node holds for other nodes.
hints = get("/admin/hints", HintsView)
#: The owners of each partition.
ring = get("/admin/ring", RingView)
#: The node's view of every region's layout.
layout = get("/admin/layout", LayoutView)
#: The node's view of regions that were declared gone or readmitted.
regions = get("/admin/regions", RegionsView)
#: Issued and revoked tokens, and tenant quotas.
access = get("/admin/tokens", AccessView)


def node_status(node: NodeSettings, timeout_s: float, *, brief: bool = False) -> NodeStatus:
    """Fetch a node's status. With ``brief``, healthy members are omitted."""
    return get(f"/admin/status{'?brief' if brief else ''}", NodeStatus)(node, timeout_s)


def settings(node: NodeSettings, timeout_s: float) -> dict[str, dict[str, Any]]:
    """Fetch a node's settings by table. Raises NoAnswer for nodes of older releases."""
    ask = get("/admin/settings", dict[str, dict[str, dict[str, Any]]])
    return ask(node, timeout_s)["tables"]


def glance(
    node: NodeSettings, timeout_s: float, after: str = "", *, brief: bool = False
) -> Snapshot:
    """Fetch a node's snapshot, with the events after the event id ``after``."""
    query = f"?after={after}{'&brief' if brief else ''}"
    return get(f"/ui/glance{query}", Snapshot)(node, timeout_s)


def events(node: NodeSettings, timeout_s: float, after: str = "") -> list[LogLine]:
    """Fetch a node's events after the event id ``after`` (default: all), oldest first."""
    found = glance(node, timeout_s, after).events
    if len(found) < EVENTS_MAX:
        return found
    return found + events(node, timeout_s, found[-1].id)


def traces(which: str) -> Ask[TracesView]:
    """Build the request for traces. ``which`` is a path or query of ``kvnode.admin.traces``."""
    return get(f"/admin/traces{which}", TracesView)


def owners(document_id: str, tenant: str) -> Ask[OwnersView]:
    """Build the request for a document's replicas. Without a tenant, the id is the stored id."""
    return get(_of_tenant(tenant, "owners", document_id), OwnersView)


def recover(document_id: str, tenant: str, by: str) -> Ask[RecoveredView]:
    """Build the request to recover a deleted document. ``by`` names the user, for the log."""
    return post(_of_tenant(tenant, "recover", document_id), RecoveredView, {"by": by})


def _of_tenant(tenant: str, *path: str) -> str:
    return "/".join(["/admin", *(("tenants", quote(tenant, safe="")) if tenant else ()), *path])


def new_token(name: str, allow: Sequence[str], tenant: str, days: float) -> Ask[Token]:
    """Build the request that issues a token with the scopes in ``allow``."""
    body = {"name": name, "tenant": tenant, "allow": list(allow), "days": days}
    return post("/admin/tokens", Token, body)


def revoke(name: str) -> Ask[AccessView]:
    """Build the request that revokes all tokens with this name."""
    return post(f"/admin/tokens/{quote(name, safe='')}", AccessView, method="DELETE")


def limit(tenant: str, quota: Quota) -> Ask[AccessView]:
    """Build the request that sets a tenant's rate limits."""
    return post(f"/admin/tenants/{quote(tenant, safe='')}", AccessView, quota)


def bring_access(entries: Sequence[Entry]) -> Ask[dict[str, Any]]:
    """Build the request that restores tokens and tenant quotas from a backup."""
    return post("/admin/access", dict[str, Any], entries)


# Many nodes ---------------------------------------------------------------------------------------


class Unreachable(CommandError):
    """No node responds."""

    code = EXIT_UNREACHABLE


def at_once(do: Callable[[_Item], _Answer], items: Sequence[_Item]) -> list[_Answer]:
    """Apply a function to all items in threads, and return the results in order."""
    with ThreadPoolExecutor(max_workers=min(len(items) or 1, _CONCURRENCY_MAX)) as pool:
        return list(pool.map(do, items))


async def side_by_side(
    do: Callable[[_Item], Awaitable[None]], items: Iterable[_Item], at_once: int
) -> None:
    """Process all items, ``at_once`` at a time. The first error cancels the rest."""
    left = iter(items)

    async def take_turns() -> None:
        for item in left:
            await do(item)

    try:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(at_once):
                tasks.create_task(take_turns())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


class Answers(Generic[_Answer]):
    """Queries several nodes concurrently. Raises Unreachable if none responds."""

    def __init__(self, nodes: Sequence[NodeSettings], ask: Ask[_Answer]) -> None:
        self.given: dict[str, _Answer] = {}
        #: The error of each node that did not respond.
        self.missing: dict[str, NoAnswer] = {}
        answers = at_once(lambda node: attempt(node, ask), nodes)
        for node, told in zip(nodes, answers, strict=True):
            if isinstance(told, NoAnswer):
                self.missing[node.id] = told
            else:
                self.given[node.id] = told
        if not self.given:
            raise unreachable(nodes, *self.missing.values())


def first_answer(nodes: Sequence[NodeSettings], ask: Ask[_Answer]) -> _Answer:
    """Query the nodes in turn, and return the first response. Raises Unreachable."""
    missing: list[NoAnswer] = []
    for node in nodes:
        found = attempt(node, ask)
        if not isinstance(found, NoAnswer):
            return found
        missing.append(found)
    raise unreachable(nodes, *missing)


def order(
    node: NodeSettings,
    path: str,
    answer: type[_Answer],
    body: object = None,
    method: str = "POST",
) -> _Answer:
    """Send an admin action to one node. Raises Unreachable or Declined."""
    return first_answer([node], post(f"/admin/{path}", answer, body, method))


def unreachable(nodes: Sequence[NodeSettings], *reasons: NoAnswer) -> Unreachable:
    """Build the error for nodes that all failed, naming a wrong cluster or wrong credentials."""
    for reason in reasons:
        if isinstance(reason, AnotherCluster):
            return Unreachable(
                f"{reason}. Pass the right cluster directory with --var DIR, or give one of the "
                "clusters different ports."
            )
        if isinstance(reason, Barred):
            return Unreachable(f"{reason}; {remedy(reason.reason)}.")
    asked = ", ".join(node.id for node in nodes)
    return Unreachable(f"no node responds (tried {asked}). Check the cluster with `stele status`.")


def attempt(node: NodeSettings, ask: Ask[_Answer]) -> _Answer | NoAnswer:
    """Send a request to one node, and return the response or the NoAnswer error."""
    try:
        return ask(node, TIMEOUT_S)
    except NoAnswer as error:
        return error
