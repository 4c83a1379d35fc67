"""A session outlives the loss of what it has seen, and tells such a loss from a delay."""

import asyncio

import pytest

from docservice.operations.keys import KeyNotFound
from docservice.outcomes import DocumentNotFound, SessionUnreachable
from kvnode.errors import WriteTimeout
from kvnode.rpc.operations import Op
from tests.simulation.catching_up import caught_up
from tests.simulation.clients import SimSession, id_of_key
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.run import simulated
from tests.simulation.support.elections import Key
from tests.simulation.support.regions import TWO, A, B
from tests.support.levels import quorums_at_level_one

KEY = "code/ann"
REUSING = Conditions(reuses_deleted_keys=True)
each_history = pytest.mark.parametrize(
    "history", ["put", "put take", "put take put", "put take put take put take"]
)


async def session_that_outlived(cluster, history):
    """Return a session whose documents are gone, as after a restore from an earlier backup."""
    quorums, session = quorums_at_level_one(cluster.settings), SimSession()
    for number, step in enumerate(history.split()):
        if step == "put":
            await cluster.put("a1", KEY, f"lost {number}", quorums, session=session)
        else:
            await cluster.take("a1", id_of_key(KEY), session=session)
    nodes = list(cluster.nodes)
    cluster.wipe(*nodes)
    await cluster.restart(*nodes)
    await caught_up(cluster)
    await asyncio.sleep(10)
    return quorums, session


@each_history
@pytest.mark.parametrize("via", ["a2", DOCS])
@simulated(settings_of(4), conditions=REUSING, seeds=1)
async def test_session_uses_its_key_again_after_a_loss(cluster, history, via):
    quorums, session = await session_that_outlived(cluster, history)
    for code in ("first", "second"):
        await cluster.put(via, KEY, code, quorums, create_only=True, session=session)
        found = await cluster.get(via, KEY, quorums, session=session)
        taken = await cluster.take(via, id_of_key(KEY), session=session)
        assert found.stored_document.content == taken.stored_document.content == code.encode()


@each_history
@pytest.mark.parametrize("step", ["get", "take"])
@simulated(settings_of(regions="ab"), conditions=REUSING, seeds=1)
async def test_session_gets_the_value_that_another_client_has_set_after_a_loss(
    cluster, history, step
):
    quorums, session = await session_that_outlived(cluster, history)
    await cluster.put("a1", KEY, "new", quorums)
    if step == "get":
        found = await cluster.get("a2", KEY, quorums, session=session)
    else:
        found = await cluster.take("a2", id_of_key(KEY), session=session)
    assert found.stored_document.content == b"new"


@pytest.mark.parametrize("step", ["read", "take"])
@simulated(settings_of(4), conditions=REUSING, seeds=1)
async def test_lost_document_is_not_found_once_every_node_responds(cluster, step):
    _, session = await session_that_outlived(cluster, "put")
    request, document_id = getattr(cluster, step), id_of_key(KEY)
    [fallback], via = cluster.fallbacks(document_id), cluster.owners(document_id)[0]
    await cluster.lose(fallback)
    with pytest.raises(SessionUnreachable):
        await request(via, document_id, session=session)
    await cluster.restart(fallback)
    with pytest.raises(DocumentNotFound):
        await request(via, document_id, session=session)


@simulated(settings_of(), conditions=REUSING, seeds=1)
async def test_take_that_erases_a_document_without_returning_it_has_an_unknown_outcome(cluster):
    """The only replica with the session's delete is down, so the others still have the document."""
    quorums, session = quorums_at_level_one(cluster.settings), SimSession()
    await cluster.put("a1", KEY, "deleted", quorums, session=session)
    await asyncio.sleep(1)
    Key(cluster, KEY).lose("a1", [Op.MERGE], "a2", "a3")
    await cluster.delete("a1", id_of_key(KEY), session=session)
    cluster.cut_off("a1")
    with pytest.raises(KeyNotFound):
        await cluster.get("a1", KEY, quorums, session=session)
    await asyncio.sleep(10)
    with pytest.raises(WriteTimeout, match="has erased a document"):
        await cluster.take("a2", id_of_key(KEY), session=session)


async def session_that_saw_a_rival_expire(cluster, order=("b1", "a1")):
    """Set a key in two regions that are cut apart. Only the value in region a has a TTL."""
    quorums, session = quorums_at_level_one(cluster.settings), SimSession()
    await caught_up(cluster)
    cluster.loop.network.partition((*A, DOCS), B)
    for via in order:
        # This is longer than the clocks differ, so the first value wins.
        await asyncio.sleep(7)
        await cluster.put(via, KEY, f"from {via}", quorums, ttl_s=20 if via in A else None)
    await asyncio.sleep(21)
    with pytest.raises(KeyNotFound):
        await cluster.get("a1", KEY, quorums, session=session)
    return quorums, session


@pytest.mark.parametrize("order", [("b1", "a1"), ("a1", "b1")], ids="-".join)
@simulated(TWO, seeds=1)
async def test_session_does_not_report_a_value_as_expired_because_its_rival_has(cluster, order):
    quorums, session = await session_that_saw_a_rival_expire(cluster, order)
    with pytest.raises(SessionUnreachable):
        await cluster.get("b1", KEY, quorums, session=session)
    await cluster.heal()
    await asyncio.sleep(10)
    key = Key(cluster, KEY)
    for via in ("b1", "a1"):
        assert await key.get(via, quorums, session=session) == await key.get(via, quorums)


@simulated(TWO, seeds=1)
async def test_take_returns_a_value_although_its_session_saw_a_rival_expire(cluster):
    _, session = await session_that_saw_a_rival_expire(cluster)
    await cluster.heal()
    await asyncio.sleep(10)
    taken = await cluster.take("b1", id_of_key(KEY), session=session)
    assert taken.stored_document.content == b"from b1"
