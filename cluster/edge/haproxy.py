"""Generates the HAProxy configuration of the load balancer from a cluster file.

It implements ``cluster.edge.policy``. HAProxy can't send a request to a second node while it waits
for the first, so it abandons a repeatable request after ``ATTEMPT_TIMEOUT_S`` and retries it. A
node that refuses a connection is taken out of rotation at once, until its next check succeeds.

If a node's connection breaks, HAProxy sends 502 only for the first request of an HTTP/1.1
connection. Otherwise it closes the client's connection or refuses its HTTP/2 stream, and many
clients then silently repeat the request. So HAProxy *relays* a request that must not be repeated to
itself, over a new connection, on which that request is the first.
"""

import json
import zlib
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address
from typing import Final

from cluster.edge import policy
from cluster.edge.policy import ErrorBody, LoadBalancerTlsFiles, is_dns_name
from docservice.http.wire.problems import MEDIA_TYPE
from kvnode.config import ports
from kvnode.config.ports import LoadBalancerListener
from kvnode.security.identity import SHARED_NODE_DNS_NAME
from kvnode.topology.ids import CLUSTER_ID_HEADER
from kvnode.topology.ranges import with_http_limits
from kvnode.topology.settings import ClusterSettings, NodeSettings, host_and_port, is_loopback
from kvnode.views.nodes import WRITABLE_HEALTH_CHECK_PATH

#: How long HAProxy waits for one node to respond to a repeatable request. It is shorter than a
#: node's request timeout, so that a hung node leaves time for a retry.
ATTEMPT_TIMEOUT_S: Final = 2.0
_SERVER_WEIGHT_MAX: Final = 256
#: The size of HAProxy's buffer. HAProxy can retry a request only if its headers and body fit. The
#: size does not follow ``documents.content_bytes_max``, because every request gets such buffers,
#: however small it is, and HAProxy copies an entire buffer to prepare for a retry.
_REQUEST_BYTES_MAX: Final = 48 * 1024
#: A larger body may not fit beside its headers. Its only attempt must not be cut short.
RETRIED_BODY_BYTES_MAX: Final = 32 * 1024
_WRITE_OUTCOME_VARIABLE_NAME: Final = "txn.outcome"
_REPEATABLE_VARIABLE_NAME: Final = "txn.repeatable"
_IS_REPEATABLE_ACL: Final = f"{{ var({_REPEATABLE_VARIABLE_NAME}) -m found }}"
_IS_READ_ACL: Final = f"{{ method {' '.join(policy.READ_METHODS)} }}"
_RELAY_SOCKET_NAME: Final = "relay"
_FIRST_RELAY_ADDRESS: Final = IPv4Address("127.128.0.0")
_RELAY_ADDRESS_COUNT: Final = 1 << 22
#: Creates without a key are too frequent to relay, unless HTTP/2 would report them as refused.
_RELAY_ACLS: Final = ("!{ method POST }", "!{ path /documents }", "{ fc_http_major eq 2 }")
_ERROR_RESPONSES: Final = (
    policy.UNAVAILABLE_ERROR,
    policy.NODE_CONNECTION_LOST_ERROR,
    policy.RESPONSE_TIMEOUT_ERROR,
    policy.MALFORMED_REQUEST_ERROR,
    policy.REQUEST_TIMEOUT_ERROR,
)

#: How long a resolved address is kept. HAProxy's timers are limited to 24 days.
_DNS_CACHE_DURATION: Final = "20d"
_RESOLVERS_SECTION: Final = (
    "resolvers dns",
    [
        "parse-resolv-conf",
        "# A node keeps its address while DNS is unavailable.",
        *(
            f"hold {status} {_DNS_CACHE_DURATION}"
            for status in ("nx", "refused", "timeout", "other")
        ),
    ],
)

#: Server options for DNS names. An unknown name must not prevent HAProxy from starting.
_RESOLVE_DNS_ONCE_OPTIONS: Final = " init-addr last,libc,none"
_RESOLVE_DNS_CONTINUOUSLY_OPTIONS: Final = (
    f"{_RESOLVE_DNS_ONCE_OPTIONS} resolvers dns resolve-prefer ipv4"
)

_PREAMBLE: Final = """\
# The load balancer of a Stele cluster, for HAProxy 2.6 or newer. Generated from the cluster file by
# `stele edge config --for haproxy`. See docs/load-balancer.md.
"""


def haproxy_configuration(
    settings: ClusterSettings, secure: LoadBalancerTlsFiles | None = None
) -> str:
    """Return the text of haproxy.cfg for a cluster.

    Args:
        secure: The TLS files of a secure cluster. HAProxy looks for the private key in the
            certificate's file, and then in the file with the same name and the extension ``.key``.
    """
    settings = with_http_limits(settings)
    key_lookup = ["ssl-load-extra-del-ext"] if secure else []
    sections = [
        # There is no maxconn, because HAProxy derives it from its limit on open files.
        ("global", [f"tune.bufsize {_REQUEST_BYTES_MAX}", *key_lookup]),
        *([_RESOLVERS_SECTION] if any(is_dns_name(node.host) for node in settings.node) else []),
        _defaults_section(settings, secure),
        *(
            _frontend_section(settings, listener, secure)
            for listener in ports.load_balancer_listeners(settings)
        ),
        _statistics_section(settings, secure),
        *(
            _relay_section(settings, listener)
            for listener in ports.load_balancer_listeners(settings)
        ),
        *(
            (f"backend {policy.backend_name(region)}", _backend_lines(settings, region))
            for region in settings.region_names
        ),
        *(_unwritable_backend_section(settings, region) for region in settings.region_names),
        *(_fallback_backend_section(settings, region) for region in settings.region_names),
    ]
    return _PREAMBLE + "".join(
        f"\n{title}\n" + "".join(f"    {line}\n" for line in lines) for title, lines in sections
    )


#: A section of haproxy.cfg: its heading and its lines.
Section = tuple[str, list[str]]


def _defaults_section(settings: ClusterSettings, secure: LoadBalancerTlsFiles | None) -> Section:
    http = settings.http
    verified = []
    if secure:
        verify = (
            f"verify required ca-file {_quote_path(secure.ca_certificate)} "
            f"verifyhost {SHARED_NODE_DNS_NAME}"
        )
        # Without an explicit SNI name, newer releases use the Host of the client's request, and
        # then expect that name in the node's certificate.
        sni = f"sni str({SHARED_NODE_DNS_NAME}) check-sni {SHARED_NODE_DNS_NAME}"
        verified = [f"default-server ssl check-ssl {verify} {sni}"]
    return "defaults", [
        "mode http",
        f"timeout connect {_format_ms(policy.CONNECT_TIMEOUT_S)}",
        f"timeout client {_format_ms(policy.response_timeout_s(settings) + http.body_timeout_s)}",
        f"timeout http-request {_format_ms(http.header_timeout_s + http.body_timeout_s)}",
        f"timeout http-keep-alive {_format_ms(http.idle_timeout_s)}",
        f"timeout queue {_format_ms(policy.CONNECT_TIMEOUT_S)}",
        "# The backends set a shorter timeout for repeatable requests.",
        f"timeout server {_format_ms(policy.response_timeout_s(settings))}",
        "# With `safe`, every relayed request would open a new connection to a node.",
        "http-reuse always",
        "# A request can be retried only if HAProxy has buffered all of it.",
        "option http-buffer-request",
        "# A node must learn that a client has left, or it would erase a document for nobody.",
        "option abortonclose",
        "# Nodes trust this header from the addresses in http.trusted_proxies.",
        "option forwardfor",
        "# Retries go to another node. For a request that is not repeatable, only the",
        "# connection is retried.",
        "option redispatch 1",
        f"retries {policy.RETRIES_MAX}",
        "retry-on conn-failure empty-response response-timeout"
        f" {policy.UNAVAILABLE_ERROR['status']}",
        f"timeout check {_format_ms(policy.HEALTH_CHECK_TIMEOUT_S)}",
        "option httpchk",
        "# A node of another cluster on the same port rejects this check.",
        *_health_check_lines(settings, WRITABLE_HEALTH_CHECK_PATH),
        " ".join(
            (
                f"default-server check inter {_format_ms(policy.HEALTH_CHECK_INTERVAL_S)}",
                f"fastinter {_format_ms(policy.HEALTH_CHECK_INTERVAL_S / 2)}",
                f"fall {policy.HEALTH_CHECK_FAILURES_MAX}",
                "rise 1 observe layer4 error-limit 1 on-error mark-down",
            )
        ),
        *verified,
        *(_error_response(problem) for problem in _ERROR_RESPONSES),
    ]


def _health_check_lines(settings: ClusterSettings, path: str) -> list[str]:
    cluster_header = f"hdr {CLUSTER_ID_HEADER} {settings.cluster_id}"
    return [f"http-check send meth GET uri {path} {cluster_header}", "http-check expect status 200"]


def _frontend_section(
    settings: ClusterSettings, listener: LoadBalancerListener, secure: LoadBalancerTlsFiles | None
) -> Section:
    tls = f" ssl crt {_quote_path(secure.certificate)} alpn h2,http/1.1" if secure else ""
    here = _backends_in_order(settings, listener.region)
    return f"frontend {listener.name}", [
        f"bind {host_and_port(settings.edge.host, listener.port)}{tls}",
        f"bind {_relay_address(settings, listener)} accept-proxy name {_RELAY_SOCKET_NAME}",
        *_cors_rules(settings.http.cors_origins),
        f"monitor-uri {policy.READY_PATH}",
        *(f"acl has_node nbsrv({backend}) gt 0" for backend in here),
        "monitor fail unless has_node",
        *(
            f"http-request set-var({_REPEATABLE_VARIABLE_NAME}) bool(true) if {condition}"
            for condition in (
                _IS_READ_ACL,
                *map(_request_condition, policy.repeatable_writes(settings)),
            )
        ),
        # The outcome for a 503 response, which `http-error status 503` in the defaults reads.
        f"http-request set-var({_WRITE_OUTCOME_VARIABLE_NAME})"
        f" str({policy.UNAVAILABLE_ERROR['outcome']})",
        f"http-request set-var({_WRITE_OUTCOME_VARIABLE_NAME})"
        f" str({policy.UNAVAILABLE_AFTER_RETRY_ERROR['outcome']})"
        f" if {_IS_REPEATABLE_ACL} !{_IS_READ_ACL}",
        *(
            f"use_backend {_relay_backend_name(listener)} if !{_IS_REPEATABLE_ACL} {condition}"
            f" !{{ so_name {_RELAY_SOCKET_NAME} }}"
            for condition in _RELAY_ACLS
        ),
        *(
            f"use_backend {backend} if {{ req.hdr({policy.REGION_HEADER}) {region} }}"
            f" {_has_server_acl(backend)}"
            for region in settings.region_names
            if region != listener.region
            for backend in _backends_in_order(settings, region)
        ),
        *(f"use_backend {backend} if {_has_server_acl(backend)}" for backend in here[:-1]),
        f"default_backend {here[-1]}",
    ]


def _backends_in_order(settings: ClusterSettings, region: str) -> list[str]:
    """Return the backends for a region's requests. The first that has a server is used."""
    # The last region's nodes are the backup servers of the region before it.
    regions = policy.failover_order(settings, region)[:-1] or (region,)
    ranks = policy.backend_name, _unwritable_backend_name, _fallback_backend_name
    return [name_of(name) for name_of in ranks for name in regions]


def _nodes_of_backend(settings: ClusterSettings, region: str) -> Iterator[NodeSettings]:
    """Yield the nodes of a region, and then its backup servers: the nodes of the next region.

    HAProxy treats all backup servers alike, so a third region would share the second one's keys.
    """
    for name in policy.failover_order(settings, region)[:2]:
        yield from settings.region_nodes(name)


def _relay_backend_name(listener: LoadBalancerListener) -> str:
    return f"relay-{listener.name}"


def _relay_address(settings: ClusterSettings, listener: LoadBalancerListener) -> str:
    """Return a loopback address for the relay, with the listener's port so that it needs no other.

    The address depends on the listener's host, because load balancers on one machine may differ
    only in that. An abstract Unix socket would crash HAProxy 2.6 during a reload.
    """
    offset = zlib.crc32(settings.edge.host.encode()) % _RELAY_ADDRESS_COUNT
    return f"{_FIRST_RELAY_ADDRESS + offset}:{listener.port}"


def _relay_section(settings: ClusterSettings, listener: LoadBalancerListener) -> Section:
    """Return the backend that passes a request back to its frontend, on a new connection."""
    # The relayed request may wait for a queue and a connection in each of its attempts.
    connecting_s = 2 * policy.CONNECT_TIMEOUT_S * (1 + policy.RETRIES_MAX)
    return f"backend {_relay_backend_name(listener)}", [
        "# If a node fails, only the first request of a connection gets a 502. Other requests get",
        "# no response, and clients would repeat them.",
        "http-reuse never",
        "option http-server-close",
        "retry-on conn-failure",
        _error_response(policy.CLIENT_CLOSED_ERROR),
        f"timeout server {_format_ms(policy.response_timeout_s(settings) + connecting_s)}",
        f"server self {_relay_address(settings, listener)} send-proxy-v2 no-check no-ssl",
    ]


def _request_condition(pattern: policy.RequestPattern) -> str:
    """Return the HAProxy condition that matches the requests of a pattern."""
    return " ".join(
        (
            f"{{ method {pattern.method} }}",
            *(f"{{ req.fhdr({name}) -m found }}" for name in pattern.required_headers),
            *(f"!{{ req.fhdr({name}) -m found }}" for name in pattern.forbidden_headers),
            *([f"{{ pathq -m reg '{pattern.target_regex}' }}"] if pattern.target_regex else []),
        )
    )


def _cors_rules(origins: Sequence[str]) -> Iterator[str]:
    """Yield the CORS rules that let these origins read HAProxy's own error responses."""
    if not origins:
        return
    yield "# CORS headers for HAProxy's own responses. Rules of http-request would run too late"
    yield "# for a 408, and those of http-response run only for the responses of nodes."
    yield (
        "tcp-request content set-var(txn.preflight) bool(true)"
        f" if {{ method OPTIONS }} {{ req.hdr({policy.CORS_PREFLIGHT_REQUEST_HEADER}) -m found }}"
    )
    if policy.ANY_ORIGIN in origins:
        yield f"tcp-request content set-var(txn.origin) str({policy.ANY_ORIGIN})"
    else:
        # One line each, because HAProxy limits the number of words in a line.
        yield from (f"acl allowed_origin req.fhdr(origin,-1) -m str {origin}" for origin in origins)
        yield "tcp-request content set-var(txn.origin) req.fhdr(origin,-1) if allowed_origin"
    yield "http-response unset-var(txn.origin)"
    own = "if { var(txn.origin) -m found }"
    yield f"http-after-response set-header {policy.ALLOW_ORIGIN_HEADER} %[var(txn.origin)] {own}"
    yield f"http-after-response set-header vary Origin {own}"
    preflight = f"{own} {{ var(txn.preflight) -m found }}"
    yield f"http-after-response set-status {policy.PREFLIGHT_STATUS} {preflight}"
    for name, value in policy.PREFLIGHT_RESPONSE_HEADERS.items():
        yield f"http-after-response set-header {name} {_quote_path(value)} {preflight}"


def _unwritable_backend_name(region: str) -> str:
    return f"{policy.backend_name(region)}-unwritable"


def _fallback_backend_name(region: str) -> str:
    return f"{policy.backend_name(region)}-unready"


def _has_server_acl(backend: str) -> str:
    return f"{{ nbsrv({backend}) gt 0 }}"


def _statistics_section(settings: ClusterSettings, secure: LoadBalancerTlsFiles | None) -> Section:
    bind_address = policy.statistics_bind_address(settings, secure)
    message = policy.STATISTICS_REJECTION_MESSAGE
    deny = f"http-request deny content-type text/plain string '{message}'"
    has_host = "{ req.fhdr(host) -m found }"
    is_local = f"{{ req.fhdr(host) -i -m reg '{policy.LOCAL_HOST_HEADER_REGEX}' }}"
    return "frontend statistics", [
        f"bind {host_and_port(bind_address, settings.edge.admin_port)}",
        f"{deny} unless {{ method GET HEAD }}",
        *([f"{deny} if {has_host} !{is_local}"] if is_loopback(bind_address) else []),
        "http-request use-service prometheus-exporter if { path /metrics }",
        "stats enable",
        "stats uri /",
    ]


def _unwritable_backend_section(settings: ClusterSettings, region: str) -> Section:
    """Return the backend of all ready nodes, for when none passes ``/readyz?writable``."""
    return f"backend {_unwritable_backend_name(region)}", [
        *_spare_backend_lines(settings, policy.READY_PATH),
        *_backend_lines(settings, region),
    ]


def _spare_backend_lines(settings: ClusterSettings, health_check_path: str) -> list[str]:
    return [
        *_health_check_lines(settings, health_check_path),
        f"default-server inter {_format_ms(policy.IDLE_BACKEND_HEALTH_CHECK_INTERVAL_S)}",
    ]


def _fallback_backend_section(settings: ClusterSettings, region: str) -> Section:
    """Return the fallback backend, which HAProxy uses while no node passes ``/readyz``.

    The backend routes to the nodes that pass the weaker check ``/readyz?serving``.

    A node with a DNS name is listed twice: one entry follows DNS, and the other keeps the address
    that the name had when HAProxy started. The second entry is needed for names that are only in
    ``/etc/hosts``. HAProxy's DNS queries for such a name fail, so the first entry loses its address
    after ``_DNS_CACHE_DURATION``.
    """
    return f"backend {_fallback_backend_name(region)}", [
        *_spare_backend_lines(settings, policy.SERVING_HEALTH_CHECK_PATH),
        *_backend_lines(settings, region),
        *(
            _server_line(settings, node, region, f"{node.id}-as-started", _RESOLVE_DNS_ONCE_OPTIONS)
            for node in _nodes_of_backend(settings, region)
            if is_dns_name(node.host)
        ),
    ]


def _backend_lines(settings: ClusterSettings, region: str) -> list[str]:
    return [
        "# Not leastconn: a node whose connections break would always have the fewest.",
        "balance roundrobin",
        "option allbackups",
        _error_response(policy.CLIENT_CLOSED_ERROR),
        f"http-request disable-l7-retry unless {_IS_REPEATABLE_ACL}",
        f"http-request set-timeout server {_format_ms(ATTEMPT_TIMEOUT_S)}"
        f" if {_IS_REPEATABLE_ACL} !{{ req.body_size gt {RETRIED_BODY_BYTES_MAX} }}",
        *(
            _server_line(
                settings,
                node,
                region,
                node.id,
                _RESOLVE_DNS_CONTINUOUSLY_OPTIONS if is_dns_name(node.host) else "",
            )
            for node in _nodes_of_backend(settings, region)
        ),
    ]


def _server_line(
    settings: ClusterSettings, node: NodeSettings, region: str, name: str, resolution: str
) -> str:
    weight = min(_SERVER_WEIGHT_MAX, max(1, round(node.weight)))
    return (
        f"server {name} {host_and_port(node.host, node.http_port)} port {node.ops_port}"
        f" weight {weight} maxconn {policy.connections_per_node_max(settings)}"
        f"{resolution}{' backup' if node.region != region else ''}"
    )


def _error_response(problem: ErrorBody) -> str:
    """Return the ``http-error`` line that makes HAProxy send this JSON error body.

    HAProxy allows only one error body per status code. The ``outcome`` field of a 503 (whether a
    write may have been applied) varies, so it is filled in from an HAProxy variable.
    """
    kind = "string"
    if problem is policy.UNAVAILABLE_ERROR:
        kind, detail = "lf-string", "No node could be reached. Send it again after a moment."
        problem = problem | {"outcome": f"%[var({_WRITE_OUTCOME_VARIABLE_NAME})]", "detail": detail}
    text = json.dumps(problem, separators=(",", ":"))
    return (
        f"http-error status {problem['status']} content-type {MEDIA_TYPE} "
        f"{kind} '{text}' hdr cache-control no-store"
    )


def _quote_path(path: str) -> str:
    return "'" + path.replace("'", "'\\''") + "'"


def _format_ms(seconds: float) -> str:
    return f"{round(seconds * 1000)}ms"
