"""Checks that this tree's processes do not join a running cluster of an older release."""

import hashlib
import os
import subprocess
from pathlib import Path

from kvnode.storage.database import can_open_read_only
from kvnode.storage.migration import read_identity
from kvnode.topology.formats import OLDEST_SERVED_FORMAT
from scripts.stage.cluster import wait_until
from scripts.stage.expect import expect
from scripts.stage.mixed import TIMEOUT_S, MixedCluster
from scripts.stage.releases import Environment
from scripts.stage.report import print_raw, say


def check_refusals(cluster: MixedCluster, old: Environment, *, is_reachable: bool = True) -> None:
    """Start a node on its disk and on an empty one, and a document service. All must exit."""
    node = cluster.regions["a"][-1]
    directory = cluster.var.node_directory(node)
    cluster.stop(node)
    identity, files = read_identity(directory), _digests(directory)
    print_raw(_expect_node_rejected(cluster, node))
    expect(read_identity(directory) == identity, "the format and the incarnation are unchanged")
    if can_open_read_only():
        expect(_digests(directory) == files, f"the files of {node} are unchanged")
    else:
        print_raw("NOT CHECKED (no native core): that the files are unchanged")

    if is_reachable:
        _expect_new_processes_rejected(cluster, node)
    else:
        print_raw("NOT CHECKED (they wait for a response): an empty node and a document service")
    migration = cluster.migrate_disk(node, exit_code=1)
    expect("nodes are still running" in migration, f"a migration is rejected, not {migration!r}")

    # A peer that had been finalized would pass its format on to this node.
    cluster.spawn(node, old)
    cluster.wait_settled(TIMEOUT_S)
    cluster.stop(node)
    expect(read_identity(directory).format_version < OLDEST_SERVED_FORMAT, "the format stays")
    cluster.spawn(node, old)
    cluster.wait_settled(TIMEOUT_S)
    say("the processes of this tree and a migration were rejected")


def check_isolation(cluster: MixedCluster, old: Environment) -> None:
    """Start a node whose format is served among peers that are too old. Both sides must log why."""
    first, *_, node = cluster.regions["a"]

    def is_explained(name: str) -> bool:
        return "runs a release before" in str(cluster.events(name, "peer.refused"))

    cluster.stop(node)
    cluster.spawn(node, os.environ)
    wait_until(lambda: is_explained(node) and is_explained(first), TIMEOUT_S)
    cluster.stop(node)
    cluster.spawn(node, old)
    cluster.wait_settled(TIMEOUT_S)
    say("a node of this tree rejected its peers, and both sides logged the remedy")


def _expect_new_processes_rejected(cluster: MixedCluster, node: str) -> None:
    directory = cluster.var.node_directory(node)
    kept = cluster.replace_disk(node, os.environ)
    _expect_node_rejected(cluster, node)
    directory.rename(kept.with_name("unused"))
    kept.rename(directory)

    service = subprocess.run(
        cluster.document_service_command(),
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    _expect_remedies(service.returncode, service.stderr)


def _expect_node_rejected(cluster: MixedCluster, node: str) -> str:
    code = cluster.spawn(node, os.environ).wait(TIMEOUT_S)
    message = str(cluster.log(node)[-1].get("detail"))
    _expect_remedies(code, message)
    return message


def _expect_remedies(exit_code: int, output: str) -> None:
    has_remedies = "stele upgrade finalize" in output and "stele upgrade migrate" in output
    expect(exit_code == 1 and has_remedies, f"both remedies are named, not {exit_code} {output!r}")


def _digests(directory: Path) -> dict[str, bytes]:
    digests = {}
    for path in directory.iterdir():
        with path.open("rb") as file:
            digests[path.name] = hashlib.file_digest(file, "sha256").digest()
    return digests
