"""Backup edge cases: network shares, other clusters, and overlapping runs."""

import asyncio
import errno
import fcntl
import gc
import os
import stat
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from cluster.backup.format.reading import open_backup
from cluster.backup.nodes.client import NodeFailed
from cluster.backup.nodes.queries import PartitionQueries
from cluster.backup.restore.verifying import compare_with_cluster
from cluster.backup.storage.backends import BackupError
from cluster.backup.writer import taking, target, updating
from kvnode.services.backup.reading import BackupReader
from kvnode.services.repair.handoff import Handoff
from kvnode.topology.ids import format_document_id
from kvnode.views.backup import HintedWritesRequest
from kvnode.views.nodes import Quota
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.commands import SimNodes
from tests.simulation.convergence import hints
from tests.simulation.run import simulate, simulated
from tests.simulation.support.backups import backed_up, states
from tests.simulation.support.lifecycle import PURGED_WITHIN_S, ending


@simulated()
async def test_backup_works_on_a_network_share(cluster, monkeypatch):
    """NFS locks only files open for writing, and other hosts don't see a lock on a directory.

    The indexer of the share puts folders of its own into each directory.
    """
    lock, locked = fcntl.flock, []

    def flock(descriptor, how):
        mode = os.fstat(descriptor).st_mode
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        locked.append(stat.S_ISREG(mode))
        lock(descriptor, how)

    monkeypatch.setattr(fcntl, "flock", flock)
    with TemporaryDirectory() as place:
        for number in range(2):
            await cluster.create("a1", str(number), write=3)
            taken = await backed_up(cluster, Path(place))
            (Path(place) / taken.new_layer.parts[0].data.name).parent.joinpath("@eaDir").mkdir()
        assert len(states(Path(place))) == 2
    assert locked
    assert all(locked)


@simulated()
async def test_the_manifest_is_only_written_under_the_lock(cluster, monkeypatch):
    """Otherwise a waiting run would delete the new layer's files as strays, or drop the layer."""
    write_manifest, written = target.write_manifest, []

    def write_if_locked(storage, manifest):
        with (storage.path / ".records.lock").open("rb") as lock, pytest.raises(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        written.append(write_manifest(storage, manifest))
        return written[-1]

    monkeypatch.setattr(target, "write_manifest", write_if_locked)
    await cluster.create("a1", "a document", write=3)
    with TemporaryDirectory() as place:
        taken = await backed_up(cluster, Path(place))
    assert written[-1] == taken.manifest


@simulated()
async def test_share_without_lock_support_is_rejected_with_advice(cluster, monkeypatch):
    def flock(*_):
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(fcntl, "flock", flock)
    refused = pytest.raises(BackupError, match=r"can't be locked .*mount the")
    with TemporaryDirectory() as place, refused:
        await backed_up(cluster, Path(place))


def test_comparing_a_backup_with_a_different_cluster_is_rejected():
    """Regression: any cluster was compared, and the advice was to restore the backup into it."""
    with TemporaryDirectory() as place:

        async def scenario(cluster):
            await cluster.create("a1", "one", write=3)
            await backed_up(cluster, Path(place))
            found = await compare_with_cluster(SimNodes(cluster), open_backup(Path(place)))
            assert (found.missing, found.verdict.doubtful) == (0, [])
            nodes = SimNodes(cluster)
            nodes.errors_by_node = {"a9": "it is down"}
            taken = await taking.take_backup(nodes, Path(place), cluster.nodes["a1"].clock.wall_ms)
            assert taken.new_layer.unread == nodes.errors_by_node
            cluster.kill("a2", "a3")
            found = await compare_with_cluster(SimNodes(cluster), open_backup(Path(place)))
            assert len(found.verdict.doubtful) == 16, (
                "regression: two of three owners were not asked"
            )

        async def another(cluster):
            with pytest.raises(
                BackupError, match=r"of cluster .* Use --cluster to select the cluster"
            ):
                await compare_with_cluster(SimNodes(cluster), open_backup(Path(place)))

        simulate(scenario, 0)
        simulate(another, 0, settings_of(3, partitions=4))


@simulated()
async def test_expired_documents_are_neither_backed_up_nor_counted(cluster):
    """Nodes keep an expired document until the end of the hour in which it expires."""
    await cluster.create("a1", "stays", write=3)
    for number in range(9):
        await cluster.create("a1", f"short {number}", ttl_s=5, write=3)
    young = [await cluster.create("a1", "long", ttl_s=900, write=3) for _ in range(2)]
    await cluster.until(lambda: cluster.loop.time() > 30.0, 60.0, "time")
    await cluster.delete("a1", young[0].document_id, write=3)
    with TemporaryDirectory() as place:
        taken = await backed_up(cluster, Path(place))
        assert taken.manifest.documents == 2
        assert sorted(str(line.content) for line in states(Path(place)).values()) == [
            *("long", "long", "stays")
        ]
        again = await backed_up(cluster, Path(place))
        assert (again.written_record_count, again.new_layer.parts, again.manifest.documents) == (
            0,
            [],
            2,
        )


@simulated(ending())
async def test_backup_completes_even_if_replicas_briefly_cannot_confirm_a_purge(
    cluster, monkeypatch
):
    """Some replicas are down for a moment, and the backup is still complete."""
    monkeypatch.setattr(updating, "_PARTITION_GROUPS_MIN", 1)
    is_absent, is_lost = BackupReader._is_absent_on_majority, BackupReader._was_document_lost
    knows, misses = iter([False]), iter([True])
    made = [await cluster.create("a1", "purged soon", write=3) for _ in range(2)]
    with TemporaryDirectory() as place:
        await backed_up(cluster, Path(place))
        for one in made:
            await cluster.delete("a1", one.document_id, write=3)
        await asyncio.sleep(PURGED_WITHIN_S)
        monkeypatch.setattr(
            BackupReader, "_is_absent_on_majority", lambda *of: next(knows, is_absent(*of))
        )
        monkeypatch.setattr(
            BackupReader, "_was_document_lost", lambda *of: next(misses, is_lost(*of))
        )
        layer = (await backed_up(cluster, Path(place))).new_layer
        assert [*knows, *misses] == []
        assert (layer.doubtful, layer.lost, states(Path(place))) == ([], 0, {})


def test_backup_includes_revocations_and_quotas():
    """Node addresses are not backed up. A later run keeps the entries of earlier runs."""
    with TemporaryDirectory() as place:
        said = []

        async def scenario(cluster):
            await cluster.create("a1", "a document", write=3)
            await backed_up(cluster, Path(place))
            book, news = (
                getattr(cluster.nodes["a2"].serving, x) for x in ("access", "access_sync")
            )
            issued_s = book.next_token_issue_time_s("ann#2", news.now_s)
            news.revoke_credential("ann#2")
            news.set_quota("corp/ann", Quota(5, 6))
            cluster.kill("a1")
            await backed_up(cluster, Path(place))
            said.append(issued_s)

        async def another(cluster):
            # This cluster's disks are new and empty. That must remove nothing from the backup.
            await backed_up(cluster, Path(place))
            news = cluster.nodes["a3"].serving.access_sync
            access = open_backup(Path(place)).manifest.access
            assert news.import_entries(access) == 2
            assert news.import_entries(access) == 0
            book = cluster.nodes["a3"].serving.access
            assert book.is_revoked("ann#2", said[0])
            assert not book.is_revoked("ann#2", book.next_token_issue_time_s("ann#2", news.now_s))
            assert book.quota("corp/ann") == Quota(5, 6)

        simulate(scenario, 0)
        simulate(another, 1)


def test_backup_keeps_a_document_that_the_cluster_lost_after_an_incomplete_backup_run(tmp_path):
    """A cluster with empty disks must not be mistaken for one that has purged the document."""

    async def incomplete_backup(cluster):
        await cluster.create("a1", "the only copy", write=3)
        nodes = SimNodes(cluster)
        nodes.errors_by_node = {"a9": "it is down"}
        result = await taking.take_backup(nodes, tmp_path, cluster.nodes["a1"].clock.wall_ms)
        assert not result.new_layer.is_complete

    async def backup_of_empty_disks(cluster):
        assert (await backed_up(cluster, tmp_path)).new_layer.lost == 1

    simulate(incomplete_backup, 0)
    simulate(backup_of_empty_disks, 1)
    assert [line.content for line in states(tmp_path).values()] == ["the only copy"]


def test_backup_includes_a_hint_delivered_while_the_backup_runs(monkeypatch):
    """The hint is delivered after the trees were read, so reading hints later would miss it."""
    monkeypatch.setattr(updating, "_PARTITION_GROUPS_MIN", 1)
    is_ready, trees, deliver = Handoff._should_process_hints_for, PartitionQueries.fetch_trees, []
    monkeypatch.setattr(
        Handoff,
        "_should_process_hints_for",
        lambda self, target: bool(deliver) and is_ready(self, target),
    )

    async def scenario(cluster):
        async def then_delivered(self, *, leaves):
            found = await trees(self, leaves=leaves)
            if leaves:
                deliver.append(True)
                await cluster.until(lambda: not hints(cluster), 30.0, "hints")
            return found

        # Partitions of which nothing is known are read after the trees.
        for number in range(150):
            await cluster.create(DOCS, str(number), write=3)
        with TemporaryDirectory() as place:
            await backed_up(cluster, Path(place))
            monkeypatch.setattr(PartitionQueries, "fetch_trees", then_delivered)
            owners = cluster.owners(bytes(16))
            await cluster.lose(*owners)
            made = [await cluster.create(DOCS, "hinted", write=2) for _ in range(30)]
            await cluster.restart(*owners)
            await backed_up(cluster, Path(place))
            found = states(Path(place))
        assert {format_document_id(one.document_id) for one in made} <= found.keys()

    simulate(scenario, 1, settings_of(5))


@simulated()
async def test_request_that_a_paused_node_rejects_too_late_is_no_background_failure(cluster):
    nodes = SimNodes(cluster)
    cluster.pause("a3")
    with pytest.raises(NodeFailed, match="does not answer"):
        await nodes.query("a3", HintedWritesRequest(partition=1 << 20), None)
    await cluster.calm()
    gc.collect()
