"""``stele add``: adds hosts to a secure cluster, or to the node of ``stele serve``."""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final

import typer

from cluster.admin import jobs
from cluster.admin.copies import advise_more_copies, raise_replication_factor
from cluster.commands.hosts import NodesPerHostOption, print_deploy_steps
from cluster.commands.options import Invocation, WaitOption
from cluster.deployment.host_file import FIRST_NODE
from cluster.deployment.operator_file import CA_KEY_FILE
from cluster.errors import UsageError, translate_keyboard_interrupt
from cluster.hosts import growth, members
from cluster.local.preparation import is_running
from cluster.secure.plan import HostSpec, parse_host_spec

_REPEAT_WITH_WAIT: Final = "once the hosts run, repeat this command without --no-wait"


def add(
    call: Invocation,
    places: Annotated[
        list[str],
        typer.Argument(
            metavar="NODE=HOST...",
            help="Each new node and its host, such as a4=10.0.0.4,region=eu,zone=z1.",
        ),
    ],
    per_host: NodesPerHostOption = 1,
    wait: WaitOption = True,
) -> None:
    """Add hosts to a secure cluster, and rebalance the data.

    You do not need to reconfigure or restart the other hosts.

    The node of `stele serve` grows in place. Once the new hosts respond, it restarts, and each host
    gets a copy of all data, up to three copies. The others reach it at the address of its route to
    them, unless you also pass a1=HOST. If the command is interrupted, repeat it.
    """
    specs = [parse_host_spec(place) for place in places]
    if len({spec.name for spec in specs}) < len(specs):
        raise UsageError("a node name is repeated. Give each host its own, such as a2 and a3.")
    if call.var.is_remote and not call.var.has_grown:
        _add_to_hosts(call, specs, per_host, wait=wait)
        return
    own = next((spec for spec in specs if spec.name == FIRST_NODE), None)
    specs = [spec for spec in specs if spec is not own]
    if not specs:
        raise UsageError(f"{FIRST_NODE} is this host. Pass the new ones, as in a2=10.0.0.2.")
    if own and own != HostSpec(own.name, own.host, own.listen_address):
        raise UsageError(f"{FIRST_NODE} keeps its region, zone and weight. Pass only its address.")
    with translate_keyboard_interrupt(growth.REPEAT_ADVICE):
        if growth.is_single_node(call.cluster):
            if not _open_to_first_peers(call, own, specs, per_host, wait=wait):
                return
        elif own and own.host != (host := call.cluster.node_named(FIRST_NODE).host):
            raise UsageError(f"{FIRST_NODE} is at {host} already. Omit {FIRST_NODE}={own.host}.")
        _add_to_first_host(call, specs, per_host, wait=wait)


def _open_to_first_peers(
    call: Invocation, own: HostSpec | None, specs: Sequence[HostSpec], per_host: int, *, wait: bool
) -> bool:
    """Return whether the served node is ready for its peers, and otherwise print the result."""
    with call.var.lock_cluster_files():
        plan = growth.plan_growth(call.var, own, specs, per_host)
        absent = growth.write_node_files(call.cluster, plan)
    for file, host in absent.items():
        print_deploy_steps(call, file, host.nodes[0].host)
    if not wait:
        # Converting now would leave the node without peers and without its check for a rollback.
        call.report(_REPEAT_WITH_WAIT)
        names = [node.id for host in plan.hosts for node in host.nodes]
        _print_pending(
            call, [call.var.node_file(host.name) for host in plan.hosts], names, "planned"
        )
        return False
    growth.wait_for_hosts(call.cluster, plan, call)
    growth.open_to_peers(call.cluster, plan, call)
    return True


def _add_to_first_host(
    call: Invocation, specs: Sequence[HostSpec], per_host: int, *, wait: bool
) -> None:
    """Add the hosts that are not members yet, and raise the copies in the same change."""
    cluster, region = call.cluster, call.cluster.regions[0]
    layout = jobs.fetch_current_layout(cluster, region).own_region_layout
    copies = growth.count_copies([*layout.ids, *(spec.name for spec in specs)])
    nodes = {
        spec: members.resolve_host_argument(cluster.file, spec, per_host).nodes for spec in specs
    }
    new = [spec for spec in specs if nodes[spec][0].id not in layout.ids]
    if not layout.is_stable and wait:
        jobs.follow_layout_change(cluster, region, layout.epoch, call.console)
    files, names = _stage(call, new, per_host, copies)
    if not wait:
        call.report(_REPEAT_WITH_WAIT)
        _print_pending(call, files, names, "staged")
        return
    if names:
        members.admit_nodes(cluster, names, call.console)
    raise_replication_factor(cluster, call, max(copies, layout.target_copies))
    call.report(
        f"to replace this host after a loss, you need copies of {call.var.recovery_key_file} and "
        f"{call.var.credentials.root / CA_KEY_FILE}"
    )
    view = jobs.fetch_current_layout(cluster, region)
    if view.own_region_layout.copies < growth.COPIES_ADVISED:
        call.report("requests fail while either host is down, so add a third one")
    call.print_final_result(view)


def _add_to_hosts(
    call: Invocation, specs: Sequence[HostSpec], per_host: int, *, wait: bool
) -> None:
    cluster = call.cluster
    hosts = (members.resolve_host_argument(cluster.file, spec, per_host) for spec in specs)
    if len(specs) > 1 and len({host.nodes[0].region for host in hosts}) > 1:
        raise UsageError("the hosts are in different regions. Add each region's hosts in turn.")
    files, names = _stage(call, specs, per_host)
    if not wait:
        call.report("once the node runs, admit it with `stele layout commit`")
        region = cluster.node_named(names[0]).region
        advise_more_copies(call, jobs.fetch_current_layout(cluster, region))
        _print_pending(call, files, names, "staged")
        return
    view = members.admit_nodes(cluster, names, call.console)
    call.report(f"{', '.join(names)} took over a share of region {view.region}")
    advise_more_copies(call, view)
    call.print_final_result(view)


def _stage(
    call: Invocation, specs: Sequence[HostSpec], per_host: int, copies: int = 0
) -> tuple[list[Path], list[str]]:
    """Stage the hosts, print how to start them, and return their files and their nodes' ids."""
    files, names = list[Path](), list[str]()
    for spec in specs:
        with call.var.lock_cluster_files():
            file, added = members.add_host(call.cluster, spec, per_host, call.console, copies)
        if not (call.var.has_grown and all(map(is_running, call.cluster.nodes_named(added)))):
            print_deploy_steps(call, file, spec.host)
        files.append(file)
        names += added
    return files, names


def _print_pending(call: Invocation, files: Sequence[Path], names: list[str], state: str) -> None:
    paths = [*map(str, files)]
    first = paths[0] if paths else None
    call.print_final_result({"file": first, "files": paths, "nodes": names, "state": state})
