"""The metrics that nodes and document services export.

One table has the name, the labels and the meaning of each.

Rules
-----
1. The values of a label come from a small fixed set. They are never ids or free text.
2. Code that serves requests only counts in plain integers, which are read when Prometheus asks. So
   counting adds less than a microsecond to a request.
3. Prometheus keeps every series that a label makes. Up to PEERS_MAX peers, each has its own. In a
   larger cluster a gauge has series for the peers that matter most, and one for all others: OTHERS.
   Which peers those are changes, and a counter must not fall, so a counter then has one series for
   all peers: ALL.
"""

import re
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from heapq import nlargest
from importlib.metadata import version
from itertools import accumulate
from math import inf
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from prometheus_client import CollectorRegistry, core
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from kvnode.admin.events import EventRing
from kvnode.admin.health import check
from kvnode.admin.otlp import OtlpExporter
from kvnode.capacity.capacity import Capacity
from kvnode.native import WITHOUT_CORE
from kvnode.ports import Clock
from kvnode.replica.quarantine import State
from kvnode.rpc.connection import ResponseStats
from kvnode.rpc.operations import Op
from kvnode.security.certificates import Certificates
from kvnode.topology.ids import NodeId
from kvnode.tracing import Tracer
from kvnode.views.rates import Traffic

if TYPE_CHECKING:
    from kvnode.node import Node

#: Upper bounds of the histogram's buckets, in seconds.
BOUNDS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
REQUEST_BOUNDS_S: Final = (*BOUNDS_S, 10.0)
_HTTP_NAME: Final = "http_server_request_duration_seconds"
_OK: Final = "ok"
_PENDING_MAX: Final = 256
_EACH: Final = "each_quorum"
#: How the routes of the document API begin.
_DOCUMENTS: Final = ("/documents", "/objects")
#: How the status codes of errors begin: refused for lack of capacity, or failed.
_ERRORS: Final = ("429", "5")
PEERS_MAX: Final = 30
#: No node can be called like these.
OTHERS: Final = "(others)"
ALL: Final = "(all)"

#: The value of a metric without labels. For one with a label it is the values by that label, and
#: for one with several labels the values by a tuple of these. None: there is none now. That of a
#: summary is a count and a sum, and that of a histogram its buckets and a sum.
Value = float | Mapping[Any, Any] | None

#: Kind, name, labels and meaning of each metric. Where it is one attribute of a node, that follows
#: the name. Counters get the ending ``_total``; ``stele_orphans_total`` was one, and alerts use it.
_TABLE: Final = """
counter stele_events: Lines of the log since the start.
counter stele_event_readers_dropped: Readers of /admin/events that did not keep up.
gauge stele_certificate_expires_timestamp_seconds{certificate}: When each certificate of this
    process ends.
counter stele_trace_spans: Spans of traces.
gauge stele_trace_spans_held: Spans in memory.
counter stele_trace_spans_exported: Spans a collector has taken.
gauge stele_trace_spans_waiting: Spans to be exported.
counter stele_trace_spans_dropped{reason}: Spans that were not exported.
gauge stele_http_connections: Connections of clients.
gauge stele_http_connections_max: Most connections of clients.
gauge stele_held_bytes: Memory held for clients' requests and answers.
gauge stele_held_bytes_max: Most memory to be held for clients.
gauge stele_memory_left_bytes: Memory left on the machine, or within the process's limit.
counter stele_connections_made_room: Idle connections closed to make room for new ones.
counter stele_refused{missing}: Connections and requests that were refused, by what was missing.
gauge stele_build_info{version,compiled}: Always 1.
counter stele_stale_reads = coordinator.counts.stale_reads: Reads that found a stale replica.
counter stele_read_repairs = coordinator.counts.read_repairs: Replicas updated by a read.
gauge stele_event_loop_lag_seconds = background.budget.lag_s: How late the event loop runs its
    tasks.
counter stele_hedged_reads = coordinator.counts.hedged_reads: Reads that asked one more replica
    because others were slow.
counter stele_idempotent_replays = coordinator.counts.replays: Keyed creates answered with the first
    one's document.
counter stele_idempotency_conflicts: Keyed creates whose key had another body.
counter stele_rpc_protocol_errors = transport.protocol_errors: Connections ended by a broken
    protocol.
gauge stele_documents{status}: Documents on this node's disk.
gauge stele_tombstones = replica.records.deleted_count: Deletions that are remembered.
counter stele_corrupt_records = replica.corrupt_count: Damaged records that requests found.
counter stele_scrub_corrupt = background.scrub.corrupt_count: Damaged records that the scrub found.
counter stele_scrub_healed = background.scrub.healed_count: Damaged records that the scrub replaced
    from a peer.
gauge stele_hints_pending{peer}: Hints held for a peer.
gauge stele_hints_pending_bytes{peer}: Size of the hints held for a peer.
counter stele_hints_created = replica.hints.created: Writes that a replica missed.
counter stele_hints_delivered = replica.hints.delivered: Hints acknowledged.
counter stele_hints_superseded = replica.hints.superseded: Hints replaced by a later one.
counter stele_hints_dropped{reason} = replica.hints.dropped: Hints given up.
gauge stele_hints_comparisons_owed: Pairs of a peer and a partition to be compared because hints
    were given up.
counter stele_antientropy_keys_repaired{way}: Copies that comparisons brought up to date.
counter stele_antientropy_bytes = background.antientropy.totals.size_bytes: Bytes sent and received
    by comparisons that this node began.
counter stele_antientropy_partitions_compared = background.antientropy.totals.compared: Partitions
    compared with a peer to the end.
gauge stele_antientropy_last_complete_timestamp_seconds{peer}: Beginning of the last round with a
    peer that left no difference; 0: none yet.
gauge stele_fenced_partitions: Own partitions that are rebuilt before they are served.
counter stele_expired = background.sweep.expired_count: Expired documents removed.
counter stele_purged = background.sweep.purged_count: Deleted documents removed.
counter stele_purge_verified = background.verify.verified_count: Removed documents that no owner has
    any more.
counter stele_purge_contradicted = background.verify.contradicted_count: Removed documents that an
    owner still serves.
counter stele_partitions_compacted = background.reclaim.compacted_count: Partitions compacted to
    free the space of removed records.
gauge stele_erasure_pending_seconds = background.erasure.pending_s: Age of the oldest dropped
    content that may still be in a file.
gauge stele_erasure_overdue_seconds = background.erasure_overdue_s: By how much the oldest content
    that may still be in a file has missed the erasure deadline.
counter stele_erasure_rewritten_bytes = background.erasure.rewritten_bytes: Bytes rewritten to
    remove dropped content from files.
gauge stele_purge_vetoed_seconds{reason}: How long the purge of a partition has been held up, the
    longest of each reason.
gauge stele_quarantined_copies: Stale copies whose document's owners are being asked.
gauge stele_orphans_total: Stale copies that no owner knows.
gauge stele_region_gone{region}: 1: an operator has said that a region is gone.
counter stele_reads_elsewhere = other_regions.asked_count: Reads that asked other regions because
    this one lacked a document or a change to it.
counter stele_reads_found_elsewhere = other_regions.found_count: Reads that asked other regions and
    found the document there.
gauge stele_region_lag_seconds{region}: Age of the watermark of a region: all that it wrote before
    is here.
gauge stele_region_watermark_timestamp_seconds{region}: Watermark of a region, as unix time; 0: not
    known since the start.
gauge stele_outbox_entries{region}: Writes that a region has not received yet.
gauge stele_outbox_bytes{region}: Size of the writes that a region has not received yet.
gauge stele_outbox_fullness_ratio{region}: Share of the outbox taken by writes for a region; beyond
    1 the oldest are dropped.
gauge stele_region_connected_nodes{region}: Nodes of a region that this one is connected to; 0: it
    is cut off.
gauge stele_region_comparisons_owed{region}: Partitions to be compared with a region because writes
    for it were lost.
counter stele_region_shipped{region}: Writes that a region has acknowledged.
counter stele_outbox_dropped = replica.outbox.dropped_count: Writes dropped over the outbox's bound.
gauge stele_members{state,region}: Members by state.
gauge stele_under_replicated_partitions: Partitions of the region of which some owner is not up.
gauge stele_partitions_without_quorum: Partitions of the region of which no majority of the owners
    is up.
gauge stele_trouble{check,weight}: 1: a check behind /readyz?verbose has found something.
gauge stele_background_pace = background.budget.pace: Share of its budget that background work has:
    1 while clients do not wait.
gauge stele_last_backup_timestamp_seconds = access.backed_up_s: All that was acknowledged before is
    in a whole backup; 0: none is known.
gauge stele_disk_free_bytes = disk.free_bytes: Free space.
gauge stele_disk_commit_seconds = replica.commit_s: How long the disk takes lately to have a write
    for good; 0: nothing was written.
gauge stele_clock_skew_seconds{peer}: How far a peer's clock is ahead of this node's; behind, if
    negative.
gauge stele_layout_epoch{region}: Epoch of the newest layout that this node knows.
gauge stele_layout_moves_left{region}: Replicas that a change of owners has yet to move; 0: none is
    under way.
gauge stele_layout_phase{region}: Phase of a change of owners: 1 fill, 2 level, 3 switch, 4 retire;
    0: no change.
gauge stele_layout_partitions_left: Partitions that this node has yet to finish in the present
    phase.
gauge stele_layout_still_seconds = layout_changes.still_s: How long a change of owners has not
    progressed because of this node or one that is down.
counter stele_document_requests{path}: Requests for documents, by whether the native core or Python
    read or built the documents.
counter stele_unauthorized_requests{reason}: Requests without a valid token, or without the scope
    that they need.
counter stele_tenant_requests{tenant}: Requests, and operations of bulk requests.
counter stele_tenant_bytes{tenant}: Bytes of bodies, in both directions.
counter stele_tenant_throttled{tenant}: Requests beyond the tenant's quota.
counter stele_redis_commands{command,outcome}: Commands of the Redis protocol, by their error code
    or ok.
histogram stele_redis_command_duration_seconds{command}: Time from the start of a Redis command to
    its reply.
gauge stele_redis_connections: Client connections to the Redis port.
summary stele_replica_rpc_duration_seconds{op,peer}: Time until a peer answered; requests without an
    answer are not counted.
counter stele_coordinator_requests{op,consistency,outcome}: Calls to the coordinator.
histogram stele_coordinator_duration_seconds{op}: Duration of calls to the coordinator.
"""
_ROW: Final = re.compile(r"(\w+) (\w+)(?:{([\w,]+)})?(?: = ([\w.]+))?: (.+)")
_ROWS: Final = _ROW.findall(_TABLE.replace("\n    ", " "))
_METRICS: Final = {
    name: (kind, labels.split(",") if labels else [], text) for kind, name, labels, _, text in _ROWS
}
_OF_NODE: Final = {name: attrgetter(path) for _, name, _, path, _ in _ROWS if path}
_KINDS: Final[Mapping[str, Any]] = {
    "counter": core.CounterMetricFamily,
    "gauge": core.GaugeMetricFamily,
    "summary": core.SummaryMetricFamily,
    "histogram": core.HistogramMetricFamily,
}


class Figures(Collector):
    """Exports what a function says when Prometheus asks."""

    def __init__(self, read: Callable[[], Mapping[str, Value]]) -> None:
        self._read = read

    def collect(self) -> Iterable[Metric]:
        for name, value in self._read().items():
            if value is None:
                continue
            kind, labels, text = _METRICS[name]
            family = _KINDS[kind](name, text, labels=labels)
            for key, one in (value if isinstance(value, Mapping) else {(): value}).items():
                named = (key,) if len(labels) == 1 else key
                family.add_metric(named, *(one if isinstance(one, tuple) else (one,)))
            yield family


def process_figures(
    events: EventRing,
    capacity: Capacity,
    tracer: Tracer,
    exporter: OtlpExporter | None,
    certificates: Certificates | None,
) -> Mapping[str, Value]:
    """What nodes and document services have in common."""
    seen = capacity.view()
    lost: Value = None
    if exporter is not None:
        lost = {"queue": exporter.overflow_count, "collector": exporter.lost_count}
    return {
        "stele_events": events.newest,
        "stele_event_readers_dropped": events.dropped_readers,
        "stele_http_connections": seen.connections,
        "stele_http_connections_max": seen.connections_max,
        "stele_held_bytes": seen.held_bytes,
        "stele_held_bytes_max": seen.held_bytes_max,
        "stele_memory_left_bytes": seen.memory_left_bytes,
        "stele_connections_made_room": seen.made_room,
        "stele_refused": seen.refused,
        "stele_certificate_expires_timestamp_seconds": (
            certificates.expiry_times_s if certificates else None
        ),
        "stele_trace_spans": tracer.span_count,
        "stele_trace_spans_held": len(tracer.store),
        "stele_trace_spans_exported": exporter.sent_count if exporter else None,
        "stele_trace_spans_waiting": len(exporter.queue) if exporter else None,
        "stele_trace_spans_dropped": lost,
    }


def node_figures(node: "Node") -> Mapping[str, Value]:
    """Everything that only a node counts, except for calls to its coordinator."""
    return {
        "stele_build_info": {(version("stele"), str(not WITHOUT_CORE).lower()): 1},
        **{name: read(node) for name, read in _OF_NODE.items()},
        **_records(node),
        **_regions(node),
        **_members(node),
        "stele_replica_rpc_duration_seconds": answered(node.transport.answered),
    }


def _records(node: "Node") -> Mapping[str, Value]:
    records, book, repair = node.replica.records, node.replica.hints, node.background.antientropy
    count, size_bytes = dict.fromkeys(node.peers, 0), dict.fromkeys(node.peers, 0)
    for peer, held in book.targets():
        if peer in count:
            count[peer], size_bytes[peer] = held.count, held.size_bytes
    complete_s = {peer: round_.complete_ms / 1000 for peer, round_ in repair.rounds.items()}
    quarantine, vetoed_s = node.replica.quarantine, dict[str, float]()
    for veto in node.background.purge.vetoes.values():
        for_s = (node.clock.wall_ms() - veto.since_ms) / 1000
        vetoed_s[veto.reason] = max(for_s, vetoed_s.get(veto.reason, 0.0))
    key_conflicts = node.coordinator.counts.key_conflicts + node.replica.conflicts.count
    deleted = records.deleted_count
    return {
        "stele_documents": {"active": records.count - deleted, "deleted": deleted},
        "stele_idempotency_conflicts": key_conflicts,
        "stele_hints_pending": few(count, sum),
        "stele_hints_pending_bytes": few(size_bytes, sum),
        "stele_hints_comparisons_owed": len(book.pending_repairs()),
        "stele_antientropy_keys_repaired": {
            "pushed": repair.totals.pushed,
            "pulled": repair.totals.pulled,
        },
        # The older the round, the more it matters.
        "stele_antientropy_last_complete_timestamp_seconds": few(
            complete_s, min, lambda at_s: 1 / at_s if at_s else 0
        ),
        "stele_fenced_partitions": len(node.background.ledger.fenced()),
        "stele_purge_vetoed_seconds": vetoed_s,
        "stele_quarantined_copies": quarantine.counts[State.ASKED],
        "stele_orphans_total": quarantine.counts[State.ORPHAN],
    }


def _regions(node: "Node") -> Mapping[str, Value]:
    outbox, shipping, now_ms = node.replica.outbox, node.background.shipping, node.clock.wall_ms()

    def each(value: Callable[[str], float]) -> Mapping[str, float]:
        return {region: value(region) for region in outbox.regions}

    until_ms, layouts = each(node.watermarks.of), node.rings.layouts
    done, total = node.background.transfer.progress()
    return {
        "stele_region_gone": {
            region: node.replica.region_states.is_gone(region) for region in node.rings.by_region
        },
        "stele_region_lag_seconds": {
            region: (now_ms - at_ms) / 1000 for region, at_ms in until_ms.items() if at_ms
        },
        "stele_region_watermark_timestamp_seconds": each(lambda one: until_ms[one] / 1000),
        "stele_outbox_entries": each(outbox.waiting),
        "stele_outbox_bytes": each(outbox.waiting_bytes),
        "stele_outbox_fullness_ratio": each(outbox.fullness),
        "stele_region_connected_nodes": each(
            lambda one: sum(map(node.transport.connected, node.rings.nodes_of(one)))
        ),
        "stele_region_comparisons_owed": each(lambda one: len(outbox.pending_repairs(one))),
        "stele_region_shipped": each(lambda one: shipping[one].shipped_count),
        "stele_layout_epoch": {region: layout.epoch for region, layout in layouts.items()},
        "stele_layout_moves_left": {
            region: 0 if layout.is_stable else layout.moves_left()
            for region, layout in layouts.items()
        },
        "stele_layout_phase": {region: layout.phase for region, layout in layouts.items()},
        "stele_layout_partitions_left": total - done,
    }


def _members(node: "Node") -> Mapping[str, Value]:
    states = [member.status.name.lower() for member in node.gossip.membership.members()]
    known = ("alive", "suspect", "dead")
    ring = node.placement.ring
    share = node.placement.quorum_share(ring.copies // 2 + 1)
    ahead_s = {peer: skew.ahead_s for peer, skew in node.replica.clock_guard.skews.items()}
    return {
        "stele_members": {(state, node.region): states.count(state) for state in known},
        "stele_under_replicated_partitions": node.placement.under_replicated(),
        "stele_partitions_without_quorum": round(ring.partitions * (1 - share)),
        "stele_trouble": {(one.name, one.weight.value): bool(one.trouble) for one in check(node)},
        "stele_clock_skew_seconds": few(ahead_s, lambda every: max(every, key=abs)),
    }


def few(
    values: Mapping[NodeId, float],
    together: Callable[[Iterable[float]], float],
    weight: Callable[[float], float] = abs,
) -> dict[str, float]:
    """Return the values of the peers that matter most, and one for all others.

    Args:
        together: Makes one value of those of the others.
        weight: How much a value matters; 0: the peer is at rest.
    """
    if len(values) <= PEERS_MAX:
        return {str(peer): value for peer, value in values.items()}
    first = nlargest(PEERS_MAX, values, key=lambda peer: weight(values[peer]))
    shown = {str(peer): values[peer] for peer in first if weight(values[peer])}
    rest = (value for peer, value in values.items() if peer not in shown)
    return {**shown, OTHERS: together(rest)}


def answered(
    by_peer: Mapping[NodeId, Mapping[Op, ResponseStats]],
) -> dict[tuple[str, str], tuple[int, float]]:
    """How often and how long peers took to answer, by operation and peer; see rule 3."""
    sums: dict[tuple[str, str], tuple[int, float]] = {}
    for peer, operations in by_peer.items():
        whose = peer if len(by_peer) <= PEERS_MAX else ALL
        for op, one in operations.items():
            count, total_s = sums.get((op.name.lower(), whose), (0, 0.0))
            sums[op.name.lower(), whose] = count + one.count, total_s + one.total_s
    return sums


class Count:
    """Durations and outcomes of requests of one kind, such as reads at one consistency level."""

    __slots__ = ("_counts", "_failures", "_pending_s", "_total_s", "bounds_s")

    def __init__(self, bounds_s: tuple[float, ...] = BOUNDS_S) -> None:
        self.bounds_s = bounds_s
        self._counts = [0] * (len(bounds_s) + 1)
        self._total_s = 0.0
        self._failures: dict[str, int] = {}
        #: Durations that are not in the buckets yet. Sorting many in costs much less than each.
        self._pending_s: list[float] = []

    def add(self, duration_s: float) -> None:
        """Count a call that has ended."""
        self._pending_s.append(duration_s)
        if len(self._pending_s) > _PENDING_MAX:
            self._settle()

    def add_all(self, durations_s: Sequence[float]) -> None:
        self._pending_s += durations_s
        if len(self._pending_s) > _PENDING_MAX:
            self._settle()

    def add_failure(self, duration_s: float, code: str) -> None:
        self._failures[code] = self._failures.get(code, 0) + 1
        self.add(duration_s)

    @property
    def counts(self) -> list[int]:
        """The number of calls in each bucket. The last bucket is for those above all bounds."""
        self._settle()
        return self._counts

    @property
    def total_s(self) -> float:
        self._settle()
        return self._total_s

    @property
    def outcomes(self) -> dict[str, int]:
        """The number of calls by the code of their error, or ``ok`` if they had none."""
        return {_OK: sum(self.counts) - sum(self._failures.values()), **self._failures}

    def _settle(self) -> None:
        ordered, below = sorted(self._pending_s), 0
        if not ordered:
            return
        self._pending_s.clear()
        self._total_s += sum(ordered)
        for at, bound_s in enumerate((*self.bounds_s, inf)):
            up_to = bisect_right(ordered, bound_s, below)
            self._counts[at] += up_to - below
            below = up_to


def summed(counts: Collection[Count]) -> tuple[list[tuple[str, float]], float]:
    """Each bound with the number of calls up to it, and the sum of all durations in seconds."""
    together = [float(sum(of)) for of in zip(*(one.counts for one in counts), strict=True)]
    names = [*map(str, next(iter(counts)).bounds_s), "+Inf"]
    buckets = list(zip(names, accumulate(together), strict=True))
    return buckets, sum(one.total_s for one in counts)


class HttpMetrics(Collector):
    def __init__(self, registry: CollectorRegistry, clock: Clock) -> None:
        self._wall_ms = clock.wall_ms
        #: Each with the time when it began.
        self._counts: dict[tuple[str, str, int], tuple[Count, int]] = {}
        self._native_count = 0
        registry.register(self)
        registry.register(Figures(self._paths))

    def observe(
        self, method: str, route: str, status: int, seconds: float, native: bool = False
    ) -> None:
        """Count a request. ``method`` and ``route`` must be from a small fixed set."""
        labels = method, route, status
        (self._counts.get(labels) or self._new_count(labels))[0].add(seconds)
        self._native_count += native

    def observe_native(
        self, method: str, route: str, status: int, durations_s: Sequence[float]
    ) -> None:
        """Count several requests that the native core has served."""
        labels = method, route, status
        (self._counts.get(labels) or self._new_count(labels))[0].add_all(durations_s)
        self._native_count += len(durations_s)

    def _new_count(self, labels: tuple[str, str, int]) -> tuple[Count, int]:
        found = self._counts[labels] = Count(REQUEST_BOUNDS_S), self._wall_ms()
        return found

    def _paths(self) -> Mapping[str, Value]:
        native = self._native_count
        return {
            "stele_document_requests": {
                "native": native,
                "python": self.traffic().requests - native,
            }
        }

    def traffic(self) -> Traffic:
        its = {key: one for key, (one, _) in self._counts.items() if key[1].startswith(_DOCUMENTS)}
        if not its:
            return Traffic()
        count = {key: sum(one.counts) for key, one in its.items()}

        def of(*methods: str) -> int:
            return sum(
                number
                for (method, route, _), number in count.items()
                if ("DELETE" if route.endswith("/take") else method) in methods
            )

        refused = (key for key in count if str(key[2]).startswith(_ERRORS))
        return Traffic(
            requests=sum(count.values()),
            creates=of("POST", "PUT"),
            reads=of("GET"),
            deletes=of("DELETE"),
            errors=sum(count[key] for key in refused),
            buckets=dict(summed(its.values())[0]),
        )

    def collect(self) -> Iterable[Metric]:
        names = ("http_request_method", "http_route", "http_response_status_code")
        durations = core.HistogramMetricFamily(
            _HTTP_NAME, "From reading a request's head to writing its answer.", labels=names
        )
        for labels, (count, since_ms) in self._counts.items():
            texts = tuple(map(str, labels))
            durations.add_metric(texts, *summed([count]))
            named = dict(zip(names, texts, strict=True))
            durations.add_sample(f"{_HTTP_NAME}_created", named, since_ms / 1000)
        yield durations


class Calls(Figures):
    def __init__(self, copies: int) -> None:
        super().__init__(self._figures)
        named = {number: str(number) for number in range(1, copies + 1)}
        named |= {copies: "all", copies // 2 + 1: "quorum", 1: "one"}
        levels, operations = [*named.values(), _EACH], ("create", "read", "delete")
        self.counts = {name: {level: Count() for level in levels} for name in operations}
        #: By operation and number of replicas: calls that need a quorum in this region only.
        self.own_region = {
            name: {number: of[level] for number, level in named.items()}
            for name, of in self.counts.items()
        }
        self.counts["take"] = {_EACH: Count()}
        #: By operation: calls that need a quorum in each region, as every take does.
        self.each_region = {name: of[_EACH] for name, of in self.counts.items()}

    def _figures(self) -> Mapping[str, Value]:
        requests = {
            (operation, level, outcome): times
            for operation, levels in self.counts.items()
            for level, count in levels.items()
            for outcome, times in count.outcomes.items()
        }
        durations = {operation: summed(of.values()) for operation, of in self.counts.items()}
        return {
            "stele_coordinator_requests": requests,
            "stele_coordinator_duration_seconds": durations,
        }
