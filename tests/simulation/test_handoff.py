"""Hinted handoff: writes that a node missed reach it, whatever happens on the way."""

import asyncio
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from kvnode.errors import WriteTimeout
from kvnode.rpc.operations import Op
from kvnode.services.repair import handoff
from kvnode.storage.keys import PENDING_REPAIR_PREFIX, parse_pending_repair_key, record_key
from kvnode.topology.ids import partition_of
from kvnode.topology.settings import HintSettings
from tests.simulation.catching_up import staying_behind
from tests.simulation.cluster import settings_of
from tests.simulation.convergence import delivered, hints, settle
from tests.simulation.run import simulated
from tests.simulation.support.repairs import create_while_down
from tests.support.handoff import A2, A4, SHARES, Region
from tests.support.owners import Fate, virtually

WINDOW_S = 5.0


@simulated(seeds=2)
async def test_hints_are_delivered_when_the_target_returns(cluster):
    """Once the target has the writes, the hints are removed and counted (scenario 1)."""
    missed = await create_while_down(cluster, "a3", count=3)
    book = cluster.nodes["a1"].serving.replica.hints
    assert book.stored_count == len(missed)
    await cluster.restart("a3")
    await settle(cluster)
    for document_id in missed:
        assert cluster.nodes["a3"].stored(document_id) is not None
    assert (book.created_count, book.delivered_count, book.stored_count) == (3, 3, 0)
    # Their removal is durable by then.
    await asyncio.sleep(0.1)
    logged = cluster.nodes["a1"].events("hint.delivered")
    assert sum(line.fields["hints"] for line in logged) == len(missed)


@simulated(seeds=2)
async def test_hint_updated_during_delivery_is_delivered_again(cluster):
    """The target acknowledges what was sent, not what the hint contains by now."""
    (document_id,) = await create_while_down(cluster, "a3")
    target = cluster.nodes["a3"]
    target.commit_latency_s = (0.5, 0.5)
    target.start()
    # Otherwise the tombstone could join the same commit.
    key = record_key(document_id)
    await cluster.until(lambda: key in target.under_way, 10.0, "nothing was sent")
    # The target is too slow for this deadline, so the holder adds the tombstone to its hint.
    with pytest.raises(WriteTimeout):
        await cluster.delete("a1", document_id, write=3, timeout_s=0.1)
    stored = target.stored(document_id)
    await cluster.until(lambda: target.stored(document_id) != stored, 2.0, "no commit")
    # The first delivery has been acknowledged by then.
    await asyncio.sleep(0.1)
    assert cluster.hints_of("a1", "a3", document_id)
    await settle(cluster)
    record = target.stored(document_id)
    assert record.tombstone is not None


@pytest.mark.long  # the ablations need it
@simulated(seeds=2)
async def test_hints_survive_a_restart_of_their_holder(cluster):
    """The hints are in the holder's database, and are counted again at startup."""
    missed = await create_while_down(cluster, "a3", count=2)
    cluster.kill("a1")
    await cluster.restart("a1")
    assert cluster.nodes["a1"].serving.replica.hints.stored_count == len(missed)
    await cluster.restart("a3")
    await settle(cluster)
    for document_id in missed:
        assert cluster.nodes["a3"].stored(document_id) is not None


@pytest.mark.long  # the ablations need it
@patch.object(handoff, "HINTS_PER_BATCH", 2)
@simulated(settings_of(hints=HintSettings(window_s=WINDOW_S)), seeds=2)
async def test_expired_hints_are_dropped_and_a_repair_is_scheduled_for_their_target(cluster):
    """The target is still down. Hints are scanned in rounds, because newer ones may sort first."""
    old = await create_while_down(cluster, "a3", count=9)
    await asyncio.sleep(WINDOW_S - 1.0)
    young = [await cluster.create("a1", f"young {n}", write=2) for n in range(9)]
    book = cluster.nodes["a1"].serving.replica.hints
    assert book.stored_count == len(old) + len(young)
    await asyncio.sleep(2.0)
    assert (book.dropped_counts["expired"], book.stored_count) == (len(old), len(young))
    assert not any(cluster.hints_of("a1", "a3", document_id) for document_id in old)
    assert cluster.nodes["a1"].events("hint.dropped")
    rows = [
        key for key in cluster.nodes["a1"].disk.sorted_keys if key.startswith(PENDING_REPAIR_PREFIX)
    ]
    partitions = {partition_of(document_id, cluster.ring.partitions) for document_id in old}
    assert [*map(parse_pending_repair_key, rows)] == [
        ("a3", partition) for partition in sorted(partitions)
    ]
    await cluster.restart("a3")
    await cluster.until_none(lambda: hints(cluster), 10.0)
    assert book.delivered_count == len(young)


@pytest.mark.long  # the ablations need it
@simulated(settings_of(5, hints=HintSettings(window_s=WINDOW_S)), seeds=2)
async def test_document_stored_only_as_hints_is_not_lost_when_the_hints_expire(cluster):
    """Every replica was down for longer than the hint window, so only hints have the write (I1).

    When the owners are back, the hints go to them before they are dropped.
    """
    owners = ("a1", "a2", "a3")
    await cluster.lose(*owners)
    created = await cluster.create("a4", "on hints alone", key=cluster.key_of(*owners))
    await asyncio.sleep(2 * WINDOW_S)
    await cluster.restart(*owners)
    await cluster.until(
        lambda: not cluster.nodes["a4"].serving.replica.hints.stored_count,
        2 * WINDOW_S,
        "held still",
    )
    found = await cluster.read("a1", created.document_id, read=3)
    assert found.stored_document.content == b"on hints alone"


@pytest.mark.long  # the ablations need it
@patch.object(handoff, "HINTS_PER_BATCH", 2)
@staying_behind
@simulated(seeds=2)
async def test_rejected_hints_do_not_block_other_hints(cluster):
    """The target rejects a whole batch, which is skipped and retried in the next round."""
    created = [await cluster.create("a1", f"document {n}", write=3) for n in range(6)]
    await cluster.lose("a3")
    for answer in created:
        await cluster.delete("a1", answer.document_id, write=2)
    in_turn = sorted((answer.document_id for answer in created), key=record_key)
    refused, accepted = in_turn[:2], in_turn[2:]
    for document_id in refused:
        cluster.nodes["a3"].damage(document_id)
    await cluster.restart("a3")
    book = cluster.nodes["a1"].serving.replica.hints
    await cluster.until(
        lambda: book.stored_count == 2, 5.0, lambda: f"{book.stored_count} are held"
    )
    assert book.delivered_count == len(accepted)
    assert all(cluster.hints_of("a1", "a3", document_id) for document_id in refused)
    for document_id in refused:
        # The damage was healed before.
        cluster.nodes["a3"].damage(document_id)
    await cluster.until_none(lambda: hints(cluster), 60.0)
    await settle(cluster)


async def stop(cluster, name):
    """Stop a node as an operator does. Returns how long that took."""
    began_s = cluster.loop.time()
    machine = cluster.nodes[name]
    cluster.disturb(name)
    stopping = cluster.loop.spawn(machine.process, machine.serving.stop())
    await cluster.until(stopping.done, 30.0, f"{name} does not stop")
    stopping.result()
    cluster.kill(name)
    return cluster.loop.time() - began_s


@simulated(seeds=2)
async def test_stopping_node_hands_off_its_hints_first(cluster, monkeypatch):
    """The node may stay down for a long time, and no other node may have the writes."""
    monkeypatch.setattr(handoff.Handoff, "interval_s", 1000.0)
    missed = await create_while_down(cluster, "a3", count=3)
    await cluster.restart("a3")
    assert cluster.nodes["a1"].serving.replica.hints.stored_count == len(missed)
    await stop(cluster, "a1")
    for document_id in missed:
        assert cluster.nodes["a3"].stored(document_id) is not None
        assert not cluster.hints_of("a1", "a3", document_id)


@virtually
async def test_hints_are_not_scanned_or_sent_again_while_their_target_is_unresponsive():
    """Only one batch is in flight to the target."""
    region = Region()
    region.wire.fates = {A2: Fate.HANGS, A4: Fate.DOWN}
    for target in (A2, A4):
        await region.miss(target, 3, SHARES[target])
    looked, behind = [], region.book.page_for_target
    region.book.page_for_target = lambda target, *rest: (
        looked.append(target) or behind(target, *rest)
    )
    await region.run(4.5)
    assert (region.wire.sent, sorted(looked)) == ([(A2, Op.MERGE)], [A2, A4])


@virtually
async def test_backoff_resets_after_a_successful_delivery():
    """After the next failure, the first pause is short again."""
    region = Region()
    for fate in (Fate.GONE, Fate.ANSWERS, Fate.GONE):
        region.wire.fates = {A2: fate}
        await region.miss(A2, 1)
        await region.run(1.2)
    waits = [fields["wait_s"] for event, fields in region.events if event == "handoff.postponed"]
    assert waits == [0.5, 1.0, 0.5, 1.0]


@virtually
async def test_each_batch_is_logged_and_within_the_size_budget():
    """The log also shows whether any hint went to a node other than its original target."""
    region = Region()
    await region.miss(A2, 5)
    size_bytes = region.book.held_bytes // 5
    region.handoff._background_throttle = SimpleNamespace(
        allowed_bytes=lambda *_: 2 * size_bytes, spend_bytes=lambda *_: None
    )
    await region.run(0.5)
    await region.miss(A4, 1, SHARES[A4])
    await region.miss(A4, 1)
    await region.run(0.5)
    told = [{"target": A2, "hints": count} for count in (2, 2, 1)]
    told.append({"target": A4, "hints": 2, "moved": True})
    assert region.events == [("hint.delivered", one) for one in told]


@simulated()
async def test_check_of_delivery_waits_for_a_write_that_is_still_in_flight(cluster):
    """A replica that is slow to receive a write has neither the document nor a hint."""
    cluster.pause("a2")
    created = await cluster.create("a1", "in flight")
    cluster.loop.call_later(0.05, cluster.loop.resume, "a2")
    await delivered(cluster)
    assert cluster.nodes["a2"].stored(created.document_id) is not None


@simulated()
async def test_check_of_delivery_does_not_take_a_read_for_an_acknowledged_write(cluster):
    """A read at level one can return a document whose election is still being finished."""
    created = await cluster.create("a1", "only read", write=3)
    cluster.watch.acknowledged_ids.remove(created.document_id)
    await cluster.read("a1", created.document_id)
    assert not cluster.watch.acknowledged_ids
