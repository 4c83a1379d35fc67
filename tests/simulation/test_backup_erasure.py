"""A backup run removes content that the cluster no longer holds, and nothing else."""

import asyncio
import os
from itertools import count

import pytest

from cluster.backup.format import writing
from cluster.backup.format.reading import open_backup
from cluster.backup.storage.backends import DirectoryStorage
from docservice.operations.deletes import Deletion
from kvnode.model.codec import encode
from kvnode.replica.hashtree import digest_of
from kvnode.store import ReadOptions
from kvnode.topology.ids import format_document_id
from scripts.stage.search import search, traces_of
from tests.simulation import clients
from tests.simulation.checker.history import Kind
from tests.simulation.convergence import level
from tests.simulation.run import simulated
from tests.simulation.support.backups import backed_up, states
from tests.simulation.support.lifecycle import PURGED_WITHIN_S, ending
from tests.simulation.support.regions import TWO


@pytest.fixture(autouse=True)
def _fast_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


async def create(cluster, text, **how):
    """Create a document. Returns its id and everything that would give its content away."""
    document_id = (await cluster.create("a1", text, write=3, **how)).document_id
    record = cluster.nodes["a1"].stored(document_id)
    fingerprint = record.create.fingerprint if "key" in how else b""
    digest = digest_of(document_id, encode(document_id, record)).to_bytes(8, "big")
    return document_id, traces_of(text.encode(), fingerprint) | {"digest": digest}


async def erase(cluster, document_id, write=3):
    def call(documents, options, *how):
        quorums = clients.Quorums(
            ReadOptions(1, options.sloppy, options.quorum_in_each_region), options
        )
        return documents.delete(Deletion(document_id, quorums, *how, erase=True))

    await cluster._request(call, Kind.DELETE, "a1", document_id, write)


def contents(directory):
    return {line.content for line in states(directory).values()} - {None}


@pytest.mark.parametrize("layers_max", [1, 16])
@simulated(ending())
async def test_content_is_removed_from_the_backup_once_the_cluster_has_removed_it(
    cluster, tmp_path, monkeypatch, layers_max
):
    monkeypatch.setattr(writing, "UNMERGED_LAYERS_MAX", layers_max)
    names = "kept", "erased", "deleted", "erased later", "purged unseen", "replaced"
    made = {name: await create(cluster, f"<{name}>", key=name) for name in names}
    made["expired"] = await create(cluster, "<expired>", ttl_s=5)

    async def run(*, leaving):
        taken = await backed_up(cluster, tmp_path)
        assert {name for name, (_, traces) in made.items() if search(tmp_path, traces)} == leaving
        assert contents(tmp_path) - {"<new>"} == {f"<{name}>" for name in leaving}
        return taken.manifest

    await run(leaving={*made})
    for name in ("deleted", "erased later"):
        await cluster.delete("a1", made[name][0], write=3)
    await erase(cluster, made["erased"][0])
    await run(leaving={*made} - {"erased"})
    await erase(cluster, made["erased later"][0])
    await asyncio.sleep(6)
    await run(leaving={"kept", "deleted", "purged unseen", "replaced"})
    for name in ("purged unseen", "replaced"):
        await erase(cluster, made[name][0])
    await asyncio.sleep(PURGED_WITHIN_S)
    await create(cluster, "<new>", key="replaced")
    assert (await run(leaving={"kept"})).documents == 2
    again = await backed_up(cluster, tmp_path)
    assert (again.written_record_count, again.clean_up.erased_record_count) == (0, 0)
    # The history checker does not know that a key may be reused after the purge.
    cluster.history.clear()


@simulated()
async def test_delete_without_erase_leaves_the_content_in_the_backup(cluster, tmp_path):
    document_id, _ = await create(cluster, "<deleted by mistake>")
    before = (await backed_up(cluster, tmp_path)).manifest
    await cluster.delete("a1", document_id, write=3)
    after = (await backed_up(cluster, tmp_path)).manifest
    assert (after.layers[0], after.version) == (before.layers[0], 4)
    assert contents(tmp_path) == {"<deleted by mistake>"}
    await erase(cluster, document_id)
    assert (await backed_up(cluster, tmp_path)).manifest.version == 4


@simulated()
async def test_next_run_finishes_an_erasure_that_crashed_at_any_step(cluster, tmp_path):
    class Crash(BaseException):
        pass

    class Crashing(DirectoryStorage):
        def step(self):
            self.steps_left -= 1
            if self.steps_left < 0:
                raise Crash

        def commit_file(self, name, file):
            super().commit_file(name, file)
            self.step()

        def write_or_replace_file(self, name, content):
            super().write_or_replace_file(name, content)
            self.step()

    await create(cluster, "<kept>")
    storage = Crashing(tmp_path)
    for steps in count():
        document_id, traces = await create(cluster, f"<secret {steps}>")
        await backed_up(cluster, tmp_path)
        await erase(cluster, document_id)
        storage.steps_left = steps
        try:
            await backed_up(cluster, storage)
            break
        except Crash:
            assert "<kept>" in contents(tmp_path)
        await backed_up(cluster, tmp_path)
        assert (search(tmp_path, traces), contents(tmp_path)) == ([], {"<kept>"})
    assert steps >= 6


@simulated(TWO)
async def test_stale_region_does_not_put_erased_content_back_into_the_backup(cluster, tmp_path):
    made = [await create(cluster, f"<secret {number}>") for number in range(4)]
    await cluster.delete("a1", made[0][0], write=3)
    await level(cluster)
    cluster.cut_off("b")
    for document_id, _ in made:
        await erase(cluster, document_id)
    for _ in range(2):
        await backed_up(cluster, tmp_path)
        assert [search(tmp_path, traces_of(traces["content"])) for _, traces in made] == [[]] * 4
        assert {line.id for line in open_backup(tmp_path).newest_records() if line.erased} == {
            format_document_id(document_id) for document_id, _ in made
        }
        cluster.kill(*{"a1", "a2", "a3"} & {machine.name for machine in cluster.alive()})


@simulated(ending())
async def test_backup_drops_the_old_content_of_a_reused_key_even_if_the_new_document_expired(
    cluster, tmp_path
):
    """The new document gets no line, so no later line would supersede the old content."""
    document_id, traces = await create(cluster, "<old>", key="reused")
    await backed_up(cluster, tmp_path)
    await cluster.delete("a1", document_id, write=3)
    await asyncio.sleep(PURGED_WITHIN_S)
    await create(cluster, "<new>", key="reused", ttl_s=1)
    await asyncio.sleep(1.1)
    assert cluster.nodes["a1"].stored(document_id) is not None, "it has expired, but is not swept"
    await backed_up(cluster, tmp_path)
    assert contents(tmp_path) == set()
    assert not search(tmp_path, traces)
    # The history checker does not know that a key may be reused after the purge.
    cluster.history.clear()
