"""A document's home alone decides its take, and a returning region votes only once rebuilt."""

import asyncio
from contextlib import suppress

import pytest
from msgspec.structs import replace

from docservice.operations.keys import KeyNotFound, object_quorums, redis_quorums
from docservice.outcomes import DocumentDeleted, UnknownHome
from kvnode.coordinator.fast_take import FastTakes
from kvnode.errors import (
    IdempotencyKeyDeleted,
    IdempotencyKeyReused,
    RejectedByRegion,
    Unavailable,
    WriteTimeout,
)
from kvnode.model.endings import Cause
from kvnode.state.region_states import ReturnStage
from kvnode.topology.settings import RegionSettings
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.convergence import level
from tests.simulation.run import each_seed, simulate, simulated
from tests.simulation.strikes import say
from tests.simulation.support.region_loss import heard, returned, why_unready
from tests.simulation.support.regions import A, B
from tests.simulation.support.takes import secret, take

_BETWEEN = RegionSettings(compare_interval_s=5.0)
TWO = settings_of(regions="ab", partitions=2, between=_BETWEEN)
#: Some nodes are no replica of a document.
WIDE = settings_of(4, regions="ab", partitions=4, between=_BETWEEN)
THREE = settings_of(regions="abc", partitions=1, between=_BETWEEN)
#: The outbox waits this long, so only repairs and takes carry a record to the other region.
SLOW_SHIPPING = settings_of(regions="ab", partitions=1, between=RegionSettings(ship_interval_s=60))
_ONE_WAY_S = 0.05


def _states(cluster, name):
    return cluster.nodes[name].serving.state.region_states


def _links(cluster, one, other):
    pairs = [(a, b) for a in cluster.region(one) for b in cluster.region(other)]
    return [*pairs, *(pair[::-1] for pair in pairs)]


async def _seconds_to_take(cluster, via, document_id):
    started_s = cluster.now_s()
    assert await take(cluster, via, document_id) == "won"
    return cluster.now_s() - started_s


@pytest.mark.parametrize("is_fast", [True, False])
@simulated(WIDE)
async def test_take_at_home_makes_only_the_round_trip_of_its_tombstone(cluster, is_fast):
    for link in _links(cluster, "a", "b"):
        cluster.loop.network.latency_s[link] = (_ONE_WAY_S, _ONE_WAY_S)
    with pytest.MonkeyPatch.context() as patch:
        _set_path(patch, is_fast=is_fast)
        for via in cluster.machines:
            home = cluster.machines[via].region
            for _ in range(4):
                document_id = await secret(cluster, via, home=home)
                assert await _seconds_to_take(cluster, via, document_id) < 3 * _ONE_WAY_S, (
                    "round trip"
                )
        assert await _seconds_to_take(cluster, "a1", await secret(cluster)) > 4 * _ONE_WAY_S


@simulated(THREE, seeds=2)
async def test_take_needs_only_its_home_wherever_it_arrives(cluster):
    documents = {home: await secret(cluster, "a1", home=home) for home in "abc"}
    homeless = await secret(cluster)
    await level(cluster)
    await cluster.lose(*cluster.region("c"), "b1")
    assert await take(cluster, "b2", documents["a"]) == "won"
    assert await take(cluster, DOCS, documents["b"]) == "won"
    assert await take(cluster, "a1", homeless) == "unavailable"
    with pytest.raises(Unavailable, match="majority in the document's home, region c"):
        await cluster.take("a1", documents["c"])
    await cluster.restart(*cluster.region("c"), "b1")
    assert await take(cluster, "c1", documents["c"]) == "won"
    assert [await take(cluster, "c2", documents[home]) for home in "abc"] == ["deleted"] * 3


@simulated(SLOW_SHIPPING, seeds=4)
async def test_racing_takes_have_one_winner_before_the_document_reaches_its_home(cluster):
    for created_in, home in ("ab", "ba", "aa"):
        document_id = await secret(cluster, f"{created_in}1", home=home)
        outcomes = await asyncio.gather(*(take(cluster, via, document_id) for via in (*A, *B)))
        assert sorted(outcomes) == ["deleted"] * 5 + ["won"]


@simulated(TWO, seeds=2)
async def test_only_the_home_takes_during_a_network_partition(cluster):
    document_id = await secret(cluster, home="b")
    await level(cluster)
    cluster.cut_off("b")
    outcomes = [await take(cluster, via, document_id) for via in ("a1", "b1", "a2")]
    assert outcomes == ["unavailable", "won", "unavailable"]


@simulated(TWO)
async def test_voters_are_those_of_the_generation_that_the_replicas_return(cluster):
    """Node a1 goes by an earlier document of each key, whose home was region a."""
    quorums = object_quorums(cluster.settings)
    for key in ("reachable", "cut off"):
        await cluster.put("a1", key, f"{key}, first", quorums, ttl_s=1, home="a")
    await asyncio.sleep(2)
    for key in ("reachable", "cut off"):
        await cluster.put("a2", key, f"{key}, second", quorums, home="b")

    async def find_first_home(*_):
        return "a"

    cluster.nodes["a1"].serving.coordinator._find_likely_home = find_first_home
    assert await take(cluster, "a1", id_of_key("reachable")) == "won"
    cluster.cut_off("b")
    outcomes = [await take(cluster, via, id_of_key("cut off")) for via in ("b1", "a1")]
    assert outcomes == ["won", "unavailable"]


@simulated(TWO, seeds=2)
async def test_no_take_returns_a_document_whose_home_was_declared_gone(cluster):
    """Region b takes two documents, and is lost before region a learns of that."""
    while_gone, after_return = [await secret(cluster, home="b") for _ in range(2)]
    of_a = await secret(cluster, home="a")
    await level(cluster)
    cluster.cut_off("b")
    assert [await take(cluster, "b1", one) for one in (while_gone, after_return)] == ["won"] * 2
    cluster.wipe(*B)
    say(cluster, "a1", "b", gone=True)
    await heard(cluster, A, "b", 1)
    assert await take(cluster, "a2", while_gone) == "deleted"
    with pytest.raises(DocumentDeleted) as raised:
        await cluster.read("a3", while_gone, read=2, sloppy=False)
    assert raised.value.ending.cause is Cause.UNKNOWN, "this take has delivered nothing"
    cluster.loop.network.heal_all()
    for name in B:
        cluster.nodes[name].start()
    say(cluster, "a1", "b", gone=False)
    await returned(cluster, B)
    assert await take(cluster, "b1", after_return) == "deleted"
    assert await take(cluster, "b1", of_a) == "won"
    new = await secret(cluster, DOCS, home="b")
    await level(cluster)
    cluster.cut_off("b")
    assert await take(cluster, "b2", new) == "won", "a new document's home is lost"


@pytest.mark.parametrize("is_fast", [True, False])
@simulated(TWO)
async def test_take_fails_if_its_home_is_declared_gone_during_the_vote(cluster, is_fast):
    document_id = await secret(cluster, home="b")
    await level(cluster)
    # The take has its majority, and waits a little longer for b3.
    cluster.pause("b3")
    with pytest.MonkeyPatch.context() as patch:
        _set_path(patch, is_fast=is_fast)
        taking = asyncio.ensure_future(cluster.take("b1", document_id))
        await asyncio.sleep(0.1)
        say(cluster, "a1", "b", gone=True)
        with pytest.raises(WriteTimeout, match="its home was declared gone"):
            await taking
    cluster.resume("b3")
    say(cluster, "a1", "b", gone=False)
    await returned(cluster, B)


@simulated(TWO)
async def test_create_is_rejected_if_its_home_is_gone_or_unknown(cluster):
    say(cluster, "a1", "b", gone=True)
    await heard(cluster, A, "b", 1)
    rejected, accepted = await asyncio.gather(
        secret(cluster, home="b"), cluster.create("a1", "at home", home="a"), return_exceptions=True
    )
    assert isinstance(rejected, RejectedByRegion), "a gone home was accepted"
    assert "stele region back b" in str(rejected)
    assert await take(cluster, "a1", accepted.document_id) == "won"
    with pytest.raises(UnknownHome, match="name one of: a, b"):
        await secret(cluster, home="c")


@simulated(TWO)
async def test_put_conflicts_with_the_same_content_and_another_home(cluster):
    quorums = object_quorums(cluster.settings)
    await cluster.put("a1", "key", "content", quorums, home="a")
    await cluster.put("a2", "key", "content", quorums, home="a")
    with pytest.raises(IdempotencyKeyReused):
        await cluster.put("a2", "key", "content", quorums, home="b")
    # The checker takes equal content for a repeat.
    cluster.history.pop()


# The next value of a key that was taken at home


def _set_path(patch, *, is_fast):
    if not is_fast:
        patch.setattr(FastTakes, "applies", lambda _: False)


@pytest.mark.parametrize("is_fast", [True, False])
@pytest.mark.parametrize("reuses", [False, True])
@each_seed(1)
def test_put_in_another_region_follows_a_take_at_home(seed, reuses, is_fast):
    """Region b gets nothing from the outbox. The checker rejects the loss of a second value."""

    async def scenario(cluster):
        objects, redis = object_quorums(cluster.settings), redis_quorums(cluster.settings)
        for number, taker in enumerate([*cluster.machines] * 3):
            key, via = f"key {number}", B[number % 3]
            await cluster.put("a1", key, f"{key}, first", objects, home="a")
            await cluster.take_key(taker, key)
            protocol = number // len(cluster.machines)
            with suppress(IdempotencyKeyDeleted):
                if protocol == 2:
                    await cluster.create(via, f"{key}, second", key=key)
                else:
                    await cluster.put(via, key, f"{key}, second", (objects, redis)[protocol])
            assert cluster.history[-1].acknowledged or not reuses or protocol == 2, "not reused"
        await level(cluster)

    settings = replace(WIDE, regions=replace(_BETWEEN, ship_interval_s=10))
    with pytest.MonkeyPatch.context() as patch:
        _set_path(patch, is_fast=is_fast)
        simulate(scenario, seed, settings, conditions=Conditions(reuses_deleted_keys=reuses))


@pytest.mark.parametrize("is_fast", [True, False])
@pytest.mark.parametrize(("fault", "most_s"), [("pause", 0.7), ("cut_off", 0.7), ("kill", 0.05)])
@simulated(TWO)
async def test_take_of_a_key_at_home_waits_only_briefly_for_a_failed_region(
    cluster, fault, most_s, is_fast
):
    first, second = [await secret(cluster, key=key, home="a") for key in ("first", "second")]
    getattr(cluster, fault)(*(["b"] if fault == "cut_off" else B))
    with pytest.MonkeyPatch.context() as patch:
        _set_path(patch, is_fast=is_fast)
        assert await _seconds_to_take(cluster, "a1", first) < most_s
        await asyncio.sleep(5.0)
        assert await _seconds_to_take(cluster, "a1", second) < 0.05


# A region that is declared back


async def _use_every_region(cluster, via):
    """Send each kind of request that needs every voting region."""
    key, quorums = f"key {len(cluster.history)}", object_quorums(cluster.settings)
    await cluster.put(via, key, f"{key}, value", quorums, create_only=True)
    await cluster.read(via, id_of_key(key), read=2, sloppy=False, each_region=True)
    await cluster.take_key(via, key)
    with pytest.raises(KeyNotFound):
        await cluster.take_key(via, f"unused {key}")


async def _declare_gone_and_back(cluster):
    await cluster.lose(*B)
    say(cluster, "a1", "b", gone=True)
    await heard(cluster, A, "b", 1)
    say(cluster, "a1", "b", gone=False)
    await heard(cluster, A, "b", 2)


@simulated(TWO, seeds=3)
async def test_others_serve_throughout_the_return_of_a_region(cluster):
    await _declare_gone_and_back(cluster)
    await _use_every_region(cluster, "a1")
    for name in B:
        cluster.nodes[name].start()
    # The outboxes are seldom empty during these requests, so the replicas converge afterwards.
    serving = cluster.until_none(lambda: [name for name in B if why_unready(cluster, name)], 60)
    back, stages = asyncio.ensure_future(serving), set()
    while not back.done() or (not back.exception() and ReturnStage.SERVING not in stages):
        stages.add(_states(cluster, "a2").return_stage_of("b"))
        await _use_every_region(cluster, A[len(cluster.history) % 3])
        await asyncio.sleep(0.3)
    await back
    await returned(cluster, B)
    assert stages == set(ReturnStage)
    await cluster.lose(*B)
    assert await take(cluster, "a1", await secret(cluster)) == "unavailable", "b has no vote"


async def _until_stage(cluster, name, stage):
    def has_reached():
        is_up = cluster.nodes[name].documents is not None
        return is_up and _states(cluster, name).return_counter_of("b") >= 4 + stage

    await cluster.until(has_reached, 60, f"region b does not reach {stage.name}", 0.001)


@simulated(SLOW_SHIPPING)
async def test_region_serves_only_once_it_has_what_was_decided_without_it(cluster):
    """Region a takes a document just before b votes again, and is lost as soon as b serves."""
    await _declare_gone_and_back(cluster)
    document_id = await secret(cluster)
    for name in B:
        cluster.nodes[name].start()
    await _until_stage(cluster, "b1", ReturnStage.CATCHING_UP)
    # Region a has yet to learn of that stage.
    for link in _links(cluster, "a", "b"):
        cluster.loop.network.cut(*link)
    assert await take(cluster, "a1", document_id) == "won"
    await asyncio.sleep(8)
    for via in B:
        with pytest.raises(Unavailable, match="region b serves no clients"):
            await cluster.read(via, document_id)
        with pytest.raises(Unavailable, match="region b serves no clients"):
            await cluster.create(via, f"too early for {via}")
    cluster.loop.network.heal_all()
    await _until_stage(cluster, "b1", ReturnStage.SERVING)
    cluster.kill(*A)
    say(cluster, "b1", "a", gone=True)
    await heard(cluster, B, "a", 1)
    assert await take(cluster, "b1", document_id) == "deleted"


@simulated(TWO)
async def test_returning_region_serves_no_native_read(cluster):
    """Such a read bypasses the coordinator, which rejects all others."""
    await _declare_gone_and_back(cluster)
    for name in B:
        cluster.nodes[name].start()

    def has_checked_up_to(stage):
        nodes = [node for name in B if (node := cluster.nodes[name].node)]
        for node in nodes:
            is_returning = node.state.region_states.is_own_region_returning
            assert not (is_returning and node.coordinator.can_read_locally(0)), "a native read"
        return len(nodes) == len(B) and _states(cluster, "b1").return_counter_of("b") >= 4 + stage

    await cluster.until(lambda: has_checked_up_to(ReturnStage.CATCHING_UP), 60, "no rebuild", 0.001)
    # Cut off, the region stays at this stage, and its replicas leave their probation.
    for link in _links(cluster, "a", "b"):
        cluster.loop.network.cut(*link)
    for _ in range(300):
        await asyncio.sleep(0.1)
        assert not has_checked_up_to(ReturnStage.SERVING)
    assert cluster.nodes["b1"].serving.replica.states.read_caveat(0) is None
    cluster.loop.network.heal_all()
    await cluster.until(lambda: has_checked_up_to(ReturnStage.SERVING), 60, "no return", 0.001)


@simulated(TWO)
async def test_returning_region_serves_if_no_other_is_left(cluster):
    await _declare_gone_and_back(cluster)
    for name in B:
        cluster.nodes[name].start()
    await _until_stage(cluster, "b1", ReturnStage.CATCHING_UP)
    cluster.kill(*A)
    say(cluster, "b1", "a", gone=True)
    await heard(cluster, B, "a", 1)
    await _use_every_region(cluster, "b2")
