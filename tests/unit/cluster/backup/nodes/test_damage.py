"""Root leaves the notes about damaged backups to the service that owns their directory."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster.backup.nodes import damage
from cluster.directory import ClusterDirectory

SERVICE = 123


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_creates_notes_for_the_service_and_follows_no_link(tmp_path, monkeypatch):
    (tmp_path / "var").mkdir()
    os.chown(tmp_path / "var", SERVICE, SERVICE)
    # The service cannot enter the directories above this one.
    monkeypatch.chdir(tmp_path / "var")
    var, location = ClusterDirectory(Path()), str(tmp_path / "copy")
    damage.report(Mock(), var, location, 1)
    assert {path.stat().st_uid for path in var.root.rglob("*")} == {SERVICE}
    assert damage.removed_backups(var) == [location]

    (victim := tmp_path / "victim").write_text("/root's")
    (note := damage._note_file(var, location)).unlink()
    note.symlink_to(victim)
    damage.report(Mock(), var, location, 2)
    assert victim.read_text() == "/root's"
    assert damage.removed_backups(var) == []
