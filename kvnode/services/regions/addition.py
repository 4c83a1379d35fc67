"""``RegionAddition`` adds a region to a running cluster, at an operator's request.

The region starts as one that was lost with all its disks, and has just been declared back. So it is
rebuilt, votes and serves in the stages of ``kvnode.services.regions.readmission``.

Rules
-----
1. Only one node, the *initiator*, adds regions, so that no name gets two layouts. It is the first
   member of the serving region with the smallest name.
2. Every check comes before the first change. The new nodes are reached as a client reaches them,
   so a request that fails leaves no trace.
3. The name of a region is never used again, because its counters and its documents' homes remain.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from kvnode.errors import AdminRequestRefused, MalformedAdminRequest
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.requests import Requester
from kvnode.rpc.schema import Empty
from kvnode.rpc.transport import DIAL_TIMEOUT_S, Transport
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.layout.changes import check_new_node
from kvnode.services.membership.upgrade import RollingUpgrade
from kvnode.services.regions.gone_region_tracker import GoneRegionTracker
from kvnode.state.region_states import Listing
from kvnode.topology.formats import CHANGED_REGIONS_FORMAT
from kvnode.topology.layout import build_added_layout
from kvnode.topology.settings import NODES_MAX, REGIONS_MAX, NodeSettings, host_and_port
from kvnode.views.formatting import format_count
from kvnode.views.regions import NewRegion

_CONNECT_TIMEOUT_S: Final = 2 * DIAL_TIMEOUT_S + 1


class RegionAddition(ServiceBase):
    """Checks a new region, and announces it."""

    def __init__(
        self, context: ServiceContext, tracker: GoneRegionTracker, upgrade: RollingUpgrade
    ) -> None:
        super().__init__(context)
        self._tracker, self._upgrade = tracker, upgrade
        self._region_states = context.node_state.region_states

    @property
    def initiator(self) -> str:
        """The node of rule 1, or "" if no region serves."""
        serving = self._region_states.successors_of("")
        return self._rings.layouts[min(serving)].ids[0] if serving else ""

    async def add(self, new: NewRegion) -> None:
        """Add a region, and return once that is durable. Repeating the request has no effect.

        Raises MalformedAdminRequest or AdminRequestRefused, and has changed nothing then.
        """
        if not self._is_added(new):
            self._check(new)
            if not new.dry_run:
                await self._require_waiting_nodes(new.nodes)
            await self._upgrade.require_support_of(CHANGED_REGIONS_FORMAT, "adding a region")
        # The same request may have arrived twice.
        if not (new.dry_run or self._is_added(new)):
            self._check(new)
            placement = self._settings.initial_placement
            layout = build_added_layout(new.nodes, self._rings.partitions, new.copies, placement)
            self._upgrade.raise_format(CHANGED_REGIONS_FORMAT, source="an operator")
            self._tracker.announce(self._region_states.counters_that_add(layout.region), layout)
        await self._disk.wait_until_durable()

    def _is_added(self, new: NewRegion) -> bool:
        region = new.nodes[0].region
        layout = self._rings.layouts.get(region)
        return (
            layout is not None
            and self._region_states.listing_of(region) is Listing.ADDED
            and {*layout.ids} == {node.id for node in new.nodes}
        )

    def _check(self, new: NewRegion) -> None:
        region, states = new.nodes[0].region, self._region_states
        self._check_shape(new)
        if problem := states.describe_own_problem():
            raise AdminRequestRefused(f"{problem}; use another region's node")
        if region in self._rings.layouts:
            raise AdminRequestRefused(f"the cluster already has a region {region}")
        if states.was_ever_known(region):
            raise AdminRequestRefused(f"the cluster once had a region {region}; choose a new name")
        if changing := [*states.returning_regions, *states.retiring_regions]:
            raise AdminRequestRefused(
                f"region {changing[0]} is still joining or retiring; wait until that has finished"
            )
        if self._node != self.initiator:
            raise AdminRequestRefused(
                f"only {self.initiator} can add a region; send it the request"
            )
        if self._disk.out_of_space:
            raise AdminRequestRefused(f"the disk of {self._node} is full: free space on it first")
        if len(self._rings.layouts) >= REGIONS_MAX:
            raise AdminRequestRefused(f"a cluster can have at most {REGIONS_MAX} regions")
        if len(self._rings.nodes) + len(new.nodes) > NODES_MAX:
            raise AdminRequestRefused(f"a cluster can have at most {NODES_MAX} nodes")
        # A single node listens on loopback until its first peers run.
        for node in () if new.dry_run else new.nodes:
            check_new_node(node, self._context.node_settings, self._rings)

    def _check_shape(self, new: NewRegion) -> None:
        region, count = new.nodes[0].region, len(new.nodes)
        if any(node.region != region for node in new.nodes):
            raise MalformedAdminRequest("the nodes are in several regions; add one at a time")
        ((name, occurrences),) = Counter(node.id for node in new.nodes).most_common(1)
        if occurrences > 1:
            raise MalformedAdminRequest(f"two nodes have the id {name}; give each its own id")
        # A request's level or a default quorum must be possible in every region.
        copies = max(new.copies, *(layout.copies for layout in self._rings.layouts.values()))
        needed = format_count(copies, "copy", "copies")
        if count < copies:
            raise AdminRequestRefused(
                f"a region keeps {needed} of a document, each on its own node, but region "
                f"{region} would have {format_count(count, 'node')}; name {copies} or more"
            )
        if new.copies < copies:
            raise AdminRequestRefused(f"region {region} needs {needed}, as the others have")

    async def _require_waiting_nodes(self, nodes: Sequence[NodeSettings]) -> None:
        """Raise AdminRequestRefused unless each node runs, and waits for its region (rule 2)."""
        all_connected = asyncio.Event()

        def on_peer_change(*_: object) -> None:
            if all(client.connected(node.node_id) for node in nodes):
                all_connected.set()

        addresses = {node.node_id: (node.host, node.rpc_port) for node in nodes}
        client = self._transport.new_client_transport(on_peer_change, addresses)
        try:
            client.dial_all()
            with suppress(TimeoutError):
                await asyncio.wait_for(all_connected.wait(), _CONNECT_TIMEOUT_S)
            problems = await asyncio.gather(*(self._find_problem(client, node) for node in nodes))
        finally:
            await client.close()
        if problem := next(filter(None, problems), ""):
            raise AdminRequestRefused(problem)

    async def _find_problem(self, client: Transport, node: NodeSettings) -> str:
        address = host_and_port(node.host, node.rpc_port)
        unreachable = f"{self._node} cannot reach {node.id} at {address}"
        if refusal := client.handshake_failures.get(node.id):
            return f"{unreachable}: {refusal.reason}"
        if not client.connected(node.node_id):
            return f"{unreachable}; start it, and open that port to the other regions"
        if not client.supports_format(node.node_id, CHANGED_REGIONS_FORMAT):
            return f"{node.id} runs an earlier release; install this one on {node.host}"
        report = await Requester(client, self._clock).send(node.node_id, Op.REGIONS, Empty())
        if isinstance(report, RpcFailure):
            return f"{unreachable}: {report.detail}"
        if report.region != node.region or not report.is_outside:
            return (
                f"{node.id} does not wait to join region {node.region}; install it again with the "
                "file that `stele add` writes"
            )
        return ""
