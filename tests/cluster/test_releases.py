"""Real nodes of earlier releases: the last one is a peer, and the others only leave their data."""

import shutil
from contextlib import closing

import pytest

from scripts.stage.cluster import call, wait_until
from scripts.stage.mixed import MixedCluster
from scripts.stage.releases import LAST_RELEASE, RELEASES
from tests.cluster.following import NEW, following, wait_for_update
from tests.support.released_tree import ReleasedStele

pytestmark = pytest.mark.cluster

REMEDY = "upgrade all nodes to 0.9 first, or stop them all"
#: CI runs one release with an older format, and one that differs from a peer only in its version.
OUTDATED = [
    pytest.param(
        release,
        id=release.commit,
        marks=pytest.mark.slow if release.version in {(0, 2), (0, 8)} else pytest.mark.long,
    )
    for release in RELEASES.values()
    if release != LAST_RELEASE
]


def create(cluster, node, content, **fields):
    url = f"{cluster.http_url(node)}/documents?w=3"
    created = call("POST", url, {"content": content, **fields})
    assert created.status == 201, created.json
    return created.json["id"]


def read(cluster, node, document_id):
    return call("GET", f"{cluster.http_url(node)}/documents/{document_id}?r=3")


def error_of(cluster, *words):
    done = cluster.stele(*words, exit_code=None)
    assert done.returncode, done.stdout
    return " ".join((done.stdout + done.stderr).split())


@pytest.mark.parametrize("release", OUTDATED)
def test_older_cluster_is_rejected_while_it_runs_and_starts_intact_once_stopped(
    make_cluster, tmp_path, release
):
    cluster = make_cluster()
    released = ReleasedStele(release, cluster, tmp_path)
    released("up", *cluster.up_options)
    contents = {create(cluster, node, f"via {node}"): f"via {node}" for node in cluster.nodes}
    deleted = create(cluster, "a1", "deleted")
    assert call("DELETE", f"{cluster.http_url('a1')}/documents/{deleted}?w=3").status < 300

    def require_intact():
        for node in cluster.nodes:
            assert {key: read(cluster, node, key).json["content"] for key in contents} == contents
            assert read(cluster, node, deleted).status in (404, 410)

    pids = cluster.running()
    for command in ("restart --all", "restart a1", "restart --at-once a1 a2", "up", "status"):
        assert REMEDY in error_of(cluster, *command.split()), command
    for command in ("backup ./backup", "upgrade finalize", f"get {deleted}"):
        assert REMEDY in error_of(cluster, *command.split()), command
    assert cluster.running() == pids

    cluster.stele("stop", "a3")
    for command in ("start a3", "up"):
        assert REMEDY in error_of(cluster, *command.split()), command
    # The database keeps its format, so its own release still opens it.
    released("up")
    wait_until(lambda: all(read(cluster, node, deleted).status < 500 for node in cluster.nodes))
    require_intact()

    cluster.stele("down")
    assert not cluster.running()
    cluster.stele("up")
    cluster.wait_settled()
    require_intact()
    assert [node["format"] for node in cluster.view("a1", "upgrade")["nodes"]] == [8] * 3


@pytest.mark.slow
def test_older_nodes_are_recognised_after_their_package_was_replaced(make_cluster, tmp_path):
    """Nodes of 0.4 report the version that is installed now."""
    cluster = make_cluster()
    released = ReleasedStele(RELEASES["f115b4ac"], cluster, tmp_path)
    released("up", *cluster.up_options)
    pids = cluster.running()
    shutil.rmtree(released.metadata)
    assert call("GET", f"{cluster.ops_url('a1')}/version").json["version"] != "0.4.0"
    assert REMEDY in error_of(cluster, "restart", "--all")
    assert cluster.running() == pids


@pytest.mark.slow
def test_nodes_commands_and_followers_of_the_last_release_work_with_these(tmp_path):
    target, config = tmp_path / "backup", "[storage]\nballast_bytes = 0\n"
    with closing(MixedCluster(tmp_path, regions=1, config=config)) as cluster:
        old = {"PYTHONPATH": str(ReleasedStele(LAST_RELEASE, cluster, tmp_path).tree)}

        def erase_and_follow(writer, eraser, follower):
            """Return the id of a document that outlasts the erasure of another one."""
            erased = create(cluster, writer, "erased", subjects=["ann"])
            kept = create(cluster, writer, "kept")
            with following(cluster, target, follower):
                wait_for_update(cluster)
                url = f"{cluster.http_url(eraser)}/subjects"
                erasure = call("POST", f"{url}/erase", {"subject": "ann"}).json
                assert erasure["documents"] == 1
                status_url = f"{url}/erasures/{erasure['id']}"
                wait_until(lambda: call("GET", status_url).json["backed_up"])
            assert read(cluster, writer, erased).status == 410
            for release in (old, NEW):
                assert "3 of 3" in cluster.stele_of(release, "status")
                assert cluster.stele_of(release, "get", kept).strip() == "kept"
            return kept

        cluster.create(old, secure=False)
        kept = [erase_and_follow("a1", "a2", NEW)]
        cluster.roll(NEW, "a1", "a2")
        kept += erase_and_follow("a3", "a1", old), erase_and_follow("a1", "a3", NEW)

        # Each release restores the backup that both have written, into the other's nodes.
        for nodes, command in ((old, NEW), (NEW, old)):
            cluster.stop(*cluster.nodes)
            for node in cluster.nodes:
                shutil.rmtree(cluster.replace_disk(node, nodes))
            cluster.start_all(nodes)
            cluster.stele_of(command, "restore", str(target))
            assert [read(cluster, "a1", key).json["content"] for key in kept] == ["kept"] * 3
