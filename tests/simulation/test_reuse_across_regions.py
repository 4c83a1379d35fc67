"""A key's generations are counted in all regions, so that no region loses a value or a delete."""

import asyncio

import pytest

from docservice.consistency import DEFAULT_CONSISTENCY
from docservice.outcomes import DocumentDeleted
from kvnode.errors import IdempotencyKeyDeleted, RejectedByRegion, Unavailable
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.topology.settings import LifecycleSettings, RegionSettings
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.convergence import level
from tests.simulation.run import simulated
from tests.simulation.support.elections import STEP_S, Key, call_now
from tests.simulation.support.regions import COMPARED, LEVELLED
from tests.support.levels import quorums_at_level_one

KEY = "the key"
A, B = ("a1", "a2", "a3"), ("b1", "b2", "b3")
REUSING = Conditions(reuses_deleted_keys=True)
#: A TTL of one second has passed on every clock by then.
EXPIRED_S = 6.0
#: Expired records leave the disks within seconds.
SWEPT = settings_of(
    regions="ab", lifecycle=LifecycleSettings(purge_bucket_s=0.5, sweep_interval_s=0.5)
)


class Object(Key):
    """A key that is set as by ``PUT /objects/KEY``."""

    def __init__(self, cluster):
        super().__init__(cluster, KEY)
        self.quorums = quorums_at_level_one(cluster.settings)

    async def set(self, via, value, quorums=None, **how):
        return await super().set(via, value, quorums, create_only=False, **how)

    async def expire_everywhere(self):
        assert await self.set("a1", "long ago", ttl_s=1) == "created"
        await asyncio.sleep(EXPIRED_S)

    def hold_replication(self):
        for senders, receivers in ((A, B), (B, A)):
            for sender in senders:
                self.lose(sender, [Op.SHIP, Op.COMPARE], *receivers)


async def separate(cluster):
    cluster.cut_off("b")
    await asyncio.sleep(EXPIRED_S)


@pytest.mark.parametrize("via", ["a1", DOCS])
@simulated(LEVELLED)
async def test_only_a_reuse_at_the_default_level_needs_the_other_region(cluster, via):
    key = Object(cluster)
    await key.expire_everywhere()
    await separate(cluster)
    with pytest.raises(RejectedByRegion, match=r"region b reached 0 .*\?consistency=quorum"):
        await cluster.put(via, KEY, "refused", key.quorums)
    assert await key.get(via) is None
    await cluster.put(via, "unused", "first use", key.quorums)
    await cluster.create(via, "posted", key="also unused")
    assert (
        await key.set(
            via,
            "cached",
            quorums_at_level_one(
                cluster.settings, DEFAULT_CONSISTENCY._replace(consistency="quorum")
            ),
        )
        == "created"
    )
    assert await key.set(via, "other") == "exists"
    await cluster.delete(via, key.id)
    await cluster.heal()
    await level(cluster)


@simulated(LEVELLED)
async def test_region_without_a_majority_lets_a_put_fail_over(cluster):
    key = Object(cluster)
    cluster.kill(*A[1:])
    await asyncio.sleep(EXPIRED_S)
    with pytest.raises(Unavailable) as rejected:
        await cluster.put("a1", KEY, "first use", key.quorums)
    assert type(rejected.value) is Unavailable
    assert await key.set("b1", "first use") == "created"


@pytest.mark.parametrize("via", ["a1", "a2", "a3", "a4"])
@simulated(settings_of(4, regions="ab"))
async def test_delete_in_another_region_removes_a_reused_key_at_once(cluster, via):
    """One of these nodes is no replica, and forwards the put."""
    key = Object(cluster)
    await key.expire_everywhere()
    key.hold_replication()
    key.lose("a4", [Op.SHIP], *B, "b4")
    assert await key.set(via, "personal") == "created"
    await cluster.delete("b1", key.id, erase=True)
    await asyncio.sleep(2)
    assert (
        await key.get(
            "a1",
            quorums_at_level_one(
                cluster.settings, DEFAULT_CONSISTENCY._replace(consistency="each_quorum")
            ),
        )
        is None
    )


@simulated(LEVELLED)
async def test_replay_of_a_reuse_is_not_acknowledged_by_one_region(cluster):
    key = Object(cluster)
    await key.expire_everywhere()
    key.hold_replication()
    key.lose("a1", [Op.WRITE_HERE], *B)
    assert await key.set("a1", "personal") == "unknown"
    await separate(cluster)
    assert await key.set("a2", "personal") == "unavailable"
    await cluster.heal()
    await asyncio.sleep(2)
    assert await key.set("a2", "personal") == "unchanged"


@simulated(SWEPT)
async def test_region_that_has_only_voted_for_a_reuse_takes_no_first_document(cluster):
    """Region a has committed the reuse and is lost. Region b then removes the expired record."""
    key = Object(cluster)
    await key.set("a1", "first", ttl_s=4)
    await cluster.until(lambda: cluster.nodes["b1"].stored(key.id), 2.0, "not replicated")
    key.hold_replication()
    key.lose("a1", [Op.WRITE_HERE], *B)
    for _ in range(20):
        if (outcome := await key.set("a1", "brief", ttl_s=1)) != "exists":
            break
        await asyncio.sleep(0.5)
    assert outcome == "unknown"
    cluster.cut_off("b")
    await cluster.until(
        lambda: not any(cluster.nodes[name].stored(key.id) for name in B), 30.0, "still stored"
    )
    assert await key.set("b1", "put") == "unavailable"
    with pytest.raises(RejectedByRegion):
        await cluster.create("b2", "posted", key=KEY)
    await cluster.heal()
    await key.release(ops=(Op.SHIP, Op.COMPARE, Op.WRITE_HERE))
    await asyncio.sleep(2)
    assert await key.set("b1", "in the end") == "created"
    await level(cluster)


@pytest.mark.parametrize("when", ["before the expiry", "after the expiry"])
@simulated(LEVELLED)
async def test_delete_outlasts_the_ttl_of_the_first_document(cluster, when):
    key = Object(cluster)
    key.hold_replication()
    await key.set("a1", "brief", ttl_s=3)
    if when == "before the expiry":
        await cluster.delete("a1", key.id)
    await asyncio.sleep(2 + EXPIRED_S)
    await cluster.create("b1", "personal", key=KEY)
    if when == "after the expiry":
        await cluster.delete("a1", key.id)
    await key.release(ops=(Op.SHIP, Op.COMPARE))
    await level(cluster)
    assert await key.get("b1") is None, "the document has survived the delete"


@pytest.mark.parametrize("via", ["a1", "a2", "a3", "a4"])
@simulated(settings_of(4))
async def test_tombstone_of_a_take_names_no_expiry(cluster, via):
    """The replicas take on the fast path, and the other node on the slow one."""
    key = Object(cluster)
    await key.set(via, "brief", ttl_s=60)
    await asyncio.sleep(STEP_S)
    assert await key.take(via) == "brief"
    assert await key.take(via) is None
    taken = cluster.nodes[cluster.owners(key.id)[0]].stored(key.id)
    assert taken.ends_at_ms == taken.tombstone.purge_at_ms


@pytest.mark.parametrize("erase", [False, True])
@simulated(settings_of(lifecycle=LifecycleSettings(recovery_window_s=1.0, sweep_interval_s=0.5)))
async def test_key_that_expired_and_was_then_deleted_can_be_put(cluster, erase):
    key = Object(cluster)
    await key.expire_everywhere()
    for via in ("a1", DOCS):
        await cluster.delete(via, key.id, erase=erase)
    await asyncio.sleep(EXPIRED_S)
    with pytest.raises(IdempotencyKeyDeleted):
        await cluster.create("a1", "a late retry", key=KEY)
    assert await key.set("a2", "second") == "created"


@simulated()
async def test_take_does_not_trust_a_delete_that_a_later_put_has_missed(cluster):
    key = Object(cluster)
    # A take asks this replica first.
    stale, *others = cluster.owners(key.id)
    await key.set(stale, "first", ttl_s=3)
    await asyncio.sleep(STEP_S)
    ops = [Op.MERGE, Op.COMPARE, Op.PREPARE, Op.ACCEPT]
    key.lose(stale, ops, *others)
    for other in others:
        key.lose(other, ops, stale)
    await cluster.delete(stale, key.id)
    await asyncio.sleep(2 + EXPIRED_S)
    assert await key.set(others[0], "second") == "created"
    assert cluster.nodes[stale].stored(key.id).tombstone
    assert await key.take(stale) == "second"


@simulated(LEVELLED)
async def test_value_that_a_reuse_hides_is_listed_as_a_conflict(cluster):
    key = Object(cluster)
    key.hold_replication()
    await key.set("a1", "brief", ttl_s=12)
    await asyncio.sleep(EXPIRED_S)
    assert await key.set("b1", "permanent") == "created"
    await asyncio.sleep(2 * EXPIRED_S)
    assert await key.set("a1", "next") == "created"
    # The checker demands the listing.
    assert await key.get("b1") == "next"


@pytest.mark.parametrize("after_s", [2.5, 3.0, 3.5, 4.0, 4.5, 8.5, 9.0, 9.5])
@simulated(COMPARED, conditions=REUSING)
async def test_key_that_is_reused_during_its_purge_keeps_its_value_until_deleted(cluster, after_s):
    key = Object(cluster)
    for value in ("first", "second"):
        await key.set("a1", value)
        await key.take("a1")
    await asyncio.sleep(after_s)
    outcomes = await asyncio.gather(key.set("a2", "from a"), key.set("b2", "from b"))
    await asyncio.sleep(2)
    values = {await key.get(via) for via in ("a3", "b3")}
    assert len(values) == 1
    assert "created" not in outcomes or values != {None}
    await cluster.delete("b1", key.id, write=2)
    await asyncio.sleep(1)
    assert await key.get("a1") is None


@pytest.mark.parametrize("has_old_document", [False, True])
@simulated(settings_of(4))
async def test_delete_without_a_majority_does_not_claim_a_reused_key(cluster, has_old_document):
    key = Object(cluster)
    await key.expire_everywhere()
    stale, *others = cluster.owners(key.id)
    via = stale if has_old_document else cluster.fallbacks(key.id)[0]
    cluster.cut_off(via)
    assert await key.set(others[0], "second") == "created"
    await asyncio.sleep(EXPIRED_S)
    with pytest.raises(Unavailable, match="nothing was deleted"):
        await cluster.delete(via, key.id)
    await cluster.heal()
    await cluster.delete(via, key.id)
    with pytest.raises(DocumentDeleted):
        await cluster.read(others[0], key.id, read=2)


@simulated()
async def test_delete_of_a_live_document_needs_no_majority(cluster):
    key = Object(cluster)
    await cluster.create("a1", "permanent", key=KEY, write=3)
    cluster.cut_off("a1")
    await cluster.delete("a1", key.id)
    await cluster.heal()


async def _put_with_a_late_first_attempt(cluster, key, between, **how):
    transport = cluster.docs._client._transport
    request, held = transport.request, []

    def first_create_held(peer, op, deadline_s, fields, size_bytes, done):
        if op is not Op.CREATE or held:
            return request(peer, op, deadline_s, fields, size_bytes, done)
        held.append(lambda: request(peer, op, deadline_s + 100, fields, size_bytes, lambda _: None))
        return cluster.loop.call_soon(done, RpcFailure("timeout", "slow", may_have_executed=True))

    transport.request = first_create_held
    await key.set(DOCS, "once", **how)
    await between()
    cluster.loop.spawn(cluster.docs.process, call_now(held[0]))
    await asyncio.sleep(1)


@simulated()
async def test_slow_put_does_not_follow_the_expired_document_of_its_repeat(cluster):
    key = Object(cluster)
    await _put_with_a_late_first_attempt(cluster, key, lambda: asyncio.sleep(EXPIRED_S), ttl_s=1)
    assert cluster.nodes["a1"].stored(key.id).generation == 0, "stored twice"


@simulated(conditions=REUSING)
async def test_slow_put_does_not_follow_the_taken_document_of_its_repeat(cluster):
    key, taken = Object(cluster), []

    async def take():
        taken.append(await key.take("a1"))

    await _put_with_a_late_first_attempt(cluster, key, take)
    await take()
    assert taken.count("once") == 1, "stored twice"


@simulated(
    settings_of(
        regions="ab",
        between=RegionSettings(ship_interval_s=0.1, outbox_bytes_max=1),
        lifecycle=LifecycleSettings(purge_bucket_s=0.5, sweep_interval_s=600.0),
    ),
    conditions=REUSING,
)
async def test_repair_delivers_a_delete_whose_successor_has_expired(cluster):
    """Until it is swept, the expired successor is the only evidence of the delete."""
    key = Object(cluster)
    assert await key.set("a1", "deleted") == "created"
    await level(cluster)
    await separate(cluster)
    await cluster.delete("b1", key.id, write=3)
    local = quorums_at_level_one(
        cluster.settings, DEFAULT_CONSISTENCY._replace(consistency="quorum")
    )
    assert await key.set("b1", "brief", local, ttl_s=1) == "created"
    await asyncio.sleep(EXPIRED_S)
    outbox = cluster.nodes["b1"].serving.replica.outbox
    assert outbox.pending_repairs("a")
    # The watermark does not wait for the repairs that region a starts.
    for node in A:
        key.lose(node, [Op.COMPARE], *B)
    await cluster.heal()
    await cluster.until_none(lambda: outbox.pending_repairs("a"), 30)
    assert [cluster.nodes[node].stored(key.id).generation for node in A] == [1, 1, 1]
