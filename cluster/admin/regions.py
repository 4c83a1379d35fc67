"""Starts and follows the addition and the retirement of a region.

The nodes finish either one without this module (``kvnode.services.regions``). So every function can
be interrupted and repeated.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from cluster.admin import jobs
from cluster.admin.api import NoResponse, RequestRejected
from cluster.admin.cluster import Cluster, ClusterUnreachable
from cluster.errors import CommandError, translate_keyboard_interrupt
from cluster.terminal import Report
from kvnode.state.region_states import is_region_declared_gone
from kvnode.topology.settings import NodeSettings, ReplicationSettings
from kvnode.views import routes
from kvnode.views.formatting import format_list
from kvnode.views.nodes import RegionsView
from kvnode.views.pasting import host_part_of_node_id
from kvnode.views.regions import NewRegion, RetirementStage
from kvnode.views.routes import Request

_POLL_INTERVAL_S: Final = 0.5
#: How often an unfinished stage is reported again when the output is not a terminal.
_REPORT_INTERVAL_S: Final = 10.0
_STAGE_DESCRIPTIONS: Final = {
    RetirementStage.DRAINING: "is sending its clients to the other regions",
    RetirementStage.CLOSED: "serves no client, and is handing over its writes and secrets",
    RetirementStage.RELEASED: "has handed over everything, and is leaving",
}


def count_copies(nodes: Sequence[str]) -> int:
    """Return the default replication factor of a region with these nodes: one copy on each host."""
    hosts = {host_part_of_node_id(node) or node for node in nodes}
    return min(ReplicationSettings().copies, len(hosts))


def request_addition(cluster: Cluster, nodes: Sequence[NodeSettings], *, dry_run: bool) -> None:
    """Add the region of these nodes, or only check that it can be added.

    Raises RequestRejected if nothing has changed, and otherwise CommandError.
    """
    region, layouts = nodes[0].region, cluster.send_to_any(routes.LAYOUT()).regions
    copies = max(
        count_copies([node.id for node in nodes]),
        *(layout.target_copies for layout in layouts.values()),
    )
    _require_this_release(cluster, f"region {region} was not added")
    if not (initiator := cluster.send_to_any(routes.REGIONS()).initiator):
        raise CommandError(f"no region serves, so {region} was not added. Run `stele doctor`.")
    request = routes.ADD_REGION(body=NewRegion(tuple(nodes), copies, dry_run))
    _send(cluster, cluster.node_named(initiator), request, f"region {region} was not added")


def request_retirement(cluster: Cluster, region: str) -> None:
    """Start a region's retirement, unless it has started. Raises CommandError."""
    if region not in _fetch_regions(cluster, besides=region).retiring_regions:
        outcome = f"region {region} keeps serving"
        _require_this_release(cluster, outcome)
        first = jobs.layout_change_initiator(cluster, region)
        _send(cluster, first, routes.RETIRE_REGION(region), outcome)


def _require_this_release(cluster: Cluster, outcome: str) -> None:
    """Fail if a node lacks the routes. The nodes also check each other."""
    views = cluster.send_to_all(routes.REGIONS()).received
    if old := [name for name, view in views.items() if view.initiator is None]:
        raise RequestRejected(
            f"{outcome}, because an earlier release runs on {format_list(old)}. Upgrade every "
            "node first."
        )


def _send(
    cluster: Cluster, node: NodeSettings, request: Request[RegionsView], outcome: str
) -> None:
    try:
        cluster.send(node, request)
    except RequestRejected as error:
        raise RequestRejected(f"{outcome}: {str(error).rstrip('.')}.") from error


def _fetch_regions(cluster: Cluster, *, besides: str) -> RegionsView:
    """Ask a node outside a region about the regions. Raises ClusterUnreachable."""
    return cluster.send_to_any(routes.REGIONS(), [n for n in cluster.nodes if n.region != besides])


def follow_retirement(cluster: Cluster, region: str, output: Report) -> None:
    """Report a retirement's progress until the region has left.

    Raises CommandError if the retirement is cancelled, or the region is declared gone.
    """
    first = _find_first_member(cluster, region)
    reported, report_at_s = RetirementStage.NONE, time.monotonic() + _REPORT_INTERVAL_S
    advice = "the nodes continue in the background; repeat this command to follow them"
    with translate_keyboard_interrupt(advice), output.console.status("retiring") as line:
        while region not in (view := _fetch_regions(cluster, besides=region)).left_regions:
            if region in view.gone_regions:
                raise CommandError(f"region {region} was declared gone before it had retired.")
            own = cluster.try_send(first, routes.REGIONS())
            if isinstance(own, NoResponse):
                waits = {first.id: "to be reachable"}
            elif region in (*own.retiring_regions, *own.left_regions):
                view, waits = own, own.retirement_waits
            else:
                raise CommandError(f"the retirement of region {region} was cancelled.")
            stage = view.retiring_regions.get(region, reported)
            if stage is not reported:
                output.report(f"region {region} {_STAGE_DESCRIPTIONS[stage]}")
                reported = stage
            line.update(message := _describe_waits(waits))
            if not output.console.is_terminal and time.monotonic() >= report_at_s:
                output.report(message)
                report_at_s = time.monotonic() + _REPORT_INTERVAL_S
            time.sleep(_POLL_INTERVAL_S)


def require_handover(cluster: Cluster, region: str) -> None:
    """Raise CommandError if a region has left only because it was declared gone and forgotten."""
    states = _fetch_regions(cluster, besides=region).state_version_by_region
    if is_region_declared_gone(states.get(region, 0)):
        raise CommandError(f"region {region} was declared gone, so it has handed over nothing.")


def _find_first_member(cluster: Cluster, region: str) -> NodeSettings:
    """Return a region's first member, even if none of its nodes responds."""
    with suppress(ClusterUnreachable):
        return jobs.layout_change_initiator(cluster, region)
    return cluster.region_nodes(region)[0]


def _describe_waits(waits: dict[str, str]) -> str:
    by_wait: dict[str, list[str]] = {}
    for node, wait in waits.items():
        by_wait.setdefault(wait, []).append(node)
    phrases = (
        f"{format_list(nodes)} need{'s' * (len(nodes) == 1)} {wait}"
        for wait, nodes in by_wait.items()
    )
    return "; ".join(phrases) or "waiting for the other regions"
