"""``git add -A`` stages no key and no database."""

import subprocess

import pytest

from cluster.directory import ClusterDirectory
from cluster.planner import plan_single_node
from cluster.secure.files import create_cluster_directory
from cluster.secure.plan import Host

pytestmark = pytest.mark.needs("git")
SETTINGS = plan_single_node(cluster_id="0" * 32, port=8080, config=None, secure=True)


@pytest.fixture
def var(tmp_path):
    directory = ClusterDirectory(tmp_path / "var")
    directory.root.mkdir()
    directory.create(SETTINGS, lambda _: (directory.root / "nodes/KEYS.0").touch())
    return directory


def staged(root):
    script = "git init -q && git add -A && git ls-files"
    return subprocess.check_output(["sh", "-c", script], cwd=root, text=True).split()


def test_new_directories_ignore_themselves(tmp_path, var):
    create_cluster_directory(tmp_path / "prod", SETTINGS, [Host("a1", SETTINGS.node)], "ab" * 32)
    (var.root / "node-keys").touch()
    (tmp_path / "app.py").touch()
    assert staged(tmp_path) == ["app.py"]


def test_backup_key_stays_ignored_after_its_cluster_is_removed(tmp_path, var):
    var.backup_key_file.touch()
    assert var.remove() == [var.backup_key_file]
    assert staged(tmp_path) == []
    var.create(SETTINGS, lambda _: None)
    var.backup_key_file.unlink()
    var.remove()
    assert not var.root.exists()


def test_directory_of_an_earlier_release_keeps_its_other_files_visible(tmp_path, var):
    (var.root / ".gitignore").rename(var.root / "notes.txt")
    var.hide_from_git()
    assert staged(tmp_path) == ["var/notes.txt"]


def test_users_ignore_file_is_neither_replaced_nor_removed(var):
    (own := var.root / ".gitignore").write_text("nodes\n")
    var.hide_from_git()
    assert var.remove() == [own]
    assert own.read_text() == "nodes\n"
