"""Diagnoses the problems that no single node can see.

``diagnose`` combines them with the findings that nodes report about themselves.

Rules
-----
1. A node that lost its database, or set it aside as corrupt, fences its partitions until it has
   rebuilt them from another replica. If no unfenced replica is up, it waits indefinitely.
2. A problem of a whole region is reported once, not for each of its nodes. Nodes that are cut off
   from the same peers also share one finding.
3. A node counts as running if it responds here, or if another node is connected to it.
4. Network problems are listed first, because they cause pending hints, late repairs and lost
   quorums.
5. Each host has its own cluster file, and some settings work only if all nodes agree: a node
   without the identity provider rejects its users. Machine-specific limits may differ.
"""

from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from math import inf
from typing import Any, Final

from msgspec import UNSET

from kvnode.topology.settings import ClusterSettings
from kvnode.views.catalog import Code
from kvnode.views.cluster import BEHIND_S, NodeState, NodeView, Pair, gone_regions, region_pairs
from kvnode.views.findings import Finding, Severity, found
from kvnode.views.formatting import counted
from kvnode.views.layout import LayoutView, copies_in_one_zone, moved
from kvnode.views.nodes import NodeStatus
from kvnode.views.rejections import classify

#: The owners of each partition of a region.
Owners = Sequence[Sequence[str]]
#: For each node, the peers to which it has no connection in either direction.
_Apart = Mapping[str, frozenset[str]]
#: The response to ``GET /admin/settings``: the tables of a node's cluster file, by name.
Tables = Mapping[str, Mapping[str, Any]]

#: Backups run daily, and one may take two hours longer than the previous one.
_BACKUP_OLD_S: Final = 26 * 3600.0
#: Two disconnected nodes are reported after this time. A normal reconnect is faster.
APART_S: Final = 3.0
#: An outbox for another region is reported once this share of it is used.
_OUTBOX_WARNING_SHARE: Final = 0.5
#: A layout change is reported as stuck after this long without progress.
LAYOUT_STUCK_S: Final = 300.0
#: Tables that may depend on the machine (rule 5).
_MACHINE_SPECIFIC: Final = frozenset({"storage", "http", "trace", "log", "edge"})
#: Settings that are file paths. The paths may differ, but either all hosts or none must set them.
#: ``jwks`` may also be a URL, which must be the same everywhere.
_FILES: Final = frozenset({("tls", "certificate"), ("tls", "key"), ("auth", "jwks")})


def diagnose(
    settings: ClusterSettings,
    views: Sequence[NodeView],
    owners: Mapping[str, Owners] | None = None,
    besides: Sequence[Finding] = (),
) -> list[Finding]:
    """Return all findings, worst first.

    Args:
        owners: The replicas of each partition, by region. May be None if no node is fenced.
        besides: Findings from other sources, to be sorted in.
    """
    copies = list(_copies(owners or {}, views))
    stuck = {name for one in copies for name in one.nodes}
    returned = {one: None for view in views if view.status for one in view.status.returned.items()}
    findings = [
        *besides,
        *_broken_links(views),
        *_rejected_handshakes(views),
        *(found("returned", name, host=host) for name, host in returned),
        *copies,
        *_nodes(views, stuck),
        *region_findings(settings, views),
        *layout_findings(views),
        *_zones(settings, views),
        *_hints(views),
        # A local cluster is for experiments, and needs no backups.
        *_backups(views if settings.secure else []),
    ]
    order = list(Severity)
    return sorted(findings, key=lambda finding: order.index(finding.severity))


def _nodes(views: Sequence[NodeView], stuck: Container[str]) -> Iterator[Finding]:
    """Yield each node's findings. Nodes that are down come first, because others wait for them.

    Args:
        stuck: Nodes that cannot be rebuilt. That is already reported, so it is not repeated here.
    """
    told = {*gone_regions(views), *silent_regions(views)}
    order = [*reversed(NodeState)]
    # Several nodes may report the same finding about another node.
    of_others: dict[tuple[str, ...], Finding] = {}
    for view in sorted(views, key=lambda one: order.index(one.state)):
        if view.node.region in told:
            continue
        is_reported = view.node.id in stuck and view.status and len(view.status.reasons) == 1
        if view.trouble and not is_reported:
            yield view.trouble
        for one in view.findings:
            of_others.setdefault((one.code, *one.nodes, str(one.values.get("why"))), one)
    yield from of_others.values()


def _copies(owners_of: Mapping[str, Owners], views: Sequence[NodeView]) -> Iterator[Finding]:
    """Report fenced partitions: first those that are stuck (rule 1), then those being rebuilt."""
    gone = gone_regions(views)
    # A region that was declared gone rebuilds nothing, and is no source for the others.
    said = {v.node.id: v.status for v in views if v.status and v.status.region not in gone}
    untrusted = {name: set(status.fenced) for name, status in said.items()}
    rings = [owners for region, owners in owners_of.items() if region not in gone]
    waits: dict[tuple[str, ...], set[int]] = {}
    for partition, each_region in enumerate(zip(*rings, strict=True)):
        owners = tuple(sorted(owner for owners in each_region for owner in owners))
        waiting = [owner for owner in owners if partition in untrusted.get(owner, ())]
        if waiting and all(owner in waiting or owner not in untrusted for owner in owners):
            waits.setdefault(owners, set()).add(partition)
    for owners, partitions in waits.items():
        silent = [owner for owner in owners if owner not in untrusted]
        documents = {one: said[one].documents_estimate or 0 for one in owners if one in said}
        fullest = max(documents, key=lambda one: documents[one])
        code: Code = "copies-silent" if silent else "copies-doubted"
        yield found(code, *(silent or owners), count=len(partitions), fullest=fullest)
    for name, its in untrusted.items():
        rebuilt, layout = its.difference(*waits.values()), said[name].layout
        # Partitions that a layout change has yet to copy to the node are fenced too.
        is_filled = layout and layout.own.phase == "fill"
        if len(rebuilt) > (layout.total - layout.done if layout and is_filled else 0):
            yield found("rebuild", name, count=len(rebuilt))


def _hints(views: Sequence[NodeView]) -> Iterator[Finding]:
    kept: dict[str, dict[str, int]] = {}
    for view in views:
        for target, held in view.status.hints.items() if view.status else ():
            kept.setdefault(target, {})[view.node.id] = held.count
    for target, by_keeper in kept.items():
        yield found("hints", target, count=sum(by_keeper.values()), others=list(by_keeper))


def _zones(settings: ClusterSettings, views: Sequence[NodeView]) -> Iterator[Finding]:
    """Find regions in which the loss of one zone leaves documents without a majority of copies.

    A region with a single zone does not use zones, and is not reported.
    """
    outside = {view.node.id for view in views if view.state is NodeState.OUTSIDE}
    nodes = {node.id: node for node in (*settings.node, *(view.node for view in views))}
    members = [node for node in nodes.values() if node.id not in outside]
    for region in settings.region_names:
        node_zones = [node.zone for node in members if node.region == region]
        zones = sorted(set(node_zones))
        if len(zones) < 2 or region in gone_regions(views):
            continue
        copies = min(settings.replication.copies, len(node_zones))
        shared = copies_in_one_zone(len(zones), copies)
        if shared > 1 and 2 * shared >= copies:
            yield found("zones", f"region {region}", zones=zones, count=shared, copies=copies)


def _backups(views: Sequence[NodeView]) -> Iterator[Finding]:
    """Report a backup that is too old or missing."""
    said = [view.status for view in views if view.status]
    ages_s = [one.backup_age_s for one in said if one.backup_age_s is not UNSET]
    known_s = [age_s for age_s in ages_s if isinstance(age_s, float)]
    if known_s and min(known_s) >= _BACKUP_OLD_S:
        yield found("backup", "documents", for_s=min(known_s))
    elif ages_s and not known_s and any(one.documents_estimate for one in said):
        yield found("no-backup", "documents")


# Nodes that reject each other, or are running but disconnected


def _rejected_handshakes(views: Sequence[NodeView]) -> Iterator[Finding]:
    """Attribute failed handshakes to as few nodes as possible, with one finding for each."""
    pairs: dict[tuple[str, str], tuple[str, str]] = {}
    for view in views:
        codes = view.status.refused_codes if view.status else {}
        for peer, reason in view.status.refused.items() if view.status else ():
            first, second = sorted((view.node.id, peer))
            pairs.setdefault((first, second), (reason, classify(reason, codes.get(peer)).value))
    while pairs:
        ((suspect, _),) = Counter(node for pair in pairs for node in pair).most_common(1)
        its = [pair for pair in pairs if suspect in pair]
        others = [second if first == suspect else first for first, second in its]
        reason, code = pairs[its[0]]
        yield found("hellos", suspect, others=others, why=reason, rejection=code)
        pairs = {pair: why for pair, why in pairs.items() if pair not in its}


def lost(status: NodeStatus) -> dict[str, float]:
    """Return, for each disconnected peer of a node, the seconds since the disconnection."""
    if status.apart is not UNSET:
        return status.apart
    # An older release reports only its own region, and no durations.
    return {one.id: inf for one in status.members if not one.connected}


def _apart(views: Sequence[NodeView]) -> _Apart:
    """Return the nodes that are running but cannot reach each other.

    Pairs of regions that are completely cut off are omitted, because they get their own finding.
    """
    region_of = {view.node.id: view.node.region for view in views}
    said = {
        view.node.id: view.status
        for view in views
        if view.status and view.state is not NodeState.OUTSIDE
    }
    running = set(said)
    for status in said.values():
        known = region_of if status.apart is not UNSET else [one.id for one in status.members]
        running.update(name for name in known if name not in lost(status))
    cut = cut_pairs(views)
    apart: dict[str, set[str]] = {}
    for name, status in said.items():
        for peer, for_s in lost(status).items():
            between = frozenset((status.region, region_of.get(peer, status.region)))
            if (
                peer in running
                and for_s >= APART_S
                and between not in cut
                # Rejected handshakes get their own finding, and a region that was declared gone is
                # disconnected on purpose.
                and peer not in status.refused
                and between.isdisjoint(status.gone)
            ):
                apart.setdefault(name, set()).add(peer)
                apart.setdefault(peer, set()).add(name)
    return {node: frozenset(others) for node, others in apart.items()}


def _broken_links(views: Sequence[NodeView]) -> Iterator[Finding]:
    """One finding for all nodes that are cut off from the same others (rule 2)."""
    unready = {view.node.id for view in views if view.state is NodeState.NOT_READY}
    for these, those in _groups(_apart(views)):
        every = dict.fromkeys((*these, *those))
        nodes = [view.node for view in views if view.node.id in every]
        among = these == those or len(every) == 2
        yield found(
            "links" if among else "links-of",
            *(every if among else these),
            severity=Severity.WARNING if unready.isdisjoint(every) else Severity.CRITICAL,
            others=those,
            ports=list(dict.fromkeys(node.rpc_port for node in nodes)),
            hosts=list(dict.fromkeys(node.host for node in nodes)),
        )


def _groups(apart: _Apart) -> Iterator[tuple[list[str], list[str]]]:
    """Yield pairs of node groups that cannot reach each other.

    A group is paired with itself if its own nodes cannot reach each other.
    """
    alike: dict[frozenset[str], list[str]] = {}
    for node, others in apart.items():
        alike.setdefault(others | {node}, []).append(node)
    among = [its for its in alike.values() if len(its) > 1]
    alone = {node for its in among for node in its}
    alike = {}
    for node, others in apart.items():
        if node not in alone:
            alike.setdefault(others, []).append(node)
    groups = [*among, *alike.values()]
    for number, these in enumerate(groups):
        if these in among:
            yield these, these
        for those in groups[number + 1 :]:
            if those[0] in apart[these[0]]:
                yield these, those


# Links between regions, and layout changes


def silent_regions(views: Sequence[NodeView]) -> dict[str, list[str]]:
    """Return the nodes of each region that is unreachable from here, unless all regions are.

    Such a region gets one finding instead of one per node. A refused connection does not count,
    because it shows that the host is reachable and the node is down.
    """
    states: dict[str, dict[str, NodeState]] = {}
    for view in views:
        states.setdefault(view.node.region, {})[view.node.id] = view.state
    silent = {
        region: list(its)
        for region, its in states.items()
        if set(its.values()) == {NodeState.SILENT} and region not in gone_regions(views)
    }
    return silent if len(silent) < len(states) else {}


def cut_pairs(views: Sequence[NodeView]) -> dict[frozenset[str], list[Pair]]:
    """Return the replication state of each pair of regions that cannot reach each other."""
    cut: dict[frozenset[str], list[Pair]] = {}
    for pair in region_pairs(views):
        if pair.cut_off_since_ms is not None:
            cut.setdefault(frozenset((pair.source, pair.target)), []).append(pair)
    return cut


def region_findings(settings: ClusterSettings, views: Sequence[NodeView]) -> Iterator[Finding]:
    """Report problems between regions, based on each node's view of the other regions."""
    silent, cut = silent_regions(views), cut_pairs(views)
    for region, names in silent.items():
        its = [pair for pairs in cut.values() for pair in pairs if pair.target == region]
        yield found(
            "region-lost" if its else "region-silent",
            f"region {region}",
            region=region,
            names=names,
            others=[f"region {pair.source}" for pair in its],
            since_ms=max((pair.cut_off_since_ms or 0 for pair in its), default=0),
        )
    yield from _given_up(settings, views)
    for regions, its in cut.items():
        if regions.isdisjoint(silent):
            nodes = [node for one in regions for node in settings.region_nodes(one)]
            yield found(
                "region-cut-off",
                f"region {its[0].source}",
                region=its[0].target,
                since_ms=max(pair.cut_off_since_ms or 0 for pair in its),
                count=sum(pair.waiting for pair in its),
                ports=list(dict.fromkeys(node.rpc_port for node in nodes)),
            )
    for pair in region_pairs(views):
        source, is_cut = f"region {pair.source}", frozenset((pair.source, pair.target)) in cut
        if pair.lag_s is not None and pair.lag_s > BEHIND_S and not is_cut:
            slowest, lag_s = pair.slowest or source, pair.lag_s
            about = f"region {pair.target}"
            yield found("region-behind", about, region=pair.source, slowest=slowest, lag_s=lag_s)
        if pair.fullness >= _OUTBOX_WARNING_SHARE:
            yield found("region-log", source, region=pair.target, fullness=pair.fullness)
        if pair.comparisons_owed:
            yield found("region-owed", source, region=pair.target, count=pair.comparisons_owed)


def _given_up(settings: ClusterSettings, views: Sequence[NodeView]) -> Iterator[Finding]:
    said = [view.status for view in views if view.status]
    gone = gone_regions(views)
    if gone and set(settings.region_names) <= set(gone):
        yield found("regions-gone", *(f"region {one}" for one in gone), region=gone[0])
        return
    for region in gone:
        about, names = f"region {region}", [node.id for node in settings.region_nodes(region)]
        told = [one for one in said if region in one.gone and one.region != region]
        if unheard := list(dict.fromkeys(node for one in told for node in one.unaware)):
            yield found("region-gone-unheard", about, names=unheard)
        elif running := [one.node for one in said if one.node in names]:
            yield found("region-gone-runs", about, region=region, names=running)
        elif names:
            yield found("region-gone", about, region=region, names=names)


def layout_findings(views: Sequence[NodeView]) -> Iterator[Finding]:
    """Yield one finding for each region with a layout change in progress."""
    said = [view.status.layout for view in views if view.status and view.status.layout]
    for region in dict.fromkeys(one.region for one in said):
        its = [one for one in said if one.region == region and one.node in one.own.ids]
        newest = max(its, key=lambda one: one.own.epoch, default=None)
        if newest is not None and not newest.own.is_stable:
            same = [one for one in its if one.own.epoch == newest.own.epoch]
            yield _layout_change_finding(
                newest, same, [view.node.id for view in views if view.status]
            )


def _layout_change_finding(
    newest: LayoutView, its: Sequence[LayoutView], answering: Sequence[str]
) -> Finding:
    about = f"region {newest.region}"
    missing = [name for name in newest.own.ids if name not in answering]
    if newest.waits_for and missing:
        return found("layout-waits", about, names=missing)
    longest = max(its, key=lambda one: one.still_s)
    if longest.still_s >= LAYOUT_STUCK_S:
        left = [counted(longest.total - longest.done, "partition"), *longest.held_back]
        left += [f"the new layout to send to {name}" for name in longest.unaware]
        return found("layout-stuck", about, for_s=longest.still_s, slowest=longest.node, left=left)
    return found(
        "layout",
        about,
        left=newest.moves_total - moved(its),
        count=newest.moves_total,
        phase=newest.own.in_words,
        others=list(newest.waits_for),
    )


# Settings


def settings_findings(said: Mapping[str, Tables]) -> Iterator[Finding]:
    """Yield one finding for each node whose settings differ from the majority's."""
    known = {name: _comparable(tables) for name, tables in said.items()}
    shared = set[tuple[str, str]].intersection(*map(set, known.values())) if known else set()
    differing: dict[str, list[str]] = {}
    for table, key in sorted(shared):
        values = {name: its[table, key] for name, its in known.items()}
        ((majority, _),) = Counter(values.values()).most_common(1)
        for name, value in values.items():
            if value != majority:
                differing.setdefault(name, []).append(f"[{table}] {key}")
    others = [name for name in known if name not in differing]
    for name, keys in differing.items():
        yield found("settings", name, others=others, keys=keys)


def _comparable(tables: Tables) -> dict[tuple[str, str], str]:
    said = {
        (table, key): repr(value)
        for table, its in tables.items()
        if table not in _MACHINE_SPECIFIC
        for key, value in its.items()
    }
    for one in _FILES.intersection(said):
        if "://" not in said[one]:
            said[one] = str(bool(tables[one[0]][one[1]]))
    return said
