"""Starts the node of ``stele serve`` once it has peers (``cluster.hosts.growth``).

Rules
-----
1. The node still runs the follower, and renews the certificates, now also those of its peers.
2. Its peers repair it, as on any host. It is never restored from the backup or compared with it.
3. An empty disk is never a new cluster. The node serves nothing until its peers have rebuilt it.
"""

from cluster.deployment.host_file import FIRST_NODE
from cluster.directory import ClusterDirectory, has_database
from cluster.errors import UsageError
from cluster.local import foreground, startup
from cluster.local.foreground import ServeOptions
from cluster.local.preparation import Report, require_options_to_match
from cluster.local.writer_id import remove_writer_id
from kvnode.config.clusterfile import apply_config_file, read_cluster_file
from kvnode.topology.settings import NodeSettings


def convert(var: ClusterDirectory) -> None:
    """Make a served directory a first host's, or finish doing so. Raises OSError."""
    var.mark_as_grown()
    remove_writer_id(var)


def prepare(var: ClusterDirectory, options: ServeOptions, report: Report) -> NodeSettings:
    """Like ``foreground.prepare``, for a first host."""
    file = var.node_file(FIRST_NODE)
    node = next((node for node in var.settings().node if node.id == FIRST_NODE), None)
    if node is None:
        raise UsageError(
            f"{FIRST_NODE} has left the cluster, so {var.root} has no node to serve. To keep its "
            "backup up to date, run `stele backup TARGET --follow`."
        )
    foreground.require_stopped(var)
    settings = read_cluster_file(file)
    mismatches = foreground.describe_other_port(node, options)
    require_options_to_match(var, settings, mismatches, None, options.identity)
    # A service repeats its options, and must start although the growth has changed settings.
    if options.config and apply_config_file(settings, options.config) != settings:
        report(f"stele: {options.config} is ignored, because {file} has this host's settings now.")
    foreground.check_listeners(settings, node, options._replace(public=True), "free that port")
    foreground.lock_until_exit(var)
    convert(var)
    if not has_database(var.node_directory(node.id)):
        startup.initialise_nodes(var, [node], file, "--replace")
        report(f"{node.id} has an empty disk, so its peers rebuild it")
    return node
