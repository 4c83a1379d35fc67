"""Wrong clocks lose no write, undo no delete, and remove nothing early."""

import asyncio
from functools import partial

import msgspec
import pytest

from docservice.operations.keys import object_quorums
from docservice.outcomes import DocumentDeleted
from kvnode.admin.health import findings_by_check
from kvnode.clocks.guard import EXACT_AFTER_MS
from kvnode.errors import AdminRequestRefused, ClockWrong, StoreError, Unavailable, WriteTimeout
from kvnode.model.record import Record, Tombstone
from kvnode.replica.lifecycle import PurgeState
from kvnode.rpc.operations import Op
from kvnode.store import WriteOptions, single_result_or_raise
from kvnode.topology.ids import uuid7
from kvnode.topology.settings import HintSettings, RegionSettings
from tests.simulation.clients import id_of_key
from tests.simulation.clocks import HOUR_S, NOTICED_S, YEAR_S, jump
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.convergence import differences, level, unready_reasons
from tests.simulation.histories import random_history
from tests.simulation.run import each_seed, simulated
from tests.simulation.support.interception import intercept
from tests.simulation.support.lifecycle import RETENTION_S, ending, holders, purged
from tests.simulation.support.nodes import guard_of

BOTH_WAYS = pytest.mark.parametrize(
    "seconds", [5 * HOUR_S, pytest.param(-5 * HOUR_S, marks=pytest.mark.long)]
)


def brief(nodes=3, **changes):
    """Return settings with one partition, and retention times of seconds instead of months."""
    settings = ending(nodes, partitions=1, hints=HintSettings(window_s=2.0))
    return msgspec.structs.replace(settings, **changes)


def two_regions():
    apart = settings_of(3, regions="ab", between=RegionSettings(ship_interval_s=0.2))
    return brief(node=apart.node, regions=apart.regions)


def unready(cluster):
    return [one.name for one in cluster.alive() if unready_reasons(one.serving)]


def codes(cluster, name):
    return [
        one.code
        for found in findings_by_check(cluster.nodes[name].serving).values()
        for one in found
    ]


async def settled(cluster):
    """Wait until every node has stored its first checkpoint, and check disks by true time."""
    cluster.watch.judge_by_true_time()
    await asyncio.sleep(EXACT_AFTER_MS / 1000 + 1.0)


async def purge_once(cluster):
    created = await cluster.create("a1", "purged before", write=3)
    await cluster.delete("a1", created.document_id, write=3)
    await purged(cluster, created.document_id)


async def attempt(request):
    """The result of a request; None if it failed."""
    try:
        return await request
    except StoreError:
        return None


async def is_deleted(cluster, document_id):
    with pytest.raises(DocumentDeleted):
        await cluster.read("a1", document_id, read=3)


@each_seed(4)
def test_invariants_hold_under_random_clock_faults(seed):
    """All invariants hold by true time, and I30 to I32 (``tests.simulation.clocks``)."""
    random_history("clocks", seed)


# One clock is wrong -----------------------------------------------------------------------------


@BOTH_WAYS
@pytest.mark.parametrize("name", ["a2", DOCS])
@simulated(brief())
async def test_server_with_a_wrong_clock_is_unready_until_corrected(cluster, name, seconds):
    await settled(cluster)
    expiring = await cluster.create("a1", "lives for an hour", ttl_s=3600, write=3)
    jump(cluster, seconds, name)
    await asyncio.sleep(NOTICED_S)
    assert unready(cluster) == [name] * (name != DOCS)
    for request in (
        partial(cluster.create, name, "rejected", ttl_s=60),
        partial(cluster.create, name, "rejected too", key="key"),
        partial(cluster.delete, name, expiring.document_id),
        partial(cluster.read, name, expiring.document_id),
    ):
        with pytest.raises(ClockWrong, match=r"its clock is 1[78],\d\d\d s (ahead of|behind)"):
            await request()
    # It is still a replica, and however long this lasts, it removes nothing.
    await cluster.create("a1", "on all three", ttl_s=3600, write=3, sloppy=False)
    await asyncio.sleep(RETENTION_S + 3.0)
    assert holders(cluster, expiring.document_id) == ["a1", "a2", "a3"]
    jump(cluster, -seconds, name)
    await asyncio.sleep(NOTICED_S)
    assert unready(cluster) == []
    await cluster.create(name, "accepted", ttl_s=60, write=3)
    await cluster.read(name, expiring.document_id)


@simulated(brief())
async def test_node_with_a_wrong_clock_still_serves_reads_of_documents_without_a_ttl(cluster):
    kept, gone = [await cluster.create("a1", text, write=3) for text in ("kept", "gone")]
    await cluster.delete("a1", gone.document_id, write=3)
    jump(cluster, YEAR_S, "a2")
    await asyncio.sleep(NOTICED_S)
    await cluster.read("a2", kept.document_id)
    with pytest.raises(DocumentDeleted):
        await cluster.read("a2", gone.document_id)
    # The native core would decide on expiry.
    assert not cluster.nodes["a2"].serving.coordinator.can_read_locally(0)
    with pytest.raises(AdminRequestRefused, match="correct the clock first"):
        await cluster.nodes["a2"].serving.clocks.accept_current_time()


@simulated(brief())
async def test_node_with_a_wrong_clock_does_not_decide_on_expiry(cluster):
    created = await cluster.create("a1", "lives for an hour", ttl_s=3600, write=3)
    jump(cluster, YEAR_S, "a2")
    await asyncio.sleep(NOTICED_S)
    with pytest.raises((ClockWrong, DocumentDeleted)) as raised:
        await cluster.read("a2", created.document_id)
    assert raised.type is ClockWrong, "I31: expired by a clock that is known to be wrong"


@simulated(brief(), seeds=2)
async def test_new_cluster_detects_a_backward_jump_during_its_first_outage(cluster):
    """The nodes lose power as soon as they have served a request."""
    await cluster.create("a1", "first", write=3)
    cluster.power_off(*cluster.nodes)
    jump(cluster, -HOUR_S)
    await cluster.restart(*cluster.nodes)
    assert all(guard_of(cluster, name).jump_ms < 0 for name in cluster.nodes)


@simulated(brief())
async def test_backward_jump_of_all_clocks_does_not_shorten_a_ttl(cluster):
    """No tombstone has been purged, so the replicas would accept a document of any age."""
    await settled(cluster)
    earlier = await cluster.create("a1", "before the jump", ttl_s=3600, write=3)
    jump(cluster, -HOUR_S / 2)
    await asyncio.sleep(NOTICED_S)
    later = await attempt(cluster.create("a1", "during the jump", ttl_s=3600))
    due_ms = earlier.stored_document.expires_at_ms
    assert later is None or later.stored_document.expires_at_ms >= due_ms, "I32: expires early"


@pytest.mark.parametrize("kind", ["delete", "create", "expiring create"])
@simulated(brief(4))
async def test_write_during_a_backward_clock_jump_is_not_lost(cluster, kind):
    """The node's next periodic clock check comes too late for this write."""
    await purge_once(cluster)
    for name in cluster.nodes:
        target = await cluster.create("a1", f"to be deleted via {name}", write=3)
        jump(cluster, -YEAR_S, name)
        if kind == "delete":
            done = await attempt(cluster.delete(name, target.document_id, write=3))
        else:
            ttl_s = 3600 if kind == "expiring create" else None
            done = await attempt(cluster.create(name, f"via {name}", ttl_s=ttl_s))
        jump(cluster, YEAR_S, name)
        await asyncio.sleep(NOTICED_S)
        if done and kind == "delete":
            await is_deleted(cluster, target.document_id)
        elif done:
            await cluster.read("a1", done.document_id, read=3)


@simulated(brief(4))
async def test_write_is_not_acknowledged_if_replicas_discard_it_as_too_old(cluster):
    """Such records come from a document service of an older release whose clock is behind."""
    await purge_once(cluster)
    target = await cluster.create("a1", "not deleted", key="key", write=3)
    machine, old_ms = cluster.nodes["a1"], target.stored_document.created_at_ms - 10**10
    old = Record(msgspec.structs.replace(target.stored_document, created_at_ms=old_ms))
    tombstone = Record(tombstone=Tombstone(old_ms, old_ms + 1000))

    async def write(document_id, record):
        deadline_s, options = machine.clock.monotonic_s() + 2.0, WriteOptions(1, sloppy=True)
        coordinator = machine.serving.coordinator
        single_result_or_raise(
            await coordinator.writes.start([(document_id, record)], options, deadline_s)
        )

    for pair in ((uuid7(old_ms, bytes(10)), old), (target.document_id, tombstone)):
        with pytest.raises(WriteTimeout):
            await cluster.loop.spawn(machine.process, write(*pair))


@BOTH_WAYS
@pytest.mark.parametrize("wiped", [False, True])
@simulated(brief())
async def test_a_node_that_starts_with_a_wrong_clock_is_never_ready(cluster, seconds, wiped):
    await settled(cluster)
    expiring = await cluster.create("a1", "lives for an hour", ttl_s=3600, write=3)
    await cluster.lose("a2")
    if wiped:
        cluster.wipe("a2")
    jump(cluster, seconds, "a2")
    cluster.nodes["a2"].start()
    for _ in range(150):
        await asyncio.sleep(0.02)
        assert cluster.nodes["a2"].node is None or "a2" in unready(cluster)
    await level(cluster)
    assert holders(cluster, expiring.document_id) == ["a1", "a2", "a3"]
    jump(cluster, -seconds, "a2")
    await asyncio.sleep(NOTICED_S)
    assert (unready(cluster), codes(cluster, "a2")) == ([], ["probation", "unwiped"] * wiped)
    await cluster.until_none(lambda: set(codes(cluster, "a2")) - {"unwiped"}, 30.0)


@BOTH_WAYS
@simulated(two_regions())
async def test_clock_jump_in_one_region_leaves_the_other_ready(cluster, seconds):
    await settled(cluster)
    jump(cluster, seconds, *cluster.region("b"))
    await asyncio.sleep(NOTICED_S)
    assert unready(cluster) == cluster.region("b")


@simulated(ending(partitions=1))
async def test_replicas_agree_on_a_delete_that_met_a_backward_jump(cluster):
    first, _, last = cluster.owners(id_of_key("k"))
    cluster.watch.judge_by_true_time()
    await cluster.put(first, "k", "secret", object_quorums(cluster.settings))
    other = await cluster.create(first, "its purge is due soon", write=3)
    await cluster.delete(first, other.document_id, write=3)
    await asyncio.sleep(RETENTION_S)
    cluster.cut_off(last)
    await asyncio.sleep(9)
    jump(cluster, -5 * HOUR_S, last)
    await attempt(cluster.delete(last, id_of_key("k"), erase=True))
    jump(cluster, 5 * HOUR_S, last)
    await cluster.heal()
    await asyncio.sleep(60)
    assert (differences(cluster), holders(cluster, other.document_id)) == ([], [])


# All clocks jump --------------------------------------------------------------------------------


@pytest.mark.parametrize("restarts", [False, True])
@simulated(brief())
async def test_forward_jump_of_all_clocks_removes_no_data(cluster, restarts):
    await settled(cluster)
    expiring = await cluster.create("a1", "lives for an hour", ttl_s=3600, write=3)
    deleted = await cluster.create("a1", "deleted", write=3)
    await cluster.delete("a1", deleted.document_id, write=3)
    jump(cluster, YEAR_S)
    if restarts:
        cluster.kill(*cluster.nodes)
        await cluster.restart(*cluster.nodes)
    await asyncio.sleep(6.0)
    assert unready(cluster) == []
    # If the new time is right, the expired content has outlived its deadline.
    assert codes(cluster, "a1") == ["downtime" if restarts else "clock-ahead", "erasure-overdue"]
    jump(cluster, -YEAR_S)
    await asyncio.sleep(NOTICED_S)
    assert (unready(cluster), codes(cluster, "a1")) == ([], [])
    await cluster.read("a2", expiring.document_id, read=3)
    await is_deleted(cluster, deleted.document_id)
    assert cluster.nodes["a1"].serving.replica.states.purge_progress() == []


@simulated(brief())
async def test_wiped_node_removes_no_data_during_an_unconfirmed_clock_jump(cluster):
    await settled(cluster)
    expiring = await cluster.create("a1", "lives for an hour", ttl_s=3600, write=3)
    jump(cluster, YEAR_S)
    cluster.wipe("a3")
    await cluster.restart("a3")
    await asyncio.sleep(8.0)
    assert holders(cluster, expiring.document_id) == ["a1", "a2", "a3"]


@pytest.mark.parametrize("operator", [False, True])
@simulated(brief())
async def test_cluster_that_was_off_for_a_month_serves_at_once_and_later_removes_expired_data(
    cluster, operator
):
    """Expired data is removed only after enough monotonic time, or a confirmation on any node."""
    await asyncio.sleep(EXACT_AFTER_MS / 1000)
    expiring = await cluster.create("a1", "lives for an hour", ttl_s=3600, write=3)
    cluster.kill(*cluster.nodes)
    jump(cluster, 30 * 24 * HOUR_S)
    await cluster.restart(*cluster.nodes)
    await asyncio.sleep(NOTICED_S)
    assert unready(cluster) == []
    await cluster.create("a1", "new", ttl_s=3600, write=3)
    assert holders(cluster, expiring.document_id)
    if operator:
        node = cluster.nodes["a2"]
        assert (
            await cluster.loop.spawn(node.process, node.serving.clocks.accept_current_time())
        ).jump_s > 1e6
    within_s = 4.0 if operator else RETENTION_S + 2.0
    await cluster.until_none(lambda: holders(cluster, expiring.document_id), within_s)


@simulated(brief())
async def test_restarting_one_node_is_not_treated_as_a_clock_jump(cluster):
    await settled(cluster)
    await cluster.lose("a2")
    await asyncio.sleep(15.0)
    await cluster.restart("a2")
    assert guard_of(cluster, "a2").jump_ms == 0


@simulated(brief())
async def test_writes_accepted_after_all_clocks_jump_back_are_not_lost(cluster):
    await purge_once(cluster)
    target = await cluster.create("a1", "to be deleted", write=3)
    jump(cluster, -YEAR_S)
    await asyncio.sleep(NOTICED_S)
    assert (unready(cluster), codes(cluster, "a1")) == ([], ["clock-back"])
    permanent = []
    for via in ("a1", DOCS):
        with pytest.raises(Unavailable, match="jumped back"):
            await cluster.create(via, f"brief, via {via}", ttl_s=3600)
        permanent.append(await cluster.create(via, f"permanent, via {via}", write=3))
    await cluster.delete("a2", target.document_id, write=3)
    jump(cluster, YEAR_S)
    await asyncio.sleep(RETENTION_S / 2)
    for created in permanent:
        await cluster.read("a3", created.document_id, read=3)
    await is_deleted(cluster, target.document_id)
    assert cluster.nodes["a1"].stored(target.document_id).tombstone.deleted_at_ms > (
        target.stored_document.created_at_ms - 5000
    )


@pytest.mark.parametrize("via", ["a1", DOCS])
@simulated()
async def test_expired_document_is_not_served_after_all_clocks_jump_back(cluster, via):
    await settled(cluster)
    created = await cluster.create("a1", "a secret", ttl_s=5, write=3)
    await asyncio.sleep(15)
    jump(cluster, -HOUR_S)
    await asyncio.sleep(NOTICED_S)
    for request in (partial(cluster.read, read=1), partial(cluster.read, read=3), cluster.take):
        with pytest.raises(DocumentDeleted):
            await request(via, created.document_id)
    jump(cluster, HOUR_S)


async def correct_clocks_during(cluster, op):
    """Set all clocks back, and correct them while a1's next requests of one kind are delayed."""
    await settled(cluster)
    jump(cluster, -HOUR_S)
    await asyncio.sleep(NOTICED_S)
    intercept(cluster, "a1", op, lambda send, _: cluster.loop.call_later(0.7, send))
    cluster.loop.call_later(0.01, jump, cluster, HOUR_S)


@simulated(brief())
async def test_create_is_not_lost_if_the_clocks_are_corrected_during_its_election(cluster):
    await correct_clocks_during(cluster, Op.PREPARE)
    with pytest.raises(Unavailable, match="jumped back"):
        await cluster.put("a1", "k", "value", object_quorums(cluster.settings), ttl_s=60)
    await asyncio.sleep(NOTICED_S)


@simulated(brief())
async def test_take_keeps_its_tombstone_if_the_clocks_are_corrected_while_it_waits(cluster):
    created = await cluster.create("a1", "a secret", write=3)
    await correct_clocks_during(cluster, Op.RESERVE)
    await cluster.take("a1", created.document_id)
    tombstone = cluster.nodes["a1"].stored(created.document_id).tombstone
    assert tombstone.deleted_at_ms >= created.stored_document.created_at_ms


@simulated(brief())
async def test_forward_clock_jump_does_not_expire_token_revocations(cluster):
    await settled(cluster)
    node = cluster.nodes["a1"].serving
    node.access.revoke("stolen", node.access_sync.now_s, 0)
    jump(cluster, 100 * YEAR_S)
    await asyncio.sleep(NOTICED_S)
    node.access.drop_expired(node.access_sync.now_s)
    assert "stolen" in node.access.revocation_cutoffs_s


# What a wrong clock leaves behind ---------------------------------------------------------------


def mark_ahead(cluster, newest_deleted_ms):
    """Set the purge marks that a one-year clock jump left in releases without a clock guard."""
    for machine in cluster.alive():
        replica = machine.serving.replica
        bucket = int(machine.clock.wall_ms() + 1000 * YEAR_S) // replica.lifecycle.bucket_ms
        replica.states.set_purge_state(0, PurgeState(bucket, bucket, newest_deleted_ms))


@pytest.mark.parametrize("deleted_ago_s", [60.0, -YEAR_S / 2])
@simulated(brief())
async def test_future_tombstone_purge_timestamp_is_reset_without_fencing_any_node(
    cluster, deleted_ago_s
):
    await settled(cluster)
    created = await cluster.create("a1", "deleted while a3 is down", write=3)
    mark_ahead(cluster, int(created.stored_document.created_at_ms - 1000 * deleted_ago_s))
    await asyncio.sleep(0.02)
    await cluster.lose("a3")
    await cluster.delete("a1", created.document_id, write=2, sloppy=False)
    await asyncio.sleep(8.0)
    await cluster.restart("a3")
    await level(cluster)
    await is_deleted(cluster, created.document_id)
    assert not any(one.events("node.fenced") for one in cluster.alive())
    new = await cluster.create("a3", "not taken for a stale copy", write=3, sloppy=False)
    await purged(cluster, created.document_id)
    await cluster.read("a2", new.document_id, read=3)


@simulated(brief())
async def test_no_tombstone_is_purged_early_while_the_purge_timestamp_is_in_the_future(cluster):
    """This happens before the mark is repaired, or while older nodes keep it in the future."""
    await settled(cluster)
    created = await cluster.create("a1", "deleted", write=3)
    for machine in cluster.alive():
        machine.serving.replica.states.reset_future_purge_progress = lambda: 0
    mark_ahead(cluster, 0)
    unknown = uuid7(created.stored_document.created_at_ms, bytes(10))
    for document_id in (created.document_id, unknown):
        await cluster.delete("a1", document_id, write=3)
    await asyncio.sleep(5.0)
    assert holders(cluster, created.document_id) == holders(cluster, unknown) == ["a1", "a2", "a3"]


@simulated(brief(hints=HintSettings(total_bytes_max=0)))
async def test_deleted_document_with_a_future_timestamp_is_not_resurrected(cluster):
    """The document is newer than every purged tombstone, yet it may have been purged itself."""
    await settled(cluster)
    jump(cluster, YEAR_S)
    await asyncio.sleep(NOTICED_S)
    created = await cluster.create("a1", "from the future", write=3)
    jump(cluster, -YEAR_S)
    await asyncio.sleep(NOTICED_S)
    await cluster.lose("a3")
    await cluster.delete("a1", created.document_id, write=2)
    await cluster.until(lambda: holders(cluster, created.document_id) == ["a3"], 60.0, "no purge")
    await cluster.restart("a3")
    await cluster.until_none(lambda: unready(cluster), 20.0)
    await asyncio.sleep(5.0)
    assert holders(cluster, created.document_id) == []


@simulated(two_regions())
async def test_future_replication_watermarks_are_rewound_after_the_clocks_are_corrected(cluster):
    await settled(cluster)
    jump(cluster, YEAR_S)
    await asyncio.sleep(NOTICED_S)
    jump(cluster, -YEAR_S)
    await asyncio.sleep(NOTICED_S)
    cluster.cut_off("b")
    await asyncio.sleep(5.0)
    created = await cluster.create("a1", "not in region b yet")
    with pytest.raises(Unavailable):
        await cluster.read("b1", created.document_id)
    assert cluster.nodes["a1"].serving.replica.outbox.watermark_ms("b") <= (
        created.stored_document.created_at_ms + 1000
    )


@simulated(brief())
async def test_an_id_from_the_future_does_not_slow_down_later_creates(cluster):
    await settled(cluster)
    jump(cluster, YEAR_S)
    await asyncio.sleep(NOTICED_S)
    future = (await cluster.create("a1", "from the future", write=3)).document_id
    jump(cluster, -YEAR_S)
    await asyncio.sleep(NOTICED_S)
    await cluster.lose("a3")
    await cluster.delete("a1", future, write=2)
    with pytest.raises(Unavailable):
        await cluster.delete("a1", uuid7((1 << 48) - 1, bytes(10)))
    cluster.kill("a1")
    await cluster.restart("a1", "a3")
    await asyncio.sleep(NOTICED_S)
    id_filter = cluster.nodes["a1"].serving.replica.records._id_filter
    assert id_filter.surely_absent(uuid7(cluster.nodes["a1"].clock.wall_ms(), b"\x55" * 10))
    await is_deleted(cluster, future)
