"""Generates the Envoy configuration of the load balancer from a cluster file.

The result is a plain value, which Envoy reads as JSON. It implements ``cluster.edge.policy``. Envoy
can send a request to a second node while it still waits for the first (``hedge_policy``), so a hung
node delays a read by half a second instead of its entire timeout.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from cluster.edge import policy
from cluster.edge.envoy_replies import (
    JsonObject,
    error_response_rewrite_rules,
    header_matcher,
    regex_matcher,
    request_matchers,
)
from cluster.edge.policy import LoadBalancerTlsFiles, is_dns_name
from kvnode.config import ports
from kvnode.config.ports import LoadBalancerListener
from kvnode.security.identity import SHARED_NODE_DNS_NAME
from kvnode.topology.ids import CLUSTER_ID_HEADER
from kvnode.topology.ranges import with_http_limits
from kvnode.topology.settings import LOAD_BALANCER_NAME, ClusterSettings, NodeSettings, is_loopback

_TYPE_URL_PREFIX: Final = "type.googleapis.com/envoy"
#: How many times Envoy may choose a node for one retry. Envoy chooses among all nodes, and chooses
#: again if the request was already sent to the chosen node.
_HOST_SELECTION_ATTEMPTS_MAX: Final = 5
#: How many nodes Envoy draws for a request, of which it takes the least busy. It may draw one node
#: repeatedly, so with the default of 2, a hung node of three would get a ninth of all requests.
_LEAST_REQUEST_CHOICES: Final = 8
#: The limits on requests and bytes in flight on one HTTP/2 connection.
_HTTP2_STREAMS_MAX: Final = 100
_HTTP2_STREAM_WINDOW_BYTES: Final = 64 * 1024
_HTTP2_CONNECTION_WINDOW_BYTES: Final = 1024 * 1024
#: Envoy's range of trusted internal clients. The address is reserved for documentation (RFC 5737),
#: so no client is trusted.
_CIDR_MATCHING_NO_CLIENT: Final = {"address_prefix": "192.0.2.0", "prefix_len": 32}
#: The read-only paths of Envoy's admin interface. Other paths can stop or reconfigure Envoy.
_STATISTICS_PATHS: Final = ("/stats", "/stats/prometheus", "/clusters", "/listeners", "/ready")
#: The name of the listener for these paths, and of the Envoy cluster behind it.
_STATISTICS_NAME: Final = "statistics"
TRUST_RESOURCE_NAME: Final = "authority"


def _format_duration(seconds: float) -> str:
    # Envoy accepts no exponent, and at most nine decimals.
    return f"{seconds:.6f}".rstrip("0").removesuffix(".") + "s"


_OUTLIER_DETECTION: Final[JsonObject] = {
    "consecutive_gateway_failure": policy.FAILURES_BEFORE_EJECTION,
    "enforcing_consecutive_gateway_failure": 100,
    "enforcing_consecutive_5xx": 0,
    "enforcing_success_rate": 0,
    "interval": _format_duration(policy.HEALTH_CHECK_INTERVAL_S),
    "base_ejection_time": _format_duration(policy.NODE_EJECTION_DURATION_S),
    "max_ejection_time": _format_duration(policy.NODE_EJECTION_DURATION_S),
    "max_ejection_percent": policy.EJECTED_NODES_PERCENT_MAX,
    # A node whose connections fail stays ejected for the full time, even if its checks succeed.
    "successful_active_health_check_uneject_host": False,
}


def envoy_configuration(
    settings: ClusterSettings,
    nodes_files: Mapping[str, str] | None = None,
    secure: LoadBalancerTlsFiles | None = None,
    trust_file: str | None = None,
) -> JsonObject:
    """Return Envoy's bootstrap configuration for a cluster.

    Args:
        nodes_files: For each region, the path of a file that holds the output of
            ``envoy_endpoint_discovery_config``. Envoy reloads such a file when it is replaced. If
            this is None, the configuration has a fixed list of the nodes in the cluster file.
        trust_file: The path of a file that holds the output of ``envoy_trust_config``. A rotation
            then replaces no Envoy cluster. A new one would reject requests until a node has passed
            its first health check, which a pause of a moment can fail.
    """
    settings = with_http_limits(settings)
    host = policy.statistics_bind_address(settings, secure)
    # Browsers can't reach a Unix socket. An abstract one needs no directory, whose path could be
    # too long. Its name is unique on this machine, because the TCP address is.
    admin_address = {"pipe": {"path": f"@stele-edge-{host}:{settings.edge.admin_port}"}}
    return {
        "node": {"id": LOAD_BALANCER_NAME, "cluster": "stele"},
        "admin": {
            "address": admin_address,
            # Every local user can connect to an abstract socket.
            "allow_paths": [
                {"safe_regex": {"regex": f"({'|'.join(_STATISTICS_PATHS)})([?].*)?"}},
            ],
        },
        "overload_manager": {
            "resource_monitors": [
                _typed_extension(
                    "envoy.resource_monitors.global_downstream_max_connections",
                    "resource_monitors.downstream_connections.v3.DownstreamConnectionsConfig",
                    # Twice the nodes' limit, because idle connections are cheap.
                    max_active_downstream_connections=2
                    * len(settings.node)
                    * policy.connections_per_node_max(settings),
                )
            ]
        },
        "static_resources": {
            "listeners": [
                *(
                    _listener(settings, listener, secure)
                    for listener in ports.load_balancer_listeners(settings)
                ),
                _statistics_listener(settings, host),
            ],
            "clusters": [
                *(
                    _upstream_cluster(settings, region)
                    | (_upstream_tls(secure, trust_file) if secure else {})
                    | _service_discovery_settings(settings, region, nodes_files)
                    for region in settings.region_names
                ),
                *(
                    _attempts_cluster(settings, region)
                    for region in settings.region_names
                    if len(settings.region_names) > 1
                ),
                _statistics_cluster(admin_address),
            ],
        },
    }


def envoy_endpoint_discovery_config(settings: ClusterSettings, region: str) -> JsonObject:
    """Return an Envoy endpoint discovery (EDS) file with the nodes that serve a region."""
    kind = f"{_TYPE_URL_PREFIX}.config.endpoint.v3.ClusterLoadAssignment"
    return {"resources": [{"@type": kind, **_cluster_endpoints_config(settings, region)}]}


def envoy_trust_config(secure: LoadBalancerTlsFiles, version: str) -> JsonObject:
    """Return an Envoy secret discovery (SDS) file with the CA that verifies the nodes."""
    secret = {
        "@type": f"{_TYPE_URL_PREFIX}.extensions.transport_sockets.tls.v3.Secret",
        "name": TRUST_RESOURCE_NAME,
        "validation_context": _node_validation(secure),
    }
    return {"version_info": version, "resources": [secret]}


def split_reloadable_resources(
    bootstrap: JsonObject, files: Mapping[str, str], version: str
) -> tuple[JsonObject, dict[str, JsonObject]]:
    """Move the listeners and clusters into files, which Envoy reloads when they are replaced.

    ``files`` has the paths for "clusters" and "listeners". Returns the new bootstrap configuration,
    and each file's content by its path. The statistics stay, so that they are always available.
    """
    static, sources, contents = {}, {}, {}
    for kind, source, type_name in (
        ("clusters", "cds_config", "cluster.v3.Cluster"),
        ("listeners", "lds_config", "listener.v3.Listener"),
    ):
        *reloadable, statistics = bootstrap["static_resources"][kind]
        static[kind], sources[source] = [statistics], _file_source(files[kind])
        typed = [{"@type": f"{_TYPE_URL_PREFIX}.config.{type_name}", **item} for item in reloadable]
        contents[files[kind]] = {"version_info": version, "resources": typed}
    return bootstrap | {"static_resources": static, "dynamic_resources": sources}, contents


def _file_source(path: str) -> JsonObject:
    return {"path_config_source": {"path": path}, "resource_api_version": "V3"}


def _listener(
    settings: ClusterSettings, listener: LoadBalancerListener, secure: LoadBalancerTlsFiles | None
) -> JsonObject:
    chain: JsonObject = {"filters": [_http_connection_manager(settings, listener)]}
    if secure:
        certificate, key = ({"filename": path} for path in (secure.certificate, secure.key))
        presented = {"certificate_chain": certificate, "private_key": key}
        chain |= _tls_transport_socket(
            "DownstreamTlsContext", tls_certificates=[presented], alpn_protocols=["h2", "http/1.1"]
        )
    return {
        "name": listener.name,
        "address": _socket_address(settings.edge.host, listener.port),
        "filter_chains": [chain],
    }


def _statistics_listener(settings: ClusterSettings, host: str) -> JsonObject:
    """Return the listener that forwards read-only requests to Envoy's admin interface."""
    headers = [regex_matcher(":method", "GET|HEAD")]
    if is_loopback(host):
        headers.append(regex_matcher(":authority", f"(?i){policy.LOCAL_HOST_HEADER_REGEX}"))
    message = f"{policy.STATISTICS_REJECTION_MESSAGE} Paths: {' '.join(_STATISTICS_PATHS)}\n"
    routes = [
        *(
            {"match": {"path": path, "headers": headers}, "route": {"cluster": _STATISTICS_NAME}}
            for path in _STATISTICS_PATHS
        ),
        {
            "match": {"prefix": "/"},
            "direct_response": {"status": 403, "body": {"inline_string": message}},
        },
    ]
    manager = _typed_extension(
        "http",
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix=_STATISTICS_NAME,
        http_protocol_options={"accept_http_10": True, "default_host_for_http_10": "localhost"},
        use_remote_address=True,
        internal_address_config={"cidr_ranges": [_CIDR_MATCHING_NO_CLIENT]},
        request_headers_timeout=_format_duration(settings.http.header_timeout_s),
        route_config={
            "virtual_hosts": [{"name": _STATISTICS_NAME, "domains": ["*"], "routes": routes}]
        },
        http_filters=[_typed_extension("router", "filters.http.router.v3.Router")],
    )
    return {
        "name": _STATISTICS_NAME,
        "address": _socket_address(host, settings.edge.admin_port),
        "filter_chains": [{"filters": [manager]}],
    }


def _statistics_cluster(admin_address: JsonObject) -> JsonObject:
    return {
        "name": _STATISTICS_NAME,
        "connect_timeout": _format_duration(policy.CONNECT_TIMEOUT_S),
        "load_assignment": {
            "cluster_name": _STATISTICS_NAME,
            "endpoints": [{"lb_endpoints": [{"endpoint": {"address": admin_address}}]}],
        },
    }


def _tls_transport_socket(context: str, **common: object) -> JsonObject:
    kind = f"transport_sockets.tls.v3.{context}"
    socket = _typed_extension("envoy.transport_sockets.tls", kind, common_tls_context=common)
    return {"transport_socket": socket}


def _http_connection_manager(
    settings: ClusterSettings, listener: LoadBalancerListener
) -> JsonObject:
    http = settings.http
    config = {
        "stat_prefix": listener.name,
        "http_protocol_options": {
            "accept_http_10": True,
            # Nodes accept this name, like those in health checks, because it has no dot.
            "default_host_for_http_10": LOAD_BALANCER_NAME,
            # Nodes ignore offers to upgrade the protocol (RFC 9110, section 7.8).
            "ignore_http_11_upgrade": [{"safe_regex": {"regex": ".*"}}],
        },
        "http2_protocol_options": {
            "max_concurrent_streams": _HTTP2_STREAMS_MAX,
            "initial_stream_window_size": _HTTP2_STREAM_WINDOW_BYTES,
            "initial_connection_window_size": _HTTP2_CONNECTION_WINDOW_BYTES,
        },
        # Nodes compare a target byte by byte, and write their own Server header.
        "normalize_path": False,
        "merge_slashes": False,
        "path_with_escaped_slashes_action": "KEEP_UNCHANGED",
        "server_header_transformation": "PASS_THROUGH",
        "generate_request_id": False,
        # Clients' forwarding headers are not trusted, and no client counts as internal, because
        # internal clients could control retries through headers. Without a range here, Envoy would
        # treat every private address as internal.
        "use_remote_address": True,
        "internal_address_config": {"cidr_ranges": [_CIDR_MATCHING_NO_CLIENT]},
        "request_headers_timeout": _format_duration(http.header_timeout_s),
        "request_timeout": _format_duration(http.header_timeout_s + http.body_timeout_s),
        "stream_idle_timeout": _format_duration(
            policy.response_timeout_s(settings) + http.body_timeout_s
        ),
        "common_http_protocol_options": {"idle_timeout": _format_duration(http.idle_timeout_s)},
        "local_reply_config": {"mappers": error_response_rewrite_rules(settings)},
        "route_config": {
            "virtual_hosts": [
                {
                    "name": listener.name,
                    "domains": ["*"],
                    "routes": list(_routes(settings, listener)),
                }
            ]
        },
        "http_filters": [
            _typed_extension(
                "health_check",
                "filters.http.health_check.v3.HealthCheck",
                pass_through_mode=False,
                cluster_min_healthy_percentages={
                    policy.backend_name(listener.region): {"value": 1}
                },
                headers=[header_matcher(":path", policy.READY_PATH)],
            ),
            _typed_extension(
                "router",
                "filters.http.router.v3.Router",
                suppress_envoy_headers=True,
                # Per-cluster statistics by status code take 4 % of a request's instructions. The
                # listener still counts responses by class, and their durations.
                dynamic_stats=False,
            ),
        ],
    }
    kind = "filters.network.http_connection_manager.v3.HttpConnectionManager"
    return _typed_extension("http", kind, **config)


def _routes(settings: ClusterSettings, listener: LoadBalancerListener) -> Iterator[JsonObject]:
    """Yield a listener's routes in order of priority. Envoy uses the first route that matches.

    Routes that match the ``Stele-Region`` header come first, followed by the routes to the
    listener's own region. Each region has a route for each kind of request.
    """
    # Envoy tries each route in turn, so the listener's own region gets no named routes.
    others = [region for region in settings.region_names if region != listener.region]
    for region, named in [*((other, True) for other in others), (listener.region, False)]:
        region_header = [header_matcher(policy.REGION_HEADER, region)] if named else []
        for headers, retries in _retry_settings_by_request(settings):
            route = {
                "cluster": _route_target_name(settings, region),
                "timeout": _format_duration(policy.response_timeout_s(settings)),
            }
            match = {"prefix": "/", "headers": [*region_header, *headers]}
            yield {"match": match, "route": route | retries}


def _retry_settings_by_request(
    settings: ClusterSettings,
) -> Iterator[tuple[list[JsonObject], JsonObject]]:
    """Yield (header matchers, a route's retry settings) for each kind of request, in order."""
    on_507 = [policy.DISK_LOW_STATUS]
    on_503 = {"retriable_status_codes": [policy.UNAVAILABLE_ERROR["status"], *on_507]}

    def repeatable(hedge_delay_s: float) -> JsonObject:
        reasons = "connect-failure,reset,refused-stream,retriable-status-codes"
        delay = _format_duration(hedge_delay_s)
        return {
            "retry_policy": _retry_policy(reasons, **on_503, per_try_timeout=delay),
            "hedge_policy": {"hedge_on_per_try_timeout": True},
        }

    soon, late = map(
        repeatable, (policy.HEDGED_REQUEST_DELAY_S, policy.late_hedge_delay_s(settings))
    )
    yield request_matchers(policy.PROBE), late
    yield [regex_matcher(":method", "|".join(policy.READ_METHODS))], soon
    for write in policy.repeatable_writes(settings):
        yield request_matchers(write), late if write.may_wait_for_region else soon
    unapplied = "connect-failure,reset-before-request,retriable-status-codes"
    # A write that got 503 has stored no document, and erased none.
    rejected = _retry_policy(unapplied, **on_503)
    yield [header_matcher(":method", "DELETE")], {"retry_policy": rejected}
    for write in (policy.UNCONDITIONAL_PUT, policy.TAKE_OF_SECRET):
        yield request_matchers(write), {"retry_policy": rejected}
    yield [], {"retry_policy": _retry_policy(unapplied, retriable_status_codes=on_507)}


def _retry_policy(on: str, **more: object) -> JsonObject:
    return {
        "retry_on": on,
        "num_retries": policy.RETRIES_MAX,
        "retry_back_off": {
            "base_interval": _format_duration(0.01),
            "max_interval": _format_duration(0.1),
        },
        "retry_host_predicate": [
            _typed_extension(
                "envoy.retry_host_predicates.previous_hosts",
                "retry.host.previous_hosts.v3.PreviousHostsPredicate",
            )
        ],
        "host_selection_retry_max_attempts": _HOST_SELECTION_ATTEMPTS_MAX,
        **more,
    }


def _route_target_name(settings: ClusterSettings, region: str) -> str:
    return f"attempts-{region}" if len(settings.region_names) > 1 else policy.backend_name(region)


def _attempts_cluster(settings: ClusterSettings, region: str) -> JsonObject:
    """Return the Envoy cluster that sends a request's last attempt to the next region.

    That region's own cluster prefers the ready nodes of all regions to its unready ones. Envoy's
    ``previous_priorities`` would choose an unready node instead, which may lack deletes.
    """
    own, following, *_ = map(policy.backend_name, policy.failover_order(settings, region))
    return {
        "name": _route_target_name(settings, region),
        "connect_timeout": _format_duration(policy.CONNECT_TIMEOUT_S),
        "lb_policy": "CLUSTER_PROVIDED",
        "cluster_type": _typed_extension(
            "envoy.clusters.composite",
            "clusters.composite.v3.ClusterConfig",
            clusters=[{"name": name} for name in (*[own] * policy.RETRIES_MAX, following)],
        ),
        # The router reads these two from the route's cluster, and not from the node's.
        "typed_extension_protocol_options": _upstream_protocol_options(settings),
        "circuit_breakers": {"thresholds": [{"retry_budget": _retry_budget()}]},
    }


def _retry_budget() -> JsonObject:
    return {
        "budget_percent": {"value": policy.RETRY_BUDGET_PERCENT},
        "min_retry_concurrency": policy.RETRY_BUDGET_CONCURRENCY_MIN,
    }


def _node_validation(secure: LoadBalancerTlsFiles) -> JsonObject:
    return {
        "trusted_ca": {"filename": secure.ca_certificate},
        "match_typed_subject_alt_names": [
            {"san_type": "DNS", "matcher": {"exact": SHARED_NODE_DNS_NAME}},
        ],
    }


def _upstream_tls(secure: LoadBalancerTlsFiles, trust_file: str | None) -> JsonObject:
    """Return the transport socket for requests to nodes, which health checks use too."""
    kind = "UpstreamTlsContext"
    if trust_file is None:
        return _tls_transport_socket(kind, validation_context=_node_validation(secure))
    source = {"name": TRUST_RESOURCE_NAME, "sds_config": _file_source(trust_file)}
    return _tls_transport_socket(kind, validation_context_sds_secret_config=source)


def _upstream_cluster(settings: ClusterSettings, region: str) -> JsonObject:
    """Return the Envoy cluster for a region: its nodes, with all other nodes as a fallback."""
    per_node = policy.connections_per_node_max(settings)
    limits = ("max_connections", "max_requests", "max_pending_requests")
    thresholds: JsonObject = dict.fromkeys(limits, len(settings.node) * per_node)
    thresholds["retry_budget"] = _retry_budget()
    return {
        "name": policy.backend_name(region),
        "connect_timeout": _format_duration(policy.CONNECT_TIMEOUT_S),
        "lb_policy": "LEAST_REQUEST",
        "least_request_lb_config": {"choice_count": _LEAST_REQUEST_CHOICES},
        "common_lb_config": {
            # Never send requests to a node whose check fails. A node that serves but is not ready
            # passes it as degraded, and gets requests only if no node is ready.
            "healthy_panic_threshold": {"value": 0},
            # Apply a change of health at once. Envoy would otherwise collect changes for a second.
            "update_merge_window": _format_duration(0),
        },
        # A node is removed from the file only after it has left its region.
        "ignore_health_on_host_removal": True,
        "typed_extension_protocol_options": _upstream_protocol_options(settings),
        # Beyond its own limit a node closes connections, possibly with a create in flight. These
        # limits make requests wait in Envoy instead, or fail there.
        "circuit_breakers": {
            "thresholds": [thresholds],
            "per_host_thresholds": [{"max_connections": per_node}],
        },
        "health_checks": [
            {
                "interval": _format_duration(policy.HEALTH_CHECK_INTERVAL_S),
                "no_traffic_interval": _format_duration(policy.HEALTH_CHECK_INTERVAL_S),
                "no_traffic_healthy_interval": _format_duration(
                    policy.IDLE_BACKEND_HEALTH_CHECK_INTERVAL_S
                ),
                "timeout": _format_duration(policy.HEALTH_CHECK_TIMEOUT_S),
                "unhealthy_threshold": policy.HEALTH_CHECK_FAILURES_MAX,
                "healthy_threshold": 1,
                "http_health_check": {
                    "path": policy.SERVING_HEALTH_CHECK_PATH,
                    # Nodes of another cluster on the same ports reject it, so they get no traffic.
                    "request_headers_to_add": [
                        {"header": {"key": CLUSTER_ID_HEADER, "value": settings.cluster_id}}
                    ],
                },
            }
        ],
        "outlier_detection": _OUTLIER_DETECTION,
    }


def _upstream_protocol_options(settings: ClusterSettings) -> JsonObject:
    return {
        "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
            "@type": f"{_TYPE_URL_PREFIX}.extensions.upstreams.http.v3.HttpProtocolOptions",
            "common_http_protocol_options": {
                "idle_timeout": _format_duration(policy.upstream_idle_timeout_s(settings))
            },
            "explicit_http_config": {"http_protocol_options": {}},
            # No node sends this status, so responses never count against a node. Only
            # connections that break or time out do.
            "outlier_detection": {
                "error_matcher": {
                    "http_response_headers_match": {
                        "headers": [
                            header_matcher(
                                ":status", str(policy.NODE_CONNECTION_LOST_ERROR["status"])
                            )
                        ]
                    }
                }
            },
        }
    }


def _service_discovery_settings(
    settings: ClusterSettings, region: str, nodes_files: Mapping[str, str] | None
) -> JsonObject:
    nodes = {"load_assignment": _cluster_endpoints_config(settings, region)}
    if any(is_dns_name(node.host) for node in settings.node):
        # Only this type resolves DNS names, and it can't read the nodes from a file.
        return {"type": "STRICT_DNS", "dns_lookup_family": "V4_PREFERRED", **nodes}
    if nodes_files is None:
        return {"type": "STATIC", **nodes}
    return {"type": "EDS", "eds_cluster_config": {"eds_config": _file_source(nodes_files[region])}}


def _cluster_endpoints_config(settings: ClusterSettings, region: str) -> JsonObject:
    """Return the endpoints of a region's Envoy cluster, with one priority for each region."""
    return {
        "cluster_name": policy.backend_name(region),
        # Stay in this region as long as one of its nodes is available.
        "policy": {"overprovisioning_factor": 100 * len(settings.node)},
        "endpoints": [
            {
                "priority": priority,
                "lb_endpoints": list(map(_endpoint, settings.region_nodes(name))),
            }
            for priority, name in enumerate(policy.failover_order(settings, region))
        ],
    }


def _endpoint(node: NodeSettings) -> JsonObject:
    return {
        "endpoint": {
            "hostname": node.id,
            "address": _socket_address(node.host, node.http_port),
            "health_check_config": {"port_value": node.ops_port},
        },
        "load_balancing_weight": max(1, round(node.weight)),
    }


def _socket_address(host: str, port: int) -> JsonObject:
    # Envoy resolves no names in listeners, nor in clusters of type STATIC or EDS.
    ip = "127.0.0.1" if host == "localhost" else host
    return {"socket_address": {"address": ip, "port_value": port}}


def _typed_extension(name: str, kind: str, **config: object) -> JsonObject:
    """Return the configuration of an Envoy extension, whose protobuf type is ``kind``."""
    return {
        "name": name,
        "typed_config": {"@type": f"{_TYPE_URL_PREFIX}.extensions.{kind}", **config},
    }
