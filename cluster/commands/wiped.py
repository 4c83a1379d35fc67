"""``stele wiped``: confirms that nodes' former disks no longer hold documents."""

from typing import Annotated

import typer

from cluster.admin.cluster import Cluster
from cluster.commands.options import Invocation
from cluster.errors import UsageError
from kvnode.views import routes
from kvnode.views.formatting import format_list
from kvnode.views.former_disks import FormerDisk


def wiped(
    call: Invocation,
    nodes: Annotated[
        list[str],
        typer.Argument(metavar="NODE...", help="Nodes that `stele doctor` or a receipt names."),
    ],
) -> None:
    """Confirm that the former disks of nodes have been wiped or destroyed.

    Erasure cannot reach a disk that was replaced, or whose node was lost. Receipts name such a node
    and stay incomplete until you run this command. Stele cannot check the disk, so the confirmation
    is your statement. It does not concern a disk that the node uses now.
    """
    known = fetch_former_disks(call.cluster)
    disks = [disk for listed in known.values() for disk in listed]
    if unknown := [name for name in nodes if all(disk.node != name for disk in disks)]:
        unwiped = sorted({disk.node for disk in disks if not disk.wiped_at_s})
        advice = f"Choose from {format_list(unwiped)}" if unwiped else "No disk needs to be wiped"
        if silent := [node.id for node in call.cluster.nodes if node.id not in known]:
            retry = f"{format_list(silent)} did not respond, and may know of one; try again later"
            advice = f"{advice}. {retry}" if unwiped else retry
        raise UsageError(f"no former disk of {format_list(unknown)} is known. {advice}.")
    for name in dict.fromkeys(nodes):
        # Nodes that are cut off from each other may know different disks.
        knowing = [
            node
            for node in call.cluster.nodes
            if any(disk.node == name for disk in known.get(node.id, ()))
        ]
        call.cluster.send_to_all(routes.CONFIRM_WIPED(name), knowing)
        call.report(f"recorded that the former disks of {name} are wiped")
    call.print_final_result({"wiped": list(dict.fromkeys(nodes))})


def fetch_former_disks(cluster: Cluster) -> dict[str, list[FormerDisk]]:
    """Fetch the former disks that each responding node knows. Raises ClusterUnreachable."""
    received = cluster.send_to_all(routes.FORMER_DISKS()).received
    return {name: view.disks for name, view in received.items()}
