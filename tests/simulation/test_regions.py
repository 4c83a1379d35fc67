"""Cross-region replication: writes in one region reach the others, despite any faults.

``DiskWatch`` checks at every commit that the watermarks which a node sends are true (I20), and
``level`` that in the end all owners in all regions hold the same.
"""

import asyncio

import pytest

from docservice.outcomes import DocumentDeleted, DocumentNotFound
from kvnode.errors import IdempotencyKeyReused, StoreError, Unavailable, WriteTimeout
from kvnode.replica.outbox import CURSOR_ROW
from kvnode.storage.keys import outbox_cursor_key
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import (
    AntiEntropySettings,
    RegionSettings,
)
from tests.simulation.cluster import settings_of
from tests.simulation.convergence import ended, level
from tests.simulation.run import simulated
from tests.simulation.support.failback import settled
from tests.simulation.support.regions import (
    COMPARED,
    LEVELLED,
    SHIPPED,
    SHORT,
    TWO,
    A,
    B,
    logged,
    vetoes,
)


@simulated(TWO, seeds=2)
async def test_replication_watermark_is_durable_before_it_is_sent_to_another_region(cluster):
    """Otherwise a power cut could make the node log writes older than a watermark that it sent."""
    told = {}
    for name in A:
        cluster.nodes[name].commit_latency_s = (0.3, 0.4)
    for _ in range(500):
        await asyncio.sleep(0.01)
        for name in A:
            row = cluster.nodes[name].disk.values.get(
                outbox_cursor_key("b"), bytes(CURSOR_ROW.size)
            )
            kept_ms = CURSOR_ROW.unpack(row)[-1]
            for peer in B:
                heard_ms = cluster.nodes[peer].serving.watermarks.node_watermark_ms(NodeId(name))
                assert heard_ms <= kept_ms, f"{name} has told {peer} what is not on its disk"
                told[heard_ms] = None
    assert len(told) > len(A)


@simulated(TWO, seeds=3)
async def test_crashed_coordinator_ships_acknowledged_writes_after_restart(cluster):
    """The outbox entry is as durable as the record. Until it ships, the watermark stays behind."""
    cluster.cut_off("b")
    created = [await cluster.create("a1", f"document {number}") for number in range(5)]
    cluster.power_off("a1")
    await cluster.heal()
    await asyncio.sleep(3)
    told = cluster.nodes["b1"].serving.watermarks.region_watermark_ms("a")
    assert all(one.stored_document.created_at_ms >= told - 10_000 for one in created)
    assert logged(cluster) >= 5
    await cluster.restart("a1")
    await level(cluster)
    for one in created:
        await cluster.read("b1", one.document_id, read=2)
    assert cluster.nodes["a2"].serving.replica.records.count == 5


@simulated(TWO, seeds=3)
async def test_batch_is_resent_if_its_receiver_crashes(cluster):
    """Everything that the receiver had stored is sent again, to another node."""
    cluster.cut_off("b")
    for number in range(40):
        await cluster.create("a1", f"document {number}")
    await cluster.heal()
    await asyncio.sleep(cluster.loop.stream("death").uniform(0, 0.3))
    cluster.power_off("b1")
    await asyncio.sleep(1)
    for number in range(10):
        await cluster.create("a2", f"another {number}")
    await cluster.until(
        lambda: not cluster.nodes["a1"].serving.replica.outbox.backlog_count("b"), 20, "not shipped"
    )
    await cluster.restart("b1")
    await level(cluster)


@pytest.mark.long  # the ablations need it
@simulated(
    settings_of(regions="ab", between=RegionSettings(ship_interval_s=0.1, outbox_bytes_max=400)),
    seeds=2,
)
async def test_outbox_overflow_schedules_and_completes_repairs(cluster):
    """Nothing is lost silently: anti-entropy finds the writes that the outbox dropped."""
    cluster.cut_off("b")
    for number in range(60):
        await cluster.create(A[number % 3], f"document {number}")
    await cluster.until(
        lambda: all(
            not cluster.nodes[name].serving.replica.outbox.exceeds_size_limit for name in A
        ),
        10,
        "still too much",
    )
    assert sum(cluster.nodes[name].serving.replica.outbox.dropped_count for name in A) > 20
    # The pending repairs are on disk by then.
    cluster.power_off("a2")
    cluster.nodes["a2"].start()
    assert any(cluster.nodes[name].serving.replica.outbox.pending_repairs("b") for name in A), (
        "none is owed"
    )
    await cluster.heal()
    await level(cluster)
    assert cluster.nodes["b1"].serving.replica.records.count == 60


@pytest.mark.long  # the ablations need it
@simulated(
    settings_of(5, regions="ab", between=RegionSettings(ship_interval_s=0.1, outbox_bytes_max=400)),
    seeds=2,
)
async def test_overflowing_cross_region_outbox_keeps_a_write_that_is_stored_only_as_a_hint(cluster):
    """This holds however full the outbox is, as no repair can find a write that no replica has."""
    owners, holder = ("a3", "a4", "a5"), "a1"
    keys = [key for _, key in zip(range(10), cluster.keys_of(*owners), strict=False)]
    cluster.cut_off("b")
    others = [name for name in cluster.machines if name != holder]
    cluster.loop.network.partition([holder], others)
    up = cluster.nodes[holder].serving.is_up
    await cluster.until(lambda: not any(up(NodeId(one)) for one in owners), 10, "still up")
    for key in keys:
        await cluster.create(holder, key, key=key)
    outbox = cluster.nodes[holder].serving.replica.outbox
    await asyncio.sleep(5)
    assert outbox.backlog_count("b") == len(keys)
    assert outbox.exceeds_size_limit
    await cluster.heal()
    await level(cluster)


@simulated(
    settings_of(
        5,
        regions="ab",
        between=RegionSettings(ship_interval_s=0.1, compare_interval_s=1.0, outbox_bytes_max=1000),
        antientropy=AntiEntropySettings(interval_s=1.0),
        lifecycle=SHORT,
    ),
    seeds=2,
)
async def test_overflowing_outbox_drops_entries_of_purged_documents(cluster):
    """The replicas quarantine the stale copy, however long the other region is cut off."""
    holder, owners = "a1", ("a3", "a4", "a5")
    key = cluster.key_of(*owners)
    cluster.cut_off("b")
    created = await cluster.create(holder, "purged while a1 was away", key=key, write=3)
    cluster.kill(holder)
    await cluster.heal()
    await cluster.delete("a3", created.document_id, write=3)
    others = [machine for machine in cluster.nodes.values() if machine.name != holder]
    await cluster.until(
        lambda: not any(machine.stored(created.document_id) for machine in others), 60, "not purged"
    )
    cluster.cut_off("b")
    machine = cluster.nodes[holder]
    machine.start()
    await cluster.until(lambda: cluster.agree(holder, *owners), 10, "it does not start")
    for number in range(40):
        await cluster.create(holder, f"document {number}", key=f"key {number}")
    outbox = machine.serving.replica.outbox
    await cluster.until(
        lambda: not outbox.exceeds_size_limit,
        20,
        lambda: f"{outbox.largest_backlog_bytes} bytes wait",
    )
    await cluster.heal()
    await level(cluster)


@simulated(LEVELLED, seeds=3)
async def test_region_power_loss_during_a_batch_loses_no_write(cluster):
    """An acknowledgement means that a majority of the disks in that region has the write."""
    chance = cluster.loop.stream("power")
    for name in B:
        cluster.nodes[name].commit_latency_s = (0.1, 0.4)
    for _ in range(3):
        for number in range(8):
            await cluster.create("a1", f"document {number}")
        await asyncio.sleep(chance.uniform(0.1, 0.6))
        cluster.power_off(*B)
        await asyncio.sleep(1)
        await cluster.restart(*B)
    await level(cluster)


@simulated(COMPARED, seeds=2)
async def test_lost_outbox_schedules_a_full_cross_region_repair(cluster):
    """The unshipped writes are on other disks of the node's region, where repairs find them."""
    await level(cluster)
    cluster.cut_off("b")
    created = [await cluster.create("b1", f"document {n}", write=3) for n in range(8)]
    cluster.wipe("b1")
    cluster.nodes["b1"].start()
    await cluster.until(lambda: bool(cluster.nodes["b1"].events("node.rebuilt")), 60, "fenced")
    outbox = cluster.nodes["b1"].serving.replica.outbox
    assert len(outbox.pending_repairs("a")) == cluster.rings.partitions
    await cluster.heal()
    await level(cluster)
    for one in created:
        await cluster.read("a1", one.document_id, read=3)
    await cluster.until(
        lambda: bool(cluster.nodes["a1"].serving.watermarks.region_watermark_ms("b")),
        10,
        "it stands still",
    )


@simulated(COMPARED, seeds=2)
async def test_a_region_whose_disks_are_all_lost_is_rebuilt_from_another(cluster):
    """No node of that region knows that it had data, but the other region does."""
    created = [await cluster.create("b1", f"document {n}", write=3) for n in range(10)]
    await cluster.delete("a1", created[0].document_id, write=3)
    await level(cluster)
    cluster.wipe(*B)
    await cluster.create("a2", "meanwhile")
    for name in B:
        cluster.note(f"{name} starts")
        cluster.nodes[name].start()
    await cluster.until(lambda: _rebuilt(cluster), 60, "not rebuilt")
    await level(cluster)
    assert cluster.nodes["b1"].serving.replica.records.count == 11
    await cluster.until(
        lambda: all(cluster.nodes[name].serving.watermarks.region_watermark_ms("b") for name in A),
        10,
        "what b owes is not paid",
    )


def _rebuilt(cluster):
    """Whether every node of region b was fenced and has finished rebuilding."""
    machines = [cluster.nodes[name] for name in B]
    return all(machine.events("node.rebuilt") for machine in machines)


@simulated(COMPARED, seeds=2)
async def test_a_purge_waits_for_a_region_that_is_cut_off(cluster):
    """That region may lack the tombstone. Once it is back, the document is purged everywhere."""
    documents = [await cluster.create("b1", f"document {n}", write=3) for n in range(2)]
    await level(cluster)
    await cluster.delete("a1", documents[0].document_id, write=3)
    await level(cluster)
    cluster.cut_off("b")
    await cluster.delete("a1", documents[1].document_id, write=3)
    await asyncio.sleep(30)
    for machine in cluster.nodes.values():
        assert all(machine.stored(one.document_id) for one in documents)
    assert {reason for _, reason in vetoes(cluster)} <= {"outbox", "unreachable", "timeout"}
    assert {node[0] for node, reason in vetoes(cluster) if reason != "outbox"} <= {"b"}
    found = await cluster.read("b2", documents[1].document_id)
    assert found.stored_document.content == b"document 1"
    await cluster.heal()
    await level(cluster)
    await ended(cluster)
    for machine in cluster.nodes.values():
        assert not any(machine.stored(one.document_id) for one in documents)


@simulated(settings_of(regions="abc", between=SHIPPED), seeds=3)
async def test_shipped_writes_are_not_forwarded_to_a_third_region(cluster):
    """The coordinator ships each write once to each other region."""
    for number in range(30):
        via = ("a1", "b2", "c3")[number % 3]
        await cluster.create(via, f"document {number}", write=2)
    await asyncio.sleep(5)
    shipped = [
        shipping.shipped_count
        for machine in cluster.nodes.values()
        for shipping in machine.serving.background.shipping_by_region.values()
    ]
    assert sum(shipped) == 2 * 30
    await level(cluster)


@simulated(TWO, seeds=2)
async def test_new_document_is_readable_from_another_region(cluster):
    """The id is newer than this region's watermark, so the other region is queried before a 404."""
    for number in range(10):
        created = await cluster.create(A[number % 3], f"document {number}", write=2)
        try:
            found = await cluster.read(B[number % 3], created.document_id)
        except DocumentNotFound:
            pytest.fail("what one region has acknowledged is absent in the other")
        assert found.stored_document.content == f"document {number}".encode()
    asked = [cluster.nodes[name].serving.other_regions.found_count for name in B]
    assert sum(asked) > 0


THREE = settings_of(regions="abc", between=TWO.regions)


@simulated(THREE, seeds=2)
async def test_write_at_level_each_quorum_is_immediately_readable_in_every_region(cluster):
    """A quorum in each region returns it without asking another region.

    The same holds for deletes.
    """
    for number in range(5):
        created = await cluster.create(
            "a1", f"document {number}", write=2, sloppy=False, each_region=True
        )
        assert created.acks.acked >= created.acks.required == 6
        assert created.acks.copies == 9
        owners = cluster.owners(created.document_id)
        held = [cluster.nodes[name].stored(created.document_id) for name in owners]
        assert all(sum(map(bool, held[first : first + 3])) >= 2 for first in (0, 3, 6))
        await cluster.delete("b2", created.document_id, write=2, sloppy=False, each_region=True)
        with pytest.raises(DocumentDeleted):
            await cluster.read("c3", created.document_id, read=2)
    await level(cluster)


@simulated(TWO, seeds=2)
async def test_failed_request_at_level_each_quorum_reports_the_acks_of_every_region(cluster):
    """The first response is 504, as this region stored the write.

    Once the cut is known, it is 503.
    """
    there = await cluster.create("a1", "there", write=2)
    await level(cluster)
    cluster.cut_off("b")
    with pytest.raises(WriteTimeout, match=r"a reached its quorum, b 0 of 2"):
        await cluster.create("a1", "half", write=2, sloppy=False, each_region=True)
    with pytest.raises(Unavailable, match=r"a reached its quorum, b 0 of 2"):
        await cluster.read("a1", there.document_id, read=2, sloppy=False, each_region=True)
    await asyncio.sleep(8)
    with pytest.raises(StoreError, match="no node of region b") as refused:
        await cluster.create("a1", "nothing", write=2, sloppy=False, each_region=True)
    assert refused.value.outcome == "not_applied"
    await cluster.heal()
    await level(cluster)


@simulated(TWO, seeds=3)
async def test_conflicting_creates_never_both_succeed_if_one_coordinator_is_paused(cluster):
    """The paused create is the earlier one, so it would replace a create that was acknowledged."""
    cluster.nodes["b1"].clock.jump(-2.0)

    def create(via, number):
        return cluster.create(
            via, f"{via} {number}", key=f"{number}", write=2, sloppy=False, each_region=True
        )

    for number in range(12):
        late = asyncio.ensure_future(create("b1", number))
        await asyncio.sleep(number / 1000)
        cluster.pause("b1")
        prompt = asyncio.ensure_future(create("a1", number))
        await asyncio.wait([prompt], timeout=1.0)
        cluster.resume("b1")
        answers = await asyncio.gather(prompt, late, return_exceptions=True)
        refused = [one for one in answers if isinstance(one, BaseException)]
        assert all(isinstance(one, IdempotencyKeyReused | Unavailable) for one in refused)
        assert refused, "both bodies were acknowledged"
    await level(cluster)


def fence_all(cluster, name):
    """Fence all partitions, as for an old copy of the disk."""
    replica = cluster.nodes[name].serving.replica
    for partition in range(cluster.ring.partitions):
        replica.states.set_fenced(partition, True)


@simulated(TWO, seeds=2)
async def test_fenced_remote_replicas_do_not_count_towards_a_quorum(cluster):
    """Two of three remote replicas are being rebuilt. The third alone is not a quorum."""
    there = await cluster.create("a1", "there", write=2, sloppy=False, each_region=True)
    await level(cluster)
    with pytest.MonkeyPatch.context() as patch:
        for name in B[:2]:
            patch.setattr(cluster.nodes[name].serving.background.ledger, "_unfence", len)
            fence_all(cluster, name)
        with pytest.raises(Unavailable, match=r"a reached its quorum, b [01] of 2"):
            await cluster.read("a1", there.document_id, read=2, sloppy=False, each_region=True)
        with pytest.raises(WriteTimeout, match=r"a reached its quorum, b [01] of 2"):
            await cluster.create("a1", "half", write=2, sloppy=False, each_region=True)
    await level(cluster)
    found = await cluster.read("a1", there.document_id, read=2, sloppy=False, each_region=True)
    assert found.stored_document.content == b"there"


@simulated(settings_of(5, regions="ab", between=SHIPPED, partitions=8))
async def test_repair_for_a_lost_outbox_includes_a_delete_that_only_another_nodes_hint_has(cluster):
    """The hint is delivered after the first repairs, and no outbox has the delete any more."""
    coordinator, holder, owners = "a1", "a2", ("a3", "a4", "a5")
    await settled(cluster, cluster.nodes)
    documents = [await cluster.create("a3", f"document {number}") for number in range(20)]
    created = next(
        document
        for document in documents
        if set(cluster.owners_in_region("a", document.document_id)) == set(owners)
    )
    await level(cluster)
    cluster.cut_off("b")
    await cluster.lose(*owners)
    await asyncio.sleep(5)
    await cluster.delete(coordinator, created.document_id, write=2)
    deleted_ms = cluster.nodes[coordinator].clock.latest_ms()
    cluster.kill(holder)
    cluster.wipe(coordinator)
    cluster.loop.network.heal_all()
    for name in (coordinator, *owners):
        cluster.nodes[name].start()
    await asyncio.sleep(20)
    await cluster.restart(holder)
    watermarks = cluster.nodes["b1"].serving.watermarks
    await cluster.until(lambda: watermarks.region_watermark_ms("a") > deleted_ms, 30, "it stalls")
    for name in ("a3", "b1"):
        with pytest.raises(DocumentDeleted):
            await cluster.read(name, created.document_id, read=3)
