"""Directed tests of a backup's follower: what it saves, what it confirms, and what it refuses."""

import asyncio
import errno
import os
import shutil
from contextlib import suppress
from itertools import count
from random import Random
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from cluster.backup.format import writing
from cluster.backup.format.manifest import read_manifest, write_manifest
from cluster.backup.format.reading import open_backup
from cluster.backup.restore.restoring import documents_then_tombstones
from cluster.backup.restore.verifying import compare_with_cluster
from cluster.backup.storage.backends import BackupError, DirectoryStorage
from cluster.backup.writer import erasing
from cluster.backup.writer.following import STANDBY_S, Follower
from cluster.backup.writer.verdict import Verdict
from cluster.keys.key_file import generate_key, parse_keys
from kvnode.topology.ids import format_document_id
from kvnode.views import routes
from kvnode.views.backup import RootsRequest, encode_last_backup_time
from kvnode.views.follower import BACKUP_LAG_WARNING_S
from tests.simulation.commands import SimNodes
from tests.simulation.run import simulated
from tests.simulation.support.backed_up_keys import BUCKET_MS, SETTINGS, SHORT, Key
from tests.simulation.support.backups import (
    backed_up,
    copy_disks,
    replace_disks,
    restore,
    send,
    states,
)
from tests.simulation.support.followers import Rig, confirmed_marks, record
from tests.support.buckets import Bucket, storage_in

FOUR_PARTITIONS = replace(SETTINGS, replication=replace(SETTINGS.replication, partitions=4))


@pytest.fixture(autouse=True)
def _fast_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


async def following(cluster, path, **options):
    """Return a follower and a key that it has saved, early in a time bucket."""
    key = Key(cluster)
    await asyncio.sleep(10.0)
    await asyncio.sleep((BUCKET_MS - key.now_ms % BUCKET_MS) / 1000 + 1)
    await key.create()
    rig = Rig(cluster, path / "backup", **options)
    await rig.update()
    return rig, key


def line_of(rig, key):
    return states(rig.path).get(format_document_id(key.id))


async def check_is_idle(rig):
    """Check that an update only fetches the roots, and takes no lock."""
    query = SimNodes.query

    def only_roots(self, node, request, *rest):
        assert request == RootsRequest()
        return query(self, node, request, *rest)

    before, marks = rig.files(), confirmed_marks(rig.cluster)
    with patch.object(SimNodes, "query", only_roots), patch.object(DirectoryStorage, "lock", None):
        await rig.update()
    assert rig.files() == before
    assert confirmed_marks(rig.cluster) != marks


@simulated(FOUR_PARTITIONS)
async def test_updates_between_the_steps_of_clean_ups_lose_nothing(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(writing, "UNMERGED_LAYERS_MAX", 2)
    monkeypatch.setattr(writing, "DATA_FILE_TARGET_BYTES", 1)
    monkeypatch.setattr(erasing, "LINES_PER_STEP", 1)
    rig, first = await following(cluster, tmp_path)
    chance, keys, finished = Random(0), [first, *(Key(cluster, f"{n}") for n in range(7))], 0
    for key in [*keys, *chance.choices(keys, k=32)]:
        if key.record and chance.random() < 0.5:
            await key.delete(erased=True)
        else:
            await key.create()
        await rig.start_clean_up()
        lines, manifest = states(rig.path).values(), rig.follower.manifest
        assert manifest.documents == sum(line.deleted_at_ms is None for line in lines)
        assert manifest.documents + manifest.deletions == sum(bool(key.record) for key in keys)
        assert len(manifest.layers) <= 12
        for _ in range(chance.randrange(30)):
            finished += bool(await rig.follower.clean_up(0))
    assert finished > 1
    for _ in range(2):
        await rig.clean_up()
    for key in keys:
        key.check_backup(rig.path)
    await check_is_idle(rig)


@simulated(SETTINGS)
async def test_clean_up_removes_a_digest_that_an_update_copies_meanwhile(cluster, tmp_path):
    rig, key = await following(cluster, tmp_path)
    await key.create(ttl_s=600)
    await rig.update()
    await key.delete(erased=True, nodes=["a1", "a2"])
    await rig.start_clean_up()
    await rig.follower.clean_up(0)
    await Key(cluster, "in the same bucket").create(ttl_s=600)
    await rig.update()
    assert await rig.follower.clean_up(1)
    key.check_backup(rig.path)


@pytest.mark.parametrize("is_reused", [False, True])
@simulated(SETTINGS)
async def test_expired_document_is_fetched_once(cluster, tmp_path, is_reused):
    rig, key = await following(cluster, tmp_path)
    brief = Key(cluster, "brief")
    if is_reused:
        await brief.create(ttl_s=9)
        await rig.update()
    await brief.create(ttl_s=1)
    await asyncio.sleep(2.0)
    await rig.update()
    await check_is_idle(rig)
    await key.create()
    query = SimNodes.query

    def watch(self, node, request, *rest):
        assert brief.id not in getattr(request, "ids", ())
        return query(self, node, request, *rest)

    with patch.object(SimNodes, "query", watch):
        assert (await rig.update()).record_count == 1
    await check_is_idle(rig)


@simulated(SETTINGS)
async def test_changes_are_saved_but_not_confirmed_while_a_node_is_down(cluster, tmp_path):
    rig, key = await following(cluster, tmp_path)
    await key.delete(erased=True)
    cluster.kill("a3")
    marks = confirmed_marks(cluster)
    assert "a3" in (await rig.try_update()).problem
    assert line_of(rig, key).erased
    assert "a3" in (await rig.try_update()).problem
    assert confirmed_marks(cluster) == marks
    await cluster.restart("a3")
    await rig.update()
    assert rig.follower.manifest.layers[-1].is_complete


@pytest.mark.parametrize("loss", ["emptied", "rolled back"])
@simulated(SETTINGS)
async def test_refuses_a_cluster_that_is_behind_until_it_is_restored(cluster, tmp_path, loss):
    empty = copy_disks(cluster)
    rig, key = await following(cluster, tmp_path)
    disks = empty if loss == "emptied" else copy_disks(cluster)
    await key.delete(erased=True)
    # This document expires before the restore, and must not count as lost.
    await Key(cluster, "brief").create(ttl_s=2)
    await rig.start_clean_up()
    await asyncio.sleep(3.0)
    await replace_disks(cluster, disks)
    await record(cluster, encode_last_backup_time(key.now_ms))
    await rig.check_refuses("stele restore")
    assert cluster.nodes["a1"].serving.followed_backup.backup_id
    await Rig(cluster, rig.path, take_over=True).check_refuses("stele restore")
    await send(cluster, *documents_then_tombstones(open_backup(rig.path)))
    await rig.check_refuses("stele restore")
    await rig.restore()
    await rig.update()
    assert line_of(rig, key).erased


@simulated(SETTINGS)
async def test_writes_nothing_if_the_disks_are_lost_during_an_update(cluster, tmp_path):
    empty = [copy_disks(cluster)]
    rig, _ = await following(cluster, tmp_path)
    before, query = read_manifest(rig.path), SimNodes.query

    async def lose_disks(*arguments):
        if empty:
            await replace_disks(cluster, empty.pop())
            await Key(cluster, "after the loss").create()
        return await query(*arguments)

    with patch.object(SimNodes, "query", lose_disks), pytest.raises(BackupError):
        await rig.try_update()
    assert read_manifest(rig.path) == before


@pytest.mark.parametrize("lacks", ["document", "tombstone", "delete", "nothing"])
@simulated(SETTINGS)
async def test_adopts_an_ordinary_backup_only_if_the_cluster_has_all_of_it(
    cluster, tmp_path, lacks
):
    key, disks = Key(cluster), copy_disks(cluster)
    await key.create()
    if lacks in ("delete", "nothing"):
        disks = copy_disks(cluster)
    if lacks in ("tombstone", "delete"):
        await key.delete(erased=True)
    await backed_up(cluster, tmp_path)
    await replace_disks(cluster, disks)
    rig = Rig(cluster, tmp_path)
    await rig.check_refuses("stele restore")
    await record(cluster, encode_last_backup_time(key.now_ms))
    if lacks != "nothing":
        await rig.check_refuses("stele restore")
        await restore(cluster, open_backup(tmp_path))
    await rig.clean_up()
    key.check_backup(tmp_path)


@simulated(SETTINGS)
async def test_refuses_a_missing_old_foreign_or_incomplete_target(cluster, tmp_path):
    rig, key = await following(cluster, tmp_path)
    old = shutil.copytree(rig.path, tmp_path / "old")
    await key.delete(erased=True)
    await rig.update()
    current = rig.path.rename(tmp_path / "current")
    for follower in (rig, Rig(cluster, rig.path)):
        await follower.check_refuses("mounted")
    assert not rig.path.exists()
    old.rename(rig.path)
    await rig.check_refuses("old copy")
    rig.path.rename(old)
    current.rename(rig.path)
    await rig.update()

    manifest = rig.follower.manifest
    (rig.path / manifest.files()[-2].name).unlink()
    await rig.check_refuses("is missing", BackupError)
    write_manifest(rig.path, replace(manifest, secret_id="another"))
    await rig.check_refuses("does not match")

    heir = Rig(cluster, old, take_over=True)
    await heir.clean_up()
    key.check_backup(old)


@simulated(SETTINGS)
async def test_another_target_needs_a_take_over_which_works_once(cluster, tmp_path):
    rig, key = await following(cluster, tmp_path, take_over=True)
    await Rig(cluster, tmp_path / "new").check_refuses("--take-over")
    await Rig(cluster, tmp_path / "new", take_over=True).update()
    key.check_backup(tmp_path / "new")
    await rig.check_refuses("only one can")


@simulated(SETTINGS)
async def test_second_follower_stands_by_while_the_other_works(cluster, tmp_path):
    first, key = await following(cluster, tmp_path)
    second = Rig(cluster, first.path)
    for _ in range(3):
        await second.update()
        await asyncio.sleep(0.6 * STANDBY_S)
        assert "stands by" in (await first.try_update()).problem
    await key.create()
    await asyncio.sleep(0.6 * STANDBY_S)
    await first.clean_up()
    key.check_backup(first.path)


@simulated(SETTINGS)
async def test_ordinary_run_may_interrupt_a_clean_up_at_any_step(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(erasing, "LINES_PER_STEP", 1)
    rig, key = await following(cluster, tmp_path)
    for steps in range(7):
        await key.create()
        await rig.start_clean_up()
        for _ in range(steps):
            await rig.follower.clean_up(0)
        await key.delete(erased=True)
        await backed_up(cluster, rig.path)
        await rig.follower.clean_up(1)
        key.check_backup(rig.path)


@pytest.mark.parametrize("is_killed", [False, True])
@simulated(SETTINGS)
async def test_recovers_from_a_failure_after_any_write(cluster, tmp_path, is_killed):
    """Each round creates a backup, updates it and cleans it up, and fails one step later."""
    key, call = Key(cluster), SimNodes.call

    def count_down():
        nonlocal left
        if (left := left - 1) < 0:
            raise OSError(errno.ENOSPC, "No space left on device")

    def failing(method):
        def run(*arguments, **options):
            result = method(*arguments, **options) if left >= 0 else None
            count_down()
            return result

        return run

    async def failing_call(self, node, request):
        response = await call(self, node, request)
        if node == "a1" and request.route in (routes.FOLLOW, routes.FOLLOWER_RESERVE):
            count_down()
        return response

    names = "commit_file", "write_or_replace_file", "remove_unused_layer_files"
    faults = {name: failing(getattr(DirectoryStorage, name)) for name in names}
    for limit in count():
        left, rig = limit, Rig(cluster, tmp_path / f"{limit}", take_over=True)
        await key.create()
        with (
            patch.multiple(DirectoryStorage, **faults),
            patch.object(SimNodes, "call", failing_call),
            suppress(OSError),
        ):
            await rig.update()
            await key.delete(erased=True)
            await rig.clean_up()
        # The first write removes leftovers, and the second is the manifest.
        if limit:
            states(rig.path)
        if is_killed:
            rig.follower.close()
            # The third write makes the new backup the followed one.
            rig = Rig(cluster, rig.path, take_over=limit < 2)
        with patch.object(Follower, "_is_waiting_to_retry", lambda _: False):
            await rig.clean_up()
        key.check_backup(rig.path)
        if left >= 0:
            break
    assert limit > 15


@simulated(SETTINGS)
async def test_rotates_keys_but_never_drops_a_recipient(cluster, tmp_path):
    old, new, saved = (parse_keys(generate_key(), "backup.key") for _ in range(3))
    with_saved = f"{old.text}# recipient: {saved.recipients[0]}\n"
    rig, _ = await following(cluster, tmp_path, keys=parse_keys(with_saved, "backup.key"))
    await Rig(cluster, rig.path).check_refuses("no key file")
    await Rig(cluster, rig.path, new).check_refuses("no matching private key")
    await Rig(cluster, rig.path, old).check_refuses("# removed")
    rig.keys = parse_keys(new.text + with_saved, "backup.key")
    rig.follower.close()
    await rig.update()
    assert (await rig.follower.clean_up(1)).replaced_recipients
    for keys in (new, saved):
        assert len([*open_backup(rig.path, keys).newest_records()]) == 1


@simulated(SETTINGS)
async def test_readers_survive_the_merge_of_their_layers(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(writing, "UNMERGED_LAYERS_MAX", 1)
    rig, key = await following(cluster, tmp_path)
    await key.delete(erased=True)
    await rig.update()
    opened = open_backup(rig.path)
    documents, tombstones = documents_then_tombstones(opened)
    assert not [*documents]
    await key.create()
    await rig.clean_up()
    assert [item.backup_record for item in tombstones] == [line_of(rig, key)]
    differences = await compare_with_cluster(SimNodes(cluster), opened)
    assert (differences.changed, differences.missing, differences.verdict) == (0, 0, Verdict())


@simulated(SETTINGS)
async def test_idle_update_confirms_nothing_while_another_run_writes(cluster, tmp_path):
    """That run may have read a hint that an erasure has dropped since, without a tombstone."""
    rig, _ = await following(cluster, tmp_path)
    with DirectoryStorage(rig.path).lock():
        await rig.check_refuses("locked", BackupError)
    await check_is_idle(rig)


@simulated(SETTINGS)
async def test_corrupt_backup_is_not_confirmed_and_stops_growing(cluster, tmp_path, monkeypatch):
    rig, key = await following(cluster, tmp_path)
    file = rig.path / rig.follower.manifest.files()[0].name
    intact = file.read_bytes()
    file.write_bytes(bytes(len(intact)))
    await key.delete(erased=True)
    monkeypatch.setattr(Follower, "_is_waiting_to_retry", lambda _: False)
    for _ in range(2):
        with pytest.raises(BackupError, match="can't be read"):
            await rig.clean_up()
        # As after a read error that proves no damage, and so starts no healing.
        rig.follower.suspicion.reason = ""
    assert "may be corrupt" in (await rig.try_update()).problem
    await key.create()
    with (
        patch("cluster.backup.writer.following._LAYERS_MAX", 2),
        pytest.raises(BackupError, match="merge"),
    ):
        await rig.try_update()
    file.write_bytes(intact)
    assert await rig.follower.clean_up(1)
    await rig.clean_up()
    key.check_backup(rig.path)


@pytest.mark.parametrize("is_reused", [False, True])
@pytest.mark.parametrize("is_deleted", [False, True])
@simulated(SETTINGS)
async def test_content_that_only_the_backup_has_stops_confirmations_until_a_restore(
    cluster, tmp_path, is_reused, is_deleted
):
    rig, first = await following(cluster, tmp_path)
    key, disks = first if is_reused else Key(cluster, "lost"), copy_disks(cluster)
    await key.create()
    if is_deleted:
        await key.delete()
    # An ordinary run leaves the commit number alone, so only the comparison shows this loss.
    await backed_up(cluster, rig.path)
    await replace_disks(cluster, disks)
    await Key(cluster, "later").create()
    for saved_count in (1, 0):
        update = await rig.try_update()
        assert f"has lost 1 {'delete' if is_deleted else 'document'}" in update.problem
        assert update.record_count == saved_count
    await rig.restore()
    await rig.update()


@simulated(SETTINGS)
async def test_bucket_gets_no_idle_write_and_keeps_no_old_version(cluster, tmp_path, monkeypatch):
    bucket, key, rig = Bucket("Enabled", ()), Key(cluster), Rig(cluster, tmp_path)
    storage = storage_in(monkeypatch, bucket)
    rig.follower = Follower(lambda: storage, lambda: key.now_ms, Random(0).randbytes)
    await key.create()
    await rig.update()
    data = bucket.current()[f"prod/{rig.follower.manifest.files()[0].name}"]
    await key.delete(erased=True)
    await rig.start_clean_up()
    while not (result := await rig.follower.clean_up(0)):
        bodies = bucket.bodies()
        await rig.update()
        assert bucket.bodies() == bodies
    assert not result.retained_copies.problems
    assert data not in bucket.bodies()


@pytest.mark.parametrize("is_followed", [False, True])
@simulated(SETTINGS)
async def test_merge_gives_no_altered_file_a_new_checksum(
    cluster, tmp_path, monkeypatch, is_followed
):
    write = Rig(cluster, tmp_path).clean_up if is_followed else lambda: backed_up(cluster, tmp_path)
    for name in "ab":
        await Key(cluster, name).create()
        await write()
    file = tmp_path / read_manifest(tmp_path).layers[-1].parts[0].data.name
    content = bytearray(file.read_bytes())
    # Decoders ignore this bit of a zstd frame's header, so only the checksum shows the change.
    content[4] ^= 0x10
    file.write_bytes(content)
    monkeypatch.setattr(writing, "UNMERGED_LAYERS_MAX", 1)
    with pytest.raises(BackupError, match="SHA-256"):
        await write()
    assert file.exists()


@simulated(SETTINGS)
async def test_ordinary_run_after_a_restore_misses_no_expired_document(cluster, tmp_path):
    empty = copy_disks(cluster)
    rig, _ = await following(cluster, tmp_path)
    await Key(cluster, "brief").create(ttl_s=2)
    await rig.update()
    await asyncio.sleep(3.0)
    await replace_disks(cluster, empty)
    await asyncio.sleep(15.0)
    assert SimNodes(cluster).cluster_info.confirmed_now_ms
    differences = await compare_with_cluster(SimNodes(cluster), open_backup(rig.path))
    # The old disks have not confirmed the time of the expiry yet.
    assert differences.verdict.lost_documents == 2
    await rig.restore()
    differences = await compare_with_cluster(SimNodes(cluster), open_backup(rig.path))
    await backed_up(cluster, rig.path)
    assert (differences.verdict, read_manifest(rig.path).layers[-1].lost) == (Verdict(), 0)


@simulated(SHORT)
async def test_verify_takes_no_rollback_for_a_purge(cluster, tmp_path):
    rig, _ = await following(cluster, tmp_path)
    old = copy_disks(cluster)
    await Key(cluster, "lost").create()
    await rig.update()
    await replace_disks(cluster, old)
    # Only the purge of a tombstone that is newer than the backup could explain an absence.
    key = Key(cluster, "purged")
    await key.create()
    await key.delete()
    disk = cluster.nodes["a1"].disk
    await cluster.until(lambda: disk.record_count() == 1, 300, "the tombstone is not purged")
    differences = await compare_with_cluster(SimNodes(cluster), open_backup(rig.path))
    assert (differences.verdict.lost_documents, differences.purged) == (1, 0)


@simulated(SETTINGS)
async def test_node_that_has_missed_the_follower_admits_no_other_target(cluster, tmp_path):
    cluster.kill("a1")
    rig = Rig(cluster, tmp_path / "backup")
    await rig.try_update()
    cluster.kill("a2", "a3")
    await cluster.restart("a1")
    await Rig(cluster, tmp_path / "new").check_refuses("too few nodes", BackupError)
    await cluster.restart("a2", "a3")
    await rig.update()


@simulated(SETTINGS)
async def test_cluster_gets_no_confirmation_once_its_clone_has_the_backup(cluster, tmp_path):
    empty = copy_disks(cluster)
    rig, key = await following(cluster, tmp_path)
    production = copy_disks(cluster)
    await replace_disks(cluster, empty)
    clone = Rig(cluster, rig.path)
    await clone.restore()
    await clone.update()
    await replace_disks(cluster, production)
    await key.delete(erased=True)
    await asyncio.sleep(BACKUP_LAG_WARNING_S)
    await rig.check_refuses("a test of a restore")
    assert cluster.nodes["a1"].serving.followed_backup.report().lag_s > BACKUP_LAG_WARNING_S
