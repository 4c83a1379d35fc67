"""Starts layout changes, and waits for their phases."""

import msgspec

from kvnode.topology.ids import NodeId
from kvnode.topology.layout import RebalancePhase
from kvnode.topology.layout import start_layout_change as first_step_of
from kvnode.topology.settings import AntiEntropySettings
from kvnode.views.layout import CopiesRequest, LayoutCommitRequest, StagedChanges
from tests.simulation.changes import progress
from tests.simulation.cluster import REGION, settings_of

FOUR = settings_of(spares=1, antientropy=AntiEntropySettings(interval_s=5.0))


def spare(cluster, name="a4"):
    """A node that is not a member yet."""
    return next(one for one in cluster.settings.node if one.id == name)


def begin(cluster, *, add=(), remove=()):
    """Start a layout change at the first member."""
    first = cluster.rings.layouts[REGION].ids[0]
    layouts = cluster.nodes[first].serving.layouts
    joining, leaving = [spare(cluster, name) for name in add], [NodeId(name) for name in remove]
    layout = first_step_of(layouts.own_region_layout, add=joining, remove=leaving)
    layouts.begin_layout_change(layout)
    return layout


def phases(cluster):
    """What each node knows of its region's layout."""
    found = []
    for machine in cluster.alive():
        if machine.node is not None:
            layouts = machine.serving.layouts
            own = layouts.own_region_layout
            found.append(
                f"{machine.name}: {own.epoch} {own.phase.name}, {layouts._member_progress}, "
                f"{machine.serving.background.transfer.transfer_progress()}, "
                f"{machine.serving.background.transfer.describe_pending_handover()}, "
                f"unaware {layouts.remote_nodes_with_outdated_layout()}"
            )
    return found


async def changed(cluster, within_s=300.0):
    """Wait until a layout change has finished on every member of the new layout."""

    def over():
        layout = cluster.rings.layouts[REGION]
        return layout.is_stable and all(
            cluster.nodes[node].serving.layouts.own_region_layout == layout for node in layout.ids
        )

    await cluster.until(over, within_s, lambda: phases(cluster))


async def begun(cluster, phase):
    """Wait until any node knows of a phase."""
    layouts = cluster.rings.layouts
    await cluster.until(
        lambda: layouts[REGION].phase is phase, 120.0, lambda: phases(cluster), poll_s=0.000_2
    )
    return layouts[REGION]


def layout_changes(cluster, name="a1"):
    """The layout changes of a node."""
    return cluster.nodes[name].serving.layout_changes


def stage(cluster, at="a1", **wanted):
    """Stage changes, as ``POST /admin/layout/stage`` does."""
    layout_changes(cluster, at).stage(msgspec.convert(wanted, StagedChanges))


def commit(cluster, epoch, at="a1"):
    """Start a change, as ``POST /admin/layout/commit`` does."""
    return layout_changes(cluster, at).commit(LayoutCommitRequest(epoch))


async def request_copies(cluster, copies, region=REGION):
    first = cluster.nodes[f"{region}1"]
    request = first.serving.layout_changes.raise_copies(CopiesRequest(copies))
    return await cluster.loop.spawn(first.process, request)


async def reach(cluster, phase, region=REGION):
    def is_reached():
        nodes = (cluster.nodes[name].serving for name in cluster.region(region))
        return all(node.layouts.own_region_layout.phase is phase for node in nodes)

    await cluster.until(is_reached, 200.0, lambda: progress(cluster), 0.1)


async def raise_copies_to(cluster, copies, region=REGION):
    await request_copies(cluster, copies, region)
    await reach(cluster, RebalancePhase.STABLE, region)
