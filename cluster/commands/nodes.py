"""The commands that start, stop and repair the nodes of a cluster."""

import getpass
from collections.abc import Sequence
from typing import Annotated

import typer

from cluster.commands import hosts
from cluster.commands.options import (
    ConfigOption,
    Invocation,
    LikeOption,
    NodeArgument,
    NodesArgument,
    SomeNodesArgument,
    TenantOption,
    WaitOption,
    check_id,
    note,
)
from cluster.commands.status import print_state
from cluster.commands.tables import FittingTable, Shown, data_url
from cluster.errors import CommandError, interruptible
from cluster.hosts.files import identity_of
from cluster.local import admin, balancer, launch, processes, survey
from cluster.local.admin import Answers, first_answer, order, unreachable
from cluster.local.jobs import follow_jobs
from cluster.local.startup import Starting, initialise_nodes, wait_until_ready
from cluster.local.vardir import VarDirectory
from kvnode.topology.settings import ClusterSettings, host_and_port
from kvnode.views.cluster import EdgeView, NodeState, NodeView
from kvnode.views.findings import Finding, describe, found, grouped
from kvnode.views.formatting import listed
from kvnode.views.nodes import JobView, Readiness


def up(
    call: Invocation,
    nodes: Annotated[
        int | None, typer.Option(help="Nodes per region of a new cluster (default: 3).")
    ] = None,
    port_base: Annotated[
        int | None, typer.Option(help="Base of all port numbers of a new cluster (default: 8000).")
    ] = None,
    regions: Annotated[
        int | None, typer.Option(help="Regions of a new cluster, 1 to 8 (default: 2).")
    ] = None,
    config: ConfigOption = None,
    like: LikeOption = None,
) -> None:
    """Start a local cluster, creating it if necessary.

    Returns when the cluster is ready, or fails after 30 s without progress.
    """
    typed = {"nodes": nodes, "regions": regions, "port_base": port_base}
    identity = identity_of(VarDirectory(like)) if like is not None else None
    settings = launch.up(call.var, typed, config, identity, call.screen)
    core = core_report(survey.look(call.var, settings.node))
    print_state(call, *welcome(settings, balancer.look(call.var, settings)), *core)


def core_report(views: Sequence[NodeView]) -> list[str]:
    """Report whether the nodes run the native core. They may predate this installation."""
    statuses = [view.status for view in views if view.status]
    running = sum(status.compiled for status in statuses)
    count = f"\n{running} of {len(statuses)} nodes run the native core"
    return [count, *sorted({status.without_core for status in statuses} - {""})] if statuses else []


def welcome(settings: ClusterSettings, edge: EdgeView | None) -> list[Shown]:
    """Return the URLs of a started cluster, and example commands to paste."""
    shown: list[Shown] = []
    first, last = data_url(settings.node[0]), data_url(settings.node[-1])
    where = ", from any node,"
    if edge and edge.state is NodeState.READY:
        first, last, where = edge.url, edge.url, ""
        urls = balancer.region_urls(settings) if len(settings.region_names) > 1 else {}
        shown = [f"one URL for clients: {edge.url}"]
        shown += [f"   those in region {region}: {url}" for region, url in urls.items()]
        shown.append("")
    head = ("node", "region", "zone", "documents", "operations")
    rows = [
        (node.id, node.region, node.zone, data_url(node), admin.url(node, node.ops_port))
        for node in settings.node
    ]
    return [
        *shown,
        FittingTable(head, rows, spare=("region", "zone")),
        f"\nInteractive API documentation: {first}/docs",
        f"Console: {rows[0][-1]}/ui\n",
        f"Create a document, then read it{where} by the id in the response:",
        f"  curl -i {first}/documents -H 'Content-Type: application/json' "
        """-d '{"content": "Hello, Stele"}'""",
        f"  curl -i {last}/documents/ID",
        *_redis_welcome(settings),
    ]


def _redis_welcome(settings: ClusterSettings) -> list[Shown]:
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
        FittingTable(("node", "Redis URL"), list(urls.items())),
        f"\n  redis-cli -u {urls[settings.node[0].id]} SET greeting 'Hello, Stele'",
        f"  redis-cli -u {urls[settings.node[-1].id]} GET greeting",
    ]


def down(call: Invocation) -> None:
    """Stop the local cluster and keep its data."""
    launch.down(call.var, call.screen)
    call.finish({"var": str(call.var.root), "state": "stopped"})


def clean(call: Invocation) -> None:
    """Stop the local cluster and delete all its data."""
    launch.clean(call.var, call.screen)
    call.finish({"var": str(call.var.root), "state": "removed"})


def start(call: Invocation, nodes: NodesArgument) -> None:
    """Start nodes of a running or stopped cluster."""
    _refuse_remote(call, "start", nodes)
    _start(call, nodes)


def stop(
    call: Invocation,
    nodes: NodesArgument,
    kill: Annotated[bool, typer.Option("--kill", help="Use SIGKILL, to simulate a crash.")] = False,
) -> None:
    """Stop nodes gracefully.

    Each node first leaves the load balancer's rotation.
    """
    _refuse_remote(call, "stop", nodes)
    launch.stop(call.var, nodes, call.screen, kill=kill)
    print_state(call)


def restart(call: Invocation, nodes: NodesArgument) -> None:
    """Restart nodes, which then reload cluster.toml."""
    _refuse_remote(call, "restart", nodes)
    _stop_first(call, nodes)
    _start(call, nodes)


def replace(
    call: Invocation,
    nodes: NodesArgument,
    in_place: Annotated[
        bool,
        typer.Option(
            "--in-place", help="Rebuild running nodes from their peers, without stopping them."
        ),
    ] = False,
    wait: WaitOption = True,
) -> None:
    """Rebuild nodes from their peers after a disk is lost or suspect.

    A stopped node starts with an empty database, and its old files are moved aside. If you name all
    nodes of a region, they are rebuilt from another region. For a lost host, pass NODE=HOST, such
    as a2=10.0.0.9, to create the node file for its replacement; the address may be the old one.
    """
    late: Sequence[Starting] = ()
    if in_place:
        for node in launch.named(call.var, nodes):
            job = {node.id: order(node, f"nodes/{node.id}/replace", JobView)}
            if follow_jobs([node], job, call.screen, lambda _: "(partitions)"):
                raise unreachable([node])
            call.say(f"{node.id} was rebuilt from its peers: {job[node.id].total} partitions")
    elif call.var.remote:
        hosts.replace(call, nodes, wait=wait)
    else:
        late = launch.replace(call.var, nodes, call.screen)
        was = "was rebuilt and is ready" if len(nodes) == 1 else "were rebuilt and are ready"
        _tell(call, late, f"{', '.join(nodes)} {was}")
    print_state(call, is_late=bool(late))


def repair(
    call: Invocation,
    nodes: SomeNodesArgument = None,
    wait: WaitOption = True,
) -> None:
    """Run anti-entropy repair now, on the given nodes or on all."""
    chosen = call.chosen(names=nodes)
    answers = Answers(chosen, admin.post("/admin/repair", JobView))
    jobs, silent = answers.given, list(answers.missing)
    said = [found("silent", name, why=str(why)) for name, why in answers.missing.items()]
    if wait:
        _tell_each(call, said)
        asked = [node for node in chosen if node.id in jobs]
        silent += follow_jobs(
            asked, jobs, call.screen, lambda job: f"(with {listed(job.peers)})" * bool(job.peers)
        )
        said = [
            found("repaired", name, count=done.done, pushed=done.pushed, pulled=done.pulled)
            for name, done in jobs.items()
            if name not in silent
        ]
    else:
        said += [found("begun", name, count=one.total) for name, one in jobs.items()]
    _tell_each(call, said)
    call.finish({"nodes": jobs, "silent": silent}, exit_code=bool(silent))


def _tell_each(call: Invocation, findings: Sequence[Finding]) -> None:
    """Print each node's result, merging results that are the same."""
    for one in grouped(findings):
        call.say(describe(one).found)


def drain(
    call: Invocation,
    nodes: NodesArgument,
    back: Annotated[
        bool, typer.Option("--back", help="Put drained nodes back in service.")
    ] = False,
    wait: WaitOption = True,
) -> None:
    """Take nodes out of service without stopping them.

    Clients move to other nodes, and pending hints are delivered. A drained node serves clients
    again after --back or a restart.
    """
    chosen, names, typed = launch.named(call.var, nodes), ", ".join(nodes), " ".join(nodes)
    late: list[str] = []
    if back:
        said = f"{names} ready again"
        for node in chosen:
            is_now = order(node, f"nodes/{node.id}/drain", Readiness, method="DELETE")
            if not is_now.ready:
                late.append(node.id)
                call.say(
                    f"{node.id} is no longer drained, but is not ready: {', '.join(is_now.reasons)}"
                )
    else:
        said = (
            f"{names} drained, with no clients and no pending writes; run `stele stop {typed}`, or "
            f"undo it with `stele drain --back {typed}`"
        )
        jobs = {node.id: order(node, f"nodes/{node.id}/drain", JobView) for node in chosen}
        if wait:
            follow_jobs(chosen, jobs, call.screen, _draining)
        for name, job in jobs.items():
            if job.state == "cancelled":
                call.say(f"{name} is back in service: another command cancelled the drain")
        late = [name for name, job in jobs.items() if job.state != "done"]
        if late and not wait:
            late, said = [], f"{names} draining; `stele doctor` shows when it has finished"
    if not late:
        call.say(said)
    print_state(call, is_late=bool(late))


def _draining(job: JobView) -> str:
    if job.writes:
        return f"({job.writes:,} writes to hand over)"
    if job.clients:
        return f"(requests still come from {listed(job.clients)})"
    return f"(last client request {job.quiet_s:.0f} s ago)"


def trust(
    call: Invocation,
    node: NodeArgument,
    yes: Annotated[
        bool, typer.Option("--yes", help="Proceed, although deleted documents may reappear.")
    ] = False,
) -> None:
    """Force a node to serve its data, although it may have missed deletes.

    Use this only when `stele doctor` suggests it: all replicas of a partition are fenced, or the
    node runs on copied files. Documents that were deleted and purged while the node was away may
    reappear.
    """
    (chosen,) = launch.named(call.var, [node])
    if not yes:
        raise CommandError(
            f"documents that were deleted while {node} was away may come back. To proceed, run "
            f"`stele trust --yes {node}`."
        )
    if count := order(chosen, "trust", JobView).total:
        call.say(f"{node} serves {count} partitions again; its peers rebuild from it")
    else:
        call.say(f"the data files of {node} are now accepted as current")
    print_state(call)


def recover(
    call: Invocation,
    document: Annotated[
        str | None,
        typer.Argument(metavar="ID", help="Id of the deleted document."),
    ] = None,
    tenant: TenantOption = "",
) -> None:
    """Copy a deleted document's content into a new document.

    Prints the new id. This works until the content is erased (lifecycle.recovery_window_s). Without
    an ID, the command instead takes back databases that older releases set aside after a power cut,
    and starts the cluster.
    """
    if document is None:
        _recover_databases(call)
        return
    check_id(document)
    made = first_answer(call.settings.node, admin.recover(document, tenant, getpass.getuser()))
    call.write(made, made.id)
    if not call.is_json:
        note(f"{made.id} has the content of {document}, which stays deleted.")


def _recover_databases(call: Invocation) -> None:
    """Take back databases that were set aside after an incomplete write, and start the cluster.

    Data that the nodes have stored since then is kept, and nothing is deleted.
    """
    var, screen, settings = call.var, call.screen, call.settings
    asides = {
        node.id: kept for node in settings.node if (kept := processes.recoverable(var, node.id))
    }
    if not asides:
        raise CommandError(
            f"no node of {var.root} has a recoverable database. To recover a document, pass its "
            "id; to check the cluster, run `stele doctor`."
        )
    if any(processes.find(var, name) for name in asides):
        _stop_first(call, list(asides))
    with interruptible(), var.locked():
        for node in launch.named(var, list(asides)):
            initialise_nodes(var, [node], var.cluster_file, "--take-back")
        for name, kept in asides.items():
            call.say(f"{name} has recovered its data; you can delete {', '.join(kept)} later")
        stopped = [one for one in launch.every(settings, screen) if not processes.find(var, one)]
        with launch.starting(var, stopped, screen) as begun:
            late = wait_until_ready(begun, launch.STILL_S, screen, patiently=True)
    _tell(call, late, "the cluster is ready")
    print_state(call, is_late=bool(late))


def _tell(call: Invocation, late: Sequence[Starting], ready: str) -> None:
    """Report each node that is not ready yet, or print ``ready`` if all are."""
    for one in late:
        why = f"{one.id} is running, but is not ready yet: {one.unready}"
        call.say(f"{why}; check again with `stele status`")
    if not late:
        call.say(ready)


def _refuse_remote(call: Invocation, verb: str, nodes: Sequence[str]) -> None:
    """Raise UsageError if a node is unknown, or if the cluster runs on other hosts."""
    launch.named(call.var, nodes)
    call.var.refuse_remote(f"stele {verb} {' '.join(nodes)}")


def _stop_first(call: Invocation, nodes: Sequence[str]) -> None:
    """Stop nodes that the command will start again."""
    with interruptible(f"run `stele start {' '.join(nodes)}` to start the stopped nodes"):
        launch.stop(call.var, nodes, call.screen, kill=False)


def _start(call: Invocation, nodes: Sequence[str]) -> None:
    late = launch.start(call.var, nodes, call.screen)
    _tell(call, late, f"{', '.join(nodes)} ready")
    if late and (reason := survey.standstill(call.var, call.settings)):
        call.say(reason)
    print_state(call, is_late=bool(late))
