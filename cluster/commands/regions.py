"""``stele region``: retires a region, declares it permanently lost, or readmits it."""

import time
from collections.abc import Collection, Sequence
from typing import Annotated, Final

import typer

from cluster.admin import jobs, regions
from cluster.admin.cluster import Cluster, ClusterUnreachable, Responses
from cluster.commands.layout import require_known_region
from cluster.commands.options import (
    Invocation,
    WaitOption,
)
from cluster.commands.wiped import fetch_former_disks
from cluster.errors import CommandError, UsageError
from cluster.local.preparation import is_running
from cluster.local.startup import wait_for_remote_nodes
from cluster.local.survey import explain_stuck_startup
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.formatting import format_list
from kvnode.views.former_disks import RETIRED
from kvnode.views.nodes import RegionsView

#: Connected nodes gossip a region's new state within this time.
_GOSSIP_TIMEOUT_S: Final = 5.0
#: How long a retirement waits for the nodes to report that they have erased their files.
_ERASURE_TIMEOUT_S: Final = 60.0
_POLL_INTERVAL_S: Final = 0.2
RegionArgument = Annotated[str, typer.Argument(metavar="REGION", help="Region, such as b.")]


def retire(
    call: Invocation,
    region: RegionArgument,
    yes: Annotated[bool, typer.Option("--yes", help="Proceed.")] = False,
    wait: WaitOption = True,
) -> None:
    """Take a running region out of the cluster, without losing a document or a secret.

    The region sends its clients away, hands over all that it has, leaves, and erases its files. The
    other regions then serve its waiting secrets. If the command is interrupted, repeat it. Until
    the handover has finished, `stele region back` cancels the retirement.

    Without --yes, the command only explains the consequences.
    """
    cluster = call.cluster
    names = [node.id for node in cluster.roster.nodes if node.region == region]
    if not (names and region in cluster.send_to_any(routes.REGIONS()).left_regions):
        _region_nodes(cluster, region, "retire")
        if not yes:
            raise CommandError(
                f"region {region} would stop serving, hand its documents and secrets to the other "
                "regions, and erase its files. Its name cannot be used again. Make sure that its "
                f"clients can reach another region, and run `stele region retire --yes {region}`."
            )
        regions.request_retirement(cluster, region)
        if not wait:
            call.report(f"region {region} is retiring; repeat this command to follow it")
            call.print_final_result({"region": region, "state": "retiring"})
            return
        regions.follow_retirement(cluster, region, call)
        cluster.refresh()
    regions.require_handover(cluster, region)
    call.report(f"region {region} has left, and the other regions have all that it had")
    unwiped = _wait_for_erased_files(call, region, names)
    call.report(call.var.advice.remedies.for_retired_nodes(names))
    if unwiped:
        call.report(
            f"{format_list(unwiped)} may still hold documents; wipe the disks, and confirm that "
            f"with `stele wiped {' '.join(unwiped)}`"
        )
    call.print_final_result({"region": region, "state": "left", "unwiped": unwiped})


def _wait_for_erased_files(call: Invocation, region: str, names: Sequence[str]) -> list[str]:
    """Wait for the nodes of a region that has left, and return those that may still have data."""
    deadline_s = time.monotonic() + _ERASURE_TIMEOUT_S
    with call.console.status(f"waiting for region {region} to erase its files"):
        while True:
            known = fetch_former_disks(call.cluster).values()
            disks = [disk for listed in known for disk in listed if disk.cause == RETIRED]
            wiped = {disk.node for disk in disks if disk.wiped_at_s}
            unwiped = [name for name in names if name not in wiped]
            failed = {disk.node for disk in disks if disk.remains}
            if failed.issuperset(unwiped) or time.monotonic() > deadline_s:
                return unwiped
            time.sleep(_POLL_INTERVAL_S)


def declare_gone(
    call: Invocation,
    region: RegionArgument,
    yes: Annotated[
        bool, typer.Option("--yes", help="Proceed, and accept the loss of data.")
    ] = False,
) -> None:
    """Declare a region permanently lost, so that the other regions stop waiting for it.

    Documents that exist only in that region are lost, and no take returns a document with that
    home any more. Any of its nodes that still run stop serving requests once they learn of the
    declaration. They serve again only after they are rebuilt from another region.

    Without --yes, the command only explains the consequences.
    """
    cluster = call.cluster
    nodes = _region_nodes(cluster, region)
    if not yes:
        alive = [node.id for node in nodes if is_running(node)]
        running_nodes_prefix = (
            f"{', '.join(alive)} still respond{'s' * (len(alive) == 1)}, and " if alive else ""
        )
        raise CommandError(
            f"{running_nodes_prefix}region {region} would lose all documents that it has not "
            "replicated yet if you declare it gone (permanently lost). No take would return a "
            "document with this home any more. Its nodes stop serving once they learn of the "
            "declaration. Until then, their clients may still read documents that other regions "
            f"have deleted. {_unfinished_return_warning(cluster, region)}To proceed, run `stele "
            f"region gone --yes {region}`."
        )
    responses = _announce_region_state(cluster, region, gone=True)
    unaware = [*dict.fromkeys([*_wait_for_gossip(cluster, responses), *responses.errors])]
    call.report(f"region {region} is declared gone; notified: {', '.join(responses.received)}")
    if unaware:
        call.report(f"deleted documents cannot be purged until this reaches {', '.join(unaware)}")
    else:
        call.report("the other regions no longer wait for it or queue writes for it")
    call.print_final_result(
        _region_state_change_json(region, "gone", responses, unaware), exit_code=bool(unaware)
    )


def readmit(call: Invocation, region: RegionArgument) -> None:
    """Readmit a region after `stele region gone`, and wait until its data is rebuilt.

    Until then, the other regions serve as they did while it was gone. For a region that is
    retiring, the command cancels that instead.
    """
    cluster = call.cluster
    nodes = _region_nodes(cluster, region)
    if region not in cluster.roster.gone_regions and _is_retiring(cluster, region):
        cluster.send(jobs.layout_change_initiator(cluster, region), routes.REGION_BACK(region))
        wait_for_remote_nodes(nodes, "`stele status` shows the progress", call.console)
        call.report(f"cancelled the retirement of region {region}, which serves again")
        call.print_final_result({"region": region, "state": "back"})
        return
    responses = _announce_region_state(cluster, region, gone=False)
    call.report(f"region {region} is readmitted; notified: {', '.join(responses.received)}")
    if responses.errors:
        call.report(f"{', '.join(responses.errors)} will be notified after starting")
    running = [node for node in nodes if is_running(node)]
    if missing := " ".join(node.id for node in nodes if node not in running):
        call.report(
            f"start its other nodes with `stele start {missing}`, or use `stele replace {missing}` "
            "if their disks are lost"
        )
    _wait_for_gossip(cluster, responses)
    cluster.refresh()
    if others_gone := [name for name in cluster.roster.gone_regions if name != region]:
        others = ", ".join(f"`stele region back {name}`" for name in others_gone)
        obstacle = f"region {', '.join(others_gone)} was also declared gone; next, run {others}"
    else:
        obstacle = explain_stuck_startup(cluster)
    if obstacle:
        call.report(obstacle)
    elif running:
        wait_for_remote_nodes(running, "`stele status` shows the progress", call.console)
        call.report(f"{format_list([node.id for node in running])} rebuilt and ready")
    call.print_final_result(
        _region_state_change_json(region, "back", responses, responses.errors),
        exit_code=bool(obstacle),
    )


def _is_retiring(cluster: Cluster, region: str) -> bool:
    views = cluster.send_to_all(routes.REGIONS()).received.values()
    return any(region in view.retiring_regions for view in views)


def _unfinished_return_warning(cluster: Cluster, region: str) -> str:
    """Return a sentence about the other regions that may lack a region's takes, or ""."""
    others = [node for node in cluster.nodes if node.region != region]
    try:
        views = cluster.send_to_all(routes.REGIONS(), others).received.values()
    except ClusterUnreachable:
        return ""
    returning = sorted({name for view in views for name in view.returning_regions} - {region})
    if not returning:
        return ""
    return (
        f"Region {format_list(returning)} has not finished its return, so it may return documents "
        f"again that region {region} has taken. "
    )


def _region_nodes(
    cluster: Cluster, region: str, change: str = "be declared gone (permanently lost)"
) -> Sequence[NodeSettings]:
    if cluster.regions == (require_known_region(cluster, region),):
        raise UsageError(f"region {region} is the cluster's only region, so it cannot {change}.")
    return [node for node in cluster.roster.current if node.region == region]


def _announce_region_state(cluster: Cluster, region: str, *, gone: bool) -> Responses[RegionsView]:
    """Notify the nodes of all other regions that a region is permanently lost, or readmitted."""
    others = [node for node in cluster.nodes if node.region != region]
    return cluster.send_to_all((routes.REGION_GONE if gone else routes.REGION_BACK)(region), others)


def _region_state_change_json(
    region: str, state: str, responses: Responses[RegionsView], unaware: Collection[str]
) -> dict[str, object]:
    notified = [name for name in responses.received if name not in unaware]
    return {"region": region, "state": state, "know": notified, "unaware": list(unaware)}


def _wait_for_gossip(cluster: Cluster, responses: Responses[RegionsView]) -> list[str]:
    """Wait briefly for gossip to spread a region's new state.

    Returns the ids of the nodes that still do not know the state.
    """
    notified_nodes = [node for node in cluster.nodes if node.id in responses.received]
    deadline_s = time.monotonic() + _GOSSIP_TIMEOUT_S
    while True:
        views = cluster.send_to_all(routes.REGIONS(), notified_nodes).received.values()
        unaware = list(
            dict.fromkeys(name for view in views for name in view.nodes_unaware_of_gone_regions)
        )
        if not unaware or time.monotonic() > deadline_s:
            return unaware
        time.sleep(_POLL_INTERVAL_S)
