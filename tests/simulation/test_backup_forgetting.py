"""``stele erase --backup`` leaves no trace of the erased documents in a backup, or reports why."""

import asyncio
import os
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from cluster.backup.format import writing
from cluster.backup.format.reading import open_backup, read_lines
from cluster.backup.format.scope import build_scope
from cluster.backup.nodes.client import NodeFailed
from cluster.backup.restore.verifying import compare_with_cluster
from cluster.backup.storage.backends import BackupError, DirectoryStorage
from cluster.backup.writer import forgetting
from cluster.backup.writer.forgetting import erase_in_backup
from cluster.backup.writer.taking import take_backup
from cluster.backup.writer.target import check_is_backup_of
from cluster.backup.writer.verdict import Verdict
from kvnode.admin import erasure_routes
from kvnode.admin.stored_names import translate_to_stored_names
from kvnode.model.codec import encode
from kvnode.replica.hashtree import digest_of
from kvnode.topology.ids import parse_document_id
from kvnode.views.erasure import (
    DocumentToErase,
    EraseDocumentsRequest,
    EraseSubjectRequest,
    EraseTenantRequest,
)
from scripts.stage.search import search, traces_of
from tests.simulation.cluster import settings_of
from tests.simulation.commands import SimNodes
from tests.simulation.copying.kinds import TENANTS, Client
from tests.simulation.copying.paths import simulate_with_tokens
from tests.simulation.support.backups import backed_up, restore, states
from tests.simulation.support.erasure import keep_old_values
from tests.simulation.support.erasure_orders import SET_ID, erase_subject, holders
from tests.simulation.support.nodes import on

_SUBJECTS = "ann", "bob"


@pytest.fixture(autouse=True)
def _fast_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


@dataclass
class Stored:
    """A document, and everything in a backup that would give it away."""

    id: str
    tenant: str
    key: str | None
    subjects: list[str]
    content: str
    traces: dict = field(default_factory=dict)

    def collect_traces(self, cluster):
        node = cluster.nodes["a1"]
        stored_id = node.serving.tenant_scoped_document_id(parse_document_id(self.id), self.tenant)
        record = node.stored(stored_id)
        digest = digest_of(stored_id, encode(stored_id, record)).to_bytes(8, "big")
        fingerprint = record.create.fingerprint
        self.traces |= traces_of(self.content.encode(), fingerprint if any(fingerprint) else b"")
        self.traces[f"digest {digest.hex()}"] = digest

    async def delete(self, cluster, query=""):
        target = f"/documents/{self.id}?w=all{query}"
        response = await Client(cluster, "a1").call(self.tenant, "DELETE", target)
        assert response["http status"] == 204


async def create(cluster, content, tenant="", key=None, subjects=(), **more):
    body = {"content": content, "idempotency_key": key, "subjects": [*subjects], **more}
    response = await Client(cluster, "a1").call(tenant, "POST", "/documents?w=all", json=body)
    assert response["http status"] == 201, response
    document = Stored(response["id"], tenant, key, [*subjects], content)
    document.collect_traces(cluster)
    return document


async def erase(cluster, directory, *erased):
    node, nodes = cluster.alive()[0], SimNodes(cluster)
    names = partial(translate_to_stored_names, node.serving)
    scope = build_scope(
        erased, node.clock.wall_ms(), replace(nodes.cluster_info, secure=True), names
    )
    return (await erase_in_backup(nodes, DirectoryStorage(directory), scope, node.clock.wall_ms))[0]


def all_lines(directory):
    backup = open_backup(directory)
    parts = [part for layer in backup.manifest.layers for part in layer.parts]
    partitions = backup.manifest.partitions
    return [
        line for part in parts for _, line, _ in read_lines(backup.storage, part.data, partitions)
    ]


def erase_after_random_history(seed, *, is_lost):
    """If ``is_lost``, the cluster has lost all its disks, and so has nothing to erase."""
    chance, documents, now_s = Random(seed), [], []
    # An odd seed erases a tenant, and every seed a subject and some documents.
    request = [EraseSubjectRequest(subject="ann", tenant="shop")]
    request += [EraseTenantRequest(tenant="clinic")] * (seed % 2)
    doomed = []

    async def fill(cluster):
        for run in range(3):
            for number in range(8):
                key = chance.choice([None, f"key {run} {number}"])
                subjects = chance.sample(_SUBJECTS, chance.randrange(3))
                content, tenant = f"<document {run} {number}>", chance.choice(TENANTS)
                documents.append(await create(cluster, content, tenant, key, subjects))
            for document in chance.sample(documents, 2):
                await document.delete(cluster)
                document.collect_traces(cluster)
            await backed_up(cluster, directory)
        named = chance.sample(documents, 4)
        for document in named:
            selector = {"key": document.key} if document.key else {"id": document.id.upper()}
            request.append(DocumentToErase(tenant=document.tenant, **selector))
        doomed.extend(
            document
            for document in documents
            if document in named
            or (document.tenant == "shop" and "ann" in document.subjects)
            or (document.tenant == "clinic" and seed % 2)
        )
        now_s.append(cluster.loop.time())
        if not is_lost:
            for document in doomed:
                await document.delete(cluster, "&erase=true")
            await check(cluster)

    async def check(cluster):
        await asyncio.sleep(now_s[0] + 1 - cluster.loop.time())
        # An interrupted run has left a file that the manifest does not name.
        (directory / "interrupted.records").mkdir()
        (directory / "interrupted.records/000.jsonl.zst").write_text(doomed[0].content)
        erasure = await erase(cluster, directory, *request)
        # The next run must not undo it.
        for _ in range(2):
            left = [document.content for document in doomed if search(directory, document.traces)]
            assert not left, "erased content is left"
            kept = {document.content for document in documents if document not in doomed}
            assert {line.content for line in states(directory).values()} - {None} == kept
            assert sum(line.erased for line in states(directory).values()) == len(doomed)
            assert {line.content for line in all_lines(directory) if line.attributes} <= kept
            assert (await backed_up(cluster, directory)).written_record_count == 0
        assert (erasure.pending, erasure.only_in_backup) == ([], len(doomed) * is_lost)

    with (
        TemporaryDirectory() as place,
        patch.object(writing, "UNMERGED_LAYERS_MAX", chance.choice([1, 16])),
    ):
        directory = Path(place)
        simulate_with_tokens(fill, settings_of())
        if is_lost:
            simulate_with_tokens(check, settings_of())


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("seed", range(2))
def test_no_trace_is_left_and_other_documents_are_intact(seed, is_lost):
    erase_after_random_history(seed, is_lost=is_lost)


def test_earlier_generations_are_erased_and_later_documents_are_spared(tmp_path):
    async def scenario(cluster):
        first = await create(cluster, "<first>", key="k", subjects=["ann"], ttl_seconds=1)
        await backed_up(cluster, tmp_path)
        await asyncio.sleep(2)
        until_ms = cluster.nodes["a1"].clock.wall_ms()
        await asyncio.sleep(0.01)
        headers = {"Stele-Subject": "ann"}
        await Client(cluster, "a1").call("", "PUT", "/objects/k?w=all", headers, data="<next>")
        erasure = await erase(
            cluster,
            tmp_path,
            DocumentToErase(key="k", generation=0),
            DocumentToErase(key="k", created_until_ms=until_ms),
            EraseSubjectRequest(subject="ann", created_until_ms=until_ms),
        )
        assert (erasure.pending, search(tmp_path, first.traces)) == ([], [])
        assert [line.content for line in all_lines(tmp_path)] == ["<next>"]
        cluster.history.clear()

    simulate_with_tokens(scenario, settings_of())


def test_erasure_is_pending_while_replicas_are_behind_or_down(tmp_path):
    async def scenario(cluster):
        document = await create(cluster, "<secret>", subjects=["ann"])
        await backed_up(cluster, tmp_path)
        (pending,) = (await erase(cluster, tmp_path, EraseSubjectRequest(subject="ann"))).pending
        assert "the nodes may still have 1 document" in pending
        assert not search(tmp_path, document.traces)
        await document.delete(cluster, "&erase=true")
        cluster.kill("a2", "a3")
        (pending,) = (await erase(cluster, tmp_path, EraseSubjectRequest(subject="ann"))).pending
        assert "too few replicas" in pending
        await cluster.restart("a2", "a3")

    simulate_with_tokens(scenario, settings_of())


@pytest.mark.parametrize(
    ("erased", "responses", "page_size", "unerased"),
    [
        (5, {"a1": 9}, 2, 0),
        (2, {"a1": 9}, 2, 3),
        (5, {}, 2, 5),
        (5, {"a1": 1}, 2, 3),
        (5, {"a1": 1, "a3": 9}, 2, 0),
        (0, {"a1": 1, "a3": 9}, 2, 5),
        (5, {"a1": 9}, 1, 0),
        (5, {"a1": 2}, 1, 3),
    ],
)
def test_backup_is_clean_only_if_nodes_confirm_the_erasure_of_each_document(
    tmp_path, monkeypatch, erased, responses, page_size, unerased
):
    """After the backup run, documents are erased, and each node fails after some responses."""

    async def scenario(cluster):
        documents = [await create(cluster, f"<{number}>", subjects=["ann"]) for number in range(5)]
        await backed_up(cluster, tmp_path)

        async def run_then_fail(nodes, *arguments, **options):
            run = await take_backup(nodes, *arguments, **options)
            for document in documents[:erased]:
                await document.delete(cluster, "&erase=true")
            nodes.query = partial(query_until_failure, nodes.query, dict(responses))
            return run

        monkeypatch.setattr(forgetting, "take_backup", run_then_fail)
        pending = (await erase(cluster, tmp_path, EraseSubjectRequest(subject="ann"))).pending
        assert len(pending) == bool(unerased)
        assert all(f"may still have {unerased} documents" in line for line in pending)

    async def query_until_failure(query, left, node, request, kind):
        left[node] = left.get(node, 0) - 1
        if left[node] < 0:
            raise NodeFailed("it does not listen")
        page = await query(node, replace(request, ids=request.ids[:page_size]), kind)
        return replace(page, skipped_id_count=len(request.ids[page_size:]))

    monkeypatch.setattr(forgetting, "IDS_PER_REQUEST_MAX", 2)
    simulate_with_tokens(scenario, settings_of(partitions=2))


def test_restore_counts_the_documents_that_the_cluster_has_erased_as_deleted(tmp_path):
    async def back_up(cluster):
        await create(cluster, "<ann>", subjects=["ann"])
        await create(cluster, "<ann with key>", key="a", subjects=["ann"])
        await (await create(cluster, "<ann deleted>", subjects=["ann"])).delete(cluster)
        await create(cluster, "<named>", key="named")
        await create(cluster, "<bob>", subjects=["bob"])
        await backed_up(cluster, tmp_path)

    async def restore_after_erasures(cluster):
        await asyncio.sleep(30)
        keep_old_values(cluster)
        await erase_subject(cluster, "a1", "ann", missing_ok=True)
        request = EraseDocumentsRequest(SET_ID, 0, [DocumentToErase(key="named")], missing_ok=True)
        await on(cluster, "a1", lambda node: erasure_routes.erase_documents(node, request, ""))
        total = await restore(cluster, open_backup(tmp_path))
        assert (total.restored, total.still_deleted, total.deletions) == (1, 3, 1)
        erased = "ann", "ann with key", "ann deleted", "named"
        assert [name for name in (*erased, "bob") if holders(cluster, name)] == ["bob"]
        differences = await compare_with_cluster(SimNodes(cluster), open_backup(tmp_path))
        assert (differences.changed, differences.missing, differences.verdict) == (4, 0, Verdict())
        await backed_up(cluster, tmp_path)
        assert {line.content for line in all_lines(tmp_path)} == {"<bob>", None}

    simulate_with_tokens(back_up, settings_of())
    simulate_with_tokens(restore_after_erasures, settings_of())


def test_deleted_file_that_a_reader_keeps_open_on_a_share_is_pending(tmp_path):
    async def scenario(cluster):
        await create(cluster, "<kept>")
        await backed_up(cluster, tmp_path)
        (next(tmp_path.glob("*.records")) / ".nfs0001").write_text("<secret>")
        (pending,) = (await erase(cluster, tmp_path)).pending
        assert ".nfs0001 was deleted while it was open" in pending

    simulate_with_tokens(scenario, settings_of())


def test_only_a_backup_of_this_cluster_is_accepted(tmp_path):
    async def scenario(cluster):
        cluster_info = SimNodes(cluster).cluster_info
        for mistyped in (tmp_path, tmp_path / "missing"):
            with pytest.raises(BackupError, match="is not a backup"):
                check_is_backup_of(DirectoryStorage(mistyped), cluster_info)
        (tmp_path / "interrupted.records").mkdir()
        check_is_backup_of(DirectoryStorage(tmp_path), cluster_info)
        await backed_up(cluster, tmp_path)
        with pytest.raises(BackupError, match="does not match this cluster"):
            check_is_backup_of(DirectoryStorage(tmp_path), replace(cluster_info, secret_id="1"))

    simulate_with_tokens(scenario, settings_of())
