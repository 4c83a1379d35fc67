"""Corrupt disks, full disks and too few file descriptors cause no wrong data or manual repair."""

import os
import shutil
import socket
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.error import URLError

import pytest

from scripts.stage.cluster import call, wait_until
from scripts.stage.search import search, traces_of
from tests.cluster.documents import check_readable, create
from tests.cluster.erasing import erase
from tests.native.building import needs_core
from tests.support.clusters import QUICK
from tests.support.mounts import fill, small_disk

pytestmark = pytest.mark.cluster

MIB = 1024 * 1024


def start(cluster, node):
    """Start a node, and wait until it is ready and connected to all, so that ?w=all works."""
    cluster.start(node)
    cluster.wait_connected()


def _flip(path, place):
    content = bytearray(path.read_bytes())
    content[int(place * len(content))] ^= 0x10
    path.write_bytes(content)


def _largest(directory, pattern):
    return max(directory.glob(pattern), key=lambda path: path.stat().st_size)


#: Ways to corrupt a killed node's directory so that LevelDB refuses to open it.
DAMAGES: dict[str, Callable[[Path], object]] = {
    "log": lambda path: _flip(_largest(path, "*.log"), 0.5),
    "manifest": lambda path: _flip(_largest(path, "MANIFEST-*"), 0.5),
    "current": lambda path: (path / "CURRENT").write_bytes(b"MANI"),
    "missing table": lambda path: _largest(path, "*.ldb").unlink(),
}
#: With these, LevelDB opens the database, but a read or the next compaction fails.
DAMAGES_READ: dict[str, Callable[[Path], object]] = {
    "table": lambda path: _flip(_largest(path, "*.ldb"), 0.3),
    "index of a table": lambda path: _flip(_largest(path, "*.ldb"), 0.998),
}


@pytest.mark.parametrize(
    "damages",
    [
        pytest.param(["log"], id="a log"),
        pytest.param([*DAMAGES], id="every file", marks=pytest.mark.long),
    ],
)
def test_node_with_corrupt_files_recovers_without_data_loss(cluster, damages):
    """Each file type of one node is corrupted in turn. No manual repair is needed."""
    documents = create(cluster, "a1", 30, "?w=all")
    directory = cluster.var.node_directory("a3")
    for name in damages:
        documents |= create(cluster, "a2", 20, "?w=all")
        cluster.kill("a3")
        for path in directory.glob("damaged-*"):
            shutil.rmtree(path)
        DAMAGES[name](directory)
        start(cluster, "a3")
        check_readable(cluster, documents)
        assert list(directory.glob("damaged-*")), name
    assert '"event": "database.replaced"' in cluster.logs()


def test_lone_node_keeps_its_documents_and_deletes_without_its_manifest(make_cluster):
    cluster = make_cluster(nodes=1)
    cluster.up()
    directory = cluster.var.node_directory("a1")
    documents = create(cluster, "a1", 10, "")
    for pattern in ("MANIFEST-*", "CURRENT"):
        deleted = f"{cluster.http_url('a1')}/documents/{documents.popitem()[0]}"
        assert call("DELETE", deleted).status == 204
        cluster.kill("a1")
        _largest(directory, pattern).write_bytes(b"")
        cluster.start("a1")
        check_readable(cluster, documents)
        assert call("GET", deleted).status == 410
    assert not list(directory.glob("damaged-*"))


@pytest.mark.long
@pytest.mark.parametrize("damage", DAMAGES_READ)
def test_node_with_a_corrupt_table_returns_no_wrong_data(make_cluster, damage):
    """The node restarts whenever a compaction finds the damage, so the cluster is not shared."""
    cluster = make_cluster(config=QUICK)
    cluster.up()
    cluster.wait_connected()
    documents = create(cluster, "a1", 130, "?w=all")
    cluster.kill("a3")
    start(cluster, "a3")  # what its log held is in a table now
    cluster.kill("a3")
    DAMAGES_READ[damage](cluster.var.node_directory("a3"))
    start(cluster, "a3")
    check_readable(cluster, documents)


@pytest.mark.long
def test_node_is_rebuilt_after_crashing_on_an_unreadable_table(cluster):
    """An unreadable page kills the node with SIGBUS, and so does a page past the end of a table."""
    documents = create(cluster, "a1", 30, "?w=all")
    directory = cluster.var.node_directory("a3")
    cluster.kill("a3")
    start(cluster, "a3")  # what its log held is in a table now
    for table in directory.glob("*.ldb"):
        os.truncate(table, 0)
    with suppress(URLError, ConnectionError):
        for document_id in documents:
            call("GET", f"{cluster.http_url('a3')}/documents/{document_id}")
    wait_until(lambda: "a3" not in cluster.running())
    start(cluster, "a3")
    check_readable(cluster, documents)
    assert cluster.events("a3", "node.crashed")
    assert "is truncated" in cluster.events("a3", "database.replaced")[-1]["reason"]


@pytest.fixture
def small(make_cluster):
    """Three nodes, of which a3 has a file system of 64 MB."""
    config = f"[storage]\nballast_bytes = {16 * MIB}\ndisk_low_bytes = {24 * MIB}\n"
    cluster = make_cluster(config=config)
    cluster.up()
    cluster.stele("stop", "a3")
    directory = cluster.var.node_directory("a3")
    whole = directory.rename(directory.with_name("whole"))
    directory.mkdir()
    with small_disk(directory, 64 * MIB):
        for path in whole.iterdir():
            if path.name != "ballast":
                (directory / path.name).write_bytes(path.read_bytes())
        start(cluster, "a3")
        yield cluster
        cluster.close()


def _is_low(cluster, node):
    low: bool = cluster.status(node)["storage"]["disk_low"]
    return low


def test_node_with_a_full_disk_rejects_creates_but_deletes_and_erases_until_space_is_freed(small):
    """One process goes through all stages: low on space, completely full, and freed."""
    documents = create(small, "a1", 30, "?w=all")
    pid = small.running()["a3"]
    url = f"{small.http_url('a3')}/documents"
    others = small.var.node_directory("a3") / "others"
    fill(others, leave_bytes=20 * MIB)
    wait_until(lambda: _is_low(small, "a3"))
    assert call("POST", url, {"content": "no room"}).status == 507
    assert "low on disk" in small.stele("status", exit_code=None).stdout
    unacknowledged = call("POST", f"{small.http_url('a1')}/documents?w=all", {"content": "x"})
    assert unacknowledged.status in (503, 504), "a1 can't make a3 take a create either"
    check_readable(small, documents)
    others.unlink()
    fill(others)
    deleted = list(documents)[:10]
    for document_id in deleted:
        assert call("DELETE", f"{url}/{document_id}?w=all").status == 204
        del documents[document_id]
    for document_id in deleted:
        assert call("GET", f"{url}/{document_id}").status == 410
    erased, content = documents.popitem()
    assert search(others.parent, traces := traces_of(content.encode()))
    # The file that fills the disk is all that a3 cannot vouch for.
    *confirmed, full = erase(small, erased, exit_code=1)["nodes"]
    assert {node["state"] for node in confirmed} == {"confirmed"}
    assert (full["state"], full["set_aside"]) == ("partial", [str(others)])
    assert search(others.parent, traces) == []
    check_readable(small, documents)
    others.unlink()
    wait_until(lambda: not _is_low(small, "a3"))
    documents |= create(small, "a3", 10, "?w=all")
    check_readable(small, documents)
    assert small.running()["a3"] == pid


@needs_core
def test_node_with_a_full_disk_and_no_ballast_file_serves_reads_across_restarts(small):
    documents = create(small, "a1", 30, "?w=all")
    directory, url = small.var.node_directory("a3"), f"{small.http_url('a3')}/documents"
    small.stele("stop", "a3")
    (directory / "ballast").unlink()
    fill(directory / "others")
    start(small, "a3")
    assert small.events("a3", "disk.full_reached")
    check_readable(small, documents)
    assert call("POST", url, {"content": "no room"}).status == 507
    deleted, _ = documents.popitem()
    assert call("DELETE", f"{url}/{deleted}").status == 507
    assert call("DELETE", f"{small.http_url('a1')}/documents/{deleted}?w=quorum").status == 204
    for node in ("a2", "a3"):
        small.stele("stop", node)
        start(small, node)
    check_readable(small, documents)
    (directory / "others").unlink()
    wait_until(lambda: not _is_low(small, "a3"))
    documents |= create(small, "a3", 10, "?w=all")
    wait_until(lambda: call("GET", f"{url}/{deleted}").status == 410)
    check_readable(small, documents)
    assert not [event for node in small.nodes for event in small.events(node, "node.fenced")]


def test_idle_connections_do_not_exhaust_file_descriptors(make_cluster):
    """Regression: idle connections took all descriptors, and the node died when LevelDB needed one.

    Reproducing that needs a write buffer of 64 MiB, so the test checks the earlier symptom: a node
    that responds to nobody.
    """
    cluster, limit = make_cluster(nodes=1, config=QUICK), 320
    limited = ["prlimit", f"--nofile=64:{limit}", *cluster.command("up", *cluster.up_options)]
    subprocess.run(limited, cwd=cluster.directory, check=True, capture_output=True, timeout=60)
    node = cluster.var.settings().node[0]
    with ExitStack() as idle:
        for _ in range(limit + 50):
            idle.enter_context(socket.create_connection((node.host, node.http_port)))
        assert cluster.status("a1")["ready"]
    assert f"may open {limit} files" in cluster.var.log_file("a1").read_text()
