"""Checks that this tree joins no older cluster, and that release 0.5 rejects wrapped files."""

import hashlib
import os
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

from kvnode.storage.migration import read_identity

from kvnode.storage.database import can_open_read_only, open_database
from kvnode.storage.keys import WRAPPED_KEY_RING_KEY
from kvnode.storage.places import SetAside
from kvnode.storage.recovery.replacement import truncate_torn_writes
from kvnode.storage.sealing.page_files import KEY_FILE_NAMES
from kvnode.topology.formats import OLDEST_SERVED_FORMAT, WRAPPING_FORMAT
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


def check_wrapped_directory_is_rejected(cluster: MixedCluster, node: str, old: Environment) -> None:
    """Start release 0.5 on a stopped node that has wrapped pages. It must exit.

    That release opens LevelDB before it reads the format, which moves the log into a table. Until
    all pages are wrapped, it also adds spare keys to the key files.
    """
    directory = cluster.var.node_directory(node)
    rows, files = _rows(directory), _digests(directory)
    code = cluster.spawn(node, old).wait(TIMEOUT_S)
    message = str(cluster.log(node)[-1].get("detail"))
    is_explained = f"has format version {WRAPPING_FORMAT}" in message
    expect(code == 1 and is_explained, f"the format is rejected, not {code} {message!r}")
    expect(not SetAside.DAMAGED.find(directory), f"the database of {node} is not set aside")
    expect(_rows(directory) == rows, f"the rows of {node} are unchanged")
    found = _digests(directory)
    changed = [name for name in KEY_FILE_NAMES if found[name] != files[name]]
    is_wrapped = WRAPPED_KEY_RING_KEY in rows
    expect(not (is_wrapped and changed), f"the key files of {node} are unchanged")
    say(
        f"release 0.5 rejected {node}, which was {'' if is_wrapped else 'partly '}wrapped; "
        f"it changed no row, and wrote to {' and '.join(changed) or 'no key file'}"
    )


def _rows(directory: Path) -> dict[bytes, int]:
    """Return a hash of each row of a stopped node, as it is stored."""
    copy = shutil.copytree(directory, directory.with_name("copy"))
    truncate_torn_writes(copy, synced=True)
    with closing(open_database(copy)) as database:
        hashes, rows = {}, database.raw_iterator(verify_checksums=True)
        with closing(rows):
            rows.seek(b"")
            while rows.valid():
                key, value = rows.item()
                hashes[key] = hash(value)
                rows.next()
    shutil.rmtree(copy)
    return hashes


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
