"""How commands find the key of a backup."""

import pytest

from cluster.directory import ClusterDirectory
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
