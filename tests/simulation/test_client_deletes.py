"""A delete of the Python client removes the key's current document, and never a later one."""

import asyncio
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from docservice.client import How, Retrying, SteleError
from docservice.operations.keys import redis_quorums
from kvnode.topology.settings import DocumentSettings
from tests.simulation.checker.history import Kind
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.programs import Programs
from tests.simulation.run import simulated
from tests.simulation.support.elections import CAUGHT_UP_S

SETTINGS = replace(settings_of(3), documents=DocumentSettings(reuse_deleted_keys=True))
QUORUMS = redis_quorums(SETTINGS)
KEY = "code"


def client_of(cluster):
    return Programs(cluster).client(5.0, retrying=Retrying(try_timeout_s=1.0), session=False)


def prefer(client, cluster, name):
    """Direct the client's next attempt to one node."""
    for endpoint, node in zip(client._endpoints._all_endpoints, cluster.nodes, strict=True):
        if node != name:
            client._endpoints.rests(endpoint, client._now() + 0.01)


@simulated(SETTINGS, conditions=Conditions(programs=True))
async def test_attempt_that_waited_on_a_paused_node_spares_the_next_generation(cluster):
    await cluster.put("a1", KEY, "first", QUORUMS)
    async with client_of(cluster) as client:
        prefer(client, cluster, "a3")
        await client.get(key=KEY)
        cluster.pause("a3")
        prefer(client, cluster, "a3")
        # The checker must find the delete in the history.
        programs, how = Programs(cluster), How("quorum")
        delete = programs._invoke(Kind.DELETE, how, 5.0)
        delete.document_id = id_of_key(KEY)
        started_s = cluster.now_s()
        programs._end([delete], [await client.delete(key=KEY, how=how)])
        assert cluster.now_s() - started_s > 0.7, "the paused node has left the delete to a hedge"
        await cluster.put("a1", KEY, "second", QUORUMS)
        cluster.resume("a3")
        await asyncio.sleep(3)
        assert (await cluster.get("a1", KEY, QUORUMS)).stored_document.content == b"second"


@simulated(SETTINGS, conditions=Conditions(programs=True))
async def test_isolated_node_does_not_report_its_outdated_generation(cluster):
    """A delete of that generation would succeed, and leave the key's document alone."""
    await cluster.put("a1", KEY, "first", QUORUMS)
    await asyncio.sleep(0.5)
    await cluster.lose("a3")
    await cluster.take_key("a1", KEY)
    await cluster.put("a1", KEY, "second", QUORUMS)
    await cluster.lose("a1", "a2")
    await cluster.restart("a3")
    async with client_of(cluster) as client:
        with pytest.raises(SteleError) as caught:
            await client.delete(key=KEY, how=How("one"))
    assert caught.value.outcome == "not_applied"


@simulated(SETTINGS, conditions=Conditions(programs=True))
async def test_delete_by_creation_time_fails_while_a_node_that_is_down_may_have_it(cluster):
    cluster.cut_off("a3")
    created = await cluster.create("a3", "only copy", key=KEY, write=1)
    cluster.kill("a3")
    created_at = datetime.fromtimestamp(created.stored_document.created_at_ms / 1000, UTC)
    async with client_of(cluster) as client:
        with pytest.raises(SteleError) as caught:
            await client.delete(key=KEY, generation=0, created_at=created_at, how=How("one"))
    assert caught.value.outcome == "not_applied"
    cluster.loop.network.heal_all()
    await cluster.restart("a3")


@simulated(SETTINGS, conditions=Conditions(programs=True))
async def test_last_running_replica_does_not_report_its_outdated_generation(cluster):
    await cluster.put("a1", KEY, "first", QUORUMS)
    await asyncio.sleep(CAUGHT_UP_S)
    cluster.cut_off("a3")
    await cluster.take_key("a1", KEY)
    await cluster.put("a1", KEY, "second", QUORUMS)
    await cluster.lose("a1", "a2")
    cluster.loop.network.heal_all()
    async with client_of(cluster) as client:
        with pytest.raises(SteleError) as caught:
            await client.delete(key=KEY, how=How("one"))
    assert caught.value.outcome == "not_applied"
