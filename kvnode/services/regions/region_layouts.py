"""``RegionLayouts`` gives a node the layouts of exactly the regions that its counters name.

A cluster file has only the founders. The counters list all regions once one has been added or has
retired (``kvnode.state.region_states``, rule 5), so no file has to change, and no node restarts.

Rules
-----
1. Before a node sends counters that list a region, it *offers* that region's layout to each peer
   that may lack it. Later layouts spread as usual (``kvnode.services.layout.phases``).
2. An offer has no effect until the counters arrive. So the layout and the counters are stored in
   one batch, and a node never sees a new region as one that already votes.
3. A region that has left is removed from the rings, except on its own nodes.
4. A founder's layout is stored once it is listed, because a later file may lack that region.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

from kvnode.rpc.connection import Handler, Responder
from kvnode.rpc.dispatch import route, route_with_sender
from kvnode.rpc.operations import Op
from kvnode.rpc.region_messages import RegionLayoutOffer, RegionsReport
from kvnode.rpc.response_types import DONE
from kvnode.rpc.schema import Empty
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.state.region_states import RegionStates, left_regions, listed_regions
from kvnode.topology.ids import NodeId
from kvnode.topology.layout import ADDED_REGION_EPOCH, Layout
from kvnode.topology.rings import LayoutVersion, Rings
from kvnode.topology.settings import CurrentRegions


def current_regions(rings: Rings, states: RegionStates) -> CurrentRegions:
    """Return the regions as the document service must see them."""
    with_own_writes = (rings.layouts[name] for name in rings.layouts if states.has_own_writes(name))
    return CurrentRegions(
        tuple(rings.layouts),
        tuple(filter(states.has_retired, left_regions(states.state_counters))),
        sum(layout.copies_in_effect for layout in with_own_writes),
    )


class RegionLayouts(ServiceBase):
    """Exchanges the first layouts of listed regions, for ``GoneRegionTracker``."""

    def __init__(
        self,
        context: ServiceContext,
        install_layout: Callable[[Layout], None],
        on_removed: Callable[[], None],
    ) -> None:
        super().__init__(context)
        self._install_layout, self._on_removed = install_layout, on_removed
        self._region_states = context.node_state.region_states
        self._offered: dict[str, Layout] = {}

    def keep(self, layout: Layout) -> None:
        """Keep a layout for the counters that follow it (rule 2)."""
        if not self._rings.has_real_layout(layout.region):
            self._offered[layout.region] = layout

    def offer_to_new_peer(self, peer: NodeId, versions: Sequence[LayoutVersion]) -> None:
        epochs = {region: epoch for region, epoch, _ in versions}
        for layout in self._layouts_of(listed_regions(self._region_states.state_counters)):
            if epochs.get(layout.region, 0) < min(layout.epoch, ADDED_REGION_EPOCH):
                self._offer(layout, peer)

    def store_and_offer(self, regions: Iterable[str]) -> None:
        """Apply rules 1 and 4 to regions that have just been listed."""
        for layout in self._layouts_of(regions):
            self._node_state.put_layout(layout)
            self._offer(layout, None)

    def _layouts_of(self, regions: Iterable[str]) -> list[Layout]:
        return [self._rings.layouts[name] for name in regions if self._rings.has_real_layout(name)]

    def _offer(self, layout: Layout, peer: NodeId | None) -> None:
        request, deadline_s = RegionLayoutOffer(layout.encoded), self._request_deadline_s()
        self._transport.broadcast(
            Op.REGION_LAYOUT, request, deadline_s, only=peer, size_bytes=len(layout.encoded)
        )

    def unlisted_among(self, counters: Mapping[str, int]) -> list[str]:
        """Return the regions that ``counters`` list, and that this node's counters do not."""
        return [
            name for name in listed_regions(counters) if not self._region_states.listing_of(name)
        ]

    def require_layouts_for(self, counters: Mapping[str, int]) -> None:
        """Raise ValueError if a peer has broken rule 1, which makes it connect again."""
        for region in self.unlisted_among(counters):
            is_known = self._rings.has_real_layout(region) or region in self._offered
            if not (is_known or self._region_states.has_left(region)):
                raise ValueError(f"region {region} is listed, but its layout was not offered")

    def apply_counters(self) -> bool:
        """Add and remove the regions that the counters name. Returns whether there were any."""
        states, rings, outbox = self._region_states, self._rings, self._replica.outbox
        counters = states.state_counters
        added = [name for name in listed_regions(counters) if name in self._offered]
        layouts = [self._offered.pop(name) for name in added]
        layouts = [layout for layout in layouts if not rings.has_real_layout(layout.region)]
        others = [name for name in rings.layouts if name != self._region]
        removed = [name for name in left_regions(counters) if name in others]
        if not (layouts or removed):
            return False
        others += [layout.region for layout in layouts if layout.region != self._region]
        states.set_other_regions([name for name in others if name not in removed])
        for layout in layouts:
            if layout.region != self._region:
                outbox.resume_region(layout.region)
                if states.is_gone(layout.region):
                    outbox.remove_region(layout.region)
        # What follows from one layout may refer to the others.
        for layout in layouts:
            if layout.region != self._region:
                rings.install_layout(layout)
        for layout in layouts:
            self._install_layout(layout)
        for region in removed:
            rings.remove_region(region)
            outbox.remove_region(region)
            self._log.info("region.left", region=region)
        if removed:
            self._on_removed()
        return True

    def handlers(self) -> dict[int, Handler]:
        return route_with_sender(Op.REGION_LAYOUT, self._handle_offer) | route(
            Op.REGIONS, self._handle_query
        )

    def _handle_offer(
        self, connection: Responder[Empty], request_id: int, peer: NodeId, offer: RegionLayoutOffer
    ) -> None:
        if peer not in self._rings.region_of:
            raise ValueError(f"{peer!r} is not a node, so it may not offer a region's layout")
        if layout := self._rings.decode_layout_if_newer(offer.encoded_layout, may_be_unknown=True):
            self.keep(layout)
        connection.reply(request_id, DONE, 0)

    def _handle_query(
        self, connection: Responder[RegionsReport], request_id: int, _: float, _request: Empty
    ) -> None:
        states = self._region_states
        regions = current_regions(self._rings, states)
        report = RegionsReport(
            self._region,
            states.is_outside,
            states.describe_own_problem(),
            regions.names,
            regions.retired_names,
            regions.replica_count,
        )
        connection.reply(request_id, report, 256)
