"""A chosen key has one winner by default, and a generated one needs no majority."""

import asyncio

import pytest

from docservice.client import CreatedDocument, KeyReused, NewDocument, Unavailable
from tests.simulation.conditions import Conditions
from tests.simulation.programs import Programs
from tests.simulation.run import simulated
from tests.simulation.support.client_calls import create_one

_OVER_HTTP = Conditions(programs=True)
_DEADLINE_S = 10.0


async def create_in_bulk(client, content, key):
    return (await client.create_many([NewDocument(content, key=key)]))[0]


each_create = pytest.mark.parametrize("create", [create_one, create_in_bulk])


@each_create
@simulated(conditions=_OVER_HTTP)
async def test_racing_creates_with_default_options_have_one_winner(cluster, create):
    programs = Programs(cluster)
    async with programs.client(_DEADLINE_S) as first, programs.client(_DEADLINE_S) as second:
        for race in range(15):
            key = f"name {race}"
            results = await asyncio.gather(create(first, "a", key), create(second, "b", key))
            assert {type(result) for result in results} == {CreatedDocument, KeyReused}


@each_create
@simulated(conditions=_OVER_HTTP)
async def test_last_node_creates_only_under_keys_that_are_unique(cluster, create):
    await cluster.lose("a2", "a3")
    programs = Programs(cluster)
    async with programs.client(_DEADLINE_S) as client:
        assert isinstance(await create(client, "text", None), CreatedDocument)
    async with programs.client(_DEADLINE_S, ["a1"]) as client:
        with pytest.raises(Unavailable, match="send consistency=one"):
            raise_if_error(await create(client, "text", "name"))
    async with programs.client(_DEADLINE_S, elect_keys=False) as client:
        assert isinstance(await create(client, "text", "unique name"), CreatedDocument)
    assert len(cluster.watch.ids_of[b"text"]) == 2


def raise_if_error(result):
    if isinstance(result, Exception):
        raise result


@each_create
@simulated(conditions=_OVER_HTTP, seeds=2)
async def test_create_that_a_cut_off_node_has_stored_alone_is_repeated_elsewhere(cluster, create):
    cluster.loop.network.partition(["a1"], ["a2", "a3"])
    await asyncio.sleep(10.0)
    async with Programs(cluster).client(_DEADLINE_S) as client:
        for number in range(6):
            content = f"text {number}"
            assert isinstance(await create(client, content, None), CreatedDocument)
            (document_id,) = cluster.watch.ids_of[content.encode()]
            assert cluster.nodes["a2"].stored(document_id), "only a1 has it"
    await cluster.calm()
