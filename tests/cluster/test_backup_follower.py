"""``stele backup --follow`` as a process: its output, its key file, and its signals."""

import json
import subprocess

import pytest

from cluster.backup.format.reading import open_backup
from cluster.keys.key_file import add_key
from scripts.stage.cluster import wait_until

pytestmark = pytest.mark.cluster


def test_follower_outlasts_a_restart_and_a_new_key_and_saves_the_last_write(make_cluster, tmp_path):
    cluster = make_cluster(nodes=1)
    cluster.up()
    target, key_file, log = tmp_path / "backup", tmp_path / "backup.key", tmp_path / "log"
    add_key(key_file)
    follow = "backup", str(target), "--follow"
    options = "--interval", "0.5", "--backup-key", str(key_file), "-o", "json"
    command = cluster.command(*follow, *options)
    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=cluster.directory, stdout=output, stderr=output) as follower,
    ):
        try:
            wait_until(lambda: log.read_text().endswith("\n"))
            assert json.loads(log.read_text().splitlines()[0])["event"] == "following"
            cluster.kill("a1")
            wait_until(lambda: "stele: " in log.read_text())
            cluster.start("a1")
            wait_until(lambda: "follows the cluster again" in log.read_text())
            keys = add_key(key_file)
            wait_until(lambda: open_backup(target).manifest.recipients == keys.recipients)
            (tmp_path / "document").write_text("the last write")
            cluster.stele("put", str(tmp_path / "document"))
            follower.terminate()
            assert follower.wait(60) == 0
        finally:
            follower.kill()
    lines = open_backup(target, keys).newest_records()
    assert [line.content for line in lines] == ["the last write"]
    assert "Traceback" not in log.read_text()
    assert "no key file" in cluster.stele(*follow, exit_code=2).stderr
    other = cluster.stele("backup", str(tmp_path / "other"), "--follow", exit_code=2)
    assert "--plaintext" in other.stderr
    cluster.stele("backup", "--unfollow")
    assert not cluster.view("a1", "backup/follower")["backup_id"]
