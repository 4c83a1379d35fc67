"""Derives a cluster's current nodes from what some nodes report, and from an operator's file.

Rules
-----
1. For each region, the report with the newest layout counts.
2. A node that is ready at the file's address keeps that address. Otherwise an address that was
   registered in the cluster comes first, then the file's, and last the one that a peer uses.
3. A node of the file has departed only if a ready node reports a changed layout without it. A
   founder on an empty disk reports the first layout, which proves nothing about later nodes.
4. The nodes of an *absent* region count as departed even if they respond, because nothing that they
   are told reaches the cluster. Such a region has left, or is unknown to a ready node.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from kvnode.topology.settings import NodeSettings


class RegionMembers(msgspec.Struct, frozen=True):
    """The ids of a region's members, in one version of its layout."""

    epoch: int
    members: list[str]


class ClusterView(msgspec.Struct, frozen=True):
    """Response to ``GET /admin/cluster``: the members of all regions, and their addresses."""

    node: str
    ready: bool
    regions: dict[str, RegionMembers]
    #: The members, and the nodes that are staged to join.
    nodes: list[NodeSettings]
    #: The nodes whose address ``stele add`` or ``stele replace`` has registered.
    registered: list[str] = []
    staged: list[str] = []
    gone_regions: list[str] = []
    #: Regions that have retired, or that an operator has made the cluster forget.
    left_regions: list[str] = []
    #: The regions that belong to the cluster whatever a file says, until they have left.
    listed_regions: list[str] = []


class Roster(msgspec.Struct, frozen=True):
    """All nodes that the file or the cluster knows."""

    #: With their current addresses. The file's nodes come first, in the file's order.
    nodes: tuple[NodeSettings, ...]
    #: The file's nodes that are neither members nor staged to join and did not respond, and those
    #: of absent regions.
    departed: frozenset[str] = frozenset()
    #: The nodes whose address was registered in the cluster.
    registered: frozenset[str] = frozenset()
    staged: frozenset[str] = frozenset()
    gone_regions: tuple[str, ...] = ()
    #: The regions that have left, and those of the file that have yet to be added.
    absent_regions: frozenset[str] = frozenset()
    #: As in ``ClusterView``.
    listed_regions: frozenset[str] = frozenset()

    @property
    def regions(self) -> tuple[str, ...]:
        """The regions that belong to the cluster, including those that are declared gone."""
        names = dict.fromkeys(node.region for node in self.nodes)
        return tuple(name for name in names if name not in self.absent_regions)

    @property
    def current(self) -> list[NodeSettings]:
        """The nodes that have not departed."""
        return [node for node in self.nodes if node.id not in self.departed]


def build_roster(in_file: Sequence[NodeSettings], views: Sequence[ClusterView]) -> Roster:
    """Combine a file's nodes with the views that were fetched from their addresses."""
    views = sorted(views, key=lambda view: not view.ready)
    ready = [view for view in views if view.ready]
    layouts, filed = _newest_layouts(views), {node.region for node in in_file}
    absent = {region for view in views for region in view.left_regions}
    if confirmed := {view.node for view in ready}:
        absent |= filed.difference(layouts, (n.region for n in in_file if n.id in confirmed))
    declared = dict.fromkeys(region for view in views for region in view.gone_regions)
    gone = tuple(region for region in declared if region not in absent)
    listed = {region for view in views for region in view.listed_regions} - absent
    # `stele forget` removes a lost region from the file, but its layout stays on the nodes.
    forgotten = absent | (set(gone) - filed - listed)
    staged = dict.fromkeys(name for view in views for name in view.staged)
    current = (
        dict.fromkeys(
            name
            for region in layouts
            if region not in forgotten
            for name in layouts[region].members
        )
        | staged
    )
    reported = {node.id: node for view in reversed(views) for node in view.nodes}
    registered = _registered_addresses(ready or views)
    nodes = {node.id: node for node in in_file}
    for name in current:
        if name not in nodes and name in reported:
            nodes[name] = replace(registered.get(name, reported[name]), joins=True)
        elif name in registered and name not in confirmed:
            at = registered[name]
            nodes[name] = replace(
                nodes[name],
                host=at.host,
                http_port=at.http_port,
                rpc_port=at.rpc_port,
                ops_port=at.ops_port,
            )
    changed = {region for region, layout in _newest_layouts(ready).items() if layout.epoch > 1}
    departed = frozenset(node.id for node in in_file if node.region in changed).difference(
        current, (view.node for view in views)
    )
    return Roster(
        tuple(nodes.values()),
        departed.union(node.id for node in in_file if node.region in absent),
        frozenset(registered),
        frozenset(staged),
        gone,
        frozenset(absent),
        frozenset(listed),
    )


def _newest_layouts(views: Sequence[ClusterView]) -> dict[str, RegionMembers]:
    return {
        region: max(
            (view.regions[region] for view in views if region in view.regions),
            key=lambda layout: (layout.epoch, len(layout.members)),
        )
        for region in dict.fromkeys(region for view in views for region in view.regions)
    }


def _registered_addresses(views: Sequence[ClusterView]) -> dict[str, NodeSettings]:
    """Return each node that has a registered address, as most of the views report it."""
    reports: dict[str, Counter[NodeSettings]] = defaultdict(Counter)
    for view in views:
        names = set(view.registered)
        for node in view.nodes:
            if node.id in names:
                reports[node.id][node] += 1
    return {name: counts.most_common(1)[0][0] for name, counts in reports.items()}
