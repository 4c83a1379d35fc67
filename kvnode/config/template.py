"""Renders a cluster file that an operator can edit without the manual.

The file has every setting, with a comment on its purpose, unit and default. A test checks that no
setting lacks a comment.
"""

import json
import re
import textwrap
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

import msgspec

from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.formatting import format_duration, format_size

_LINE_WIDTH: Final = 96
#: From this value on, the comments also give seconds and bytes in a larger unit.
_SHOW_LARGER_UNIT_THRESHOLD: Final = 120

_FILE_HEADER = """\
# The settings and nodes of a Stele cluster. Nodes read this file when they start, so restart them
# after an edit. Validate it with `stele config check FILE`. `stele config set` changes a setting
# for the whole running cluster, and takes precedence over this file.
# A name ends in its unit: _s seconds, _ms milliseconds, _bytes bytes.

# Never change this id. A node whose data directory belongs to another cluster refuses to start.
cluster_id = {cluster_id}
"""

_SECURE_MODE_TOML: Final = """
# All connections use TLS, and clients and operators must authenticate.
secure = true
"""
_INSECURE_MODE_TOML: Final = """
# No authentication: anyone who can reach the nodes can read and delete every document.
insecure = true
"""
_INITIAL_CLUSTER_FORMAT_TOML: Final = """
# The format that this cluster was created with. Do not edit: `stele upgrade finalize` raises the
# format that is in use.
initial_format = {}
"""
_INITIAL_PLACEMENT_TOML: Final = """
# How partitions were assigned to the first nodes. Never change or remove this key, because nodes
# find their documents with it.
initial_placement = {}
"""

#: List each new key here for one release, because nodes of the previous release reject it. A listed
#: key that has its default value is commented out, as is a table in which all keys are. Those nodes
#: can then still read the file during a rolling upgrade or after a rollback.
_KEYS_UNKNOWN_TO_OLDER_RELEASES: Final = frozenset(
    {"lifecycle.backup_required", "replication.default_level"}
)
#: Example values for the keys that are unset by default.
_EXAMPLE_VALUE_BY_KEY: Final = {
    "antientropy.scrub_interval_s": 604_800,
    "lifecycle.recovery_window_s": 86_400,
}
#: These tables apply only to secure clusters.
_SECURE_CLUSTER_ONLY_TABLES: Final = frozenset({"tls", "auth"})

SETTING_DESCRIPTIONS: Final = {
    "replication.copies": (
        "Replication factor (N): replicas of each document in each region, each on its own node. "
        "A file has only the initial value. `stele config set` can raise it, but not lower it."
    ),
    "replication.default_level": (
        'The level of requests that name none. "safe" rejects a request rather than lose a write '
        'or return a deleted document. With "one", only read_quorum and write_quorum count.'
    ),
    "replication.read_quorum": (
        "The fewest replicas that must respond to a read (R): one, quorum, all (in quotation "
        "marks) or a number. A request can override it."
    ),
    "replication.write_quorum": (
        "The fewest nodes that must have a write on disk before it is acknowledged (W). Takes the "
        "same values as read_quorum."
    ),
    "replication.sloppy": (
        "Sloppy quorum: whether hints on fallback nodes count toward W while a replica is down."
    ),
    "replication.partitions": (
        "Number of partitions on the ring, a power of two. Cannot be changed later."
    ),
    "documents.content_bytes_max": (
        "Size limit of a document's content, from 2048 to 1000000. Lowering it leaves larger "
        "documents readable."
    ),
    "documents.object_ttl_s": (
        "TTL of a document that is stored with PUT /objects/KEY and no Stele-TTL header "
        "(0 = no expiry)."
    ),
    "documents.reuse_deleted_keys": (
        "Whether /objects and the Redis port can set a deleted or taken key again at once. "
        "Otherwise the key stays unusable until its tombstone is purged."
    ),
    "storage.fsync": (
        '"always": a write is acknowledged after fsync. "interval": fsync once a second; a '
        'power cut can lose that second. "os": no fsync; a power cut can lose writes, but a killed '
        "process cannot."
    ),
    "storage.ballast_bytes": (
        "Disk space that is reserved so that deletes still work on a full disk. Below 128 MiB, "
        "LevelDB's write buffers shrink to fit, which costs more compaction."
    ),
    "storage.disk_low_bytes": "A node with less free disk space than this rejects creates (507).",
    "storage.node_keys": (
        "The path of a file with the node's own keys, which then encrypt its data in place of the "
        "key from the cluster secret. It is relative to this file, and {node} stands for the "
        "node's id."
    ),
    "hints.window_s": (
        "Hinted handoff drops hints older than this; anti-entropy repair then fills the gap."
    ),
    "hints.target_bytes_max": "Size limit of the hints that a node holds for one other node.",
    "hints.total_bytes_max": "Size limit of all hints on a node.",
    "hints.rate_bytes_per_s": "Throttle for hint delivery, to leave capacity for clients.",
    "antientropy.interval_s": "Interval of anti-entropy repair between the replicas of a region.",
    "antientropy.rate_bytes_per_s": "Throttle for anti-entropy repair and rebalancing.",
    "antientropy.scrub_interval_s": (
        "Pause between two scrubs, in which a node verifies all its records at an eighth of "
        "rate_bytes_per_s. Corruption that a request or a repair finds is handled within "
        "interval_s. The key files are checked as often as the records. Default: a week, or "
        "interval_s if that is below 600."
    ),
    "lifecycle.tombstone_retention_s": (
        "How long the tombstone of a deleted document is kept. Choose more than the longest node "
        "outage that you expect, and at least clock_skew_max_s."
    ),
    "lifecycle.recovery_window_s": (
        "How long `stele recover` can restore a deleted document. Its content is erased after that "
        "(0 = at once). Lowering it also applies to earlier deletes. Default: as long as "
        "tombstone_retention_s."
    ),
    "lifecycle.erasure_deadline_s": (
        "A running node erases all copies and hashes of erased and expired content from its files "
        "within this time. Until rows are sealed, a shorter deadline costs more compaction."
    ),
    "lifecycle.purge_bucket_s": (
        "Expired documents and old tombstones are purged in time buckets of this length. Cannot be "
        "changed later."
    ),
    "lifecycle.sweep_interval_s": (
        "How often a node checks for expired documents and old tombstones to remove."
    ),
    "lifecycle.clock_skew_max_s": (
        "Maximum clock skew between nodes. A node takes itself out of service if its clock "
        "differs from most others by more than this."
    ),
    "lifecycle.close_when_behind_backup": (
        "Whether the cluster stops serving clients when its follower finds that it lacks erasures, "
        "deletes or revocations of its backup, as after a rollback of all disks."
    ),
    "lifecycle.backup_required": (
        "Whether `stele doctor` fails if a secure cluster has documents, but no backup from the "
        "last 26 hours."
    ),
    "regions.outbox_bytes_max": (
        "Size limit of a node's queue of writes for other regions. Beyond it, the oldest writes "
        "are dropped and their partitions are repaired instead."
    ),
    "regions.batch_bytes_max": "Size limit of one batch of writes sent to another region.",
    "regions.ship_interval_s": (
        "How often a node sends new writes and its watermark to the other regions."
    ),
    "regions.compare_interval_s": "Interval of anti-entropy repair between regions.",
    "gossip.interval_s": "Interval between gossip rounds. A shorter one detects failures sooner.",
    "http.request_timeout_ms": "Deadline of a request; a client can only shorten it.",
    "http.header_timeout_s": "Time limit for receiving a request's headers (408).",
    "http.body_timeout_s": "Time limit for receiving a request's body (408).",
    "http.idle_timeout_s": "An idle connection is closed after this time.",
    "http.connections_max": (
        "Connection limit per node. At the limit, a new connection replaces the one that has been "
        "idle longest, or is rejected (503) if none is idle."
    ),
    "http.requests_max": (
        "Limit on concurrent requests per node; further requests are rejected (429)."
    ),
    "http.memory_bytes_max": (
        "Limit on the memory that a node uses for requests, their documents and unread "
        "responses. Near it, large requests are rejected (503)."
    ),
    "http.allowed_hosts": (
        "Protects a cluster without authentication from DNS rebinding. The HTTP API accepts only "
        'these names in the Host header, such as ["stele.example.com"], and also IP addresses, '
        'names without a dot and the hosts in this file. ["*"] accepts any name.'
    ),
    "http.cors_origins": (
        'Origins allowed by CORS, such as ["https://app.example.com"] or ["*"] for any. '
        "A node's own pages are always allowed."
    ),
    "http.trusted_proxies": (
        "Addresses or networks of load balancers whose X-Forwarded-For header is trusted, so that "
        "logs and limits apply to the real client address."
    ),
    "redis.enabled": "Whether each node serves a write-once subset of the Redis protocol.",
    "redis.port_offset": "A node listens for the Redis protocol on its HTTP port plus this number.",
    "redis.read_consistency": (
        '"quorum": a GET reflects every SET and DEL that has completed, on any node. "one": '
        "faster, but a replica that has missed a DEL returns the value until it is repaired."
    ),
    "redis.write_consistency": (
        '"each_quorum": SET waits for a majority of the replicas in every region. "quorum": SET '
        "waits only for a majority in its own region, so two regions may both accept a value for "
        "one key, and the later value is lost. SET NX, GETDEL and DEL always need every region."
    ),
    "trace.sample_ratio": (
        "Fraction of requests to trace, from 0 to 1. A request's traceparent header overrides it."
    ),
    "trace.per_s_max": (
        "Limit on the traces that a node starts per second, including those that clients request."
    ),
    "trace.slow_ms": (
        "A request that takes longer than this, or fails with 5xx, always records a span, and its "
        "trace is kept longer."
    ),
    "trace.otlp_endpoint": (
        'URL of an OpenTelemetry collector for traces, such as "http://127.0.0.1:4318". Stele '
        "must be installed with the otel extra. If empty, traces stay in the nodes' memory."
    ),
    "trace.otlp_queue_max": (
        "Limit on the spans that wait for export; further spans are dropped and counted."
    ),
    "log.documents_per_s": (
        "Limit on log lines per second. Creates, deletes and key conflicts each have this limit. "
        "Further events are only counted."
    ),
    "log.access": (
        'Where to write the access log: an absolute path, or "-" for standard output. It is off if '
        "this is empty."
    ),
    "edge.host": "Address of the load balancer. Must be loopback unless the cluster is secure.",
    "edge.port": (
        "Port of the load balancer (0 = none). It also listens on one port per region (this port "
        "+ 1, + 2, and so on), which prefers that region's nodes. Regions are counted in the "
        "order of the cluster file."
    ),
    "edge.admin_port": "Port for the load balancer's own statistics.",
    "edge.drain_s": (
        "How long a stopping node keeps serving while it fails /readyz, so that load balancers can "
        "take it out of rotation."
    ),
    "tls.certificate": (
        "File with the certificate chain for the HTTP API, reloaded when it changes. If empty, the "
        "node uses its own certificate from the cluster's CA."
    ),
    "tls.key": "File with the private key for tls.certificate.",
    "auth.jwks": (
        "HTTPS URL or file with an identity provider's keys. If empty, only the cluster's own "
        "tokens are accepted."
    ),
    "auth.issuer": "Required iss claim of the provider's tokens.",
    "auth.audience": "Required aud claim of the provider's tokens.",
    "auth.scope_claim": (
        'Name of the claim that holds the scopes, or a list of names such as ["scp", "roles"].'
    ),
    "auth.tenant_claim": "Name of the claim that holds the tenant.",
    "auth.metrics_open": "Whether /metrics is served without a token.",
}

_TABLE_START_PATTERN: Final = re.compile(r"^(?=\[)", re.MULTILINE)

_NODES_COMMENT = """\

# The nodes. Each region stores all documents, and places their replicas in different zones.
# weight is a node's relative share of its region's data (default 1). host is the address at which
# other nodes reach it, and must be loopback unless the cluster is secure. joins = true marks a node
# that was added later; it holds no data until `stele layout commit`. Nodes store the current layout
# on disk, so the weights and zones here apply only when the cluster is created.
"""


def with_secure_mode(text: str) -> str:
    """Return a cluster file's text with ``secure = true`` in place of its previous mode."""
    text = re.sub(r"(?m)^(in)?secure *=.*\n", "", text.replace(_INSECURE_MODE_TOML, ""))
    return re.sub(r"(?m)^cluster_id *=.*\n", lambda line: line[0] + _SECURE_MODE_TOML, text)


@lru_cache(maxsize=2)
def render_cluster_file(settings: ClusterSettings) -> str:
    """Return the text of a cluster file.

    The result is cached, because every host's node file contains the same text.
    """
    defaults = msgspec.to_builtins(ClusterSettings(cluster_id=settings.cluster_id, node=()))
    parts = [_FILE_HEADER.format(cluster_id=_format_toml(settings.cluster_id))]
    if settings.secure:
        parts.append(_SECURE_MODE_TOML)
    if settings.insecure:
        parts.append(_INSECURE_MODE_TOML)
    # Only clusters that an early release created have the defaults, and their files omit the keys.
    if settings.initial_format != defaults["initial_format"]:
        parts.append(_INITIAL_CLUSTER_FORMAT_TOML.format(settings.initial_format))
    if settings.initial_placement != defaults["initial_placement"]:
        parts.append(_INITIAL_PLACEMENT_TOML.format(_format_toml(settings.initial_placement)))
    for table, values in msgspec.to_builtins(settings).items():
        if not isinstance(values, dict) or (
            table in _SECURE_CLUSTER_ONLY_TABLES and not settings.secure
        ):
            continue
        unset = {
            key
            for key, value in values.items()
            if value == defaults[table][key]
            and (value is None or f"{table}.{key}" in _KEYS_UNKNOWN_TO_OLDER_RELEASES)
        }
        if unset == values.keys():
            parts.append(f"\n# [{table}]  # Uncomment this line too, to set a key below.\n")
        else:
            parts.append(f"\n[{table}]\n")
        for key, value in values.items():
            default, description = defaults[table][key], SETTING_DESCRIPTIONS[f"{table}.{key}"]
            if default is not None:
                description += (
                    f" Default {_format_toml(default)}{_humanize_size_or_duration(key, default)}."
                )
            parts += (f"# {line}\n" for line in textwrap.wrap(description, _LINE_WIDTH))
            # TOML has no null, so the comment shows an example.
            example = _EXAMPLE_VALUE_BY_KEY[f"{table}.{key}"] if value is None else value
            parts.append(f"{'# ' if key in unset else ''}{key} = {_format_toml(example)}\n")
    parts.append(_NODES_COMMENT)
    parts += (_render_node(node) for node in settings.node)
    return "".join(parts)


def replace_node_tables(
    text: str, before: Sequence[NodeSettings], after: Sequence[NodeSettings]
) -> str:
    """Replace the ``[[node]]`` tables in a cluster file's text, and keep everything else.

    ``before`` is the current list of nodes, and ``after`` is the new list. The result is wrong if
    the file lists its nodes in another TOML syntax, so the caller must parse and check it.
    """
    tables = _TABLE_START_PATTERN.split(text)
    others = "".join(table for table in tables if not table.startswith("[[node]]"))
    node_tables = (table for table in tables if table.startswith("[[node]]"))
    written = dict(zip(before, node_tables, strict=False))
    return (
        others.rstrip("\n")
        + "\n"
        + "".join(
            f"\n{written[node].rstrip()}\n" if node in written else _render_node(node)
            for node in after
        )
    )


def _render_node(node: NodeSettings) -> str:
    values = msgspec.to_builtins(node)
    if not node.joins:
        del values["joins"]
    return "\n[[node]]\n" + "".join(
        f"{key} = {_format_toml(value)}\n" for key, value in values.items()
    )


def _format_toml(value: object) -> str:
    """Format a value as TOML.

    Strings are escaped as in JSON. The DEL character is escaped too, because TOML requires it.
    """
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    if isinstance(value, bool | str | tuple):
        return json.dumps(value).replace("\x7f", "\\u007f")
    return repr(value)


def _humanize_size_or_duration(key: str, value: object) -> str:
    """Return a size or duration in a larger unit, such as `` (64 MiB)`` or `` (3 h)``.

    The text is appended to a setting's comment. It is empty if the value is small.
    """
    if not isinstance(value, int | float) or value < _SHOW_LARGER_UNIT_THRESHOLD:
        return ""
    hint = (
        format_size(value)
        if "bytes" in key
        else format_duration(value)
        if key.endswith("_s")
        else ""
    )
    return f" ({hint})" if hint else ""
