"""No wrong clock makes a command treat a live document as expired without a warning."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster.backup.format.reading import open_backup
from cluster.backup.restore.exporting import ExportedLine
from cluster.backup.restore.identity import count_export_identity_losses, count_identity_losses
from cluster.commands import export
from cluster.commands.options import Invocation
from kvnode.views.backup import BackupClusterInfo
from tests.support.backup_lines import CLUSTER_ID, NOW_MS, OTHER_ID, line
from tests.support.backups import write_backup
from tests.support.commands import stele

HOUR_MS = 3_600_000
BRIEF = line("brief", expires_at_ms=NOW_MS + 60_000)
RIGHT = BackupClusterInfo("a1", "a", OTHER_ID, 1, 1, 1, 0, {}, "old", NOW_MS)
AFTER_DOWNTIME = replace(RIGHT, now_ms=NOW_MS + HOUR_MS, clock_jump_ms=HOUR_MS)
JUMPED = replace(AFTER_DOWNTIME, is_clock_suspect=True)


@pytest.fixture
def backup(tmp_path):
    directory = write_backup(tmp_path / "backup", [BRIEF], cluster_id=CLUSTER_ID, secret_id="old")
    return open_backup(directory)


def test_restore_and_load_count_the_keys_that_only_a_jump_has_expired(backup):
    assert count_identity_losses(backup, JUMPED).keys_lost == 1
    assert count_export_identity_losses([ExportedLine(BRIEF, CLUSTER_ID)], JUMPED).keys_lost == 1


@pytest.mark.parametrize(
    ("info", "written", "exit_code"), [(RIGHT, 1, 0), (AFTER_DOWNTIME, 0, 0), (JUMPED, 0, 1)]
)
def test_export_uses_the_clusters_time_and_reports_a_jump(
    backup, capsys, monkeypatch, info, written, exit_code
):
    nodes = SimpleNamespace(cluster_info=info)
    monkeypatch.setattr(Invocation, "cluster", None)
    monkeypatch.setattr(export, "BackupClient", lambda _: nullcontext(nodes))
    monkeypatch.setattr(export, "_open_given_or_temporary_backup", lambda *_: nullcontext(backup))
    monkeypatch.setattr(export, "now_ms", lambda: NOW_MS + HOUR_MS)
    out, err = stele(capsys, "export", "-", exit_code=exit_code)
    assert len(out.splitlines()) == written
    assert ("jumped ahead by 3,600 s" in " ".join(err.split())) == bool(exit_code)
