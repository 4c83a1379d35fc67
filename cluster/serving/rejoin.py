"""What ``stele serve`` does with an empty directory and the followed backup of several nodes."""

from collections.abc import Sequence
from pathlib import Path

from cluster.backup.format.manifest import Manifest
from cluster.backup.restore import takeover
from cluster.backup.restore.refusals import has_several_nodes
from cluster.backup.restore.start import UNREACHABLE_ADVICE
from cluster.backup.restore.startup import read_saved_ca_key
from cluster.backup.storage.backends import Storage
from cluster.deployment.host_file import FIRST_NODE
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError, UsageError, explain_write_errors
from cluster.hosts import rejoining
from cluster.local.foreground import ServeOptions
from cluster.secure.files import list_referenced_files
from cluster.secure.plan import parse_host_spec
from cluster.terminal import print_stderr
from kvnode.config.secret import ClusterIdentity
from kvnode.runtime.paths import exists
from kvnode.topology.settings import NodeSettings
from kvnode.views.formatting import format_count, format_list


def find_running_nodes(
    storage: Storage, manifest: Manifest, options: ServeOptions
) -> list[NodeSettings]:
    """Return the backup's nodes that still run. If there are none, it may be restored.

    Raises UsageError if the options require the opposite.
    """
    if not (manifest.configuration and manifest.following and has_several_nodes(manifest)):
        return []
    members = manifest.configuration.members
    running = rejoining.find_running(manifest.cluster_id, members, is_secure=bool(manifest.secure))
    if running and options.alone:
        raise UsageError(f"{_describe(storage, running)}. Stop them first, or omit --alone.")
    if not (running or options.alone):
        places = format_list([f"{node.host} port {node.ops_port}" for node in members])
        nodes = format_count(len(members), "node")
        raise UsageError(
            f"{storage} is the backup of {nodes}, and none responds at {places}. If any of them "
            "still runs, let this host reach it. If all are lost, add --alone to restore onto this "
            "host."
        )
    return running


def replace_first_host(
    var: ClusterDirectory,
    storage: Storage,
    manifest: Manifest,
    running: list[NodeSettings],
    identity: ClusterIdentity,
    ca_key_file: Path | None,
    options: ServeOptions,
) -> None:
    """Make an empty directory that of the lost first host. Raises CommandError."""
    saved, problem = manifest.configuration, _describe(storage, running)
    assert saved is not None
    has_grown = saved.initial_copies == 1 and manifest.secure
    if not has_grown or all(node.id != FIRST_NODE for node in saved.members) or var.has_cluster():
        raise UsageError(
            f"{problem}, so nothing was restored. Replace a lost host with `stele replace "
            "NODE=HOST`, or test the backup with --rehearse."
        )
    if any(node.id == FIRST_NODE for node in running):
        raise UsageError(
            f"{problem}, so nothing was restored. To move the first host here, stop its service "
            "first. To test the backup, add --rehearse."
        )
    if ca_key_file is None:
        raise UsageError(
            f"{problem}, so nothing was restored. To take the place of {FIRST_NODE}, pass its "
            "saved ca.key to --ca-key. Without that file, stop the nodes, and add --alone."
        )
    ca_key = read_saved_ca_key(ca_key_file, manifest, identity)
    own = parse_host_spec(f"{FIRST_NODE}={options.advertise}") if options.advertise else None
    replacement = rejoining.Rejoining(var, running, ca_key, own, options)
    wait_s = takeover.knock_wait_s(storage)
    print_stderr(f"{problem}; checking for {wait_s:g} s that no other host uses the backup")
    try:
        with explain_write_errors(storage, UNREACHABLE_ADVICE):
            takeover.wait_for_silence(storage, takeover.knock(storage, manifest))
    except takeover.BackupInUse:
        raise CommandError(
            f"another host still updates {storage}. If that is the old first host, stop its "
            "service, and run the same command."
        ) from None
    replacement.create_directory(storage.keys.text)
    lines = (
        f"this host is {FIRST_NODE} now, at {replacement.node.host}; applications keep their "
        f"tokens and ca.crt. Once the old disk is wiped, run `stele wiped {FIRST_NODE}`",
        describe_region(replacement.node.region, running, is_lost=replacement.loses_region),
    )
    print_stderr("\n".join(filter(None, lines)))
    if files := [
        path for path in list_referenced_files(replacement.settings) if not exists(Path(path))
    ]:
        print_stderr(f"stele: the node needs {format_list(files)}. Copy that from another host.")


def describe_region(region: str, running: Sequence[NodeSettings], *, is_lost: bool) -> str:
    """Return what becomes of the first host's region, or "" if a peer there rebuilds the host."""
    if is_lost:
        return (
            f"region {region} had no other node, so it is rebuilt from the other regions, and its "
            "waiting secrets are void"
        )
    if any(node.region == region for node in running):
        return ""
    return (
        f"no other node of region {region} responds, so {FIRST_NODE} cannot serve yet. If they are "
        f"lost too, run `stele region gone {region} --yes` before you replace them, or a secret "
        "could be taken twice"
    )


def _describe(storage: Storage, running: list[NodeSettings]) -> str:
    names = format_list([node.id for node in running])
    return f"the cluster of {storage} still runs on {names}"
