"""A running cluster gains a region, and loses one on purpose."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count

import pytest

from docservice.outcomes import DocumentDeleted
from kvnode.admin import actions
from tests.simulation.clients import SAFE
from tests.simulation.cluster import settings_of
from tests.simulation.convergence import level, unready_reasons
from tests.simulation.region_changes import (
    ask,
    disks_after_retirement,
    has_joined,
    new_region,
    progress,
    switch_off,
)
from tests.simulation.run import simulated

#: Region b is the founder. The document service is in region a.
GROWING = settings_of(regions="ab", added="a", partitions=4)
TWO = settings_of(regions="ab", partitions=4)


async def _add(cluster):
    await ask(cluster.nodes["b1"], actions.add_region, new_region(cluster, "a"))
    await cluster.until(lambda: has_joined(cluster, "a"), 60.0, lambda: progress(cluster))
    await cluster.until_none(lambda: [*filter(unready_reasons, _nodes(cluster))], 30.0)


def _nodes(cluster):
    return [machine.serving for machine in cluster.alive()]


async def _reaches(cluster, stage, node="b1"):
    states = cluster.nodes[node].serving.state.region_states
    await cluster.until(
        lambda: states.retirement_stage_of("b") == stage, 60.0, lambda: progress(cluster)
    )


async def _retire(cluster):
    await ask(cluster.nodes["b1"], actions.retire_region, "b")
    await _reaches(cluster, "left")
    await cluster.until(lambda: len(disks_after_retirement(cluster, "b")) == 3, 30.0, "no reports")


@asynccontextmanager
async def _load(cluster):
    """Use the ready nodes as a load balancer would, at the default level. No call may fail."""
    live, ended, is_running = {}, [], True

    async def work():
        for number in count():
            ready = [one.name for one in cluster.alive() if not unready_reasons(one.serving)]
            assert ready, progress(cluster)
            via, content = ready[number % len(ready)], f"body {number}"
            key = f"key-{number}" if number % 2 else None
            created = await cluster.create(via, content, key=key, write=SAFE)
            await cluster.read(via, created.document_id, read=SAFE)
            if number % 3 == 0:
                live[created.document_id] = content
            elif number % 3 == 1:
                await cluster.delete(via, created.document_id, write=SAFE)
                ended.append(created.document_id)
            else:
                await cluster.take(via, created.document_id)
                ended.append(created.document_id)
            if not is_running:
                return
            await asyncio.sleep(0.2)

    working = asyncio.ensure_future(work())
    await asyncio.sleep(2.0)
    yield live, ended
    is_running = False
    await working


@simulated(GROWING, seeds=4)
async def test_no_call_fails_while_a_region_is_added_and_the_first_retires(cluster):
    async with _load(cluster) as (live, ended):
        await _add(cluster)
        await _retire(cluster)
    assert all(disk.wiped_at_s for disk in disks_after_retirement(cluster, "b").values())
    assert [cluster.nodes[name].disk.record_count() for name in ("b1", "b2", "b3")] == [0, 0, 0]
    switch_off(cluster, "b")
    await cluster.restart(*cluster.kill(*cluster.nodes) or cluster.nodes)
    await level(cluster)
    for document_id, content in live.items():
        found = await cluster.read("docs", document_id, read=SAFE)
        assert found.stored_document.content.decode() == content
    for document_id in ended:
        with pytest.raises(DocumentDeleted):
            await cluster.read("a2", document_id, read=SAFE)
