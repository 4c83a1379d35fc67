"""``stele serve --backup`` on an old, corrupt or replaced directory, and beside a live host."""

import errno
import os
import shutil
import signal
from contextlib import closing

import pytest
from msgspec.structs import replace

from cluster.backup.format.manifest import read_manifest, write_manifest
from cluster.backup.restore import takeover
from cluster.deployment import host_store
from cluster.directory import ClusterDirectory
from cluster.local import foreground
from cluster.local.writer_id import read_writer_id
from kvnode.storage.restore_marker import mark_as_outdated
from kvnode.views.nodes import AWAITING_FOLLOWER_REASON
from scripts.stage.cluster import wait_until
from tests.cluster.served import PATIENT, WITHIN_S, Served
from tests.support.backups import stored_files
from tests.support.clusters import typed
from tests.support.layered_backups import flip_bit

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.xdist_group("serve disasters")]

BACKUP = ("--backup", "backup")
NEW = ("--backup", "new", "--allow-same-disk")
RESTORE = (*BACKUP, "--backup-key", "recovery.key")


class WouldServe(BaseException):
    """Takes the place of the node, for a command that runs in this process."""


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    """A stopped host, its backup and keys, and a snapshot from before an erasure."""
    root = tmp_path_factory.mktemp("history")
    with closing(Served(root, f"{PATIENT}[replication]\npartitions = 4\n")) as host:
        host.start(*BACKUP, "--secure", "--no-token", "--allow-same-disk")
        host.stele("put", "--key", "erased", "--subject", "ann", content=b"erased")
        host.stele("put", "--key", "early", content=b"early")
        assert host.stop() == 0
        shutil.copytree(root / "var", root / "snapshot")
        host.start(*BACKUP)
        host.stele("erase", "--subject", "ann")
        host.stele("put", "--key", "late", content=b"late")
        assert host.stop() == 0
        shutil.copy(root / "var/recovery.key", root)
        shutil.copy(root / "var/cluster.credentials/ca.key", root)
        # Its ports stay claimed, because the copies of its directory use them.
        yield root


@pytest.fixture
def host(history, tmp_path, monkeypatch):
    def become_node(*_):
        raise WouldServe

    shutil.copytree(history, tmp_path, dirs_exist_ok=True)
    for copy in (tmp_path / "var", tmp_path / "snapshot"):
        own = host_store.read_own(copy)
        host_store.save_own(copy, replace(own, backup=str(tmp_path / "backup")))
    monkeypatch.setattr(foreground, "become_node", become_node)
    monkeypatch.setattr(foreground, "lock_until_exit", lambda _: None)
    monkeypatch.setattr(takeover, "knock_wait_s", lambda _: 0)
    with closing(Served(tmp_path)) as served:
        yield served


def prepare(host, *options):
    """Run all of a start but the node itself, without the wait for another follower."""
    new = () if (host.root / "var").exists() else ("--port", str(host.port))
    with pytest.raises(WouldServe):
        host.stele("serve", *new, *options)


def roll_back(host):
    shutil.rmtree(host.root / "var")
    shutil.copytree(host.root / "snapshot", host.root / "var")


def check_current(host):
    for key in ("early", "late"):
        assert host.stele("get", "--key", key).strip() == key
    assert "delete" in host.stele("get", "--key", "erased", exit_code=1)


def start_without_share(host):
    (host.root / "backup").rename(host.root / "unmounted")
    host.spawn(*BACKUP, "--interval=0.5")
    wait_until(lambda: "follower.warned" in host.errors, WITHIN_S)
    assert "serves no client until its backup can be read" in host.errors
    assert AWAITING_FOLLOWER_REASON in host.stele("get", "--key", "early", exit_code=1)


def wait_for_banners(host, count):
    wait_until(lambda: (host.root / "out").read_text().count("Stele is ready") == count, WITHIN_S)


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_host_serves_nothing_until_its_share_is_back(host, is_rolled_back):
    if is_rolled_back:
        roll_back(host)
    start_without_share(host)
    (host.root / "unmounted").rename(host.root / "backup")

    def is_ready():
        assert typed(["get", "--key", "erased"], host.root)[0] != 0
        return "Stele is ready" in (host.root / "out").read_text()

    wait_until(is_ready, WITHIN_S)
    check_current(host)


def test_replaced_host_waits_for_its_share_and_then_stops(host):
    host.stele("serve", "new", *RESTORE, "--port", str(host.port), "--prepare-only")
    start_without_share(host)
    (host.root / "unmounted").rename(host.root / "backup")
    assert host.process.wait(WITHIN_S) == 2
    assert "another host has taken" in host.errors
    assert "Stele is ready" not in (host.root / "out").read_text()


def test_erasure_is_incomplete_until_the_followed_backup_has_it(host):
    host.start(*BACKUP, "--interval=0.5")
    # This directory is a copy, whose original would keep every receipt incomplete.
    host.stele("wiped", "a1")
    (host.root / "backup").rename(host.root / "unmounted")
    erase = "erase", "--key", "early"
    assert "may still bring the documents back" in host.stele(*erase, "--timeout-s=3", exit_code=1)
    (host.root / "unmounted").rename(host.root / "backup")
    assert "No restore of the followed backup" in " ".join(host.stele(*erase).split())
    assert read_manifest(host.root / "backup").documents == 1


def test_host_that_serves_unchecked_catches_up_once_its_target_is_back(host):
    roll_back(host)
    start_without_share(host)
    wait_until(lambda: "run `stele backup --accept-loss`" in host.errors, WITHIN_S)
    host.stele("backup", "--accept-loss")
    wait_for_banners(host, 1)
    host.stele("put", "--key", "meanwhile", content=b"meanwhile")
    (host.root / "unmounted").rename(host.root / "backup")
    wait_for_banners(host, 2)
    check_current(host)
    assert "copied data files" not in host.stele("doctor", exit_code=1)
    assert host.stop(signal.SIGTERM) == 0
    assert read_manifest(host.root / "backup").documents == 3


def test_outdated_host_waits_for_its_share(host):
    roll_back(host)
    mark_as_outdated(host.root / "var/nodes/a1")
    (host.root / "backup").rename(host.root / "unmounted")
    assert "is mounted" in host.stele("serve", *BACKUP, exit_code=2)
    (host.root / "unmounted").rename(host.root / "backup")
    prepare(host, *BACKUP)


def test_corrupt_database_is_kept_aside_and_restored(host):
    for path in (host.root / "var/nodes/a1").glob("MANIFEST-*"):
        path.write_bytes(bytes(path.stat().st_size))
    prepare(host, *BACKUP)
    assert any((host.root / "var/nodes/a1").glob("damaged-*/MANIFEST-*"))
    host.start(*BACKUP)
    assert "probation" not in host.stele("doctor")
    host.stele("put", "--key", "at once", content=b"needs an election")
    check_current(host)


def test_bad_sector_is_left_to_the_node(host, monkeypatch):
    def crash(_):
        os.kill(os.getpid(), signal.SIGKILL)

    monkeypatch.setattr("cluster.backup.restore.evidence._read_entries", crash)
    prepare(host, *BACKUP)


def test_snapshot_from_before_the_retention_is_set_aside(host, monkeypatch):
    roll_back(host)
    monkeypatch.setattr("cluster.backup.restore.evidence._retention_ms", lambda *_: 1)
    prepare(host, *BACKUP)
    assert any((host.root / "var/nodes/a1").glob("replaced-*/CURRENT"))
    host.start(*BACKUP)
    check_current(host)


def test_rollback_on_purpose_serves_with_an_error_in_the_doctor(host):
    roll_back(host)
    before = read_manifest(host.root / "backup")
    host.spawn(*BACKUP, "--as-is")
    wait_until(lambda: "is ahead of the cluster" in host.errors, WITHIN_S)
    assert host.stele("get", "--key", "erased").strip() == "erased"
    assert "older than their backup" in host.stele("doctor", exit_code=1)
    assert read_manifest(host.root / "backup") == before


def test_start_without_the_option_keeps_the_backup_until_another_option_ends_it(host):
    """Regression: a directory that was rolled back served an erased person."""
    roll_back(host)
    assert f"backup target      {host.root}/backup" in host.start()
    assert "catches up" in host.errors
    check_current(host)
    assert host.stop() == 0
    assert "conflict" in host.stele("serve", *BACKUP, "--no-backup", exit_code=2)
    prepare(host, "--no-backup")
    assert ClusterDirectory(host.root / "var").host.backup is None


def test_heir_keeps_the_saved_ca_and_the_old_host_stays_stopped(host):
    (host.root / "var").rename(host.root / "old")
    host.stele("cluster", "new", "other", "--node", "a1=127.0.0.1")
    wrong = host.stele("serve", *RESTORE, "--ca-key", "other/ca.key", exit_code=2)
    assert "belongs to another cluster" in wrong
    prepare(host, *RESTORE, "--ca-key", "ca.key")
    old, new = (host.root / name / "cluster.credentials/ca.crt" for name in ("old", "var"))
    assert old.read_text() == new.read_text()
    writer = read_manifest(host.root / "backup").following.writer
    assert writer == read_writer_id(ClusterDirectory(host.root / "var"))

    assert "another host has taken" in host.stele("serve", "old", *BACKUP, exit_code=2)
    shutil.rmtree(host.root / "backup")
    for options in (BACKUP, ()):
        assert "--as-is" in host.stele("serve", "old", *options, exit_code=2)
    prepare(host, "old", "--as-is")
    prepare(host, "old", *BACKUP)
    host.start("old", *NEW, "--take-over")
    assert read_manifest(host.root / "new").documents == 2


def test_full_target_is_restored_unless_applications_could_reach_both_hosts(host, monkeypatch):
    def reject_write(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(takeover, "amend_manifest", reject_write)
    monkeypatch.setattr(takeover, "_POLL_INTERVAL_S", 0)
    command = "serve", "new", *RESTORE, "--port", str(host.port), "--prepare-only"
    assert "omit --ca-key" in host.stele(*command, "--ca-key=ca.key", exit_code=1)
    assert "is prepared" in host.stele(*command)


def test_ca_key_from_before_another_restore_is_rejected(host):
    shutil.rmtree(host.root / "var")
    host.start(*RESTORE)
    assert host.stop() == 0
    assert "had another CA" in host.stele("serve", "new", *RESTORE, "--ca-key=ca.key", exit_code=2)


def test_only_a_rehearsal_runs_beside_a_live_host(host, monkeypatch, tmp_path):
    host.start(*BACKUP, "--interval=0.5")
    monkeypatch.setattr(takeover, "knock_wait_s", lambda _: WITHIN_S)
    trial = "serve", "trial", "--port", str(host.port), *RESTORE
    assert "--rehearse" in host.stele(*trial, exit_code=1)
    assert not ClusterDirectory(tmp_path / "trial").has_cluster()
    host.process.send_signal(signal.SIGTERM)
    assert host.process.wait(WITHIN_S) == 0

    before = stored_files(tmp_path / "backup")
    assert "has a cluster" in host.stele("serve", *BACKUP, "--rehearse", exit_code=2)
    shutil.rmtree(tmp_path / "var")
    host.start(*RESTORE, "--rehearse")
    check_current(host)
    host.stele("put", content=b"only a test")
    assert host.stop() == 0
    assert "is a rehearsal" in host.stele("serve", *BACKUP, exit_code=2)
    assert stored_files(tmp_path / "backup") == before

    again = *RESTORE, "--rehearse"
    assert "was not tested" in host.stele("serve", *again, exit_code=2)
    prepare(host, *NEW, "--as-is")
    # The refused directory counts as empty.
    assert "is prepared" in host.stele(*trial, "--rehearse", "--prepare-only")


@pytest.mark.parametrize(("directory", "options"), [("new", RESTORE), ("snapshot", BACKUP)])
def test_start_that_met_a_live_host_stays_refused_until_it_is_confirmed(
    host, monkeypatch, directory, options
):
    def respond_to_knock(storage, _):
        raise takeover.BackupInUse(storage)

    command = "serve", directory, *options, *["--port", str(host.port)] * (directory == "new")
    with monkeypatch.context() as live:
        live.setattr(takeover, "wait_for_silence", respond_to_knock)
        assert "add --alone" in host.stele(*command, exit_code=1)
    before = stored_files(host.root / "backup")
    assert "add --alone" in host.stele(*command, exit_code=1)
    assert stored_files(host.root / "backup") == before
    assert "is prepared" in host.stele(*command, "--alone", "--prepare-only")
    shutil.rmtree(host.root / "var")
    (host.root / directory).rename(host.root / "var")
    host.start(*BACKUP)
    check_current(host)


def test_host_keeps_its_documents_if_it_starts_with_the_backup_that_it_left(host):
    roll_back(host)
    host.start(*NEW, "--as-is", "--take-over")
    assert host.stop() == 0
    host.spawn(*BACKUP)
    wait_until(lambda: "follower.warned" in host.errors, WITHIN_S)
    assert "Pass the location of that other backup" in host.errors
    assert "To return to this one" in host.errors
    assert AWAITING_FOLLOWER_REASON in host.stele("get", "--key", "erased", exit_code=1)
    host.stele("backup", "--accept-loss")
    assert host.stele("get", "--key", "erased").strip() == "erased"

    host.stele("restore", "backup")
    assert host.stop() == 0
    host.start(*BACKUP, "--take-over")
    assert "is not up to date" not in host.errors
    check_current(host)


def test_salvage_of_a_rolled_back_host_keeps_the_erased_person_away(host):
    roll_back(host)
    parts = [part for layer in read_manifest(host.root / "backup").layers for part in layer.parts]
    (host.root / "backup" / parts[-1].data.name).write_bytes(b"damaged")
    refusal = host.stele("serve", *BACKUP, exit_code=2)
    assert "--salvage" in refusal
    assert "--as-is" in refusal
    salvaged = host.stele("serve", *BACKUP, "--salvage", exit_code=1)
    assert "withheld" in salvaged
    assert "complete" not in salvaged
    host.start(*NEW)
    host.stele("get", "--key", "erased", exit_code=1)
    result = host.stele("restore", "backup", "--salvage", "-o", "json", exit_code=1)
    assert '"complete_to_ms": 0' in result
    host.stele("get", "--key", "erased", exit_code=1)


def test_verification_judges_the_recovery_key_as_a_restore_does(host):
    verify = "backup", "verify", "backup", "--backup-key"
    assert "restores everything" in host.stele(*verify, "recovery.key")
    assert "was not checked" in host.stele(*verify, "var/backup.key")
    key = host.root / "recovery.key"
    secret = (host.root / "var/cluster.secret").read_text().split()[-1]
    key.write_text(key.read_text().replace(secret, secret[::-1]))
    assert "is mistyped" in host.stele(*verify, "recovery.key", exit_code=1)


def test_backup_that_would_be_lost_with_its_host_is_rejected(host):
    assert "s3://BUCKET/PREFIX" in host.stele("serve", "--backup", "s3:backups", exit_code=2)
    new_host = "serve", "new", "--secure", "--backup", "mountpoint"
    assert "same file system" in host.stele(*new_host, exit_code=2)
    host.start(*BACKUP)
    for options in ((), ("--follow", "--take-over")):
        assert "same file system" in host.stele("backup", "./nightly", *options, exit_code=2)
    assert not {"new", "mountpoint", "nightly"} & {path.name for path in host.root.iterdir()}
    (host.root / "var/recovery.key").unlink()
    result = host.stele("backup", "./nightly", "--allow-same-disk")
    assert "same file system" not in result + host.stele("backup", "nightly")
    assert "recovery key" in result


def test_existing_backup_on_the_data_disk_is_followed_but_fails_the_doctor(host):
    """Release 0.9.0 started such backups, and its hosts must start after their upgrade."""
    (host.root / "backup/.allow-same-disk").unlink()
    host.start(*BACKUP)
    assert "not up to date" not in host.errors
    assert "[backup-same-disk]" in host.stele("doctor", exit_code=1)
    host.stele("backup", "backup", "--allow-same-disk")
    assert "[backup-same-disk]" not in host.stele("doctor", exit_code=1)


def test_secure_host_writes_no_plaintext_unless_told_to(host):
    host.start(*BACKUP)
    (laptop := host.root / "laptop").mkdir()
    operator = shutil.copy(host.root / "var/cluster.credentials/operator.stele", laptop)
    words = "--cluster", operator, "backup", "./plain"
    assert "--plaintext" in host.stele(*words, exit_code=2)
    assert not (host.root / "plain").exists()
    assert "is not encrypted" in host.stele(*words, "--plaintext")
    for options in ((), ("--heal",)):
        assert "--plaintext" in host.stele(*words, *options, exit_code=2)
    erase = "--cluster", operator, "erase", "--key", "late", "--backup", "plain"
    manifest = read_manifest(host.root / "plain")
    write_manifest(host.root / "plain", replace(manifest, plaintext_intended=False))
    assert "nothing was erased" in host.stele(*erase, exit_code=2)
    host.stele(*words, "--plaintext")
    assert "plain is updated" in host.stele(*erase, exit_code=1)


def test_salvage_restores_a_new_host_despite_a_flipped_bit_in_the_manifest(host):
    shutil.rmtree(host.root / "var")
    flip_bit(host.root / "backup/manifest.json", 0)
    assert "--salvage" in host.stele("serve", *RESTORE, exit_code=2)
    prepare(host, *RESTORE, "--salvage")
    assert read_manifest(host.root / "backup")
    host.start(*BACKUP)
    check_current(host)
