"""How commands find the key of a backup."""

import pytest

from cluster.directory import ClusterDirectory
from cluster.keys.key_file import add_key, read_keys
from cluster.secure.files import read_cluster_id_and_secret
from kvnode.topology.ids import fingerprint_secret
from tests.support.backups import write_backup
from tests.support.commands import stele


def test_verification_needs_no_access_to_a_cluster_directory(capsys, tmp_path, monkeypatch):
    """Regression: it failed for the backup's user, when run from root's home directory."""

    def denied(_):
        raise PermissionError

    monkeypatch.setattr(ClusterDirectory, "cluster_file", property(denied))
    out, _ = stele(capsys, "backup", "verify", str(write_backup(tmp_path / "backup", [])))
    assert "the backup is intact" in out


@pytest.mark.parametrize("is_default", [True, False])
def test_unreadable_key_is_not_treated_as_no_key(capsys, tmp_path, monkeypatch, is_default):
    (tmp_path / "backup.key").symlink_to("unmounted")
    if is_default:
        monkeypatch.setenv("STELE_CLUSTER", str(tmp_path))
    else:
        monkeypatch.setenv("STELE_BACKUP_KEY", str(tmp_path / "backup.key"))
    _, err = stele(capsys, "backup", str(tmp_path / "new"), exit_code=2)
    assert "cannot read the backup key" in err
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o644])
def test_key_that_others_can_read_works_with_a_warning(capsys, tmp_path, mode):
    add_key(key := tmp_path / "key")
    key.chmod(mode)
    backup = str(write_backup(tmp_path / "backup", []))
    out, err = stele(capsys, "backup", "verify", backup, "--backup-key", str(key))
    assert "the backup is not encrypted" in out
    assert ("chmod 600" in err) == (mode != 0o600)


@pytest.mark.parametrize("word", ["verify", "new-key", "recovery-key"])
def test_subcommand_without_its_argument_is_not_a_target(capsys, tmp_path, monkeypatch, word):
    monkeypatch.chdir(tmp_path)
    assert "an argument is missing" in stele(capsys, "backup", word, exit_code=2)[1]


@pytest.fixture
def run(capsys, tmp_path, monkeypatch):
    """Run commands beside the directory of the cluster "prod"."""

    def run(words, exit_code=0):
        return " ".join("".join(stele(capsys, *words.split(), exit_code=exit_code)).split())

    monkeypatch.chdir(tmp_path)
    assert "prod/recovery.key" in run("cluster new prod --node a1=127.0.0.1")
    return run


def test_rotation_updates_the_recovery_key_or_says_where_the_secret_is(run, tmp_path):
    var = ClusterDirectory(tmp_path / "prod")
    assert "Save prod/recovery.key" in run("backup new-key prod/backup.key")
    assert read_keys(var.recovery_key_file).recipients == read_keys(var.backup_key_file).recipients
    run("backup recovery-key saved.key --cluster prod")
    assert (tmp_path / "saved.key").read_text() == var.recovery_key_file.read_text()
    (var.root / "ca.key").unlink()
    assert "recovery.key was not written" in run("backup new-key prod/backup.key")
    assert "ca.key, which is missing" in run("backup recovery-key new --cluster prod", exit_code=2)


def test_like_uses_only_the_recovery_key_of_its_backup(run, tmp_path, monkeypatch):
    secret = read_cluster_id_and_secret(ClusterDirectory(tmp_path / "prod")).secret
    write_backup(tmp_path / "own", [], secret_id=fingerprint_secret(bytes.fromhex(secret)))
    write_backup(tmp_path / "other", [])
    new = "cluster new heir --node a1=127.0.0.1"
    for options, error in {"": "only with --like", "--like other": "another cluster"}.items():
        assert error in run(f"{new} {options} --backup-key prod/recovery.key", exit_code=2)
    monkeypatch.setenv("STELE_BACKUP_KEY", "prod/recovery.key")
    assert "need new tokens" in run(f"{new} --like own")
    assert read_cluster_id_and_secret(ClusterDirectory(tmp_path / "heir")).secret == secret
    assert (tmp_path / "heir/backup.key").read_text() == (tmp_path / "prod/backup.key").read_text()
