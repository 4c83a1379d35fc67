"""A take, or the delete of a key, that waits through a pause erases nothing for nobody."""

import asyncio
from contextlib import suppress

import pytest

from docservice.client import SteleError
from docservice.operations.takes import Taking
from docservice.sessions.session import Session
from kvnode.coordinator.fast_take import FastTakes
from kvnode.errors import StoreError, Unavailable
from kvnode.replica.read_leases import RESTART_GUARD_S
from kvnode.rpc.connection import Connection
from kvnode.rpc.operations import Op
from kvnode.runtime.waits import ClientWait
from kvnode.topology.ids import format_document_id
from tests.simulation.checker.history import Kind, NoAnswer
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.loop import TEST
from tests.simulation.programs import Programs
from tests.simulation.run import simulated
from tests.simulation.support.interception import intercept
from tests.simulation.support.regions import A
from tests.simulation.support.takes import secret, take

#: Peers keep their connections through a pause of this length.
_PAUSE_S = 1.5
_TIMEOUT_S = 0.5


async def _resume(cluster, *names):
    cluster.resume(*names)
    await asyncio.sleep(0.1)


async def _assert_can_be_taken(cluster, document_id):
    """A short timeout shows that no late request has left a reservation."""
    assert await take(cluster, "a2", document_id, _TIMEOUT_S) == "won", "destroyed or blocked"


async def _erase(cluster, kind, via, document_id):
    send = cluster.take if kind is Kind.TAKE else cluster.delete
    with suppress(StoreError, NoAnswer):
        await send(via, document_id, timeout_s=_TIMEOUT_S)


each_kind = pytest.mark.parametrize("kind", [Kind.TAKE, Kind.DELETE], ids=str)


@each_kind
@pytest.mark.parametrize("via", ["a1", "a4", DOCS])
@simulated(settings_of(4, partitions=1))
async def test_request_in_a_paused_process_erases_nothing(cluster, via, kind):
    document_id = await secret(cluster, key="key")
    cluster.pause(via)
    await asyncio.gather(_erase(cluster, kind, via, document_id), asyncio.sleep(_PAUSE_S))
    await _resume(cluster, via)
    await _assert_can_be_taken(cluster, document_id)


@simulated(settings_of(1, copies=1))
async def test_request_behind_the_full_buffers_of_a_paused_node_erases_nothing(cluster):
    await asyncio.sleep(5)
    document_id = (await cluster.create(DOCS, "content")).document_id
    network = cluster.loop.network
    network.window_bytes, network.latency_s[DOCS, "a1"] = 256, (0.02, 0.02)
    cluster.pause("a1")
    requests = []
    # The second create keeps the take apart from the request to abandon it.
    for request in (
        cluster.create(DOCS, "x" * 1000),
        _erase(cluster, Kind.TAKE, DOCS, document_id),
        cluster.create(DOCS, "y" * 1000),
    ):
        requests.append(asyncio.ensure_future(request))
        await asyncio.sleep(0.01)
    await asyncio.sleep(_PAUSE_S)
    cluster.resume("a1")
    await asyncio.gather(*requests, asyncio.sleep(1.0), return_exceptions=True)
    assert await take(cluster, "a1", document_id, _TIMEOUT_S) == "won", "destroyed"


@pytest.mark.parametrize("is_fast", [True, False])
@simulated()
async def test_take_that_is_paused_with_its_reservations_needs_time_to_finish(cluster, is_fast):
    """It would erase the document just before its deadline, and then could not return it."""
    document_id = await secret(cluster)
    for peer in ("a2", "a3"):
        cluster.loop.network.latency_s["a1", peer] = (0.1, 0.1)
    with pytest.MonkeyPatch.context() as patch:
        if not is_fast:
            patch.setattr(FastTakes, "applies", lambda _: False)
        taking = asyncio.ensure_future(take(cluster, "a1", document_id, 1.0))
        await asyncio.sleep(0.05)
        cluster.pause("a1")
        await asyncio.sleep(0.9)
        cluster.resume("a1")
        assert await taking == "unavailable", "erased too late"
    await asyncio.sleep(0.3)
    cluster.loop.network.latency_s.clear()
    await _assert_can_be_taken(cluster, document_id)


@simulated()
async def test_take_succeeds_after_a_pause_within_its_timeout(cluster):
    for via, paused in (("a1", ["a1"]), (DOCS, A), ("a1", ["a2", "a3"])):
        document_id = await secret(cluster)
        cluster.pause(*paused)
        taking = asyncio.ensure_future(take(cluster, via, document_id))
        await asyncio.sleep(1.0)
        cluster.resume(*paused)
        assert await taking == "won"
        await asyncio.sleep(1.0)


@each_kind
@simulated(seeds=4)
async def test_forwarded_request_in_a_paused_node_erases_nothing(cluster, kind):
    """The service is paused too, so it cannot withdraw the request."""
    document_id = await secret(cluster, key="key")
    cluster.pause(*A)
    erasing = asyncio.ensure_future(_erase(cluster, kind, DOCS, document_id))
    await asyncio.sleep(0.01)
    cluster.pause(DOCS)
    await asyncio.gather(erasing, asyncio.sleep(_PAUSE_S))
    # The replicas resume in turn, so that the coordinator also meets some that are running.
    for name in cluster.loop.stream("order").sample(A, len(A)):
        await _resume(cluster, name)
    await _resume(cluster, DOCS)
    await _assert_can_be_taken(cluster, document_id)


async def _erase_with_a_pause_while_sending(cluster, kind, document_id, stage):
    """The service's withdrawal is delayed, so that only the timeout can stop the request."""
    network, send, pauses = cluster.loop.network, Connection.send, []
    window_bytes = network.window_bytes

    def send_and_pause(connection, message, size_bytes):
        if message[0] == Op.ABANDON:
            cluster.loop.call_later(0.05, send, connection, message, size_bytes)
            return
        send(connection, message, size_bytes)
        if message[0] in (Op.TAKE, Op.DELETE) and not pauses:
            pauses.append(message)
            if stage == "queued":
                cluster.pause(DOCS)
            else:
                network.window_bytes = 16
                cluster.loop.call_soon(cluster.pause, DOCS)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Connection, "send", send_and_pause)
        await asyncio.gather(_erase(cluster, kind, DOCS, document_id), asyncio.sleep(_PAUSE_S))
        assert pauses
        network.window_bytes = window_bytes
        await _resume(cluster, DOCS)


each_stage = pytest.mark.parametrize("stage", ["queued", "partly sent"])


@each_kind
@each_stage
@simulated()
async def test_request_that_a_paused_service_was_sending_erases_nothing(cluster, kind, stage):
    document_id = await secret(cluster, key="key")
    await _erase_with_a_pause_while_sending(cluster, kind, document_id, stage)
    await _assert_can_be_taken(cluster, document_id)


@each_stage
@simulated()
async def test_delete_without_a_key_is_applied_after_a_pause_while_sending(cluster, stage):
    document_id = await secret(cluster)
    await _erase_with_a_pause_while_sending(cluster, Kind.DELETE, document_id, stage)
    assert all(cluster.nodes[name].stored(document_id).tombstone for name in A)


async def _forward_slow_take(cluster, document_id, has_left):
    """Start a take at the service, whose coordinator waits half a second for its reservations."""
    for name in A:
        intercept(cluster, name, Op.RESERVE, lambda send, _: cluster.loop.call_later(0.5, send))
    docs = cluster.docs
    now_s = docs.clock.monotonic_with_suspend_s
    wait = ClientWait(now_s, now_s(), 5.0, has_left)
    wanted = Taking(document_id, docs.clock.monotonic_s() + 5.0, Session(), wait=wait)
    taking = cluster.loop.spawn(docs.process, docs.documents.take(wanted))
    await asyncio.sleep(0.1)
    return taking


@simulated()
async def test_service_withdraws_a_take_whose_client_has_left(cluster):
    document_id, left_s = await secret(cluster), cluster.now_s() + 0.1
    taking = await _forward_slow_take(cluster, document_id, lambda: cluster.now_s() > left_s)
    with pytest.raises(Unavailable) as raised:
        await taking
    assert raised.value.outcome == "not_applied"
    await cluster.read("a1", document_id, read=3)


@simulated()
async def test_take_erases_nothing_once_its_service_has_died(cluster):
    document_id = await secret(cluster)
    await _forward_slow_take(cluster, document_id, lambda: False)
    cluster.kill(DOCS)
    await asyncio.sleep(3.0)
    assert cluster.nodes["a1"].stored(document_id).tombstone is None, "erased for a dead service"


@simulated()
async def test_reservation_in_a_paused_replica_blocks_no_later_take(cluster):
    """The coordinator dies, so it releases nothing."""
    document_id = await secret(cluster)
    cluster.pause("a2", "a3")
    taking = asyncio.ensure_future(take(cluster, "a1", document_id, 1.0))
    await asyncio.sleep(0.01)
    cluster.power_off("a1")
    await asyncio.gather(taking, asyncio.sleep(_PAUSE_S))
    await _resume(cluster, "a2", "a3")
    for name in ("a2", "a3"):
        reservations = cluster.nodes[name].serving.coordinator.context.reservations
        assert reservations._reservation_token(document_id) is None, "reserved for nobody"


@simulated()
async def test_tombstone_of_a_won_take_is_stored_however_late(cluster):
    document_id = await secret(cluster)
    await asyncio.sleep(RESTART_GUARD_S)
    cluster.pause("a3")
    assert await take(cluster, "a1", document_id, _TIMEOUT_S) == "won"
    await asyncio.sleep(_PAUSE_S)
    cluster.kill("a1", "a2")
    await _resume(cluster, "a3")
    assert cluster.nodes["a3"].stored(document_id).create is None


@pytest.mark.parametrize("is_connected", [False, True])
@simulated(conditions=Conditions(programs=True))
async def test_take_over_http_in_a_paused_node_erases_nothing(cluster, is_connected):
    """The network loses the close of the connection, so only the pause shows the request's age."""
    document_id, network = await secret(cluster), cluster.loop.network
    async with Programs(cluster).client(_TIMEOUT_S) as client:
        for _ in range(10 * is_connected):
            await client.get(format_document_id(document_id))
        cluster.pause(*A)
        for name in A:
            cluster.loop.call_later(0.1, network.cut, TEST, name)
        with pytest.raises(SteleError):
            await client.take(format_document_id(document_id))
    await asyncio.sleep(_PAUSE_S)
    for name in A:
        await _resume(cluster, name)
    await _assert_can_be_taken(cluster, document_id)
