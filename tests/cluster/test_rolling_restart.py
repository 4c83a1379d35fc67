"""``stele restart`` with several nodes takes down at most one ready node at a time."""

import re

import pytest

from cluster.local import launch
from kvnode.storage.disk import replace_file
from scripts.stage.cluster import call
from tests.support.clusters import QUICK, typed

pytestmark = pytest.mark.cluster


def steps_in(printed):
    return re.findall(r"(?m)^(stopped .*|.* ready)$", printed)


def test_nodes_restart_in_turn_and_a_broken_one_spares_the_rest(
    make_cluster, monkeypatch, tmp_path
):
    # With keys of their own, the nodes open their data even after the cluster secret has changed.
    replace_file(key_list := tmp_path / "node-keys", "cd" * 32, private=True)
    config = QUICK.replace("[storage]", f'[storage]\nnode_keys = "{key_list}"')
    cluster = make_cluster(nodes=3, config=config)
    cluster.up()
    assert "--all" in cluster.stele("restart", exit_code=2).stderr
    file = cluster.var.cluster_file
    file.write_text(file.read_text().replace("bytes_max = 2048", "bytes_max = 4096"))
    cluster.stele("restart", "a1")
    assert "content_bytes_max" in cluster.stele("doctor", exit_code=1).stdout
    cluster.stele("stop", "a3")
    before = cluster.running()
    for names in (["a1"], ["a1", "a2"]):
        error = " ".join(cluster.stele("restart", *names, exit_code=1).stderr.split())
        assert re.search(f"not ready: a3.*restart --at-once {' '.join(names)}`", error)
    assert cluster.running() == before
    printed = cluster.stele("restart", "--all").stdout
    assert steps_in(printed) == ["a3 ready", "stopped a1", "a1 ready", "stopped a2", "a2 ready"]
    assert "settings" not in cluster.stele("doctor", exit_code=None).stdout

    cluster.var.secret_file.write_text("ab" * 32)
    with monkeypatch.context() as patch:
        patch.setattr(launch, "NO_PROGRESS_TIMEOUT_S", 2.0)
        printed = cluster.stele("restart", "a1", "a2", "a3", exit_code=1).stdout
    assert steps_in(printed) == ["stopped a1"]
    (advice,) = re.findall(r"`\S*stele (restart --at-once a2 a3)`", printed)
    cluster.stele(*advice.split(), exit_code=None)
    cluster.wait_connected()


def test_remote_nodes_restart_themselves_only_if_that_is_safe(make_cluster):
    cluster = make_cluster(nodes=2, config=QUICK)
    cluster.up()
    file, pids = cluster.var.cluster_file, cluster.running()
    text = file.read_text()
    (cluster.directory / "remote.toml").write_text(text)

    def remotely(command):
        code, out, err = typed(["--cluster", "remote.toml", *command.split()], cluster.directory)
        return code, " ".join((out + err).split())

    assert "remote.toml restart --all`" in remotely("config set gossip.interval_s 0.3")[1]
    file.write_text(f"misspelt = 1\n{text}")
    code, printed = remotely("restart --all")
    assert code
    assert re.search("a1 could not start again.*Not restarted: a2", printed)

    file.write_text(text.replace("drain_s = 0", "drain_s = 600"))
    assert remotely("restart --all") == (0, "restarting a1 ... a1 ready restarting a2 ... a2 ready")
    assert cluster.running() == pids
    for node in cluster.nodes:
        assert cluster.view(node, "settings")["settings"]["gossip.interval_s"]["value"] == 0.3

    # A service manager that stops a restarting node must not find it running again.
    assert call("POST", f"{cluster.ops_url('a2')}/admin/restart").status == 200
    cluster.stop("a2")
    assert "other nodes are not ready: a2" in remotely("restart a1")[1]
