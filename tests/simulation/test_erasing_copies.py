"""An application's erasure also covers recovered copies and quarantined ones."""

import asyncio

import pytest

from docservice.operations.keys import object_quorums
from docservice.outcomes import DocumentDeleted
from kvnode.admin.recovery import recover_deleted_document
from kvnode.rpc.operations import Op
from kvnode.storage.keys import record_key
from kvnode.topology.ids import parse_document_id
from tests.simulation.clients import SAFE
from tests.simulation.cluster import DOCS
from tests.simulation.run import simulated
from tests.simulation.support import receipts
from tests.simulation.support.interception import intercept
from tests.simulation.support.key_erasure import ID, KEY, SETTINGS
from tests.simulation.support.nodes import on

QUORUMS = object_quorums(SETTINGS)


async def delete_and_recover(cluster, document_id):
    await cluster.delete("a1", document_id, write=SAFE)
    view = await on(
        cluster, "a1", lambda node: recover_deleted_document(node, "", document_id, b"", "")
    )
    await asyncio.sleep(1)
    return parse_document_id(view.id)


def has_content(cluster, document_id):
    records = (cluster.nodes[name].stored(document_id) for name in cluster.owners(document_id))
    return any(record.create is not None for record in records)


@pytest.mark.parametrize("via", ["a2", DOCS])
@pytest.mark.parametrize("key", [None, KEY])
@simulated(SETTINGS)
async def test_erasing_delete_erases_a_recovered_copy_and_the_copy_of_that(cluster, key, via):
    original = (await cluster.create("a1", "personal", key=key, write=3)).document_id
    copy = await delete_and_recover(cluster, original)
    second = await delete_and_recover(cluster, copy)
    assert has_content(cluster, second)
    await cluster.delete(via, original, write=SAFE, erase=True)
    assert not any(has_content(cluster, each) for each in (original, copy, second))


@simulated(SETTINGS)
async def test_erasing_delete_spares_the_copy_of_a_keys_earlier_document(cluster):
    await cluster.put("a1", KEY, "first", QUORUMS)
    earlier = await delete_and_recover(cluster, ID)
    await cluster.put("a1", KEY, "second", QUORUMS)
    later = await delete_and_recover(cluster, ID)
    await cluster.delete_key("a2", KEY, QUORUMS, erase=True)
    assert (has_content(cluster, earlier), has_content(cluster, later)) == (True, False)


@simulated(SETTINGS)
async def test_erasing_a_live_document_reads_no_other_replica(cluster):
    document_id, reads = (await cluster.create("a1", "live", write=3)).document_id, []
    via = cluster.owners(document_id)[0]
    await asyncio.sleep(3)
    intercept(cluster, via, Op.FETCH, lambda send, peer: (reads.append(peer), send()))
    await cluster.delete(via, document_id, write=SAFE, erase=True)
    assert reads == []
    with pytest.raises(DocumentDeleted):
        await cluster.read(via, document_id)


@receipts.with_erasers(
    erasure_deadline_s=4, tombstone_retention_s=8, purge_bucket_s=1, sweep_interval_s=1
)
async def test_erasure_of_a_subject_drops_its_quarantined_copy(cluster):
    node, created = cluster.nodes["a1"], await receipts.create(cluster, "a1", "old", write=3)
    key, quarantine = record_key(created.document_id), node.serving.replica.quarantine
    encoded = node.disk.values[key]
    await cluster.delete("a1", created.document_id)
    await cluster.until_none(lambda: [m.name for m in cluster.alive() if key in m.disk.values], 60)
    node.process.context.copy().run(quarantine.add, created.document_id, encoded)
    await cluster.until(lambda: quarantine.state_of(created.document_id) == "orphan", 60, "orphan")
    await receipts.complete(cluster, receipts.start(cluster, "application", "a2"))
    assert not any(m.serving.replica.quarantine.copies(b"", 1) for m in cluster.alive())
