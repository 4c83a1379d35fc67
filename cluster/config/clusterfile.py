"""Writes a cluster file that an operator can edit without looking anything up.

Every setting is in the file, with a comment on its purpose, its unit and its default. A test checks
that no setting lacks its comment.
"""

import json
import re
import textwrap
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

import msgspec

from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.words import duration, size

_WIDTH: Final = 96
#: Larger numbers of seconds and bytes are also written with their unit.
_EASY_MAX: Final = 120

_HEAD = """\
# A Stele cluster: every setting and every node. Nodes read this file when they start, so an edit
# takes effect with the next restart. `stele config check FILE` says whether it is sound.
# Units are in the names: _s seconds, _ms milliseconds, _bytes bytes.

# Made once. A node whose directory belongs to another cluster refuses to start.
cluster_id = {cluster_id}
"""

_SECURE: Final = """
# Links are encrypted, and clients and operators must show who they are.
secure = true
"""
_INSECURE: Final = """
# Whoever reaches the nodes may read and delete everything.
insecure = true
"""
_INITIAL_FORMAT: Final = """
# The format that this cluster was created with. Do not edit: `stele upgrade finalize` raises the
# format that is in use.
initial_format = {}
"""

#: Nodes of earlier releases reject these keys. While a key has its default it is written as a
#: comment, and so is a table with no other keys, which allows a rolling upgrade and a rollback.
_NEW_KEYS: Final = frozenset(
    {
        "documents.content_bytes_max",
        "documents.object_ttl_s",
        "http.cors_origins",
        "http.trusted_proxies",
        "lifecycle.erasure_deadline_s",
        "lifecycle.recovery_window_s",
        "redis.enabled",
        "redis.port_offset",
        "redis.read_consistency",
        "redis.write_consistency",
    }
)
#: Example values for the keys that are unset by default.
_EXAMPLES: Final = {"lifecycle.recovery_window_s": 86_400}
#: These tables count in a secure cluster only.
_OF_SECURE: Final = frozenset({"tls", "auth"})

WHY: Final = {
    "replication.copies": "Copies of each document in each region, each on its own node (N).",
    "replication.read_quorum": (
        'Copies that must answer a read (R): "one", "quorum", "all" or a count. Requests may ask '
        "for others. R + W above N gives read-your-writes on every node."
    ),
    "replication.write_quorum": (
        'Nodes that must have a write on disk (W): "one", "quorum", "all" or a count.'
    ),
    "replication.sloppy": "Whether hints on fallback nodes count toward W while an owner is down.",
    "replication.partitions": (
        "Pieces of the id space, a power of two. Fixed for the life of the cluster."
    ),
    "documents.content_bytes_max": (
        "Size limit of a document's content, from 2048 to 1000000. Lowering it leaves larger "
        "documents readable."
    ),
    "documents.object_ttl_s": (
        "TTL of a document that is stored with PUT /objects/KEY and no Stele-TTL header "
        "(0 = no expiry)."
    ),
    "storage.fsync": (
        '"always": a write is acknowledged after fsync. "interval": fsync each second, which a '
        'power cut may cost. "os": never; a killed process loses nothing, a power cut may.'
    ),
    "storage.ballast_bytes": "Kept allocated, so that deletes still work on a full disk.",
    "storage.disk_low_bytes": "With less free space than this, creates are refused (507).",
    "hints.window_s": "A hint older than this is dropped, and repair fills the gap.",
    "hints.target_bytes_max": "Hints that one node keeps for one other node.",
    "hints.total_bytes_max": "Hints that one node keeps for all others together.",
    "hints.rate_bytes_per_s": "Speed of delivering hints. Low enough to leave room for clients.",
    "antientropy.interval_s": "How often a node compares its documents with each other owner's.",
    "antientropy.rate_bytes_per_s": "Speed of comparing and repairing, below that of clients.",
    "lifecycle.tombstone_retention_s": (
        "How long a deletion is remembered. Longer than any outage a node may come back from, and "
        "not less than clocks may differ."
    ),
    "lifecycle.recovery_window_s": (
        "How long `stele recover` can restore a deleted document. Its content is erased after that "
        "(0 = at once). Lowering it also applies to earlier deletes. Default: as long as "
        "tombstone_retention_s."
    ),
    "lifecycle.erasure_deadline_s": (
        "Erased and expired content leaves all files of a running node within this time. A shorter "
        "deadline costs more compaction."
    ),
    "lifecycle.purge_bucket_s": (
        "What has ended leaves the disk in whole buckets of this length. Fixed for the life of the "
        "cluster."
    ),
    "lifecycle.sweep_interval_s": "How often what has ended is looked for and removed.",
    "lifecycle.clock_skew_max_s": (
        "How far the clocks of two nodes may differ. A node whose clock is further from most "
        "others' takes itself out of service."
    ),
    "regions.outbox_bytes_max": (
        "Writes that one node keeps for regions that have yet to get them. Beyond it the oldest "
        "are dropped, and their partitions compared instead."
    ),
    "regions.batch_bytes_max": "Size of one batch of writes on its way to another region.",
    "regions.ship_interval_s": (
        "How often new writes are sent, and the other regions told how far this node has come."
    ),
    "regions.compare_interval_s": (
        "How often a node compares its documents with each other owner's in another region."
    ),
    "gossip.interval_s": "Time between two rounds. Shorter notices a dead node sooner.",
    "http.request_timeout_ms": "A request that names no deadline gets this one, none gets more.",
    "http.header_timeout_s": "A client must have sent its headers by then (408).",
    "http.body_timeout_s": "A client must have sent its body by then (408).",
    "http.idle_timeout_s": "A connection without a request is closed after this.",
    "http.connections_max": (
        "Connections to one node. When there are as many, the one that has been idle for longest "
        "is closed for a new one; when all are in use, the new one is refused (503)."
    ),
    "http.requests_max": "Requests that one node serves at once; more are refused (429).",
    "http.memory_bytes_max": (
        "What all clients of one node together may hold of its memory: bulk requests, requests "
        "sent ahead, and answers that they do not read. Beyond it 503 is answered."
    ),
    "http.cors_origins": (
        'Web pages that may use the documents, as ["https://app.example.com"] or ["*"] for any. '
        "Pages of a node itself always may."
    ),
    "http.trusted_proxies": (
        "Addresses or networks of load balancers, whose X-Forwarded-For is believed, so that logs "
        "and bounds are about the client itself."
    ),
    "redis.enabled": "Whether each node serves a write-once subset of the Redis protocol.",
    "redis.port_offset": "A node listens for the Redis protocol on its HTTP port plus this number.",
    "redis.read_consistency": (
        '"quorum": a GET reflects every SET and DEL that has completed, on any node. "one": '
        "faster, but a replica that has missed a DEL returns the value until it is repaired."
    ),
    "redis.write_consistency": (
        '"each_quorum": SET waits for a majority of the replicas in every region. "quorum": only '
        "in its own region, so two regions may both accept a value for one key, and the later "
        "value is lost. SET NX, GETDEL and DEL always need every region."
    ),
    "trace.sample_ratio": (
        "Share of requests that leave a trace, of those whose traceparent does not say so itself. "
        "0: none, 1: all."
    ),
    "trace.per_s_max": "Traces that one node begins a second, whoever asks for them.",
    "trace.slow_ms": (
        "A request that takes longer, or fails with 5xx, leaves a span even if it was not traced, "
        "and its trace is remembered for longer."
    ),
    "trace.otlp_endpoint": (
        'Traces are sent to this OpenTelemetry collector, as "http://127.0.0.1:4318". Needs the '
        "extra: pip install 'stele[otel]'. Empty: they stay in the nodes' memory."
    ),
    "trace.otlp_queue_max": "Spans that wait to be sent there; more are dropped, and counted.",
    "log.documents_per_s": (
        "Lines a second in a node's log for documents that are created, for those that are "
        "deleted, and for keys that were given two bodies. The others are counted."
    ),
    "edge.host": "Where the edge listens: a loopback address, unless the cluster is secure.",
    "edge.port": (
        "One URL for clients. The ports after it prefer one region each, in the order of the nodes "
        "below. 0: no edge is started."
    ),
    "edge.admin_port": "Statistics of the edge itself, for operators.",
    "edge.drain_s": (
        "A node that stops says so on /readyz and serves on for this long, so that no load "
        "balancer sends it anything when it is gone."
    ),
    "tls.certificate": (
        "File with the certificate that clients of the documents see, and those that lead to its "
        "authority. It is read again when it changes. Empty: the node's own, by the cluster's "
        "authority."
    ),
    "tls.key": "File with the key of that certificate.",
    "auth.jwks": (
        "Where an identity provider publishes its keys: an https URL or a file. Empty: only tokens "
        "of the cluster are taken."
    ),
    "auth.issuer": "The issuer that the provider's tokens must name.",
    "auth.audience": "The audience that they must name.",
    "auth.scope_claim": (
        'The claim with the scopes, such as "create read", or several as ["scp", "roles"].'
    ),
    "auth.tenant_claim": "The claim with the tenant.",
    "auth.metrics_open": "Whether /metrics is answered without a token.",
}

_TABLE_BEGINS: Final = re.compile(r"^(?=\[)", re.MULTILINE)

_NODES = """\

# The nodes. Each region has all documents; weight is a node's share of its region's, relative to
# the others (default 1). The copies in a region go to different zones. host is the address at which
# the others reach the node: a loopback address, unless the cluster is secure. One with joins = true
# was added to a cluster that was there already: it takes no part before `stele layout commit` lets
# it in. Nodes keep on their disks who takes part since then, so weights and zones here count for a
# new cluster only.
"""


@lru_cache(maxsize=2)
def render_cluster_file(settings: ClusterSettings) -> str:
    """The text of a cluster file. Each host of a large cluster gets one with the same settings."""
    defaults = msgspec.to_builtins(ClusterSettings(cluster_id=settings.cluster_id, node=()))
    parts = [_HEAD.format(cluster_id=_toml(settings.cluster_id))]
    if settings.secure:
        parts.append(_SECURE)
    if settings.insecure:
        parts.append(_INSECURE)
    # Earlier releases reject the key.
    if settings.initial_format != defaults["initial_format"]:
        parts.append(_INITIAL_FORMAT.format(settings.initial_format))
    for table, values in msgspec.to_builtins(settings).items():
        if not isinstance(values, dict) or (table in _OF_SECURE and not settings.secure):
            continue
        unset = {
            key
            for key, value in values.items()
            if f"{table}.{key}" in _NEW_KEYS and value == defaults[table][key]
        }
        if unset == values.keys():
            parts.append(f"\n# [{table}]  # Uncomment this line too, to set a key below.\n")
        else:
            parts.append(f"\n[{table}]\n")
        for key, value in values.items():
            default, why = defaults[table][key], WHY[f"{table}.{key}"]
            if default is not None:
                why += f" Default {_toml(default)}{_in_words(key, default)}."
            parts += (f"# {line}\n" for line in textwrap.wrap(why, _WIDTH))
            # TOML has no null, so the comment shows an example.
            shown = _EXAMPLES[f"{table}.{key}"] if value is None else value
            parts.append(f"{'# ' if key in unset else ''}{key} = {_toml(shown)}\n")
    parts.append(_NODES)
    parts += (_node(node) for node in settings.node)
    return "".join(parts)


def with_nodes(text: str, before: Sequence[NodeSettings], now: Sequence[NodeSettings]) -> str:
    """The text of a cluster file whose nodes are others now. What else is written there stays.

    If the nodes don't stand in tables of their own, the result is not what is wanted. So the caller
    must read and check it.
    """
    tables = _TABLE_BEGINS.split(text)
    others = "".join(one for one in tables if not one.startswith("[[node]]"))
    own = (one for one in tables if one.startswith("[[node]]"))
    written = dict(zip(before, own, strict=False))
    return (
        others.rstrip("\n")
        + "\n"
        + "".join(f"\n{written[one].rstrip()}\n" if one in written else _node(one) for one in now)
    )


def _node(node: NodeSettings) -> str:
    values = msgspec.to_builtins(node)
    if not node.joins:
        del values["joins"]
    return "\n[[node]]\n" + "".join(f"{key} = {_toml(value)}\n" for key, value in values.items())


def _toml(value: object) -> str:
    """A value in TOML. The string escapes are those of JSON, and DEL must be escaped as well."""
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    if isinstance(value, bool | str | tuple):
        return json.dumps(value).replace("\x7f", "\\u007f")
    return repr(value)


def _in_words(key: str, value: object) -> str:
    """Such as `` (64 MiB)`` or `` (3 h)``; empty where the number alone is easy to read."""
    if not isinstance(value, int | float) or value < _EASY_MAX:
        return ""
    words = size(value) if "bytes" in key else duration(value) if key.endswith("_s") else ""
    return f" ({words})" if words else ""
