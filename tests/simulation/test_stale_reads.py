"""A replica that missed or lost writes serves no deleted document while a peer knows better."""

import asyncio
from unittest.mock import patch

import pytest

from kvnode.admin.health import findings_by_check
from kvnode.errors import Unavailable
from kvnode.replica.hints import Hints
from kvnode.replica.pauses import PAUSE_MIN_S, RECONNECT_WINDOW_S
from kvnode.services.repair.catchup import CatchUp
from kvnode.views.findings import Severity, describe_finding
from tests.simulation.catching_up import caught_up, staying_behind
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import settings_of
from tests.simulation.convergence import fenced
from tests.simulation.run import simulated
from tests.simulation.sickness import JUDGED_READS, DeleteWitnesses
from tests.simulation.support.nodes import is_on_probation
from tests.simulation.support.reads import answers_alone, read
from tests.simulation.support.repairs import UNREPAIRED
from tests.simulation.support.takes import secret, take

_DISCONNECTED_AFTER_S = 5.0


async def absence(cluster, name, how, meanwhile):
    """Keep a node away while ``meanwhile`` runs, and return as soon as it can serve again."""
    since_s = cluster.loop.time()
    {"restarted": cluster.kill, "cut off": cluster.cut_off}.get(how, cluster.pause)(name)
    if how != "paused briefly":
        await asyncio.sleep(_DISCONNECTED_AFTER_S)
    await meanwhile()
    if how == "restarted":
        await cluster.restart(name)
    elif how == "cut off":
        await cluster.heal()
    else:
        if how == "suspended":
            cluster.nodes[name].clock.sleep(cluster.loop.time() - since_s)
        cluster.resume(name)


@pytest.mark.parametrize("how", ["restarted", "paused briefly", "paused", "suspended", "cut off"])
@patch.object(Hints, "schedule_repair", lambda *_: None)
@simulated(settings_of(**UNREPAIRED), seeds=2)
async def test_returning_node_confirms_its_reads_until_a_repair_has_caught_it_up(cluster, how):
    taken, unread, kept = [await secret(cluster) for _ in range(3)]
    await caught_up(cluster)
    assert answers_alone(cluster, "a3", taken)

    async def take_both():
        takes = (take(cluster, "a1", document_id) for document_id in (taken, unread))
        assert await asyncio.gather(*takes) == ["won", "won"]

    with staying_behind:
        await absence(cluster, "a3", how, take_both)
        assert not answers_alone(cluster, "a3", taken), "the fast path would serve it"
        assert await read(cluster, "a3", taken) == "deleted"
        assert await read(cluster, "a3", kept) == "found"
        await asyncio.sleep(2 * RECONNECT_WINDOW_S)
        assert not answers_alone(cluster, "a3", kept), "time alone is no evidence"
        assert answers_alone(cluster, "a1", kept), "the other nodes are not slowed down"
    await cluster.until(lambda: answers_alone(cluster, "a3", unread), 10.0, "a3 is behind")
    assert cluster.nodes["a3"].stored(unread).create is None


@simulated(settings_of(5, **UNREPAIRED), seeds=2)
async def test_coordinator_confirms_the_response_of_a_replica_that_is_behind(cluster):
    """Two replicas miss each delete, so the read must not stop at the second one either."""
    keys = cluster.keys_of(*(owners := cluster.ring.owners[0]))
    informed, *stale = owners
    documents = {}
    for via in [name for name in cluster.nodes if name != informed]:
        for level in (1, 2):
            documents[via, level] = await secret(cluster, key=next(keys))
    await caught_up(cluster)
    await cluster.lose(*stale)
    for document_id in documents.values():
        await cluster.delete(informed, document_id, sloppy=False)
    with staying_behind:
        await cluster.restart(*stale)
        for (via, level), document_id in documents.items():
            assert await read(cluster, via, document_id, level) == "deleted", (via, level)


@pytest.mark.parametrize("peers", ["dead", "hung", "dead after a pause"])
@simulated(settings_of(**UNREPAIRED))
async def test_node_that_is_behind_answers_alone_if_no_peer_is_reachable(cluster, peers):
    document_id = await secret(cluster)
    with staying_behind:
        cluster.pause("a3")
        await asyncio.sleep(
            _DISCONNECTED_AFTER_S if peers == "dead after a pause" else 2 * PAUSE_MIN_S
        )
        (cluster.pause if peers == "hung" else cluster.kill)("a1", "a2")
        cluster.resume("a3")
        await cluster.read("a3", document_id, timeout_s=5.0)
        await cluster.until(lambda: answers_alone(cluster, "a3", document_id), 10.0, "slow path")


@simulated(settings_of(**UNREPAIRED))
async def test_node_confirms_its_reads_again_when_a_replica_that_it_missed_returns(cluster):
    document_id = await secret(cluster)
    await cluster.lose("a1", "a3")
    await cluster.delete("a2", document_id)
    cluster.kill("a2")
    await cluster.restart("a1", "a3")
    await asyncio.sleep(2 * RECONNECT_WINDOW_S)
    assert answers_alone(cluster, "a3", document_id)
    with staying_behind:
        await cluster.restart("a2")
        assert await read(cluster, "a3", document_id) == "deleted"


@simulated(settings_of(5, **UNREPAIRED))
async def test_repairs_do_not_count_before_a_late_coordinator_has_connected(cluster):
    document_id = await secret(cluster)
    stale, late = cluster.owners(document_id)[0], cluster.fallbacks(document_id)[0]
    await cluster.lose(stale)
    cluster.loop.network.partition([stale], [late])
    cluster.nodes[stale].start()
    await cluster.until(lambda: cluster.agree(*cluster.owners(document_id)), 5.0, "no start")
    await cluster.until(lambda: answers_alone(cluster, stale, document_id), 5.0, "it is behind")
    await cluster.delete(late, document_id, write=2, sloppy=False)
    await cluster.heal()
    assert await read(cluster, stale, document_id) == "deleted"


@simulated(settings_of(5, **UNREPAIRED))
async def test_started_node_confirms_its_reads_while_a_coordinator_still_backs_off(cluster):
    owners = next(owners for owners in cluster.ring.owners if "a1" not in owners)
    document_id, stale = await secret(cluster, key=cluster.key_of(*owners)), owners[0]
    await cluster.lose(stale)
    links = cluster.nodes["a1"].serving.transport
    with patch.object(links, "connect", return_value=False):
        cluster.nodes[stale].start()
        await cluster.until(lambda: cluster.agree(*owners), 2.0, "no start")
        await asyncio.sleep(0.8)
        await cluster.delete("a1", document_id)
        assert await read(cluster, stale, document_id) == "deleted"


async def take_without(cluster, absent):
    """Create and take a document while a replica is down. Its fallback keeps the live hint."""
    await cluster.lose(absent)
    while absent not in cluster.owners(document_id := await secret(cluster)):
        pass
    via = next(name for name in cluster.owners(document_id) if name != absent)
    assert await take(cluster, via, document_id) == "won"
    return document_id


@simulated(settings_of(5))
async def test_started_node_reads_no_hint_before_the_replicas_have_connected(cluster):
    document_id = await take_without(cluster, "a5")
    await asyncio.sleep(3 * RECONNECT_WINDOW_S)
    cluster.nodes["a5"].start()
    await cluster.until(lambda: cluster.nodes["a5"].node, 1.0, "no start", poll_s=0.001)
    holder = cluster.fallbacks(document_id)[0]
    links = cluster.nodes[holder].serving.transport
    links.dialer.dial("a5", at_once=True)
    await cluster.until(lambda: links.connected("a5"), 1.0, "no link", poll_s=0.001)
    assert cluster.hints_of(holder, "a5", document_id)
    assert await read(cluster, "a5", document_id, sloppy=True) == "deleted"


@simulated(settings_of(5))
async def test_hedged_read_returns_no_hint_while_the_replicas_are_merely_slow(cluster):
    document_id = await take_without(cluster, "a5")
    via, slow = cluster.fallbacks(document_id)[0], {*cluster.owners(document_id)} - {"a5"}
    cluster.pause(*sorted(slow))
    reading = asyncio.ensure_future(read(cluster, via, document_id, sloppy=True))
    await asyncio.sleep(0.3)
    cluster.resume(*sorted(slow))
    assert await reading == "deleted"


@simulated(lambda seed: settings_of(3 + 2 * (seed % 2)), seeds=8)
async def test_no_read_finds_a_deleted_document_while_one_node_at_a_time_restarts(cluster):
    chance, witnesses = cluster.loop.stream("restarts"), DeleteWitnesses(cluster)
    await caught_up(cluster)
    witnessing = [witnesses.launch() for _ in range(3)]
    for name in chance.choices(list(cluster.nodes), k=2):
        cluster.kill(name)
        await asyncio.sleep(chance.uniform(0.0, chance.choice([0.5, 5.0])))
        await cluster.restart(name)
        await caught_up(cluster)
    witnesses.stop()
    await asyncio.gather(*witnessing)
    assert cluster.met[JUDGED_READS]


@pytest.mark.parametrize(("via", "skipped"), [("a1", "a2"), ("a2", "a1")])
@patch.object(Hints, "schedule_repair", lambda *_: None)
@simulated(settings_of(**UNREPAIRED), seeds=2)
async def test_node_notices_at_once_that_only_its_link_to_a_coordinator_broke(
    cluster, via, skipped
):
    document_id, transport = await secret(cluster), cluster.nodes[skipped].serving.transport
    await caught_up(cluster)
    with staying_behind:
        cluster.loop.network.partition([via], [skipped])
        await cluster.until(lambda: not transport.connected(via), 5.0, "the link is still open")
        await cluster.delete(via, document_id)
        await asyncio.sleep(0.3)
        assert not answers_alone(cluster, skipped, document_id)
        await cluster.heal()
        await cluster.until(lambda: transport.connected(via), 5.0, "the link is still closed")
        assert not answers_alone(cluster, skipped, document_id)
        assert await read(cluster, skipped, document_id) == "deleted"


@pytest.mark.parametrize("is_noticed", [True, False], ids=["both ends notice", "one end notices"])
@patch.object(Hints, "schedule_repair", lambda *_: None)
@simulated(settings_of(**UNREPAIRED), seeds=2)
async def test_node_confirms_its_reads_after_a_break_too_short_to_ask_others(cluster, is_noticed):
    document_id, network = await secret(cluster), cluster.loop.network
    transport = cluster.nodes["a1"].serving.transport
    await caught_up(cluster)
    with staying_behind:
        network.partition(["a1"], ["a2"])
        transport.links["a2"].abort("the connection was reset")
        other_end = cluster.nodes["a2"].serving.transport.links["a1"]
        if is_noticed:
            other_end.abort("the connection was reset")
        else:
            # The reset is lost.
            other_end._transport.pause_reading()
        await cluster.until(lambda: not transport.connected("a2"), 0.1, "the link is still open")
        await cluster.delete("a1", document_id)
        assert cluster.nodes["a2"].serving.transport.connected("a1") is not is_noticed
        network.heal_all()
        await cluster.until(lambda: transport.connected("a2"), 0.5, "the link is still closed")
        await asyncio.sleep(0.01)
        assert await read(cluster, "a2", document_id) == "deleted"
        assert answers_alone(cluster, "a3", document_id), "the other node is not slowed down"
    await cluster.until(lambda: answers_alone(cluster, "a2", document_id), 10.0, "a2 is behind")


@simulated()
async def test_node_that_is_too_busy_for_its_timers_does_not_count_as_paused(cluster):
    document_id = await secret(cluster)
    await caught_up(cluster)

    async def never(_):
        await asyncio.sleep(60.0)

    with patch.object(CatchUp, "run_once", never):
        for _ in range(100):
            await asyncio.sleep(0.05)
            assert answers_alone(cluster, "a3", document_id)


@pytest.mark.parametrize("cause", ["fence", "clock", "slow delete"])
@simulated()
async def test_node_stops_answering_alone_at_once(cluster, cause):
    document_id, machine = await secret(cluster), cluster.nodes["a3"]
    await caught_up(cluster)
    assert answers_alone(cluster, "a3", document_id)
    if cause == "fence":
        machine.serving.background.ledger.fence_all()
    elif cause == "slow delete":
        machine.commit_latency_s = 2.0, 2.0
        await cluster.delete("a1", document_id)
        assert machine.stored(document_id).tombstone is None, "its disk still has the document"
    else:
        machine.clock.jump(3600.0)
        machine.serving.state.clock_guard.check_for_jump()
    assert not answers_alone(cluster, "a3", document_id)


async def rebuild_from_a_stale_replica(cluster):
    """Rebuild a1 from a3, which has missed a take and a create, while a2 is down."""
    kept, taken = await secret(cluster), await secret(cluster)
    await cluster.lose("a3")
    assert await take(cluster, "a1", taken) == "won"
    missed = await secret(cluster, write=2, sloppy=False)
    await cluster.lose("a2")
    cluster.wipe("a1")
    await cluster.restart("a1", "a3")
    await cluster.until(lambda: cluster.nodes["a1"].events("node.rebuilt"), 60.0, "a1 is fenced")
    await asyncio.sleep(15.0)
    return kept, taken, missed


@simulated(settings_of(**UNREPAIRED), seeds=2)
async def test_replica_rebuilt_from_a_stale_peer_does_not_count_toward_a_read_quorum(cluster):
    kept, taken, missed = await rebuild_from_a_stale_replica(cluster)
    for via in ("a1", "a3"):
        assert await read(cluster, via, taken, 2) == "unavailable"
        assert await read(cluster, via, missed, 2) == "unavailable"
        assert await read(cluster, via, missed) == "unavailable"
        assert await read(cluster, via, kept) == "found"
    for request in (cluster.read("a3", kept, read=2), cluster.take("a3", kept)):
        with pytest.raises(Unavailable, match=r"a1 is on probation.*stele doctor"):
            await request
    await cluster.restart("a2")
    assert is_on_probation(cluster, "a1")
    assert await read(cluster, "a1", taken) == "deleted"
    for level in (2, 3):
        assert await read(cluster, "a1", missed, level) == "found"
        assert await read(cluster, "a1", id_of_key("unused"), level) == "absent"


@simulated(settings_of(**UNREPAIRED))
async def test_node_on_probation_reports_which_peer_it_needs(cluster):
    def findings():
        return findings_by_check(cluster.nodes["a1"].serving)["probation"]

    await rebuild_from_a_stale_replica(cluster)
    (finding,) = findings()
    assert finding.severity is Severity.WARNING
    assert "on probation in 16 partitions" in describe_finding(finding).symptom
    assert "bring back a2," in describe_finding(finding).advice
    await cluster.restart("a2")
    assert [finding.severity for finding in findings()] == [Severity.NOTE]
    await cluster.until_none(findings, 10.0)


@simulated(settings_of(regions="ab"))
async def test_rebuilt_replica_counts_for_reads_while_another_region_is_cut_off(cluster):
    document_id = await secret(cluster)
    cluster.cut_off("b")
    cluster.wipe("a1")
    cluster.nodes["a1"].start()
    await cluster.until(lambda: cluster.nodes["a1"].events("node.rebuilt"), 60.0, "a1 is fenced")
    await cluster.until_none(lambda: fenced(cluster), 10.0)
    await asyncio.sleep(15.0)
    cluster.kill("a2")
    assert is_on_probation(cluster, "a1")
    assert await read(cluster, "a1", document_id, 2) == "found"
