"""``stele erase`` and ``stele recover`` act on one generation of a reused key."""

import asyncio

import pytest
from msgspec.structs import replace

from cluster.backup.format.reading import open_backup
from cluster.backup.restore.exporting import ExportFormat, loses_key
from kvnode.admin.lookup import serve_lookup
from kvnode.admin.recovery import recover_deleted_document
from kvnode.errors import AdminRequestRefused
from kvnode.model.attributes import decode_attributes
from kvnode.topology.ids import parse_document_id
from kvnode.views.erasure import DocumentToErase, LookupRequest
from tests.simulation.clocks import HOUR_S, NOTICED_S, jump
from tests.simulation.run import simulated
from tests.simulation.support.backups import backed_up
from tests.simulation.support.erasure import keep_old_values, traces
from tests.simulation.support.erasure_orders import erase_page
from tests.simulation.support.key_erasure import ID, KEY, QUORUMS, SETTINGS, finish, request_erasure
from tests.simulation.support.nodes import on


async def value(cluster):
    return (await cluster.get("a3", KEY, QUORUMS)).stored_document.content


@pytest.mark.parametrize("poll", [{"generation": 1}, {}], ids=["this release", "older client"])
@simulated(SETTINGS)
async def test_erasure_covers_earlier_generations_and_spares_one_that_starts_meanwhile(
    cluster, poll
):
    """One replica is down throughout, so it keeps generation 0, and hints hold generation 1."""
    keep_old_values(cluster)
    stale = "a4"
    assert stale in cluster.owners(ID)
    first = await cluster.put("a1", KEY, "first secret", QUORUMS)
    await asyncio.sleep(0.5)
    await cluster.lose(stale)
    await cluster.delete_key("a1", KEY, QUORUMS)
    second = await cluster.put("a1", KEY, "second secret", QUORUMS)
    receipt = await request_erasure(cluster)
    assert (receipt.result, receipt.generation) == ("erased", 1)
    # Without the generation, a poll can tell a later document only by its time.
    await cluster.put("a1" if poll else "a2", KEY, "third secret", QUORUMS)

    receipt = await finish(cluster, receipt, **poll)
    assert receipt.generation == 1
    assert [node.node for node in receipt.nodes if node.state != "confirmed"] == [stale]
    assert traces(cluster.alive(), first) == traces(cluster.alive(), second) == []
    assert traces([cluster.nodes[stale]], first)

    await cluster.restart(stale)
    receipt = await request_erasure(cluster, generation=1)
    assert receipt.result == "already_erased"
    receipt = await finish(cluster, receipt, generation=1)
    assert {node.state for node in receipt.nodes} == {"confirmed"}
    assert traces(cluster.alive(), first) == traces(cluster.alive(), second) == []
    assert await value(cluster) == b"third secret"


@simulated(SETTINGS)
async def test_erasure_of_a_generation_that_does_not_exist_yet_is_rejected(cluster):
    await cluster.put("a1", KEY, "first", QUORUMS)
    await cluster.take_key("a1", KEY)
    await cluster.put("a1", KEY, "second", QUORUMS)
    request = LookupRequest(key=KEY, with_generation=True)
    assert (await on(cluster, "a4", lambda node: serve_lookup(node, request))).generation == 1
    with pytest.raises(AdminRequestRefused, match="has generation 2; the newest is 1"):
        await request_erasure(cluster, generation=2)
    assert await value(cluster) == b"second"


@simulated(SETTINGS)
async def test_only_the_newest_generation_can_be_recovered(cluster):
    async def recover():
        view = await on(cluster, "a2", lambda node: recover_deleted_document(node, "", ID, b"", ""))
        new_id = parse_document_id(view.id)
        await asyncio.sleep(0.5)
        return view, cluster.nodes[cluster.owners(new_id)[0]].stored(new_id).create

    for generation, content in enumerate(("first", "second")):
        await cluster.put("a1", KEY, content, QUORUMS)
        reused = ".*generation 1 of its key, and reusing the key has erased" * generation
        with pytest.raises(AdminRequestRefused, match=f"is not deleted{reused}"):
            await recover()
        await cluster.delete_key("a1", KEY, QUORUMS)
        view, copy = await recover()
        assert (view.generation, copy.content, copy.generation) == (generation, content.encode(), 0)
        assert decode_attributes(copy.attributes).key is None
        assert await recover() == (view, copy)


@simulated(SETTINGS)
async def test_export_counts_no_lost_key_for_a_recovered_copy(cluster, tmp_path):
    await cluster.put("a1", KEY, "first", QUORUMS)
    await cluster.delete_key("a1", KEY, QUORUMS)
    view = await on(cluster, "a2", lambda node: recover_deleted_document(node, "", ID, b"", ""))
    await backed_up(cluster, tmp_path)
    (copy,) = (line for line in open_backup(tmp_path).newest_records() if line.id == view.id)
    assert not any(loses_key(copy, file_format) for file_format in ExportFormat)


@simulated(SETTINGS)
async def test_recovery_by_release_0_3_can_be_repeated(cluster, monkeypatch):
    def recover(node):
        return recover_deleted_document(node, "", ID, b"", "")

    def copy_of_release_0_3(record, now_ms):
        return replace(record.create, created_at_ms=now_ms, attributes=b"")

    await cluster.put("a1", KEY, "first", QUORUMS)
    await cluster.delete_key("a1", KEY, QUORUMS)
    with monkeypatch.context() as patch:
        patch.setattr("kvnode.admin.recovery.copy_without_key", copy_of_release_0_3)
        first = await on(cluster, "a2", recover)
    assert await on(cluster, "a3", recover) == first


@pytest.mark.slow
@pytest.mark.parametrize("ahead_s", [0, HOUR_S])
@simulated(SETTINGS)
async def test_replay_spares_a_later_document_that_has_inherited_a_future_date(cluster, ahead_s):
    """A receipt has no generation if its first run could not read all replicas."""
    await asyncio.sleep(6)
    jump(cluster, ahead_s)
    await asyncio.sleep(NOTICED_S)
    await cluster.put("a1", KEY, "earlier", QUORUMS)
    jump(cluster, -ahead_s)
    await asyncio.sleep(NOTICED_S)
    await cluster.delete_key("a1", KEY, QUORUMS)
    cutoff_ms = cluster.nodes["a1"].clock.wall_ms()
    await asyncio.sleep(20)
    await cluster.put("a1", KEY, "later", QUORUMS)
    selector = DocumentToErase(key=KEY, created_until_ms=cutoff_ms)
    erased = await erase_page(cluster, "a1", 0, [selector], is_replay=True)
    await asyncio.sleep(1)
    assert not any(node.stored(ID) and node.stored(ID).tombstone for node in cluster.alive())
    assert await value(cluster) == b"later"
    assert erased[0].remaining == 1
