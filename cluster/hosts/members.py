"""Adds, replaces and removes the nodes of a running cluster.

Rules
-----
1. All validation happens before a file is written or a node is notified.
2. Every step is idempotent, so an interrupted command can be repeated.
3. An added node runs, but holds no data until a layout change admits it (``cluster.admin.jobs``). A
   node that has left is removed from the files once it is stopped.
4. Running nodes learn about new nodes by gossip. Only the operator's files are written, and a new
   host gets the node file that is created there.
5. Before a node file is created, ``catch_up`` copies changes that were made on the hosts or by
   other operators into the local files. A new host must accept the same tokens as the others.
"""

import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from msgspec.structs import asdict, replace
from rich.console import Console

from cluster.config.topology import node_named, of_nodes, with_tables
from cluster.errors import CommandError, UsageError, interruptible
from cluster.hosts.files import ENDING, ClusterFiles
from cluster.hosts.plan import Host, Place, joining, rehomed
from cluster.local import admin, balancer, jobs, launch, processes, startup
from cluster.local.admin import MANY, Answers, Unreachable, first_answer, order, readiness
from cluster.local.jobs import all_views, look, newest
from cluster.local.launch import answers, named, say
from cluster.local.vardir import VarDirectory, has_database
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.layout import LayoutView, PlanView, Staged
from kvnode.views.nodes import AccessView, Address, JobView
from kvnode.views.pasting import host_of

#: The first member retries its connection to a new node at least every 2 s.
_CONNECTED_WITHIN_S: Final = 15.0
_POLL_S: Final = 0.5


def planned(settings: ClusterSettings, wanted: Place, per_host: int = 1) -> Host:
    """Return the nodes for a host: those in the cluster file, or else the ones to be added."""
    known = tuple(node for node in settings.node if wanted.name in (node.id, host_of(node.id)))
    if known and all(wanted.host in ("", node.host) for node in known):
        return Host(wanted.name, known, wanted.listen)
    return joining(settings, wanted, per_host)


def add_here(var: VarDirectory, wanted: Sequence[Place], console: Console) -> list[NodeSettings]:
    """Add nodes to a local cluster's file, create their databases and start them."""
    with interruptible(), var.locked():
        settings, nodes = var.settings(), list[NodeSettings]()
        launch.refuse_strangers(var, named(var, [*Answers(settings.node, readiness).given]))
        for one in wanted:
            (node,) = planned(settings, one).nodes
            nodes.append(node)
            if node in settings.node:
                # Reject members, or one that has lost its disk would get an empty database.
                if node.id in look(settings, node.region).own.ids:
                    raise CommandError(f"{node.id} is already a member of region {node.region}.")
                continue
            processes.refuse_busy(of_nodes([node]), "choose another name, which has other ports")
            settings = replace(settings, node=(*settings.node, node))
            var.rewrite(settings)
            say(console, f"added {node.id} in zone {node.zone} to {var.cluster_file}")
        # The directory may exist already, as the mount point of the new node's disk.
        empty = [node for node in nodes if not has_database(var.node_directory(node.id))]
        startup.initialise_nodes(var, empty, var.cluster_file)
        stopped = [node.id for node in nodes if not processes.find(var, node.id)]
        if stopped:
            with launch.starting(var, stopped, console) as begun:
                startup.wait_until_ready(begun, launch.START_WITHIN_S, console)
                if silent := [one.id for one in begun if one.unready == startup.NO_ANSWER]:
                    raise CommandError(
                        f"no response from {', '.join(silent)} after starting. Check `stele logs`."
                    )
            say(console, f"{', '.join(stopped)} started, and not yet a member")
        balancer.update_edge(var, settings)
    return nodes


def add(var: VarDirectory, place: Place, per_host: int, screen: Console) -> tuple[Path, list[str]]:
    """Stage a new host of a secure cluster. Returns its node file and its nodes' ids."""
    files = ClusterFiles(var)
    catch_up(var, var.settings().node, screen)
    settings = var.settings()
    host = planned(settings, place, per_host)
    region = host.nodes[0].region
    layout = look(settings, region)
    if host.nodes[0].id in layout.own.ids:
        raise UsageError(
            f"{place.name} is already a member of region {region}. To move it to another host, "
            f"run `stele replace {place.name}=HOST`."
        )
    # Fail on a missing CA key before the change is staged.
    files.signing()
    first = node_named(settings, layout.begins_at)
    order(first, "layout/stage", Staged, Staged(add=host.nodes))
    # A node with this name may have had another address, which the other hosts' files still have.
    _tell([first], host.nodes)
    added = tuple(node for node in host.nodes if node not in settings.node)
    path = files.root / f"{host.name}{ENDING}"
    if added:
        wanted = replace(settings, node=(*settings.node, *added))
        path = files.admit(wanted, host)
        files.rewrite(wanted)
        say(screen, f"created {path}, and staged {place.name} to join region {region}")
    return path, [node.id for node in host.nodes]


def let_in(var: VarDirectory, names: Sequence[str], screen: Console) -> LayoutView:
    """Wait for staged nodes to start, commit the layout change, and follow it to its end."""
    settings, nodes = var.settings(), named(var, names)
    rest, region = "once the node runs, admit it with `stele layout commit`", nodes[0].region
    startup.wait_elsewhere(nodes, rest, screen, members=False)
    first, deadline_s = jobs.first_member(settings, region), time.monotonic() + _CONNECTED_WITHIN_S
    while True:
        epoch = order(first, "layout/plan", PlanView).epoch
        try:
            order(first, "layout/commit", JobView, {"epoch": epoch})
        except CommandError:
            # The first member may not have connected to the new node yet.
            if time.monotonic() >= deadline_s:
                raise
            time.sleep(_POLL_S)
        else:
            return jobs.follow(settings, region, epoch, screen)


def replace_host(var: VarDirectory, place: Place, screen: Console) -> tuple[Path, list[str]]:
    """Create the node file for a lost host's replacement, and announce its address."""
    files = ClusterFiles(var)
    stem, names = files.host_with(place.name)
    catch_up(var, [node for node in var.settings().node if node.id not in names], screen)
    settings = var.settings()
    wanted, host = rehomed(settings, names, stem, place)
    if running := [node for node in settings.node if node.id in names and answers(node)]:
        name, at = running[0].id, running[0].host
        raise CommandError(
            f"{name} is still running on {at}. If its data may be discarded, run `stele stop "
            f"{name}` first."
        )
    path = files.admit(wanted, host)
    moved = [node for node in host.nodes if node not in settings.node]
    _tell([node for node in settings.node if node.id not in names], moved)
    for node in moved:
        say(screen, f"the other nodes now expect {node.id} at {node.host}")
    files.rewrite(wanted)
    return path, names


def _tell(others: Sequence[NodeSettings], moved: Sequence[NodeSettings]) -> None:
    """Send the addresses of moved nodes to one running node, which gossips them to the rest."""
    for node in moved:
        at = Address(node.host, *node.ports)
        first_answer(others, admin.post(f"/admin/nodes/{node.id}/address", AccessView, at))


def catch_up(var: VarDirectory, answering: Sequence[NodeSettings], screen: Console) -> bool:
    """Update the local files with changes made elsewhere (rule 5). Returns whether they changed."""
    files = ClusterFiles(var)
    settings = var.settings()
    try:
        nodes = _where_all_are(settings, answering)
    except Unreachable:
        return False
    news, changed = list[str](), dict[str, dict[str, Any]]()
    if moved := [f"{node.id} is at {node.host}" for node in nodes if node not in settings.node]:
        news.append(f"{', '.join(moved)}")
    for table, key, value in _set_on_hosts(settings, answering):
        changed.setdefault(table, {})[key] = value
    if keys := [f"{table}.{key}" for table, its in changed.items() for key in its]:
        news.append(f"copied {', '.join(keys)} from the nodes")
    if not news:
        return False
    try:
        files.rewrite(with_tables(replace(settings, node=nodes), changed, "the nodes' settings"))
    except OSError as error:
        # In a container, the file may be on a read-only mount.
        say(screen, f"{var.cluster_file} is out of date, but cannot be written ({error.strerror})")
        return False
    say(screen, f"updated {var.cluster_file}: {'; '.join(news)}")
    return True


def _where_all_are(
    settings: ClusterSettings, answering: Sequence[NodeSettings]
) -> tuple[NodeSettings, ...]:
    """Return the nodes in the file and any members that it lacks, with their current addresses."""

    def ask(node: NodeSettings, timeout_s: float) -> tuple[LayoutView, AccessView, list[str]]:
        layout, told = admin.layout(node, timeout_s), admin.access(node, timeout_s)
        return layout, told, admin.regions(node, timeout_s).gone

    layout, told, gone = first_answer(answering, ask)
    nodes = {node.id: node for node in settings.node}
    for region in layout.regions.values():
        for one in region.members if region.region not in gone else ():
            if one.id in told.addresses:
                at = asdict(told.addresses[one.id])
                new: dict[str, Any] = {"region": region.region, "zone": one.zone, "joins": True}
                known = nodes.get(one.id) or NodeSettings(id=one.id, weight=one.weight, **new, **at)
                nodes[one.id] = replace(known, **at)
    return tuple(nodes.values())


def _set_on_hosts(
    settings: ClusterSettings, answering: Sequence[NodeSettings]
) -> Iterator[tuple[str, str, Any]]:
    """Yield the table, key and value of each setting in which most nodes differ from the file."""
    try:
        told = Answers(answering[:MANY], admin.settings).given.values()
    except Unreachable:
        # Nodes of older releases do not report their settings.
        return
    for table, its in settings.tables.items():
        for key, value in its.items():
            said = [one[table][key] for one in told if key in one.get(table, {})]
            if said and (common := max(said, key=said.count)) != value:
                yield table, key, common


def forget(var: VarDirectory, names: Sequence[str], screen: Console) -> None:
    """Remove stopped nodes that are not members from the cluster's files."""
    settings, nodes = var.settings(), named(var, names)
    with var.changing():
        for node in nodes:
            if processes.find(var, node.id) or answers(node):
                raise CommandError(
                    f"{node.id} is still running. Stop it with `stele stop {node.id}`."
                )
        members = _released(settings, nodes)
        # Clear ``joins`` on nodes that are members now, so that they count toward the replication
        # factor.
        left = (
            replace(node, joins=node.joins and node.id not in members)
            for node in settings.node
            if node.id not in names
        )
        wanted = replace(settings, node=tuple(left))
        # Remove all nodes in one write: a partly removed region would have too few nodes to be
        # valid.
        if settings.secure:
            for gone in ClusterFiles(var).rewrite(wanted):
                say(screen, f"removed {gone}, which had no other nodes")
        else:
            var.rewrite(wanted)
        for name in names:
            var.pid_file(name).unlink(missing_ok=True)
            say(screen, f"removed {name} from {var.cluster_file}")
        launch.put_aside(var, names, screen)
        balancer.update_edge(var, wanted)


def _released(settings: ClusterSettings, nodes: Sequence[NodeSettings]) -> set[str]:
    """Check that these nodes can be removed, unstage them, and return all members."""
    gone, names = given_up(settings), [node.id for node in nodes]
    regions = [one for one in settings.region_names if one not in gone]
    views = {region: _views(settings, region) for region in regions}
    members = {name for its in views.values() for name in newest(its).own.ids}
    for node in nodes:
        every = [one.id for one in settings.region_nodes(node.region)]
        if node.region in gone and any(one not in names for one in every):
            raise CommandError(
                f"region {node.region} was declared gone, so its nodes must be removed together. "
                f"Run `stele forget {' '.join(every)}`."
            )
        if node.id in members:
            raise CommandError(
                f"{node.id} is a member of region {node.region}. Move its data away first with "
                f"`stele leave {node.id}`."
            )
        for view in views.get(node.region, ()):
            # Unstage the node, or the next commit would wait for it.
            if view.node == view.begins_at and node in view.staged.add:
                first = node_named(settings, view.node)
                order(first, "layout/stage", Staged, Staged(remove=(node.node_id,)))
    return members


def _views(settings: ClusterSettings, region: str) -> list[LayoutView]:
    try:
        return all_views(settings, region)
    except Unreachable as error:
        if len(settings.region_names) == 1:
            raise
        lost = f"If region {region} is permanently lost, run `stele region gone {region}` first."
        raise Unreachable(f"{error} {lost}") from error


def given_up(settings: ClusterSettings) -> list[str]:
    """Return the regions that any node reports as declared gone."""
    if len(settings.region_names) == 1:
        return []
    said = Answers(settings.node, admin.regions).given.values()
    return list(dict.fromkeys(region for one in said for region in one.gone))
