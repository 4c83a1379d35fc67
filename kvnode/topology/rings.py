"""The layouts and rings of all regions, as one node or command knows them."""

from collections.abc import Iterable
from typing import Final

from kvnode.topology.ids import NodeId, PartitionId
from kvnode.topology.layout import Layout, build_initial_layout, decode_layout
from kvnode.topology.ring import Ring
from kvnode.topology.settings import ClusterSettings

#: A region's name, with the epoch and the digest of its layout.
LayoutVersion = tuple[str, int, bytes]


class _ByRegion[Value](dict[str, Value]):
    """A dictionary that still has the last value of a removed region, for work in flight."""

    def __init__(self) -> None:
        self.former: dict[str, Value] = {}

    def __missing__(self, region: str) -> Value:
        return self.former[region]

    def remove(self, region: str) -> None:
        self.former[region] = self.pop(region)


class Rings:
    """The newest known layout and ring of each region. All regions have the same partitions.

    A request needs only its own region's ring. The other rings are needed for irreversible
    decisions, such as purging a tombstone or dropping a stale copy, which involve the replicas in
    all regions.

    Layouts change while a node runs (``kvnode.topology.layout``). After ``install_layout`` has
    installed a new layout, callers must discard any results that they have cached.

    Args:
        region_of: The region of each node, including nodes that are not members yet.
        added_region: The process's own region, if that is no founder. Its first layout is only a
            *placeholder*, until a peer sends the real one.
    """

    def __init__(
        self, layouts: Iterable[Layout], region_of: dict[NodeId, str], added_region: str = ""
    ) -> None:
        self.layouts: Final = _ByRegion[Layout]()
        self.layouts.update((layout.region, layout) for layout in layouts)
        self.added_region: Final = added_region
        #: The replication factor of the first layouts, which come from the cluster file.
        self.initial_copies: Final = min(layout.copies for layout in self.layouts.values())
        self.by_region: Final = _ByRegion[Ring]()
        #: The region of every node that was ever known, because a departed node may still be
        #: connected.
        self.region_of: Final = dict(region_of)
        self._versions: dict[str, LayoutVersion] = {}
        for layout in list(self.layouts.values()):
            self.install_layout(layout)

    def copy(self) -> Rings:
        return Rings(self.layouts.values(), self.region_of, self.added_region)

    def install_layout(self, layout: Layout) -> None:
        """Replace a region's layout and ring, without checking that ``layout`` is newer."""
        self.layouts[layout.region] = layout
        self._versions[layout.region] = (layout.region, layout.epoch, layout.digest())
        self.by_region[layout.region] = layout.ring()
        self.region_of.update(dict.fromkeys(layout.ids, layout.region))

    def remove_region(self, region: str) -> None:
        self.layouts.remove(region)
        self.by_region.remove(region)
        del self._versions[region]

    def has_real_layout(self, region: str) -> bool:
        """Return whether a region is known, and its layout is no placeholder."""
        layout = self.layouts.get(region)
        return layout is not None and (region != self.added_region or layout.epoch > 1)

    def decode_layout_if_newer(
        self, encoded: bytes, *, may_be_unknown: bool = False
    ) -> Layout | None:
        """Decode a layout, and return it if it is newer than its region's current layout.

        Returns None otherwise. The layout of an unknown region counts only with ``may_be_unknown``.

        Raises:
            ValueError: The layout is malformed, or belongs to another cluster.
        """
        layout = decode_layout(encoded)
        if layout.partitions != self.partitions:
            raise ValueError(
                f"the layout belongs to another cluster: its partition count is "
                f"{layout.partitions}, but this cluster's is {self.partitions}"
            )
        known = self.layouts.get(layout.region)
        is_newer = may_be_unknown if known is None else layout.sort_key() > known.sort_key()
        return layout if is_newer else None

    @property
    def partitions(self) -> int:
        return next(iter(self.by_region.values())).partitions

    @property
    def nodes(self) -> list[NodeId]:
        return [node for layout in self.layouts.values() for node in layout.ids]

    def nodes_of(self, region: str) -> list[NodeId]:
        return list(self.layouts[region].ids)

    def owners(self, partition: int) -> list[NodeId]:
        """Return a partition's replicas in all regions, grouped by region."""
        rings = self.by_region.values()
        return [owner for ring in rings for owner in ring.primaries(PartitionId(partition))]

    def owners_in_region(self, region: str, partition: int) -> tuple[NodeId, ...]:
        return self.by_region[region].primaries(PartitionId(partition))

    def nodes_in_read_order(self, region: str, partition: int) -> list[NodeId]:
        """Return all nodes of a region, starting with those that serve reads of a partition."""
        readers = self.by_region[region].replicas_serving_reads(PartitionId(partition))
        return list(dict.fromkeys([*readers, *self.nodes_of(region)]))

    def partitions_of(self, node: NodeId) -> tuple[PartitionId, ...]:
        return self.by_region[self.region_of[node]].partitions_of(node)

    def other_regions(self, node: NodeId) -> list[str]:
        return [region for region in self.by_region if region != self.region_of[node]]

    @property
    def layout_versions(self) -> list[LayoutVersion]:
        """The version of each region's layout. Nodes with equal versions agree on all owners."""
        return list(self._versions.values())


def build_initial_rings(settings: ClusterSettings, own_region: str = "") -> Rings:
    """Build the founders' first layouts from the cluster file, for a process in ``own_region``."""
    replication, founders = settings.replication, settings.founding_region_names
    added = "" if own_region in founders else own_region
    layouts = [
        build_initial_layout(
            region,
            [node for node in settings.region_nodes(region) if region == added or not node.joins],
            replication.partitions,
            replication.copies,
            settings.initial_placement,
        )
        for region in settings.region_names
        if region in founders or region == added
    ]
    return Rings(layouts, {node.node_id: node.region for node in settings.node}, added)
