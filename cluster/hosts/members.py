"""Adds, replaces and removes the nodes of a running cluster.

Rules
-----
1. All validation happens before a file is written or a node is notified.
2. Every step is idempotent, so an interrupted command can be repeated.
3. A newly added node holds no data until a layout change assigns partitions to it
   (``cluster.admin.jobs``). A node that has left the cluster is removed from the operator's files
   only after it has stopped.
4. Running nodes learn about new nodes by gossip. So only the files in the operator's directory are
   written. The operator copies a new host's node file from there.
5. Before a node file is created, ``sync_config_files_from_nodes`` copies changes that were made on
   the hosts or by other operators into the local files. This is needed, for example, so that a new
   host accepts the same tokens as the others.
"""

import time
from collections.abc import Callable, Collection, Iterator, Sequence, Set
from pathlib import Path
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace
from rich.console import Console

from cluster.admin import discovery, jobs
from cluster.admin.cluster import Cluster, ClusterUnreachable
from cluster.admin.jobs import fetch_current_layout, fetch_layout_views, newest_layout_view
from cluster.directory import ClusterDirectory, has_database
from cluster.errors import CommandError, UsageError, translate_keyboard_interrupt
from cluster.local import balancer, launch, processes, startup
from cluster.local.preparation import check_not_started_elsewhere, is_running
from cluster.secure.files import (
    CREDENTIALS_FILE_SUFFIX,
    ClusterFiles,
    describe_unconfirmed_host,
)
from cluster.secure.plan import Host, HostSpec, plan_host_replacement, plan_new_host
from cluster.terminal import print_text
from kvnode.config.clusterfile import override_settings
from kvnode.config.commands import quote_path
from kvnode.config.ports import node_ports
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views import routes
from kvnode.views.layout import LayoutView, StagedChanges
from kvnode.views.nodes import NodeAddress
from kvnode.views.pasting import host_part_of_node_id
from kvnode.views.settings import SettingsView

#: How long a commit is retried while the node that initiates layout changes has not
#: connected to a new node yet. That node retries its connection at least every 2 s.
_NEW_NODE_CONNECT_TIMEOUT_S: Final = 15.0
_POLL_INTERVAL_S: Final = 0.5


def resolve_host_argument(settings: ClusterSettings, spec: HostSpec, per_host: int = 1) -> Host:
    """Return the ``Host`` for a NODE=HOST argument.

    If the cluster file already has the host, its existing nodes are used. Otherwise new nodes are
    planned.
    """
    known = tuple(
        node for node in settings.node if spec.name in (node.id, host_part_of_node_id(node.id))
    )
    if known and all(spec.host in ("", node.host) for node in known):
        return Host(spec.name, known, spec.listen_address)
    return plan_new_host(settings, spec, per_host)


def add_local_nodes(
    cluster: Cluster, specs: Sequence[HostSpec], console: Console
) -> list[NodeSettings]:
    """Plan further nodes for a local cluster's regions, and start them."""
    with translate_keyboard_interrupt(), cluster.var.lock_local_cluster():
        settings, nodes = cluster.var.settings(), list[NodeSettings]()
        for spec in specs:
            (node,) = resolve_host_argument(settings, spec).nodes
            nodes.append(node)
            if node not in settings.node:
                settings = replace(settings, node=(*settings.node, node))
            elif node.id in fetch_current_layout(cluster, node.region).own_region_layout.ids:
                # A member that has lost its disk would get an empty database.
                raise CommandError(f"{node.id} is already a member of region {node.region}.")
        start_local_nodes(cluster, nodes, console)
    cluster.refresh()
    return nodes


def start_local_nodes(cluster: Cluster, nodes: Sequence[NodeSettings], console: Console) -> None:
    """Add nodes to a local cluster's file, create their databases and start them.

    If they do not start, they are removed from the file again. The caller holds the lock.
    """
    var, before = cluster.var, cluster.var.settings()
    check_not_started_elsewhere(var, cluster.nodes)
    added = [node for node in nodes if node not in before.node]
    processes.check_ports_free(
        node_ports(added), "choose another node name, because the ports are derived from the name"
    )
    settings = replace(before, node=(*before.node, *added))
    try:
        if added:
            var.update_nodes_in_cluster_file(settings)
        for node in added:
            print_text(console, f"added {node.id} in zone {node.zone} to {var.cluster_file}")
        _start_new_nodes(var, nodes, console)
    except BaseException:
        if var.settings() != before:
            # The empty databases stay, and the next attempt uses them.
            var.update_nodes_in_cluster_file(before)
            names = ", ".join(node.id for node in added)
            print_text(console, f"removed {names} from {var.cluster_file} again")
        raise
    balancer.update_load_balancer_nodes(var, settings)


def _start_new_nodes(
    var: ClusterDirectory, nodes: Sequence[NodeSettings], console: Console
) -> None:
    """Start nodes that are not members yet, and wait until they respond. Stops them on failure."""
    # The directory may exist already, as the mount point of the new node's disk.
    empty = [node for node in nodes if not has_database(var.node_directory(node.id))]
    startup.initialise_nodes(var, empty, var.cluster_file)
    stopped = [node.id for node in nodes if not processes.find(var, node.id)]
    if not stopped:
        return
    with launch.start_with_rollback(var, stopped, console) as starting:
        pending = startup.wait_until_ready(
            starting, launch.NO_PROGRESS_TIMEOUT_S, console, extend_on_progress=True
        )
        if unresponsive := [
            process
            for process in pending
            if process.unready_reason == startup.NO_RESPONSE_YET_MESSAGE
        ]:
            logs = " ".join(quote_path(process.log_path) for process in unresponsive)
            raise CommandError(
                f"no progress for {launch.NO_PROGRESS_TIMEOUT_S:g} s while waiting for "
                f"{startup.describe_unready_processes(unresponsive)}, so nothing was staged. "
                f"Check `tail {logs}`, and repeat the command."
            )
    print_text(console, f"started {', '.join(stopped)}, not yet in the layout")


def add_host(
    cluster: Cluster, spec: HostSpec, per_host: int, console: Console, copies: int = 0
) -> tuple[Path, list[str]]:
    """Create a new host's node file, and prepare the layout change that adds the host's nodes.

    The change is only staged; ``admit_nodes`` commits it. It also raises the replication factor to
    ``copies``, if that is higher. Returns the path of the node file and the ids of the nodes.
    """
    files = ClusterFiles(cluster.var)
    sync_config_files_from_nodes(cluster, console)
    settings = cluster.file
    host = resolve_host_argument(settings, spec, per_host)
    region = host.nodes[0].region
    layout = fetch_current_layout(cluster, region)
    if host.nodes[0].id in layout.own_region_layout.ids:
        raise UsageError(
            f"{spec.name} is already a member of region {region}. To move it to another host, "
            f"run `stele replace {spec.name}=HOST`."
        )
    # Fail on a missing CA key before the change is staged.
    files.read_ca_key_file()
    stage_change(cluster, region, StagedChanges(add=host.nodes, copies_up_to=copies or UNSET))
    added = tuple(node for node in host.nodes if node not in settings.node)
    path = files.root / f"{host.name}{CREDENTIALS_FILE_SUFFIX}"
    if added:
        updated = replace(settings, node=(*settings.node, *added))
        path = files.write_node_file(updated, host)
        files.write_settings_to_all_files(updated)
        print_text(console, f"created {path}, and staged {spec.name} to join region {region}")
    cluster.refresh()
    return path, [node.id for node in host.nodes]


def stage_change(cluster: Cluster, region: str, change: StagedChanges) -> None:
    """Stage a layout change, and announce the addresses of the hosts that it adds."""
    first = jobs.layout_change_initiator(cluster, region)
    cluster.send(first, routes.STAGE_LAYOUT(body=change))
    if cluster.is_secure:
        # A node with this name may have had another address, which other hosts' files still have.
        announce_addresses(cluster, [first], cluster.var.site.addresses_to_announce(change.add))
    cluster.refresh()


def admit_nodes(cluster: Cluster, names: Sequence[str], console: Console) -> LayoutView:
    """Wait for new nodes to start, add them to the layout, and wait for rebalancing to finish."""
    nodes = cluster.nodes_named(names)
    advice, region = "once the node runs, admit it with `stele layout commit`", nodes[0].region
    startup.wait_for_remote_nodes(nodes, advice, console, wait_for_membership=False)
    return commit_staged_change(cluster, region, console)


def commit_staged_change(cluster: Cluster, region: str, console: Console) -> LayoutView:
    """Start a region's staged change, whose new nodes are running, and wait until it is done."""
    first, deadline_s = (
        jobs.layout_change_initiator(cluster, region),
        time.monotonic() + _NEW_NODE_CONNECT_TIMEOUT_S,
    )
    while True:
        epoch = cluster.send(first, routes.PLAN_LAYOUT()).epoch
        try:
            cluster.send(first, routes.COMMIT_LAYOUT(body={"epoch": epoch}))
        except CommandError:
            # The first member may not have connected to the new node yet.
            if time.monotonic() >= deadline_s:
                raise
            time.sleep(_POLL_INTERVAL_S)
        else:
            return jobs.follow_layout_change(cluster, region, epoch, console)


def replace_host(cluster: Cluster, spec: HostSpec, console: Console) -> tuple[Path, list[str]]:
    """Create the node file for a host that replaces a lost host, and announce the new address.

    Returns the path of the node file and the ids of the host's nodes.
    """
    files = ClusterFiles(cluster.var)
    stem, names = files.find_host(spec.name)
    sync_config_files_from_nodes(cluster, console, distrusted=names)
    settings = cluster.file
    updated, host = plan_host_replacement(settings, names, stem, spec)
    if running := [node for node in settings.node if node.id in names and is_running(node)]:
        name, address = running[0].id, running[0].host
        raise CommandError(
            f"{name} is still running on {address}. If its data may be discarded, run `stele stop "
            f"{name}` first."
        )
    path = files.write_node_file(updated, host)
    moved = [node for node in host.nodes if node not in settings.node]
    if moved:
        announce_addresses(cluster, [node for node in cluster.nodes if node.id not in names], moved)
    for node in moved:
        print_text(console, f"the other nodes now expect {node.id} at {node.host}")
    files.write_settings_to_all_files(updated)
    cluster.refresh()
    return path, names


def announce_addresses(
    cluster: Cluster, others: Sequence[NodeSettings], moved: Sequence[NodeSettings]
) -> None:
    """Send the addresses of new or moved nodes to one running node, which gossips them."""
    for node in moved:
        address = NodeAddress(node.host, *node.ports)
        cluster.send_to_any(routes.SET_ADDRESS(node.id, body=address), others)


def sync_config_files_from_nodes(
    cluster: Cluster, console: Console, distrusted: Collection[str] = ()
) -> None:
    """Update this machine's cluster files with the nodes' current addresses and settings.

    New node files are derived from these files, and later commands get their first contacts from
    them. No settings are copied from the nodes in ``distrusted``. This is only for nodes on other
    hosts, because a local cluster's nodes get their settings from these files.
    """
    var, files = cluster.var, ClusterFiles(cluster.var)
    if not cluster.responding:
        return
    settings, roster = cluster.file, cluster.roster
    # The Helm chart registers no addresses, and maintains the nodes in its files itself.
    listed = {node.id for node in settings.node} | (roster.registered - roster.staged)
    nodes = tuple(node for node in roster.nodes if node.id in listed)
    updates, changed = list[str](), dict[str, dict[str, Any]]()
    if moved := [f"{node.id} is at {node.host}" for node in nodes if node not in settings.node]:
        updates.append(f"{', '.join(moved)}")
    # The thief of a node file can register another address for that node. An identity provider that
    # was copied from there into the files would outlast a rotation.
    issued = {own.name: own for _, bundle in files.node_files() for own in bundle.credentials}
    confirmed = [
        node
        for node in cluster.responding
        if node in settings.node and node.id not in distrusted
        if node.id not in issued or not describe_unconfirmed_host(node, issued[node.id])
    ]
    # Any host may have paths of its own, but a sample shows what the hosts share.
    sampled = discovery.sample(confirmed)
    reports = _fetch_settings(cluster, [n for n in confirmed if n.id in issued or n in sampled])
    for table, key, value in _changed_settings(cluster.file, reports.values()):
        changed.setdefault(table, {})[key] = value
    if keys := [f"{table}.{key}" for table, values in changed.items() for key in values]:
        updates.append(f"copied {', '.join(keys)} from the nodes")
    try:
        if updates:
            files.write_settings_to_all_files(
                override_settings(replace(settings, node=nodes), changed, "the nodes' settings")
            )
            cluster.refresh()
            print_text(console, f"updated {var.cluster_file}: {'; '.join(updates)}")
        for change in files.save_host_paths({node: view.tables for node, view in reports.items()}):
            print_text(console, change)
    except OSError as error:
        # In a container, the file may be on a read-only mount.
        print_text(
            console, f"{var.cluster_file} is out of date, but cannot be written ({error.strerror})"
        )


def _fetch_settings(cluster: Cluster, nodes: Sequence[NodeSettings]) -> dict[str, SettingsView]:
    try:
        return cluster.send_to_all(routes.SETTINGS(), nodes).received
    except ClusterUnreachable:
        # The file keeps its settings, and the command's result reports the unresponsive nodes.
        return {}


def _changed_settings(
    settings: ClusterSettings, reports: Collection[SettingsView]
) -> Iterator[tuple[str, str, Any]]:
    """Yield (table, key, value) for each setting that the nodes report with a different value.

    The reported values are compared with the file's. If the nodes disagree with each other, their
    most common value is used.
    """
    for table, values in settings.values_by_section.items():
        for key, value in values.items():
            reported = [
                view.tables[table][key] for view in reports if key in view.tables.get(table, {})
            ]
            if reported and (common := max(reported, key=reported.count)) != value:
                yield table, key, common


def remove_local_nodes(cluster: Cluster, names: Sequence[str], console: Console) -> None:
    """Remove nodes from the one file that lists them. They must be stopped and no members."""
    var = cluster.var

    def write(updated: ClusterSettings, ids: Sequence[str]) -> None:
        var.update_nodes_in_cluster_file(updated)
        for name in ids if updated.secure else ():
            var.node_file(name).unlink(missing_ok=True)

    _remove_nodes(cluster, names, console, write)


def remove_hosts(cluster: Cluster, names: Sequence[str], console: Console) -> None:
    """Remove nodes from all of an operator's files. They must be stopped and no members."""

    def write(updated: ClusterSettings, _: Sequence[str]) -> None:
        for gone in ClusterFiles(cluster.var).write_settings_to_all_files(updated):
            print_text(console, f"removed {gone}, which had no other nodes")

    # The nodes that remain may all be missing from the files.
    sync_config_files_from_nodes(cluster, console, distrusted=names)
    _remove_nodes(cluster, names, console, write)


def _remove_nodes(
    cluster: Cluster,
    names: Sequence[str],
    console: Console,
    write: Callable[[ClusterSettings, Sequence[str]], None],
) -> None:
    var = cluster.var
    settings, nodes = cluster.file, cluster.nodes_named(names)
    # A host's name stands for all of its nodes.
    names = [node.id for node in nodes]
    with var.lock_cluster_files():
        members = _prepare_removal(cluster, nodes)
        # Clear ``joins`` on nodes that are members now, so that they count toward the replication
        # factor. An added region must not become a founder.
        founders = settings.founding_region_names
        remaining = (
            replace(node, joins=False) if node.id in members and node.region in founders else node
            for node in settings.node
            if node.id not in names
        )
        updated = replace(settings, node=tuple(remaining))
        _give_up_gone_regions(cluster, {node.region for node in nodes})
        # Remove all nodes in one write: a partly removed region would have too few nodes to be
        # valid.
        write(updated, names)
        for name in names:
            var.pid_file(name).unlink(missing_ok=True)
            print_text(console, f"removed {name} from {var.cluster_file}")
        launch.archive_node_data(var, names, console)
        balancer.update_load_balancer_nodes(var, updated)


def _give_up_gone_regions(cluster: Cluster, regions: Set[str]) -> None:
    """Make the nodes forget those regions that are declared gone, where a file is not enough."""
    roster = cluster.roster
    for region in regions & roster.listed_regions & {*roster.gone_regions}:
        others = [node for node in cluster.nodes if node.region not in roster.gone_regions]
        cluster.send_to_any(routes.FORGET_REGION(region), others)


def _prepare_removal(cluster: Cluster, nodes: Sequence[NodeSettings]) -> set[str]:
    """Check that these nodes can be removed, and take them out of any staged layout change.

    Returns the ids of all current members of the cluster.
    """
    gone, names = cluster.roster.gone_regions, [node.id for node in nodes]
    regions = [region for region in cluster.regions if region not in gone]
    views = {region: _fetch_layouts_or_explain_failure(cluster, region) for region in regions}
    for node in nodes:
        if processes.find(cluster.var, node.id) or is_running(node):
            raise CommandError(f"{node.id} is still running. Stop it with `stele stop {node.id}`.")
    members = {
        name
        for region_views in views.values()
        for name in newest_layout_view(region_views).own_region_layout.ids
    }
    for node in nodes:
        region_ids = [peer.id for peer in cluster.file.region_nodes(node.region)]
        if node.region not in regions and any(name not in names for name in region_ids):
            is_gone = node.region in gone
            why = "was declared gone (permanently lost)" if is_gone else "is not in the cluster"
            raise CommandError(
                f"region {node.region} {why}, so its nodes must be removed together. Run `stele "
                f"forget {' '.join(region_ids)}`."
            )
        if node.id in members:
            raise CommandError(
                f"{node.id} is a member of region {node.region}. Move its data away first with "
                f"`stele leave {node.id}`."
            )
        for view in views.get(node.region, ()):
            # Unstage the node, or the next commit would wait for it.
            if view.node == view.change_initiator_node and node in view.staged.add:
                first = cluster.node_named(view.node)
                cluster.send(first, routes.STAGE_LAYOUT(body=StagedChanges(remove=(node.node_id,))))
    return members


def _fetch_layouts_or_explain_failure(cluster: Cluster, region: str) -> list[LayoutView]:
    """Fetch a region's layout from its nodes.

    Raises ClusterUnreachable if no node responds. In a multi-region cluster, the error suggests
    ``stele region gone``.
    """
    try:
        return fetch_layout_views(cluster, region)
    except ClusterUnreachable as error:
        if len(cluster.regions) == 1:
            raise
        lost = f"If region {region} is permanently lost, run `stele region gone {region}` first."
        raise ClusterUnreachable(f"{error} {lost}") from error
