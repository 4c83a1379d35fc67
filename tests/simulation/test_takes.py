"""Read-once: at most one take gets a document, and exactly one if nothing fails during the calls.

Every scenario is also judged by I34 (``tests.simulation.checker.checks``).
"""

import asyncio
from collections import Counter
from functools import partial

import pytest

from kvnode.errors import IdempotencyKeyDeleted, Unavailable, WriteTimeout
from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S
from kvnode.rpc.liveness import HEARTBEAT_TIMEOUT_S
from kvnode.rpc.operations import Op
from kvnode.storage.keys import record_key
from kvnode.topology.layout import RebalancePhase
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import DOCS, REGION, settings_of
from tests.simulation.convergence import fenced, level, settle
from tests.simulation.run import simulated
from tests.simulation.strikes import say
from tests.simulation.support.interception import intercept
from tests.simulation.support.lifecycle import ending, purged
from tests.simulation.support.nodes import is_on_probation
from tests.simulation.support.rebalancing import begin, changed
from tests.simulation.support.regions import TWO_REGIONS
from tests.simulation.support.repairs import UNREPAIRED
from tests.simulation.support.takes import moving, secret, take

RACERS = 8
ONE_WINNER = {"won": 1, "deleted": RACERS - 1}


async def race(cluster, document_id):
    """Count the outcomes of concurrent takes through all running machines."""
    vias = [name for name, machine in cluster.machines.items() if machine.process.running]
    takes = (take(cluster, vias[at % len(vias)], document_id) for at in range(RACERS))
    return Counter(await asyncio.gather(*takes))


@simulated()
async def test_take_that_wins_after_its_deadline_does_not_blame_the_replicas(cluster):
    document_id, clock = await secret(cluster), cluster.nodes["a1"].serving.clock
    now_s = clock.monotonic_with_suspend_s

    def suspend_then_send(send, _):
        clock.monotonic_with_suspend_s = lambda: now_s() + TAKE_TIMEOUT_MAX_S
        send()

    intercept(cluster, "a1", Op.CONSUME, suspend_then_send)
    with pytest.raises(WriteTimeout, match=r"erased the document, but passed its deadline\D*$"):
        await cluster.take("a1", document_id)


@simulated(TWO_REGIONS)
async def test_failed_take_counts_only_the_regions_that_lack_a_majority(cluster):
    document_id = await secret(cluster)
    await cluster.lose("b1", "b2")
    with pytest.raises(Unavailable, match=r"^\D*region b reached 1 of 2 required replicas$"):
        await cluster.take("a1", document_id)


def cluster_of(seed):
    return [settings_of(), settings_of(5), TWO_REGIONS][seed % 3]


@pytest.mark.slow
@simulated(cluster_of, seeds=12)
async def test_exactly_one_concurrent_take_request_succeeds_even_if_a_node_is_down(cluster):
    for down in (None, *cluster.nodes):
        documents = [await secret(cluster) for _ in range(3)]
        if down is not None:
            await cluster.lose(down)
        for document_id in documents:
            assert await race(cluster, document_id) == ONE_WINNER
        if down is not None:
            await cluster.restart(down)
    await settle(cluster, 60.0)
    assert not any(machine.stored(documents[0]).create for machine in owners(cluster, documents[0]))


def owners(cluster, document_id):
    return [cluster.nodes[name] for name in cluster.owners(document_id)]


@simulated(lambda seed: [TWO_REGIONS, settings_of()][seed % 2], seeds=2)
async def test_concurrent_takes_share_their_requests_and_send_each_tombstone_once(cluster):
    documents, sent = [await secret(cluster) for _ in range(8)], Counter()
    for op in (Op.RESERVE, Op.CONSUME, Op.MERGE, Op.RELEASE):
        intercept(cluster, "a1", op, lambda send, _, op=op: (sent.update([op]), send()))
    assert {*await asyncio.gather(*(take(cluster, "a1", one) for one in documents))} == {"won"}
    assert sent.keys() == {Op.RESERVE, Op.CONSUME}
    assert sent[Op.CONSUME] <= (len(cluster.nodes) - 1) * len(documents) / 2


@simulated(settings_of(**UNREPAIRED), seeds=2)
async def test_each_take_of_a_batch_has_its_own_outcome(cluster):
    live, missed, unreserved = [await secret(cluster) for _ in range(3)]
    intercept(cluster, "a2", Op.MERGE, lambda send, to: to == "a1" or send())
    await cluster.delete("a2", missed, write=2)

    def lose_reservation(send, peer):
        # The takes may be consumed in several messages.
        reservations = cluster.nodes[peer].serving.coordinator.context.reservations
        reservations._reservations.pop(unreserved, None)
        send()

    def later(send, peer):
        cluster.loop.call_later(0.05, lose_reservation, send, peer)

    intercept(cluster, "a1", Op.CONSUME_ALL, later)
    batch = missed, id_of_key("unused"), live, unreserved
    outcomes = await asyncio.gather(*(take(cluster, "a1", one) for one in batch))
    assert outcomes == ["deleted", "absent", "won", "unknown"], f"wrong outcomes: {outcomes}"


@pytest.mark.parametrize("is_killed", [False, True])
@simulated()
async def test_take_leaves_a_hint_for_a_replica_that_did_not_store_the_tombstone(
    cluster, is_killed
):
    document_id = await secret(cluster)

    def strike(send, peer):
        if peer == "a3" and is_killed:
            cluster.kill(peer)
        elif peer == "a3":
            is_fenced = cluster.nodes[peer].serving.replica.states.fenced
            is_fenced[:] = [True] * len(is_fenced)
        send()

    intercept(cluster, "a1", Op.CONSUME, strike)
    assert await take(cluster, "a1", document_id) == "won"
    await cluster.until(partial(cluster.hints_of, "a1", "a3", document_id), 0.1, "no hint", 0.001)


@simulated(seeds=3)
async def test_exactly_one_take_request_succeeds_even_if_a_node_hangs_undetected(cluster):
    document_id = await secret(cluster)
    cluster.pause(first := cluster.owners(document_id)[0])
    vias = [name for name in cluster.nodes if name != first] * 4
    outcomes = await asyncio.gather(*(take(cluster, via, document_id) for via in vias))
    assert Counter(outcomes) == ONE_WINNER


@simulated(seeds=2)
async def test_take_request_returns_the_document_even_if_a_tombstone_arrives_while_it_runs(cluster):
    """Its own delete, read repair and a racing delete all arrive before CONSUME."""
    document_id = await secret(cluster)
    intercept(cluster, "a1", Op.CONSUME, lambda send, _: cluster.loop.call_later(0.3, send))
    winner = asyncio.ensure_future(take(cluster, "a1", document_id))
    await asyncio.sleep(0.1)
    assert await take(cluster, "a2", document_id) == "deleted"
    await cluster.delete("a3", document_id, write=3)
    assert await winner == "won"


@simulated(seeds=2)
async def test_take_request_returns_only_after_all_healthy_replicas_have_erased_the_content(
    cluster,
):
    for via in cluster.machines:
        document_id = await secret(cluster)
        assert await take(cluster, via, document_id) == "won"
        assert [one.stored(document_id).create for one in owners(cluster, document_id)] == [
            None
        ] * 3


@simulated()
async def test_take_request_changes_nothing_if_the_document_is_absent_expired_or_deleted(cluster):
    absent, expired, deleted = (
        id_of_key("key"),
        await secret(cluster, ttl_s=1),
        await secret(cluster),
    )
    await cluster.delete("a1", deleted, write=3)
    await asyncio.sleep(2.0)
    before = {one: len(commits) for one, commits in cluster.watch.commits.items()}
    assert await race(cluster, absent) == {"absent": RACERS}
    assert await race(cluster, expired) == {"deleted": RACERS}
    assert await race(cluster, deleted) == {"deleted": RACERS}
    assert {one: len(commits) for one, commits in cluster.watch.commits.items()} == before
    await cluster.create("a2", "the key is free", key="key", write=2)
    assert await race(cluster, absent) == ONE_WINNER


@simulated(settings_of(5))
async def test_take_request_fails_and_keeps_the_document_if_a_majority_of_replicas_is_down(cluster):
    """Fallback nodes are up, and could keep hints."""
    document_id = await secret(cluster)
    _, *down = cluster.owners(document_id)
    await cluster.lose(*down)
    assert await race(cluster, document_id) == {"unavailable": RACERS}
    await cluster.restart(down[0])
    assert await race(cluster, document_id) == ONE_WINNER


@simulated(settings_of(**UNREPAIRED), seeds=2)
async def test_replica_that_missed_a_take_request_does_not_return_the_document_again(cluster):
    document_id = await secret(cluster)
    missed, first, second = cluster.owners(document_id)
    await cluster.lose(missed)
    assert await take(cluster, first, document_id) == "won"
    await cluster.lose(first)
    await cluster.restart(missed)
    assert await take(cluster, missed, document_id) == "deleted"
    assert cluster.nodes[missed].stored(document_id) == cluster.nodes[second].stored(document_id)


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["disk", "record"])
@simulated(settings_of(**UNREPAIRED), seeds=2)
async def test_second_take_request_fails_even_if_a_replica_was_rebuilt_from_a_stale_peer(
    cluster, loss
):
    taken, untouched = await secret(cluster), await secret(cluster)
    await cluster.lose("a3")
    assert await take(cluster, "a1", taken) == "won"
    await cluster.lose("a2")
    if loss == "disk":
        cluster.wipe("a1")
        await cluster.restart("a1", "a3")
    else:
        assert cluster.watch.atlas.damages("a1", taken)
        cluster.nodes["a1"].damage(taken, 20)
        await cluster.restart("a3")
        cluster.nodes["a1"].serving.background.antientropy.repair_now()
    restored = cluster.nodes["a3"].disk.values[record_key(taken)]
    await cluster.until(
        lambda: cluster.nodes["a1"].disk.values.get(record_key(taken)) == restored, 60, "no copy"
    )
    await cluster.until_none(lambda: fenced(cluster), 60.0)
    await asyncio.sleep(3 * TAKE_TIMEOUT_MAX_S)
    cluster.kill("a1")
    await cluster.restart("a1")
    assert await race(cluster, taken) == {"unavailable": RACERS}
    await cluster.restart("a2")
    await cluster.until(lambda: not is_on_probation(cluster, "a1"), 60.0, "a1 is on probation")
    await cluster.lose("a2")
    assert await race(cluster, taken) == {"deleted": RACERS}
    assert await race(cluster, untouched) == ONE_WINNER


@simulated(settings_of(5, **UNREPAIRED), seeds=2)
async def test_second_take_request_fails_even_if_a_disk_is_lost_during_the_first(cluster):
    """The first take has one vote from the lost disk, and its second vote is still on its way."""
    document_id = await secret(cluster)
    slow, lost, missed = cluster.owners(document_id)
    via, other = cluster.fallbacks(document_id)
    loop = cluster.loop
    intercept(cluster, via, Op.MERGE, lambda *_: None)
    intercept(cluster, via, Op.RESERVE, lambda send, to: to == missed or send())
    delays_s = {lost: 0.0, slow: TAKE_TIMEOUT_MAX_S - 0.3, missed: 2 * TAKE_TIMEOUT_MAX_S}
    intercept(cluster, via, Op.CONSUME, lambda send, to: loop.call_later(delays_s[to], send))
    first = asyncio.ensure_future(take(cluster, via, document_id))
    await asyncio.sleep(0.1)
    cluster.wipe(lost)
    await cluster.restart(lost)
    intercept(cluster, other, Op.RESERVE, lambda send, to: to == slow or send())
    while not first.done():
        assert await take(cluster, other, document_id, timeout_s=0.3) != "won"
    assert await first == "won"


@simulated(settings_of(5, **UNREPAIRED), seeds=2)
async def test_only_one_take_request_succeeds_even_if_a_restart_loses_its_reservation(cluster):
    document_id = await secret(cluster)
    via, other = cluster.fallbacks(document_id)
    held = []
    intercept(cluster, via, Op.MERGE, lambda *_: None)
    intercept(cluster, via, Op.CONSUME, lambda send, _: held.append(send))
    first = asyncio.ensure_future(take(cluster, via, document_id))
    await asyncio.sleep(0.1)
    for owner in cluster.owners(document_id):
        cluster.kill(owner)
        await cluster.restart(owner)
    assert await take(cluster, other, document_id) == "won"
    for send in held:
        send()
    assert await first == "unknown"


def choose_path(cluster, name, *, is_fast):
    if not is_fast:
        cluster.nodes[name].serving.coordinator._fast_takes.applies = lambda: False


async def reserve_through_fallback(cluster, document_id, *, is_fast=True):
    """Start a take that stalls with its reservations. Return its node, task and unsent requests."""
    via, held = cluster.fallbacks(document_id)[0], []
    choose_path(cluster, via, is_fast=is_fast)
    intercept(cluster, via, Op.MERGE, lambda *_: None)
    intercept(cluster, via, Op.CONSUME, lambda send, _: held.append(send))
    taking = asyncio.ensure_future(take(cluster, via, document_id))
    await asyncio.sleep(0.1)
    assert len(held) == 3
    return via, taking, held


@pytest.mark.parametrize("is_fast", [True, False])
@pytest.mark.parametrize(("fault", "most_s"), [("kill", 0.5), ("power_off", 4.0)])
@simulated(settings_of(4))
async def test_take_does_not_wait_for_the_reservations_of_a_crashed_coordinator(
    cluster, fault, most_s, is_fast
):
    document_id = await secret(cluster)
    via, first, _ = await reserve_through_fallback(cluster, document_id, is_fast=is_fast)
    getattr(cluster, fault)(via)
    started_s = cluster.now_s()
    if fault == "power_off":
        await cluster.noticed(via)
    assert await race(cluster, document_id) == ONE_WINNER, "still reserved"
    assert cluster.now_s() - started_s < most_s, "still reserved"
    assert await first == "unknown"


@simulated(settings_of(4), seeds=3)
async def test_take_waits_for_the_reservations_of_a_connected_coordinator_to_expire(cluster):
    document_id = await secret(cluster)
    via, first, _ = await reserve_through_fallback(cluster, document_id)
    other = cluster.owners(document_id)[0]
    assert await take(cluster, other, document_id, timeout_s=1.0) == "unavailable"
    assert await first == "unknown"
    # End the interception, or a racer on that node would stall in the same way.
    del cluster.nodes[via].serving.transport.request
    assert await race(cluster, document_id) == ONE_WINNER


@pytest.mark.parametrize("reset_count", [1, 2, 3])
@pytest.mark.parametrize("has_rival", [False, True])
@simulated(settings_of(4, **UNREPAIRED))
async def test_take_has_one_winner_if_its_coordinator_reconnects(cluster, reset_count, has_rival):
    """The other replicas keep their reservations, as all replicas of release 0.6 do."""
    document_id = await secret(cluster, key="key")
    via, first, held = await reserve_through_fallback(cluster, document_id)
    replicas = cluster.owners(document_id)
    for name in replicas[:reset_count]:
        cluster.loop.network.reset(via, name)
    await asyncio.sleep(1.0)
    rival = has_rival and await take(cluster, replicas[0], document_id, timeout_s=1.0)
    for send in held:
        send()
    if has_rival and reset_count > 1:
        assert (await first, rival) == ("unknown", "won")
    else:
        assert (await first, rival) == ("won", has_rival and "unavailable")


@simulated(seeds=2)
async def test_take_request_has_an_unknown_outcome_if_its_response_is_lost(cluster):
    """The document service retries through another node, and loses to its own first try."""
    document_id = await secret(cluster)
    cluster.loop.network.cut(cluster.owners(document_id)[0], DOCS)
    assert await take(cluster, DOCS, document_id) == "unknown"


@simulated(TWO_REGIONS, seeds=2)
async def test_take_request_finds_a_document_not_yet_replicated_from_another_region(cluster):
    intercept(cluster, "b1", Op.SHIP, lambda send, _: cluster.loop.call_later(1.0, send))
    document_id = await secret(cluster, "b1", key="not shipped")
    assert await take(cluster, "a1", document_id) == "won"
    await settle(cluster)
    assert await race(cluster, document_id) == {"deleted": RACERS}


@simulated(TWO_REGIONS, seeds=2)
async def test_take_request_fails_until_an_unreachable_region_is_declared_gone(cluster):
    document_id = await secret(cluster, write=2, sloppy=False, each_region=True)
    cluster.cut_off("b")
    await asyncio.sleep(2 * HEARTBEAT_TIMEOUT_S)
    assert await race(cluster, document_id) == {"unavailable": RACERS}
    say(cluster, "a1", "b", gone=True)
    await asyncio.sleep(1.0)
    assert await take(cluster, "b1", document_id) == "unavailable"
    assert await take(cluster, "a2", document_id) == "won"
    assert await take(cluster, "b1", document_id) == "unavailable"


@pytest.mark.slow
@simulated(ending())
async def test_take_request_succeeds_on_a_new_document_that_reuses_the_key_of_a_purged_one(cluster):
    document_id = await secret(cluster, key="key")
    assert await race(cluster, document_id) == ONE_WINNER
    with pytest.raises(IdempotencyKeyDeleted):
        await secret(cluster, key="key")
    await purged(cluster, document_id)
    # The history checker does not know that a key may be reused.
    cluster.history.clear()
    await secret(cluster, key="key")
    assert await race(cluster, document_id) == ONE_WINNER


@pytest.mark.slow
@simulated(settings_of(spares=1, regions="ab"), seeds=2)
async def test_exactly_one_concurrent_take_request_succeeds_in_every_phase_of_a_layout_change(
    cluster,
):
    begin(cluster, add=("a4",), remove=("a1",))
    seen = set()
    while not cluster.rings.layouts[REGION].is_stable or not seen:
        document_id = await secret(cluster, "b1", write=2)
        vias = ["a2", "a3", "b1", "b2"] * 2
        outcomes = await asyncio.gather(*(take(cluster, via, document_id) for via in vias))
        assert Counter(outcomes) == ONE_WINNER
        seen.add(cluster.rings.layouts[REGION].phase)
        await asyncio.sleep(2.0)
    assert seen >= {*RebalancePhase} - {RebalancePhase.STABLE}


@pytest.mark.slow
@simulated(settings_of(spares=1, **UNREPAIRED), seeds=2)
async def test_take_request_fails_if_the_network_splits_in_half_during_rebalancing(cluster):
    document_id = await moving(cluster, RebalancePhase.SWITCH)
    await cluster.until(lambda: not is_on_probation(cluster, "a4"), 5.0, "a4 is on probation")
    cluster.loop.network.partition(["a1", "a2"], ["a3", "a4"])
    await asyncio.sleep(2 * HEARTBEAT_TIMEOUT_S)
    assert [await take(cluster, via, document_id) for via in ("a2", "a3")] == ["unavailable"] * 2


@pytest.mark.slow
@simulated(settings_of(spares=1, regions="ab", **UNREPAIRED))
async def test_replicas_reject_a_take_request_if_its_coordinator_has_an_outdated_layout(cluster):
    """The coordinator would count two old replicas as a majority, and another take two new ones."""
    outdated = cluster.rings.by_region[REGION]
    document_id = await moving(cluster, RebalancePhase.SWITCH)
    rings = cluster.nodes["b1"].serving.rings
    current, rings.by_region[REGION] = rings.by_region[REGION], outdated
    assert await take(cluster, "b1", document_id, timeout_s=1.0) == "unavailable"
    rings.by_region[REGION] = current
    assert await take(cluster, "b1", document_id) == "won"


@pytest.mark.slow
@simulated(settings_of(regions="ab", partitions=1))
async def test_take_needs_a_region_again_once_it_is_back(cluster):
    say(cluster, "a1", "b", gone=True)
    await asyncio.sleep(2)
    assert await take(cluster, "a1", await secret(cluster)) == "won"
    say(cluster, "a1", "b", gone=False)
    await asyncio.sleep(3)
    await level(cluster)
    document_id = await secret(cluster)
    await settle(cluster)
    cluster.cut_off("b")
    assert await take(cluster, "a1", document_id) == "unavailable"


@pytest.mark.slow
@simulated(settings_of(spares=1, partitions=1))
async def test_take_asks_only_the_new_replicas_after_a_layout_change(cluster):
    assert await take(cluster, "a1", await secret(cluster)) == "won"
    begin(cluster, add=["a4"], remove=["a3"])
    await changed(cluster)
    document_id, asked = await secret(cluster), []
    intercept(cluster, "a1", Op.RESERVE, lambda send, peer: (asked.append(peer), send()))
    assert await take(cluster, "a1", document_id) == "won"
    assert sorted(asked) == ["a2", "a4"]
