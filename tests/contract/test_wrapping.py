"""On real files, a rotation keeps every row, and a key is reported unused only if it is."""

import asyncio
import errno
import os
import shutil
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from kvnode.errors import AdminRequestRefused, CannotStart, NodeKeyMissing
from kvnode.services.repair.wrapping import Wrapping
from kvnode.services.service import RunOutcome
from kvnode.storage.database import create_database
from kvnode.storage.identity import DatabaseIdentity, write_format_version
from kvnode.storage.keys import IDENTITY_KEY, KEY_RING_PREFIX
from kvnode.storage.leveldb import LevelDBEngine
from kvnode.storage.sealing.census import finish_census, start_census
from kvnode.storage.sealing.node_keys import NOT_WRAPPED, NodeKey, NodeKeys
from kvnode.storage.sealing.page_files import KEY_FILE_NAMES, key_ids_in, require_node_keys
from kvnode.storage.sealing.pages import PAGE_BYTES
from kvnode.storage.sealing.values import reference_to, slot_of
from kvnode.topology.formats import WRAPPING_FORMAT
from kvnode.views.key_usage import key_list_findings, wrapping_findings

SECRET = b"s" * 32
DERIVED, OLD, NEW = NodeKeys(SECRET).derived, NodeKey(b"1" * 32), NodeKey(b"2" * 32)
ROWS = {b"h%d" % number: b"secret %d" % number for number in range(600)}
OWNER = DatabaseIdentity("0" * 32, "a1", 1)

pytestmark = pytest.mark.usefixtures("library")


class Node:
    def __init__(self, engine, own):
        self.engine, self.own, self.log = engine, own, Mock()
        context = Mock(replica=SimpleNamespace(sealing=engine), log=self.log)
        self.service = Wrapping(context)
        self.service._settings.initial_format = WRAPPING_FORMAT - 1
        self.service.read_own_keys = self._read_list if own else None

    async def _read_list(self):
        if isinstance(self.own, Exception):
            raise self.own
        return self.own

    async def settle(self):
        """Run the service until it sleeps, and return the names of the needed keys."""
        while await self.service.run_once() is RunOutcome.BUSY:
            pass
        await self.engine.wait_until_durable()
        return self.needed()

    def needed(self):
        return [key.name for key in self.service.status().keys if key.is_needed]


@asynccontextmanager
async def running(directory, *own, format_version=WRAPPING_FORMAT, owner=OWNER):
    if is_new := not directory.exists():
        identity = DatabaseIdentity("0" * 32, "a1", 1, format_version=format_version)
        create_database(directory, {IDENTITY_KEY: identity.encode()})
    loop, keys = asyncio.get_running_loop(), NodeKeys(SECRET, own)
    engine = LevelDBEngine(
        directory, loop, fsync="os", failed=pytest.fail, node_keys=keys, owner=owner
    )
    try:
        if is_new:
            engine.ensure_key_files()
            engine.put_all(ROWS)
            await engine.wait_until_durable()
        yield Node(engine, own)
        assert {key: engine.get(key) for key in ROWS} == ROWS
    finally:
        await engine.close()


def files_in(directory, pattern="*"):
    return {path.name: path.read_bytes() for path in directory.glob(pattern)}


def corrupt_page(directory, number):
    for name in KEY_FILE_NAMES:
        with (directory / name).open("r+b") as file:
            file.seek(number * PAGE_BYTES + PAGE_BYTES - 1)
            last = file.read(1)[0]
            file.seek(-1, 1)
            file.write(bytes([last ^ 1]))


async def test_pages_are_wrapped_only_once_the_format_is_synced(tmp_path):
    async with running(directory := tmp_path / "a1", format_version=WRAPPING_FORMAT - 1) as node:
        await node.settle()
        assert (key_ids_in(directory), node.service.status().is_wrapping) == ({0}, False)
        write_format_version(node.engine, WRAPPING_FORMAT)
        await node.engine.wait_until_durable()
        with patch.object(node.engine, "sync_log", side_effect=OSError(errno.EMFILE, "too many")):
            await node.settle()
        assert key_ids_in(directory) == {NOT_WRAPPED.id}
        assert await node.settle() == [DERIVED.name]
        assert key_ids_in(directory) == {DERIVED.id}
        assert node.engine.get_stored(KEY_RING_PREFIX) is None, "release 0.5 would load the keys"
    async with running(directory):
        pass


@pytest.mark.parametrize("are_pages_broken", [False, True])
async def test_a_forged_format_does_not_unwrap_the_pages(tmp_path, are_pages_broken):
    async with running(directory := tmp_path / "a1") as node:
        forged = DatabaseIdentity("0" * 32, "a1", 1, format_version=WRAPPING_FORMAT - 1)
        node.engine.put(IDENTITY_KEY, forged.encode())
    if are_pages_broken:
        for number in range((directory / "KEYS.0").stat().st_size // PAGE_BYTES):
            corrupt_page(directory, number)
    async with running(directory) as node:
        census = await start_census(node.engine.key_ring)
        for reference in node.engine.references_of_all_rows():
            census.add(reference)
        await finish_census(node.engine.key_ring, census)
        file = node.engine.key_ring.file
        for reference in node.engine.references_of_all_rows():
            slot = slot_of(reference)
            assert reference_to(slot, file.read_key(slot, 0)) != reference, "a key is in the clear"
        await node.settle()
        assert (key_ids_in(directory), node.service.status().is_wrapping) == ({DERIVED.id}, True)


async def test_rotation_frees_the_old_key_only_when_it_has_finished(tmp_path):
    async with running(directory := tmp_path / "a1", OLD) as node:
        assert node.needed() == [OLD.name, DERIVED.name], "nothing is checked yet"
        assert await node.settle() == [OLD.name]
        node.own = [NEW, OLD]
        await node.service.run_once()
        assert node.needed() == [NEW.name, OLD.name]
        assert await node.settle() == [NEW.name]
        assert key_ids_in(directory) == {NEW.id}
    async with running(directory, NEW):
        pass


async def test_old_key_is_needed_while_the_second_copy_cannot_be_written(tmp_path):
    async with running(tmp_path / "a1", OLD) as node:
        node.own = [NEW, OLD]
        with patch.object(node.engine._key_files[1], "sync", side_effect=OSError(errno.ENOSPC, "")):
            for _ in range(2):
                assert OLD.name in await node.settle()
                await node.service.run_once()
                assert OLD.name in node.needed()
        await node.settle()
        assert await node.settle() == [NEW.name]


async def test_old_key_is_needed_while_a_page_is_broken_and_lets_a_census_rebuild_it(tmp_path):
    async with running(directory := tmp_path / "a1", OLD):
        pass
    corrupt_page(directory, 1)
    async with running(directory, NEW, OLD) as node:
        assert OLD.name in await node.settle()
        census = await start_census(node.engine.key_ring)
        for key in ROWS:
            census.add(node.engine.get_stored(key)[5:17])
        await finish_census(node.engine.key_ring, census)
        assert await node.settle() == [NEW.name]


@pytest.mark.parametrize("is_corrupt", [False, True])
async def test_old_key_is_needed_while_a_database_that_is_set_aside_may_be(tmp_path, is_corrupt):
    async with running(directory := tmp_path / "a1", OLD):
        pass
    shutil.copytree(directory, tmp_path / "copy")
    aside = (tmp_path / "copy").rename(directory / "damaged-1")
    if is_corrupt:
        corrupt_page(aside, 0)
    async with running(directory, NEW, OLD) as node:
        assert await node.settle() == [NEW.name, OLD.name] + [DERIVED.name] * is_corrupt
        assert node.service.status().keys[1].old_databases == [str(aside)]
        shutil.rmtree(aside)
        assert await node.settle() == [NEW.name]


async def test_node_keeps_its_keys_if_the_list_fails_or_loses_one(tmp_path):
    async with running(directory := tmp_path / "a1", OLD) as node:
        node.own = OSError("the list is gone")
        assert await node.settle() == [OLD.name]
        assert node.service.status().list_problem == "the list is gone"
        node.own = [NEW]
        await node.settle()
        node.service.confirm_list(NEW.name, "operator")
        await node.service.run_once()
        status = node.service.status()
        assert (status.list_problem, status.keys[-1].source) == ("", "unlisted")
        assert node.engine.get(b"h0") == ROWS[b"h0"]
        assert node.log.error.call_args.args == ("wrapping.key_removed",)
        assert await node.settle() == [NEW.name]
        assert OLD not in node.engine.node_keys.all
    async with running(directory, NEW):
        pass


async def test_a_list_without_the_key_in_use_needs_its_own_confirmation(tmp_path):
    async with running(directory := tmp_path / "a1", OLD) as node:
        node.own = [NEW]
        assert await node.settle() == [OLD.name]
        (finding,) = key_list_findings("a1", node.service.status())
        assert (finding.code, finding.values["arguments"]) == ("node-key-removed", NEW.name)
        with pytest.raises(AdminRequestRefused):
            node.service.confirm_list(OLD.name, "operator")
        node.service.confirm_list(NEW.name, "operator")
        for own in ([NodeKey(b"3" * 32)], [NEW], [NEW], [OLD]):
            node.own = own
            await node.settle()
            assert key_ids_in(directory) == {OLD.id}
        assert not [*key_list_findings("a1", node.service.status())]


@pytest.mark.parametrize(
    ("format_version", "damage", "codes"),
    [
        (WRAPPING_FORMAT, lambda _: None, []),
        (WRAPPING_FORMAT - 1, lambda _: None, ["unwrapped-aside"]),
        (WRAPPING_FORMAT - 1, lambda old: corrupt_page(old, 0), ["unchecked-aside"]),
        (
            WRAPPING_FORMAT - 1,
            lambda old: [*map(os.remove, old.glob("KEYS*"))],
            ["unchecked-aside"],
        ),
    ],
)
async def test_an_old_database_that_may_be_in_the_clear_is_reported(
    tmp_path, format_version, damage, codes
):
    async with running(tmp_path / "old", format_version=format_version), running(tmp_path / "a1"):
        pass
    damage(aside := (tmp_path / "old").rename(tmp_path / "a1/damaged-1"))
    async with running(tmp_path / "a1") as node:
        await node.settle()
        assert [found.code for found in wrapping_findings("a1", node.service.status())] == codes
        shutil.rmtree(aside)
        await node.settle()
        assert not [*wrapping_findings("a1", node.service.status())]


async def test_missing_key_is_named_and_changes_no_file(tmp_path):
    async with running(directory := tmp_path / "a1", OLD):
        pass
    before, key_files = files_in(directory), files_in(directory, "KEYS*")
    with pytest.raises(NodeKeyMissing, match=f"needs the node key {OLD.name}, .* only {NEW.name}"):
        require_node_keys(directory, NodeKeys(SECRET, [NEW]))
    assert files_in(directory) == before
    with pytest.raises(NodeKeyMissing):
        async with running(directory, NEW):
            pass
    assert files_in(directory, "KEYS*") == key_files


async def test_node_on_another_nodes_disk_wraps_no_page_with_its_own_key(tmp_path):
    async with running(directory := tmp_path / "a1"):
        pass
    before = files_in(directory, "KEYS*")
    with pytest.raises(CannotStart, match="the database has node 'a1'"):
        async with running(directory, NEW, owner=DatabaseIdentity("0" * 32, "a2", 1)):
            pass
    assert files_in(directory, "KEYS*") == before
