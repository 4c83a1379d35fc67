"""A request that is rejected for lack of memory has no effect, and leaves no memory reserved."""

import asyncio
from itertools import count

import pytest

from kvnode.capacity.capacity import Capacity
from kvnode.errors import ShortOfMemory, Unavailable
from tests.simulation.cluster import DOCS
from tests.simulation.histories import random_history
from tests.simulation.run import each_seed, simulated
from tests.simulation.support.regions import TWO_REGIONS
from tests.simulation.support.takes import secret, take
from tests.support.capacity import count_every_record_as_large, use_up_memory


@pytest.fixture(autouse=True)
def _large_records(monkeypatch):
    count_every_record_as_large(monkeypatch)


@pytest.mark.parametrize("kind", ["histories", "sessions"])
@each_seed(2)
def test_invariants_hold_while_memory_is_often_short(kind, seed, monkeypatch):
    """The shortage ends well before the history does, which then requires requests to work."""
    calls = count(1)

    def has_free_memory(*_):
        return (number := next(calls)) > 100 or number % 3 > 0

    monkeypatch.setattr(Capacity, "has_free_memory", has_free_memory)
    random_history(kind, seed, documents=1, keys=1)
    assert next(calls) > 100


@simulated(TWO_REGIONS)
async def test_take_that_does_not_fit_in_memory_erases_nothing(cluster):
    document_id = await secret(cluster)
    for via in ("a1", "a3", "b1"):
        memory = use_up_memory(cluster.nodes[via].serving.capacity)
        with pytest.raises(ShortOfMemory):
            await cluster.take(via, document_id)
        del memory
    memory = use_up_memory(cluster.machines[DOCS]._client._capacity, 1.1)
    for request in (cluster.take, cluster.read):
        with pytest.raises(ShortOfMemory):
            await request(DOCS, document_id)
    del memory
    await asyncio.sleep(10)
    assert {machine.serving.capacity.reserved_bytes for machine in cluster.nodes.values()} == {0}
    assert await take(cluster, "a2", document_id) == "won"


@simulated(TWO_REGIONS)
async def test_region_that_is_short_of_memory_does_not_make_a_document_absent(cluster):
    document_id = await secret(cluster, "b1")
    _memory = [use_up_memory(cluster.nodes[f"b{number}"].serving.capacity) for number in (1, 2, 3)]
    with pytest.raises(Unavailable, match="memory"):
        await cluster.read("a1", document_id)
