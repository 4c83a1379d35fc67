"""Adds a region to a cluster's files, and has the nodes admit it (``cluster.admin.regions``).

Rules
-----
1. The cluster checks the request before any file is written.
2. The other files get the region only once the cluster has accepted it. A local cluster's nodes
   start from its one file, so a region that is rejected is taken out of that again.
3. Every step can be repeated, also after the region has been accepted.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from cluster.admin import api, jobs, regions
from cluster.admin.cluster import Cluster
from cluster.errors import UsageError, translate_keyboard_interrupt
from cluster.hosts import growth, members
from cluster.local import balancer, balancer_settings, launch, processes
from cluster.local.preparation import is_running
from cluster.local.startup import wait_for_remote_nodes
from cluster.planner import DEFAULT_ZONE_COUNT
from cluster.secure.files import ClusterFiles
from cluster.secure.plan import Host, HostSpec, plan_new_region
from cluster.terminal import Report
from kvnode.config.ports import load_balancer_ports
from kvnode.runtime.paths import exists
from kvnode.topology.settings import LOAD_BALANCER_NAME, ClusterSettings, NodeSettings, is_loopback
from kvnode.views.formatting import format_list
from kvnode.views.layout import LayoutView
from kvnode.views.pasting import host_part_of_node_id


class RegionPlan(NamedTuple):
    #: The cluster's settings, with the region's nodes.
    settings: ClusterSettings
    hosts: Sequence[Host]

    @property
    def nodes(self) -> list[NodeSettings]:
        """The region's nodes, with the operator's credentials."""
        contact = self.settings.node[0]
        return [api.with_credentials_of(contact, n) for host in self.hosts for n in host.nodes]

    @property
    def region(self) -> str:
        return self.hosts[0].nodes[0].region


def is_requested(cluster: Cluster, specs: Sequence[HostSpec]) -> bool:
    """Return whether hosts form a region that is new, or that an earlier call has added.

    Raises UsageError if only some of them name a new region.
    """
    named = [spec.region for spec in specs]
    if new := [name for name in named if name and name not in cluster.regions]:
        if set(named) != {new[0]}:
            raise UsageError(
                f"region {new[0]} is new, so every host needs region={new[0]}. Add other regions "
                f"and their hosts in turn. The cluster has {format_list(cluster.regions)}."
            )
        return True
    if len(set(named)) > 1 or named[0] not in cluster.roster.listed_regions:
        return False
    nodes = cluster.region_nodes(named[0])
    hosts = {host_part_of_node_id(node.id) or node.id for node in nodes}
    return hosts == {spec.name for spec in specs} and all(node.joins for node in nodes)


def plan(cluster: Cluster, specs: Sequence[HostSpec], per_host: int) -> RegionPlan:
    """Plan the nodes, and let the cluster check them (rule 1). Raises CommandError."""
    filed = {node.id for node in cluster.file.node}
    learned = tuple(node for node in cluster.nodes if node.id not in filed)
    settings = replace(cluster.file, node=(*cluster.file.node, *learned))
    planned = RegionPlan(*plan_new_region(settings, specs, per_host))
    if planned.region not in cluster.regions:
        regions.request_addition(cluster, planned.nodes, dry_run=True)
    return planned


def write_node_files(cluster: Cluster, planned: RegionPlan) -> dict[Path, Host]:
    """Write the new hosts' files, and return those of the hosts that do not respond yet."""
    if cluster.file.region_nodes(planned.region):
        return {}
    running = {node.id for node in planned.nodes if is_running(node)}
    files, absent = ClusterFiles(cluster.var), dict[Path, Host]()
    with cluster.var.lock_cluster_files():
        for host in planned.hosts:
            if not running >= {node.id for node in host.nodes}:
                absent[files.write_node_file(planned.settings, host)] = host
            elif not exists(files.node_file_path(host.name)):
                # Any update of the files removes those of the nodes that are no members yet.
                files.write_node_file(planned.settings, host)
    return absent


def admit_hosts(cluster: Cluster, planned: RegionPlan, output: Report) -> None:
    """Wait for the hosts, add their region, and wait until it serves. Raises CommandError."""
    if planned.region not in cluster.regions:
        advice = "no region was added; once all its hosts run, repeat this command"
        wait_for_remote_nodes(planned.nodes, advice, output.console, wait_for_membership=False)
        regions.request_addition(cluster, planned.nodes, dry_run=False)
    with translate_keyboard_interrupt(growth.REPEAT_ADVICE):
        addresses = cluster.var.site.addresses_to_announce(planned.nodes)
        others = [node for node in cluster.nodes if node.region != planned.region]
        members.announce_addresses(cluster, others, addresses)
        if not cluster.file.region_nodes(planned.region):
            with cluster.var.lock_cluster_files():
                ClusterFiles(cluster.var).write_settings_to_all_files(planned.settings)
    _wait_until_serving(cluster, planned, output)


def add_locally(
    cluster: Cluster, specs: Sequence[HostSpec], per_host: int, output: Report, *, wait: bool
) -> LayoutView | dict[str, object]:
    """Start a region's nodes on this machine, and add the region. Raises CommandError."""
    var = cluster.var
    if remote := [spec for spec in specs if not is_loopback(spec.host)]:
        raise UsageError(
            f"{var.root} is a local cluster, so its nodes run on this machine. Pass "
            f"{remote[0].name}=127.0.0.1,region={remote[0].region}."
        )
    specs = [
        spec._replace(zone=spec.zone or f"z{index % DEFAULT_ZONE_COUNT + 1}")
        for index, spec in enumerate(specs)
    ]
    with translate_keyboard_interrupt(growth.REPEAT_ADVICE), var.lock_local_cluster():
        planned = plan(cluster, specs, per_host)
        if planned.region not in cluster.regions:
            _start_and_request(cluster, planned, output)
        balancer.update_load_balancer_nodes(var, var.settings())
        balancer_settings.reload_load_balancer(var)
    if not wait:
        output.report(f"region {planned.region} is added; `stele status` shows when it serves")
        return {"nodes": [node.id for node in planned.nodes], "state": "added"}
    _wait_until_serving(cluster, planned, output)
    if processes.find(var, LOAD_BALANCER_NAME):
        for region, url in balancer.region_urls(cluster.file).items():
            output.report(f"clients in region {region}: {url}")
    return jobs.fetch_current_layout(cluster, planned.region)


def _start_and_request(cluster: Cluster, planned: RegionPlan, output: Report) -> None:
    var, before = cluster.var, cluster.file
    used = {port for _, port, _ in load_balancer_ports(before)}
    needed = [entry for entry in load_balancer_ports(planned.settings) if entry[1] not in used]
    processes.check_ports_free(needed, "free that port")
    members.start_local_nodes(cluster, planned.nodes, output.console)
    try:
        regions.request_addition(cluster, planned.nodes, dry_run=False)
    except api.RequestRejected:
        launch.stop_processes(var, [node.id for node in planned.nodes], output.console)
        var.update_nodes_in_cluster_file(before)
        balancer.update_load_balancer_nodes(var, before)
        raise


def _wait_until_serving(cluster: Cluster, planned: RegionPlan, output: Report) -> None:
    output.report(f"region {planned.region} is added, and serves once it has copied everything")
    advice = "the nodes continue in the background; repeat this command to follow them"
    wait_for_remote_nodes(planned.nodes, advice, output.console)
    cluster.refresh()
    output.report(f"region {planned.region} has everything, and serves clients")
