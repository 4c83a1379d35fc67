"""Random layout changes, one after the other: nodes join, leave, or change weight.

Rules
-----
1. As an operator would, the test retries the request at the first member until it accepts a change.
2. The next change is requested as soon as the last one has ended.
"""

import asyncio
from contextlib import suppress
from functools import partial

from kvnode.errors import AdminRequestRefused
from kvnode.topology.layout import start_layout_change, start_raising_copies
from tests.simulation.plan import Trouble

_QUIET_S = (0.1, 6.0)
_ASK_EVERY_S = 0.5
_WEIGHTS = [0.5, 1.0, 2.0]
#: Each step of a change ends within this time once there are no more faults.
_STEP_S = 120.0
_RAISED_S = 600.0


class Changes(Trouble):
    """Makes one to three layout changes."""

    stream = "changes"

    def __init__(self, cluster):
        super().__init__(cluster)
        #: The first layout of each change that was begun.
        self.begun = []

    async def run(self):
        for _ in range(self._chance.randint(1, 3)):
            await asyncio.sleep(self._chance.uniform(*_QUIET_S))
            region = self._chance.choice(list(self._cluster.rings.by_region))
            wanted = self._wanted(region)
            await self._wait_for(partial(self._begin, region, *wanted))
            await self._wait_for(self._is_over)

    async def end(self):
        """Wait until the current layout change has finished on every member."""
        steps = sum(
            layout.replica_moves_left() > 0 for layout in self._cluster.rings.layouts.values()
        )
        copies = max(layout.copies for layout in self._cluster.rings.layouts.values())
        within_s = _STEP_S * (steps * copies + 1)
        await self._cluster.until(self._is_over, within_s, lambda: progress(self._cluster))

    async def _wait_for(self, met):
        # There is no event to wait for: the condition is given by the caller.
        while not (self._stopped or met()):  # noqa: ASYNC110
            await asyncio.sleep(_ASK_EVERY_S)

    def _wanted(self, region):
        """Draw the nodes that join and leave, and the new weights."""
        layout, chance = self._cluster.rings.layouts[region], self._chance
        own = self._cluster.settings.region_nodes(region)
        outside = [node.id for node in own if node.node_id not in layout.ids]
        add = chance.sample(outside, chance.randint(0, len(outside)))
        spare = len(layout.ids) + len(add) - layout.copies
        remove = chance.sample(layout.ids, chance.randint(0, min(spare, 2)))
        weights = {}
        if not (add or remove) or chance.random() < 0.2:
            weights = {chance.choice(layout.ids): chance.choice(_WEIGHTS)}
        return add, remove, weights

    def _begin(self, region, add, remove, weights):
        cluster = self._cluster
        first = cluster.nodes[cluster.rings.layouts[region].ids[0]]
        if not first.process.running or first.documents is None:
            return False
        layouts = first.serving.layouts
        joining = [node for node in cluster.settings.node if node.id in add]
        try:
            layout = start_layout_change(
                layouts.own_region_layout, add=joining, remove=remove, weights=weights
            )
            first.process.call(layouts.begin_layout_change, layout)
        except AdminRequestRefused, ValueError:
            return False
        cluster.note(f"owners in {region} change: +{add} -{remove} {weights}")
        self.begun.append(layout)
        return True

    def _is_over(self):
        cluster = self._cluster
        for layout in cluster.rings.layouts.values():
            if not layout.is_stable:
                return False
            for machine in map(cluster.nodes.__getitem__, layout.ids):
                if not machine.process.running or machine.documents is None:
                    return False
                if not {*machine.serving.layouts.versions} >= {*cluster.rings.layout_versions}:
                    return False
        return True


class Raises(Changes):
    """Lets all nodes join, and raises each region's replication factor to ``copies``.

    The regions start at different times, and each goes there at once or step by step.
    """

    stream = "raises"

    def __init__(self, cluster, copies):
        super().__init__(cluster)
        self._copies, self._raising = copies, None

    async def run(self):
        """Start the raises, which continue after the faults until they are complete."""
        self._raising = asyncio.gather(*map(self._raise, self._cluster.rings.by_region))

    def stop(self):
        """Do nothing, because the last checks need three copies."""

    async def end(self):
        cluster = self._cluster
        await cluster.until(self._raising.done, _RAISED_S, lambda: progress(cluster), _ASK_EVERY_S)
        await self._raising
        await super().end()
        rings = cluster.rings.by_region.values()
        assert {len(owners) for ring in rings for owners in ring.owners} == {self._copies}

    async def _raise(self, region):
        cluster, chance = self._cluster, self._chance
        if joining := [node.id for node in cluster.settings.region_nodes(region) if node.joins]:
            await self._wait_for(partial(self._begin, region, joining, [], {}))
        while (copies := cluster.rings.layouts[region].copies) < self._copies:
            await asyncio.sleep(chance.uniform(*_QUIET_S) * chance.choice([0.3, 1]))
            if not {*joining} <= {*cluster.rings.layouts[region].ids}:
                # The first member may have crashed before it stored the change and responded.
                self._begin(region, joining, [], {})
            wanted = chance.choice([copies + 1, self._copies])
            first = cluster.nodes[cluster.rings.layouts[region].ids[0]]
            if first.process.running and first.documents is not None:
                layouts = first.serving.layouts
                with suppress(AdminRequestRefused, ValueError):
                    layout = start_raising_copies(layouts.own_region_layout, wanted)
                    first.process.call(layouts.begin_layout_change, layout)
                    cluster.note(f"region {region} goes to {wanted} copies")


def progress(cluster):
    """Return each node's view of the progress of its region's layout change."""
    return [
        f"{machine.name}: {_of(machine.serving.layouts)}, "
        f"moved {machine.serving.background.transfer.transfer_progress()}, "
        f"holds back {machine.serving.background.transfer.describe_pending_handover()}"
        for machine in cluster.alive()
        if machine.node is not None
    ]


def _of(layouts):
    own = layouts.own_region_layout
    return (
        f"{own.epoch} {own.phase.name}, waits for {layouts.members_blocking_phase()}, "
        f"unaware {layouts.remote_nodes_with_outdated_layout()}"
    )


def strays(cluster):
    """List records and hints that are on the wrong node after all layout changes."""
    found = []
    for machine in cluster.nodes.values():
        owned = set(cluster.rings.by_region[machine.region].partitions_of(machine.own.node_id))
        replica = machine.serving.replica
        for partition in range(cluster.rings.partitions):
            if partition not in owned and replica.records.forest.root_digest(partition, 0, 0):
                found.append(f"{machine.name} has records of partition {partition}")
        if not owned and machine.disk.record_count():
            found.append(f"{machine.name} owns nothing and has {machine.disk.record_count()}")
    return found
