"""A file is absent only if the system says so."""

import errno
import os

import pytest

from cluster.backup.storage.backends import DirectoryStorage
from cluster.directory import has_database
from cluster.keys.key_file import add_key, read_keys
from kvnode.runtime.paths import exists, files_like, is_dir, is_file, is_mount, is_symlink, lexists


def fail_for(monkeypatch, name, bad):
    real = getattr(os, name)

    def failing(path, *arguments, **options):
        if str(path) == str(bad):
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
        return real(path, *arguments, **options)

    monkeypatch.setattr(os, name, failing)


def test_results_are_those_of_pathlib_without_errors(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "dangling").symlink_to("missing")
    for name in (
        "/",
        "/proc",
        ".",
        "file",
        "link",
        "dangling",
        "missing",
        "file/below",
        "long" * 100,
    ):
        path = tmp_path / name
        found = exists(path), is_file(path), is_dir(path)
        assert found == (path.exists(), path.is_file(), path.is_dir())
        found = lexists(path), is_symlink(path), is_mount(path)
        assert found == (os.path.lexists(path), path.is_symlink(), path.is_mount())


@pytest.mark.parametrize("test", [exists, is_file, is_dir, lexists, is_symlink, is_mount])
def test_error_is_raised(tmp_path, monkeypatch, test):
    fail_for(monkeypatch, "stat", tmp_path / "file")
    with pytest.raises(OSError, match="Input/output error"):
        test(tmp_path / "file")


def test_failed_listing_is_not_an_empty_one(tmp_path, monkeypatch):
    assert files_like(tmp_path / "missing", "*") == []
    fail_for(monkeypatch, "scandir", tmp_path)
    with pytest.raises(OSError, match="Input/output error"):
        files_like(tmp_path, "*")


def test_key_file_that_cannot_be_examined_is_not_replaced(tmp_path, monkeypatch):
    """The new file would lack the keys that open the existing backups."""
    keys = add_key(path := tmp_path / "backup.key")
    with monkeypatch.context() as patch:
        fail_for(patch, "stat", path)
        fail_for(patch, "lstat", path)
        with pytest.raises(OSError, match="Input/output error"):
            add_key(path)
    assert read_keys(path).text == keys.text


def test_unreadable_directory_is_not_one_without_a_database(tmp_path, monkeypatch):
    fail_for(monkeypatch, "scandir", tmp_path)
    with pytest.raises(OSError, match="Input/output error"):
        has_database(tmp_path)


def test_unreadable_layer_of_a_backup_is_neither_missing_nor_removed(tmp_path, monkeypatch):
    layer = tmp_path / "2026-12-22T164105Z-1.records"
    layer.mkdir()
    fail_for(monkeypatch, "stat", layer)
    storage = DirectoryStorage(tmp_path)
    with pytest.raises(OSError, match="Input/output error"):
        storage.layer_file_sizes()
    with pytest.raises(OSError, match="Input/output error"):
        storage.remove_unused_layer_files(keep=())
