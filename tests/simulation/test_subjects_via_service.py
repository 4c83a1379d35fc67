"""A standalone document service passes a subject's erasure to a node."""

import pytest

from kvnode.errors import WriteTimeout
from kvnode.tracing import Tracer, use_span
from tests.simulation.run import simulated
from tests.simulation.test_erasure import erasing
from tests.simulation.test_erasure_orders import create


async def via_service(cluster, method, argument, *, is_traced=False):
    service, node = cluster.docs, cluster.nodes["a2"].serving
    raw = node.subject_hasher("").hash(argument) if isinstance(argument, str) else argument

    async def call():
        tracer = Tracer("docs", cluster.settings.trace, service.clock, node.tracer.entropy)
        with use_span(tracer.begin_span("", "server") if is_traced else None):
            return await getattr(service._client, method)("", raw, service.clock.monotonic_s() + 5)

    return await cluster.loop.spawn(service.process, call())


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
