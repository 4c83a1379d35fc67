"""A real cluster that is behind its backup: what clients get, and the doctor's advice."""

import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
from contextlib import closing, contextmanager, suppress

import pytest

from cluster.admin import api
from kvnode.process import STARTUP_WAIT_VARIABLE
from kvnode.views import routes
from kvnode.views.follower import GateOrder
from kvnode.views.nodes import BEHIND_BACKUP_REASON
from scripts.corebuild.options import ROOT
from scripts.stage.cluster import call, redis_config, wait_until
from scripts.stage.mixed import MixedCluster
from tests.support.clusters import routing
from tests.support.released_tree import released_tree

pytestmark = pytest.mark.cluster

NEW = {"PYTHONPATH": str(ROOT)}


@contextmanager
def following(cluster, target, release=NEW):
    command = cluster.command("backup", str(target), "--follow", "--plaintext", "--interval=0.2")
    with subprocess.Popen(command, cwd=cluster.directory, env=os.environ | release) as process:
        try:
            yield
        finally:
            process.kill()


def wait_for_update(cluster):
    since_ms = 1000 * time.time()
    wait_until(lambda: (cluster.view("a1", "backup/follower")["complete_to_ms"] or 0) > since_ms)


def status_of(url):
    with suppress(OSError):
        return call("GET", url).status
    return None


def redis_get(port, key):
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.sendall(b"*2\r\n$3\r\nGET\r\n$%d\r\n%s\r\n" % (len(key), key))
        return connection.recv(4096).decode()


def test_closed_cluster_rejects_every_client_until_the_doctors_advice_is_followed(make_cluster):
    cluster = make_cluster(nodes=1, config=redis_config(1))
    target, snapshot = cluster.directory / "backup", cluster.directory / "snapshot"
    database, url = cluster.var.node_directory("a1"), cluster.http_url("a1")

    def roll_back():
        cluster.kill("a1")
        shutil.rmtree(database)
        shutil.copytree(snapshot, database)
        cluster.start_in_background("a1")
        wait_until(lambda: f"a1: {BEHIND_BACKUP_REASON}" in cluster.unready_reasons())

    def follow_advice(start):
        printed = " ".join(cluster.stele("doctor", exit_code=1).stdout.split())
        command = re.search(f"`stele ({start}[^`]*)`", printed)[1].replace("BACKUP", str(target))
        words = [sys.executable, "-m", "cluster", *shlex.split(command)]
        subprocess.run(words, cwd=cluster.directory, check=True, capture_output=True)
        wait_until(lambda: status_of(f"{cluster.ops_url('a1')}/readyz") == 200)

    cluster.up()
    (cluster.directory / "document").write_text("an address")
    put = cluster.stele("put", "--key", "ann", "--subject", "ann", "document")
    cluster.stele("put", "--key", "bob", "document")
    path = f"/documents/{put.stdout.split()[0]}"
    with following(cluster, target), routing(cluster) as service:
        wait_for_update(cluster)
        cluster.stop("a1")
        shutil.copytree(database, snapshot)
        cluster.start("a1")
        assert status_of(url + path) == 200
        cluster.stele("erase", "--subject", "ann")
        wait_for_update(cluster)

        roll_back()
        # A node closes before that is durable, but responds to a verdict only afterwards.
        api.send(cluster.var.settings().node[0], routes.FOLLOWER_GATE(body=GateOrder()))
        # A start keeps the node running for the restore, and reports why it is not ready.
        cluster.kill("a1")
        assert BEHIND_BACKUP_REASON in cluster.stele("up", exit_code=1).stdout
        for query in ("", "?serving", "?writable"):
            assert status_of(f"{cluster.ops_url('a1')}/readyz{query}") == 503
        rejected = call("GET", url + path)
        assert (rejected.status, BEHIND_BACKUP_REASON in rejected.json["detail"]) == (503, True)
        wait_until(lambda: BEHIND_BACKUP_REASON in call("GET", service + path).json["detail"])
        redis_port = cluster.var.settings().redis.port(cluster.var.settings().node[0].http_port)
        assert BEHIND_BACKUP_REASON in redis_get(redis_port, b"ann")
        # The receipt is incomplete, because the original of the copied files may remain.
        assert "1 of 1 node confirmed" in cluster.stele("erase", "--key", "bob", exit_code=1).stdout
        follow_advice("restore")
        assert status_of(url + path) in (404, 410)

        roll_back()
        follow_advice("backup --accept-loss")
        assert status_of(url + path) == 200


@pytest.mark.long
def test_upgrade_from_0_8_never_waits_and_closes_no_cluster_that_was_behind(tmp_path):
    tree = released_tree("4734d9cc", tmp_path, "kvnode", "docservice", "cluster")
    old, waiting = {"PYTHONPATH": str(tree)}, NEW | {STARTUP_WAIT_VARIABLE: "600"}
    target, config = tmp_path / "backup", "[storage]\nballast_bytes = 0\n"
    with closing(MixedCluster(tmp_path, regions=1, config=config)) as cluster:
        disks, snapshot = cluster.var.node_directory("a1").parent, tmp_path / "snapshot"

        def lose_a_delete(release):
            wait_for_update(cluster)
            created = call("POST", f"{cluster.http_url('a1')}/documents", {"content": "x"})
            cluster.stop(*cluster.nodes)
            shutil.copytree(disks, snapshot)
            cluster.start_all(release)
            call("DELETE", f"{cluster.http_url('a1')}/documents/{created.json['id']}")
            wait_for_update(cluster)
            cluster.stop(*cluster.nodes)
            shutil.rmtree(disks)
            snapshot.rename(disks)
            for node in cluster.nodes:
                cluster.spawn(node, release)

        cluster.create(old, secure=False)
        with following(cluster, target):
            lose_a_delete(old)
            cluster.wait_connected()
        cluster.roll(waiting, *cluster.nodes)
        with following(cluster, target):
            cluster.restart_all(waiting)
            # The nodes have not waited for the follower, so they may not have heard from it yet.
            wait_until(lambda: cluster.view("a1", "backup/follower").get("is_ahead"))
            assert "backup-ahead" in cluster.stele("doctor", "-o", "json", exit_code=1).stdout
            cluster.stele("restore", str(target))
            wait_for_update(cluster)
        # The old follower continues the new one's backup, and releases the nodes.
        with following(cluster, target, old):
            cluster.restart_all(waiting)
            wait_for_update(cluster)
        with following(cluster, target):
            cluster.restart_all(waiting)
            lose_a_delete(waiting)
            wait_until(lambda: f"a1: {BEHIND_BACKUP_REASON}" in cluster.unready_reasons())
        cluster.stele_of(old, "restore", str(target))
        cluster.wait_connected()
