"""Gives a new host the place of a lost first host (``cluster.hosts.growth``).

The backup names the peers, the recovery key has the cluster's secret, and ``ca.key`` issues the
credentials. The peers supply everything else, including the data.

Rules
-----
1. A backup is not restored onto one host while its nodes run. They would not notice the second
   cluster, and an erasure would reach only one of the two.
2. The directory appears atomically, as the last step. The steps before it can be repeated.
3. The peers learn the new address first. They then reject the old host if it comes back.
4. If the node was alone in its region, that region is declared gone and back. Only the lost disk
   knew which of its secrets had been taken.
"""

from collections.abc import Sequence
from itertools import groupby
from pathlib import Path

from msgspec.structs import replace

from cluster.admin import api, jobs
from cluster.admin.cluster import Cluster, map_in_threads
from cluster.deployment.host_file import FIRST_NODE
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError
from cluster.hosts import addresses
from cluster.hosts.rotation_status import fetch_presented_certificate
from cluster.local import foreground
from cluster.local.foreground import ServeOptions
from cluster.local.preparation import is_running
from cluster.secure.ca_key import CaKeyFile
from cluster.secure.files import create_cluster_directory
from cluster.secure.plan import Host, HostSpec, parse_host_spec
from kvnode.config.clusterfile import apply_config_file, override_settings
from kvnode.security.contexts import client_context
from kvnode.security.identity import DEFAULT_OPERATOR_NAME
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views import routes
from kvnode.views.nodes import NodeAddress
from kvnode.views.pasting import host_part_of_node_id


def find_running(
    cluster_id: str, members: Sequence[NodeSettings], *, is_secure: bool
) -> list[NodeSettings]:
    """Return the members of a backed-up cluster that respond. That needs no credentials."""
    fields = NodeSettings.__struct_fields__
    plain = (NodeSettings(**{name: getattr(node, name) for name in fields}) for node in members)
    nodes = ClusterSettings(cluster_id=cluster_id, node=tuple(plain)).node
    found = map_in_threads(_presents_certificate if is_secure else is_running, nodes)
    return [node for node, is_found in zip(nodes, found, strict=True) if is_found]


def _presents_certificate(node: NodeSettings) -> bool:
    return bool(fetch_presented_certificate(node, routes.DEFAULT_TIMEOUT_S))


class Rejoining:
    """The replacement of a first host. The constructor asks ``peers``, and changes nothing.

    Args:
        own: This host's address, if the operator has given one.

    Raises:
        CommandError: This host cannot take that place.
    """

    def __init__(
        self,
        var: ClusterDirectory,
        peers: Sequence[NodeSettings],
        ca_key: CaKeyFile,
        own: HostSpec | None,
        options: ServeOptions,
    ) -> None:
        self._var, self._ca_key = var, ca_key
        self._cluster = cluster = _connect(var, peers, ca_key)
        old = cluster.node_named(FIRST_NODE)
        layouts = jobs.fetch_current_layout(cluster, peers[0].region).regions
        layout, has_regions = layouts[old.region], len(cluster.regions) > 1
        #: Whether rule 4 applies.
        self.loses_region = has_regions and [*layout.ids] == [FIRST_NODE]
        if has_regions and not cluster.roster.listed_regions:
            raise CommandError(
                f"the cluster was created with all its regions, so {FIRST_NODE} is no first host. "
                "Replace a lost host with `stele replace NODE=HOST`."
            )
        if layout.copies == 1 and not self.loses_region:
            raise CommandError(
                f"the other nodes cannot rebuild {FIRST_NODE}, because it had the only copy of its "
                "documents. Stop them, and restore the backup with --alone."
            )
        ids = {name for region in layouts.values() for name in region.ids}
        self._others = [node for node in cluster.nodes if node.id in ids and node != old]
        own = own or HostSpec(FIRST_NODE, _default_address(old.host, peers[0].host))
        addresses.check_own_address(own, [node.host for node in self._others])
        port = options.port or old.http_port
        ports = {"http_port": port, "rpc_port": port + 1, "ops_port": port + 2}
        #: This host's node.
        self.node = replace(old, host=own.host, joins=False, **ports)
        self.settings = self._fetch_settings(options.config)
        listening = options._replace(public=True)
        foreground.check_listeners(self.settings, self.node, listening, "free that port")

    def _fetch_settings(self, config: Path | None) -> ClusterSettings:
        cluster = self._cluster
        settings = ClusterSettings(
            cluster_id=cluster.id,
            secure=True,
            # A newer format would finalize an upgrade that is in progress.
            initial_format=cluster.send_to_any(
                routes.BACKUP_INFO(query=routes.BRIEF)
            ).cluster_format,
            node=(self.node, *(replace(node, joins=True) for node in self._others)),
        )
        tables = cluster.send_to_any(routes.SETTINGS()).tables
        settings = override_settings(settings, tables, "the nodes' settings")
        return apply_config_file(settings, config) if config else settings

    def create_directory(self, backup_key: str) -> None:
        """Create the first host's files, and announce its address. Raises CommandError."""
        from cluster.keys.recovery_key import install_keys  # noqa: PLC0415 (slow to import)

        var, node, secret = self._var, self.node, self._ca_key.secret
        hosts = [Host(node.id, (node,), addresses.wildcard_for(node.host))]
        for name, group in groupby(self.settings.node[1:], _host_name):
            nodes = tuple(group)
            listen = parse_host_spec(f"{name}=[{nodes[0].host}]").listen_address
            hosts.append(Host(name, nodes, listen))
        views = self._cluster.send_to_all(routes.CREDENTIALS(), self._others).received.values()
        # The first name in a certificate is its node's address.
        names = sorted(set.intersection(*(set(view.hosts[1:]) for view in views)))

        def initialise(_: Path) -> None:
            root, settings = var.credentials.root, self.settings
            create_cluster_directory(root, settings, hosts, secret, names, self._ca_key)
            install_keys(var, backup_key, secret)
            address = NodeAddress(node.host, *node.ports)
            for route in (routes.REGION_GONE, routes.REGION_BACK) if self.loses_region else ():
                self._cluster.send_to_any(route(node.region), self._others)
            self._cluster.send_to_any(routes.SET_ADDRESS(node.id, body=address), self._others)

        with var.lock_local_cluster(create=True):
            var.create(self.settings, initialise, secret, is_first_host=True)


def _connect(var: ClusterDirectory, peers: Sequence[NodeSettings], ca_key: CaKeyFile) -> Cluster:
    """Return a view of the cluster, with operator credentials that exist only in memory."""
    settings = ClusterSettings(cluster_id=peers[0].cluster_id, secure=True, node=tuple(peers))
    bundle = ca_key.issue_operator_bundle(settings, DEFAULT_OPERATOR_NAME)
    # Nobody has renewed the peers' certificates since the loss.
    context = client_context(bundle.authority, bundle.credentials[0], allow_expired=True)
    nodes = tuple(api.with_tls_context(node, context) for node in peers)
    return Cluster(var, lambda: replace(settings, node=nodes))


def _host_name(node: NodeSettings) -> str:
    return host_part_of_node_id(node.id) or node.id


def _default_address(old: str, peer: str) -> str:
    return old if addresses.is_own_address(old) else addresses.address_towards(peer)
