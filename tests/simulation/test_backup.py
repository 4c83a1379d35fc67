"""A backup taken in the middle of a history contains every write acknowledged before it."""

import asyncio
import os
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from cluster.backup.format import index, writing
from cluster.backup.format.manifest import write_manifest
from cluster.backup.format.reading import open_backup
from cluster.backup.nodes import queries
from cluster.backup.storage.backends import BackupError, DirectoryStorage
from cluster.backup.writer import taking, updating
from cluster.backup.writer.taking import take_backup
from kvnode.errors import StoreError
from kvnode.model.codec import decode, encode
from kvnode.model.record import merge
from kvnode.services.backup import reading
from kvnode.services.backup.lines import record_to_line
from kvnode.storage.keys import RECORD_PREFIX, document_id_of
from kvnode.topology.ids import format_document_id
from kvnode.topology.layout import RebalancePhase
from kvnode.views.backup import BackupPageRequest
from tests.simulation.checker.history import Kind
from tests.simulation.clients import NoAnswer
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.commands import LATENCY_S, SimNodes
from tests.simulation.convergence import level
from tests.simulation.run import simulated
from tests.simulation.support.backups import backed_up, states
from tests.simulation.support.lifecycle import PURGED_WITHIN_S, ending
from tests.simulation.support.rebalancing import FOUR, begin, changed
from tests.simulation.support.regions import TWO


async def busy(cluster, chance, made, for_s):
    """A client that creates and deletes documents through any node, at the level of a majority.

    Args:
        made: The documents that exist, as far as the client knows.
    """
    until_s = cluster.loop.time() + for_s
    while cluster.loop.time() < until_s:
        via = chance.choice(cluster.alive()).name
        try:
            if made and chance.random() < 0.3:
                one = made.pop(chance.randrange(len(made)))
                await cluster.delete(via, one, write=2, timeout_s=2.0)
            else:
                number = len(cluster.history)
                created = await cluster.create(via, f"number {number}", write=2, timeout_s=2.0)
                made.append(created.document_id)
        except StoreError, NoAnswer:
            continue
        await asyncio.sleep(chance.uniform(0.0, 0.02))


def missing(cluster, found, before_s):
    """List the writes that were acknowledged before a time and are missing from a backup.

    A document that was deleted while the backup was taken may be missing with its deletion.
    """
    lacking = []
    deleted_since = [
        operation.document_id
        for operation in cluster.history
        if operation.kind is Kind.DELETE
        and (operation.answered_s is None or operation.answered_s > before_s)
    ]
    for operation in cluster.history:
        answered_s = operation.answered_s
        if not operation.acknowledged or answered_s is None or answered_s > before_s:
            continue
        assert operation.document_id is not None
        state = found.get(format_document_id(operation.document_id))
        if state is None and operation.document_id in deleted_since:
            continue
        if operation.kind is Kind.CREATE and (state is None or state.content != operation.content):
            lacking.append(f"created and not there: {operation}")
        if operation.kind is Kind.DELETE and (state is None or state.deleted_at_ms is None):
            lacking.append(f"deleted and there: {operation}")
    return lacking


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    """Shrink the limits so that a few dozen documents fill many pages and groups."""
    monkeypatch.setattr(updating, "_PARTITION_GROUPS_MIN", 8)
    monkeypatch.setattr(updating, "MERKLE_TREES_PER_REQUEST_MAX", 3)
    monkeypatch.setattr(writing, "UNMERGED_LAYERS_MAX", 2)
    monkeypatch.setattr(queries, "_RANGES_PER_REQUEST_MAX", 3)
    monkeypatch.setattr(queries, "IDS_PER_REQUEST_MAX", 4)
    monkeypatch.setattr(reading, "PAGE_RECORDS", 5)
    monkeypatch.setattr(os, "fsync", lambda _: None)


def on_disks(cluster):
    """Return the merged records of all disks, as backup lines."""
    merged = {}
    for machine in cluster.nodes.values():
        for key, encoded in machine.disk.values.items():
            if key.startswith(RECORD_PREFIX):
                document_id = document_id_of(key)
                record = decode(document_id, encoded)
                merged[document_id] = merge(record, merged.get(document_id, record))
    lines = [record_to_line(one, encode(one, record)) for one, record in merged.items()]
    return {line.id: line for line in lines}


@simulated(settings_of(5), seeds=4)
async def test_backup_contains_every_write_acknowledged_before_it_started(cluster):
    """Clients keep working, and a node is killed. Replicas and fallback nodes have its data."""
    chance = cluster.loop.stream("clients")
    loop = cluster.loop
    clients = [asyncio.ensure_future(busy(cluster, chance, [], 6.0)) for _ in range(3)]
    await asyncio.sleep(3.0)
    with TemporaryDirectory() as place:
        before_s = loop.time()
        taking_it = asyncio.ensure_future(backed_up(cluster, Path(place)))
        await asyncio.sleep(chance.uniform(0.0, 0.6))
        cluster.kill(chance.choice(["a2", "a3", "a4", "a5"]))
        taken = await taking_it
        assert missing(cluster, states(Path(place)), before_s) == []
        assert taken.new_layer.doubtful == []
        await asyncio.gather(*clients)
        before_s = loop.time()
        await backed_up(cluster, Path(place))
        assert missing(cluster, states(Path(place)), before_s) == []


@simulated(ending(), seeds=4)
async def test_incremental_backups_together_equal_the_cluster_state(cluster):
    """Documents are created, deleted and purged between the runs. None is resurrected."""
    chance = cluster.loop.stream("clients")
    with TemporaryDirectory() as place:
        directory = Path(place)
        made = []
        for _ in range(5):
            await busy(cluster, chance, made, 1.0)
            await asyncio.sleep(chance.choice([0.0, PURGED_WITHIN_S]))
            await backed_up(cluster, directory)
        await level(cluster)
        disks = on_disks(cluster)
        taken = await backed_up(cluster, directory)
        found = states(directory)
        assert {one: found.get(one) for one in disks} == disks
        others = [line for one, line in found.items() if one not in disks]
        assert [line for line in others if line.deleted_at_ms is None] == []
        alive = [line for line in disks.values() if line.deleted_at_ms is None]
        assert taken.manifest.documents == len(alive) > 0
        assert (await backed_up(cluster, directory)).written_record_count == 0


@simulated(ending())
async def test_incremental_backup_reads_the_table_of_an_index_file_once(cluster, monkeypatch):
    """After a month of logins, that table has several hundred thousand rows."""
    read, read_sections = Counter(), index._read_sections

    def counting(storage, file):
        read[file.name] += 1
        return read_sections(storage, file)

    with TemporaryDirectory() as place:
        await cluster.create("a1", "old", write=3)
        (part,) = (await backed_up(cluster, Path(place))).new_layer.parts
        await cluster.create("a1", "new", write=3)
        monkeypatch.setattr(index, "_read_sections", counting)
        assert (await backed_up(cluster, Path(place))).manifest.documents == 2
    assert read[part.index.name] == 1


@simulated(TWO)
async def test_ranges_with_deleted_documents_are_read_from_one_replica(cluster, monkeypatch):
    """Reading them from every replica made a backup after a tenant's erasure four times as slow."""
    made = [await cluster.create("a1", f"document {number}", write=3) for number in range(12)]
    await level(cluster)
    read, query = Counter(), SimNodes.query

    def counting(self, node, question, expected):
        if isinstance(question, BackupPageRequest) and not question.after:
            read.update(question.tree_ranges)
        return query(self, node, question, expected)

    with TemporaryDirectory() as place:
        await backed_up(cluster, Path(place))
        for created in made[::2]:
            await cluster.delete("a1", created.document_id, write=3)
        await level(cluster)
        monkeypatch.setattr(reading, "PAGE_RECORDS", 1000)
        monkeypatch.setattr(SimNodes, "query", counting)
        assert (await backed_up(cluster, Path(place))).manifest.documents == 6
    assert set(read.values()) == {1}


@simulated(settings_of(5), seeds=2)
async def test_backup_includes_documents_stored_only_as_hints(cluster):
    """All replicas of the document are down, and the write was acknowledged with hints."""
    owners = cluster.owners(bytes(16))
    await cluster.lose(*owners)
    created = await cluster.create(DOCS, "hinted", write=2)
    while set(cluster.owners(created.document_id)) != set(owners):
        created = await cluster.create(DOCS, "hinted", write=2)
    with TemporaryDirectory() as place:
        taken = await backed_up(cluster, Path(place))
        found = states(Path(place))
    assert format_document_id(created.document_id) in found, "only a fallback node has it"
    assert taken.new_layer.doubtful != []


@pytest.mark.parametrize("erase", [False, True])
@pytest.mark.parametrize("ttl_s", [None, 1000])
@simulated(settings_of(4, zones=4), seeds=1)
async def test_hint_on_a_node_that_is_cut_off_undoes_no_delete(cluster, erase, ttl_s, tmp_path):
    """All replicas agree with the backup, so no comparison loads the bucket of the tombstone."""
    await cluster.lose("a1")
    document_id = None
    while not document_id or "a4" in cluster.owners(document_id):
        document_id = (await cluster.create("a2", "hinted", ttl_s=ttl_s, write=3)).document_id
    cluster.cut_off("a4")
    cluster.nodes["a1"].start()
    await asyncio.sleep(10)
    await cluster.delete("a2", document_id, write=3, erase=erase)
    await asyncio.sleep(10)
    for _ in range(3):
        taken = await backed_up(cluster, tmp_path)
        line = states(tmp_path)[format_document_id(document_id)]
        assert line.deleted_at_ms is not None, "the backup has undone the delete"
        assert line.erased == erase
        assert not taken.verdict.may_be_behind


@simulated(TWO, seeds=2)
async def test_backup_includes_writes_not_yet_replicated_across_regions(cluster):
    """The backup command reaches both regions, but they can't reach each other."""
    old = await cluster.create("a1", "known to all", write=2)
    await level(cluster)
    cluster.cut_off("b")
    young = [await cluster.create(via, via, write=2) for via in ("a1", "b1")]
    await cluster.delete("b2", old.document_id, write=2)
    with TemporaryDirectory() as place:
        taken = await backed_up(cluster, Path(place))
        found = states(Path(place))
        ids = [format_document_id(one.document_id) for one in (*young, old)]
        assert [found[one].content for one in ids] == ["a1", "b1", "known to all"]
        assert found[ids[-1]].deleted_at_ms is not None
        assert (taken.new_layer.doubtful, taken.new_layer.unread) == ([], {})
        # The backup keeps what only region b had, even after that region is lost.
        cluster.kill("b1", "b2", "b3")
        for _ in range(2):
            taken = await backed_up(cluster, Path(place))
            assert states(Path(place)) == found
            assert taken.new_layer.doubtful == list(range(16))


@simulated()
async def test_manifest_of_an_interrupted_backup_lists_the_partitions_read_without_a_quorum(
    cluster,
):
    """Otherwise the next run would not read those partitions again."""
    await cluster.create("a1", "text", write=2)
    cluster.kill("a2", "a3")

    def break_off(_, lines):
        if lines:
            raise asyncio.CancelledError

    with TemporaryDirectory() as place, patch.object(writing, "DATA_FILE_TARGET_BYTES", 1):
        with pytest.raises(asyncio.CancelledError):
            await take_backup(
                SimNodes(cluster), Path(place), cluster.nodes["a1"].clock.wall_ms, report=break_off
            )
        assert open_backup(Path(place)).manifest.layers[-1].doubtful == list(range(16))


@simulated(FOUR, seeds=3)
async def test_backup_is_complete_during_a_layout_change(cluster):
    """A record that moves between two replicas is found on at least one of them."""
    chance = cluster.loop.stream("clients")
    await busy(cluster, chance, [], 2.0)
    clients = asyncio.ensure_future(busy(cluster, chance, [], 8.0))
    begin(cluster, add=("a4",), remove=("a2",))
    with TemporaryDirectory() as place:
        for _ in range(3):
            await asyncio.sleep(chance.uniform(0.0, 2.0))
            before_s = cluster.loop.time()
            await backed_up(cluster, Path(place))
            assert missing(cluster, states(Path(place)), before_s) == []
    await clients
    await changed(cluster)


@pytest.mark.parametrize("down", [("a1",), ("a1", "a2")], ids="-".join)
@simulated(settings_of(spares=1, partitions=4), seeds=1)
async def test_backup_needs_a_majority_of_the_old_owners_while_a_new_one_is_filled(
    cluster, down, tmp_path
):
    """A write is acknowledged without the new owner, so that node cannot stand in for another."""
    begin(cluster, add=("a4",))
    cluster.loop.network.partition(["a1"], ["a4"])
    await asyncio.sleep(10)
    assert cluster.rings.layouts["a"].phase is RebalancePhase.LEVEL
    assert cluster.nodes["a4"].serving.rings.partitions_of("a4")
    cluster.kill(*down)
    taken = await take_backup(SimNodes(cluster), tmp_path, cluster.nodes["a3"].clock.wall_ms)
    assert taken.new_layer.doubtful == ([0, 1, 2, 3] if len(down) > 1 else [])


@pytest.mark.parametrize("part_bytes", [1, writing.DATA_FILE_TARGET_BYTES])
@simulated()
async def test_interrupted_backup_resumes_with_the_unread_partitions(
    cluster, monkeypatch, part_bytes
):
    """Until it resumes, the backup reports what it lacks, and its earlier data stays valid."""
    monkeypatch.setattr(writing, "DATA_FILE_TARGET_BYTES", part_bytes)
    chance = cluster.loop.stream("clients")
    wall_ms = cluster.nodes["a1"].clock.wall_ms

    def break_off(partitions, _):
        done.append(partitions)
        if sum(done) >= 10:
            raise asyncio.CancelledError

    with TemporaryDirectory() as place:
        for number in range(2):
            directory, done = Path(place), []
            await busy(cluster, chance, [], 2.0)
            with pytest.raises(asyncio.CancelledError):
                await take_backup(SimNodes(cluster), directory, wall_ms, report=break_off)
            found = open_backup(directory).manifest
            written = sum(part.lines for part in found.layers[-1].parts)
            assert found.layers[-1].doubtful == list(range(sum(done), 16))
            assert (found.complete_to_ms > 0) is (number > 0)
            before_s = cluster.loop.time()
            taken = await backed_up(cluster, directory)
            assert 0 < taken.written_record_count <= len(cluster.history) - written
            assert taken.new_layer.is_complete
            assert missing(cluster, states(directory), before_s) == []
        assert states(directory) == on_disks(cluster)


@simulated()
async def test_backup_rejects_a_directory_that_is_locked_or_contains_unrelated_files(cluster):
    """Another cluster's backup, a run in progress and unrelated files are rejected.

    Folders that a new disk or a network share creates by itself are ignored.
    """
    with TemporaryDirectory() as place:
        directory = Path(place)
        for name in ("lost+found", "System Volume Information", "@eaDir", "#recycle"):
            (directory / name).mkdir()
        (directory / "holiday.jpeg").touch()
        with pytest.raises(BackupError, match="its files are not a backup"):
            await backed_up(cluster, directory)
        (directory / "holiday.jpeg").unlink()
        first = asyncio.ensure_future(backed_up(cluster, directory))
        await asyncio.sleep(LATENCY_S)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(taking, "_LOCK_WAIT_S", 0.0)
            with pytest.raises(BackupError, match="is in progress"):
                await backed_up(cluster, directory)
        # A second run waits for the first, and finds nothing new.
        manifest = (await backed_up(cluster, directory)).manifest
        assert first.done()
        write_manifest(DirectoryStorage(directory), replace(manifest, cluster_id="another"))
        with pytest.raises(BackupError, match="has a backup of cluster another"):
            await backed_up(cluster, directory)
