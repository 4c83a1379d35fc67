"""The cluster directory (VAR) is created all or nothing, and unrelated files are never lost."""

import shlex
import sys
from io import StringIO
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from rich.console import Console

from cluster.directory import ClusterDirectory
from cluster.errors import UsageError
from cluster.local import launch
from cluster.planner import plan_cluster
from kvnode.config.secret import read_secret
from kvnode.storage.places import places_outside_database
from kvnode.topology.settings import ClusterSettings
from tests.support.mounts import small_disk

SETTINGS: ClusterSettings = plan_cluster(
    cluster_id="0123456789abcdef" * 2, nodes=3, regions=1, port_base=8000, config=None
)


class PowerCut(Exception):
    """Raised to interrupt the creation of the directory."""


@pytest.fixture
def var(tmp_path):
    root = tmp_path / "var"
    root.mkdir()
    return ClusterDirectory(root)


def _initialise(var, fail_after=99):
    def initialise(cluster_file):
        assert cluster_file.exists()
        for number, node in enumerate(SETTINGS.node):
            if number == fail_after:
                raise PowerCut
            var.node_directory(node.id).mkdir()

    var.create(SETTINGS, initialise)


@pytest.mark.parametrize("fail_after", range(3))
def test_interrupted_creation_can_be_repeated(var, fail_after):
    """Ctrl-C during the first start must not require manual cleanup."""
    with pytest.raises(PowerCut):
        _initialise(var, fail_after)
    assert not var.has_cluster()
    _initialise(var)
    assert var.settings() == SETTINGS
    assert read_secret(var.secret_file)
    assert all(var.node_directory(node.id).is_dir() for node in SETTINGS.node)
    names = [".gitignore", "cluster.secret", "cluster.toml", "log", "nodes", "run"]
    assert sorted(path.name for path in var.root.iterdir()) == names


def test_data_is_not_overwritten_when_the_cluster_file_is_missing(var):
    """A directory with data must not be mistaken for an interrupted creation."""
    _initialise(var)
    document = var.node_directory("a1") / "000005.ldb"
    document.write_text("a document")
    var.cluster_file.unlink()
    with pytest.raises(UsageError, match=r"but no cluster\.toml\. Restore that file"):
        _initialise(var)
    assert document.exists()


def test_creating_or_cleaning_rejects_a_directory_with_unrelated_files(var):
    """This guards against a typo such as VAR=~."""
    diary = var.root / "diary.txt"
    diary.write_text("dear diary")
    with pytest.raises(UsageError, match=r"holds no cluster\. Pass an empty"):
        _initialise(var)
    with pytest.raises(UsageError, match="so nothing was removed"):
        var.remove()
    assert [path.name for path in var.root.iterdir()] == ["diary.txt"]


def test_removing_a_cluster_keeps_unrelated_files(var):
    """That includes lost+found on a new disk, and data behind a symlink."""
    (var.root / "lost+found").mkdir()
    _initialise(var)
    elsewhere, notes = var.root.parent / "elsewhere", var.root / "notes.txt"
    elsewhere.mkdir()
    (elsewhere / "kept").touch()
    notes.touch()
    var.node_directory("a3").rmdir()
    var.node_directory("a3").symlink_to(elsewhere)
    assert var.remove() == [elsewhere, notes]
    assert {path.name for path in var.root.iterdir()} == {".gitignore", "lost+found", "notes.txt"}
    assert (elsewhere / "kept").exists()


def test_a_removal_that_was_interrupted_can_be_repeated(var, monkeypatch):
    """The cluster file is removed last, because it marks the other files as safe to remove."""
    _initialise(var)

    def cut(path):
        raise PowerCut(path)

    with monkeypatch.context() as patched:
        patched.setattr("cluster.directory.shutil.rmtree", cut)
        with pytest.raises(PowerCut):
            var.remove()
    assert var.has_cluster()
    assert var.remove() == []
    assert not var.root.exists()


def test_clean_command_keeps_and_reports_data_behind_a_symlink(var, tmp_path):
    """An operator who is told that the data was removed would not look for it again."""
    _initialise(var)
    disk = tmp_path / "disk"
    var.node_directory("a1").rename(disk)
    var.node_directory("a1").symlink_to(disk)
    (disk / "CURRENT").touch()
    said = StringIO()
    launch.stop_and_delete_cluster(var, Console(file=said, width=1000))
    assert not var.root.exists()
    assert (disk / "CURRENT").exists()
    assert f"kept {disk} (not created by Stele, or behind a symlink)" in said.getvalue()


def test_old_node_data_is_archived_in_a_subdirectory_of_the_node_directory(var):
    """The directory may be a mount point, which can't be renamed and may contain lost+found."""
    _initialise(var)
    directory = var.node_directory("a1")
    with small_disk(directory, 1 << 20):
        (directory / "lost+found").mkdir()
        assert var.archive_node_files("a1", "T") is None
        for name in ("000005.ldb", "CURRENT"):
            (directory / name).touch()
        aside = var.archive_node_files("a1", "T")
        assert sorted(path.name for path in aside.iterdir()) == ["000005.ldb", "CURRENT"]
        assert sorted(path.name for path in directory.iterdir()) == ["lost+found", aside.name]
        assert places_outside_database(directory) == [aside]
        assert var.archive_node_files("a1", "T") is None


def test_clean_command_removes_nothing_while_a_disk_is_mounted(var):
    """Otherwise it would empty the disk, fail to remove the mount point, and stop halfway."""
    _initialise(var)
    directory = var.node_directory("a2")
    with small_disk(directory, 1 << 20):
        (directory / "CURRENT").touch()
        with pytest.raises(UsageError, match=r"nodes/a2 is a mount point.*unmount"):
            launch.stop_and_delete_cluster(var, Console(file=StringIO()))
        assert (directory / "CURRENT").exists()
    assert var.node_directory("a1").exists()
    launch.stop_and_delete_cluster(var, Console(file=StringIO()))
    assert not var.root.exists()


def test_symlinked_cluster_file_is_edited_in_place(var, tmp_path):
    """The file may be in a repository, which would go stale if the link were replaced by a copy."""
    _initialise(var)
    kept = var.cluster_file.rename(tmp_path / "kept.toml")
    kept.write_text(f"# checked\n{kept.read_text()}")
    var.cluster_file.symlink_to(kept)
    heavy = replace(SETTINGS.node[0], weight=2.0)
    var.update_nodes_in_cluster_file(replace(SETTINGS, node=(heavy, *SETTINGS.node[1:])))
    assert var.cluster_file.is_symlink()
    assert kept.read_text().startswith("# checked")
    assert var.settings().node[0] == heavy
    assert [path.name for path in tmp_path.iterdir()] == ["var", "kept.toml"]


def test_directory_lock_excludes_concurrent_commands(tmp_path):
    """Two first starts at once would otherwise mix two clusters in one directory."""
    var = ClusterDirectory(tmp_path / "deep" / "var")
    with pytest.raises(UsageError, match="there is no cluster"), var.lock_local_cluster():
        pass
    with var.lock_local_cluster(create=True):
        with (
            pytest.raises(UsageError, match="another command is changing"),
            var.lock_local_cluster(),
        ):
            pass
        _initialise(var)
    with var.lock_local_cluster():
        assert var.settings() == SETTINGS


def test_locking_a_cluster_directory_does_not_remove_it_if_empty_and_fails_if_it_is_a_file(var):
    """A rejected command must change nothing: the directory may have a custom owner and mode."""
    for make in (False, True):
        with var.lock_local_cluster(create=make):
            pass
        assert var.root.is_dir()
    file = ClusterDirectory(var.root / "file")
    file.root.touch()
    with pytest.raises(UsageError, match="cannot be used"), file.lock_local_cluster(create=True):
        pass


def test_printed_commands_include_the_cluster_directory():
    """Advice that acts on another cluster would be worse than none."""
    assert ClusterDirectory(Path("var")).advice.rewrite_command("stele down") == "`stele down`"
    assert (
        ClusterDirectory(Path("/x")).advice.rewrite_command("stele start a2")
        == "`stele start a2 --cluster /x`"
    )
    told = "a2 is down; `stele start a2` starts it, `stele stop a2 --var y` is for another"
    assert ClusterDirectory(Path("/x")).advice.rewrite_text(told) == told.replace(
        "a2` s", "a2 --cluster /x` s"
    )
    assert ClusterDirectory(Path("var")).advice.rewrite_text(told) == told


@settings(max_examples=30, deadline=None)
@given(
    name=st.text(
        st.characters(codec="utf-8", exclude_characters="\0/\r\n`"), min_size=1, max_size=60
    )
)
@example("it's ä dir")
@example("-rf")
@example("$HOME")
def test_printed_command_shell_quotes_the_cluster_directory(name):
    """The path must reach the program as one argument."""
    var = ClusterDirectory(Path("/tmp") / name)
    program, *arguments = shlex.split(var.advice.rewrite_command("stele stop a2").strip("`"))
    assert (program, arguments) == ("stele", ["stop", "a2", "--cluster", str(var.root)])


def test_printed_command_runs_this_installation_of_stele_whatever_the_search_path_is(
    tmp_path, monkeypatch
):
    """``stele`` may be missing from the PATH, or may be a different installation."""
    other = tmp_path / "stele"
    other.write_text("#!/bin/sh\n")
    other.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    for path in ("/nowhere", str(tmp_path)):
        monkeypatch.setenv("PATH", path)
        typed = ClusterDirectory(Path("var")).advice.rewrite_command("stele status").strip("`")
        program, *rest = shlex.split(typed)
        assert Path(program).samefile(Path(sys.executable).with_name("stele"))
        assert rest == ["status"]


def test_backup_keys_outlive_a_cluster_and_do_not_block_the_next(var):
    _initialise(var)
    for path in (var.backup_key_file, var.recovery_key_file):
        path.write_text("the only copy")
    launch.stop_and_delete_cluster(var, Console(file=(said := StringIO()), width=999))
    assert f"kept {var.backup_key_file}, which the cluster's backups need" in said.getvalue()
    assert "not created by Stele" not in said.getvalue()
    _initialise(var)
    assert var.backup_key_file.read_text() == var.recovery_key_file.read_text() == "the only copy"


@pytest.mark.parametrize("other", ["nodes", "notes"])
def test_error_that_invites_deleting_a_directory_names_its_backup_key(var, other):
    var.backup_key_file.touch()
    (var.root / other).mkdir()
    with pytest.raises(UsageError, match=r"Keep .*backup\.key"):
        _initialise(var)
