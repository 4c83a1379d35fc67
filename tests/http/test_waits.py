"""A take, or the delete of a key, erases nothing once its client has left or waited too long."""

import asyncio
import json
import socket
from math import inf

import pytest

from kvnode.capacity import sockets
from kvnode.runtime.waits import ClientWait
from tests.http.connections import until_arrived, until_no_connection
from tests.support.http import PATIENCE_S, request

pytestmark = pytest.mark.usefixtures("is_encrypted")
in_plain_text = pytest.mark.parametrize("is_encrypted", ["plain"], indirect=True)

TAKE = request("POST", "/documents/take?key=k")
_BULK = b'{"operations": [{"op": "delete", "key": "k"}]}'
ERASING = {
    "take": TAKE,
    "delete": request("DELETE", "/documents?key=k"),
    "erase": request("DELETE", "/documents?key=k&erase=true"),
    "object": request("DELETE", "/objects/k"),
    "bulk": request("POST", "/documents/_bulk", _BULK),
}
each_request = pytest.mark.parametrize("erasing", ERASING.values(), ids=ERASING)
PING = request("GET", "/documents?key=other")


@pytest.fixture(autouse=True)
async def _secret(is_encrypted, served):
    assert (await served.call("PUT", "/objects/k", b"secret")).status == 201


def pause(served, seconds):
    """Let time pass while the event loop runs nothing, not even the listener's timer."""
    served.clock.ahead_s += seconds


async def is_intact(served):
    return (await served.call("GET", "/objects/k")).status == 200


def status_of(response):
    """Return the status of a request, or of the only operation of a bulk request."""
    if b'"results"' in response.body:
        return json.loads(response.body)["results"][0]["status"]
    return response.status


async def until_pause_is_settled(served):
    pauses = served.listener.pauses
    async with asyncio.timeout(PATIENCE_S):
        while pauses.waited_s(pauses.settled_s):  # noqa: ASYNC110 (nothing announces it)
            await asyncio.sleep(0)


@each_request
async def test_request_that_waited_through_a_pause_is_rejected_and_can_be_retried(served, erasing):
    async with await served.connect() as wire:
        await wire.ask(PING)
        wire.send(erasing)
        pause(served, 20)
        response = await wire.receive()
        assert status_of(response) == 503
        assert b'"not_applied"' in response.body
        assert await is_intact(served)
        await until_pause_is_settled(served)
        assert status_of(await wire.ask(erasing)) in {200, 204}
    assert not await is_intact(served)


async def test_late_erasure_of_a_subject_spares_the_documents_that_came_since(served):
    erase = request("POST", "/subjects/erase", b'{"subject": "ann"}')
    created = await served.call("POST", "/documents", b'{"content": "new", "subjects": ["ann"]}')
    async with await served.connect() as wire:
        await wire.ask(PING)
        wire.send(erase)
        pause(served, 60)
        response = await wire.receive()
        assert (response.status, response.problem.outcome) == (503, "not_applied")
        read = await served.call("GET", f"/documents/{json.loads(created.body)['id']}")
        assert read.status == 200
        await until_pause_is_settled(served)
        assert json.loads((await wire.ask(erase)).body)["documents"] == 1


_ANN = b'"content": "x", "subjects": ["ann"]'
CREATES_WITH_SUBJECT = {
    "create": ("POST", "/documents", b"{%b}" % _ANN, {}),
    "secret": ("POST", "/secrets", b'{%b, "purpose": "p", "ttl_seconds": 600}' % _ANN, {}),
    "put": ("PUT", "/objects/new", b"x", {"Stele_Subject": "ann"}),
    "bulk": ("POST", "/documents/_bulk", b'{"operations": [{"op": "create", %b}]}' % _ANN, {}),
}


@pytest.mark.parametrize("create", CREATES_WITH_SUBJECT.values(), ids=CREATES_WITH_SUBJECT)
async def test_late_create_cannot_follow_the_erasure_of_its_subject(served, create):
    late = request(*create[:3], **create[3])
    async with await served.connect() as wire:
        await wire.ask(PING)
        wire.send(request("POST", "/documents", b'{"content": "of nobody"}') + late)
        pause(served, 20)
        assert (await wire.receive()).status == 201
        response = await wire.receive()
        assert (response.status, response.problem.outcome) == (503, "not_applied")
        await until_pause_is_settled(served)
        assert status_of(await wire.ask(late)) == 201
    erased = await served.call("POST", "/subjects/erase", b'{"subject": "ann"}')
    assert json.loads(erased.body)["documents"] == 1


@pytest.mark.parametrize("create", CREATES_WITH_SUBJECT.values(), ids=CREATES_WITH_SUBJECT)
async def test_create_that_stalls_after_its_check_is_dated_before_the_stall(
    served, create, monkeypatch
):
    """An erasure during the stall then covers the document, however late that arrives."""
    checked_at_ms, check = [], ClientWait.rejection

    def check_and_stall(wait):
        checked_at_ms.append(served.clock.now_ms)
        served.clock.now_ms += 1000
        return check(wait)

    monkeypatch.setattr(ClientWait, "rejection", check_and_stall)
    served.store.records.clear()
    assert status_of(await served.ask(request(*create[:3], **create[3]))) == 201
    [record] = served.store.records.values()
    assert record.create.created_at_ms <= checked_at_ms[-1]


async def test_pause_counts_against_the_requests_own_timeout(served):
    async with await served.connect() as wire:
        await wire.ask(PING)
        wire.send(request("POST", "/documents/take?key=k", Stele_Timeout_Ms="500") + TAKE)
        pause(served, 0.5)
        assert [(await wire.receive()).status for _ in range(2)] == [503, 200]


async def test_pause_counts_for_a_request_behind_another(served):
    async with await served.connect() as wire:
        served.store.gate, arrived = asyncio.Event(), served.store.arrived
        wire.send(PING + TAKE)
        await until_arrived(served, arrived + 1)
        served.let_pass(20)
        await until_pause_is_settled(served)
        served.store.gate.set()
        assert [(await wire.receive()).status for _ in range(2)] == [404, 503]


async def test_pause_counts_while_the_body_arrives(served):
    async with await served.connect() as wire:
        head = request("POST", "/documents/_bulk", _BULK, Expect="100-continue")
        wire.send(head.removesuffix(_BULK))
        await wire.continues()
        pause(served, 4.5)
        assert status_of(await wire.ask(_BULK)) == 503


@in_plain_text
async def test_pause_counts_for_all_connections_in_the_backlog(served):
    """The event loop of production needs several iterations to accept them."""
    streams = [connect_at_once(served) for _ in range(100)]
    for stream in streams:
        stream.sendall(TAKE)
    pause(served, 20)
    loop = asyncio.get_running_loop()
    for stream in streams:
        with stream:
            stream.setblocking(False)
            assert await loop.sock_recv(stream, 12) == b"HTTP/1.1 503"


def connect_at_once(served):
    """Connect without running the event loop."""
    return socket.create_connection(("127.0.0.1", served.port))


async def test_late_delete_of_an_id_without_a_key_is_applied(served):
    """That id has no next value, and its client wants the document gone."""
    created = await served.call("POST", "/documents", b'{"content": "text"}')
    async with await served.connect() as wire:
        await wire.ask(PING)
        wire.send(request("DELETE", created.headers["location"]))
        pause(served, 20)
        assert (await wire.receive()).status == 204


@pytest.mark.slow
@each_request
@pytest.mark.parametrize("resets", [False, True])
async def test_request_erases_nothing_once_its_client_has_left(served, erasing, resets):
    served.store.gate, arrived = asyncio.Event(), served.store.arrived
    async with await served.connect() as wire:
        wire.send(erasing)
        await until_arrived(served, arrived + 1)
        served.let_pass(sockets.HALF_CLOSE_GRACE_S)
        if resets:
            wire.abort()
    served.store.gate.set()
    await until_no_connection(served)
    assert await is_intact(served)


@in_plain_text
async def test_close_is_noticed_before_the_event_loop_reports_it(served):
    """The pause is within the timeout, and the store needs no iteration of the loop."""
    with connect_at_once(served) as stream:
        stream.sendall(TAKE)
        stream.shutdown(socket.SHUT_WR)
        pause(served, 1)
        stream.setblocking(False)
        response = await asyncio.get_running_loop().sock_recv(stream, 10_000)
    assert response.startswith(b"HTTP/1.1 503")
    assert b'"not_applied"' in response
    assert b"keep the connection open" in response
    assert await is_intact(served)


@in_plain_text
async def test_client_that_half_closes_at_once_gets_its_document(served, monkeypatch):
    # A busy machine may need any time for this.
    monkeypatch.setattr(sockets, "HALF_CLOSE_GRACE_S", inf)
    async with await served.connect() as wire:
        wire.send(TAKE)
        wire.half_close()
        assert (await wire.receive()).status == 200


DELETES = {name: sent for name, sent in ERASING.items() if name != "take"}


async def send_and_half_close(served, monkeypatch, requests, *, held_up_s=0):
    """Return the statuses for ``producer | nc -N``, if the producer starts late."""
    # A busy machine may need any time for a request.
    monkeypatch.setattr(sockets, "HALF_CLOSE_GRACE_S", 0)
    async with await served.connect() as wire:
        await wire.ask(PING)
        monkeypatch.setattr(sockets, "HALF_CLOSE_GRACE_S", 3)
        served.store.gate, arrived = asyncio.Event(), served.store.arrived
        wire.send(b"".join(requests))
        wire.half_close()
        await until_arrived(served, arrived + 1)
        for _ in range(10 * held_up_s):
            served.let_pass(0.1)
        served.store.gate.set()
        return [status_of(await wire.receive()) for _ in requests]


@in_plain_text
@pytest.mark.parametrize("delete", DELETES.values(), ids=DELETES)
async def test_delete_before_a_half_close_is_applied(served, monkeypatch, delete):
    assert await send_and_half_close(served, monkeypatch, [PING, delete]) == [404, 204]
    assert not await is_intact(served)


@in_plain_text
@pytest.mark.parametrize(("headers", "status"), [({}, 201), ({"Stele_Timeout_Ms": "5000"}, 503)])
async def test_half_close_stops_a_create_with_a_subject_unless_a_script_has_sent_it(
    served, monkeypatch, headers, status
):
    create = request("POST", "/documents", b"{%b}" % _ANN, **headers)
    statuses = await send_and_half_close(served, monkeypatch, [PING, create], held_up_s=4)
    assert statuses == [404, status]


@in_plain_text
async def test_erasure_of_a_subject_before_a_half_close_is_applied(served, monkeypatch):
    await served.call("POST", "/documents", b'{"content": "new", "subjects": ["ann"]}')
    erase = request("POST", "/subjects/erase", b'{"subject": "ann"}')
    assert await send_and_half_close(served, monkeypatch, [PING, erase]) == [404, 202]


@in_plain_text
@pytest.mark.parametrize(
    ("requests", "held_up_s"),
    [
        ([TAKE], 0),
        ([request("DELETE", "/objects/k", Stele_Timeout_Ms="5000")], 0),
        ([DELETES["object"]], 3),
        ([PING, DELETES["object"]], 3),
    ],
    ids=["take", "stated timeout", "held up", "behind a request that was held up"],
)
async def test_half_close_still_counts_as_leaving(served, monkeypatch, requests, held_up_s):
    statuses = await send_and_half_close(served, monkeypatch, requests, held_up_s=held_up_s)
    assert statuses[-1] == 503
    assert await is_intact(served)
