"""A node's disk: the ballast file, detection of copied databases, and misplaced disks."""

import ctypes
import errno
import os
import shutil
import tempfile
from pathlib import Path
from types import SimpleNamespace

import msgpack
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.errors import CannotStart
from kvnode.storage.database import create_database
from kvnode.storage.disk import BALLAST_FILE_NAME, DiskGuard, lock_file_inode_and_birth_time
from kvnode.storage.identity import DatabaseIdentity, begin_incarnation, decode_identity
from kvnode.storage.keys import IDENTITY_KEY, own_incarnation_key
from kvnode.topology.formats import SUPPORTED_FORMAT_MAX

UNIT = 4096


class SmallDisk(DiskGuard):
    """A disk guard on a fake file system of fixed size with other users. The ballast is real."""

    def __init__(self, directory, capacity_bytes, *, ballast_bytes, low_bytes):
        super().__init__(directory, ballast_bytes=ballast_bytes, low_bytes=low_bytes)
        self.others_bytes = 0
        self._capacity_bytes = capacity_bytes
        self._path = directory / BALLAST_FILE_NAME

    @property
    def ballast_held_bytes(self):
        return self._path.stat().st_size if self._path.exists() else 0

    def _measure_free_bytes(self):
        return max(0, self._capacity_bytes - self.others_bytes - self.ballast_held_bytes)


units = st.integers(0, 12).map(lambda count: count * UNIT)


@given(ballast=units, low=units, usage=st.lists(units, min_size=1, max_size=8))
@settings(max_examples=60, deadline=None)
def test_ballast_file_is_allocated_only_while_the_disk_has_enough_free_space(ballast, low, usage):
    with tempfile.TemporaryDirectory() as directory:
        disk = SmallDisk(Path(directory), 12 * UNIT, ballast_bytes=ballast, low_bytes=low)
        for disk.others_bytes in usage:
            held_before, was_low = disk.ballast_held_bytes, disk.is_low_on_space
            disk.refresh_free_space()
            held_bytes = disk.ballast_held_bytes
            assert held_bytes in (0, ballast)
            assert disk.free_bytes == disk._measure_free_bytes()
            enough = 1.25 * low if was_low else low
            assert disk.is_low_on_space == (disk.free_bytes < enough), "rule 1"
            if held_bytes:
                assert disk.free_bytes >= ballast // 2, "rule 2"
            if held_bytes > held_before:
                assert disk.free_bytes > low, "rule 3"


@given(ballast=units, low=units, others=units)
@settings(max_examples=60, deadline=None)
def test_ballast_file_is_not_repeatedly_created_and_deleted_while_disk_usage_is_constant(
    ballast, low, others
):
    """Regression: the ballast flapped if the low mark was less than half its size."""
    with tempfile.TemporaryDirectory() as directory:
        disk = SmallDisk(Path(directory), 12 * UNIT, ballast_bytes=ballast, low_bytes=low)
        disk.others_bytes = others
        disk.refresh_free_space()
        held_bytes, was_low = disk.ballast_held_bytes, disk.is_low_on_space
        for _ in range(3):
            disk.refresh_free_space()
            assert (disk.ballast_held_bytes, disk.is_low_on_space) == (held_bytes, was_low)


def test_releasing_the_ballast_file_frees_its_space_at_once_and_can_be_repeated(tmp_path):
    """The next periodic check may be a second away, and the ballast may already be released."""
    disk = SmallDisk(tmp_path, 12 * UNIT, ballast_bytes=2 * UNIT, low_bytes=4 * UNIT)
    disk.refresh_free_space()
    disk.release_ballast()
    disk.release_ballast()
    assert disk.ballast_held_bytes == 0


def test_releasing_the_ballast_frees_space_for_deletes(tmp_path):
    """This is the ballast's purpose: tombstones still fit after other programs fill the disk."""
    disk = SmallDisk(tmp_path, 12 * UNIT, ballast_bytes=2 * UNIT, low_bytes=4 * UNIT)
    disk.refresh_free_space()
    assert disk.ballast_held_bytes == 2 * UNIT
    disk.others_bytes = 10 * UNIT
    disk.refresh_free_space()
    assert disk.free_bytes == 2 * UNIT
    assert disk.is_low_on_space, "creates are refused, or they would eat the room"
    disk.others_bytes = 0
    disk.refresh_free_space()
    assert (disk.ballast_held_bytes, disk.is_low_on_space) == (2 * UNIT, False)


def test_ballast_grows_when_its_setting_is_raised(tmp_path):
    for size in (UNIT, 4 * UNIT):
        DiskGuard(tmp_path, ballast_bytes=size, low_bytes=0).refresh_free_space()
        assert (tmp_path / BALLAST_FILE_NAME).stat().st_size == size


def test_ballast_file_is_not_sparse(tmp_path):
    """Deleting a sparse file would free no space."""
    guard = DiskGuard(tmp_path, ballast_bytes=64 * UNIT, low_bytes=0)
    guard.refresh_free_space()
    assert (tmp_path / BALLAST_FILE_NAME).stat().st_blocks * 512 >= 64 * UNIT
    assert guard.free_bytes > 0


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EFBIG])
def test_ballast_is_skipped_when_allocation_fails(tmp_path, monkeypatch, number):
    """Besides a full disk, a quota or the process's file size limit can make it fail."""

    def refuse(*_):
        raise OSError(number, os.strerror(number))

    guard = DiskGuard(tmp_path, ballast_bytes=UNIT, low_bytes=0)
    with monkeypatch.context() as patched:
        patched.setattr(os, "posix_fallocate", refuse)
        guard.refresh_free_space()
    assert not (tmp_path / BALLAST_FILE_NAME).exists()
    guard.refresh_free_space()
    assert (tmp_path / BALLAST_FILE_NAME).exists(), "it is taken when there is room again"


def test_disk_over_its_quota_counts_as_low_on_space_and_gets_no_ballast(tmp_path):
    """A quota may be used up while the file system reports free space."""
    disk = SmallDisk(tmp_path, 12 * UNIT, ballast_bytes=2 * UNIT, low_bytes=0)
    disk.is_out_of_space = True
    disk.refresh_free_space()
    assert (disk.ballast_held_bytes, disk.is_low_on_space) == (0, True)


def test_ballast_size_of_zero_creates_no_file(tmp_path):
    """An empty file could be mistaken for a ballast."""
    DiskGuard(tmp_path, ballast_bytes=0, low_bytes=0).refresh_free_space()
    assert list(tmp_path.iterdir()) == []


def test_missing_directory_raises_a_clear_error(tmp_path):
    """If the disk was unmounted, the node must not continue as if it were healthy."""
    with pytest.raises(CannotStart, match="cannot check the free space"):
        DiskGuard(tmp_path / "gone", ballast_bytes=UNIT, low_bytes=0).refresh_free_space()


def test_copying_a_database_changes_its_file_identity_but_renaming_it_does_not(tmp_path):
    """This includes a copy to the same path, whose files often reuse the old inode numbers."""
    node, backup = tmp_path / "a1", tmp_path / "backup"
    create_database(node, {})
    place = lock_file_inode_and_birth_time(node)
    if not place:
        pytest.skip("this file system does not say when a file was born")
    shutil.copytree(node, backup)
    create_database(tmp_path / "a2", {})
    node.rename(tmp_path / "moved").chmod(0o700)
    (tmp_path / "moved" / "LOCK").chmod(0o600)
    (tmp_path / "moved").rename(node)
    assert lock_file_inode_and_birth_time(node) == place, (
        "renamed, and with other rights, it is the same"
    )
    shutil.rmtree(node)
    shutil.copytree(backup, node)
    assert lock_file_inode_and_birth_time(node) not in {
        place,
        lock_file_inode_and_birth_time(backup),
    }
    with pytest.raises(FileNotFoundError):
        lock_file_inode_and_birth_time(tmp_path / "nowhere")


def test_lock_file_mtime_is_updated_so_that_an_rsync_restore_is_detected(tmp_path):
    """``rsync`` skips files whose size and mtime match those in the backup."""
    create_database(tmp_path, {})
    lock = tmp_path / "LOCK"
    os.utime(lock, (1, 1))
    place = lock_file_inode_and_birth_time(tmp_path)
    assert DiskGuard(tmp_path, ballast_bytes=0, low_bytes=0).database_file_identity() == place
    assert lock.stat().st_mtime > 1, "a backup from before this start has another time"


def test_copy_detection_is_skipped_if_the_statx_system_call_is_forbidden(tmp_path, monkeypatch):
    """Older versions of Docker forbid statx, and a node must keep running in their containers."""
    create_database(tmp_path, {})

    def refuse(*_):
        ctypes.set_errno(errno.EPERM)
        return -1

    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: SimpleNamespace(statx=refuse))
    assert lock_file_inode_and_birth_time(tmp_path) == b""


IDENTITY = DatabaseIdentity("0" * 32, "a1", 256, incarnation=4)
INCARNATION_ID = b"an id..."


class NotYetDurable:
    """An engine that holds a disk identity and commits only when the test tells it to."""

    def __init__(self, stored):
        self.stored = stored
        self.gathered = {}
        self.barriers = []

    def get_including_uncommitted(self, key):
        assert key == IDENTITY_KEY
        return self.stored

    def put(self, key, value):
        self.gathered[key] = value

    def call_when_durable_even_if_disk_full(self, _, done):
        self.barriers.append(done)

    def replay_disk_full_notes(self, *_):
        pass


def test_node_refuses_to_start_on_a_database_that_has_no_node_identity_record():
    """It may be another program's LevelDB, or a partly created one."""
    with pytest.raises(CannotStart, match=r"not created by 'python -m kvnode\.storage'"):
        decode_identity(None)


def test_newer_disk_format_gives_a_version_error_even_with_unknown_fields():
    """An old build must report the newer format, not fail on the first unknown field."""
    stored = msgpack.packb([SUPPORTED_FORMAT_MAX + 1, {"more": True}])
    with pytest.raises(
        CannotStart, match=f"version {SUPPORTED_FORMAT_MAX + 1}, but .* versions 4 to"
    ):
        decode_identity(stored)


@pytest.mark.parametrize(
    ("field", "value", "message"),
    [
        ("cluster_id", "f" * 32, "the database has cluster id '0000"),
        ("node", "a2", "the database has node 'a1', but the cluster file says 'a2'"),
        ("partitions", 512, "the database has partitions 256, but the cluster file says 512"),
    ],
)
def test_rejects_a_disk_from_another_cluster_node_or_layout(field, value, message):
    """Serving another node's records would count copies that do not exist."""
    engine = NotYetDurable(IDENTITY.encode())
    expected = msgspec.structs.replace(IDENTITY, **{field: value})
    with pytest.raises(CannotStart, match=message):
        begin_incarnation(engine, expected, INCARNATION_ID, lambda: None)
    assert not engine.gathered, "a refused incarnation is not counted on a stranger's disk"


def test_starting_node_persists_its_new_incarnation_number_before_announcing_it_to_peers():
    """Peers could not tell apart two runs with the same incarnation number."""
    engine = NotYetDurable(IDENTITY.encode())
    announced = []
    expected = msgspec.structs.replace(IDENTITY, incarnation=0)
    identity = begin_incarnation(engine, expected, INCARNATION_ID, lambda: announced.append(True))
    assert identity.incarnation == 5
    assert engine.gathered == {
        IDENTITY_KEY: identity.encode(),
        own_incarnation_key(5, INCARNATION_ID): b"",
    }
    assert announced == []
    for done in engine.barriers:
        done()
    assert announced == [True]
