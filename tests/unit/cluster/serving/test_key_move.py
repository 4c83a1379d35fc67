"""No interruption of the move loses a key, or leaves a path without its key."""

import errno
import os
import sys
from contextlib import contextmanager, suppress
from itertools import count
from unittest.mock import Mock

import pytest

from cluster.directory import ClusterDirectory
from cluster.errors import UsageError
from cluster.serving import key_move

KEYS = {
    "cluster.secret": b"SECRET of the cluster",
    "recovery.key": b"SECRET of the backup",
    "cluster.credentials/ca.key": b"SECRET of the CA",
    "cluster.credentials/a1.stele": b"SECRET of the node",
}
EARLIER = b"SECRET of the CA before a restore"


def create_host(root):
    """Return a directory with keys, and a keys' directory that has an earlier CA."""
    var, keys = ClusterDirectory(root / "data"), root / "keys"
    for directory in (
        var.root / "run",
        var.root / "cluster.credentials",
        keys / "cluster.credentials",
    ):
        directory.mkdir(parents=True)
    for name, content in KEYS.items():
        (var.root / name).write_bytes(content)
        (var.root / name).chmod(0o600)
    (keys / "cluster.credentials/ca.key").write_bytes(EARLIER)
    return var, keys


def contents(directory):
    files = (path for path in directory.rglob("*") if path.is_file(follow_symlinks=False))
    return {file.read_bytes() for file in files}


def check_nothing_is_lost(var, keys):
    assert {name: (var.root / name).read_bytes() for name in KEYS} == KEYS
    assert EARLIER in contents(keys)


def check_moved(var, keys):
    check_nothing_is_lost(var, keys)
    assert (contents(var.root), key_move.list_unmoved(var)) == (set(), [])
    assert contents(keys) == {*KEYS.values(), EARLIER}
    assert {(var.root / name).stat().st_mode & 0o777 for name in KEYS} == {0o600}


class Killed(BaseException):
    pass


@contextmanager
def killed_before_change(number):
    """The module has no handler that cleans up, so an exception stands in for SIGKILL."""
    changes = {"mkdir", "rmdir", "unlink", "rename", "symlink", "chmod", "open", "write"}
    steps = count()

    def kill(_, event, function):
        if event == "c_call" and function.__name__ in changes and next(steps) == number:
            raise Killed

    sys.setprofile(kill)
    try:
        yield
    finally:
        sys.setprofile(None)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("can_exchange", [True, False])
def test_an_interruption_at_any_step_loses_nothing_and_the_next_start_finishes(
    tmp_path, monkeypatch, can_exchange
):
    if not can_exchange:
        unsupported = Mock(side_effect=OSError(errno.EINVAL, "Invalid argument"))
        monkeypatch.setattr(key_move, "_exchange_atomically", unsupported)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    for step in count():
        var, keys = create_host(tmp_path / str(step))
        with suppress(Killed):
            with killed_before_change(step):
                key_move.move_keys(var, keys)
            break
        if not can_exchange:
            key_move.undo_half_exchanges(var)
        check_nothing_is_lost(var, keys)
        assert key_move.list_unmoved(var) or not contents(var.root)
        key_move.move_keys(var, keys)
        check_moved(var, keys)
    assert step > 50
    check_moved(var, keys)


def test_a_key_that_changes_during_the_move_is_kept(tmp_path, monkeypatch):
    var, keys = create_host(tmp_path)
    exchange = key_move._exchange

    def rotate_first(path, link):
        if path.is_dir():
            (path / "ca.key").write_bytes(b"rotated")
        exchange(path, link)

    monkeypatch.setattr(key_move, "_exchange", rotate_first)
    key_move.move_keys(var, keys)
    assert contents(keys) == {*KEYS.values(), EARLIER, b"rotated"}


def test_a_copy_that_differs_moves_nothing(tmp_path, monkeypatch):
    var, keys = create_host(tmp_path)
    monkeypatch.setattr(key_move, "write_synced", lambda path, *_, **__: path.touch())
    with pytest.raises(OSError, match="differs from its original"):
        key_move.move_keys(var, keys)
    assert contents(var.root) == {*KEYS.values()}


def test_the_original_is_overwritten_unless_it_is_somebodys_copy(tmp_path):
    var, keys = create_host(tmp_path)
    (tmp_path / "snapshot").hardlink_to(var.recovery_key_file)
    with var.secret_file.open("rb") as blocks:
        key_move.move_keys(var, keys)
        assert not any(blocks.read())
    assert (tmp_path / "snapshot").read_bytes() == KEYS["recovery.key"]


def test_data_without_its_keys_does_not_start(tmp_path):
    var, keys = create_host(tmp_path)
    key_move.move_keys(var, keys)
    key_move.require_linked_keys(var)
    keys.rename(tmp_path / "on another host")
    with pytest.raises(UsageError, match=f"Copy {keys} from the data's host"):
        key_move.require_linked_keys(var)
