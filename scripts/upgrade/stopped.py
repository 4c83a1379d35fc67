"""Crashes a cluster of an older release in the middle of its work, and opens it with ``make up``.

First, a rolling restart and a node of this tree must be rejected, and leave the running nodes as
they are. The cluster is then killed with hints, queued writes and blocked keys. Afterwards every
node must have every document and delete, the keys must be free, and the old backup must restore.

The workload's checker describes this tree's behaviour, so this check sends its own requests.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from kvnode.storage.database import open_database
from kvnode.storage.identity import decode_identity
from kvnode.storage.keys import IDENTITY_KEY
from kvnode.storage.recovery.replacement import truncate_torn_writes
from kvnode.topology.formats import OLDEST_SERVED_FORMAT
from kvnode.views.releases import OLDEST_PEER_RELEASE
from scripts.package import ROOT
from scripts.stage.cluster import Answer, LocalCluster, call, wait_until
from scripts.stage.expect import expect
from scripts.stage.mixed import TIMEOUT_S, MixedCluster
from scripts.stage.releases import Environment, Release, install_release
from scripts.stage.report import print_raw, say

#: Periodic repair is too rare to deliver the writes that a migration might have lost.
_CONFIG: Final = "[storage]\nballast_bytes = 0\n[antientropy]\ninterval_s = 3600\n"
_DOCUMENTS: Final = 40
#: From this format on, no election leaves a key blocked.
_UNBLOCKED_FORMAT: Final = 6
_CONTESTED_KEYS: Final = [f"contested-{number}" for number in range(8)]


class _Document(NamedTuple):
    id: str
    content: str
    #: Empty if it has none.
    key: str
    is_deleted: bool = False


def check_migration(
    founder: Release, release: Release, directory: Path, builds: Path, regions: int
) -> bool:
    """Migrate a cluster that ``founder`` created and ``release`` ran. Raises ClusterError."""
    old, backup = install_release(release, builds), directory / "backup"
    with closing(MixedCluster(directory, regions=regions, config=_CONFIG)) as cluster:
        cluster.create(install_release(founder, builds), secure=False)
        if founder != release:
            cluster.restart_all(old)
        backed_up = _write(cluster, "all", "all")
        if release.has_backups:
            cluster.wait_replicated(TIMEOUT_S)
            cluster.stele_of(old, "backup", str(backup))
        _expect_restart_rejected(cluster)
        blocked = _block_keys(cluster, old) if founder.format < _UNBLOCKED_FORMAT else []
        if release.accepts_handshake:
            _expect_node_rejected(cluster)
        else:
            print_raw("NOT CHECKED (its peers seem to be down): the rejection by a new node")
        documents, hints = _crash_with_undelivered_writes(cluster, backed_up)
        _expect_format_kept(cluster, founder.format)
        _make_up(cluster)
        _expect_delivered(cluster, hints)
        _expect_documents(cluster, cluster.regions["a"], documents)
        if blocked:
            _expect_keys_free(cluster, blocked)
        if regions > 1:
            # Otherwise a node could fetch from region a what the outboxes had failed to deliver.
            cluster.stele("stop", *cluster.regions["a"])
            _expect_documents(cluster, cluster.regions["b"], documents)
        cluster.stele("down")
        if release.format < OLDEST_SERVED_FORMAT:
            code = cluster.spawn("a1", old).wait(TIMEOUT_S)
            is_explained = f"format version {OLDEST_SERVED_FORMAT}" in str(cluster.log("a1")[-1])
            expect(code == 1 and is_explained, "the old release rejects the migrated data")
    if release.has_backups:
        _expect_restored(directory / "restored", backup, backed_up)
    return True


def _create(cluster: LocalCluster, node: str, quorum: str, content: str, key: str) -> Answer:
    url, headers = f"{cluster.http_url(node)}/documents?w={quorum}", {"Idempotency-Key": key}
    return call("POST", url, {"content": content}, headers if key else {})


def _delete(cluster: LocalCluster, quorum: str, document: _Document) -> _Document:
    response = call("DELETE", f"{cluster.http_url('a1')}/documents/{document.id}?w={quorum}")
    expect(response.status < 300, f"a delete succeeds, not {response}")
    return document._replace(is_deleted=True)


def _write(cluster: LocalCluster, quorum: str, name: str) -> list[_Document]:
    """Create documents, half of them with keys, and delete some of each kind."""
    documents = []
    for number in range(_DOCUMENTS):
        content, key = f"{name} \N{SNOWMAN} {number}", f"{name}-{number}" * (number % 2)
        response = _create(cluster, "a1", quorum, content, key)
        expect(response.status == 201, f"a create succeeds, not {response}")
        document = _Document(response.json["id"], content, key)
        documents.append(document if number % 5 else _delete(cluster, quorum, document))
    return documents


def _expect_restart_rejected(cluster: MixedCluster) -> None:
    before = cluster.running()
    message = cluster.stele("restart", "--all", exit_code=1).stderr
    expect(OLDEST_PEER_RELEASE in message, f"a rolling restart names the remedy, not {message!r}")
    expect(cluster.running() == before, "a rejected restart stops no node")


def _expect_node_rejected(cluster: MixedCluster) -> None:
    """Start a3 with this tree among its older peers. It must log the remedy."""
    cluster.stop("a3")
    cluster.spawn("a3", os.environ)
    wait_until(lambda: OLDEST_PEER_RELEASE in str(cluster.events("a3", "peer.refused")), TIMEOUT_S)
    say("a node of this tree rejected its peers, and logged the remedy")


def _expect_format_kept(cluster: MixedCluster, number: int) -> None:
    """Check that the rejected node has not passed its format on. The nodes must have stopped."""
    for node in ("a1", "a2"):
        copy = shutil.copytree(cluster.var.node_directory(node), cluster.directory / f"{node}-copy")
        truncate_torn_writes(copy, synced=True)
        with closing(open_database(copy)) as database:
            found = decode_identity(database.get(IDENTITY_KEY)).format_version
        expect(found == number, f"{node} still has format {number}, not {found}")


def _block_keys(cluster: MixedCluster, old: Environment) -> list[str]:
    """Interrupt two elections of each key, so that a majority has voted for a lost body."""
    for voter in ("a1", "a2"):
        others = [node for node in cluster.regions["a"] if node != voter]
        for node in others:
            cluster.send_signal(node, signal.SIGSTOP)
        _create_contested(cluster, voter, "lost")
        cluster.kill(*others)
        for node in others:
            cluster.spawn(node, old)
        cluster.wait_settled(TIMEOUT_S)
    responses = _create_contested(cluster, "a3", "other")
    blocked = [
        key
        for key, response in zip(_CONTESTED_KEYS, responses, strict=True)
        if response.status >= 400
    ]
    expect(bool(blocked), f"the old release blocks some keys, not {responses[0]}")
    say(f"{len(blocked)} of {len(_CONTESTED_KEYS)} keys are blocked")
    return blocked


def _create_contested(cluster: LocalCluster, node: str, content: str) -> list[Answer]:
    with ThreadPoolExecutor(len(_CONTESTED_KEYS)) as pool:
        return [*pool.map(partial(_create, cluster, node, "quorum", content), _CONTESTED_KEYS)]


def _crash_with_undelivered_writes(
    cluster: MixedCluster, earlier: Sequence[_Document]
) -> tuple[list[_Document], int]:
    """Write while only a1 and a2 run, and kill them. Returns all documents, and a1's hint count."""
    cluster.kill(*cluster.nodes[2:])
    documents = [_delete(cluster, "quorum", document) for document in earlier[1:5]]
    documents += [*earlier[:1], *earlier[5:], *_write(cluster, "quorum", "undelivered")]
    # A hint is stored after the response, and is durable once a later write is acknowledged.
    hints = sum(target["count"] for target in cluster.status("a1")["hints"].values())
    expect(_create(cluster, "a1", "quorum", "last", "").status == 201, "the last create succeeds")
    expect(hints >= _DOCUMENTS, f"a1 has hints for a3, not {hints}")
    cluster.kill("a1", "a2")
    say(f"killed the cluster with {hints} hints pending on a1")
    return documents, hints


def _make_up(cluster: MixedCluster) -> None:
    command = ["make", "--no-print-directory", "up", f"VAR={cluster.var.root}"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    expect(done.returncode == 0, f"`make up` succeeds, not {done.stdout}{done.stderr}")
    cluster.wait_settled(TIMEOUT_S)
    cluster.wait_format(OLDEST_SERVED_FORMAT)


def _expect_delivered(cluster: LocalCluster, hints: int) -> None:
    cluster.wait_replicated(TIMEOUT_S)
    delivered = cluster.view("a1", "hints")["delivered"]
    expect(delivered >= hints, f"{hints} hints are delivered, not {delivered}")


def _expect_documents(
    cluster: LocalCluster, nodes: Sequence[str], documents: Sequence[_Document]
) -> None:
    """Read from each node by id and by key, and check that live keys are still in use."""
    for document in documents:
        paths = [f"/{document.id}?r=1", *([f"?key={document.key}&r=1"] if document.key else [])]
        for url in (f"{cluster.http_url(node)}/documents" for node in nodes):
            for response in (call("GET", url + path) for path in paths):
                found = response.status, response.json.get("content")
                wanted = (410, None) if document.is_deleted else (200, document.content)
                expect(found == wanted, f"{url} has {document}, not {response}")
        if document.key:
            same, other = (
                _create(cluster, nodes[0], "quorum", content, document.key)
                for content in (document.content, "other")
            )
            is_kept = same.json.get("id") == document.id and other.status == 422
            is_dead = same.status == 410 and other.status >= 400
            expect(is_dead if document.is_deleted else is_kept, f"{document}: {same}, {other}")
    deleted = sum(document.is_deleted for document in documents)
    live = len(documents) - deleted
    say(f"{live} documents and {deleted} deletes are intact on {', '.join(nodes)}")


def _expect_keys_free(cluster: LocalCluster, blocked: Iterable[str]) -> None:
    for key in blocked:
        created = _create(cluster, "a3", "quorum", "free", key)
        expect(created.status == 201, f"the blocked key {key} can be set, not {created}")
        found = call("GET", f"{cluster.http_url('a1')}/documents?key={key}&r=quorum")
        expect(found.json.get("content") == "free", f"{key} has its new value, not {found}")
    say("the blocked keys can be set")


def _expect_restored(directory: Path, backup: Path, documents: Sequence[_Document]) -> None:
    directory.mkdir()
    with closing(LocalCluster(directory, nodes=1, config=_CONFIG)) as cluster:
        cluster.stele("up", *cluster.up_options, "--like", str(backup))
        cluster.stele("restore", str(backup))
        say("restored the old release's backup into a new cluster")
        _expect_documents(cluster, cluster.nodes, documents)
