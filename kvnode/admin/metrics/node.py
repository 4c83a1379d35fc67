"""The metrics that only nodes have: records, repair, regions, membership and layout changes.

Prometheus stores one series for each label value, so per-peer labels must be limited. With up to
PEERS_PER_METRIC_MAX peers, each peer has its own series.

In a larger cluster, a gauge keeps separate series for the peers with the worst values, and combines
the others under the label OTHER_PEERS_LABEL. A counter combines all peers under the label
ALL_PEERS_LABEL, because a changing selection of peers could make it decrease.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from heapq import nlargest
from typing import Any, Final

from prometheus_client.core import Metric

from kvnode.admin.health import run_checks
from kvnode.admin.metrics.families import counter, gauge, summary
from kvnode.admin.reports import installed_version
from kvnode.native import NO_CORE_WARNING
from kvnode.node import Node
from kvnode.replica.quarantine import QuarantineState
from kvnode.rpc.connection import ResponseStats
from kvnode.rpc.schema import Operation
from kvnode.topology.ids import NodeId

PEERS_PER_METRIC_MAX: Final = 30
#: These label values cannot collide with a node id, which has no parentheses.
OTHER_PEERS_LABEL: Final = "(others)"
ALL_PEERS_LABEL: Final = "(all)"


def node_metrics(node: Node) -> Iterator[Metric]:
    """Yield the current value of every metric that only nodes have."""
    yield gauge(
        "stele_build_info",
        "Always 1. The labels give the release, and whether the native core is in use.",
        {(installed_version(), str(not NO_CORE_WARNING).lower()): 1},
        by=("version", "compiled"),
    )
    yield from _request_metrics(node)
    yield from _storage_metrics(node)
    yield from _hint_metrics(node)
    yield from _antientropy_metrics(node)
    yield from _expiry_and_purge_metrics(node)
    yield from _region_metrics(node)
    yield from _layout_metrics(node)
    yield from _health_metrics(node)


def _request_metrics(node: Node) -> Iterator[Metric]:
    counts = node.coordinator.counts
    yield counter("stele_stale_reads", "Reads that found a stale replica.", counts.stale_reads)
    yield counter("stele_read_repairs", "Replicas updated by read repair.", counts.read_repairs)
    yield counter(
        "stele_hedged_reads",
        "Reads that queried an extra replica because others were slow.",
        counts.hedged_reads,
    )
    yield counter(
        "stele_idempotent_replays",
        "Keyed creates that returned the existing document for their key.",
        counts.idempotency_key_replays,
    )
    yield counter(
        "stele_idempotency_conflicts",
        "Keyed creates whose key was already used with different content.",
        counts.idempotency_key_conflicts + node.replica.conflicts.detected_count,
    )
    yield counter(
        "stele_reads_elsewhere",
        "Reads that queried other regions because this region lacked a document or its deletion.",
        node.other_regions.read_count,
    )
    yield counter(
        "stele_reads_found_elsewhere",
        "Reads that queried other regions and found the document there.",
        node.other_regions.found_count,
    )
    yield counter(
        "stele_rpc_protocol_errors",
        "RPC connections closed because of a protocol error.",
        node.transport.protocol_errors,
    )
    yield summary(
        "stele_replica_rpc_duration_seconds",
        "Time until a peer responded. Requests without a response are not counted.",
        rpc_durations(node.transport.response_stats),
        by=("op", "peer"),
    )
    yield gauge(
        "stele_slow_peer_response_seconds",
        "Usual response time of each node of this region that is much slower than the others.",
        dict[str, float](node.gossip.slow_peers.response_s_by_node.items()),
        by="peer",
    )


def _storage_metrics(node: Node) -> Iterator[Metric]:
    replica, scrub = node.replica, node.background.scrub
    deleted = replica.records.deleted_count
    yield gauge(
        "stele_documents",
        "Documents on this node's disk.",
        {"active": replica.records.count - deleted, "deleted": deleted},
        by="status",
    )
    yield gauge("stele_tombstones", "Tombstones on this node's disk.", deleted)
    yield counter(
        "stele_corrupt_records", "Corrupt records found by requests.", replica.corrupt_record_count
    )
    yield counter("stele_scrub_corrupt", "Corrupt records found by scrubbing.", scrub.corrupt_count)
    yield counter(
        "stele_scrub_healed", "Corrupt records repaired from another replica.", scrub.healed_count
    )
    yield counter(
        "stele_scrub_quarantined",
        "Corrupt records that were quarantined, because no other replica has their document.",
        scrub.quarantined_count,
    )
    sealing = node.background.sealing.status()
    yield gauge(
        "stele_sealing_remaining_ratio",
        "The share of the rows from before cluster format 7 that are still being sealed.",
        0.0 if sealing.progress is None else 1 - sealing.progress,
    )
    yield counter(
        "stele_unsealed_writes",
        "Rows that release 0.5 wrote unencrypted on a full disk. Later releases write none.",
        0,
    )
    yield counter(
        "stele_lost_keys", "Rows whose key was missing from both key files.", sealing.lost_key_count
    )
    yield gauge(
        "stele_broken_key_pages",
        "Pages of keys that are corrupt in both key files, and not rebuilt yet.",
        sealing.broken_page_count,
    )
    yield counter(
        "stele_repaired_key_pages",
        "Pages of one key file that were repaired from the other.",
        sealing.repaired_page_count,
    )
    node_keys = node.background.wrapping.status()
    yield gauge(
        "stele_unwrapped_key_pages",
        "Pages of keys that no node key encrypts yet.",
        node_keys.unwrapped_pages,
    )
    yield gauge(
        "stele_node_key_needed",
        "0 once the node has checked that it no longer needs a node key, and otherwise 1.",
        {(key.name, key.source): int(key.is_needed) for key in node_keys.keys},
        by=("key", "source"),
    )
    yield gauge(
        "stele_fenced_partitions",
        "Partitions that this node does not serve until they are rebuilt.",
        len(node.background.ledger.fenced_partitions()),
    )
    yield gauge(
        "stele_probation_partitions",
        "Partitions in which this node does not vote, because it may have lost writes.",
        len(replica.states.probation.started_at_s),
    )
    yield gauge(
        "stele_catching_up_partitions",
        "Partitions whose reads this node confirms with a peer, because it may have missed writes.",
        len(replica.states.behind),
    )
    yield gauge("stele_disk_free_bytes", "Free space on the data disk.", node.disk.free_bytes)
    yield gauge(
        "stele_disk_commit_seconds",
        "Recent average duration of a durable write (0 = nothing was written).",
        replica.disk.average_commit_duration_s(),
    )
    yield gauge(
        "stele_last_backup_timestamp_seconds",
        "Unix time up to which all acknowledged writes are backed up (0 = no backup is known).",
        node.access.backup_complete_until_s,
    )
    yield gauge(
        "stele_damaged_backups",
        "Backups in which a verification or the follower has found a missing or corrupt file.",
        len(node.access.damaged_backups),
    )
    followed = node.followed_backup.report()
    yield gauge(
        "stele_backup_lag_seconds",
        "Time since the followed backup's last complete update started (0 = no backup follows).",
        followed.lag_s,
    )
    yield gauge(
        "stele_backup_followed_timestamp_seconds",
        "Unix time up to which the followed backup has all acknowledged writes (0 = unknown).",
        (followed.complete_to_ms or 0) / 1000,
    )
    yield gauge(
        "stele_backup_ahead",
        "1 if the followed backup has an update that this node lacks, as after a rollback.",
        int(followed.is_ahead),
    )


def _hint_metrics(node: Node) -> Iterator[Metric]:
    hints = node.replica.hints
    counts, sizes_bytes = (
        dict.fromkeys(node.peers_in_region, 0),
        dict.fromkeys(node.peers_in_region, 0),
    )
    for peer, held in hints.target_nodes_with_stats():
        if peer in counts:
            counts[peer], sizes_bytes[peer] = held.count, held.size_bytes
    yield gauge(
        "stele_hints_pending",
        "Hints held for a peer.",
        limit_peer_label_cardinality(counts, sum),
        by="peer",
    )
    yield gauge(
        "stele_hints_pending_bytes",
        "Size of the hints held for a peer.",
        limit_peer_label_cardinality(sizes_bytes, sum),
        by="peer",
    )
    yield counter(
        "stele_hints_created", "Writes stored as hints for a replica.", hints.created_count
    )
    yield counter(
        "stele_hints_delivered", "Hints that their target acknowledged.", hints.delivered_count
    )
    yield counter(
        "stele_hints_superseded", "Hints replaced by a later hint.", hints.superseded_count
    )
    yield counter(
        "stele_hints_dropped", "Hints dropped undelivered.", hints.dropped_counts, by="reason"
    )
    yield gauge(
        "stele_hints_comparisons_owed",
        "Anti-entropy repairs that are pending because hints were dropped, per peer and partition.",
        len(hints.pending_repairs()),
    )


def _antientropy_metrics(node: Node) -> Iterator[Metric]:
    totals, rounds = node.background.antientropy.totals, node.background.antientropy.rounds
    yield counter(
        "stele_antientropy_keys_repaired",
        "Records sent (pushed) or fetched (pulled) by anti-entropy repair.",
        {"pushed": totals.pushed, "pulled": totals.pulled},
        by="way",
    )
    yield counter(
        "stele_antientropy_bytes",
        "Bytes sent and received by anti-entropy repairs that this node started.",
        totals.size_bytes,
    )
    yield counter(
        "stele_antientropy_partitions_compared",
        "Completed comparisons of a partition with a peer.",
        totals.compared_partition_count,
    )
    complete_s = {
        peer: round_.last_complete_round_start_ms / 1000 for peer, round_ in rounds.items()
    }
    yield gauge(
        "stele_antientropy_last_complete_timestamp_seconds",
        "Start time of the last anti-entropy round that brought a peer in sync (0 = none yet).",
        # The peers with the oldest rounds matter most.
        limit_peer_label_cardinality(complete_s, min, lambda at_s: 1 / at_s if at_s else 0),
        by="peer",
    )


def _expiry_and_purge_metrics(node: Node) -> Iterator[Metric]:
    background, quarantined = node.background, node.replica.quarantine.counts
    yield counter("stele_expired", "Expired documents removed.", background.sweep.expired_count)
    yield counter("stele_purged", "Deleted documents purged.", background.sweep.purged_count)
    yield counter(
        "stele_purge_verified",
        "Purged documents that were confirmed to be gone from all replicas.",
        background.removal_verifier.verified_count,
    )
    yield counter(
        "stele_purge_contradicted",
        "Purged documents that a replica still serves. Any increase is a bug.",
        background.removal_verifier.surviving_copy_count,
    )
    blocked_s: dict[str, float] = {}
    for veto in background.purge.vetoes.values():
        for_s = (node.clock.now_ms() - veto.since_ms) / 1000
        blocked_s[veto.reason] = max(for_s, blocked_s.get(veto.reason, 0.0))
    yield gauge(
        "stele_purge_vetoed_seconds",
        "Longest time for which the purge of a partition has been blocked.",
        blocked_s,
        by="reason",
    )
    yield counter(
        "stele_partitions_compacted",
        "Partitions compacted to free the space of removed records.",
        background.compaction.compacted_partition_count,
    )
    yield gauge(
        "stele_erasure_pending_seconds",
        "Age of the oldest dropped content that may still be in a file.",
        background.erasure.oldest_unerased_age_s,
    )
    yield gauge(
        "stele_erasure_overdue_seconds",
        "How far the oldest unfinished or undelivered erasure is past the erasure deadline.",
        background.erasure_overdue_s,
    )
    orders = node.replica.erasure_orders
    usages = orders.fullest_tenant()[1:], orders.operators_usage()
    yield gauge(
        "stele_erasure_limit_used_ratio",
        "The largest share of its limit on recent erasures that a tenant or operators have used.",
        max(count / max(1, limit) for count, limit in usages),
    )
    yield counter(
        "stele_erasure_rewritten_bytes",
        "Bytes of key files and tables that were rewritten to erase dropped content.",
        background.erasure.rewritten_bytes,
    )
    yield gauge(
        "stele_quarantined_copies",
        "Quarantined stale copies that are being checked with their document's replicas.",
        quarantined[QuarantineState.AWAITING_CHECK],
    )
    # This gauge was once a counter, and keeps the suffix because alerts use the name.
    yield gauge(
        "stele_orphans_total",
        "Quarantined stale copies of documents that no replica knows.",
        quarantined[QuarantineState.ORPHAN],
    )


def _region_metrics(node: Node) -> Iterator[Metric]:
    outbox, now_ms = node.replica.outbox, node.clock.now_ms()

    def region_gauge(name: str, help_text: str, read: Callable[[str], float]) -> Metric:
        values = {region: read(region) for region in outbox.regions}
        return gauge(name, help_text, values, by="region")

    yield gauge(
        "stele_region_gone",
        "1 if an operator has declared the region gone.",
        {region: node.state.region_states.is_gone(region) for region in node.rings.by_region},
        by="region",
    )
    watermarks_ms = {
        region: node.watermarks.region_watermark_ms(region) for region in outbox.regions
    }
    yield gauge(
        "stele_region_lag_seconds",
        "Replication lag: all of the region's writes that are older than this have arrived here.",
        {region: (now_ms - at_ms) / 1000 for region, at_ms in watermarks_ms.items() if at_ms},
        by="region",
    )
    yield region_gauge(
        "stele_region_watermark_timestamp_seconds",
        "Unix time up to which the region's writes have arrived here (0 = unknown since start-up).",
        lambda region: watermarks_ms[region] / 1000,
    )
    yield region_gauge("stele_outbox_entries", "Writes queued for a region.", outbox.backlog_count)
    yield region_gauge(
        "stele_outbox_bytes", "Size of the writes queued for a region.", outbox.backlog_bytes
    )
    yield region_gauge(
        "stele_outbox_fullness_ratio",
        "Share of the outbox used by writes for a region. Above 1, the oldest are dropped.",
        outbox.backlog_fraction,
    )
    yield counter(
        "stele_outbox_dropped", "Writes dropped because the outbox was full.", outbox.dropped_count
    )
    yield region_gauge(
        "stele_region_connected_nodes",
        "Nodes of a region to which this node is connected (0 = cut off).",
        lambda region: sum(map(node.transport.connected, node.rings.nodes_of(region))),
    )
    yield region_gauge(
        "stele_region_comparisons_owed",
        "Partitions with a pending anti-entropy repair because writes for a region were lost.",
        lambda region: len(outbox.pending_repairs(region)),
    )
    yield counter(
        "stele_region_shipped",
        "Writes that a region has acknowledged.",
        {
            region: node.background.shipping_by_region[region].shipped_count
            for region in outbox.regions
        },
        by="region",
    )


def _layout_metrics(node: Node) -> Iterator[Metric]:
    layouts = node.rings.layouts.items()
    yield gauge(
        "stele_layout_epoch",
        "Epoch of the newest layout that this node knows.",
        {region: layout.epoch for region, layout in layouts},
        by="region",
    )
    yield gauge(
        "stele_layout_moves_left",
        "Replicas that rebalancing has yet to move (0 = no layout change is in progress).",
        {
            region: 0 if layout.is_stable else layout.replica_moves_left()
            for region, layout in layouts
        },
        by="region",
    )
    yield gauge(
        "stele_layout_phase",
        "Phase of the layout change: 0 none, 1 fill, 2 level, 3 switch, 4 retire.",
        {region: layout.phase for region, layout in layouts},
        by="region",
    )
    done, total = node.background.transfer.transfer_progress()
    yield gauge(
        "stele_layout_partitions_left",
        "Partitions that this node has yet to finish in the current phase of a layout change.",
        total - done,
    )
    yield gauge(
        "stele_layout_still_seconds",
        "Time for which this node, or a node that is down, has blocked a layout change.",
        node.layout_changes.time_without_progress_s,
    )


def _health_metrics(node: Node) -> Iterator[Metric]:
    states = [member.status.name.lower() for member in node.gossip.membership.members()]
    yield gauge(
        "stele_members",
        "Members of this node's region, by their state in the failure detector.",
        {(state, node.region): states.count(state) for state in ("alive", "suspect", "dead")},
        by=("state", "region"),
    )
    yield gauge(
        "stele_under_replicated_partitions",
        "Partitions of this region with at least one replica down.",
        node.placement.under_replicated_partition_count(),
    )
    ring = node.placement.ring
    yield gauge(
        "stele_partitions_without_quorum",
        "Partitions of this region without a majority of their replicas up.",
        round(
            ring.partitions
            * (1 - node.placement.fraction_of_partitions_with_quorum(ring.copies // 2 + 1))
        ),
    )
    yield gauge(
        "stele_trouble",
        "1 if a health check fails. /readyz?verbose has the details.",
        {(result.name, result.severity.value): bool(result.problem) for result in run_checks(node)},
        by=("check", "weight"),
    )
    ahead_s = {peer: skew.peer_ahead_s for peer, skew in node.state.clock_guard.skews.items()}
    yield gauge(
        "stele_clock_skew_seconds",
        "How far a peer's clock is ahead of this node's clock (negative = behind).",
        limit_peer_label_cardinality(ahead_s, lambda skews_s: max(skews_s, key=abs)),
        by="peer",
    )
    yield gauge(
        "stele_event_loop_lag_seconds",
        "Scheduling delay of the event loop.",
        node.background_throttle.lag_s,
    )
    yield gauge(
        "stele_background_pace",
        "Share of its budget that background work may use (1 = not throttled for clients).",
        node.background_throttle.speed_factor,
    )


def limit_peer_label_cardinality(
    values: Mapping[NodeId, float],
    aggregate: Callable[[Iterable[float]], float],
    weight: Callable[[float], float] = abs,
) -> dict[str, float]:
    """Limit the number of Prometheus series in a metric that has one value per peer.

    With more than PEERS_PER_METRIC_MAX peers, only the peers with the highest weights keep their
    own series. The remaining peers share one series with the label OTHER_PEERS_LABEL.

    Args:
        aggregate: Combines the values of the remaining peers into one value.
        weight: Computes a peer's weight from its value. A peer with weight 0 is always among the
            remaining peers.
    """
    if len(values) <= PEERS_PER_METRIC_MAX:
        return {str(peer): value for peer, value in values.items()}
    heaviest = nlargest(PEERS_PER_METRIC_MAX, values, key=lambda peer: weight(values[peer]))
    shown = {str(peer): values[peer] for peer in heaviest if weight(values[peer])}
    rest = (value for peer, value in values.items() if peer not in shown)
    return {**shown, OTHER_PEERS_LABEL: aggregate(rest)}


def rpc_durations(
    by_peer: Mapping[NodeId, Mapping[Operation[Any, Any], ResponseStats]],
) -> dict[tuple[str, str], tuple[int, float]]:
    """Return the number and total duration of completed RPCs, by operation and peer.

    With more than PEERS_PER_METRIC_MAX peers, all peers are combined under the label
    ALL_PEERS_LABEL.
    """
    totals: dict[tuple[str, str], tuple[int, float]] = {}
    for peer, operations in by_peer.items():
        peer_label = peer if len(by_peer) <= PEERS_PER_METRIC_MAX else ALL_PEERS_LABEL
        for op, responses in operations.items():
            labels = op.name.lower(), peer_label
            count, total_s = totals.get(labels, (0, 0.0))
            totals[labels] = count + responses.count, total_s + responses.total_latency_s
    return totals
