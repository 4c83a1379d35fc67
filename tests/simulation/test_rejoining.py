"""A region or a founder that returns never overrules the replicas that stayed."""

import asyncio
from contextlib import suppress
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from docservice.consistency import DEFAULT_CONSISTENCY
from docservice.operations.keys import KeyNotFound, object_quorums
from kvnode.replica.quarantine import QuarantineState
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.response_types import FetchCaveat, FetchResponse, FetchResult
from kvnode.services.repair.exchange import RepairSession
from kvnode.services.repair.handoff import Handoff
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import quarantine_key
from kvnode.topology.rings import build_initial_rings
from kvnode.topology.settings import DocumentSettings
from tests.simulation.catching_up import caught_up, staying_behind
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import settings_of
from tests.simulation.convergence import level
from tests.simulation.machine import WALL_AHEAD_S
from tests.simulation.run import simulated
from tests.simulation.strikes import say
from tests.simulation.support.failback import QUORUMS, TWO, settled, unready
from tests.simulation.support.reads import answers_alone, read
from tests.simulation.support.rebalancing import begin, changed, raise_copies_to
from tests.simulation.support.region_loss import heard, returned
from tests.simulation.support.regions import A, B
from tests.simulation.support.repairs import UNREPAIRED
from tests.simulation.support.takes import secret, take

KEY = "lock"
_hints_held = patch.object(Handoff, "_start_hint_deliveries", lambda _: RunOutcome.IDLE)
REGIONAL = object_quorums(TWO, DEFAULT_CONSISTENCY._replace(consistency="quorum"))


async def _value(cluster, via, key=KEY):
    with suppress(KeyNotFound):
        return (await cluster.get(via, key, QUORUMS)).stored_document.content.decode()
    return None


async def _win_while_b_is_gone(cluster, misses=()):
    """Declare region b gone, and let SET NX win in region a."""
    await cluster.lose(*(name for name in B if cluster.nodes[name].process.running))
    say(cluster, "a1", "b", gone=True)
    await heard(cluster, A, "b", 1)
    for name in misses:
        cluster.cut_off(name)
        await asyncio.sleep(5.0)
    await cluster.put("a1", KEY, "winner", QUORUMS, create_only=True)


async def _readmit_b(cluster):
    say(cluster, "a1", "b", gone=False)
    await cluster.restart(*B)
    await returned(cluster, B)


@pytest.mark.parametrize("left", ["live", "deleted", "erased", "reused", "hinted"])
@simulated(TWO, seeds=2)
async def test_winner_of_set_nx_survives_the_return_of_a_gone_region(cluster, left):
    """Region b has ``left`` an earlier document for the key, which it has not replicated."""
    await settled(cluster)
    cluster.cut_off("b")
    await asyncio.sleep(5.0)
    if left == "hinted":
        await cluster.lose("b3")
    await cluster.put("b1", KEY, "old", REGIONAL, ttl_s=1 if left == "reused" else None)
    await cluster.put("b1", "unrivalled", "kept", REGIONAL)
    if left == "reused":
        await asyncio.sleep(1.5)
        await cluster.put("b1", KEY, "old successor", REGIONAL)
    elif left in ("deleted", "erased"):
        await cluster.delete_key("b1", KEY, REGIONAL, erase=left == "erased")
    # The winner must be the later document on every clock.
    await asyncio.sleep(2 * WALL_AHEAD_S + 0.5)
    await _win_while_b_is_gone(cluster)
    cluster.loop.network.heal_all()
    await _readmit_b(cluster)
    assert {await _value(cluster, name) for name in (*A, *B)} == {"winner"}
    assert await _value(cluster, "a1", "unrivalled") == "kept"
    replica = cluster.nodes["b1"].serving.replica
    is_kept = left not in ("deleted", "erased")
    assert replica.quarantine.counts[QuarantineState.ORPHAN] == is_kept


@simulated(TWO, seeds=2)
async def test_returning_region_is_not_rebuilt_from_a_minority_that_lacks_the_winner(cluster):
    await settled(cluster)
    cluster.cut_off("b")
    await asyncio.sleep(5.0)
    await cluster.put("b1", KEY, "old", REGIONAL)
    await _win_while_b_is_gone(cluster, misses=["a3"])
    cluster.kill("a1", "a2")
    cluster.loop.network.heal_all()
    say(cluster, "a3", "b", gone=False)
    for name in B:
        cluster.nodes[name].start()
    await asyncio.sleep(10.0)
    await cluster.restart("a1", "a2")
    await returned(cluster, B)
    assert {await _value(cluster, name) for name in (*A, *B)} == {"winner"}


@simulated(
    replace(settings_of(**UNREPAIRED), documents=DocumentSettings(reuse_deleted_keys=True)), seeds=3
)
async def test_rebuild_keeps_a_generation_that_one_peer_lacks(cluster):
    """That peer still has the key's previous document, and has missed its early delete."""
    quorums = object_quorums(cluster.settings)
    await cluster.put("a1", KEY, "first", quorums)
    await caught_up(cluster)
    with staying_behind, _hints_held:
        await cluster.lose("a2")
        await cluster.delete_key("a1", KEY, quorums)
        await cluster.put("a1", KEY, "second", quorums)
        await cluster.restart("a2")
        cluster.nodes["a1"].serving.background.ledger.fence_all()
        await cluster.until_none(lambda: unready(cluster, ["a1"]), 20.0)
    assert quarantine_key(id_of_key(KEY)) not in cluster.nodes["a1"].disk.values
    assert cluster.nodes["a1"].stored(id_of_key(KEY)).create.content == b"second"


@simulated(settings_of(antientropy=UNREPAIRED["antientropy"]), seeds=2)
async def test_node_with_one_broken_link_confirms_its_reads(cluster):
    """Hints are held, because a2 would start a repair of its own if they were dropped."""
    before, during = await secret(cluster), await secret(cluster)
    await caught_up(cluster)
    cluster.note("the link between a1 and a2 is cut")
    cluster.loop.network.partition(["a1"], ["a2"])
    await asyncio.sleep(8.0)
    assert await take(cluster, "a2", before) == "won"
    assert await read(cluster, "a1", before) == "deleted"
    await asyncio.sleep(30.0)
    assert await take(cluster, "a2", during) == "won"
    assert answers_alone(cluster, "a3", during), "the third node is not slowed down"
    with _hints_held:
        await cluster.heal()
        await cluster.until(lambda: answers_alone(cluster, "a1", during), 10.0, "a1 is behind")
        assert cluster.nodes["a1"].stored(during).create is None, "it has not been repaired"


@simulated(settings_of(1, copies=1, spares=1), seeds=2)
async def test_founder_that_has_served_from_an_empty_disk_does_not_overrule_its_peer(cluster):
    begin(cluster, add=["a2"])
    await cluster.until(lambda: cluster.ring.epoch > 1, 1.0, "the layout is not stored")
    await changed(cluster)
    await raise_copies_to(cluster, 2)
    quorums = object_quorums(cluster.settings)
    await cluster.put("a1", KEY, "for ever", quorums)
    await level(cluster)
    cluster.kill("a2")
    cluster.wipe("a1")
    founder = cluster.nodes["a1"]
    founder.settings = replace(cluster.settings, node=cluster.settings.node[:1])
    founder.rings = build_initial_rings(founder.settings)
    founder.start()
    await asyncio.sleep(10.0)
    for value in ("brief", "brief again"):
        await cluster.put("a1", KEY, value, quorums, ttl_s=1)
        await asyncio.sleep(1.5)
    # The founder was a cluster of its own, which the checker cannot judge as part of this one.
    cluster.history.clear()
    await cluster.restart("a2")
    await cluster.until_none(lambda: unready(cluster, ["a1", "a2"]), 30.0)
    await level(cluster)
    held = [cluster.nodes[name].stored(id_of_key(KEY)) for name in ("a1", "a2")]
    assert [record.create and record.create.content for record in held] == [b"for ever"] * 2


@pytest.mark.parametrize(
    "outcome",
    [
        RpcFailure("timeout", "no response in time", may_have_executed=True),
        FetchResponse(FetchResult.UNKNOWN, None, FetchCaveat.BEHIND),
    ],
    ids=["lost", "without lease"],
)
@simulated(
    replace(settings_of(**UNREPAIRED), documents=DocumentSettings(reuse_deleted_keys=True)), seeds=3
)
async def test_rebuild_does_not_give_way_while_a_replica_fails_to_respond(cluster, outcome):
    """Regression: such a response counted as "no record", so a deleted document won."""
    quorums, fetch = object_quorums(cluster.settings), RepairSession._fetch_from_replicas
    losses = []

    def lose_first_responses(self, document_id):
        if len(losses) == 2:
            return fetch(self, document_id)
        losses.append(lost := cluster.loop.create_future())
        lost.set_result(outcome)
        return {"a3": lost}

    await cluster.put("a1", KEY, "first", quorums)
    await caught_up(cluster)
    with (
        staying_behind,
        _hints_held,
        patch.object(RepairSession, "_fetch_from_replicas", lose_first_responses),
    ):
        await cluster.lose("a2")
        await cluster.delete_key("a1", KEY, quorums)
        await cluster.put("a1", KEY, "second", quorums)
        await cluster.restart("a2")
        cluster.nodes["a1"].serving.background.ledger.fence_all()
        await cluster.until_none(lambda: unready(cluster, ["a1"]), 40.0)
    assert quarantine_key(id_of_key(KEY)) not in cluster.nodes["a1"].disk.values
    assert cluster.nodes["a1"].stored(id_of_key(KEY)).create.content == b"second"
