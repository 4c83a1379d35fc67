"""The edge, one address for clients in front of all nodes: what it does with requests.

``cluster.edge.envoy`` and ``cluster.edge.haproxy`` turn these rules into configurations.

Rules
-----
1. A request goes to the nodes of its region, and to another region only if none of them can take
   it. The region is the one that ``Stele-Region`` names, or else the listener's.
2. Each node says itself, on ``/readyz``, whether it can take requests; the edge asks often. In
   between, the edge learns from requests: a node whose connections fail is left out for a moment.
   Answers never count against a node. A 503 tells about the cluster, and a node that is cut off
   from the others says so on ``/readyz``. While no node at all is ready, requests go to those that
   serve nevertheless, for one node alone may still take creates and answer reads.
3. Nothing is done twice unless twice is as good as once. A take, or a create without an
   idempotency key, is retried only if no byte of it can have reached a node. Reads, deletes, puts
   and creates with a key are retried on another node: when the connection broke, when the node
   returned 503, and when it has not responded for a while.
4. Retries are a limited share of the traffic, so that they don't add much load to a cluster in
   trouble.
5. Nodes enforce deadlines: the edge gives up later than any node does.
6. The edge's own answers have the form of a node's: a problem with its outcome.
7. In front of a secure cluster the edge takes HTTPS from clients and passes their tokens on. It
   sends nothing to a node that the cluster's authority has not certified. Only its own machine can
   reach its statistics, which ask for no token.
8. Pages of the origins in ``http.cors_origins`` can read the edge's own error responses. If no node
   responds to a preflight of such a page, the edge grants it, or the browser would hide the error.
   Responses of nodes pass unchanged.
"""

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from docservice.client.errors import CATALOGUE, TYPE_PREFIX
from kvnode.errors import Outcome
from kvnode.topology.settings import ClusterSettings, NodeSettings, is_address, is_loopback

#: ``/readyz`` is asked this often. A node that is not ready is left out at once; one that is
#: silent, after this many checks.
CHECK_INTERVAL_S: Final = 0.5
#: A node that is ready is asked less often on behalf of a region that no client has named yet, for
#: each region asks all nodes. That is still soon enough for a node that is about to stop.
UNUSED_CHECK_INTERVAL_S: Final = 1.0
CHECK_TIMEOUT_S: Final = 0.3
CHECKS_UNANSWERED_MAX: Final = 2

CONNECT_TIMEOUT_S: Final = 0.5
#: If the first node is silent for this long, a request that may be repeated goes to a second one
#: too.
SILENCE_S: Final = 0.5
RETRIES_MAX: Final = 2
RETRY_SHARE_PERCENT: Final = 25
#: This many retries at the same time are always allowed, for a share of little traffic would be
#: none.
RETRIES_ALLOWED_MIN: Final = 64
#: A node is left out after this many failed connections in a row, and for this long.
FAILURES_MAX: Final = 5
LEFT_OUT_S: Final = 3.0
#: At most this share of all nodes is left out. If all are slow, leaving out most makes it worse.
LEFT_OUT_PERCENT_MAX: Final = 50
#: The edge waits this much longer than a node's deadline.
PATIENCE_S: Final = 1.0

#: Headers of clients: the first allows the edge to repeat a create, the second names a region.
KEY_HEADER: Final = "idempotency-key"
REGION_HEADER: Final = "stele-region"
#: The edge answers this path itself: whether any node can take requests. DNS, or another load
#: balancer in front, can ask it.
READY_PATH: Final = "/readyz"
#: A node answers this with 200 as long as it serves, and with ``DEGRADED_HEADER`` unless it is
#: ready. Nodes of earlier releases take it for ``READY_PATH``.
SERVING_PATH: Final = f"{READY_PATH}?serving"

#: The value in ``http.cors_origins`` that allows every origin.
ANY_ORIGIN: Final = "*"
ALLOW_ORIGIN_HEADER: Final = "access-control-allow-origin"
#: An OPTIONS request with this header is a CORS preflight.
PREFLIGHT_HEADER: Final = "access-control-request-method"
PREFLIGHT_STATUS: Final = 204
#: The headers with which the edge grants a preflight. The wildcard never covers Authorization.
#: Browsers must not cache the permission, so that nodes decide again as soon as they are back.
PREFLIGHT_GRANTED: Final = {
    "access-control-allow-methods": "GET, HEAD, POST, PUT, DELETE",
    "access-control-allow-headers": "Authorization, *",
    "access-control-max-age": "0",
}

#: The body of a problem, as JSON has it.
Problem = dict[str, Any]


class SecureEdge(msgspec.Struct, frozen=True):
    """The files that an edge in front of a secure cluster needs, as paths on its machine."""

    #: The certificate of the cluster's authority.
    authority: str
    #: What the edge shows to clients, and the key of that.
    certificate: str
    key: str


def _problem(code: str, detail: str, outcome: Outcome | None = None) -> Problem:
    """An answer of the edge when no node gives one: a problem of the API's catalogue.

    What only a node can know is null in it.
    """
    kind = CATALOGUE[code]
    return {
        "type": f"{TYPE_PREFIX}{code}",
        "code": code,
        "status": kind.status,
        "title": kind.title,
        "detail": detail,
        "outcome": outcome or kind.outcome,
        "retryable": kind.retryable,
        **dict.fromkeys(("instance", "acks", "required", "trace_id")),
    }


_NOT_KNOWN: Final = (
    "Whether anything was written is not known. Repeat a create with its idempotency key."
)
UNAVAILABLE: Final = _problem(
    "unavailable", "No node could be reached. Nothing was written. Send it again after a moment."
)
#: The same for a write that may be repeated, of which an earlier attempt may have reached a node.
UNAVAILABLE_AT_LAST: Final = _problem(
    "unavailable",
    "No node can be reached any more. Whether anything was written is not known.",
    "unknown",
)
OVERLOADED: Final = _problem(
    "overloaded",
    "The nodes have as many requests as they take. Nothing was started; send it again later.",
)
NODE_LOST: Final = _problem("node-lost", _NOT_KNOWN)
NO_ANSWER: Final = _problem("no-answer", _NOT_KNOWN)
MALFORMED: Final = _problem(
    "malformed-request", "The bytes do not follow HTTP/1.1 (RFC 9112). Nothing was done."
)
TOO_SLOW: Final = _problem(
    "request-timeout", "The header or the body took longer than the edge waits. Nothing was done."
)
HEADERS_TOO_LARGE: Final = _problem(
    "headers-too-large", "The header lines are longer than any node would read. Nothing was done."
)


def cluster_of(region: str) -> str:
    return f"from-{region}"


def nearest_first(settings: ClusterSettings, region: str) -> Iterator[NodeSettings]:
    yield from settings.region_nodes(region)
    yield from (node for node in settings.node if node.region != region)


def is_name(host: str) -> bool:
    return not (is_address(host) or is_loopback(host))


def statistics_host(settings: ClusterSettings, secure: SecureEdge | None) -> str:
    return "127.0.0.1" if secure else settings.edge.host


def patience_s(settings: ClusterSettings) -> float:
    return settings.http.request_timeout_ms / 1000 + PATIENCE_S


def idle_upstream_s(settings: ClusterSettings) -> float:
    """How long a connection to a node may be idle before the edge closes it.

    That is before the node would: a create without a key must not be sent into a connection that is
    being closed.
    """
    return settings.http.idle_timeout_s * 0.8


def connections_per_node(settings: ClusterSettings) -> int:
    """How many of a node's connections the edge uses. The rest is for clients without an edge."""
    return max(1, settings.http.connections_max * 9 // 10)
