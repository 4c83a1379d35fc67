"""``stele serve --backup``: the follower's life, and a restore that admits no client too early."""

import json
import os
import shutil
import signal
import socket
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.admin import api
from cluster.backup.format.manifest import read_manifest, write_manifest
from cluster.backup.restore import driver, takeover
from cluster.errors import CommandError
from cluster.keys.key_file import generate_key
from cluster.local import foreground, processes
from cluster.planner import Partitioning
from kvnode.config.clusterfile import read_cluster_file
from kvnode.views import routes
from scripts.stage.cluster import call, wait_until
from tests.cluster.served import PATIENT, WITHIN_S, Served

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.xdist_group("serve --backup")]

BACKUP = ("--backup", "backup")
KEY = ("--backup-key", "recovery.key")
MAKE_INCOMPLETE = (
    r"""sed -i 's/"doubtful": \[\]/"doubtful": [0]/; s/"checksum": ".*"/"checksum": null/' """
    "backup/manifest.json"
)


@pytest.fixture(scope="module")
def survivors(tmp_path_factory):
    """The backup and the recovery key of a host that got its backup late, and was then lost."""
    root = tmp_path_factory.mktemp("lost")
    fixed = "[replication]\npartitions = 8\n[lifecycle]\npurge_bucket_s = 1800\n"
    with closing(Served(root, PATIENT + fixed)) as host:
        host.start("--secure", "--redis-port", str(host.redis_port))
        host.stele("put", "--tenant", "shop", "--key", "early", content=b"early")
        host.stele("put", "--key", "erased", "--subject", "ann", content=b"erased")
        assert host.stop() == 0
        banner = host.start(*BACKUP, "--secure", "--no-token", "--allow-same-disk")
        assert f"{root}/var/recovery.key" in banner
        assert "TOKEN=$(" in banner
        host.stele("erase", "--subject", "ann")
        host.stele("put", "--tenant", "shop", "--key", "last", content=b"last")
        assert host.stop(signal.SIGTERM) == 0
        assert "follower.warned" not in host.errors
    assert read_manifest(root / "backup").is_fully_encrypted
    (root / "var/recovery.key").rename(root / "recovery.key")
    shutil.rmtree(root / "var")
    return root


@pytest.fixture
def host(survivors, tmp_path, monkeypatch):
    """A new host. ``host.stele("serve")`` runs in this process, and must fail before it serves."""
    shutil.copytree(survivors, tmp_path, dirs_exist_ok=True)
    monkeypatch.setattr(foreground, "become_node", lambda *_: pytest.fail("the node would serve"))
    monkeypatch.setattr(foreground, "lock_until_exit", lambda _: None)
    monkeypatch.setattr(takeover, "knock_wait_s", lambda _: 0)
    with closing(Served(tmp_path)) as served:
        yield served


def followers(host):
    pid = host.process.pid
    children = map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
    return [child for child in children if b"--follow" in processes.command_line(child)]


def check_restored(host):
    for key in ("early", "last"):
        assert host.stele("get", "--tenant", "shop", "--key", key).strip() == key
    assert "delete" in host.stele("get", "--key", "erased", exit_code=1)


def test_restored_host_continues_its_backup_through_crashes_and_an_outage(host):
    result = json.loads(host.start(*BACKUP, *KEY, "-o", "json"))
    assert result["redis_url"] == f"rediss://127.0.0.1:{host.redis_port}"
    check_restored(host)
    [crashed] = followers(host)
    os.kill(crashed, signal.SIGKILL)
    host.stele("put", content=b"after the crash")
    wait_until(lambda: read_manifest(host.root / "backup").documents == 3, WITHIN_S)

    [follower] = followers(host)
    host.process.kill()
    host.process.wait()
    wait_until(lambda: not processes.command_line(follower), WITHIN_S)

    (host.root / "recovery.key").unlink()
    (host.root / "backup").rename(host.root / "unmounted")
    host.spawn(*BACKUP, *KEY)
    wait_until(lambda: "follower.warned" in host.errors, WITHIN_S)
    host.stele("backup", "--accept-loss")
    host.stele("put", content=b"during the outage")
    (host.root / "unmounted").rename(host.root / "backup")
    assert host.stop() == 0
    assert read_manifest(host.root / "backup").documents == 4


def test_unfinished_restore_admits_nobody_and_resumes(host, monkeypatch):
    send = driver.send_documents

    def fail_before_tombstones(cluster, phases, *arguments, **options):
        send(cluster, phases[:1], *arguments, **options)
        for port in (host.port, host.redis_port):
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.1", port))
        assert "restoring a backup" in host.stele("status", exit_code=1)
        assert "once its restore has finished" in host.stele("doctor", exit_code=1)
        [node] = cluster.nodes
        assert not api.send(node, routes.READINESS()).ready
        for request in (
            routes.ERASE_SUBJECT(body={"subject": "bob"}),
            routes.BACKUP_QUERY(body=b""),
        ):
            with pytest.raises(api.RequestRejected, match="restoring a backup"):
                api.send(node, request)
        raise CommandError("the share has failed")

    monkeypatch.setattr(driver, "send_documents", fail_before_tombstones)
    options = ("--port", str(host.port), "--config", "config.toml")
    assert "share has failed" in host.stele("serve", *options, *BACKUP, *KEY, exit_code=1)
    assert "has not finished" in host.stele("serve", exit_code=2)
    assert "has not finished" in host.stele("start", "a1", exit_code=1)
    wait_until(lambda: not processes.file_lock_holder_pid(host.root / "var/run/lock"), WITHIN_S)
    assert "has no backup" in host.stele("serve", "--backup", "other", exit_code=2)

    def send_beside_the_old_host(*arguments, **options):
        manifest = read_manifest(host.root / "backup")
        write_manifest(host.root / "backup", replace(manifest, rotations=1))
        return send(*arguments, **options)

    monkeypatch.setattr(driver, "send_documents", send_beside_the_old_host)
    assert "its cluster still runs" in host.stele("serve", *BACKUP, exit_code=1)
    assert "add --alone" in host.stele("serve", *BACKUP, exit_code=1)
    host.start(*BACKUP, "--alone")
    check_restored(host)

    other = host.root / "recovery.key"
    other.write_text(f"# cluster secret: {'ab' * 32}\n{generate_key()}")
    assert "has another cluster" in host.stele("serve", *BACKUP, *KEY, exit_code=2)
    other.rename(host.root / "var/recovery.key")
    assert "has another cluster" in host.stele("serve", *BACKUP, exit_code=2)


@pytest.mark.parametrize(
    ("damage", "options", "message"),
    [
        ("", BACKUP, "no key was given"),
        ("rm recovery.key", BACKUP + KEY, "cannot read the backup key"),
        ("sed -i /secret:/d recovery.key", BACKUP + KEY, "lacks the cluster secret"),
        ("sed -i '/secret:/y/01234/12340/' recovery.key", BACKUP + KEY, "is mistyped"),
        ('sed -i /^AGE/d recovery.key; echo "$0" >> recovery.key', BACKUP + KEY, "no matching"),
        ("truncate -s -1 backup/*/*.zst.age", BACKUP + KEY, "nothing was restored"),
        ("truncate -s 9 backup/manifest.json", BACKUP + KEY, "not a valid backup manifest"),
        (MAKE_INCOMPLETE, BACKUP + KEY, "has never been complete"),
        ("rm backup/manifest.json", BACKUP, "has files, but no manifest.json"),
        ("rm -r backup/*", BACKUP + KEY, "share is mounted"),
        ("rm -r backup; mkdir var; mv recovery.key var", BACKUP, "share is mounted"),
        ("", ("--backup", "share/backup"), "share is mounted"),
        ("", ("--backup", "var/backup"), "lost together"),
        ("echo replication.partitions=4 > c", (*BACKUP, *KEY, "--config=c"), "not continue it"),
        ("", (*BACKUP, "--like", "backup"), "Omit --like"),
        ("", ("--take-over",), "only with --backup"),
    ],
)
def test_no_cluster_is_created_on_a_doubt(host, damage, options, message):
    subprocess.run(["sh", "-ec", damage, generate_key()], cwd=host.root, check=True)
    before = sorted(host.root.rglob("*"))
    assert message in host.stele("serve", "--port", str(host.port), *options, exit_code=2)
    assert sorted(host.root.rglob("*")) == before


def test_unreadable_target_is_not_an_empty_one(host):
    (host.root / "loop").symlink_to("loop")
    assert "needs that target to start" in host.stele("serve", "--backup", "loop", exit_code=1)
    assert not (host.root / "var").exists()


def test_like_copies_the_partitioning_of_a_backup_or_a_cluster_unless_it_does_not_fit(host):
    def create(name, *options):
        host.stele("cluster", "new", name, "--node", "a1=127.0.0.1", *options)
        return Partitioning.of(read_cluster_file(host.root / name / "operator.stele"))

    assert create("heir", "--like", "backup", *KEY) == (8, 1800)
    assert create("second", "--like", "heir") == (8, 1800)
    assert create("large", "--like", "heir", "--per-host", "9") == (256, 1800)
    (host.root / "own.toml").write_text("replication.partitions = 32")
    assert create("own", "--like", "heir", "--config", "own.toml") == (32, 1800)


def test_erasure_waits_for_a_follower_that_has_never_registered(host):
    host.start()
    assert host.stop() == 0
    # This backup belongs to another cluster, so the follower cannot start.
    host.spawn(*BACKUP)
    wait_until(lambda: "follower.exited" in host.errors, WITHIN_S)
    body = {"subject": "ann", "record_missing": True}
    # The directory may be a snapshot from before its first backup.
    assert call("POST", f"{host.url}/subjects/erase", body).status == 503
    host.stele("backup", "--accept-loss")
    assert call("POST", f"{host.url}/subjects/erase", body).json["backed_up"] is False
