"""A take loses no document to slow votes, a suspended machine or a lack of memory."""

import asyncio

import pytest
from msgspec.structs import replace

from kvnode.errors import ShortOfMemory, Unavailable, WriteTimeout
from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S
from kvnode.rpc.operations import Op
from kvnode.topology.settings import DocumentSettings
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.run import simulated
from tests.simulation.support.interception import intercept
from tests.simulation.support.takes import secret, take
from tests.support.capacity import use_up_memory

#: A replica uses the fast path, and a4 cannot.
each_path = pytest.mark.parametrize("via", ["a1", "a4"])


@each_path
@simulated(settings_of(4))
async def test_take_waits_for_slow_votes(cluster, via):
    document_id = await secret(cluster, key=cluster.key_of("a1", "a2", "a3"))
    intercept(cluster, via, Op.CONSUME, lambda send, _: cluster.loop.call_later(1, send))
    assert await take(cluster, via, document_id) == "won"


@each_path
@simulated(settings_of(4))
async def test_take_reports_its_votes_and_its_quorum(cluster, via):
    document_id = await secret(cluster, key=cluster.key_of("a1", "a2", "a3"))
    result = (await cluster.take(via, document_id)).read_result
    assert (result.response_count, result.required) == (3, 2)


@each_path
@simulated(replace(settings_of(4), documents=DocumentSettings(content_bytes_max=90_000)))
async def test_take_erases_nothing_that_does_not_fit_in_memory(cluster, via):
    key = cluster.key_of("a1", "a2", "a3")
    created = await cluster.create("a1", "x" * 90_000, key=key, write=3)
    memory = use_up_memory(cluster.nodes[via].serving.capacity, fraction=1)
    with pytest.raises(ShortOfMemory):
        await cluster.take(via, created.document_id)
    del memory
    await asyncio.sleep(0.1)
    assert await take(cluster, via, created.document_id) == "won"


@simulated()
async def test_take_starts_again_if_its_machine_was_suspended_while_it_reserved(cluster):
    document_id, clock = await secret(cluster), cluster.nodes["a1"].serving.clock
    now_s = clock.monotonic_with_suspend_s

    def suspend_then_send(send, _):
        clock.monotonic_with_suspend_s = lambda: now_s() + TAKE_TIMEOUT_MAX_S
        send()

    intercept(cluster, "a1", Op.RESERVE, suspend_then_send)
    assert await take(cluster, "a1", document_id) == "won"


@simulated(settings_of(4))
async def test_take_backs_off_while_a_rival_holds_the_reservation(cluster):
    document_id, requests = await secret(cluster, key=cluster.key_of("a1", "a2", "a3")), []
    for name in cluster.owners(document_id):
        reservations = cluster.nodes[name].serving.coordinator.context.reservations
        reservations.reserve(document_id, bytes(16), cluster.ring.epoch, None, duration_s=1)
    intercept(cluster, "a4", Op.RESERVE, lambda send, peer: (requests.append(peer), send()))
    assert await take(cluster, "a4", document_id) == "won"
    assert 5 < len(requests) < 40


@simulated()
async def test_retried_take_that_finds_nothing_has_an_unknown_outcome(cluster):
    """The first attempt reaches the only copy after the response, and erases it.

    The service's withdrawal of that attempt is lost.
    """
    transport = cluster.docs.store._transport
    request = transport.request
    transport.request = lambda node, op, *rest: op == Op.ABANDON or request(node, op, *rest)
    key = cluster.key_of("a1", "a2", "a3")
    first = cluster.owners(id_of_key(key))[0]
    cluster.cut_off(first)
    created = await cluster.create(first, "secret", key=key, write=1)
    with pytest.raises(WriteTimeout, match="earlier attempt"):
        await cluster.take(DOCS, created.document_id, timeout_s=0.3)
    await cluster.heal()
    await cluster.until(
        lambda: cluster.nodes[first].stored(created.document_id).tombstone, 1.0, "not erased"
    )


@simulated(settings_of(4, regions="ab"))
async def test_take_whose_time_is_used_up_waits_for_no_replica(cluster):
    """Regression: it still looked for the document's home, which delayed the response."""
    key = cluster.key_of("a1", "a2", "a3")
    await secret(cluster, key=key)
    cluster.loop.network.partition(["a4"], ["a1", "a2", "a3"])
    started_s = cluster.now_s()
    with pytest.raises(Unavailable):
        await cluster.take_key("a4", key, timeout_s=0.0)
    assert cluster.now_s() - started_s < 0.04, "the take was late"
