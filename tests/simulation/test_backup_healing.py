"""A damaged backup heals beside its cluster, but never becomes a worse one."""

import asyncio
import os
import shutil
from contextlib import suppress

import pytest

from cluster.backup.format.manifest import read_manifest
from cluster.backup.storage.backends import BackupDamaged, DirectoryStorage
from cluster.backup.writer.following import STANDBY_S
from cluster.backup.writer.healing import NotHealed
from cluster.backup.writer.taking import heal_backup
from cluster.keys.key_file import NO_KEYS, generate_key, parse_keys
from kvnode.topology.ids import format_document_id
from kvnode.views.backup import encode_backup_damage, encode_last_backup_time
from tests.simulation.commands import SimNodes
from tests.simulation.run import simulated
from tests.simulation.support.backed_up_keys import SETTINGS, SHORT, Key
from tests.simulation.support.backups import backed_up, copy_disks, replace_disks, states
from tests.simulation.support.followers import Rig, confirmed_marks, record


@pytest.fixture(autouse=True)
def _fast_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


def remove(path):
    path.unlink()


def flip_a_bit(path):
    content = bytearray(path.read_bytes())
    # In a manifest, this changes a digit of the cluster's id.
    content[content.find(b'"cluster_id": "') + 16] ^= 1
    path.write_bytes(content)


def truncate(path):
    path.write_bytes(path.read_bytes()[:-3])


def files_in(directory):
    return {path: path.read_bytes() for path in directory.rglob("[!.]*") if path.is_file()}


def names_in(directory):
    return [*(file.name for file in read_manifest(directory).files()), "manifest.json"]


async def history(cluster, save):
    """Save three layers, in which later lines end and replace earlier ones."""
    kept, erased, reused, deleted = (Key(cluster, name) for name in "abcd")
    for key in (kept, erased, reused):
        await key.create()
    await save()
    await erased.delete(erased=True)
    await reused.create(ttl_s=900)
    await deleted.create()
    await save()
    await deleted.delete()
    await save()
    return kept, erased, reused, deleted


async def run(cluster, location):
    result = await backed_up(cluster, location)
    await record(cluster, encode_last_backup_time(result.manifest.complete_to_ms))


def heal(cluster, location):
    return heal_backup(SimNodes(cluster), location, lambda: Key(cluster).now_ms)


async def report_damage(rig):
    entry = encode_backup_damage(str(rig.path), Key(rig.cluster).now_ms, is_damaged=True)
    await record(rig.cluster, entry)


async def follow_for_a_while(rig):
    for _ in range(3):
        with suppress(BackupDamaged):
            if (await rig.try_update()).is_complete:
                return True
        await asyncio.sleep(STANDBY_S)
    return False


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("damage", [remove, flip_a_bit, truncate])
@simulated(SETTINGS)
async def test_command_heals_any_one_file(cluster, tmp_path, damage, is_encrypted):
    keys = parse_keys(generate_key(), "the key") if is_encrypted else NO_KEYS
    intact = DirectoryStorage(tmp_path / "intact", keys)
    await history(cluster, lambda: run(cluster, intact))
    assert await heal(cluster, intact) == []
    for number, name in enumerate(names_in(intact.path)):
        storage = DirectoryStorage(shutil.copytree(intact.path, tmp_path / f"{number}"), keys)
        damage(storage.path / name)
        assert await heal(cluster, storage) == [name]
        assert states(storage) == states(intact), name
        assert (await backed_up(cluster, storage)).written_record_count == 0
        assert len(files_in(storage.path)) == len(names_in(storage.path))


@pytest.mark.parametrize("damage", [remove, flip_a_bit])
@simulated(SETTINGS)
async def test_follower_heals_any_one_file(cluster, tmp_path, damage):
    for position in range(7):
        rig = Rig(cluster, tmp_path / f"{position}", take_over=True)
        for name in "abc":
            await Key(cluster, f"{position} {name}").create()
            await rig.update()
        expected = states(rig.path)
        damage(rig.path / names_in(rig.path)[position])
        await report_damage(rig)
        rig = Rig(cluster, rig.path) if position % 2 else rig
        assert await follow_for_a_while(rig)
        assert states(rig.path) == expected
        assert rig.follower.suspicion.news.healed


@simulated(SETTINGS)
async def test_follower_finds_a_flipped_bit_that_no_update_reads(cluster, tmp_path):
    rig = Rig(cluster, tmp_path)
    await Key(cluster).create()
    await rig.update()
    expected = states(tmp_path)
    path = tmp_path / names_in(tmp_path)[0]
    content = bytearray(path.read_bytes())
    # Decoders ignore this bit of a zstd frame's header.
    content[4] ^= 0x10
    path.write_bytes(content)
    with pytest.raises(BackupDamaged, match="SHA-256"):
        await rig.clean_up()
    await rig.update()
    assert states(tmp_path) == expected


@simulated(SETTINGS)
async def test_follower_confirms_nothing_until_it_can_heal(cluster, tmp_path):
    rig = Rig(cluster, tmp_path)
    await history(cluster, rig.update)
    flip_a_bit(tmp_path / names_in(tmp_path)[0])
    await report_damage(rig)
    cluster.kill("a3")
    before, marks = files_in(tmp_path), confirmed_marks(cluster)
    assert not await follow_for_a_while(rig)
    assert (files_in(tmp_path), confirmed_marks(cluster)) == (before, marks)
    await cluster.restart("a3")
    assert await follow_for_a_while(rig)
    states(tmp_path)


async def _node_down(cluster, _):
    cluster.kill("a3")


async def _rolled_back(cluster, disks):
    await replace_disks(cluster, disks[1])


async def _emptied(cluster, disks):
    await replace_disks(cluster, disks[0])


_EVENTS = {"node_down": _node_down, "rolled_back": _rolled_back, "emptied": _emptied}


@pytest.mark.parametrize("event", _EVENTS)
@simulated(SETTINGS)
async def test_cluster_that_may_lack_something_changes_no_file(cluster, tmp_path, event):
    disks, intact = [copy_disks(cluster)], tmp_path / "intact"

    async def save():
        await asyncio.sleep(2)
        await run(cluster, intact)
        disks.append(copy_disks(cluster))

    await history(cluster, save)
    await _EVENTS[event](cluster, disks)
    for number, name in enumerate(names_in(intact)):
        copy = shutil.copytree(intact, tmp_path / f"{number}")
        remove(copy / name)
        before = files_in(copy)
        with pytest.raises(NotHealed):
            await heal(cluster, copy)
        assert files_in(copy) == before


@simulated(SETTINGS)
async def test_rollback_is_noticed_if_only_the_lost_files_showed_it(cluster, tmp_path):
    key = Key(cluster)
    await key.create()
    await run(cluster, tmp_path)
    disks = copy_disks(cluster)
    await asyncio.sleep(2)
    await Key(cluster, "later").create()
    await run(cluster, tmp_path)
    await replace_disks(cluster, disks)
    for name in names_in(tmp_path)[2:4]:
        remove(tmp_path / name)
    with pytest.raises(NotHealed, match="has not recorded"):
        await heal(cluster, tmp_path)


@simulated(SHORT)
async def test_healing_keeps_a_tombstone_that_the_cluster_has_purged(cluster, tmp_path):
    old, new = Key(cluster, "old"), Key(cluster, "new")
    await old.create()
    await old.delete(erased=True)
    await run(cluster, tmp_path)
    await asyncio.sleep(100)
    await new.create()
    await run(cluster, tmp_path)
    remove(tmp_path / names_in(tmp_path)[-3])
    await heal(cluster, tmp_path)
    assert states(tmp_path).keys() == {format_document_id(key.id) for key in (old, new)}


@simulated(SHORT)
async def test_healing_keeps_the_purged_tombstones_in_a_damaged_file(cluster, tmp_path):
    storage = DirectoryStorage(tmp_path, parse_keys(generate_key(), "the key"))
    key = Key(cluster)
    await key.create()
    await key.delete(erased=True)
    await run(cluster, storage)
    expected = states(storage)
    await asyncio.sleep(100)
    name = names_in(tmp_path)[0]
    (tmp_path / name).write_bytes((tmp_path / name).read_bytes().replace(b"age-", b"afe-", 1))
    assert await heal(cluster, storage) == [name]
    assert states(storage) == expected != {}


@simulated(SHORT)
async def test_document_whose_purged_tombstone_is_lost_stays_deleted(cluster, tmp_path):
    key = Key(cluster)
    await key.create()
    await run(cluster, tmp_path)
    await asyncio.sleep(30)
    await key.delete()
    # The line of an ordinary delete leaves the first one in place.
    await run(cluster, tmp_path)
    await asyncio.sleep(100)
    remove(tmp_path / names_in(tmp_path)[-3])
    await heal(cluster, tmp_path)
    assert not states(tmp_path)


@simulated(SETTINGS)
async def test_files_that_no_key_opens_are_left_alone(cluster, tmp_path):
    await Key(cluster).create()
    await run(cluster, DirectoryStorage(tmp_path, parse_keys(generate_key(), "the key")))
    remove(tmp_path / "manifest.json")
    with pytest.raises(NotHealed, match="none of its files can be read"):
        await heal(cluster, DirectoryStorage(tmp_path, parse_keys(generate_key(), "another")))
