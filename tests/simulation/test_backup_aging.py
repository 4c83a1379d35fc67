"""A followed backup over many retention periods: what it drops, keeps, requests and downloads."""

import asyncio
import errno
import os
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from cluster.backup.format.index import Index
from cluster.backup.format.reading import open_backup
from cluster.backup.storage.backends import DirectoryStorage
from cluster.backup.writer import compacting
from cluster.backup.writer.following import IDLE_POLL_INTERVAL_S, Follower
from kvnode.topology.ids import format_document_id
from kvnode.topology.settings import LifecycleSettings
from tests.simulation.cluster import settings_of
from tests.simulation.run import simulated
from tests.simulation.support.backed_up_keys import SHORT, Key
from tests.simulation.support.backups import backed_up, copy_disks, replace_disks, states
from tests.simulation.support.erasure_orders import as_application
from tests.simulation.support.followers import Rig
from tests.support.buckets import Bucket, storage_in

_ONE_NODE = settings_of(1, partitions=2, lifecycle=LifecycleSettings())


@pytest.fixture(autouse=True)
def _fast_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


async def _started(cluster, path, monkeypatch):
    monkeypatch.setattr(compacting, "WASTE_BYTES_MIN", 1)
    await asyncio.sleep(10)
    rig = Rig(cluster, path / "backup")
    await rig.update()
    return rig


async def _age(rig, seconds):
    for _ in range(0, seconds, 20):
        await asyncio.sleep(20)
        await rig.clean_up()


def _ids_in_index(path):
    backup = open_backup(path)
    ranges = Index(backup.storage, backup.manifest.layers).record_digests_by_tree_range([0])
    assert all(ranges.values()), "the index has an empty entry"
    return {document_id for records in ranges.values() for document_id in records}


@simulated(SHORT)
async def test_backup_returns_to_the_size_of_its_live_data(cluster, tmp_path, monkeypatch):
    rig = await _started(cluster, tmp_path, monkeypatch)
    lasting = await cluster.create("a1", "lasting", write=1)
    await cluster.secrets.take("a1", await cluster.secrets.create("a1", ttl_s=20))
    brief = await cluster.create("a1", "brief", write=1, ttl_s=20)
    session, renewed = Key(cluster, "session"), Key(cluster, "renewed")
    for key in (session, renewed, renewed, renewed):
        await key.create(ttl_s=20)
        await rig.update()
    await cluster.delete("a1", brief.document_id)
    await session.delete(erased=True)
    await rig.update()
    assert len(states(rig.path)) == 5
    await _age(rig, 140)
    assert [*states(rig.path)] == [format_document_id(lasting.document_id)], "a line is left"
    assert _ids_in_index(rig.path) == {lasting.document_id}


async def _lasting_document(cluster, rig):
    key = Key(cluster)
    await key.create()
    await rig.update()
    return key, []


async def _long_ttl(cluster, rig):
    key = Key(cluster)
    await key.create(ttl_s=9000)
    await rig.update()
    return key, []


async def _lasting_first_generation(cluster, rig):
    key, _ = await _lasting_document(cluster, rig)
    return key, [10, 10]


async def _longer_first_generation(cluster, rig):
    key, _ = await _long_ttl(cluster, rig)
    return key, [10, 10]


async def _unseen_lasting_generation(cluster, rig):
    key = Key(cluster)
    await key.create(ttl_s=20)
    await rig.update()
    await key.create()
    return key, [10]


@pytest.mark.parametrize(
    "start",
    [
        *(_lasting_document, _long_ttl, _lasting_first_generation),
        *(_longer_first_generation, _unseen_lasting_generation),
    ],
)
@simulated(SHORT)
async def test_restore_onto_old_disks_gets_each_tombstone_that_it_needs(
    cluster, tmp_path, monkeypatch, start
):
    rig = await _started(cluster, tmp_path, monkeypatch)
    key, later_ttls_s = await start(cluster, rig)
    disks = copy_disks(cluster)
    for ttl_s in later_ttls_s:
        await key.create(ttl_s=ttl_s)
        await rig.update()
    await key.delete(erased=True)
    await _age(rig, 140)
    assert rig.follower.manifest.layers[0].kept_tombstones == 1, "a needed tombstone is dropped"
    await replace_disks(cluster, disks)
    await rig.restore()
    stored = cluster.nodes["a1"].stored(key.id)
    assert stored is None or stored.create is None


@simulated(SHORT)
async def test_next_first_document_of_a_key_inherits_no_expiry(cluster, tmp_path, monkeypatch):
    """The backup sees only the tombstone of the second document, which has no TTL."""
    rig, first, second = await _started(cluster, tmp_path, monkeypatch), Key(cluster), Key(cluster)
    await first.create(ttl_s=3)
    await first.delete(erased=True)
    await rig.update()
    await asyncio.sleep(4)
    await second.create()
    await second.delete(erased=True)
    await _age(rig, 140)
    assert rig.follower.manifest.layers[0].kept_tombstones == 1, "a needed tombstone is dropped"


@simulated(SHORT)
async def test_tombstone_goes_when_its_document_would_have_expired(cluster, tmp_path, monkeypatch):
    rig, key = await _started(cluster, tmp_path, monkeypatch), Key(cluster)
    await key.create(ttl_s=130)
    await rig.update()
    await key.delete(erased=True)
    await _age(rig, 120)
    assert states(rig.path)
    await _age(rig, 60)
    assert not states(rig.path)


@simulated(_ONE_NODE)
async def test_file_that_cannot_be_deleted_stops_no_update(cluster, tmp_path, monkeypatch):
    rig, key, unlink = Rig(cluster, tmp_path), Key(cluster), Path.unlink
    await key.create()
    await rig.update()
    busy = tmp_path / rig.follower.manifest.files()[0].name

    def unlink_unless_busy(path, **options):
        if path == busy:
            raise OSError(errno.EBUSY, "Device or resource busy")
        unlink(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "unlink", unlink_unless_busy)
        await key.delete(erased=True)
        await rig.clean_up()
        await Key(cluster, "later").create()
        assert (await rig.update()).record_count == 1
        (problem,) = (await backed_up(cluster, tmp_path)).clean_up.retained_copies.problems
        assert problem.startswith(f"{busy} cannot be deleted (Device or resource busy)")
    await rig.clean_up()
    key.check_backup(tmp_path)


class _MeteredBucket(Bucket):
    def __init__(self):
        super().__init__(None)
        self.requests, self.downloads = Counter(), Counter()

    def __getattribute__(self, name):
        if name.endswith(("_object", "_paginator")):
            self.requests[name] += 1
        return super().__getattribute__(name)

    def get_object(self, Key, **options):  # noqa: N803
        self.downloads[Key] += 1
        return super().get_object(Key, **options)


def _rig_on_bucket(cluster, monkeypatch):
    bucket, rig = _MeteredBucket(), Rig(cluster, Path("unused"))
    rig.follower = Follower(
        lambda: storage_in(monkeypatch, bucket), lambda: Key(cluster).now_ms, Random(0).randbytes
    )
    return bucket, rig


async def _idle_on_bucket(cluster, monkeypatch):
    bucket, rig = _rig_on_bucket(cluster, monkeypatch)
    await cluster.create("a1", "text", write=1)
    # The simulation starts just before a full hour, which ends with a clean-up.
    await asyncio.sleep(3600 - Key(cluster).now_ms // 1000 % 3600 + 30)
    await rig.update()
    await rig.update()
    return bucket, rig


@simulated(_ONE_NODE)
async def test_idle_follower_sends_few_requests(cluster, monkeypatch):
    bucket, rig = await _idle_on_bucket(cluster, monkeypatch)
    bucket.requests.clear()
    for _ in range(24):
        await asyncio.sleep(5)
        await rig.update()
    assert bucket.requests.keys() == {"head_object"}
    assert bucket.requests.total() <= 120 / IDLE_POLL_INTERVAL_S


@simulated(_ONE_NODE)
async def test_idle_follower_notices_another_manifest(cluster, monkeypatch):
    bucket, rig = await _idle_on_bucket(cluster, monkeypatch)
    bucket.versions.clear()
    await asyncio.sleep(IDLE_POLL_INTERVAL_S)
    with pytest.raises(Exception, match="there is no backup"):
        await rig.update()


@simulated(_ONE_NODE)
async def test_erasure_that_finds_nothing_still_needs_the_target(cluster, monkeypatch):
    bucket, rig = await _idle_on_bucket(cluster, monkeypatch)
    bucket.versions.clear()
    await as_application(cluster, "a1", "erase_subject", "", "ann", record_missing=True)
    with pytest.raises(Exception, match="there is no backup"):
        await rig.update()


@simulated(_ONE_NODE)
async def test_clean_up_downloads_no_file_twice(cluster, monkeypatch):
    bucket, rig = _rig_on_bucket(cluster, monkeypatch)
    keys = [Key(cluster, name) for name in "abcd"]
    for key in keys:
        await key.create()
    await rig.update()
    await rig.clean_up()
    await keys[0].delete(erased=True)
    bucket.downloads.clear()
    await rig.clean_up()
    del bucket.downloads["prod/manifest.json"]
    assert {*bucket.downloads.values()} == {1}


@simulated(SHORT)
async def test_compaction_leaves_space_for_updates(cluster, tmp_path, monkeypatch):
    rig, key = await _started(cluster, tmp_path, monkeypatch), Key(cluster)
    monkeypatch.setattr(DirectoryStorage, "has_space_for", lambda *_: False)
    await key.create(ttl_s=10)
    await rig.update()
    await key.delete(erased=True)
    await _age(rig, 100)
    assert states(rig.path)
