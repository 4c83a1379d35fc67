"""A create with a chosen key has one winner by default, and still works without a majority."""

import asyncio

import pytest

from docservice.client import CreatedDocument, KeyReused, NewDocument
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
@pytest.mark.parametrize("fault", ["killed", "cut off"])
@simulated(conditions=_OVER_HTTP)
async def test_create_falls_back_without_a_majority(cluster, create, fault):
    if fault == "killed":
        await cluster.lose("a2", "a3")
    else:
        for peer in ("a2", "a3"):
            cluster.loop.network.cut("a1", peer)
            cluster.loop.network.cut(peer, "a1")
        cluster.loop.network.cut("a2", "a3")
    async with Programs(cluster).client(_DEADLINE_S) as client:
        for number in range(3):
            assert isinstance(await create(client, "text", f"name {number}"), CreatedDocument)
    assert len(cluster.watch.ids_of[b"text"]) == 3
