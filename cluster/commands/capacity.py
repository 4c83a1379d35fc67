"""``stele capacity``: estimates how many nodes a workload needs."""

from typing import Annotated, Final

import typer

from cluster import sizing
from cluster.commands.options import Reporter
from cluster.commands.tables import AutoFitTable
from kvnode.model.record import CONTENT_BYTES_MAX
from kvnode.topology.settings import NODES_MAX, REGIONS_MAX
from kvnode.views.formatting import format_count

_GB: Final = 1e9


def capacity(
    call: Reporter,
    reads: Annotated[float, typer.Option(min=0, help="Reads per second, summed over all regions.")],
    writes: Annotated[
        float, typer.Option(min=0, help="Writes per second, summed over all regions.")
    ],
    documents: Annotated[
        float, typer.Option(min=0, help="Number of stored documents, such as 50e9.")
    ],
    regions: Annotated[int, typer.Option(min=1, max=REGIONS_MAX, help="Number of regions.")] = 1,
    copies: Annotated[
        int, typer.Option(min=1, max=9, help="Replication factor in each region.")
    ] = 3,
    size: Annotated[
        int, typer.Option(min=1, max=CONTENT_BYTES_MAX, help="Average document size in bytes.")
    ] = 1024,
) -> None:
    """Estimate how many nodes a workload needs, and which resource is the bottleneck.

    The estimate is based on measurements on one machine; see docs/capacity.md. The measurements
    used 1 KB documents, so much larger documents need more CPU than estimated.
    """
    plan = sizing.plan_capacity(sizing.Workload(reads, writes, documents, regions, copies, size))
    use, shares, nodes = (
        plan.usage_per_node,
        plan.usage_per_node.utilisation_by_resource,
        plan.clusters * plan.nodes * regions,
    )
    value = {
        "clusters": plan.clusters,
        "regions": regions,
        "nodes_in_region": plan.nodes,
        "nodes": nodes,
        "node": use._asdict(),
        "of_bound": shares,
    }

    resources = (
        ("cores", use.cores, "CPU"),
        ("memory, GB", use.memory_bytes / _GB, ""),
        ("disk, GB", use.disk_bytes / _GB, "disk"),
        ("network, GB/s", use.network_bytes / _GB, "network"),
    )

    def format_total(amount: float) -> str:
        return f"{amount:,.0f}" if amount >= 100 else f"{amount:,.1f}"

    rows = [
        ("nodes", "", f"{nodes:,}", ""),
        *(
            (
                label,
                f"{used:,.3g}",
                format_total(used * nodes),
                f"{shares[resource]:.0%}" if resource else "",
            )
            for label, used, resource in resources
        ),
        ("hours to rebuild", f"{use.rebuild_s / 3600:,.1f}", "", f"{shares['rebuilding']:.0%}"),
    ]
    numbers = ("per node", "total", "of limit")
    cluster_size = f"{regions} x " * (regions > 1) + format_count(plan.nodes, "node")
    summary = f"One cluster of {cluster_size} is enough."
    if plan.clusters > 1:
        summary = (
            f"This workload needs {plan.clusters:,} clusters of {cluster_size}, because a cluster "
            f"has at most {NODES_MAX:,} nodes. The application must shard its documents across "
            "them."
        )
    bottleneck, share = next(iter(shares.items()))
    call.print_final_result(
        value,
        AutoFitTable(("", *numbers), rows, numbers),
        f"{summary} The limiting resource is {bottleneck}, at {share:.0%} of its limit. Replacing "
        f"a lost node transfers {use.disk_bytes / _GB:,.3g} GB.",
    )
