"""A file is absent only if the system says so."""

import errno
import os

import pytest

from cluster.backup.storage.backends import DirectoryStorage
from cluster.directory import has_database
from kvnode.runtime.paths import exists, is_dir, is_file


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
    for name in (".", "file", "link", "dangling", "missing", "file/below", "long" * 100):
        path = tmp_path / name
        found = exists(path), is_file(path), is_dir(path)
        assert found == (path.exists(), path.is_file(), path.is_dir())


@pytest.mark.parametrize("test", [exists, is_file, is_dir])
def test_error_is_raised(tmp_path, monkeypatch, test):
    fail_for(monkeypatch, "stat", tmp_path / "file")
    with pytest.raises(OSError, match="Input/output error"):
        test(tmp_path / "file")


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
