"""A standalone document service passes a subject's erasure to a node."""

import asyncio

import pytest

from kvnode.errors import WriteTimeout
from tests.simulation.run import simulated
from tests.simulation.support.erasure import erasing
from tests.simulation.support.erasure_orders import create, via_service


@simulated(erasing())
async def test_traced_request_erases_a_subject_and_polls_it(cluster):
    await create(cluster, "a2", "old", "ann")
    erasure = await via_service(cluster, "erase_subject", "ann", is_traced=True)
    polled = await via_service(cluster, "subject_erasure", erasure.erasure_id, is_traced=True)
    assert (polled.document_count, polled.dropped_node_count) == (1, 3)


@simulated(erasing())
async def test_erasure_does_not_succeed_while_a_paused_node_may_still_run_it(cluster):
    """That attempt would erase the documents that were created after the response."""
    await create(cluster, "a2", "old", "ann")
    cluster.pause("a1")
    with pytest.raises(WriteTimeout, match="no node responded"):
        await via_service(cluster, "erase_subject", "ann")
    cluster.resume("a1")


@simulated(erasing())
async def test_erasure_that_waited_in_a_paused_node_erases_nothing(cluster):
    """Its cutoff would include the documents that were created after its caller had left."""
    await create(cluster, "a2", "old", "ann")
    cluster.pause(*cluster.nodes)
    with pytest.raises(WriteTimeout):
        await via_service(cluster, "erase_subject", "ann", timeout_s=1)
    await asyncio.sleep(0.5)
    cluster.resume(*cluster.nodes)
    await asyncio.sleep(2)
    assert not any(machine.events("erasure.ordered") for machine in cluster.alive())
    assert (await via_service(cluster, "erase_subject", "ann")).document_count == 1
