"""Turns the directory of ``stele serve`` into the *first host* of a cluster on several hosts.

Its credentials directory already is an operator's directory (``cluster.secure.files``), and its
node already runs from a node file. So no database and no key moves. ``cluster.local.first_host``
runs the node afterwards.

Rules
-----
1. A single node relies on its backup to notice a rollback, and a first host on its peers. So the
   directory is converted only once all new hosts respond. Until then, only their node files exist.
2. ``ClusterDirectory.mark_as_grown`` commits the conversion. The other steps are repeated for as
   long as the node is the only member.
3. The node keeps its ports, and its certificate keeps its names. It listens on all addresses, so
   applications keep their URL. New hosts get the same ports and names.
4. The directory loses its writer id, so the follower's next update counts as a takeover. A snapshot
   from before the growth then refuses to serve, instead of catching up alone
   (``cluster.backup.writer.lineage``, rule 8).
5. The replication factor rises in the layout change that admits the hosts. The first host therefore
   keeps all its data, and no new host ever has the only copy.
"""

import socket
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.admin import api, jobs
from cluster.admin.cluster import Cluster
from cluster.deployment.host_file import FIRST_NODE
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError, UsageError
from cluster.hosts import addresses, self_restart
from cluster.local import first_host, foreground, processes
from cluster.local.preparation import is_running
from cluster.local.startup import wait_for_remote_nodes
from cluster.planner import SINGLE_NODE_BALLAST_BYTES
from cluster.secure.files import ClusterFiles
from cluster.secure.plan import Host, HostSpec, plan_new_host, plan_new_region
from cluster.terminal import Report
from kvnode.config.clusterfile import read_cluster_file, validate_settings
from kvnode.security.authority import certificate_hosts
from kvnode.topology.settings import (
    ClusterSettings,
    NodeSettings,
    ReplicationSettings,
    StorageSettings,
)
from kvnode.views import routes
from kvnode.views.nodes import NodeAddress

REPEAT_ADVICE: Final = "repeat this command to continue"
COPIES_ADVISED: Final = ReplicationSettings().copies
_CONNECT_TIMEOUT_S: Final = 5.0


class Growth(NamedTuple):
    """The plan for a served node's first peers."""

    #: The cluster's settings, with the first node at its new address, and the new nodes.
    settings: ClusterSettings
    first: Host
    hosts: Sequence[Host]
    #: The names that all certificates get.
    names: Sequence[str]


def is_interrupted(cluster: Cluster) -> bool:
    """Return whether the node of a first host is still the only member. Raises CommandError."""
    # A command that was interrupted may have left the node in its restart.
    is_served = partial(processes.file_lock_holder_pid, cluster.var.foreground_lock_file)
    foreground.wait_until_ready(cluster.file.node[0], lambda: bool(is_served()))
    if len(cluster.regions) > 1 or cluster.roster.listed_regions:
        return False
    return len(jobs.fetch_current_layout(cluster, cluster.regions[0]).own_region_layout.ids) < 2


def check_served_node(cluster: Cluster) -> None:
    """Raise UsageError if the node of ``stele serve`` cannot get peers."""
    var = cluster.var
    if foreground.is_rehearsal(var):
        raise UsageError(f"{var.root} is a rehearsal, so it cannot get other hosts.")
    if not cluster.is_secure:
        raise UsageError(
            f"cannot add a host, because {var.root} has no TLS. Serve it with --secure first."
        )


def plan_growth(
    var: ClusterDirectory, own: HostSpec | None, specs: Sequence[HostSpec], per_host: int
) -> Growth:
    """Check the arguments, and plan the nodes. ``own`` is the argument for this host, if any."""
    files, settings = ClusterFiles(var), read_cluster_file(var.node_file(FIRST_NODE))
    files.read_ca_key_file()
    (reachable,) = (node for node in var.settings().node if node.id == FIRST_NODE)
    routes_start_at = [addresses.address_towards(spec.host) for spec in specs]
    own = own or HostSpec(FIRST_NODE, routes_start_at[0])
    addresses.check_own_address(own, [spec.host for spec in specs])
    wildcard = addresses.wildcard_for(own.host)
    if rival := addresses.find_rival_listener(reachable.ports, reachable.host, wildcard):
        raise CommandError(
            f"{FIRST_NODE} must listen on all addresses, but another program uses {rival}. Stop "
            "that program, or move it to another port."
        )
    first = Host(FIRST_NODE, (replace(reachable, host=own.host),), wildcard)
    settings = replace(settings, node=first.nodes)
    if settings.storage.ballast_bytes == SINGLE_NODE_BALLAST_BYTES:
        # The small write buffers of a single node would slow a cluster down.
        storage = replace(settings.storage, ballast_bytes=StorageSettings().ballast_bytes)
        settings = replace(settings, storage=storage)
    hosts: list[Host] = []
    if specs[0].region not in ("", reachable.region):
        settings, hosts = plan_new_region(settings, specs, per_host)
    for spec in specs[len(hosts) :]:
        hosts.append(host := plan_new_host(settings, spec, per_host))
        settings = replace(settings, node=(*settings.node, *host.nodes))
    names = certificate_hosts(files.node_credentials(FIRST_NODE).certificate) - {own.host}
    return Growth(validate_settings(settings, "the plan"), first, hosts, sorted(names))


def write_node_files(cluster: Cluster, growth: Growth) -> dict[Path, Host]:
    """Write the new hosts' files, and return those of the hosts that do not respond yet."""
    files = ClusterFiles(cluster.var)
    written = {files.write_node_file(growth.settings, h, growth.names): h for h in growth.hosts}
    return {
        path: host
        for path, host in written.items()
        if not all(map(is_running, _with_credentials(cluster, host.nodes)))
    }


def wait_for_hosts(cluster: Cluster, growth: Growth, output: Report) -> None:
    """Wait until the new nodes respond, also to other nodes (rule 1). Raises CommandError."""
    nodes = _with_credentials(cluster, [node for host in growth.hosts for node in host.nodes])
    advice = f"no host was added; once they all run, {REPEAT_ADVICE}"
    wait_for_remote_nodes(nodes, advice, output.console, wait_for_membership=False)
    for node in nodes:
        try:
            socket.create_connection((node.host, node.rpc_port), _CONNECT_TIMEOUT_S).close()
        except OSError as error:
            raise CommandError(
                f"no host was added, because port {node.rpc_port} of {node.host} is unreachable "
                f"({error.strerror or error}). Open it between all hosts, and {REPEAT_ADVICE}."
            ) from error


def open_to_peers(cluster: Cluster, growth: Growth, output: Report) -> None:
    """Convert the directory, and restart its node at the new address. Raises CommandError."""
    var, files = cluster.var, ClusterFiles(cluster.var)
    (node,) = _with_credentials(cluster, growth.first.nodes)
    # The node is sure to respond only at the address in the operator's file.
    reachable = cluster.file.node[0]
    settings = replace(growth.settings, node=growth.first.nodes)
    with var.lock_cluster_files():
        first_host.convert(var)
        files.write_node_file(settings, growth.first, growth.names)
    output.report(f"restarting {node.id}, so that other hosts reach it at {node.host}")
    self_restart.restart_node(cluster, reachable)
    if isinstance(error := cluster.try_send(node, routes.CLOCK()), api.NoResponse):
        raise CommandError(
            f"{node.id} serves, but not at {node.host} ({error}). Open its ports, or add "
            f"{node.id}=HOST with the right address, and {REPEAT_ADVICE}."
        )
    # The layout still has the loopback address.
    cluster.send(node, routes.SET_ADDRESS(node.id, body=NodeAddress(node.host, *node.ports)))
    with var.lock_cluster_files():
        files.write_settings_to_all_files(settings)
    cluster.refresh()


def _with_credentials(cluster: Cluster, nodes: Iterable[NodeSettings]) -> list[NodeSettings]:
    return [api.with_credentials_of(cluster.file.node[0], node) for node in nodes]
