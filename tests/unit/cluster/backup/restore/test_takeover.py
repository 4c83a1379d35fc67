"""A knock on a target that fails, which must pass neither for a live host nor for a dead one."""

import errno
from types import SimpleNamespace

import pytest

from cluster.backup.format.manifest import (
    MANIFEST_FILE,
    BackupLayer,
    FollowState,
    Manifest,
    read_manifest,
    write_manifest,
)
from cluster.backup.restore import takeover
from cluster.backup.storage.backends import DirectoryStorage
from cluster.errors import CommandError


class FailingStorage(DirectoryStorage):
    """Fails some writes, before or after it has stored them."""

    failure_count, stores_first = 0, False

    def write_or_replace_file(self, name, content):
        if self.stores_first or not self.failure_count:
            super().write_or_replace_file(name, content)
        if self.failure_count:
            self.failure_count -= 1
            raise OSError(errno.EIO, "the write has failed")


def followed_backup(path, monkeypatch):
    monkeypatch.setattr(takeover, "time", SimpleNamespace(monotonic=float, sleep=lambda _: None))
    storage, state = FailingStorage(path), FollowState("ab" * 16, 2, 1, "host")
    layers = [BackupLayer(1, 2)]
    write_manifest(storage, Manifest(5, "cluster", 8, 1, "secret", layers=layers, following=state))
    return storage, read_manifest(storage)


@pytest.mark.parametrize("stores_first", [False, True])
def test_knock_survives_a_failed_write(tmp_path, monkeypatch, stores_first):
    storage, manifest = followed_backup(tmp_path, monkeypatch)
    storage.failure_count, storage.stores_first = 1, stores_first
    assert manifest != takeover.knock(storage, manifest) == read_manifest(storage)


def test_target_that_keeps_rejecting_writes_is_unwritable(tmp_path, monkeypatch):
    storage, manifest = followed_backup(tmp_path, monkeypatch)
    storage.failure_count = 1000
    with pytest.raises(takeover.Unwritable):
        takeover.knock(storage, manifest)


def test_unmounted_share_is_no_live_host(tmp_path, monkeypatch):
    storage, manifest = followed_backup(tmp_path, monkeypatch)
    (tmp_path / MANIFEST_FILE).unlink()
    with pytest.raises(CommandError, match="has disappeared"):
        takeover.wait_for_silence(storage, manifest)
