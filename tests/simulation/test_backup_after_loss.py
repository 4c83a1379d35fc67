"""Runs, followers and verifications agree on whether a cluster has lost data."""

import asyncio
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import pytest
from msgspec.structs import replace

from cluster.backup.format.manifest import read_manifest, write_manifest
from cluster.backup.format.reading import open_backup
from cluster.backup.format.writing import UNMERGED_LAYERS_MAX
from cluster.backup.restore.verifying import compare_with_cluster
from cluster.backup.storage.backends import DirectoryStorage
from cluster.backup.writer.following import Follower, FollowingRefused
from cluster.backup.writer.verdict import Verdict
from tests.simulation.commands import SimNodes
from tests.simulation.run import simulated
from tests.simulation.support.backed_up_keys import SETTINGS, Key
from tests.simulation.support.backups import (
    backed_up,
    copy_disks,
    replace_disks,
    restore,
    states,
    taken,
)
from tests.simulation.support.lifecycle import ending


@simulated(ending())
async def test_runs_between_a_loss_and_the_restore_keep_the_time_of_the_backup(cluster):
    """Regression: the restore named a time after the loss, so later erasures seemed to be in it."""
    await asyncio.sleep(1.0)
    copies = {name: dict(machine.disk.values) for name, machine in cluster.nodes.items()}
    created = await cluster.create("a1", "backed up, and deleted later", write=3)
    with TemporaryDirectory() as directory:
        before_ms = (await taken(cluster, Path(directory))).manifest.complete_to_ms
        await cluster.delete("a2", created.document_id, write=3)
        cluster.kill(*cluster.nodes)
        for name, values in copies.items():
            cluster.replace_disk(name, values)
        await cluster.restart(*cluster.nodes)
        for _ in range(UNMERGED_LAYERS_MAX + 1):
            await asyncio.sleep(0.01)
            backup = await taken(cluster, Path(directory))
            assert backup.manifest.complete_to_ms == before_ms, "the backup claims a lost delete"
        await restore(cluster, backup)
        assert (await taken(cluster, Path(directory))).manifest.complete_to_ms > before_ms


CHANGES = {
    "delete": lambda key, **where: key.delete(**where),
    "erasure": lambda key, **where: key.delete(erased=True, **where),
    "put": lambda key, **where: key.create(**where),
}


async def verdict_of(cluster, path):
    """Verify a backup and then add a run. Returns the verdict, which both must share."""
    verified = await compare_with_cluster(SimNodes(cluster), open_backup(path))
    run = await backed_up(cluster, path)
    assert run.verdict == verified.verdict
    return run.verdict


async def follow_once(cluster, path):
    now_ms, chance = cluster.nodes["a1"].clock.wall_ms, Random(cluster.now_s())
    follower = Follower(lambda: DirectoryStorage(path), now_ms, chance.randbytes)
    return await follower.update(SimNodes(cluster))


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("copies_have_the_key", [False, True])
@simulated(SETTINGS)
async def test_rollback_is_reported_until_a_restore(cluster, tmp_path, change, copies_have_the_key):
    """Regression: runs and verifications approved a cluster that had undone an erasure."""
    await follow_once(cluster, tmp_path)
    key, disks = Key(cluster), copy_disks(cluster)
    await key.create()
    if copies_have_the_key:
        disks = copy_disks(cluster)
    await CHANGES[change](key)
    before = (await backed_up(cluster, tmp_path)).manifest
    await replace_disks(cluster, disks)
    await (later := Key(cluster, "later")).create()
    for _ in range(2):
        verdict = await verdict_of(cluster, tmp_path)
        assert verdict.is_behind
        assert (verdict.lost_documents, verdict.lost_deletes) == (change == "put", change != "put")
        later.check_backup(tmp_path)
        assert "stele restore" in (await follow_once(cluster, tmp_path)).problem
        assert read_manifest(tmp_path).complete_to_ms == before.complete_to_ms
    await restore(cluster, open_backup(tmp_path))
    assert await verdict_of(cluster, tmp_path) == Verdict()
    assert (await follow_once(cluster, tmp_path)).is_complete
    key.check_backup(tmp_path)


@simulated(SETTINGS)
async def test_run_reports_a_rollback_that_only_the_commit_number_shows(cluster, tmp_path):
    await follow_once(cluster, tmp_path)
    disks = copy_disks(cluster)
    await follow_once(cluster, tmp_path)
    await follow_once(cluster, tmp_path)
    state = read_manifest(tmp_path).following
    await replace_disks(cluster, disks)
    assert await verdict_of(cluster, tmp_path) == Verdict(is_behind=True, may_be_behind=True)
    assert read_manifest(tmp_path).following == state
    with pytest.raises(FollowingRefused, match="ahead of the cluster"):
        await follow_once(cluster, tmp_path)


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("holder", ["a1", "a3"])
@simulated(SETTINGS)
async def test_stale_replica_is_no_rollback(cluster, tmp_path, change, holder):
    """One node has the change. It is first cut off from its peers, and then down."""
    await asyncio.sleep(10.0)
    key = Key(cluster)
    await key.create()
    await CHANGES[change](key, nodes=[holder])
    await backed_up(cluster, tmp_path)
    cluster.loop.network.partition([holder], [name for name in cluster.nodes if name != holder])
    assert await verdict_of(cluster, tmp_path) == Verdict(), "a false alarm"
    cluster.kill(holder)
    verdict = await verdict_of(cluster, tmp_path)
    assert (verdict.is_behind, verdict.may_be_behind) == (False, True)
    key.check_backup(tmp_path)


@simulated(SETTINGS)
async def test_key_that_is_set_again_after_its_tombstone_was_lost_is_saved(cluster, tmp_path):
    """Regression: runs reported a complete backup, and took the new document for a stale copy."""
    key, empty = Key(cluster), copy_disks(cluster)
    await key.create()
    await key.delete(erased=True)
    await backed_up(cluster, tmp_path)
    await replace_disks(cluster, empty)
    await asyncio.sleep(SETTINGS.lifecycle.clock_skew_max_s + 1)
    await cluster.create("a1", "new", key="key", write=3)
    for _ in range(2):
        verdict = await verdict_of(cluster, tmp_path)
        assert [line.content for line in states(tmp_path).values()] == ["new"], "it is not saved"
        assert (verdict, read_manifest(tmp_path).deletions) == (Verdict(), 0)


@pytest.mark.parametrize("write", [follow_once, backed_up])
@pytest.mark.parametrize("fault", ["none", "lost document", "no majority"])
@simulated(SETTINGS)
async def test_cluster_that_may_be_behind_does_not_replace_the_configuration(
    cluster, tmp_path, write, fault
):
    await follow_once(cluster, tmp_path)
    # This records the backup in the cluster, which would otherwise look emptied to a run.
    await restore(cluster, open_backup(tmp_path))
    await asyncio.sleep(1.0)
    disks = copy_disks(cluster)
    await Key(cluster).create()
    manifest = (await backed_up(cluster, tmp_path)).manifest
    saved = replace(manifest.configuration, settings={"documents.content_bytes_max": 9})
    write_manifest(tmp_path, replace(manifest, configuration=saved))
    if fault == "lost document":
        await replace_disks(cluster, disks)
    if fault == "no majority":
        cluster.kill("a2", "a3")
    await write(cluster, tmp_path)
    assert (read_manifest(tmp_path).configuration == saved) == (fault != "none")
