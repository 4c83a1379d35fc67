"""What an operator meets on the backup host, which has its own user and its own operator file."""

import os
import shlex
import sys
from types import SimpleNamespace

import pytest

from cluster.backup.format.manifest import BackupLayer, Manifest
from cluster.backup.storage.backends import MANIFEST_FILE, DirectoryStorage, RetainedCopies
from cluster.backup.writer.cleaning import CleanUpResult
from cluster.backup.writer.taking import BackupRunResult
from cluster.backup.writer.verdict import Facts, judge
from cluster.commands import backup
from cluster.commands.options import Invocation
from kvnode.config.commands import stele_executable_command
from tests.support.commands import stele

OWNER = 12345


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_files_that_root_adds_belong_to_the_owner_of_the_backup(tmp_path):
    """Regression: after `stele erase --backup` as root, every scheduled backup failed."""
    os.chown(tmp_path, OWNER, -1)
    storage, name = DirectoryStorage(tmp_path), "1.records/000.index"
    with storage.lock(), storage.create_file(name) as file:
        storage.commit_file(name, file)
        storage.write_or_replace_file(MANIFEST_FILE, b"{}")
    assert [path.stat().st_uid for path in tmp_path.rglob("*")] == [OWNER] * 4


@pytest.mark.parametrize(
    ("facts", "sentence"),
    [
        (Facts(absent_documents=1), "lacks 1 document"),
        (Facts(missing_deletes=2), "has lost 2 deletes"),
        (Facts(has_older_commit=True), "is behind its backup"),
    ],
)
def test_run_after_a_loss_prints_the_earlier_time_and_a_command_for_this_cluster(
    tmp_path, capsys, monkeypatch, facts, sentence
):
    """Regression: the command lacked the cluster, and the receipts were not mentioned."""
    layer = BackupLayer(9_000, 9_000, complete_before_loss_ms=2_000)
    manifest = Manifest(1, "5e" * 16, 16, 1_000, "", layers=[layer])
    clean_up = CleanUpResult(0, RetainedCopies(), None, (), None)
    result = BackupRunResult(layer, manifest, 0, 0, judge(facts, []), clean_up)
    monkeypatch.setattr(Invocation, "cluster", SimpleNamespace(is_secure=False, id="5e" * 16))
    monkeypatch.setattr(backup, "run_backup", lambda *_, **__: result)
    monkeypatch.setattr(backup, "record_backup_run", lambda *_: None)
    monkeypatch.setattr(backup, "warn_if_operator_file_expires", lambda _: None)
    monkeypatch.chdir(tmp_path)
    out, err = stele(capsys, "backup", "/my  backup", "--cluster", "prod", exit_code=1)
    assert "all writes from before 1970-01-01 00:00:02" in out
    assert "restore '/my  backup' --cluster prod`" in err
    assert "--replay" in err
    assert sentence in err


def test_advice_of_a_service_has_the_absolute_path_of_the_program(tmp_path, monkeypatch):
    """Regression: systemd runs it in /, so the journal suggested `opt/stele/bin/stele`."""
    (program := tmp_path / "stele").touch()
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    monkeypatch.setenv("PATH", "")
    monkeypatch.chdir("/")
    assert stele_executable_command() == shlex.quote(str(program))
