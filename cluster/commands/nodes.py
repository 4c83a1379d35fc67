"""Commands that start and stop a local cluster: up, down, clean, start, stop and restart."""

from collections.abc import Sequence
from typing import Annotated

import typer

from cluster import directory
from cluster.admin import api
from cluster.commands.like import read_identity
from cluster.commands.options import (
    Invocation,
    ProcessNamesArgument,
    ReuseClusterIdentityOption,
    SettingsFileOption,
)
from cluster.commands.status import print_start_or_stop_result
from cluster.commands.tables import AutoFitTable, Printable, http_api_url
from cluster.errors import translate_keyboard_interrupt
from cluster.local import balancer, launch, survey
from cluster.local.startup import StartingProcess
from kvnode.topology.settings import ClusterSettings, host_and_port
from kvnode.views.cluster import LoadBalancerView, NodeState, NodeView
from kvnode.views.formatting import format_count


def up(
    call: Invocation,
    nodes: Annotated[
        int | None,
        typer.Option(help="Number of nodes per region, when creating a cluster (default: 3)."),
    ] = None,
    port_base: Annotated[
        int | None,
        typer.Option(
            help="Base for all port numbers, when creating a cluster (default: 8000). With the "
            "default, the first node listens on port 8101."
        ),
    ] = None,
    regions: Annotated[
        int | None,
        typer.Option(help="Number of regions, from 1 to 8, when creating a cluster (default: 2)."),
    ] = None,
    config: SettingsFileOption = None,
    like: ReuseClusterIdentityOption = None,
) -> None:
    """Start a local cluster, creating it if necessary.

    Returns when the cluster is ready, or fails after 30 s without progress.
    """
    given = {"nodes": nodes, "regions": regions, "port_base": port_base}
    identity = read_identity(like) if like is not None else None
    settings = launch.up(call.var, given, config, identity, call.console)
    core = describe_native_core_use(survey.query_nodes(call.var, settings.node))
    print_start_or_stop_result(
        call,
        *describe_endpoints(settings, balancer.fetch_load_balancer_state(call.var, settings)),
        *core,
    )


def describe_native_core_use(views: Sequence[NodeView]) -> list[str]:
    """Describe how many nodes use the native (C++) core, and why the other nodes do not.

    The nodes report this themselves, because they may run a different installation of Stele than
    this command does.
    """
    statuses = [view.status for view in views if view.status]
    running = sum(status.uses_native_core for status in statuses)
    total = format_count(len(statuses), "node runs", "nodes run")
    count = f"\n{running:,} of {total} the native core"
    return (
        [count, *sorted({status.native_core_problem for status in statuses} - {""})]
        if statuses
        else []
    )


def describe_endpoints(settings: ClusterSettings, edge: LoadBalancerView | None) -> list[Printable]:
    """Return the URLs of a started cluster, and example commands to paste."""
    output: list[Printable] = []
    first, last = http_api_url(settings.node[0]), http_api_url(settings.node[-1])
    where = ", from any node,"
    if edge and edge.state is NodeState.READY:
        first, last, where = edge.url, edge.url, ""
        urls = balancer.region_urls(settings) if len(settings.region_names) > 1 else {}
        output = [f"one URL for clients: {edge.url}"]
        output += [f"   those in region {region}: {url}" for region, url in urls.items()]
        output.append("")
    head = ("node", "region", "zone", "documents", "operations")
    rows = [
        (node.id, node.region, node.zone, http_api_url(node), api.base_url(node, node.ops_port))
        for node in settings.node
    ]
    return [
        *output,
        AutoFitTable(head, rows, optional_columns=("region", "zone")),
        f"\nInteractive API documentation: {first}/docs",
        f"Console: {rows[0][-1]}/ui\n",
        f"Create a document, then read it{where} by the id in the response:",
        f"  curl -i {first}/documents -H 'Content-Type: application/json' "
        """-d '{"content": "Hello, Stele"}'""",
        f"  curl -i {last}/documents/ID",
        *_describe_redis_endpoints(settings),
    ]


def _describe_redis_endpoints(settings: ClusterSettings) -> list[Printable]:
    scheme = "rediss" if settings.secure else "redis"
    urls = {
        node.id: f"{scheme}://{host_and_port(node.host, port)}"
        for node in settings.node
        if (port := settings.redis.port(node.http_port)) is not None
    }
    if not urls:
        return []
    return [
        "\nA write-once subset of the Redis protocol:",
        AutoFitTable(("node", "Redis URL"), list(urls.items())),
        f"\n  redis-cli -u {urls[settings.node[0].id]} SET greeting 'Hello, Stele'",
        f"  redis-cli -u {urls[settings.node[-1].id]} GET greeting",
    ]


def down(call: Invocation) -> None:
    """Stop the local cluster and keep its data."""
    launch.down(call.var, call.console)
    call.print_final_result({"var": str(call.var.root), "state": "stopped"})


def clean(call: Invocation) -> None:
    """Stop the local cluster and delete all its data."""
    launch.stop_and_delete_cluster(call.var, call.console)
    call.print_final_result({"var": str(call.var.root), "state": "removed"})


def start(call: Invocation, nodes: ProcessNamesArgument) -> None:
    """Start the named nodes of a local cluster."""
    nodes = _local_process_names(call, "start", nodes)
    _start_nodes_and_print_status(call, nodes)


def stop(
    call: Invocation,
    nodes: ProcessNamesArgument,
    kill: Annotated[bool, typer.Option("--kill", help="Use SIGKILL, to simulate a crash.")] = False,
) -> None:
    """Stop the named nodes of a local cluster gracefully.

    Each node is taken out of the load balancer's rotation first, and then shut down.
    """
    nodes = _local_process_names(call, "stop", nodes)
    launch.stop(call.var, nodes, call.console, kill=kill)
    print_start_or_stop_result(call)


def restart(call: Invocation, nodes: ProcessNamesArgument) -> None:
    """Restart the named nodes, for example to apply changes to cluster.toml."""
    nodes = _local_process_names(call, "restart", nodes)
    stop_for_restart(call, nodes)
    _start_nodes_and_print_status(call, nodes)


def report_readiness(call: Invocation, unready: Sequence[StartingProcess], ready: str) -> None:
    """Report each node that is not ready yet. If all are ready, print the message ``ready``."""
    for process in unready:
        message = f"{process.id} is running, but is not ready yet: {process.unready_reason}"
        call.report(f"{message}; check again with `stele status`")
    if not unready:
        call.report(ready)


def _local_process_names(call: Invocation, verb: str, nodes: Sequence[str]) -> list[str]:
    """Resolve NODE arguments. Raises UsageError for an unknown name or a remote cluster."""
    names = directory.resolve_process_names(call.var, nodes)
    remote_command = call.var.rewrite_command(f"stele {verb} {' '.join(nodes)}")
    call.var.require_local_cluster(f"Instead, use {remote_command}.")
    return names


def stop_for_restart(call: Invocation, nodes: Sequence[str]) -> None:
    """Stop nodes as the first step of a restart.

    If the user presses Ctrl-C, the message explains how to start the nodes again.
    """
    with translate_keyboard_interrupt(
        f"run `stele start {' '.join(nodes)}` to start the stopped nodes"
    ):
        launch.stop(call.var, nodes, call.console, kill=False)


def _start_nodes_and_print_status(call: Invocation, nodes: Sequence[str]) -> None:
    unready = launch.start(call.var, nodes, call.console)
    report_readiness(call, unready, f"{', '.join(nodes)} ready")
    if unready and (reason := survey.explain_stuck_startup(call.var, call.settings)):
        call.report(reason)
    print_start_or_stop_result(call, is_unfinished=bool(unready))
