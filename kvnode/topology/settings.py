"""The cluster's settings: one class for each table of the cluster file.

Each setting is documented in ``kvnode.config.template``, which writes those texts into every
new file. Names end in their units, and defaults favour safety over speed.
``kvnode.config.clusterfile`` reads and validates a file, and reports unknown keys and out-of-range
values by name.
"""

import ipaddress
from contextlib import suppress
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from kvnode.topology.formats import NEWEST_FORMAT, OLDEST_FORMAT
from kvnode.topology.ids import NodeId

#: The limit for all regions together. A single region may have all of these nodes.
NODES_MAX: Final = 1000
#: The name of the load balancer among the processes of a local cluster. No node may have it.
LOAD_BALANCER_NAME: Final = "edge"
REGIONS_MAX: Final = 8
PARTITIONS_MAX: Final = 4096
NODE_WEIGHT_MAX: Final = 1000
COPIES_MAX: Final = 9
#: A file has only the initial value of this setting. Each region's layout has the current one.
COPIES_KEY: Final = "replication.copies"
ACCESS_LOG_KEY: Final = "log.access"
SCRUB_INTERVAL_S: Final = 604_800
_REPAIR_INTERVAL_S: Final = 600.0

_PositiveSeconds = Annotated[float, Meta(gt=0)]
_ByteCount = Annotated[int, Meta(ge=0)]
_Port = Annotated[int, Meta(ge=1, le=65535)]
_PortOrZero = Annotated[int, Meta(ge=0, le=65535)]
_Name = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9-]{0,31}\Z")]
#: A number of replicas, or a named consistency level.
Quorum = Literal["one", "quorum", "all"] | Annotated[int, Meta(ge=1)]
#: Whether a region's partitions have many replica sets, or few (``kvnode.topology.claim``).
Placement = Literal["scattered", "grouped"]


#: An origin as browsers send it: in lower case, without a path or a default port.
_CorsOrigin = Annotated[
    str,
    Meta(
        pattern=r"^(\*|(?!http://.*:80\Z|https://.*:443\Z)[a-z][a-z0-9+.-]*://[a-z0-9.:\[\]_-]+)\Z"
    ),
]
_AllowedHost = Annotated[str, Meta(pattern=r"^(\*|[A-Za-z0-9_][A-Za-z0-9_.-]*)\Z")]


class _SettingsTable(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A table of the cluster file. Unknown keys are errors."""


class ReplicationSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[replication]``: the replication factor, default quorums and partition count."""

    copies: Annotated[int, Meta(ge=1, le=COPIES_MAX)] = 3
    #: Whether requests that name no level get the rules of ``docservice.consistency``.
    default_level: Literal["safe", "one"] = "safe"
    read_quorum: Quorum = "one"
    write_quorum: Quorum = "one"
    #: Whether hints on fallback nodes count towards the write quorum (a sloppy quorum).
    sloppy: bool = True
    partitions: Annotated[int, Meta(ge=1, le=PARTITIONS_MAX)] = 256


class DocumentSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[documents]``: the content size limit, the default TTL of objects, and key reuse."""

    #: The allowed range is from ``kvnode.model.record.DEFAULT_CONTENT_BYTES_MAX`` to
    #: ``kvnode.model.record.CONTENT_BYTES_MAX``.
    content_bytes_max: Annotated[int, Meta(ge=2048, le=1_000_000)] = 2048
    #: The default TTL of a document that is stored with ``PUT /objects/KEY``; 0 means no expiry.
    object_ttl_s: Annotated[int, Meta(ge=0, le=100 * 366 * 24 * 3600)] = 0
    #: Whether ``/objects`` and the Redis port may set a key again before its tombstone is purged.
    reuse_deleted_keys: bool = False


class StorageSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[storage]``: the fsync policy, the free space thresholds and the node's own keys."""

    fsync: Literal["always", "interval", "os"] = "always"
    #: The ballast is reserved disk space. It must cover two write buffers of 64 MiB: LevelDB
    #: flushes one when it reopens after a full disk, and the deletes that follow need another.
    ballast_bytes: _ByteCount = 160 * 1024 * 1024
    #: A node with less free disk space than this rejects new documents.
    disk_low_bytes: _ByteCount = 256 * 1024 * 1024
    #: The path of the list of node keys (``kvnode.config.key_list``), and never a key.
    node_keys: str = ""


class HintSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[hints]``: the limits of hinted handoff."""

    #: Hints that are older than this are dropped.
    window_s: _PositiveSeconds = 10_800.0
    #: The size limit of the hints that a node holds for one other node.
    target_bytes_max: _ByteCount = 256 * 1024 * 1024
    total_bytes_max: _ByteCount = 1024 * 1024 * 1024
    rate_bytes_per_s: Annotated[int, Meta(ge=1024)] = 8 * 1024 * 1024


class LifecycleSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[lifecycle]``: tombstone retention, erasure, purging and the allowed clock skew."""

    tombstone_retention_s: _PositiveSeconds = 2_592_000.0
    #: How long a deleted document can be recovered. None means for as long as its tombstone is
    #: kept.
    recovery_window_s: Annotated[float, Meta(ge=0)] | None = None
    erasure_deadline_s: _PositiveSeconds = 86_400.0
    #: Expired documents and old tombstones are purged in time buckets of this length.
    purge_bucket_s: Annotated[float, Meta(ge=0.001)] = 3_600.0
    sweep_interval_s: _PositiveSeconds = 60.0
    clock_skew_max_s: Annotated[float, Meta(ge=0)] = 5.0
    close_when_behind_backup: bool = True
    backup_required: bool = True

    @property
    def clock_skew_warning_s(self) -> float:
        """The clock skew above which operators are warned, which is half of the limit."""
        return self.clock_skew_max_s / 2


class AntiEntropySettings(_SettingsTable, frozen=True, kw_only=True):
    """``[antientropy]``: the interval and rate of repair within a region, and of the scrub."""

    interval_s: _PositiveSeconds = _REPAIR_INTERVAL_S
    rate_bytes_per_s: Annotated[int, Meta(ge=1024)] = 8 * 1024 * 1024
    scrub_interval_s: _PositiveSeconds | None = None

    @property
    def effective_scrub_interval_s(self) -> float:
        """The pause between two scrubs. A shortened ``interval_s`` applies unless this is set."""
        if self.scrub_interval_s is not None:
            return self.scrub_interval_s
        return self.interval_s if self.interval_s < _REPAIR_INTERVAL_S else SCRUB_INTERVAL_S


class RegionSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[regions]``: replication and repair between regions."""

    outbox_bytes_max: _ByteCount = 1024 * 1024 * 1024
    #: The maximum is below the RPC frame size limit.
    batch_bytes_max: Annotated[int, Meta(ge=4096, le=512 * 1024)] = 192 * 1024
    #: How often a node sends new writes to the other regions.
    ship_interval_s: _PositiveSeconds = 0.2
    #: The interval of anti-entropy repair between regions.
    compare_interval_s: _PositiveSeconds = 3_600.0


class GossipSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[gossip]``: the interval of failure detection."""

    interval_s: _PositiveSeconds = 1.0


class HttpSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[http]``: the timeouts and limits for clients, host names, CORS, and trusted proxies."""

    request_timeout_ms: Annotated[int, Meta(ge=1, le=60_000)] = 5_000
    header_timeout_s: _PositiveSeconds = 5.0
    body_timeout_s: _PositiveSeconds = 10.0
    idle_timeout_s: _PositiveSeconds = 75.0
    connections_max: Annotated[int, Meta(ge=1)] = 1024
    requests_max: Annotated[int, Meta(ge=1)] = 4096
    memory_bytes_max: Annotated[int, Meta(ge=32 * 1024 * 1024)] = 256 * 1024 * 1024
    #: The names that are accepted besides those in ``kvnode.security.hosts``.
    allowed_hosts: tuple[_AllowedHost, ...] = ()
    cors_origins: tuple[_CorsOrigin, ...] = ()
    trusted_proxies: tuple[str, ...] = ()


class RedisSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[redis]``: the optional listener for the Redis protocol."""

    enabled: bool = False
    port_offset: Annotated[int, Meta(ge=-65534, le=65534)] = 3000
    read_consistency: Literal["one", "quorum"] = "quorum"
    write_consistency: Literal["quorum", "each_quorum"] = "each_quorum"

    def port(self, http_port: int) -> int | None:
        """Return the Redis port of the process with this HTTP port, or None if it has none."""
        return http_port + self.port_offset if self.enabled else None


class TraceSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[trace]``: trace sampling and export."""

    sample_ratio: Annotated[float, Meta(ge=0, le=1)] = 0.001
    #: The limit on the traces that a node starts per second.
    per_s_max: Annotated[int, Meta(ge=0)] = 50
    slow_ms: Annotated[int, Meta(ge=1)] = 250
    otlp_endpoint: Annotated[str, Meta(pattern=r"^(https?://\S+)?\Z")] = ""
    otlp_queue_max: Annotated[int, Meta(ge=1)] = 4096


class LogSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[log]``: the rate at which document events are logged, and the access log."""

    documents_per_s: Annotated[int, Meta(ge=0)] = 10
    #: An absolute path, or "-" for standard output. The access log is off if this is empty.
    access: str = ""


class TlsSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[tls]``: an optional separate certificate for the HTTP API."""

    certificate: str = ""
    key: str = ""


class AuthSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[auth]``: the external identity provider, and access to metrics."""

    jwks: str = ""
    issuer: str = ""
    audience: str = ""
    scope_claim: str | tuple[str, ...] = "scope"
    tenant_claim: str = "tenant"
    #: Whether ``/metrics`` is served without a token.
    metrics_open: bool = False


class EdgeSettings(_SettingsTable, frozen=True, kw_only=True):
    """``[edge]``: the load balancer's address, and how long a node drains before it stops."""

    host: str = "127.0.0.1"
    port: _PortOrZero = 0
    admin_port: _PortOrZero = 0
    drain_s: Annotated[float, Meta(ge=0)] = 2.0


class NodeSettings(_SettingsTable, frozen=True, kw_only=True, dict=True):
    """``[[node]]``: one node's name, location and ports."""

    id: _Name
    region: _Name
    zone: _Name
    #: The node's share of the partitions, relative to the other nodes of its region.
    weight: Annotated[float, Meta(gt=0, le=NODE_WEIGHT_MAX)] = 1.0
    host: str = "127.0.0.1"
    http_port: _Port
    rpc_port: _Port
    ops_port: _Port
    #: Whether the node was added to an existing cluster. It then owns nothing until a layout change
    #: admits it. A region whose nodes all have this key was itself added.
    joins: bool = False

    @property
    def cluster_id(self) -> str:
        """The id of the cluster whose file lists this node; empty if unknown.

        ``ClusterSettings`` sets this value; it is not a key of ``[[node]]``. Admin requests include
        the id, so that they are rejected if a node of another cluster is using the port.
        """
        known: str = self.__dict__.get("cluster_id", "")
        return known

    @property
    def node_id(self) -> NodeId:
        return NodeId(self.id)

    @property
    def ports(self) -> tuple[int, int, int]:
        return self.http_port, self.rpc_port, self.ops_port


class CurrentRegions(msgspec.Struct, frozen=True):
    """What the document service needs to know about the cluster's regions."""

    names: tuple[str, ...]
    #: The regions that have retired, which a document may still name as its home.
    retired_names: tuple[str, ...]
    #: The number of replicas in all regions that may have a write which the others lack.
    replica_count: int


class ClusterSettings(_SettingsTable, frozen=True, kw_only=True):
    """The whole cluster file."""

    #: 32 hexadecimal digits, generated once. Nodes and directories of another cluster are rejected.
    cluster_id: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
    #: Whether links use TLS, and clients and operators must authenticate. Each node then needs
    #: credentials (``kvnode.config.nodefile``).
    secure: bool = False
    #: Whether nodes without ``secure`` may listen on addresses other than loopback.
    insecure: bool = False
    #: The cluster format that a node with a new database uses until its peers report a later one,
    #: but at least OLDEST_SERVED_FORMAT. With the newest format instead, a node that starts with an
    #: empty disk would finalize an upgrade by accident. The earliest cluster files lack this key.
    initial_format: Annotated[int, Meta(ge=OLDEST_FORMAT, le=NEWEST_FORMAT)] = OLDEST_FORMAT
    #: How the regions' first layouts are computed. Cluster files of earlier releases lack this key,
    #: so the default must never change. Each database records the value, too.
    initial_placement: Placement = "scattered"
    replication: ReplicationSettings = ReplicationSettings()
    documents: DocumentSettings = DocumentSettings()
    storage: StorageSettings = StorageSettings()
    hints: HintSettings = HintSettings()
    antientropy: AntiEntropySettings = AntiEntropySettings()
    lifecycle: LifecycleSettings = LifecycleSettings()
    regions: RegionSettings = RegionSettings()
    gossip: GossipSettings = GossipSettings()
    http: HttpSettings = HttpSettings()
    redis: RedisSettings = RedisSettings()
    trace: TraceSettings = TraceSettings()
    log: LogSettings = LogSettings()
    edge: EdgeSettings = EdgeSettings()
    tls: TlsSettings = TlsSettings()
    auth: AuthSettings = AuthSettings()
    node: tuple[NodeSettings, ...]

    def __post_init__(self) -> None:
        for node in self.node:
            node.__dict__["cluster_id"] = self.cluster_id

    @property
    def values_by_section(self) -> dict[str, dict[str, Any]]:
        """All cluster-wide settings as plain JSON values, by table and key."""
        found = ((name, getattr(self, name)) for name in self.__struct_fields__)
        return {
            name: msgspec.json.decode(msgspec.json.encode(table))
            for name, table in found
            if isinstance(table, _SettingsTable)
        }

    @property
    def region_names(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(node.region for node in self.node))

    @property
    def founding_region_names(self) -> tuple[str, ...]:
        """The regions whose first layouts follow from this file."""
        founders = {node.region for node in self.node if not node.joins}
        return tuple(region for region in self.region_names if region in founders)

    @property
    def current_regions(self) -> CurrentRegions:
        names = self.region_names
        return CurrentRegions(names, (), self.replication.copies * len(names))

    def with_regions(self, regions: CurrentRegions) -> ClusterSettings:
        """Return these settings with the regions of a running cluster."""
        fields: dict[str, Any] = msgspec.structs.asdict(self) | {"reported_regions": regions}
        return _SettingsWithRegions(**fields)

    def with_copies(self, copies: int) -> ClusterSettings:
        """Return these settings with a layout's replication factor."""
        replication = msgspec.structs.replace(self.replication, copies=copies)
        return msgspec.structs.replace(self, replication=replication)

    def region_nodes(self, region: str) -> tuple[NodeSettings, ...]:
        return tuple(node for node in self.node if node.region == region)


class _SettingsWithRegions(ClusterSettings, frozen=True, kw_only=True):
    """The settings of a cluster whose regions differ from the file's. No file has its field."""

    reported_regions: CurrentRegions

    @property
    def current_regions(self) -> CurrentRegions:
        return self.reported_regions


def resolve_quorum(quorum: Quorum, copies: int) -> int:
    """Return the number of replicas that a quorum requires. It may exceed ``copies``."""
    if isinstance(quorum, int):
        return quorum
    return {"one": 1, "quorum": copies // 2 + 1, "all": copies}[quorum]


def host_and_port(host: str, port: int) -> str:
    """Format an address for a URL, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_ip_address(host: str) -> bool:
    with suppress(ValueError):
        return bool(ipaddress.ip_address(host))
    return False


def is_ip_network(text: str) -> bool:
    with suppress(ValueError):
        return bool(ipaddress.ip_network(text, strict=False))
    return False


def is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"
