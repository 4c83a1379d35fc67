"""A run fails if the backup has lost a file, and deletes nothing that could repair the backup."""

import errno
import re
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

from cluster.backup.format.reading import open_backup
from cluster.backup.storage.backends import BackupError, DirectoryStorage
from cluster.backup.writer.taking import take_backup
from tests.simulation.commands import SimNodes
from tests.simulation.run import simulated
from tests.simulation.support.backups import backed_up
from tests.support.buckets import Bucket, storage_in


async def two_layers(cluster, target):
    for content in "ab":
        await cluster.create("a1", content, write=3)
        run = await backed_up(cluster, target)
    return [file.name for file in run.manifest.files()]


async def assert_continues(cluster, target):
    assert (await backed_up(cluster, target)).manifest.documents == 2
    assert not any(fault for _, fault in open_backup(target).verify_files())


@simulated()
async def test_directory_is_unchanged_until_the_file_is_copied_back(cluster, tmp_path):
    def snapshot():
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    for name in [*await two_layers(cluster, tmp_path), "manifest.json"]:
        for lose in (lambda path: path.unlink(), lambda path: path.write_bytes(b"x")):
            copy = (tmp_path / name).read_bytes()
            lose(tmp_path / name)
            before = snapshot()
            with pytest.raises(BackupError, match=f"{re.escape(name)} .* copy of the backup"):
                await backed_up(cluster, tmp_path)
            assert snapshot() == before
            (tmp_path / name).write_bytes(copy)
    await assert_continues(cluster, tmp_path)


@simulated()
async def test_file_that_is_lost_during_a_run_fails_that_run(cluster, tmp_path):
    path = tmp_path / (await two_layers(cluster, tmp_path))[0]
    nodes = SimNodes(cluster)
    with pytest.raises(BackupError, match="is missing"):
        await take_backup(
            nodes,
            tmp_path,
            lambda: nodes.cluster_info.now_ms,
            report=lambda *_: path.unlink(missing_ok=True),
        )


@simulated()
async def test_bucket_keeps_the_previous_version_of_a_needed_file(cluster, monkeypatch):
    bucket = Bucket("Enabled")
    for name in [*await two_layers(cluster, storage_in(monkeypatch, bucket)), "manifest.json"]:
        key = f"prod/{name}"
        for body in (None, b"short", bucket.current()[key][:-1] + b"?"):
            intact = bucket.current()[key]
            mistake = bucket.put_object(key, body)
            with pytest.raises(BackupError, match=re.escape(name)):
                await backed_up(cluster, storage_in(monkeypatch, bucket))
            bucket.delete_object(key, **mistake)
            assert bucket.current()[key] == intact
        # A version can also be restored by copying it, which leaves old versions to delete.
        bucket.put_object(key, b"mistake")
        bucket.put_object(key, intact)
    await assert_continues(cluster, storage_in(monkeypatch, bucket))
    assert b"mistake" not in bucket.bodies()


@simulated()
async def test_file_that_cannot_be_read_is_not_taken_for_missing(cluster, tmp_path):
    """Each run fails at a later read of the backup, until one has no read left to fail at."""
    await two_layers(cluster, tmp_path)
    for reads in count():
        left = [reads]

        def failing(original, *arguments, left=left):
            left[0] -= 1
            if left[0] < 0:
                raise OSError(errno.EIO, "Input/output error")
            return original(*arguments)

        with pytest.MonkeyPatch.context() as patch, suppress(BackupError, OSError):
            for name in ("open", "read_at", "top_level_names", "layer_file_sizes"):
                method = partial(failing, getattr(DirectoryStorage, name))
                patch.setattr(DirectoryStorage, name, lambda *given, method=method: method(*given))
            await backed_up(cluster, tmp_path)
        assert len([*open_backup(tmp_path).newest_records()]) == 2
        if left[0] >= 0:
            break
    assert reads > 3
    await assert_continues(cluster, tmp_path)
