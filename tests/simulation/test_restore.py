"""Restores into an empty cluster with another topology, and into the original cluster."""

import asyncio
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import pytest
from msgspec.structs import replace

from cluster.backup.restore.restoring import documents_then_tombstones
from cluster.backup.writer.taking import take_backup
from docservice.outcomes import CreateSuccess, FoundDocument
from kvnode.errors import StoreError
from kvnode.storage.keys import record_key
from kvnode.store import WriteResult
from kvnode.views.backup import RestoreResult
from tests.simulation.checker.history import Kind, NoAnswer
from tests.simulation.checker.workload import SHORT_LIVES, Workload
from tests.simulation.clocks import YEAR_S, jump
from tests.simulation.cluster import settings_of
from tests.simulation.commands import SimNodes
from tests.simulation.convergence import differences
from tests.simulation.run import each_seed, simulate, simulated
from tests.simulation.support.backups import copy_disks, replace_disks, restore, send, taken
from tests.simulation.support.lifecycle import PURGED_WITHIN_S, RETENTION_S, ending, holders, purged

_HISTORY_S = 8.0


def in_another_shape(chance):
    """Return random settings for any topology, with retention times of seconds."""
    regions, nodes = chance.choice([("a", 1), ("a", 5), ("ab", 3), ("abc", 3)])
    of = ending()
    return settings_of(
        nodes,
        partitions=chance.choice([1, 4, 64]),
        regions=regions,
        antientropy=of.antientropy,
        lifecycle=of.lifecycle,
    )


def history(seed):
    """Run clients against a cluster, kill one node, and take a backup."""
    found = []

    async def scenario(cluster):
        workload = Workload(cluster, SHORT_LIVES)
        working = cluster.loop.create_task(workload.run())
        await asyncio.sleep(_HISTORY_S / 2)
        cluster.kill("a2")
        await asyncio.sleep(_HISTORY_S / 2)
        workload.stop()
        await working
        await cluster.restart("a2")
        found.append(await taken(cluster))

    cluster = simulate(scenario, seed, ending())
    return cluster.history, found[0], cluster.loop.time()


def settled(operations):
    """Return the documents that must still exist, and those that were deleted or taken."""
    deletes = [op for op in operations if op.kind in (Kind.DELETE, Kind.TAKE)]
    touched = {op.document_id for op in deletes}
    alive = {
        op.document_id: None
        for op in operations
        if isinstance(op.answer, CreateSuccess)
        and op.ttl_s is None
        and op.document_id not in touched
    }
    dead = {
        op.document_id: None for op in deletes if isinstance(op.answer, WriteResult | FoundDocument)
    }
    return alive, dead


def resurrected(cluster, dead):
    """List the copies of deleted documents that have no tombstone."""
    return [
        f"{document_id.hex()} on {name}"
        for document_id in dead
        for name, machine in cluster.nodes.items()
        if (record := machine.stored(document_id)) is not None and record.tombstone is None
    ]


def missing(cluster, alive):
    """Owners that lack a document."""
    return [
        f"{document_id.hex()} on {owner}"
        for document_id in alive
        for owner in cluster.owners(document_id)
        if (record := cluster.nodes[owner].stored(document_id)) is None or record.tombstone
    ]


def without_deletion(line):
    """Return what a backup would contain if it ignored deletes."""
    return None if line.content is None else replace(line, deleted_at_ms=None, delete_at_ms=0)


async def use(cluster):
    """Create and delete documents that are in no backup."""
    for number in range(5):
        created = await cluster.create("a2", f"new {number}", write=2)
        await cluster.delete("a3", created.document_id, write=2)


def bring_back(seed, *, tombstones=True):
    """Restore a history's backup into an empty cluster with another topology, under traffic."""
    operations, backup, ended_s = history(seed)
    if not tombstones:
        backup = backup.but(without_deletion)
    alive, dead = settled(operations)
    assert alive
    assert dead
    chance = Random(f"{seed}/another shape")

    async def scenario(cluster):
        # The longer the wait, the more tombstones may be purged as soon as they arrive.
        await asyncio.sleep(ended_s + chance.choice([0.0, 2 * RETENTION_S]))
        alone = len(cluster.nodes) == 1
        if not alone:
            cluster.kill("a1")
        broken_off = cluster.loop.create_task(restore(cluster, backup))
        await asyncio.sleep(chance.uniform(0.0, 1.0))
        broken_off.cancel()
        if not alone:
            await use(cluster)
            await cluster.restart("a1")
        assert not (await restore(cluster, backup)).skipped_as_possibly_deleted
        await cluster.until_none(lambda: missing(cluster, alive), 60.0)
        await cluster.until_none(lambda: differences(cluster), 60.0)
        assert resurrected(cluster, dead) == []
        await asyncio.sleep(PURGED_WITHIN_S)
        assert resurrected(cluster, dead) == []
        assert missing(cluster, alive) == []

    simulate(scenario, seed, in_another_shape(chance))


@each_seed(2)
def test_restore_into_another_topology_resurrects_nothing(seed):
    """No document is held back, although many are older than the tombstone retention."""
    bring_back(seed)


def test_checker_detects_resurrection_if_a_restore_omits_tombstones():
    """This proves that the check of the previous test can fail."""
    with pytest.raises(AssertionError, match=r"on [abc]\d.* == \[\]"):
        bring_back(0, tombstones=False)


@pytest.mark.parametrize("living_first", [True, False])
def test_restore_must_send_tombstones_last_to_avoid_losing_live_documents(living_first):
    """Once tombstones are purged, a replica can't tell an older document from a purged one."""

    async def scenario(cluster):
        await cluster.create("a1", "kept", write=3)
        doomed = await cluster.create("a1", "deleted", write=3)
        await cluster.delete("a1", doomed.document_id, write=3)
        found.append(await taken(cluster))

    async def another(cluster):
        await asyncio.sleep(2 * RETENTION_S)
        total, phases = RestoreResult(), documents_then_tombstones(found[0])
        for phase in phases if living_first else reversed(phases):
            total.add(await send(cluster, phase))
            await asyncio.sleep(PURGED_WITHIN_S)
        assert (total.restored, total.skipped_as_possibly_deleted) == (
            (1, 0) if living_first else (0, 1)
        )

    found = []
    simulate(scenario, 0, ending(partitions=1))
    simulate(another, 0, ending(partitions=1))


@simulated(ending(partitions=1), seeds=2)
async def test_restore_into_the_same_cluster_resurrects_no_purged_document(cluster):
    """This covers documents deleted after the backup, and those that the backup has as deleted."""
    kept = await cluster.create("a1", "kept", write=3)
    before = await cluster.create("a1", "deleted before the backup", write=3)
    doomed = await cluster.create("a2", "deleted after the backup", write=3)
    await cluster.delete("a2", before.document_id, write=3)
    backup = await taken(cluster)
    await cluster.delete("a3", doomed.document_id, write=3)
    assert (await restore(cluster, backup)).still_deleted == 1
    for one in (before, doomed):
        await purged(cluster, one.document_id)
    done = await restore(cluster, backup)
    assert (done.already_present, done.expired, done.skipped_as_possibly_deleted) == (1, 1, 1)
    await asyncio.sleep(10.0)
    assert not holders(cluster, before.document_id)
    assert not holders(cluster, doomed.document_id)
    assert len(holders(cluster, kept.document_id)) == 3


@simulated(ending(partitions=1), seeds=2)
async def test_lost_document_is_restored_even_after_later_purges(cluster):
    """The backup is newer than the purge, so it would show if this document were deleted."""
    lost = await cluster.create("a1", "lost", write=3)
    doomed = await cluster.create("a1", "deleted", write=3)
    await cluster.delete("a1", doomed.document_id, write=3)
    await purged(cluster, doomed.document_id)
    backup = await taken(cluster)
    cluster.kill(*cluster.nodes)
    for name, machine in cluster.nodes.items():
        held = dict(machine.disk.values)
        del held[record_key(lost.document_id)]
        cluster.replace_disk(name, held)
    await cluster.restart(*cluster.nodes)
    with pytest.raises((StoreError, NoAnswer)):
        await cluster.read("a1", lost.document_id)
    assert (await restore(cluster, backup)).restored == 1
    assert len(holders(cluster, lost.document_id)) == 3


@simulated()
async def test_backup_timestamp_is_capped_at_the_node_clock_if_the_backup_host_clock_is_ahead(
    cluster,
):
    """Otherwise the backup would appear to be newer than deletes that happened after it."""
    clock = cluster.nodes["a1"].clock
    with TemporaryDirectory() as directory:
        ahead = await take_backup(
            SimNodes(cluster), Path(directory), lambda: clock.wall_ms() + 3_600_000
        )
    assert ahead.new_layer.complete_to_ms <= max(one.clock.wall_ms() for one in cluster.alive())


@pytest.mark.parametrize("noticed", [True, False])
@simulated(ending())
async def test_restore_brings_a_cluster_started_from_old_disk_snapshots_up_to_date(
    cluster, noticed
):
    """No node can know that the snapshots are old. Documents deleted since are deleted again.

    Args:
        noticed: Whether the operator knows of it before the next run adds to the backup.
    """
    early = await cluster.create("a1", "deleted after the copies were made", write=3)
    await asyncio.sleep(1.0)
    copies = {name: dict(machine.disk.values) for name, machine in cluster.nodes.items()}
    late = await cluster.create("a1", "created after that", write=3)
    await cluster.delete("a2", early.document_id, write=3)
    with TemporaryDirectory() as directory:
        backup = await taken(cluster, Path(directory))
        cluster.kill(*cluster.nodes)
        for name, values in copies.items():
            cluster.replace_disk(name, values)
        await cluster.restart(*cluster.nodes)
        assert resurrected(cluster, {early.document_id: None})
        assert not holders(cluster, late.document_id)
        if not noticed:
            backup = await taken(cluster, Path(directory))
            assert backup.manifest.layers[-1].lost == 1
        done = await restore(cluster, backup)
        assert (done.restored, done.deletions) == (1, 1)
        backup = await taken(cluster, Path(directory))
        assert backup.manifest.layers[-1].lost == 0
    assert not resurrected(cluster, {early.document_id: None})
    assert len(holders(cluster, late.document_id)) == 3


@simulated(seeds=1)
async def test_restore_onto_an_old_disk_erases_a_document_with_a_future_date(cluster):
    """Only a key can have a later document than the one that its tombstone has erased."""
    jump(cluster, YEAR_S)
    await asyncio.sleep(10)
    document_id = (await cluster.create("a1", "dated by a wrong clock", write=3)).document_id
    jump(cluster, -YEAR_S)
    await asyncio.sleep(10)
    disks = copy_disks(cluster)
    await cluster.take("a1", document_id)
    backup = await taken(cluster)
    await replace_disks(cluster, disks)
    await restore(cluster, backup)
    assert cluster.nodes["a1"].stored(document_id).create is None, "the erasure is undone"
