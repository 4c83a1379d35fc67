"""Diagnoses a cluster from its nodes' responses, for the console and the ``stele`` command.

A *finding* is one problem or notice, with a code and advice. ``diagnose`` detects the problems that
no single node can see, and combines them with the findings that nodes report about themselves.
``assess_cluster_health`` derives the overall state from the findings.

Rules
-----
1. A node whose database was lost or corrupt *fences* its partitions: it does not serve them until
   it has rebuilt them from another replica. If all other replicas are down or fenced too, the node
   waits indefinitely, so that case gets its own finding.
2. A problem of an entire region is reported once, not for each of its nodes. Nodes that are cut off
   from the same peers also share one finding.
3. A node counts as running if it responds to the status request, or if a peer is connected to it.
4. Network problems are listed first, because they cause other problems: pending hinted handoffs,
   late repairs and lost quorums.
"""

import shlex
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from kvnode.topology.settings import ClusterSettings, ReplicationSettings, is_loopback
from kvnode.views.catalog import FindingCode
from kvnode.views.cluster import (
    REPLICATION_LAG_WARNING_S,
    LoadBalancerView,
    NodeState,
    NodeView,
    RegionReplicationState,
    absent_regions,
    region_replication_states,
    regions_declared_gone,
    regions_that_have_left,
)
from kvnode.views.findings import Finding, Severity, make_finding
from kvnode.views.follower import BACKUP_LAG_WARNING_S, least_lagging
from kvnode.views.formatting import format_count
from kvnode.views.layout import LayoutView, count_moved_replicas, max_copies_per_zone
from kvnode.views.outages import mark_brief_outages
from kvnode.views.rejections import HandshakeRejection, classify_rejection

#: The replicas of each partition of a region.
ReplicasByPartition = Sequence[Sequence[str]]
#: For each node, the peers from which it is disconnected, as reported by either side.
_DisconnectedPeers = Mapping[str, frozenset[str]]

#: These problems are reported once for all nodes that have them.
_GATE_CODES: Final[tuple[FindingCode, ...]] = ("backup-closed", "backup-wait")
#: Backups run daily, and one may take two hours longer than the previous one.
_BACKUP_AGE_WARNING_S: Final = 26 * 3600.0
#: Two disconnected nodes are reported after this time. A normal reconnect is faster.
DISCONNECT_WARNING_AFTER_S: Final = 3.0
#: A node's queue of writes for another region is reported when it reaches this share of its limit.
_OUTBOX_FULLNESS_WARNING_RATIO: Final = 0.5
#: A layout change is reported as stuck after this long without progress.
LAYOUT_STUCK_AFTER_S: Final = 300.0


class ClusterHealth(Enum):
    """A cluster's overall health, from best to worst. The value is ``stele status``'s exit code."""

    OK = 0
    DEGRADED = 1
    UNREACHABLE = 3


def assess_cluster_health(
    views: Sequence[NodeView],
    edge: LoadBalancerView | None = None,
    findings: Sequence[Finding] = (),
) -> ClusterHealth:
    """Return whether a cluster is OK, degraded or unreachable.

    The state reflects the problems that members report about themselves, whether the load balancer
    is ready, and ``findings``, which are those that ``diagnose`` infers by comparing nodes.
    """
    if not any(view.status for view in views):
        return ClusterHealth.UNREACHABLE
    members = [view for view in views if view.state is not NodeState.NOT_MEMBER]
    is_degraded = (
        (edge is not None and edge.state is not NodeState.READY)
        or any(finding.degrades_cluster for finding in diagnose_node_subset(members))
        or any(finding.severity is Severity.CRITICAL for finding in findings)
        or _has_degraded_member(views, findings)
    )
    return ClusterHealth.DEGRADED if is_degraded else ClusterHealth.OK


def _has_degraded_member(views: Sequence[NodeView], findings: Sequence[Finding]) -> bool:
    outside = {view.node.id for view in views if view.state is NodeState.NOT_MEMBER}
    return any(
        finding.degrades_cluster and not outside.issuperset(finding.nodes) for finding in findings
    )


def diagnose(
    settings: ClusterSettings,
    views: Sequence[NodeView],
    owners: Mapping[str, ReplicasByPartition] | None = None,
    extra_findings: Sequence[Finding] = (),
) -> list[Finding]:
    """Return all problems and notices of a cluster, most severe first.

    Args:
        owners: The replicas of each partition, by region. May be None if no node is fenced.
        extra_findings: Findings from other sources, to include in the result.
    """
    if absent := absent_regions(views):
        extra_findings = [*extra_findings, *_absent_region_findings(absent, views)]
        views = [view for view in views if view.node.region not in absent]
        present = tuple(node for node in settings.node if node.region not in absent)
        settings = replace(settings, node=present)
    members = (view.status for view in views if view.state is not NodeState.NOT_MEMBER)
    # A node with an empty disk reports the file's value until it has its region's layout.
    copies_by_region: Counter[str] = Counter()
    for status in filter(None, members):
        copies_by_region[status.region] = max(copies_by_region[status.region], status.copies)
    if copies := min(copies_by_region.values(), default=0):
        settings = settings.with_copies(copies)
    fenced = list(_fenced_partition_findings(owners or {}, views))
    stuck = {name for finding in fenced for name in finding.nodes}
    returned = {
        item: None
        for view in views
        if view.status
        for item in view.status.old_hosts_trying_to_rejoin.items()
    }
    findings = [
        *extra_findings,
        *_closed_node_findings(views),
        *_network_partition_findings(views),
        *_failed_handshake_findings(views),
        *(make_finding("returned", name, host=host) for name, host in returned),
        *fenced,
        *_blocked_take_findings(settings, views),
        *_with_tolerated_outages_as_warnings(settings, views, _node_findings(views, stuck)),
        *cross_region_findings(settings, views),
        *ongoing_layout_change_findings(views),
        # Unless a member responds, the members and the replication factor are only a file's.
        *(_redundancy_findings(settings, views) if copies_by_region else ()),
        *_pending_hint_findings(views),
        *_backup_findings(settings, views),
        *_backup_encryption_findings(views, is_secure=settings.secure),
    ]
    findings = list(mark_brief_outages(findings, views))
    return _sort_by_severity([*findings, *_suspected_peer_findings(views, findings)])


def diagnose_node_subset(
    views: Sequence[NodeView], extra_findings: Sequence[Finding] = ()
) -> list[Finding]:
    """Diagnose some of a cluster's nodes, and return the findings, most severe first.

    The result has the problems that each node reports, and ``extra_findings``. Unlike ``diagnose``,
    this function does not analyse problems between nodes, because that needs responses from all
    nodes.
    """
    findings = list(extra_findings)
    for view in views:
        own = [view.problem] if view.problem else view.findings
        findings += own
        if view.status and not any(finding.degrades_cluster for finding in own):
            warnings = view.status.warnings
            findings += [make_finding("warning", view.node.id, why=why) for why in warnings]
    return _sort_by_severity([*findings, *_suspected_peer_findings(views, findings)])


def _sort_by_severity(findings: Sequence[Finding]) -> list[Finding]:
    order = list(Severity)
    return sorted(findings, key=lambda finding: order.index(finding.severity))


def suspected_peers(view: NodeView) -> dict[str, str]:
    """Return the peers that a node sees as unhealthy.

    The result maps each peer's id to its state: "suspect", "dead" or "unreachable".
    """
    members = view.status.members if view.status and view.state is not NodeState.NOT_MEMBER else []
    return {
        member.id: "unreachable" if member.state == "alive" else member.state
        for member in members
        if member.state != "alive"
        or (
            member.disconnected_s is not UNSET
            and member.disconnected_s >= DISCONNECT_WARNING_AFTER_S
        )
    }


def _suspected_peer_findings(
    views: Sequence[NodeView], others: Sequence[Finding]
) -> Iterator[Finding]:
    """Yield a finding for each node that its peers consider failed or unreachable.

    ``others`` holds the findings collected so far. If one of them already shows that the cluster is
    degraded, it probably explains the suspicion. In that case, this function reports only the
    suspected nodes that were not queried, that is, the nodes missing from ``views``.
    """
    queried, is_explained = {view.node.id for view in views}, _has_degraded_member(views, others)
    suspecting: dict[str, list[str]] = {}
    for view in views:
        for peer in suspected_peers(view):
            suspecting.setdefault(peer, []).append(view.node.id)
    for peer, nodes in suspecting.items():
        if peer not in queried:
            yield make_finding("suspected", peer, severity=Severity.WARNING, others=nodes)
        elif not is_explained:
            yield make_finding("suspected", peer, others=nodes)


def _node_findings(views: Sequence[NodeView], stuck: Container[str]) -> Iterator[Finding]:
    """Yield each node's findings. Nodes that are down come first, as they cause other problems.

    Args:
        stuck: The ids of the nodes that were already reported as rebuilding their partitions. A
            "not ready" finding would repeat that report, so it is omitted unless the node has a
            second reason for not being ready.
    """
    reported_regions = {*regions_declared_gone(views), *unreachable_regions(views)}
    order = [*reversed(NodeState)]
    # Several nodes may report the same finding about another node.
    distinct: dict[tuple[str, ...], Finding] = {}
    for view in sorted(views, key=lambda view: order.index(view.state)):
        if view.node.region in reported_regions:
            continue
        is_reported = view.node.id in stuck and view.status and len(view.status.reasons) == 1
        if view.problem and not is_reported and view.problem.code not in _GATE_CODES:
            yield view.problem
        for finding in view.findings:
            if finding.code != "slow":
                distinct.setdefault(
                    (finding.code, *finding.nodes, str(finding.values.get("why"))), finding
                )
    yield from distinct.values()
    yield from _slow_node_findings(views)


def _slow_node_findings(views: Sequence[NodeView]) -> Iterator[Finding]:
    """Report the nodes that several peers find slow. A single peer may itself be the cause."""
    reports: dict[tuple[str, ...], dict[str, Finding]] = {}
    for view in views:
        for finding in view.findings:
            if finding.code == "slow":
                reports.setdefault(tuple(finding.nodes), {})[view.node.id] = finding
    for by_peer in reports.values():
        first, *further = by_peer.values()
        if further:
            yield replace(first, values={**first.values, "others": list(by_peer)})


def _with_tolerated_outages_as_warnings(
    settings: ClusterSettings, views: Sequence[NodeView], findings: Iterable[Finding]
) -> Iterator[Finding]:
    """Lower the severity of unavailable nodes that are too few to be a majority of any replicas."""
    unavailable = [
        view for view in views if view.state not in (NodeState.READY, NodeState.NOT_MEMBER)
    ]
    count_by_region = Counter(view.node.region for view in unavailable)
    tolerated = [
        view.problem
        for view in unavailable
        if 2 * count_by_region[view.node.region] < settings.replication.copies
    ]
    for finding in findings:
        is_lowered = finding.severity is Severity.CRITICAL and finding in tolerated
        yield replace(finding, severity=Severity.WARNING) if is_lowered else finding


def _redundancy_findings(settings: ClusterSettings, views: Sequence[NodeView]) -> Iterator[Finding]:
    yield from _zone_redundancy_findings(settings, views)
    yield from _replication_factor_findings(settings, views)
    yield from _single_host_findings(views if settings.secure else [])


def _replication_factor_findings(
    settings: ClusterSettings, views: Sequence[NodeView]
) -> Iterator[Finding]:
    """Report fewer copies than a restored backup had, or than the hosts would allow."""
    copies = settings.replication.copies
    if (before := max(view.status.restored_copies for view in views if view.status)) > copies:
        yield make_finding("restored-copies", "documents", copies=copies, count=before)
        return
    hosts_by_region: dict[str, set[str]] = {}
    for view in views:
        if view.state is not NodeState.NOT_MEMBER:
            hosts_by_region.setdefault(view.node.region, set()).add(view.node.host)
    host_count = min(map(len, hosts_by_region.values()), default=0)
    if copies < min(host_count, ReplicationSettings().copies):
        yield make_finding("few-copies", "documents", copies=copies, count=host_count)


def _single_host_findings(views: Sequence[NodeView]) -> Iterator[Finding]:
    """Report a cluster whose copies are all on one machine, unless it is a local cluster."""
    hosts = {view.node.host for view in views}
    if len(hosts) == 1 and not is_loopback(host := hosts.pop()):
        yield make_finding("one-host", "documents", host=host)


def _fenced_partition_findings(
    owners_by_region: Mapping[str, ReplicasByPartition], views: Sequence[NodeView]
) -> Iterator[Finding]:
    """Report fenced partitions, which a node does not serve until it has rebuilt its copy.

    Partitions that have no healthy replica to rebuild from are reported first.
    """
    gone = regions_declared_gone(views)
    # A region that was declared gone rebuilds nothing, and is no source for the others.
    statuses = {
        view.node.id: view.status
        for view in views
        if view.status and view.status.region not in gone
    }
    fenced = {name: set(status.fenced_partitions) for name, status in statuses.items()}
    rings = [owners for region, owners in owners_by_region.items() if region not in gone]
    stuck: dict[tuple[str, ...], set[int]] = {}
    for partition, each_region in enumerate(zip(*rings, strict=True)):
        owners = tuple(sorted(owner for owners in each_region for owner in owners))
        waiting = [owner for owner in owners if partition in fenced.get(owner, ())]
        if waiting and all(owner in waiting or owner not in fenced for owner in owners):
            stuck.setdefault(owners, set()).add(partition)
    is_followed = least_lagging(status.followed_backup for status in statuses.values())
    for owners, partitions in stuck.items():
        silent = [owner for owner in owners if owner not in fenced]
        documents = {
            name: statuses[name].documents_estimate or 0 for name in owners if name in statuses
        }
        # An old copy may have the most documents, because it still has those that were purged.
        fullest = max(
            documents,
            key=lambda name: (
                len(partitions.intersection(statuses[name].fenced_with_all_purges)),
                documents[name],
            ),
        )
        code: FindingCode = "copies-silent" if silent else "copies-doubted"
        # Nodes on empty databases know of a backup only once its follower has reached them.
        if (is_followed or not documents[fullest]) and not silent:
            yield make_finding(code, *owners, count=len(partitions), fullest=fullest, kind="backup")
        else:
            yield make_finding(code, *(silent or owners), count=len(partitions), fullest=fullest)
    for name, fenced_here in fenced.items():
        rebuilding, layout = fenced_here.difference(*stuck.values()), statuses[name].layout
        # Partitions that a layout change has yet to copy to the node are fenced too.
        is_filling = layout and layout.own_region_layout.phase == "fill"
        if len(rebuilding) > (layout.total - layout.done if layout and is_filling else 0):
            yield make_finding("rebuild", name, count=len(rebuilding))


def _pending_hint_findings(views: Sequence[NodeView]) -> Iterator[Finding]:
    """Report each node that has missed writes and is waiting for hinted handoff."""
    counts: dict[str, dict[str, int]] = {}
    for view in views:
        for target, held in view.status.hints.items() if view.status else ():
            counts.setdefault(target, {})[view.node.id] = held.count
    for target, by_holder in counts.items():
        yield make_finding("hints", target, count=sum(by_holder.values()), others=list(by_holder))


def _zone_redundancy_findings(
    settings: ClusterSettings, views: Sequence[NodeView]
) -> Iterator[Finding]:
    """Report each region in which losing one zone would leave some documents without a quorum.

    Regions with only one zone are skipped, because they are not meant to survive its loss.
    """
    outside = {view.node.id for view in views if view.state is NodeState.NOT_MEMBER}
    nodes = {node.id: node for node in (*settings.node, *(view.node for view in views))}
    members = [node for node in nodes.values() if node.id not in outside]
    for region in settings.region_names:
        node_zones = [node.zone for node in members if node.region == region]
        zones = sorted(set(node_zones))
        if len(zones) < 2 or region in regions_declared_gone(views):
            continue
        copies = min(settings.replication.copies, len(node_zones))
        shared = max_copies_per_zone(len(zones), copies)
        if shared > 1 and 2 * shared >= copies:
            yield make_finding(
                "zones", f"region {region}", zones=zones, count=shared, copies=copies
            )


def _closed_node_findings(views: Sequence[NodeView]) -> Iterator[Finding]:
    """Report the nodes that reject clients because of the backup, with one finding per cause."""
    problems = [view.problem for view in views if view.problem]
    for code in _GATE_CODES:
        if names := [problem.nodes[0] for problem in problems if problem.code == code]:
            yield make_finding(code, *names)


def _backup_findings(settings: ClusterSettings, views: Sequence[NodeView]) -> Iterator[Finding]:
    """Report a backup that is damaged, lags, is too old, or is missing."""
    statuses = [view.status for view in views if view.status]
    for location in sorted({where for status in statuses for where in status.damaged_backups}):
        yield make_finding("backup-damaged", location, arguments=shlex.quote(location))
    if followed := least_lagging(status.followed_backup for status in statuses):
        if all(view.status and view.status.followed_backup.is_ahead for view in views):
            is_closed = all(view.problem and view.problem.code == "backup-closed" for view in views)
            yield make_finding("backup-ahead", "documents", kind="closed" * is_closed)
        elif followed.lag_s > BACKUP_LAG_WARNING_S:
            yield make_finding("backup-lagging", "documents", for_s=followed.lag_s)
        return
    copies = settings.replication.copies * len({view.node.region for view in views})
    is_single_copy = min(copies, len(views)) == 1
    if not (settings.secure or is_single_copy):
        # A local cluster of several nodes is for experiments, and needs no backups.
        return
    if not all(status.backup_required for status in statuses):
        return
    severity = Severity.WARNING if settings.secure else Severity.NOTE
    known_s = [status.backup_age_s for status in statuses if status.backup_age_s is not None]
    if known_s and min(known_s) >= _BACKUP_AGE_WARNING_S:
        yield make_finding("backup", "documents", severity=severity, for_s=min(known_s))
    elif not known_s and any(status.documents_estimate for status in statuses):
        kind = "single" if is_single_copy else ""
        yield make_finding("no-backup", "documents", severity=severity, kind=kind)


def _backup_encryption_findings(views: Sequence[NodeView], *, is_secure: bool) -> Iterator[Finding]:
    """Report a backup that has lost a recipient, or that is unencrypted by accident."""
    statuses = [view.status for view in views if view.status]
    if dropped := sorted({key for status in statuses for key in status.dropped_backup_recipients}):
        yield make_finding("backup-recipient", "documents", names=dropped)
    has_backup = any(status.backup_age_s is not None for status in statuses)
    is_settled = any(
        status.backup_encrypted or status.backup_plaintext_intended for status in statuses
    )
    is_expected = is_secure or any(status.knows_an_encrypted_backup for status in statuses)
    if has_backup and is_expected and not is_settled:
        yield make_finding("backup-unencrypted", "documents")


# Nodes that reject each other's handshakes, or are running but disconnected


def _failed_handshake_findings(views: Sequence[NodeView]) -> Iterator[Finding]:
    """Report failed RPC handshakes between nodes.

    Either node of a failed handshake may be at fault. The finding blames the node that has more
    failed handshakes in total. A node that does not respond at all has its own finding, which
    explains why it does not complete a handshake.
    """
    unresponsive = {view.node.id for view in views if not view.status}
    pairs: dict[tuple[str, str], tuple[str, str]] = {}
    for view in views:
        codes = view.status.handshake_failure_codes if view.status else {}
        for peer, reason in view.status.handshake_failures.items() if view.status else ():
            first, second = sorted((view.node.id, peer))
            rejection = classify_rejection(reason, codes.get(peer))
            if rejection is not HandshakeRejection.NO_HANDSHAKE or peer not in unresponsive:
                pairs.setdefault((first, second), (reason, rejection.value))
    while pairs:
        ((suspect, _),) = Counter(node for pair in pairs for node in pair).most_common(1)
        involved = [pair for pair in pairs if suspect in pair]
        others = [second if first == suspect else first for first, second in involved]
        reason, code = pairs[involved[0]]
        yield make_finding("hellos", suspect, others=others, why=reason, rejection=code)
        pairs = {pair: why for pair, why in pairs.items() if pair not in involved}


def _disconnected_peers_by_node(views: Sequence[NodeView]) -> _DisconnectedPeers:
    """Map each running node to the running peers that it cannot reach.

    If two regions are completely cut off from each other, the links between them are omitted,
    because that problem gets its own finding.
    """
    region_of = {view.node.id: view.node.region for view in views}
    statuses = {
        view.node.id: view.status
        for view in views
        if view.status and view.state is not NodeState.NOT_MEMBER
    }
    running = set(statuses)
    for status in statuses.values():
        running.update(region_of.keys() - status.disconnected_s_by_peer.keys())
    cut = disconnected_region_pairs(views)
    disconnected: dict[str, set[str]] = {}
    for name, status in statuses.items():
        for peer, for_s in status.disconnected_s_by_peer.items():
            regions = frozenset((status.region, region_of.get(peer, status.region)))
            if (
                peer in running
                and for_s >= DISCONNECT_WARNING_AFTER_S
                and regions not in cut
                # Rejected handshakes get their own finding, and a region that was declared gone is
                # disconnected on purpose.
                and peer not in status.handshake_failures
                and regions.isdisjoint(status.gone_regions)
            ):
                disconnected.setdefault(name, set()).add(peer)
                disconnected.setdefault(peer, set()).add(name)
    return {node: frozenset(others) for node, others in disconnected.items()}


def _network_partition_findings(views: Sequence[NodeView]) -> Iterator[Finding]:
    """Report network partitions. Nodes that cannot reach the same peers share one finding."""
    unready = {view.node.id for view in views if view.state is NodeState.NOT_READY}
    for group, peers in _find_network_splits(_disconnected_peers_by_node(views)):
        involved = dict.fromkeys((*group, *peers))
        nodes = [view.node for view in views if view.node.id in involved]
        is_mutual = group == peers or len(involved) == 2
        yield make_finding(
            "links" if is_mutual else "links-of",
            *(involved if is_mutual else group),
            severity=Severity.WARNING if unready.isdisjoint(involved) else Severity.CRITICAL,
            others=peers,
            ports=list(dict.fromkeys(node.rpc_port for node in nodes)),
            hosts=list(dict.fromkeys(node.host for node in nodes)),
        )


def _find_network_splits(
    disconnected: _DisconnectedPeers,
) -> Iterator[tuple[list[str], list[str]]]:
    """Group the nodes by the peers that they cannot reach, and yield the disconnected groups.

    In each yielded pair, no node of the first group can reach a node of the second group. A group
    whose own nodes cannot reach each other is paired with itself.
    """
    by_peers: dict[frozenset[str], list[str]] = {}
    for node, others in disconnected.items():
        by_peers.setdefault(others | {node}, []).append(node)
    mutual = [nodes for nodes in by_peers.values() if len(nodes) > 1]
    in_mutual = {node for nodes in mutual for node in nodes}
    by_peers = {}
    for node, others in disconnected.items():
        if node not in in_mutual:
            by_peers.setdefault(others, []).append(node)
    groups = [*mutual, *by_peers.values()]
    for index, group in enumerate(groups):
        if group in mutual:
            yield group, group
        for other in groups[index + 1 :]:
            if other[0] in disconnected[group[0]]:
                yield group, other


# Links between regions, and layout changes


def unreachable_regions(views: Sequence[NodeView]) -> dict[str, list[str]]:
    """Return the regions in which no node responds, each with its node ids.

    Such a region gets one finding, instead of one per node. A region is not included if one of its
    hosts refuses the connection, because that host is reachable. If every region is unreachable,
    the result is empty.
    """
    states: dict[str, dict[str, NodeState]] = {}
    for view in views:
        states.setdefault(view.node.region, {})[view.node.id] = view.state
    silent = {
        region: list(by_node)
        for region, by_node in states.items()
        if set(by_node.values()) == {NodeState.UNRESPONSIVE}
        and region not in regions_declared_gone(views)
    }
    return silent if len(silent) < len(states) else {}


def disconnected_region_pairs(
    views: Sequence[NodeView],
) -> dict[frozenset[str], list[RegionReplicationState]]:
    """Return the replication state of each pair of regions that cannot reach each other."""
    cut: dict[frozenset[str], list[RegionReplicationState]] = {}
    for pair in region_replication_states(views):
        if pair.cut_off_since_ms is not None:
            cut.setdefault(frozenset((pair.source, pair.target)), []).append(pair)
    return cut


def cross_region_findings(
    settings: ClusterSettings, views: Sequence[NodeView]
) -> Iterator[Finding]:
    """Report problems between regions, based on each node's view of the other regions."""
    silent, cut = unreachable_regions(views), disconnected_region_pairs(views)
    for region, names in silent.items():
        inbound = [pair for pairs in cut.values() for pair in pairs if pair.target == region]
        yield make_finding(
            "region-lost" if inbound else "region-silent",
            f"region {region}",
            region=region,
            names=names,
            others=[f"region {pair.source}" for pair in inbound],
            since_ms=max((pair.cut_off_since_ms or 0 for pair in inbound), default=0),
        )
    yield from _gone_region_findings(settings, views)
    for regions, pairs in cut.items():
        if regions.isdisjoint(silent):
            nodes = [node for name in regions for node in settings.region_nodes(name)]
            yield make_finding(
                "region-cut-off",
                f"region {pairs[0].source}",
                region=pairs[0].target,
                since_ms=max(pair.cut_off_since_ms or 0 for pair in pairs),
                count=sum(pair.queued_writes for pair in pairs),
                ports=list(dict.fromkeys(node.rpc_port for node in nodes)),
            )
    for pair in region_replication_states(views):
        source, is_cut = f"region {pair.source}", frozenset((pair.source, pair.target)) in cut
        if pair.lag_s is not None and pair.lag_s > REPLICATION_LAG_WARNING_S and not is_cut:
            slowest = pair.slowest_node or source
            is_responding = any(view.status for view in views if view.node.id == slowest)
            yield make_finding(
                "region-behind",
                f"region {pair.target}",
                region=pair.source,
                slowest=slowest,
                lag_s=pair.lag_s,
                kind="running" if is_responding else "unresponsive",
            )
        if pair.outbox_fullness >= _OUTBOX_FULLNESS_WARNING_RATIO:
            yield make_finding(
                "region-log", source, region=pair.target, fullness=pair.outbox_fullness
            )
        if pair.partitions_awaiting_repair:
            yield make_finding(
                "region-owed", source, region=pair.target, count=pair.partitions_awaiting_repair
            )


def _blocked_take_findings(
    settings: ClusterSettings, views: Sequence[NodeView]
) -> Iterator[Finding]:
    """Report the regions whose votes the takes of the other regions lack."""
    statuses = [view.status for view in views if view.status]
    without_vote = {*regions_declared_gone(views)}
    without_vote.update(region for status in statuses for region in status.returning_regions)
    serving = {view.node.region for view in views if view.state is NodeState.READY}
    # Each side of a partition blocks the other, but only one of them may be declared gone.
    cut = [
        min(pairs, key=lambda pair: (pair.source not in serving, pair.source))
        for pairs in disconnected_region_pairs(views).values()
    ]
    for region in dict.fromkeys(view.node.region for view in views):
        up_count = sum(
            view.node.region == region and view.state is not NodeState.DOWN for view in views
        )
        blocked = {pair.source for pair in cut if pair.target == region}
        if 2 * up_count <= settings.replication.copies:
            blocked = serving - {region}
        if region not in without_vote and (others := sorted(blocked & serving)):
            names = [f"region {name}" for name in others + [region] * (region in serving)]
            yield make_finding(
                "region-blocks-takes", f"region {region}", region=region, others=names
            )


def _absent_region_findings(absent: Sequence[str], views: Sequence[NodeView]) -> Iterator[Finding]:
    left = regions_that_have_left(views)
    for region in absent:
        nodes = [view.node for view in views if view.node.region == region]
        code: FindingCode = "region-left" if region in left else "region-outside"
        yield make_finding(code, f"region {region}", region=region, names=[n.id for n in nodes])


def _gone_region_findings(
    settings: ClusterSettings, views: Sequence[NodeView]
) -> Iterator[Finding]:
    """Report the regions that an operator has declared lost with ``stele region gone``."""
    statuses = [view.status for view in views if view.status]
    gone = regions_declared_gone(views)
    if gone and set(settings.region_names) <= set(gone):
        yield make_finding("regions-gone", *(f"region {name}" for name in gone), region=gone[0])
        return
    for region in gone:
        about, names = f"region {region}", [node.id for node in settings.region_nodes(region)]
        informed = [
            status
            for status in statuses
            if region in status.gone_regions and status.region != region
        ]
        if unaware := list(
            dict.fromkeys(
                node for status in informed for node in status.nodes_unaware_of_gone_regions
            )
        ):
            yield make_finding("region-gone-unheard", about, names=unaware)
        elif running := [status.node for status in statuses if status.node in names]:
            yield make_finding("region-gone-runs", about, region=region, names=running)
        elif names:
            yield make_finding("region-gone", about, region=region, names=names)


def ongoing_layout_change_findings(views: Sequence[NodeView]) -> Iterator[Finding]:
    """Yield one finding for each region with a layout change in progress."""
    layouts = [view.status.layout for view in views if view.status and view.status.layout]
    for region in dict.fromkeys(layout.region for layout in layouts):
        in_region = [
            layout
            for layout in layouts
            if layout.region == region and layout.node in layout.own_region_layout.ids
        ]
        newest = max(in_region, key=lambda layout: layout.own_region_layout.epoch, default=None)
        if newest is not None and not newest.own_region_layout.is_stable:
            current = [
                layout
                for layout in in_region
                if layout.own_region_layout.epoch == newest.own_region_layout.epoch
            ]
            yield _layout_change_finding(
                newest, current, [view.node.id for view in views if view.status]
            )


def _layout_change_finding(
    newest: LayoutView, current: Sequence[LayoutView], responding: Sequence[str]
) -> Finding:
    """Report a region's layout change as waiting for unresponsive nodes, stuck, or in progress.

    ``current`` has the reports of the nodes that know the latest layout, and ``newest`` is one of
    these reports. ``responding`` has the ids of all nodes that responded.
    """
    about = f"region {newest.region}"
    missing = [name for name in newest.own_region_layout.ids if name not in responding]
    if newest.wait_reason_by_node and missing:
        return make_finding("layout-waits", about, names=missing)
    longest = max(current, key=lambda layout: layout.since_last_progress_s)
    if longest.since_last_progress_s >= LAYOUT_STUCK_AFTER_S:
        left = [
            format_count(longest.total - longest.done, "partition"),
            *longest.data_left_to_hand_over,
        ]
        left += [f"the new layout to send to {name}" for name in longest.nodes_with_outdated_layout]
        return make_finding(
            "layout-stuck",
            about,
            for_s=longest.since_last_progress_s,
            slowest=longest.node,
            left=left,
        )
    return make_finding(
        "layout",
        about,
        left=newest.moves_total - count_moved_replicas(current),
        count=newest.moves_total,
        phase=newest.own_region_layout.phase_description,
        others=list(newest.wait_reason_by_node),
    )


# Settings
