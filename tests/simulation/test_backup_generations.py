"""A backup has a key's newest generation, and no trace of the content of earlier ones.

The tests put records directly on the replicas, so that they control which replica has which.
"""

import asyncio
import hashlib
import os
from random import Random
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from cluster.backup.format import writing
from cluster.backup.format.index import Index
from cluster.backup.format.reading import open_backup
from cluster.backup.nodes.client import NodeFailed
from cluster.backup.restore.verifying import compare_with_cluster
from cluster.backup.storage.backends import DirectoryStorage
from cluster.backup.writer.comparing import BackupComparison, Baseline
from cluster.backup.writer.following import Follower, FollowingRefused
from cluster.backup.writer.verdict import Verdict
from docservice.operations.keys import redis_quorums
from kvnode.errors import WriteTimeout
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica import key_watches
from kvnode.topology.settings import DocumentSettings
from kvnode.views.backup import (
    BackupPageRequest,
    ChangedKeysRequest,
    MerkleTreesRequest,
    encode_last_backup_time,
)
from tests.simulation.clients import id_of_key
from tests.simulation.clocks import jump
from tests.simulation.commands import SimNodes, run_on
from tests.simulation.run import each_seed, simulate, simulated
from tests.simulation.sickness import hang_disk, heal_disk
from tests.simulation.support.backed_up_keys import BUCKET_MS, SETTINGS, Key
from tests.simulation.support.backups import backed_up, copy_disks, replace_disks, restore, states
from tests.simulation.support.lifecycle import ending, purged

_REPAIRS_AT_START_S = 10.0


@pytest.fixture(autouse=True)
def _fast_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


def follow_random_history(seed, directory):
    chance = Random(seed)

    async def scenario(cluster):
        keys = [Key(cluster, f"key {number}") for number in range(6)]
        for _ in range(8):
            for key in keys:
                for _ in range(chance.choice([0, 1, 1, 3]) if key.record else 1):
                    nodes = chance.choice([None, chance.sample(sorted(cluster.nodes), 2)])
                    # The end of the content of a deleted document with a TTL is tested elsewhere.
                    if key.record and not key.record.expires_at_ms and chance.random() < 0.5:
                        await key.delete(erased=chance.random() < 0.5, nodes=nodes)
                    else:
                        await key.create(chance.choice([0, 0, 2, 6]), nodes)
            # A round takes less than half a second, so no document expires during a run.
            await asyncio.sleep(chance.choice([4.0, 4.0, 9.0]))
            await backed_up(cluster, directory)
            for key in keys:
                key.check_backup(directory)
            differences = await compare_with_cluster(SimNodes(cluster), open_backup(directory))
            assert (differences.missing, differences.purged) == (0, 0)
            assert differences.verdict == Verdict()

    simulate(scenario, seed, SETTINGS)


@each_seed(2)
def test_backup_follows_any_history_of_generations(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(writing, "UNMERGED_LAYERS_MAX", 2 if seed % 2 else 16)
    follow_random_history(seed, tmp_path)


def back_up_old_disks(ending, directory):
    """Replace all disks with copies that have generation 1, after generation 2 was backed up."""

    async def scenario(cluster):
        key = Key(cluster)
        await key.create()
        await key.create()
        await backed_up(cluster, directory)
        disks = copy_disks(cluster)
        await key.create(ttl_s=3 if ending.startswith("expired") else 0)
        if ending != "expired unseen":
            await backed_up(cluster, directory)
        if ending in ("deleted", "erased"):
            await key.delete(erased=ending == "erased")
        await asyncio.sleep(4.0)
        await backed_up(cluster, directory)

        await replace_disks(cluster, disks)
        assert (await backed_up(cluster, directory)).manifest.version >= 3
        key.check_backup(directory)
        counts = await restore(cluster, open_backup(directory))
        counter = {"live": "restored", "deleted": "deletions", "erased": "deletions"}
        assert getattr(counts, counter.get(ending, "expired")) == 1
        assert {machine.stored(key.id).generation for machine in cluster.alive()} == {2}

    simulate(scenario, 0, SETTINGS)


@pytest.mark.parametrize("ending", ["live", "deleted", "erased", "expired", "expired unseen"])
def test_backup_never_goes_back_to_an_earlier_generation(ending, tmp_path):
    back_up_old_disks(ending, tmp_path)


@pytest.mark.parametrize("ttl_s", [None, 1000])
def test_backup_never_goes_back_to_an_expired_document_of_generation_0(ttl_s, tmp_path):
    """Regression: the key's next document has generation 0 too, so the index has no summary."""

    async def scenario(cluster):
        key_id = (await cluster.create("a1", "old", key="k", write=3, ttl_s=3)).document_id
        disks = copy_disks(cluster)
        await purged(cluster, key_id)
        await asyncio.sleep(15.0)
        await cluster.create("a1", "new", key="k", write=3, ttl_s=ttl_s)
        await backed_up(cluster, tmp_path)
        await replace_disks(cluster, disks)
        for _ in range(2):
            await backed_up(cluster, tmp_path)
            assert [line.content for line in states(tmp_path).values()] == ["new"]

    simulate(scenario, 0, ending(partitions=1))


_REUSING = replace(ending(partitions=1), documents=DocumentSettings(reuse_deleted_keys=True))


def contents(directory):
    return [line.content for line in states(directory).values()]


async def record_backup_time(cluster, directory):
    """Do what the commands do after a complete run, and in a restore."""
    machine = cluster.nodes["a1"]
    entry = encode_last_backup_time(open_backup(directory).manifest.complete_to_ms)

    async def merge():
        machine.serving.access.merge([entry], machine.clock.wall_ms() // 1000)

    await run_on(machine, merge)
    await asyncio.sleep(1.0)


async def reuse_after_purge(cluster, directory, copied="live", ttl_s=None):
    """Set a key to "old", take it, and set it to "new" after the purge. Return the old disks."""
    quorums = redis_quorums(cluster.settings)
    if copied == "generation 1":
        await cluster.put("a1", "k", "oldest", quorums)
        await cluster.take_key("a1", "k")
    await cluster.put("a1", "k", "old", quorums)
    await backed_up(cluster, directory)
    await record_backup_time(cluster, directory)
    disks = copy_disks(cluster)
    await cluster.take_key("a1", "k")
    if copied == "tombstone":
        disks = copy_disks(cluster)
    await purged(cluster, id_of_key("k"))
    await cluster.put("a1", "k", "new", quorums, ttl_s=ttl_s)
    await backed_up(cluster, directory)
    await record_backup_time(cluster, directory)
    return disks


@pytest.mark.parametrize("ttl_s", [None, 1000])
@pytest.mark.parametrize("copied", ["live", "generation 1", "tombstone"])
@simulated(_REUSING)
async def test_backup_never_goes_back_to_a_purged_predecessor(cluster, tmp_path, copied, ttl_s):
    """Regression: generations had restarted, so the taken value passed for the newer one."""
    empty = copy_disks(cluster)
    await replace_disks(cluster, await reuse_after_purge(cluster, tmp_path, copied, ttl_s))
    for _ in range(2):
        run = await backed_up(cluster, tmp_path)
        assert (contents(tmp_path), run.new_layer.lost) == (["new"], 1)
    await replace_disks(cluster, empty)
    assert (await restore(cluster, open_backup(tmp_path))).restored == 1
    run = await backed_up(cluster, tmp_path)
    assert (contents(tmp_path), run.new_layer.lost) == (["new"], 0)


@pytest.mark.parametrize("was_following", [False, True])
@simulated(_REUSING)
async def test_follower_refuses_a_purged_predecessor_until_a_restore(
    cluster, tmp_path, was_following
):
    def update():
        now_ms = cluster.nodes["a1"].clock.wall_ms
        follower = Follower(lambda: DirectoryStorage(tmp_path), now_ms, Random(0).randbytes)
        return follower.update(SimNodes(cluster))

    disks = await reuse_after_purge(cluster, tmp_path)
    if was_following:
        assert (await update()).is_complete
    await replace_disks(cluster, disks)
    with pytest.raises(FollowingRefused, match="ahead of the cluster"):
        await update()
    assert contents(tmp_path) == ["new"]
    if not was_following:
        await restore(cluster, open_backup(tmp_path))
        await record_backup_time(cluster, tmp_path)
        assert (await update()).is_complete


@pytest.mark.parametrize(
    ("dates_s", "is_recorded"),
    [((0, -60), False), ((0, -86_400), True), ((86_400, -7200), False)],
    ids=["close rivals", "slow clock", "fast clock"],
)
@simulated(SETTINGS)
async def test_winning_rival_is_no_purged_predecessor(cluster, tmp_path, dates_s, is_recorded):
    key = Key(cluster)
    for content, date_s in zip((b"loser", b"winner"), dates_s, strict=True):
        key.traces.append({})
        checksum = hashlib.sha256(content).digest()
        await key.store(Record(Create(content, key.now_ms + 1000 * date_s, 0, checksum)))
        run = await backed_up(cluster, tmp_path)
        assert (contents(tmp_path), run.new_layer.lost) == ([content.decode()], 0)
        if is_recorded:
            await record_backup_time(cluster, tmp_path)


def back_up_just_after_expiry(directory):
    """The successor's time bucket has ended, and has yet to be swept."""

    async def scenario(cluster):
        await asyncio.sleep(_REPAIRS_AT_START_S)
        key = Key(cluster)
        await key.create()
        await key.create(ttl_s=1, nodes=["a2", "a3"])
        await asyncio.sleep((BUCKET_MS - key.record.expires_at_ms % BUCKET_MS) / 1000 + 2)
        assert [machine.stored(key.id).generation for machine in cluster.alive()] == [0, 1, 1]
        assert cluster.nodes["a2"].stored(key.id) == key.record
        await backed_up(cluster, directory)
        key.check_backup(directory)

    simulate(scenario, 0, SETTINGS)


def test_first_backup_skips_a_stale_generation_whose_successor_has_just_expired(tmp_path):
    back_up_just_after_expiry(tmp_path)


@pytest.mark.parametrize("has_ended", [True, False])
@pytest.mark.parametrize("is_swept_during_run", [False, True])
@simulated(SETTINGS)
async def test_full_backup_has_the_erasure_behind_an_expired_value(
    cluster, tmp_path, has_ended, is_swept_during_run
):
    await asyncio.sleep(_REPAIRS_AT_START_S)
    key, used_once = Key(cluster), Key(cluster, "used once")
    await key.create()
    disks = copy_disks(cluster)
    await key.delete(erased=True)
    await key.create(ttl_s=1)
    await used_once.create(ttl_s=1)
    await asyncio.sleep(2 + has_ended * (BUCKET_MS - key.record.expires_at_ms % BUCKET_MS) / 1000)
    assert {machine.stored(key.id) for machine in cluster.alive()} == {key.record}
    query, fetched = SimNodes.query, []

    def unswept():
        return [machine.name for machine in cluster.alive() if machine.stored(key.id).create]

    async def query_late(self, node, request, *rest):
        if is_swept_during_run and isinstance(request, BackupPageRequest):
            await cluster.until_none(unswept, 200)
        fetched.extend(getattr(request, "ids", ()))
        return await query(self, node, request, *rest)

    with patch.object(SimNodes, "query", query_late):
        await backed_up(cluster, tmp_path)
    key.check_backup(tmp_path)
    used_once.check_backup(tmp_path)
    assert used_once.id not in fetched
    await replace_disks(cluster, disks)
    await restore(cluster, open_backup(tmp_path))
    assert [machine.stored(key.id).create for machine in cluster.alive()] == [None] * 3


@simulated(SETTINGS)
async def test_taken_content_is_removed_if_its_predecessor_expired_in_the_same_bucket(
    cluster, tmp_path
):
    key = Key(cluster)
    await asyncio.sleep((BUCKET_MS - key.now_ms % BUCKET_MS) / 1000 + 5)
    for ttl_s in (1, 15):
        await key.create(ttl_s)
        await backed_up(cluster, tmp_path)
        await asyncio.sleep(2.0)
    await key.delete(erased=True)
    await backed_up(cluster, tmp_path)
    key.check_backup(tmp_path)


@simulated(SETTINGS)
async def test_tombstone_without_content_removes_the_content_of_earlier_generations(
    cluster, tmp_path
):
    key = Key(cluster)
    await key.create()
    await backed_up(cluster, tmp_path)
    await key.store(Record(None, Tombstone(key.now_ms, key.now_ms + 10**6, False, 1, key.now_ms)))
    await backed_up(cluster, tmp_path)
    key.check_backup(tmp_path)


@simulated(SETTINGS)
async def test_restore_leaves_a_later_generation_alone(cluster, tmp_path):
    key = Key(cluster)
    await key.create()
    await key.delete()
    await backed_up(cluster, tmp_path)
    await key.create()
    assert (await restore(cluster, open_backup(tmp_path))).superseded == 1
    assert [machine.stored(key.id) for machine in cluster.alive()] == [key.record] * 3


@simulated(SETTINGS)
async def test_backup_accepts_generation_0_again_if_it_missed_the_purge(cluster, tmp_path):
    """Disks from before the key's first document look like disks after its purge."""
    empty = copy_disks(cluster)
    key = Key(cluster)
    await key.create()
    await key.create()
    await backed_up(cluster, tmp_path)
    await replace_disks(cluster, empty)
    await asyncio.sleep(11.0)
    key = Key(cluster)
    await key.create()
    await backed_up(cluster, tmp_path)
    key.check_backup(tmp_path)


@pytest.mark.parametrize("is_first", [True, False])
def test_backup_during_a_clock_jump_ends_no_live_document(is_first, tmp_path):
    async def scenario(cluster):
        await asyncio.sleep(_REPAIRS_AT_START_S)
        first_use, reused = Key(cluster, "first use"), Key(cluster, "reused")
        await reused.create()
        for key in (first_use, reused):
            await key.create(ttl_s=600)
        if not is_first:
            await backed_up(cluster, tmp_path)
        jump(cluster, 86_400, *cluster.nodes)
        await asyncio.sleep(5.0)
        await backed_up(cluster, tmp_path)
        jump(cluster, -86_400, *cluster.nodes)
        await asyncio.sleep(5.0)
        await restore(cluster, open_backup(tmp_path))
        for key in (first_use, reused):
            key.check_backup(tmp_path)
            assert {machine.stored(key.id) for machine in cluster.alive()} == {key.record}

    simulate(scenario, 0, SETTINGS)


def test_backup_during_a_clock_jump_does_not_undo_a_later_delete(tmp_path):
    """The backup would otherwise claim to have all deletes up to a time in the future."""

    async def scenario(cluster):
        await asyncio.sleep(_REPAIRS_AT_START_S)
        created = await cluster.create("a1", "deleted later", write=3)
        jump(cluster, 86_400)
        await asyncio.sleep(3.0)
        await backed_up(cluster, tmp_path)
        jump(cluster, -86_400)
        await asyncio.sleep(3.0)
        await cluster.delete("a1", created.document_id, write=3)
        await purged(cluster, created.document_id)
        restored = await restore(cluster, open_backup(tmp_path))
        assert (restored.restored, restored.skipped_as_possibly_deleted) == (0, 1)

    simulate(scenario, 0, ending())


def test_restore_during_a_clock_jump_stores_the_documents_that_seem_expired(tmp_path):
    async def back_up(cluster):
        await Key(cluster, "brief").create(ttl_s=600)
        await backed_up(cluster, tmp_path)

    async def restore_ahead(cluster):
        await asyncio.sleep(_REPAIRS_AT_START_S)
        jump(cluster, 86_400)
        await asyncio.sleep(3.0)
        await restore(cluster, open_backup(tmp_path))
        jump(cluster, -86_400)
        await asyncio.sleep(3.0)
        assert all(machine.stored(Key(cluster, "brief").id).create for machine in cluster.alive())

    simulate(back_up, 0, SETTINGS)
    simulate(restore_ahead, 0, SETTINGS)


@pytest.mark.parametrize("node_state", ["healthy", "of release 0.6", "failing", "overwhelmed"])
@simulated(SETTINGS)
async def test_full_backup_has_an_erased_key_that_is_set_again_during_the_run(
    cluster, tmp_path, node_state, monkeypatch
):
    if node_state == "overwhelmed":
        monkeypatch.setattr(key_watches, "KEYS_PER_WATCH_MAX", 0)
    key, query = Key(cluster), SimNodes.query
    await key.create()
    await key.delete(erased=True)

    async def query_late(self, node, request, *rest):
        if isinstance(request, BackupPageRequest):
            if not key.record.generation:
                await key.create(ttl_s=600)
        elif node_state == "of release 0.6" and isinstance(request, MerkleTreesRequest):
            request = replace(request, watch_keys=False)
        elif node_state == "failing" and isinstance(request, ChangedKeysRequest):
            raise NodeFailed("it does not respond")
        return await query(self, node, request, *rest)

    with patch.object(SimNodes, "query", query_late):
        # An overwhelmed node is read again, and by then the key has stopped moving.
        if node_state == "failing":
            comparison = BackupComparison(
                SimNodes(cluster), Baseline(Index(None, [])), [0], lambda *_: None
            )
            assert (await comparison.run()).doubtful == [0]
        else:
            await backed_up(cluster, tmp_path)
            key.check_backup(tmp_path)


@simulated(SETTINGS)
async def test_full_backup_has_a_key_that_moves_before_every_listing(cluster, tmp_path):
    """Regression: the key escaped the second search too, and the run counted as complete."""
    key, query = Key(cluster), SimNodes.query
    await key.create()
    await key.delete(erased=True)

    async def query_late(self, node, request, *rest):
        if isinstance(request, BackupPageRequest):
            await key.create(ttl_s=600 * len(key.traces))
        return await query(self, node, request, *rest)

    with patch.object(SimNodes, "query", query_late):
        assert (await backed_up(cluster, tmp_path)).new_layer.is_complete
    key.check_backup(tmp_path)


@pytest.mark.parametrize("is_first_run", [False, True])
@simulated(SETTINGS)
async def test_complete_backup_has_a_document_whose_delete_is_not_durable(
    cluster, tmp_path, is_first_run
):
    """Regression: the trees showed the tombstone, and the listings did not, so it had neither."""
    if not is_first_run:
        await cluster.create("a1", "earlier", write=3)
        await backed_up(cluster, tmp_path)
    created = await cluster.create("a1", "kept", write=3)
    for machine in cluster.alive():
        hang_disk(machine)
    deleting = asyncio.ensure_future(cluster.delete("a1", created.document_id, erase=True))
    await asyncio.sleep(0.05)
    assert (await backed_up(cluster, tmp_path)).new_layer.is_complete
    with pytest.raises(WriteTimeout):
        await deleting
    contents = [line.content for line in states(tmp_path).values()]
    assert "kept" in contents, "the backup lacks the document"

    for machine in cluster.alive():
        heal_disk(machine)
    await asyncio.sleep(1.0)
    await backed_up(cluster, tmp_path)
    assert "kept" not in [line.content for line in states(tmp_path).values()]


@simulated(ending(partitions=1))
async def test_backup_is_incomplete_while_a_delete_is_stalled_on_every_replica(cluster, tmp_path):
    """Regression: after the purge, the next run called the document lost, and advised a restore."""
    created = await cluster.create("a1", "deleted late", write=3)
    await backed_up(cluster, tmp_path)
    for machine in cluster.alive():
        hang_disk(machine)
    with pytest.raises(WriteTimeout):
        await cluster.delete("a1", created.document_id, erase=True)
    await asyncio.sleep(15.0)
    is_complete = (await backed_up(cluster, tmp_path)).new_layer.is_complete
    assert not is_complete, "the backup vouches for a deleted document"

    for machine in cluster.alive():
        heal_disk(machine)
    await purged(cluster, created.document_id)
    assert (await backed_up(cluster, tmp_path)).new_layer.is_complete
    assert "deleted late" not in [line.content for line in states(tmp_path).values()]
