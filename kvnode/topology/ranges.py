"""The range of each numeric setting.

Rules
-----
1. The manual's promises hold within a setting's *working range*. A value outside it is often in the
   wrong unit. ``stele config set`` needs ``--force`` for it, and ``stele doctor`` warns of it.
2. The *limits* enclose the values with which nodes, Envoy and HAProxy all start. The cluster stores
   no new value beyond them.
3. ``stele config check`` rejects a file beyond the limits, and no new cluster gets one. A node
   still starts with such a file or stored value, because earlier releases accepted them. A load
   balancer's configuration then has the nearest limit (``with_http_limits``).
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from msgspec import inspect
from msgspec.structs import asdict, replace

from kvnode.topology.settings import COPIES_MAX, ClusterSettings

_KIB, _MIB, _GIB, _TIB = 2**10, 2**20, 2**30, 2**40
_HOUR, _DAY, _YEAR = 3600, 24 * 3600, 366 * 24 * 3600
#: Nodes and HAProxy count in milliseconds, and a timeout of 0 would mean none.
_SECONDS_MIN: Final = 0.001


class Range(NamedTuple):
    """The numbers from ``low`` to ``high``, both included."""

    low: float
    high: float
    #: Whether 0 is included too, which turns the feature off.
    or_zero: bool = False

    def includes(self, value: float) -> bool:
        return self.low <= value <= self.high or (self.or_zero and value == 0)

    def __str__(self) -> str:
        return f"{'0, or ' * self.or_zero}{self.low:.16g} to {self.high:.16g}"


class SettingRanges(NamedTuple):
    """A setting's working range (rule 1), and its limits (rule 2)."""

    working: Range
    limits: Range


#: HAProxy's timeouts end at 2**31 ms, and one of them is the sum of two settings.
_TIMEOUT_LIMITS: Final = Range(_SECONDS_MIN, 1_000_000)

#: For each setting, its working range, and then its limits if they are narrower than its type.
#: Every value works for a setting with neither.
_RANGES: Final[dict[str, list[Range]]] = {
    "replication.copies": [],
    "replication.read_quorum": 2 * [Range(1, COPIES_MAX)],
    "replication.write_quorum": 2 * [Range(1, COPIES_MAX)],
    "replication.partitions": [],
    "documents.content_bytes_max": [],
    "documents.object_ttl_s": [],
    "storage.ballast_bytes": [Range(16 * _MIB, 64 * _GIB, or_zero=True)],
    "storage.disk_low_bytes": [Range(16 * _MIB, _TIB, or_zero=True)],
    "hints.window_s": [Range(60, 30 * _DAY)],
    # A queue must have space for the largest document.
    "hints.target_bytes_max": [Range(_MIB, _TIB, or_zero=True)],
    "hints.total_bytes_max": [Range(_MIB, _TIB, or_zero=True)],
    "hints.rate_bytes_per_s": [Range(64 * _KIB, _TIB)],
    "antientropy.interval_s": [Range(1, _DAY)],
    "antientropy.scrub_interval_s": [Range(1, _YEAR)],
    "antientropy.rate_bytes_per_s": [Range(64 * _KIB, _TIB)],
    # A node that was down for longer is rebuilt, and a backup must run within this time. A node's
    # lease is about as long, and must outlast its renewal, or no node ever becomes ready.
    "lifecycle.tombstone_retention_s": [Range(_HOUR, 10 * _YEAR), Range(5, 100 * _YEAR)],
    "lifecycle.recovery_window_s": [Range(60, _YEAR, or_zero=True)],
    "lifecycle.erasure_deadline_s": [Range(30, 90 * _DAY)],
    "lifecycle.purge_bucket_s": [Range(1, _DAY)],
    "lifecycle.sweep_interval_s": [Range(0.1, _HOUR)],
    # Nodes tolerate a skew of 1 s in any case, and an erasure waits for at most 30 s.
    "lifecycle.clock_skew_max_s": [Range(1, 30)],
    "regions.outbox_bytes_max": [Range(_MIB, _TIB)],
    "regions.batch_bytes_max": [],
    "regions.ship_interval_s": [Range(0.01, 2)],
    "regions.compare_interval_s": [Range(10, 7 * _DAY)],
    "gossip.interval_s": [Range(0.1, 10), Range(0.01, _HOUR)],
    "http.request_timeout_ms": [Range(100, 60_000)],
    "http.header_timeout_s": [Range(1, 600), _TIMEOUT_LIMITS],
    "http.body_timeout_s": [Range(1, _HOUR), _TIMEOUT_LIMITS],
    "http.idle_timeout_s": [Range(1, 4 * _HOUR), _TIMEOUT_LIMITS],
    # Envoy keeps the sum for up to 1,000 nodes in 32 bits.
    "http.connections_max": [Range(16, 2**20), Range(1, 4_000_000)],
    "http.requests_max": [Range(16, 2**20)],
    "http.memory_bytes_max": [Range(32 * _MIB, _TIB)],
    "redis.port_offset": [],
    "trace.sample_ratio": [],
    "trace.per_s_max": [],
    "trace.slow_ms": [],
    "trace.otlp_queue_max": [Range(1, 2**20)],
    "log.documents_per_s": [],
    "edge.port": [],
    "edge.admin_port": [],
    # systemd kills a node 60 s after it has told the node to stop.
    "edge.drain_s": [Range(0, 30)],
}


def largest_safe_number(key: str) -> int:
    """Return the largest value that cannot overflow, for example when it becomes milliseconds."""
    return 100 * _YEAR if key.endswith("_s") and not key.endswith("per_s") else 10**15


def _limits_of_types() -> Iterator[tuple[str, Range]]:
    """Yield the key of each numeric setting, and the limits that follow from its type."""
    root: Any = inspect.type_info(ClusterSettings)
    for table in root.fields:
        for field in getattr(table.type, "fields", ()):
            key = f"{table.name}.{field.name}"
            for kind in getattr(field.type, "types", [field.type]):
                if isinstance(kind, inspect.IntType | inspect.FloatType):
                    low = _SECONDS_MIN if kind.ge is None else kind.ge
                    yield key, Range(low, kind.le or largest_safe_number(key))


RANGES_BY_KEY: Final = {
    key: SettingRanges(*[*_RANGES[key], limits, limits][:2]) for key, limits in _limits_of_types()
}


def describe_range_problem(key: str, value: object, *, only_limits: bool = False) -> str:
    """Return which range a value is outside of, or "". The type must be checked separately."""
    if key not in RANGES_BY_KEY or isinstance(value, bool) or not isinstance(value, int | float):
        return ""
    working, limits = RANGES_BY_KEY[key]
    setting = f"{key} = {str(value).removesuffix('.0'):.40}"
    if only_limits:
        return "" if limits.includes(value) else f"{setting} is invalid; it must be from {limits}"
    return "" if working.includes(value) else f"{setting} is outside its working range ({working})"


def with_http_limits(settings: ClusterSettings) -> ClusterSettings:
    """Return the settings with each value of ``[http]`` moved within its limits (rule 3)."""
    values = {
        name: min(max(value, ranges.limits.low), ranges.limits.high)
        for name, value in asdict(settings.http).items()
        if (ranges := RANGES_BY_KEY.get(f"http.{name}"))
    }
    return replace(settings, http=replace(settings.http, **values))
