"""A command that could not read a backup completely says so."""

from tests.support.backup_lines import line
from tests.support.backups import write_backup
from tests.support.commands import stele


def test_export_rejects_a_file_that_was_cut_between_two_frames(capsys, tmp_path):
    """Regression: the rest decompressed, and was exported as if it were everything."""
    backup = write_backup(tmp_path / "backup", [line("first"), line("second")])
    shorter = write_backup(tmp_path / "shorter", [line("first")])
    assert "is complete up to" in stele(capsys, "export", "-", "--from", str(backup))[1]
    (shorter / "1.jsonl.zst").replace(backup / "1.jsonl.zst")
    out, err = stele(capsys, "export", "-", "--from", str(backup), exit_code=2)
    assert (out, "nothing was exported" in err) == ("", True)


def test_verification_tells_an_inaccessible_file_from_a_lost_one(capsys, tmp_path):
    backup = write_backup(tmp_path / "backup", [line("first")])
    (file := backup / "1.jsonl.zst").unlink()
    assert "is corrupt" in stele(capsys, "backup", "verify", str(backup), exit_code=1)[1]
    file.symlink_to(file)
    out, err = stele(capsys, "backup", "verify", str(backup), "--live", exit_code=1)
    assert "was not compared with the cluster" in out
    assert "was not verified" in err
