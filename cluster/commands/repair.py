"""Commands that repair nodes: replace, repair, drain, trust, and the recovery of databases."""

from collections.abc import Sequence, Set
from typing import Annotated

import typer

from cluster import directory
from cluster.admin.cluster import Cluster, ClusterUnreachable, unreachable_error
from cluster.admin.jobs import show_progress_until_jobs_end, wait_until_probation_ends
from cluster.commands.options import (
    Invocation,
    NodeArgument,
    NodesArgument,
    OptionalNodesArgument,
    WaitOption,
)
from cluster.commands.privileges import Privilege, needs
from cluster.commands.status import print_start_or_stop_result
from cluster.errors import CommandError, UsageError
from cluster.local import launch, processes
from cluster.local.startup import initialise_nodes
from cluster.runners.choice import runner_of
from cluster.runners.runner import Replacement
from kvnode.views import routes
from kvnode.views.findings import Finding, describe_finding, group_findings, make_finding
from kvnode.views.formatting import format_count, format_list
from kvnode.views.nodes import AdminJobProgress, NodeStatus

_InPlaceOption = Annotated[
    bool,
    typer.Option(
        "--in-place", help="Rebuild running nodes from their peers, without stopping them."
    ),
]
_AllowSecondTakesOption = Annotated[
    bool,
    typer.Option(
        "--allow-second-takes",
        help="Replace most replicas of a region that was not declared gone. Its last takes may "
        "then succeed again.",
    ),
]


@needs(Privilege.SERVICE_CONTROL)
def replace(
    call: Invocation,
    nodes: NodesArgument,
    in_place: _InPlaceOption = False,
    allows_second_takes: _AllowSecondTakesOption = False,
    wait: WaitOption = True,
) -> None:
    """Rebuild nodes from their peers after a disk has failed or may be corrupt.

    Stop the node first, unless you pass --in-place. The command restarts it with an empty database,
    and keeps its old files in a subdirectory. If you name all nodes of a region, they are rebuilt
    from another region.

    If a whole host is lost, pass NODE=HOST, such as a2=10.0.0.9. The command then creates the node
    file for the replacement host, which may have the same address as the old one.

    If the only node of `stele serve --backup` has no database, it is restored from that backup.

    A rebuilt node is on probation until it has repaired with its peers, and the command waits for
    that too. It exits with code 1 if a peer that the node needs is unreachable.
    """
    if not allows_second_takes:
        _reject_loss_of_takes(call.cluster, {node.partition("=")[0] for node in nodes})
    if in_place:
        for node in call.cluster.nodes_named(nodes):
            job = {node.id: call.cluster.send(node, routes.REPLACE(node.id))}
            if show_progress_until_jobs_end(
                call.cluster, [node], job, call.console, lambda _: "(partitions)"
            ):
                raise unreachable_error([node])
            partitions = format_count(job[node.id].total, "partition")
            call.report(f"{node.id} was rebuilt from its peers: {partitions}")
        is_ready, rebuilt, ready = Replacement(True, nodes)
    else:
        is_ready, rebuilt, ready = runner_of(call).replace(nodes, wait=wait)
    on_probation: list[Finding] = []
    if rebuilt:
        on_probation = wait_until_probation_ends(
            call.cluster,
            call.cluster.nodes_named(rebuilt),
            call.console,
            launch.NO_PROGRESS_TIMEOUT_S if wait else 0.0,
        )
        for finding in group_findings(on_probation):
            call.report(str(describe_finding(finding, call.var.advice)))
        if ready and not on_probation:
            call.report(ready)
    print_start_or_stop_result(call, is_unfinished=not is_ready or bool(wait and on_probation))


def _reject_loss_of_takes(cluster: Cluster, replaced: Set[str]) -> None:
    """Raise UsageError if a region would be rebuilt from another, with its tickets still valid."""
    if len(cluster.regions) < 2:
        return
    try:
        rings = cluster.send_to_any(routes.RING()).all_regions
        states = cluster.send_to_any(routes.REGIONS())
        statuses = cluster.send_to_all(routes.STATUS(query=routes.BRIEF)).received
    except ClusterUnreachable:
        # Nodes of a local cluster can be replaced while none is running.
        return
    # The others may have been replaced by an earlier call, or be lost too.
    intact = {name for name, status in statuses.items() if not _is_rebuilding(status)} - replaced
    for region, ring in rings.items():
        if region in (*states.gone_regions, *states.returning_regions):
            continue
        for owners in ring.owners:
            lost = {*owners} - intact
            if lost & replaced and 2 * len(lost) > len(owners):
                raise _loss_of_takes_error(region, sorted(lost - replaced))


def _is_rebuilding(status: NodeStatus) -> bool:
    return bool(status.fenced_partitions) or any(
        finding.code == "probation" for finding in status.findings or ()
    )


def _loss_of_takes_error(region: str, absent: Sequence[str]) -> UsageError:
    first = "First run"
    if absent:
        first = f"Wait until `stele status` shows {format_list(absent)} as up and rebuilt, or run"
    return UsageError(
        f"region {region} would lose a majority of some replicas, and with them any take that it "
        "had not replicated yet. A secret or a document whose home it is could then be taken "
        f"again. {first} `stele region gone {region} --yes` and `stele region back {region}`, or "
        "pass --allow-second-takes."
    )


def repair(
    call: Invocation,
    nodes: OptionalNodesArgument = None,
    wait: WaitOption = True,
) -> None:
    """Run anti-entropy repair now: compare replicas and fix their differences.

    Runs on the named nodes, or on all nodes if you name none. A node finishes only when it has
    compared with all its peers, so the command waits for a peer that is down.
    """
    selected = call.select_nodes(names=nodes)
    responses = call.cluster.send_to_all(routes.REPAIR(), selected)
    jobs, unreachable = responses.received, list(responses.errors)
    findings = [
        make_finding("silent", name, why=str(error)) for name, error in responses.errors.items()
    ]
    if wait:
        _print_node_results(call, findings)
        started = [node for node in selected if node.id in jobs]
        unreachable += show_progress_until_jobs_end(
            call.cluster,
            started,
            jobs,
            call.console,
            lambda job: f"(with {format_list(job.peers)})" * bool(job.peers),
        )
        findings = [
            make_finding("repaired", name, count=done.done, pushed=done.pushed, pulled=done.pulled)
            for name, done in jobs.items()
            if name not in unreachable
        ]
    else:
        findings += [make_finding("begun", name, count=job.total) for name, job in jobs.items()]
    _print_node_results(call, findings)
    call.print_final_result({"nodes": jobs, "silent": unreachable}, exit_code=bool(unreachable))


def _print_node_results(call: Invocation, findings: Sequence[Finding]) -> None:
    """Print each node's result, merging results that are the same."""
    for finding in group_findings(findings):
        call.report(describe_finding(finding).summary)


def drain(
    call: Invocation,
    nodes: NodesArgument,
    back: Annotated[
        bool, typer.Option("--back", help="Put drained nodes back in service.")
    ] = False,
    wait: WaitOption = True,
) -> None:
    """Take nodes out of service without stopping them.

    Clients move to other nodes, and each drained node delivers the writes that it has queued for
    others. To put a node back in service, pass --back or restart it.
    """
    selected, names, arguments = (
        call.cluster.nodes_named(nodes),
        ", ".join(nodes),
        " ".join(nodes),
    )
    unready: list[str] = []
    if back:
        message = f"{names} ready again"
        for node in selected:
            readiness = call.cluster.send(node, routes.END_DRAIN(node.id))
            if not readiness.ready:
                unready.append(node.id)
                call.report(
                    f"{node.id} is no longer drained, but is not ready: "
                    f"{', '.join(readiness.reasons)}"
                )
    else:
        message = (
            f"{names} drained, with no clients and no pending writes; run `stele stop "
            f"{arguments}`, or undo it with `stele drain --back {arguments}`"
        )
        jobs = {node.id: call.cluster.send(node, routes.DRAIN(node.id)) for node in selected}
        if wait:
            show_progress_until_jobs_end(
                call.cluster, selected, jobs, call.console, _describe_drain_progress
            )
        for name, job in jobs.items():
            if job.state == "cancelled":
                call.report(f"{name} is back in service: another command cancelled the drain")
        unready = [name for name, job in jobs.items() if job.state != "done"]
        if unready and not wait:
            unready, message = [], f"{names} draining; `stele doctor` shows when it has finished"
    if not unready:
        call.report(message)
    print_start_or_stop_result(call, is_unfinished=bool(unready))


def _describe_drain_progress(job: AdminJobProgress) -> str:
    if job.undelivered_writes:
        return f"({format_count(job.undelivered_writes, 'write')} to hand over)"
    if job.active_client_addresses:
        return f"(requests still come from {format_list(job.active_client_addresses)})"
    return f"(last client request {job.since_last_request_s:.0f} s ago)"


def trust(
    call: Invocation,
    node: NodeArgument,
    yes: Annotated[
        bool, typer.Option("--yes", help="Proceed, although deleted documents may reappear.")
    ] = False,
) -> None:
    """Force a node to serve its data, although it may have missed deletes.

    A node whose data may be out of date normally stops serving it until its peers have rebuilt it.
    Use this command only if `stele doctor` suggests it, for example because no peer has a current
    copy.

    Documents that were deleted while the node was offline may reappear.
    """
    selected = call.cluster.node_named(node)
    if not yes:
        raise CommandError(
            f"if you trust the data of {node}, documents that were deleted while {node} was "
            f"offline may come back. To proceed, run `stele trust --yes {node}`."
        )
    if count := call.cluster.send(selected, routes.TRUST()).total:
        partitions = format_count(count, "partition")
        call.report(f"{node} serves {partitions} again; its peers rebuild from it")
    else:
        call.report(f"the data files of {node} are now accepted as current")
    print_start_or_stop_result(call)


def recover_databases(call: Invocation) -> None:
    """Recover databases that were wrongly treated as corrupt, and start the cluster.

    Older releases replaced a database with an empty one if a power cut had left a write unfinished.
    The old records are merged with the data stored since then, and nothing is deleted.
    """
    var = call.var
    own = var.site.own_processes([node.id for node in call.cluster.file.node])
    recoverable = {
        name: directories
        for name in own
        if (directories := processes.recoverable_damaged_databases(var, name))
    }
    if not recoverable:
        raise var.advice.remedies.for_no_old_database(var.root)
    if processes.file_lock_holder_pid(var.foreground_lock_file) == 1:
        raise CommandError(
            "stopping the node would end this container, and this command with it. Stop the "
            "container, and run this command in another one that has its volume."
        )

    def take_back() -> None:
        for node in directory.nodes_by_name(var, names):
            initialise_nodes(var, [node], var.site.settings_file_of(node.id), "--take-back")
            old = ", ".join(recoverable[node.id])
            call.report(f"{node.id} has recovered its data; you can delete {old} later")

    names = [*recoverable]
    is_ready = runner_of(call, names).repair(names, take_back)
    if not is_ready:
        call.report("if it does not become ready, `stele doctor` names the next step")
    print_start_or_stop_result(call, is_unfinished=not is_ready)
