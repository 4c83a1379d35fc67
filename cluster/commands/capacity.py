"""``stele capacity``: estimates how many nodes a workload needs."""

from typing import Annotated, Final

import typer

from cluster import sizing
from cluster.commands.options import Reporter
from cluster.commands.tables import AutoFitTable
from kvnode.model.record import CONTENT_BYTES_MAX
from kvnode.topology.settings import NODES_MAX, REGIONS_MAX, LifecycleSettings
from kvnode.views.formatting import format_count

_NUMBER_MAX: Final = 1e100
_MB: Final = 1e6
_GB: Final = 1e9
_RETENTION_S: Final = round(LifecycleSettings().tombstone_retention_s)


_DocumentsOption = Annotated[
    float, typer.Option(min=0, help="Number of stored documents, such as 50e9.")
]
_WritesOption = Annotated[
    float, typer.Option(min=0, help="Writes per second, summed over all regions.")
]
_TakenOption = Annotated[
    float,
    typer.Option(
        min=0,
        help="Documents per second that are created with a key, and later taken or erased, "
        "such as login codes. Do not count them in --writes.",
    ),
]
_ExpiringOption = Annotated[
    float,
    typer.Option(
        min=0,
        help="Documents per second that are created with a key and left to expire, such as "
        "sessions. Do not count them in --writes.",
    ),
]
_SecretsOption = Annotated[
    float,
    typer.Option(
        min=0,
        help="Secrets per second that are created, whether they are taken or expire. Do not "
        "count them in --writes or --documents.",
    ),
]
_RetentionSOption = Annotated[
    float, typer.Option(min=0, help="Seconds for which a tombstone is kept.")
]
_CopiesOption = Annotated[
    int, typer.Option(min=1, max=9, help="Replication factor in each region.")
]
_SizeOption = Annotated[
    int, typer.Option(min=1, max=CONTENT_BYTES_MAX, help="Average document size in bytes.")
]
_RoutingClientsOption = Annotated[
    float,
    typer.Option(
        min=0,
        help="Application processes whose client has the URLs of all nodes of its region, and "
        "so reads directly from replicas (0 = reads go to any node, as through a load "
        "balancer).",
    ),
]


def capacity(
    call: Reporter,
    reads: Annotated[float, typer.Option(min=0, help="Reads per second, summed over all regions.")],
    documents: _DocumentsOption,
    writes: _WritesOption = 0,
    taken: _TakenOption = 0,
    expiring: _ExpiringOption = 0,
    secrets: _SecretsOption = 0,
    secret_ttl_s: Annotated[float, typer.Option(min=0, help="Average TTL of a secret.")] = 300,
    retention_s: _RetentionSOption = _RETENTION_S,
    regions: Annotated[int, typer.Option(min=1, max=REGIONS_MAX, help="Number of regions.")] = 1,
    copies: _CopiesOption = 3,
    size: _SizeOption = 1024,
    routing_clients: _RoutingClientsOption = 0,
) -> None:
    """Estimate how many nodes a workload needs, and which resource is the bottleneck.

    The estimate is based on measurements on one machine; see docs/reference/sizing.md. The
    measurements used 1 KB documents, so much larger documents need more CPU than estimated.
    """
    for name, number in (
        ("reads", reads),
        ("writes", writes),
        ("documents", documents),
        ("taken", taken),
        ("expiring", expiring),
        ("secrets", secrets),
        ("secret-ttl-s", secret_ttl_s),
        ("retention-s", retention_s),
        ("routing-clients", routing_clients),
    ):
        # Typer's own limits let NaN pass.
        if not number <= _NUMBER_MAX:
            message = f"{number} is out of range; pass a number from 0 to {_NUMBER_MAX:g}."
            raise typer.BadParameter(message, param_hint=f"'--{name}'")
    plan = sizing.plan_capacity(
        sizing.Workload(
            reads, writes, documents, regions, copies, size, taken, expiring, retention_s
        )._replace(
            secrets_per_s=secrets, secret_ttl_s=secret_ttl_s, routing_clients=routing_clients
        )
    )
    _print_plan(call, plan, regions, has_tombstones=bool(taken or secrets))


def _print_plan(
    call: Reporter, plan: sizing.CapacityPlan, regions: int, *, has_tombstones: bool
) -> None:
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
        ("disk writes, MB/s", use.disk_write_bytes / _MB, ""),
        *([("tombstones, millions", use.tombstones / 1e6, "")] if has_tombstones else []),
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
