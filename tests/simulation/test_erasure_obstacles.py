"""No node confirms an erasure that it could not carry out, and no backup loses track of content."""

import asyncio
from unittest.mock import Mock, patch

import pytest

from kvnode.errors import Unavailable, UnsupportedFormat
from kvnode.rpc.erasure_messages import ProgressQuery, SearchRequest
from kvnode.storage.commit import DiskErasureFailed
from kvnode.storage.keys import HINT_PREFIX, record_key
from kvnode.views.erasure import DocumentToErase
from scripts.stage.search import search
from tests.simulation.run import simulated
from tests.simulation.support.backed_up_keys import SETTINGS, Key
from tests.simulation.support.backups import backed_up
from tests.simulation.support.erasure import erasing, erasing_delete, keep_old_values
from tests.simulation.support.erasure_orders import (
    SET_ID,
    as_application,
    create,
    erase_page,
    erase_subject,
    holders,
    states_after,
)
from tests.simulation.support.nodes import on
from tests.support.memory import MemoryEngine


async def order_erasure_of_shop(node):
    found = await node.erasures.search(SearchRequest("shop", None, None), 2)
    order = node.erasures.new_order(found, is_urgent=True)
    await node.erasures.send_order(order, found, 2)
    return order.id.hex()


@pytest.mark.parametrize("kind", ["subject", "set"])
@pytest.mark.parametrize("step", ["destroy_dropped_keys", "erase_deleted_from_disk"])
@simulated(erasing())
async def test_erasure_fails_while_files_cannot_be_rewritten(cluster, kind, step):
    await create(cluster, "a1", "secret", "ann", key="k", quorum=3)
    for machine in cluster.alive():
        machine.serving.replica.erasure_marks.mark_row(HINT_PREFIX)
    with patch.object(MemoryEngine, step, side_effect=DiskErasureFailed("IO")):
        if kind == "set":
            await erase_page(cluster, "a1", 0, [DocumentToErase(key="k")])
            job = SET_ID, 1
        else:
            job = (await erase_subject(cluster, "a1", "ann")).erasure, None
        assert await states_after(cluster, 2, "a1", *job) == dict.fromkeys(cluster.nodes, "failed")
    assert await states_after(cluster, 3, "a1", *job) == {}


@simulated(erasing())
async def test_set_fails_on_a_node_that_cannot_erase_a_record(cluster):
    await create(cluster, "a1", "secret", key="k", quorum=3)
    error = UnsupportedFormat("a later release wrote this record")
    cluster.nodes["a2"].serving.replica.erase_stored_record = Mock(side_effect=error)
    await erase_page(cluster, "a1", 0, [DocumentToErase(key="k")])
    assert await states_after(cluster, 2, "a1", SET_ID, 1) == {"a2": "failed"}


@simulated(erasing())
async def test_erasure_of_a_tenant_fails_on_a_node_with_an_unreadable_block(cluster):
    """Nothing shows that the block has only another tenant's document."""
    document_id = await create(cluster, "a1", "secret", tenant="bank", quorum=3)
    cluster.nodes["a2"].disk.damaged.add(record_key(document_id))
    erasure = await on(cluster, "a1", order_erasure_of_shop)
    assert await states_after(cluster, 0.9, "a1", erasure) == {"a2": "failed"}


@simulated(erasing(tombstone_retention_s=20))
async def test_old_document_of_a_key_is_erased_only_by_replicas_that_serve_reads(cluster):
    """On any other replica it may be a stale copy, whose tombstone would erase its successor."""
    keep_old_values(cluster)
    await create(cluster, "a1", "secret", tenant="shop", key="k", quorum=3)
    await asyncio.sleep(20)
    with patch.object(cluster.nodes["a2"].serving.replica.states, "may_read", return_value=False):
        erasure = await on(cluster, "a1", order_erasure_of_shop)
        assert await states_after(cluster, 0.9, "a1", erasure) == {"a2": "running"}
        query = ProgressQuery(bytes.fromhex(erasure), None)
        reports = await on(cluster, "a1", lambda node: node.erasures.poll(query, 2))
        assert not reports["a2"].is_dry_run
    assert await states_after(cluster, 3, "a1", erasure) == {}
    assert holders(cluster, "secret") == []


@simulated(erasing())
async def test_application_sees_no_complete_erasure_while_an_old_database_exists(cluster):
    await create(cluster, "a1", "secret", "ann", quorum=3)
    erasure = (await erase_subject(cluster, "a1", "ann")).erasure
    assert await states_after(cluster, 2, "a1", erasure) == {}
    for old in ([], ["db.old"]):
        with patch.object(MemoryEngine, "old_database_directories", return_value=old):
            seen = await as_application(
                cluster, "a1", "subject_erasure", "", bytes.fromhex(erasure)
            )
        assert seen.is_complete == (not old)


@simulated(erasing())
async def test_request_that_has_passed_its_deadline_erases_nothing(cluster):
    """Its caller may have repeated it, and created documents since."""
    keep_old_values(cluster)
    await create(cluster, "a1", "secret", "ann", quorum=3)

    async def erase_too_late(node):
        subject_hash = node.subject_hasher("").hash("ann")
        with pytest.raises(Unavailable, match="nothing was erased"):
            await node.erasures.erase_subject("", subject_hash, node.clock.monotonic_s())

    await on(cluster, "a1", erase_too_late)
    await asyncio.sleep(1)
    assert len(holders(cluster, "secret")) == 3


@simulated(erasing())
async def test_backup_still_finds_a_deleted_document_after_its_index_was_rewritten(
    cluster, tmp_path
):
    first, second = [await cluster.create("a1", f"<{n}>", write=3) for n in ("first", "second")]
    await backed_up(cluster, tmp_path)
    await cluster.delete("a1", second.document_id, write=3)
    for created in (first, second):
        traces = {"content": created.stored_document.content}
        assert search(tmp_path, traces)
        await erasing_delete(cluster, "a1", created.document_id)
        await asyncio.sleep(0.1)
        await backed_up(cluster, tmp_path)
        assert not search(tmp_path, traces)


@pytest.mark.parametrize("stale", ["a1", "a3"])
@simulated(SETTINGS)
async def test_backup_drops_an_earlier_generation_that_one_replica_keeps(cluster, tmp_path, stale):
    await asyncio.sleep(10)
    key = Key(cluster)
    await key.create(ttl_s=3600)
    await backed_up(cluster, tmp_path)
    await key.create(nodes=[name for name in cluster.nodes if name != stale])
    await backed_up(cluster, tmp_path)
    assert not search(tmp_path, key.traces[0])
