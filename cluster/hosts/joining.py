"""Leads an operator through adding or replacing hosts: prints their steps, and waits for them.

Each shell command is printed on its own line, so that it is easy to copy.
"""

import shlex
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Protocol

from cluster.admin import api, jobs, regions
from cluster.admin.cluster import Cluster
from cluster.admin.copies import advise_more_copies, raise_replication_factor
from cluster.deployment.host_file import FIRST_NODE
from cluster.deployment.operator_file import CA_KEY_FILE
from cluster.directory import ClusterDirectory, nodes_by_name
from cluster.errors import UsageError, translate_keyboard_interrupt
from cluster.hosts import addresses, growth, members, new_region
from cluster.local.preparation import is_running
from cluster.local.startup import wait_for_remote_nodes
from cluster.secure.files import list_referenced_files
from cluster.secure.plan import HostSpec, parse_host_spec
from cluster.terminal import Report
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.commands import quote_path
from kvnode.runtime.paths import exists
from kvnode.topology.settings import NodeSettings
from kvnode.views.formatting import format_list
from kvnode.views.layout import LayoutView
from kvnode.views.pasting import copy_to_home_command, ssh_command

#: `stele install` keeps a copy of this file beside the program.
_INSTALLER_FILE: Final = "stele.pyz"
_REPEAT_WITH_WAIT: Final = "once the hosts run, repeat this command without --no-wait"

#: The new layout, or the files and the nodes that it still waits for.
type Outcome = LayoutView | dict[str, object]


class Call(Report, Protocol):
    """The command that adds or replaces hosts."""

    var: ClusterDirectory

    @property
    def cluster(self) -> Cluster: ...


def install_commands(file: Path, host: str) -> tuple[str, str]:
    """Return the commands that set a host up with its node file."""
    # An installed host has the first of these, and a checkout the second.
    places = Path(sys.prefix, _INSTALLER_FILE), Path("dist", _INSTALLER_FILE)
    installer = next(filter(exists, places), Path(_INSTALLER_FILE))
    # ssh passes the words to a shell on the host, which splits them again.
    name = shlex.quote(quote_path(Path(file.name)))
    return (
        copy_to_home_command([str(installer), str(file)], host),
        f"{ssh_command(host)} python3 {_INSTALLER_FILE} install {name}",
    )


def print_deploy_steps(call: Call, file: Path, host: str) -> None:
    """Print the commands that start a new or replaced host."""
    call.report(f"\nCopy the installer and the node file to {host}, and install it there:\n")
    for line in install_commands(file.absolute(), host):
        call.report(f"  {line}")
    if extra_files := list_referenced_files(read_cluster_file(file)):
        call.report(
            f"\nThe file refers to {', '.join(extra_files)}: copy that from another host first."
        )
    call.report("")


def grow(
    call: Call,
    specs: Sequence[HostSpec],
    per_host: int,
    *,
    wait: bool,
    is_only_member: Callable[[], bool],
) -> Outcome:
    """Add hosts to the node of ``stele serve``, which ``specs`` may give an address."""
    own = next((spec for spec in specs if spec.name == FIRST_NODE), None)
    specs = [spec for spec in specs if spec is not own]
    if not specs:
        raise UsageError(f"{FIRST_NODE} is this host. Pass the new ones, as in a2=10.0.0.2.")
    if own and own != HostSpec(own.name, own.host, own.listen_address):
        raise UsageError(f"{FIRST_NODE} keeps its region, zone and weight. Pass only its address.")
    with translate_keyboard_interrupt(growth.REPEAT_ADVICE):
        is_alone = is_only_member()
        is_region = new_region.is_requested(call.cluster, specs)
        if is_alone:
            if is_region:
                new_region.plan(call.cluster, specs, per_host)
            plan = _plan_first_peers(call, own, specs, per_host)
            if not wait:
                # Converting now would leave the node without peers and its check for a rollback.
                call.report(_REPEAT_WITH_WAIT)
                files = [call.var.node_file(host.name) for host in plan.hosts]
                names = [node.id for host in plan.hosts for node in host.nodes]
                return _pending(files, names, "planned")
            growth.wait_for_hosts(call.cluster, plan, call)
            growth.open_to_peers(call.cluster, plan, call)
        elif own and own.host != (host := call.cluster.node_named(FIRST_NODE).host):
            raise UsageError(f"{FIRST_NODE} is at {host} already. Omit {FIRST_NODE}={own.host}.")
        if not is_region:
            return _add_to_first_host(call, specs, per_host, wait=wait)
        outcome = _add_region(call, specs, per_host, wait=wait)
    if wait:
        call.report(
            "to act after the loss of this host's region, you need a copy of its keys; see "
            '"The first host\'s region" in docs/regions.md'
        )
    return outcome


def _plan_first_peers(
    call: Call, own: HostSpec | None, specs: Sequence[HostSpec], per_host: int
) -> growth.Growth:
    with call.var.lock_cluster_files():
        plan = growth.plan_growth(call.var, own, specs, per_host)
        absent = growth.write_node_files(call.cluster, plan)
    for file, host in absent.items():
        print_deploy_steps(call, file, host.nodes[0].host)
    return plan


def _add_to_first_host(
    call: Call, specs: Sequence[HostSpec], per_host: int, *, wait: bool
) -> Outcome:
    """Add the hosts that are not members yet, and raise the copies in the same change."""
    cluster = call.cluster
    nodes = _resolve_in_one_region(call, specs, per_host)
    region = nodes[specs[0]][0].region
    layout = jobs.fetch_current_layout(cluster, region).own_region_layout
    copies = regions.count_copies([*layout.ids, *(spec.name for spec in specs)])
    new = [spec for spec in specs if nodes[spec][0].id not in layout.ids]
    if not layout.is_stable and wait:
        jobs.follow_layout_change(cluster, region, layout.epoch, call.console)
    files, names = _stage(call, new, per_host, copies, may_run=True)
    if not wait:
        call.report(_REPEAT_WITH_WAIT)
        return _pending(files, names, "staged")
    if names:
        members.admit_nodes(cluster, names, call.console)
    raise_replication_factor(cluster, call, max(copies, layout.target_copies), only=region)
    call.report(
        f"to replace this host after a loss, you need copies of {call.var.recovery_key_file} and "
        f"{call.var.credentials.root / CA_KEY_FILE}"
    )
    view = jobs.fetch_current_layout(cluster, region)
    if view.own_region_layout.copies < growth.COPIES_ADVISED:
        call.report("requests fail while either host is down, so add a third one")
    return view


def add_hosts(call: Call, specs: Sequence[HostSpec], per_host: int, *, wait: bool) -> Outcome:
    """Add hosts, or a whole region, to a cluster of several."""
    cluster = call.cluster
    if new_region.is_requested(cluster, specs):
        return _add_region(call, specs, per_host, wait=wait)
    _resolve_in_one_region(call, specs, per_host)
    files, names = _stage(call, specs, per_host)
    if not wait:
        call.report("once the node runs, admit it with `stele layout commit`")
        region = cluster.node_named(names[0]).region
        advise_more_copies(call, jobs.fetch_current_layout(cluster, region))
        return _pending(files, names, "staged")
    view = members.admit_nodes(cluster, names, call.console)
    call.report(f"{', '.join(names)} took over a share of region {view.region}")
    advise_more_copies(call, view)
    return view


def _resolve_in_one_region(
    call: Call, specs: Sequence[HostSpec], per_host: int
) -> dict[HostSpec, Sequence[NodeSettings]]:
    # Another operator may have added the region.
    if not set(call.cluster.regions) <= set(call.cluster.file.region_names):
        members.sync_config_files_from_nodes(call.cluster, call.console)
    settings = call.cluster.file
    nodes: dict[HostSpec, Sequence[NodeSettings]] = {
        spec: members.resolve_host_argument(settings, spec, per_host).nodes for spec in specs
    }
    if len({first.region for first, *_ in nodes.values()}) > 1:
        raise UsageError("the hosts are in different regions. Add each region's hosts in turn.")
    return nodes


def _add_region(call: Call, specs: Sequence[HostSpec], per_host: int, *, wait: bool) -> Outcome:
    cluster = call.cluster
    members.sync_config_files_from_nodes(cluster, call.console)
    for spec in specs:
        addresses.address_towards(spec.host)
    planned = new_region.plan(cluster, specs, per_host)
    written = new_region.write_node_files(cluster, planned)
    for file, host in written.items():
        print_deploy_steps(call, file, host.nodes[0].host)
    if not wait:
        call.report(_REPEAT_WITH_WAIT)
        return _pending([*written], [node.id for node in planned.nodes], "planned")
    new_region.admit_hosts(cluster, planned, call)
    urls = format_list([api.base_url(node, node.http_port) for node in planned.nodes])
    call.report(f"give its URLs to the applications or the load balancer: {urls}")
    return jobs.fetch_current_layout(cluster, planned.region)


def _stage(
    call: Call, specs: Sequence[HostSpec], per_host: int, copies: int = 0, *, may_run: bool = False
) -> tuple[list[Path], list[str]]:
    """Stage the hosts, print how to start them, and return their files and their nodes' ids.

    With ``may_run``, the steps are omitted for a host that already responds.
    """
    files, names = list[Path](), list[str]()
    for spec in specs:
        with call.var.lock_cluster_files():
            file, added = members.add_host(call.cluster, spec, per_host, call.console, copies)
        if not (may_run and all(map(is_running, call.cluster.nodes_named(added)))):
            print_deploy_steps(call, file, spec.host)
        files.append(file)
        names += added
    return files, names


def _pending(files: Sequence[Path], names: list[str], state: str) -> Outcome:
    paths = [*map(str, files)]
    return {"file": paths[0] if paths else None, "files": paths, "nodes": names, "state": state}


def replace_hosts(call: Call, arguments: Sequence[str], *, wait: bool) -> list[str]:
    """Run ``stele replace`` for remote hosts, and return the nodes that are known to be rebuilt.

    Each argument is NODE or NODE=HOST.
    """
    replaced: list[str] = []
    for argument in arguments:
        spec = parse_host_spec(
            argument
            if "=" in argument
            else f"{argument}=[{call.cluster.nodes_named([argument])[0].host}]"
        )
        with call.var.lock_cluster_files():
            file, names = members.replace_host(call.cluster, spec, call.console)
        replaced += names
        print_deploy_steps(call, file, spec.host)
    advice = f"`stele status` shows the readiness of {', '.join(replaced)}"
    if not wait:
        call.report(advice)
        return []
    # The new addresses are in the file, but may not have reached every node yet.
    wait_for_remote_nodes(nodes_by_name(call.var, replaced), advice, call.console)
    return replaced
