"""RPC over real sockets: every request gets one outcome, and strangers are rejected."""

import asyncio
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random

import crc32c
import msgspec
import pytest
import uvloop

from kvnode import client as client_module
from kvnode.client import ClusterClient
from kvnode.clocks.guard import ClockGuard
from kvnode.config.running import RunningSettings
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record
from kvnode.rpc import connection as connection_module
from kvnode.rpc import links as links_module
from kvnode.rpc import liveness
from kvnode.rpc import transport as transport_module
from kvnode.rpc.connection import FLUSH_THRESHOLD_BYTES, Connection
from kvnode.rpc.frames import FRAME_BYTES_MAX, HELLO_BYTES_MAX, ProtocolError, encode_frame
from kvnode.rpc.handshake import PROTOCOL_VERSION
from kvnode.rpc.operations import OPERATIONS, Op
from kvnode.rpc.response_types import ReadResponse
from kvnode.runtime.log import create_process_logger
from kvnode.runtime.system import SystemClock, SystemEntropy
from kvnode.store import ReadOptions
from kvnode.topology.ids import NodeId
from kvnode.topology.layout import start_layout_change
from kvnode.topology.settings import ClusterSettings
from kvnode.views.nodes import NodeAddress
from kvnode.views.rejections import HandshakeRejection, classify_rejection
from tests.simulation.loop import TEST
from tests.support.capacity import new_capacity
from tests.support.owners import LoopClock, virtually
from tests.support.peers import (
    CLUSTER,
    HOST,
    LAYOUTS,
    PATIENCE_S,
    SECRET,
    Peer,
    RawPeer,
    echo,
    eventually,
    handshake_of,
    pair,
)
from tests.support.rings import member, rings_with
from tests.support.wire import raw_response

A1, A2 = NodeId("a1"), NodeId("a2")


@pytest.fixture(autouse=True)
async def crashes():
    reported = []
    asyncio.get_running_loop().set_exception_handler(
        lambda _, context: reported.append(f"{context['message']}: {context.get('exception')!r}")
    )
    yield reported
    assert reported == []


@pytest.fixture(params=["plain", "TLS"])
async def connected(request):
    dialler, acceptor = await pair(encrypted=request.param == "TLS")
    yield dialler, acceptor
    await dialler.transport.close()
    await acceptor.transport.close()


class Listening:
    """Node a2, which knows a1 to a5, and the raw sockets that a test opens to it."""

    def __init__(self, peer, address):
        self.peer = peer
        self._address = address
        self._sockets = []

    async def connect(self):
        self._sockets.append(await RawPeer.connect(self._address))
        return self._sockets[-1]

    async def introduce(self, name, *, then=b""):
        """Open a connection authenticated as ``name``, with ``then`` sent right after the proof."""
        raw = await self.connect()
        await raw.introduce(name, then=then)
        return raw

    async def close(self):
        await self.peer.transport.close()
        for raw in self._sockets:
            await raw.close()


@pytest.fixture
async def listening():
    peer = Peer("a2")
    listening = Listening(peer, await peer.listen())
    yield listening
    await listening.close()


async def listening_in_virtual_time():
    """Like ``listening``, for tests of timeouts, which a busy machine would otherwise trigger."""
    peer, address = Peer("a2", clock=LoopClock()), (TEST, 7)
    await peer.transport.listen(*address)
    return Listening(peer, address)


def seconds_passed():
    """The virtual time since the test started, with a tolerance for the network's latency."""
    return pytest.approx(asyncio.get_running_loop().time(), abs=0.1)


class Writes:
    def __init__(self, connection):
        self.sizes = []
        self._output = connection._output
        connection._output = self

    def write(self, sent):
        self.sizes.append(len(sent))
        self._output.write(sent)

    def __getattr__(self, name):
        return getattr(self._output, name)


# Requests and responses


async def test_out_of_order_responses_are_matched_to_their_requests(connected):
    """Requests are multiplexed, so a slow response does not delay the others."""
    dialler, acceptor = connected
    acceptor.answer = None
    asked = [dialler.ask("a2", number) for number in range(200)]
    await acceptor.until(lambda: len(acceptor.requests) == 200)
    waiting = acceptor.requests[:]
    Random(1).shuffle(waiting)
    for connection, peer, message in waiting:
        assert peer == "a1"
        echo(connection, message)
    assert [await one.outcome() for one in asked] == [[number] for number in range(200)]


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_dial_that_times_out_just_as_it_connects_logs_no_traceback(run, monkeypatch):
    """Regression: when a partition heals, a pending dial may connect just at its deadline."""

    async def dial():
        reported = []
        asyncio.get_running_loop().set_exception_handler(lambda _, error: reported.append(error))
        acceptor = Peer("a2")
        dialler = Peer("a1", {A2: await acceptor.listen()})
        dialling = asyncio.create_task(dialler.transport.connect(A2))
        connection_made = Connection.connection_made

        def cancel_first(connection, transport):
            if connection.handshake.is_dialer:
                dialling.cancel()
            connection_made(connection, transport)

        monkeypatch.setattr(Connection, "connection_made", cancel_first)
        await asyncio.wait([dialling])
        assert dialling.cancelled()
        await dialler.transport.close()
        await acceptor.transport.close()
        return reported

    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(run, dial()).result() == []


async def test_messages_sent_in_one_event_loop_iteration_are_written_as_one_frame(connected):
    """Each write costs a system call and each frame a CRC, so a tick should need one of each."""
    dialler, acceptor = connected
    requests = Writes(dialler.connection("a2"))
    replies = Writes(acceptor.connection("a1"))
    asked = [dialler.ask("a2", number) for number in range(100)]
    for one in asked:
        await one.outcome()
    assert len(requests.sizes) == 1
    assert len(replies.sizes) == 1


async def test_large_burst_is_split_into_several_frames(connected):
    """No frame may come near the size limit."""
    dialler, _ = connected
    writes = Writes(dialler.connection("a2"))
    size_bytes = FLUSH_THRESHOLD_BYTES // 10
    asked = [dialler.ask("a2", bytes(size_bytes)) for _ in range(40)]
    for one in asked:
        assert await one.outcome() == [bytes(size_bytes)]
    assert 4 <= len(writes.sizes) <= 6
    assert max(writes.sizes) < FRAME_BYTES_MAX / 2


async def test_remaining_deadline_is_sent_with_the_request(connected):
    """Deadlines are passed on, never restarted."""
    dialler, acceptor = connected
    await dialler.ask("a2", timeout_s=60.0).outcome()
    await dialler.ask("a2", timeout_s=-1.0).outcome()
    # That request may time out before it arrives.
    await acceptor.until(lambda: len(acceptor.requests) == 2)
    timeouts_ms = [message[2] for _, _, message in acceptor.requests]
    assert 30_000 < timeouts_ms[0] <= 60_000
    assert timeouts_ms[1] == 0


async def test_failure_response_carries_its_error_code_and_ack_counts(connected):
    """Replica failures are returned as values, and a response proves that the peer was reached."""
    dialler, acceptor = connected
    acceptor.answer = lambda connection, message: connection.reply_with_error(
        message[1], "unavailable", "why", 1, 2
    )
    outcome = await dialler.ask("a2").outcome()
    assert (outcome.code, outcome.detail, outcome.acked_and_required_counts) == (
        "unavailable",
        "why",
        [1, 2],
    )
    assert not outcome.may_have_executed


async def test_latency_stats_per_peer_persist_across_reconnects(connected):
    """Counters must not reset with each connection. RpcFailure requests add no latency sample."""
    dialler, acceptor = connected
    began_s = SystemClock().monotonic_s()
    await dialler.ask("a2").outcome()
    acceptor.answer = None
    lost = dialler.ask("a2")
    await acceptor.until(lambda: len(acceptor.requests) == 2)
    dialler.connection("a2").close("the first connection ends")
    await lost.lost()
    acceptor.answer = echo
    await dialler.until(lambda: dialler.transport.connected(A2))
    await dialler.ask("a2").outcome()
    (answered,) = dialler.transport.response_stats[A2].values()
    assert answered.count == 2
    assert 0 < answered.total_latency_s <= 2 * (SystemClock().monotonic_s() - began_s)


# Exactly one outcome


async def test_request_to_an_unconnected_peer_fails_asynchronously():
    """Callers count their requests after sending them, so the outcome must not arrive earlier."""
    peer = Peer("a1")
    asked = peer.ask("a2")
    assert asked.outcomes == []
    assert await asked.lost() == ("unreachable", False)
    await peer.transport.close()


async def test_request_times_out_and_its_late_response_is_dropped(connected):
    """The caller already got a timeout, and a second outcome would count the replica twice."""
    dialler, acceptor = connected
    acceptor.answer = None
    asked = dialler.ask("a2", 1, timeout_s=0.01)
    assert await asked.lost() == ("timeout", True)
    await acceptor.until(lambda: len(acceptor.requests) == 1)
    connection, _, late = acceptor.requests[0]
    acceptor.answer = echo
    echo(connection, late)
    assert await dialler.ask("a2", 2).outcome() == [2]
    assert len(asked.outcomes) == 1


async def test_requests_fail_fast_when_the_send_buffer_is_full(connected, monkeypatch):
    """The buffer is bounded, and the requests that it accepted are still delivered."""
    monkeypatch.setattr(connection_module, "UNSENT_BYTES_MAX", 100_000)
    dialler, acceptor = connected
    reading = acceptor.connection("a1")._transport
    reading.pause_reading()
    accepted = []
    async with asyncio.timeout(PATIENCE_S):
        while True:
            asked = dialler.ask("a2", bytes(FLUSH_THRESHOLD_BYTES))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            if asked.outcomes:
                break
            accepted.append(asked)
    assert await asked.lost() == ("overloaded", False)
    reading.resume_reading()
    for one in accepted:
        assert await one.outcome() == [bytes(FLUSH_THRESHOLD_BYTES)]


async def test_requests_in_flight_are_bounded_in_number(connected, monkeypatch):
    """Each request uses memory on both sides."""
    monkeypatch.setattr(connection_module, "PENDING_REQUESTS_MAX", 3)
    dialler, _ = connected
    asked = [dialler.ask("a2", number) for number in range(4)]
    assert await asked[3].lost() == ("overloaded", False)
    assert [await one.outcome() for one in asked[:3]] == [[0], [1], [2]]
    assert await dialler.ask("a2", 4).outcome() == [4]


@pytest.mark.parametrize("seed", range(5))
async def test_each_request_gets_exactly_one_outcome_under_faults(connected, seed):
    rng = Random(seed)
    dialler, acceptor = connected

    def answer(connection, message):
        fate = rng.random()
        if fate < 0.4:
            echo(connection, message)
        elif fate < 0.7:
            connection.reply_with_error(message[1], "code", "detail")
        elif fate < 0.72:
            connection.close("in the middle")

    acceptor.answer = answer
    asked = []
    for number in range(200):
        asked.append(dialler.ask("a2", number, timeout_s=rng.choice([0.02, 0.2])))
        if rng.random() < 0.2:
            await asyncio.sleep(0)
    for one in asked:
        await one.outcome()
    await asyncio.sleep(0.06)  # more than a sweep's tick: a second outcome would come by now
    assert [len(one.outcomes) for one in asked] == [1] * 200


def document_service(rings, address, **options):
    clock, entropy, log = SystemClock(), SystemEntropy(), create_process_logger(node="test")
    known = {"addresses": {A1: address}, "secret": SECRET, "region": "a"}
    config = RunningSettings(ClusterSettings(cluster_id=CLUSTER, node=()))
    ports = {"entropy": entropy, "log": log, "config": config}
    ports["clock"] = ClockGuard(clock, config.settings.lifecycle)
    return ClusterClient(
        cluster_id=CLUSTER, rings=rings, capacity=new_capacity(), **known, **ports, **options
    )


async def test_cancelled_call_does_not_close_the_connection():
    """Regression: the response to a cancelled call closed the connection for all requests."""
    acceptor = Peer("a1")
    address = await acceptor.listen()
    rings = rings_with({"a": [(A1,)]})
    acceptor.layouts = rings.layout_versions
    polled = {Op.FORMAT: [6], Op.ACCESS_PAGE: [[]]}
    acceptor.answer = lambda connection, message: (
        message[0] in polled and connection.reply(message[1], raw_response(polled[message[0]]), 1)
    )
    client = document_service(rings, address)
    record = Record(Create(b"x", 1, 0, bytes(32)))

    def read(document_id):
        deadline_s = SystemClock().monotonic_s() + PATIENCE_S
        call = client.read(document_id, ReadOptions(1, sloppy=True), deadline_s)
        return asyncio.get_running_loop().create_task(call)

    await eventually(lambda: client.ready)
    given_up, waiting = read(bytes(16)), read(bytes(15) + b"\x01")

    def reads():
        return [one for one in acceptor.requests if one[2][0] == Op.READ]

    await acceptor.until(lambda: len(reads()) == 2)
    given_up.cancel()
    await asyncio.sleep(0)
    for connection, _, message in reads():
        connection.reply(message[1], ReadResponse(encode(message[3], record), 1, 1, 1), 100)
    async with asyncio.timeout(PATIENCE_S):
        assert (await waiting).record == record
    assert given_up.cancelled()
    await client.close()
    await acceptor.transport.close()


async def test_document_service_keeps_polling_after_a_malformed_response(monkeypatch):
    """It polls for layouts and access registry entries, and uses the next valid response."""
    for name in ("_CLUSTER_STATE_POLL_INTERVAL_S", "_INITIAL_POLL_INTERVAL_S"):
        monkeypatch.setattr(client_module, name, 0.01)
    acceptor = Peer("a1", is_secure=True)
    address = await acceptor.listen()
    rings = rings_with({"a": [(A1,)]})
    acceptor.layouts = rings.layout_versions
    later = start_layout_change(rings.layouts["a"], add=[member("a2")])
    larger = rings_with({"a": [(A1,)] * 2}).layouts["a"]
    foreign = msgspec.structs.replace(larger, epoch=9).encoded
    good = [rings.layout_versions, [later.encoded], "a", 1, []]
    revoked = [b"tann", (1 << 40).to_bytes(8, "big")]
    answers = {
        Op.LAYOUT: [[], [None], [0, 0, 0, 0, 0], [[], [foreign], "a", 9, []], good],
        Op.FORMAT: [[], ["6"], [6]],
        Op.REGIONS: [[], [None], ["a", False, "", ["a"], [], 1]],
        Op.SUMMARY: [[], [b"", None], [b"", 1, "x"], [b"", SystemClock().wall_ms()]],
        Op.ACCESS_PAGE: [[], [None], [[[b"tann"]]], [[revoked]], [[]]],
    }

    def answer(connection, message):
        left = answers[OPERATIONS[message[0]]]
        connection.reply(message[1], raw_response(left.pop(0) if len(left) > 1 else left[0]), 100)

    acceptor.answer = answer
    client = document_service(rings, address, is_secure=True, release="1.0")
    await eventually(lambda: client._rings.layouts["a"].epoch == later.epoch)
    await eventually(lambda: client.access.is_revoked("ann", 1) and client.ready)
    await client.close()
    await acceptor.transport.close()


async def test_document_service_announces_its_format_before_any_other_request():
    """A node of release 0.9 may have an older format, in which it would reject the records."""
    acceptor = Peer("a1")
    address = await acceptor.listen()
    rings = rings_with({"a": [(A1,)]})
    acceptor.layouts = rings.layout_versions
    polled = {Op.FORMAT: [8], Op.ACCESS_PAGE: [[]], Op.LAYOUT: []}
    acceptor.answer = lambda connection, message: (
        message[0] in polled and connection.reply(message[1], raw_response(polled[message[0]]), 1)
    )
    client = document_service(rings, address)
    await eventually(lambda: client.ready)
    op, _, _, *fields = acceptor.requests[0][-1]
    assert (op, fields) == (Op.FORMAT, [8])
    await client.close()
    await acceptor.transport.close()


async def test_document_service_dials_a_new_node_at_its_updated_address():
    acceptor = Peer("a1")
    address = await acceptor.listen()
    rings = rings_with({"a": [(A1,)]})
    client = document_service(rings, address)
    client.access.set_address("a2", NodeAddress(address[0], 1, address[1], 1), 1)
    client._apply_newer_layouts(
        A1, [start_layout_change(rings.layouts["a"], add=[member("a2")]).encoded]
    )
    assert client._transport._addresses[A2] == address
    await client.close()
    await acceptor.transport.close()


# Unauthenticated and misbehaving peers


def _frame(payload):
    return struct.pack(">II", len(payload), crc32c.crc32c(payload)) + payload


GARBAGE = {
    "http": b"GET /documents HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "tls": bytes.fromhex("16030100c8010000c40303") + bytes(200),
    "random": Random(1).randbytes(500),
    "wrong crc": struct.pack(">II", 1, 0) + b"\x90",
    "not msgpack": _frame(b"\xc1"),
    "not an array": _frame(b"\x05"),
    "array bomb": _frame(b"\xdc\xff\xff" * 300),
    "a request before the handshake": encode_frame([[Op.MERGE, 1, 1000, bytes(16), b"", None]]),
    "an answer before the handshake": encode_frame([[Op.REPLY, 1]]),
    "a proof before the hello": encode_frame([[Op.PROOF, bytes(32)]]),
    "a negative operation": encode_frame([[-1]]),
    "an oversize length": struct.pack(">II", HELLO_BYTES_MAX + 1, 0),
    "the greatest length": b"\xff" * 8,
}


@pytest.mark.parametrize("garbage", GARBAGE.values(), ids=GARBAGE.keys())
async def test_garbage_before_the_handshake_closes_the_connection_and_is_counted(
    listening, garbage
):
    """The sender is told only the reason, and other connections are not affected."""
    peer = listening.peer
    friend = await listening.introduce("a1")
    stranger = await listening.connect()
    stranger.send_raw(garbage)
    messages = await stranger.rest()
    assert [message[0] for message in messages] == [Op.HELLO, Op.REFUSED]
    assert peer.transport.protocol_errors == 1
    assert peer.requests == []
    friend.send([Op.MERGE, 7, 1000])
    await peer.until(lambda: len(peer.requests) == 1)


AFTER_HANDSHAKE = {
    "a second hello": [Op.HELLO, 1, CLUSTER, "a1", list(map(list, LAYOUTS)), bytes(16)],
    "a second proof": [Op.PROOF, bytes(32)],
    "a negative operation": [-3, 1],
    "an answer without a number": [Op.REPLY],
    "an answer to a list": [Op.REPLY, [1]],
    "a failure without a code": [Op.FAILED, 1],
    "a failure without a detail": [Op.FAILED, 1, "code"],
    "a failure whose counts are none": [Op.FAILED, 1, "code", "detail", "one"],
}


@pytest.mark.parametrize("message", AFTER_HANDSHAKE.values(), ids=AFTER_HANDSHAKE.keys())
async def test_malformed_message_closes_the_connection_and_fails_open_requests(listening, message):
    """Regression: a truncated response removed its request and raised, so the caller hung."""
    peer = listening.peer
    friend = await listening.introduce("a1")
    await peer.until(lambda: peer.transport.connected(A1))
    asked = peer.ask("a1")
    request = await friend.message()
    assert request[:2] == [Op.MERGE, 1]
    friend.send(message)
    assert [one[0] for one in await friend.rest()] == [Op.REFUSED]
    assert await asked.lost() == ("unreachable", True)
    assert peer.transport.protocol_errors == 1


async def test_protocol_error_in_a_handler_closes_the_connection(listening):
    """The sender has a bug or is not a peer, so the rest of the frame is ignored."""
    peer = listening.peer

    def refuse(_, message):
        msg = "bad fields"
        raise ProtocolError(msg)

    peer.answer = refuse
    friend = await listening.introduce("a1")
    friend.send([Op.MERGE, 1, 1000], [Op.MERGE, 2, 1000])
    assert await friend.rest() == [[Op.REFUSED, "bad fields", "other"]]
    assert len(peer.requests) == 1


@pytest.mark.parametrize("says_hello", [False, True])
@virtually
async def test_unfinished_handshake_times_out(says_hello):
    """Otherwise a port scanner or an attacker could tie up all sockets."""
    stranger = await (await listening_in_virtual_time()).connect()
    if says_hello:
        stranger.send([Op.HELLO, *handshake_of("a1", dialer=True).hello_fields()])
    assert [message[0] for message in await stranger.rest()] == [Op.HELLO, Op.PROOF][
        : 1 + says_hello
    ]
    assert seconds_passed() == connection_module.HANDSHAKE_TIMEOUT_S


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        ({"secret": b"x" * 32}, "cluster secret differs"),
        ({"cluster_id": "f" * 32}, "cluster id differs"),
        ({"layouts": [("a", 1, b"copies=2")]}, "layouts of region a differ at epoch 1"),
        ({"name": "a3"}, "a3 responds at the address of a2"),
        ({"addresses": {NodeId("a3"): (HOST, 1)}}, "a1 is no node that is known here"),
    ],
)
async def test_both_sides_log_a_rejected_handshake_with_rate_limiting(other, reason, monkeypatch):
    """Without a log line, the node would appear isolated with no explanation."""
    monkeypatch.setattr(links_module, "DIAL_BACKOFF_MIN_S", 0.001)
    monkeypatch.setattr(links_module, "DIAL_BACKOFF_MAX_S", 0.002)
    acceptor = Peer(**{"name": "a2"} | other)
    dialler = Peer("a1", {A2: await acceptor.listen(), NodeId("a3"): (HOST, 1)})
    tries = 0
    new_connection = dialler.transport._new_connection

    def count(*, dialer):
        nonlocal tries
        tries += 1
        return new_connection(dialer=dialer)

    monkeypatch.setattr(dialler.transport, "_new_connection", count)
    dialler.transport.dial_all()
    await eventually(lambda: tries > 10 and dialler.refusals and acceptor.refusals)
    assert [(peer, why[: len(reason)]) for peer, why in dialler.refusals] == [("a2", reason)]
    assert [(peer, why[: len(reason)]) for peer, why in acceptor.refusals] == [("a1", reason)]
    assert dialler.transport.handshake_failures[A2].reason.startswith(reason)
    assert dialler.transport.handshake_failures[A2].code == classify_rejection(reason), (
        "code and text agree"
    )
    await dialler.transport.close()
    await acceptor.transport.close()


async def test_newer_protocol_version_is_reported_despite_unknown_fields(listening):
    """Regression: with one extra field, the peer's only error was "not a hello"."""
    stranger = await listening.connect()
    hello = handshake_of("a1", dialer=True).hello_fields()
    later = PROTOCOL_VERSION + 1
    stranger.send([Op.HELLO, later, *hello[1:], ["one more"]])
    speak = f"a2 speaks {PROTOCOL_VERSION}, a1 speaks {later}"
    refused = f"protocol version differs: {speak}; upgrade release by release"
    assert (await stranger.rest())[-1] == [Op.REFUSED, refused, "protocol_version"]
    await eventually(lambda: listening.peer.refusals == [("a1", refused)])


async def test_unknown_node_is_rejected_before_its_requests_run(listening):
    """Regression: requests that arrived together with its proof were still executed."""
    peer = listening.peer
    request = encode_frame([[Op.MERGE, 1, 1000, bytes(16), b"", None]])
    stranger = await listening.introduce("z9", then=request)
    assert await stranger.rest() == [
        [Op.REFUSED, "z9 is no node that is known here", "unknown_node"]
    ]
    assert peer.requests == []
    assert peer.changes == []


#: The reasons that are recognised by their text, if their code is missing or unknown.
RELEASED_REASONS = {
    "cluster secret differs": HandshakeRejection.SECRET,
    "cluster id differs": HandshakeRejection.CLUSTER_ID,
    "protocol version differs: a1 speaks 2, a2 speaks 3; upgrade release by release": (
        HandshakeRejection.PROTOCOL_VERSION
    ),
    "layouts of region a differ at epoch 1: the two sides read different cluster files": (
        HandshakeRejection.LAYOUT
    ),
    "one side speaks TLS, the other plain text": HandshakeRejection.TLS_MISMATCH,
    "a2 shows the certificate of node a3": HandshakeRejection.WRONG_CERTIFICATE,
    "a2 is no node that is known here": HandshakeRejection.UNKNOWN_NODE,
    "a2 is connected already, by another process of that name": HandshakeRejection.NAME_IN_USE,
    "a2 is at there now, and the host that it was on is refused": HandshakeRejection.HOST_REPLACED,
    "not a hello": HandshakeRejection.OTHER,
}


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        *(([reason], code) for reason, code in RELEASED_REASONS.items()),
        (["a reworded reason", "name_in_use"], HandshakeRejection.NAME_IN_USE),
        (["cluster id differs", "secret"], HandshakeRejection.SECRET),
        (["cluster id differs", "code_of_a_later_release"], HandshakeRejection.CLUSTER_ID),
        (["cluster id differs", [1]], HandshakeRejection.CLUSTER_ID),
    ],
)
async def test_reason_for_a_handshake_rejection_comes_from_its_code_or_else_from_its_text(
    listening, fields, code
):
    friend = await listening.introduce("a1")
    friend.send([Op.REFUSED, *fields])
    await eventually(lambda: listening.peer.transport.handshake_failures)
    assert listening.peer.transport.handshake_failures == {"a1": (fields[0], code)}


async def test_document_service_connection_is_served_but_not_counted_as_a_peer(listening):
    """A document service only sends requests. It must not be sent replicas or counted as up."""
    peer = listening.peer
    peer.answer = echo
    client = await listening.introduce("client/1234")
    client.send([Op.MERGE, 5, 1000, "field"])
    assert await client.message() == [Op.REPLY, 5, "field"]
    assert peer.changes == []


# Connecting and disconnecting


async def test_a_newer_connection_of_a_peer_replaces_the_older_one(listening):
    """The older connection is left over from a restart, so requests on it would get no response."""
    peer = listening.peer
    ghost = await listening.introduce("a1")
    await peer.until(lambda: peer.transport.connected(A1))
    on_ghost = peer.ask("a1")
    restarted = await listening.introduce("a1")
    assert [message[0] for message in await ghost.rest()] == [Op.MERGE]
    assert await on_ghost.lost() == ("unreachable", True)
    asked = peer.ask("a1", "hello")
    request = await restarted.message()
    assert request[3:] == ["hello"]
    restarted.send([Op.REPLY, request[1], "back"])
    assert await asked.outcome() == ["back"]
    assert peer.transport.connected(A1), "the ghost's end is not the peer's"


async def test_node_with_the_smaller_id_opens_the_connection():
    """Otherwise every pair would have two connections, or none."""
    a3 = Peer("a3")
    a3_address = await a3.listen()
    a2 = Peer("a2", {NodeId("a3"): a3_address, A1: ("127.0.0.1", 1)})
    a2.transport.dial_all()
    await a2.until(lambda: a2.transport.connected(a3.name))
    assert list(a2.transport._dialled_peers.values()) == [a3.name]
    await a2.transport.close()
    await a3.transport.close()


@virtually
async def test_idle_connection_sends_heartbeats_and_closes_if_none_arrive():
    """Heartbeats are empty frames. They detect a blackholed link that carries no requests."""
    listening = await listening_in_virtual_time()
    client = await listening.introduce("client/1234")
    assert await client.rest() == []
    assert seconds_passed() == liveness.HEARTBEAT_TIMEOUT_S
    assert client.frame_sizes[-3:] == [0, 0, 0]


async def test_closing_does_not_wait_for_a_dial_that_hangs(monkeypatch):
    """Regression: a node that was dialling a blackholed address never exited."""
    dialling = asyncio.Event()

    async def never(*_, **__):
        dialling.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", never)
    peer = Peer("a1", {A2: ("127.0.0.1", 1)})
    peer.transport.dial_all()
    async with asyncio.timeout(PATIENCE_S):
        await dialling.wait()
        await peer.transport.close()


@pytest.mark.parametrize(
    "unknown",
    [
        socket.gaierror(socket.EAI_NONAME, "Name or service not known"),
        UnicodeError("encoding with 'idna' codec failed: label empty or too long"),
    ],
)
async def test_hostname_is_resolved_on_every_dial(unknown, monkeypatch):
    """So a host is found after its address changes, and an unresolvable name is reported.

    Regression: after a name such as ``a..b`` the node was not dialled again at its new address.
    """
    loop = asyncio.get_running_loop()
    acceptor, connect, names = Peer("a2"), loop.create_connection, []
    _, port = await acceptor.listen()

    async def resolve(factory, host, port, ssl):
        names.append(host)
        if len(names) == 1:
            raise unknown
        return await connect(factory, HOST, port, ssl=ssl)

    monkeypatch.setattr(loop, "create_connection", resolve)
    peer = Peer("a1", {A2: ("a2.example", port)})
    peer.transport.dial_all()
    await peer.until(lambda: peer.transport.connected(A2))
    assert names == ["a2.example"] * 2
    assert peer.refusals == [("a2", "the name of its host is not known")]
    await peer.transport.close()
    await acceptor.transport.close()


async def test_idle_unauthenticated_connections_do_not_block_peers(monkeypatch):
    """The oldest unauthenticated connection is evicted, because real peers authenticate quickly."""
    monkeypatch.setattr(transport_module, "UNAUTHENTICATED_CONNECTIONS_MAX", 3)
    acceptor = Peer("a2")
    address = await acceptor.listen()
    strangers = [await asyncio.open_connection(*address) for _ in range(10)]
    dialler = Peer("a1", {A2: address})
    dialler.transport.dial_all()
    await acceptor.until(lambda: ("a1", True, "connected") in acceptor.changes)
    for reader, _ in strangers[:7]:
        with suppress(ConnectionError):  # it was evicted
            await reader.read()
    for _, writer in strangers:
        writer.close()
        with suppress(ConnectionError):
            await writer.wait_closed()
    await dialler.transport.close()
    await acceptor.transport.close()
