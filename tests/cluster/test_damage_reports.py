"""The doctor reports a damaged copy of a backup only for as long as that copy is damaged."""

import shutil
from unittest.mock import Mock

import pytest

from cluster.backup.nodes import damage
from cluster.directory import ClusterDirectory
from scripts.stage.cluster import call, wait_until

pytestmark = pytest.mark.cluster


@pytest.fixture
def copy(cluster, tmp_path):
    """A copy of ``tmp_path/backup`` that has just failed its verification."""
    assert call("POST", f"{cluster.http_url('a1')}/documents?w=3", {"content": "x"}).status == 201
    copy = tmp_path / "copy"
    cluster.stele("backup", f"{tmp_path}/backup", "--plaintext")
    shutil.copytree(tmp_path / "backup", copy)
    max(copy.glob("*/*"), key=lambda file: file.stat().st_size).unlink()
    assert cluster.stele("backup", "verify", str(copy), exit_code=None).returncode == 1
    wait_until(lambda: counts_for_alert(cluster) == {1})
    assert is_reported(cluster, copy)
    return copy


def is_reported(cluster, copy):
    return str(copy) in cluster.stele("doctor", "-o", "json", exit_code=None).stdout


def counts_for_alert(cluster):
    pages = [call("GET", f"{cluster.ops_url(node)}/metrics").body for node in cluster.nodes]
    return {int(float(page.split(b"\nstele_damaged_backups ")[1].split()[0])) for page in pages}


def test_report_ends_when_that_copy_passes(cluster, copy, tmp_path):
    cluster.stele("backup", "verify", f"{tmp_path}/backup")
    assert is_reported(cluster, copy)
    shutil.copytree(tmp_path / "backup", copy, dirs_exist_ok=True)
    # As if the report had come from another host.
    shutil.rmtree(damage._notes_directory(cluster.var))
    assert not cluster.stele("backup", "verify", str(copy)).stderr
    assert counts_for_alert(cluster) == {0}
    assert not is_reported(cluster, copy)


@pytest.mark.parametrize("command", ["doctor", "backup verify {}/backup"])
def test_report_ends_when_that_copy_is_removed(cluster, copy, tmp_path, command):
    shutil.rmtree(copy)
    assert str(copy) not in cluster.stele(*command.format(tmp_path).split(), exit_code=None).stdout
    assert counts_for_alert(cluster) == {0}


def test_report_from_another_host_stays_although_its_path_is_missing_here(cluster, copy):
    shutil.rmtree(copy)
    shutil.rmtree(damage._notes_directory(cluster.var))
    assert cluster.stele("backup", "verify", str(copy), exit_code=None).returncode == 2
    assert is_reported(cluster, copy)
    cluster.stele("backup", str(copy), "--plaintext")
    cluster.stele("backup", "verify", str(copy))
    assert not is_reported(cluster, copy)


def test_backup_on_an_unmounted_share_is_not_taken_for_removed(tmp_path, monkeypatch):
    (share := tmp_path.resolve() / "share").mkdir()
    var, location, mounts = ClusterDirectory(tmp_path / "var"), str(share / "copy"), {"/"}
    monkeypatch.setattr("os.path.ismount", lambda path: str(path) in mounts)
    mounts.add(str(share))
    damage.report(Mock(), var, location, 1)
    assert damage.removed_backups(var) == [location]
    mounts.remove(str(share))
    assert damage.removed_backups(var) == []
