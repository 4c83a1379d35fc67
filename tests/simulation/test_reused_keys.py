"""Corner cases of reused keys that random histories have found."""

import asyncio
from contextlib import suppress

import pytest

from docservice.consistency import DEFAULT_CONSISTENCY
from docservice.operations.keys import object_quorums, redis_quorums
from kvnode.errors import StoreError, Unavailable, WriteTimeout
from kvnode.rpc.operations import Op
from kvnode.services.removal.sweep import Sweep
from kvnode.services.service import RunOutcome
from kvnode.topology.settings import HintSettings
from tests.simulation.ablations import without_comparing
from tests.simulation.catching_up import caught_up
from tests.simulation.clients import SimSession, id_of_key
from tests.simulation.clocks import HOUR_S, NOTICED_S, jump
from tests.simulation.conditions import Conditions
from tests.simulation.run import simulate, simulated
from tests.simulation.support.elections import Key
from tests.simulation.support.lifecycle import RETENTION_S, ending, purged
from tests.simulation.support.regions import COMPARED

KEY = "the key"
REUSING = Conditions(reuses_deleted_keys=True)


@simulated()
async def test_session_that_deleted_a_key_reads_the_value_of_a_put_that_missed_the_delete(cluster):
    """Deleted keys are not reused here, but the put finds the document expired."""
    quorums, session = object_quorums(cluster.settings), SimSession()
    await cluster.put("a1", KEY, "first", quorums, ttl_s=10)
    cluster.cut_off("a1")
    await cluster.delete("a1", id_of_key(KEY), session=session)
    await asyncio.sleep(15)
    await cluster.put("a2", KEY, "second", quorums)
    await cluster.heal()
    found = await cluster.get("a2", KEY, quorums, session=session)
    assert found.stored_document.content == b"second"


@simulated(conditions=REUSING)
async def test_key_is_reusable_although_a_wrong_clock_dated_its_document_after_the_purge(cluster):
    quorums = redis_quorums(cluster.settings)
    await cluster.put("a1", KEY, "first", quorums)
    await cluster.take_key("a1", KEY)
    jump(cluster, 1000 * HOUR_S)
    await asyncio.sleep(NOTICED_S)
    await cluster.put("a1", KEY, "from the future", quorums)
    jump(cluster, -1000 * HOUR_S)
    await asyncio.sleep(NOTICED_S)
    await cluster.take_key("a1", KEY)
    await cluster.put("a1", KEY, "third", quorums)


@pytest.mark.parametrize("request_kind", ["create", "delete"])
@simulated(ending(nodes=4, hints=HintSettings(window_s=10)))
async def test_write_that_takes_a_key_for_unused_keeps_its_unpurged_tombstone(
    cluster, request_kind
):
    """a3 misses an erasure, which blocks the purge. a4 then writes without seeing any replica."""
    key = cluster.key_of("a1", "a2", "a3")
    document_id = id_of_key(key)
    await cluster.create("a1", "old", key=key, write=3)
    with pytest.MonkeyPatch.context() as patch:
        without_comparing(patch)
        await cluster.lose("a3")
        await cluster.delete("a1", document_id, write=2, erase=True)
        await asyncio.sleep(15)
        await cluster.restart("a3")
        await asyncio.sleep(RETENTION_S)
        assert cluster.nodes["a3"].stored(document_id).tombstone is None
        cluster.cut_off("a4")
        with suppress(StoreError):
            if request_kind == "create":
                await cluster.create("a4", "new", key=key)
            else:
                await cluster.delete("a4", document_id)
        await cluster.heal()
        await asyncio.sleep(5)
    await cluster.until(
        lambda: (
            not any(
                (record := node.stored(document_id)) and record.create for node in cluster.alive()
            )
        ),
        10.0,
        "the erased document has returned",
    )
    await purged(cluster, document_id)
    await cluster.create("a4", "next", key=key)


@pytest.mark.parametrize("freed_by", ["expiry", "delete"])
def test_delete_on_a_stale_replica_removes_the_latest_generation(freed_by):
    async def scenario(cluster):
        key, ttl_s = Key(cluster, KEY), 10 if freed_by == "expiry" else None
        quorums = object_quorums(cluster.settings)
        await cluster.put("a1", KEY, "first", quorums, ttl_s=ttl_s)
        await caught_up(cluster)
        key.lose("a1", [Op.MERGE, Op.PREPARE, Op.ACCEPT], "a3")
        await (asyncio.sleep(ttl_s) if ttl_s else cluster.delete("a1", key.id, write=2))
        await cluster.put("a1", KEY, "second", quorums)
        assert cluster.nodes["a3"].stored(key.id).generation == 0
        await cluster.delete("a3", key.id, write=2)
        assert cluster.nodes["a1"].stored(key.id).tombstone.generation == 1

    simulate(scenario, 0, conditions=Conditions(reuses_deleted_keys=freed_by == "delete"))


@simulated()
async def test_downtime_blocks_no_expired_key(cluster):
    quorums = object_quorums(cluster.settings)
    # Each node saves its first clock checkpoint.
    await asyncio.sleep(65)
    await cluster.put("a1", "earlier", "before", quorums, ttl_s=100)
    cluster.kill(*cluster.machines)
    await asyncio.sleep(300)
    await cluster.restart(*cluster.machines)
    await cluster.put("a1", KEY, "first", quorums, ttl_s=1)
    await asyncio.sleep(6)
    await cluster.put("a1", KEY, "second", quorums)
    await cluster.put("a1", "earlier", "after", quorums)


@pytest.mark.parametrize("last_seen", ["a later generation", "the delete"])
@simulated(COMPARED, conditions=REUSING)
async def test_put_is_not_acknowledged_if_its_session_shows_that_it_is_obsolete(cluster, last_seen):
    """Region b has missed the key's history, so it takes the put for the key's first use."""
    quorums = object_quorums(cluster.settings, DEFAULT_CONSISTENCY._replace(w=2))
    session = SimSession()
    cluster.cut_off("b")
    await cluster.put("a1", KEY, "first", quorums, session=session)
    await cluster.delete("a1", id_of_key(KEY), write=2, session=session)
    if last_seen == "a later generation":
        await cluster.put("a1", KEY, "second", quorums, ttl_s=1, session=session)
    await asyncio.sleep(2)
    # The second attempt is a replay of the first.
    for _ in range(2):
        with pytest.raises(WriteTimeout, match="session token shows a later state"):
            await cluster.put("b1", KEY, "obsolete", quorums, session=session)
    await cluster.heal()
    await caught_up(cluster)
    await cluster.put("b1", KEY, "next", quorums, session=session)
    found = await cluster.get("a1", KEY, quorums, session=session)
    assert found.stored_document.content == b"next"


@pytest.mark.parametrize("generation", [0, 1])
@simulated()
async def test_tombstone_that_a_put_has_missed_does_not_end_a_take(cluster, generation):
    """Deleted keys are not reused here, but the put finds the document expired."""
    quorums = redis_quorums(cluster.settings)
    for _ in range(generation):
        await cluster.put("a1", KEY, "earlier", quorums, ttl_s=1)
        await asyncio.sleep(6)
    await cluster.put("a1", KEY, "first", quorums, ttl_s=20)
    await caught_up(cluster)
    cluster.cut_off("a1")
    await cluster.delete("a1", id_of_key(KEY))
    await asyncio.sleep(25)
    await cluster.put("a2", KEY, "second", quorums)
    with pytest.raises(Unavailable):
        await cluster.take_key("a1", KEY)
    await cluster.heal()


@simulated(ending(hints=HintSettings(total_bytes_max=0), partitions=1), conditions=REUSING)
async def test_purge_waits_for_the_tombstones_of_expired_generations(cluster):
    """The sweep is behind, as after a long downtime, and a3 still has the key's first document."""

    async def idle(_):
        return RunOutcome.IDLE

    key = Key(cluster, KEY)
    await key.set("a1", "first")
    await cluster.until(lambda: cluster.nodes["a3"].stored(key.id) is not None, 5.0, "not on a3")
    key.lose("a1", [Op.MERGE, Op.PREPARE, Op.ACCEPT, Op.CONSUME, Op.CONSUME_ALL], "a3")
    with pytest.MonkeyPatch.context() as patch:
        without_comparing(patch)
        assert await key.take("a1") == "first"
        assert await key.set("a1", "second", ttl_s=1) == "created"
        with pytest.MonkeyPatch.context() as lagging:
            lagging.setattr(Sweep, "run_once", idle)
            await asyncio.sleep(10)
            other = await cluster.create("a2", "starts a purge", write=3)
            await cluster.delete("a2", other.document_id, write=3)
            await asyncio.sleep(2 * RETENTION_S)
        await asyncio.sleep(5)
        assert cluster.nodes["a3"].stored(key.id).create.content == b"first"
        # Read repair would offer the old document to the others, which then query a3.
        with suppress(Unavailable):
            await key.get("a3")
        await asyncio.sleep(5)
        assert await key.get("a3") is None
