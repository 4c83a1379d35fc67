"""The load generator counts each complete response once, and a stall for every delayed request."""

import asyncio
from itertools import islice, pairwise, repeat

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from scripts.bench import requests
from scripts.bench.load import Link, Load, LoadError
from scripts.bench.peers import postgres, valkey
from scripts.bench.requests import Request

OK = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 5\r\n\r\nhello"
TEXT = b"HTTP/1.1 200 OK\r\ncontent-length: 2000\r\n\r\n" + bytes(2000)
BUSY = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n"
BULK_OK = b'HTTP/1.1 200 OK\r\nContent-Length: 29\r\n\r\n{"errors":false,"results":[]}'
BULK_BAD = b'HTTP/1.1 200 OK\r\nContent-Length: 28\r\n\r\n{"errors":true,"results":[]}'
JUDGED = [
    (requests.succeeds, OK, True),
    (requests.succeeds, BUSY, False),
    (requests.all_succeed, BULK_OK, True),
    (requests.all_succeed, BULK_BAD, False),
    (requests.all_succeed, BUSY, False),
    (requests.is_text, TEXT, True),
    (requests.is_text, OK, False),
    (postgres.judge(rows=1), b"C\0\0\0\x0dDELETE 1\0Z\0\0\0\5I", True),
    (postgres.judge(rows=1), b"C\0\0\0\x0dDELETE 0\0Z\0\0\0\5I", False),
    (postgres.judge(rows=None), b"E\0\0\0\x0bSERROR\0Z\0\0\0\5I", False),
    (valkey.redis(1), b"+OK\r\n", True),
    (valkey.redis(1), b"-ERR unknown\r\n", False),
    (valkey.redis(1), b"$4\r\na\r\nb\r\n", True),
    (valkey.redis(1), b"$-1\r\n", False),
    (valkey.redis(2, least=1), b"+OK\r\n:1\r\n", True),
    (valkey.redis(2, least=1), b"+OK\r\n:0\r\n", False),
]
REQUEST = Request(b"a request", requests.succeeds, "read")


class Server:
    """A fake server connection that responds in pieces. None makes it break the connection."""

    def __init__(self, *pieces, first_after_s=0.0):
        self.asked = 0
        self.link = Link()
        self.closed = False
        self._pieces = pieces
        self._first_after_s = first_after_s
        wire = self
        self.link.connection_made(wire)

    def is_closing(self):
        """Whether either side has closed the connection."""
        return self.closed

    def write(self, _):
        self.asked += 1
        for piece in self._pieces:
            then = self.link.connection_lost if piece is None else self.link.data_received
            after_s = self._first_after_s if self.asked == 1 else 0.0
            asyncio.get_running_loop().call_later(after_s, then, piece)


def load(*servers):
    return Load([server.link for server in servers])


@pytest.mark.parametrize(("judge", "answer", "good"), JUDGED)
@given(cuts=st.lists(st.integers(1, 2100), max_size=6))
@example(cuts=[])
def test_response_is_counted_once_however_it_is_split(judge, answer, good, cuts):
    """TCP may deliver any bytes at a time; a connection sends again only after a whole answer."""
    edges = sorted({0, len(answer), *(cut for cut in cuts if cut < len(answer))})
    server = Server(*(answer[start:end] for start, end in pairwise(edges)))
    responses = asyncio.run(load(server).send(repeat(Request(b"a request", judge), 3)))
    assert (server.asked, responses.count, responses.refused) == (3, 3, 0 if good else 3)
    if not good:
        with pytest.raises(LoadError, match="3 of 3 responses were errors"):
            responses.require_success()


async def test_load_generator_uses_all_connections_and_can_send_several_bursts():
    """Each connection takes a request when it is free, until none is left."""
    servers = [Server(OK) for _ in range(3)]
    sending = load(*servers)
    for burst in (1, 2):
        assert (await sending.send(repeat(REQUEST, 8))).count == 8
        assert sum(server.asked for server in servers) == 8 * burst
        assert all(server.asked for server in servers)
    with pytest.raises(LoadError, match="of 0 responses"):
        (await sending.send(iter(()))).require_success()


@pytest.mark.parametrize("rate_per_s", [None, 2000])
async def test_broken_connection_aborts_the_load(rate_per_s):
    """The connection breaks before its response, or between two bursts."""
    with pytest.raises(LoadError, match="1 connections were broken"):
        await load(Server(None), Server(OK)).send(repeat(REQUEST, 50), rate_per_s)
    gone = Server(OK)
    gone.closed = True
    with pytest.raises(LoadError, match="1 connections were broken"):
        await load(gone).send(repeat(REQUEST, 5), rate_per_s)


async def test_measured_latency_includes_the_time_that_requests_queue_behind_a_server_stall():
    """A closed-loop load would show one slow request, and hide the others."""
    rate_per_s, stall_s = 2000, 0.05
    server = Server(OK, first_after_s=stall_s)
    responses = await load(server).send(repeat(REQUEST, 200), rate_per_s)
    took_ms = responses.took_ms["read"]
    assert len(took_ms) == server.asked == 200
    assert sum(one > stall_s * 1000 / 5 for one in took_ms) > rate_per_s * stall_s / 2
    assert responses.seconds >= 199 / rate_per_s


async def test_delayed_request_body_is_sent_in_a_separate_write():
    server, written = Server(), asyncio.Queue()
    server.write = written.put_nowait
    server.link.send(Request(b"head", requests.succeeds, late=b"body"), lambda _: None)
    assert written.get_nowait() == b"head"
    assert written.empty()
    assert await written.get() == b"body"


async def test_request_kinds_are_spread_evenly_across_servers():
    """With simple alternation, one server would get all reads, and the other all creates."""
    kinds = [Request(b"", requests.succeeds, kind) for kind in ("read", "create")]
    seen = {0: [], 1: []}
    servers = [Server(OK) for _ in range(16)]
    for number, server in enumerate(servers):
        ask = server.link.send

        def noted(request, then, ask=ask, of=seen[number % 2]):
            of.append(request.kind)
            ask(request, then)

        server.link.send = noted
    await load(*servers).send(islice(kinds * 100, 200), 4000)
    for of in seen.values():
        assert 20 < of.count("read") < 80


async def test_routed_load_sends_each_request_to_its_own_server():
    servers = [Server(OK) for _ in range(3)]
    load = Load([each.link for each in servers], {each.link: at for at, each in enumerate(servers)})
    await load.send(REQUEST._replace(server=at) for at in (0, 2, 2, 0, 2))
    assert [server.asked for server in servers] == [2, 0, 3]
