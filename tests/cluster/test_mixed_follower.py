"""A follower beside nodes of the last release, and its backup in the hands of that release."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from cluster.backup.format.reading import open_backup
from scripts.corebuild.options import ROOT
from scripts.stage.cluster import call, wait_until
from scripts.stage.releases import OLDEST_PEER
from tests.cluster.mixed import MixedNodes
from tests.support.released_tree import released_tree

pytestmark = [pytest.mark.long, pytest.mark.cluster]

NAMES = "a1", "a2", "a3"


@pytest.fixture
def nodes(make_cluster, tmp_path):
    old = released_tree(OLDEST_PEER.commit, tmp_path, "kvnode", "docservice", "cluster")
    started = MixedNodes(make_cluster(), {"a1": ROOT, "a2": ROOT, "a3": old})
    yield started
    started.kill()


@contextmanager
def following(cluster, target, log):
    command = cluster.command("backup", str(target), "--follow", "--interval", "1")
    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=cluster.directory, stdout=output, stderr=output) as follower,
    ):
        try:
            yield
        finally:
            follower.kill()


def test_followed_backup_outlasts_an_upgrade_and_a_downgrade(nodes, tmp_path):
    cluster, old, target, log = nodes.cluster, nodes.trees["a3"], tmp_path / "b", tmp_path / "log"

    def create(subject):
        body = {"content": subject, "subjects": [subject]}
        url = f"{cluster.http_url('a1')}/documents?consistency=all"
        wait_until(lambda: call("POST", url, body).status == 201)

    def erase(name, subject, **options):
        body = {"subject": subject, **options}
        return call("POST", f"{cluster.http_url(name)}/subjects/erase", body)

    def backed_up():
        url = f"{cluster.http_url('a1')}/subjects/erasures"
        return {call("GET", f"{url}/{one.json['id']}").json["backed_up"] for one in erasures}

    def contents(path=target):
        return {line.content for line in open_backup(path).newest_records() if line.content}

    def old_stele(*arguments):
        command = [sys.executable, "-m", "cluster", *arguments, "--var", cluster.var.root]
        environment = os.environ | {"PYTHONPATH": str(old)}
        subprocess.run(command, cwd=old, env=environment, timeout=120, check=True)

    nodes.start(*NAMES)
    cluster.stele("clocks", "--confirm")
    for subject in ("ann", "bob", "kept"):
        create(subject)
    with following(cluster, target, log):
        wait_until(lambda: "supports no follower; upgrade it" in " ".join(log.read_text().split()))
        assert "erasure orders" not in log.read_text()
        assert contents() == {"ann", "bob", "kept"}
        erasures = [erase("a1", "ann"), erase("a3", "bob"), erase("a1", "eve", record_missing=True)]
        assert [erasure.status for erasure in erasures] == [202] * 3
        assert "backed_up" not in erasures[1].json
        assert [erase(name, "nobody").status for name in ("a1", "a3")] == [404, 404]
        rejected = erase("a3", "nobody", record_missing=True)
        assert rejected.status == 422, rejected.json
        wait_until(lambda: contents() == {"kept"})
        assert backed_up() == {False}
        nodes.kill("a3")
        nodes.trees["a3"] = ROOT
        nodes.start("a3")
        wait_until(lambda: backed_up() == {True})

    nodes.kill()
    nodes.trees = dict.fromkeys(NAMES, old)
    nodes.start(*NAMES)
    old_stele("backup", "verify", target)
    nodes.kill()
    nodes.wipe(*NAMES)
    nodes.start(*NAMES)
    old_stele("restore", target)
    create("later")
    for path in (target, tmp_path / "restored"):
        old_stele("backup", path)
        assert contents(path) == {"kept", "later"}
