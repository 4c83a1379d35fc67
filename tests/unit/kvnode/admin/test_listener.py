"""The operations listener: response formats, request checks and event streams."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from types import SimpleNamespace

import aiohttp
import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry

from cluster.edge.policy import SERVING_HEALTH_CHECK_PATH
from kvnode.admin import events, listener
from kvnode.admin.events import EventRingBuffer, LogEventsEndpoint
from kvnode.admin.health import CheckSeverity, HealthCheckResult
from kvnode.admin.listener import AdminListener, AdminListenerConfig, Route
from kvnode.errors import AdminRequestRefused, MalformedAdminRequest
from kvnode.security.hosts import AllowedHosts
from kvnode.services.jobs import Jobs
from kvnode.topology.ids import format_document_id
from kvnode.views import routes
from kvnode.views.nodes import ENVOY_DEGRADED_HEADER, WRITABLE_HEALTH_CHECK_PATH
from tests.support.http import StoppedWallClock

ID = format_document_id(bytes(range(16)))
CLOCK = "has a clock that is 9.0 s from a2's"
#: Timeout for events that should happen immediately.
PATIENCE_S = 20.0


class Offered:
    def __init__(self, kept):
        self.checks = [
            HealthCheckResult("quorum", CheckSeverity.UNREADY, ""),
            HealthCheckResult("clock", CheckSeverity.WARNING, CLOCK),
        ]
        #: The actions that requests have triggered.
        self.done = []
        self.operations = AdminListenerConfig(
            metrics_registry=CollectorRegistry(),
            run_health_checks=lambda: self.checks,
            routes=[
                Route(
                    routes.STATUS, lambda brief: {"is_brief": brief}, supports_brief_response=True
                ),
                Route(routes.OWNERS, lambda found: {"id": format_document_id(found)}),
                Route(routes.DRAIN, self._begin),
                Route(routes.END_DRAIN, self.done.remove),
                Route(routes.STAGE_LAYOUT, self._stage, body_type=bytes),
                Route(routes.REGION_GONE, self._gone),
            ],
            jobs=Jobs(StoppedWallClock()),
            log_event_buffer=EventRingBuffer("b00t", kept),
            trace_endpoints=None,
            cluster_id="ab" * 16,
        )
        self.address = ("", 0)

    def _begin(self, node):
        def keep():
            raise AdminRequestRefused("it goes on to its end")

        if node != "a1":
            raise AdminRequestRefused("this is a1")
        self.done.append(node)
        return self.operations.jobs.begin("drain", 3, keep)

    def _stage(self, body):
        if not body:
            raise MalformedAdminRequest("the body is empty")
        return json.loads(body)

    async def _gone(self, region):
        self.done.append(region)
        return {"words": {region: 1}}


@asynccontextmanager
async def listening(kept=100, hosts=None):
    offered = Offered(kept)
    offered.operations.allowed_hosts = hosts or AllowedHosts()
    runner = await AdminListener(offered.operations).start("127.0.0.1", 0)
    offered.address = ("127.0.0.1", runner.port)
    try:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{runner.port}") as client:
            yield offered, client
    finally:
        async with asyncio.timeout(PATIENCE_S):
            await runner.stop()


async def test_readiness_endpoints_distinguish_ready_degraded_and_unready_nodes():
    """An isolated node still accepts creates.

    A node that is draining, or whose region was declared gone, must get no traffic.
    """
    async with listening() as (offered, client):
        for path in ("/readyz", SERVING_HEALTH_CHECK_PATH):
            answer = await client.get(path)
            assert (answer.status, ENVOY_DEGRADED_HEADER in answer.headers) == (200, False)
        ready = {"ready": True, "reasons": [], "warnings": [CLOCK], "takes_part": True}
        assert await answer.json() == ready
        quorum, clock = (await (await client.get("/readyz?verbose")).json())["checks"]
        assert quorum == {"name": "quorum", "weight": "unready", "trouble": "", "ok": True}
        assert (clock["ok"], clock["weight"]) == (False, "warning")
        for check in ("quorum", "peers", "joining", "fences", "draining", "region"):
            offered.checks[0] = HealthCheckResult(check, CheckSeverity.UNREADY, "is not ready")
            answer = await client.get("/readyz")
            assert (answer.status, (await answer.json())["reasons"]) == (503, ["is not ready"])
            answer, serves = (
                await client.get(SERVING_HEALTH_CHECK_PATH),
                check not in {"draining", "region"},
            )
            assert (answer.status, ENVOY_DEGRADED_HEADER in answer.headers) == (
                200 if serves else 503,
                serves,
            )


async def test_node_that_cannot_store_writes_is_ready_but_avoided_by_load_balancers():
    async with listening() as (offered, client):
        offered.checks[0] = HealthCheckResult("writes", CheckSeverity.NOTE, "has a stalled disk")
        paths = "/readyz", WRITABLE_HEALTH_CHECK_PATH, SERVING_HEALTH_CHECK_PATH
        answers = [await client.get(path) for path in paths]
        assert [answer.status for answer in answers] == [200, 503, 200]
        assert ENVOY_DEGRADED_HEADER not in answers[2].headers, "a cut-off node is degraded too"
        for exists in (False, True):
            offered.operations.has_substitute = partial(asyncio.sleep, 0, exists)
            answer = await client.get(SERVING_HEALTH_CHECK_PATH)
            assert (answer.status, ENVOY_DEGRADED_HEADER in answer.headers) == (200, exists)


async def test_admin_api_serves_valid_requests_and_explains_why_it_rejects_invalid_ones():
    """Operators type paths from memory, and tools display the error message."""
    there_is = "no such route; GET routes: status, owners/{document_id}, jobs, events, traces\n"
    async with listening() as (offered, client):
        for method, path, body, status, said in [
            ("GET", "status", None, 200, '"is_brief": false'),
            ("GET", "status?brief", None, 200, '"is_brief": true'),
            ("GET", f"owners/{ID}", None, 200, ID),
            ("GET", "owners/x", None, 400, "UUID"),
            ("GET", f"owners/{ID}%20", None, 400, "UUID"),
            ("GET", "stats", None, 404, there_is),
            ("GET", "events/x", None, 404, there_is),
            ("GET", "jobs/x", None, 404, "no such job"),
            ("POST", "repair", None, 404, "gone/{region}"),
            ("DELETE", "nodes/a1/dance", None, 404, "DELETE routes: nodes/{node}/drain"),
            ("DELETE", "status", None, 405, "405: Method Not Allowed"),
            ("GET", "gone/b", None, 404, there_is),
            ("POST", "gone/b", None, 200, '{"words": {"b": 1}}'),
            ("POST", "nodes/a2/drain", None, 409, "this is a1\n"),
            ("POST", "layout/stage", b'{"x": 1}', 200, '{"x": 1}'),
            ("POST", "layout/stage", None, 400, "the body is empty\n"),
            ("POST", "layout/stage", b"[" * 1_000_000, 400, "the body is nested too deeply\n"),
        ]:
            answer = await client.request(method, f"/admin/{path}", data=body)
            assert (answer.status, said in await answer.text()) == (status, True), path
        begun = await client.post("/admin/nodes/a1/drain")
        assert (begun.status, (await begun.json())["total"]) == (202, 3)
        kept = await client.delete(begun.headers["Location"])
        assert (kept.status, await kept.text()) == (409, "it goes on to its end\n")
        assert (await (await client.get(begun.headers["Location"])).json())["state"] == "running"
        back = await client.delete("/admin/nodes/a1/drain")
        assert (await back.json())["ready"], "what changed nothing else says how the node is now"
        assert offered.done == ["b"]


#: The origin headers that browsers send, and whether the request may change state.
SENDERS = {
    "a program": ({}, True),
    "our own page": ({"Sec-Fetch-Site": "same-origin", "Origin": "http://{own}"}, True),
    "a person": ({"Sec-Fetch-Site": "none"}, True),
    "an old browser's own page": ({"Origin": "http://{own}"}, True),
    "another site": ({"Sec-Fetch-Site": "cross-site", "Origin": "https://evil.example"}, False),
    "another port": ({"Sec-Fetch-Site": "same-site", "Origin": "http://{own}0"}, False),
    "an old browser's other page": ({"Origin": "http://evil.example"}, False),
    "a sandboxed page": ({"Origin": "null"}, False),
    "our page over TLS": ({"Origin": "https://{own}"}, False),
    "one that says nothing of its origin": ({"Sec-Fetch-Site": "cross-site"}, False),
}


async def test_cross_origin_requests_cannot_change_state():
    """Any page open in a local browser can send requests to loopback. Reads are harmless."""
    async with listening() as (offered, client):
        own = f"127.0.0.1:{offered.address[1]}"
        for who, (said, may) in SENDERS.items():
            headers = {name: text.format(own=own) for name, text in said.items()}
            offered.done.clear()
            for method, path, done in (
                ("POST", "/admin/gone/b", 200),
                ("POST", "/admin/repair", 404),
                ("DELETE", "/admin/jobs/repair-1", 404),
                ("POST", "/ui/documents", 404),
            ):
                answer = await client.request(method, path, headers=headers)
                assert answer.status == (done if may else 403), (who, method, path)
            assert (await client.get("/admin/status", headers=headers)).status == 200
            assert offered.done == (["b"] if may else [])


async def test_rejects_dns_rebinding():
    """A browser treats a site whose name now resolves to 127.0.0.1 as the same origin.

    An insecure cluster must still be reachable from other machines, by IP address and by its own
    hostnames.
    """
    async with listening() as (_, client):
        for host in ("evil.example:80", "10.0.0.1", "localhost.x", "[", "127.0.0.1:x"):
            for path in ("/admin/status", "/admin/events", f"/admin/owners/{ID}", "/ui"):
                assert (await client.get(path, headers={"Host": host})).status == 403
            # The liveness probe is exempt: a proxy may send it, and it reveals nothing else.
            assert (await client.get("/livez", headers={"Host": host})).status == 200
        forwarded = {"Host": "localhost:9999", "Origin": "http://localhost:9999"}
        assert (await client.post("/admin/gone/b", headers=forwarded)).status == 200
    async with listening(hosts=AllowedHosts(["node1.example"], allow_unregistrable=True)) as (
        _,
        client,
    ):
        for host, status in {
            "10.0.0.1:80": 200,
            "[fd00::1]:80": 200,
            "node1.example": 200,
            "localhost": 200,
            "evil.example": 403,
            "10.0.0.1.evil.example": 403,
        }.items():
            assert (await client.get("/admin/status", headers={"Host": host})).status == status


async def test_request_for_another_cluster_is_rejected_without_side_effects():
    """Two clusters may use the same ports. Older commands do not send a cluster id."""
    async with listening() as (offered, client):
        for meant, status in (("cd" * 16, 421), ("ab" * 16, 202), (None, 202)):
            headers = {} if meant is None else {"Stele-Cluster": meant}
            async with client.post("/admin/nodes/a1/drain", headers=headers) as answer:
                assert (answer.status, answer.headers["Stele-Cluster"]) == (status, "ab" * 16)
        assert offered.done == ["a1", "a1"]
        async with client.get("/admin/events") as stream:
            assert stream.headers["Stele-Cluster"] == "ab" * 16


# Events


async def read(response, count):
    async with asyncio.timeout(PATIENCE_S):
        return [(await response.content.readuntil(b"\n\n")).decode().strip() for _ in range(count)]


def event(number):
    return f'id: b00t-{number}\ndata: {{"n": {number}}}'


def happen(ring, count):
    for _ in range(count):
        ring.append(json.dumps({"n": ring.newest_number + 1}))


async def test_event_stream_replays_stored_events_and_then_sends_live_ones(monkeypatch):
    """A marker separates stored events from live ones.

    A reader that reconnects resumes where it stopped, or is told how many events it missed.
    """
    async with listening(kept=3) as (offered, client):
        ring = offered.operations.log_event_buffer
        happen(ring, 2)
        async with client.get("/admin/events") as stream:
            assert stream.headers["Content-Type"] == "text/event-stream"
            assert await read(stream, 3) == [event(1), event(2), ": live"]
            happen(ring, 1)
            assert await read(stream, 1) == [event(3)]
        happen(ring, 6)
        async with client.get("/admin/events", headers={"Last-Event-ID": "b00t-8"}) as stream:
            assert await read(stream, 2) == [event(9), ": live"]
        # Heartbeats let readers and proxies distinguish an idle stream from a dead connection.
        monkeypatch.setattr(events, "HEARTBEAT_INTERVAL_S", 0.01)
        async with client.get("/admin/events", headers={"Last-Event-ID": "b00t-2"}) as stream:
            told = await read(stream, 6)
            missed = "event: missed\ndata: 4"
            assert told == [missed, event(7), event(8), event(9), ": live", ": still here"]


class SlowReader:
    def __init__(self):
        self.may_take = asyncio.Event()
        self.taken = []

    async def write(self, data):
        await self.may_take.wait()
        self.taken.append(data.decode())


async def test_event_reader_that_falls_too_far_behind_is_disconnected():
    """Readers have no queue: the next event was evicted while this reader took the last one."""
    ring, reader = EventRingBuffer("b00t", 10), SlowReader()
    happen(ring, 1)
    request = SimpleNamespace(headers={})
    following = asyncio.ensure_future(LogEventsEndpoint(ring)._stream_events(request, reader))
    await asyncio.sleep(0)
    happen(ring, 11)
    reader.may_take.set()
    with pytest.raises(TimeoutError):
        await following
    assert ring.dropped_reader_count == 1
    assert reader.taken == [f"{event(1)}\n\n"]


async def test_stalled_event_reader_is_disconnected_and_counted(monkeypatch):
    """This must work even if no further events arrive."""
    monkeypatch.setattr(events, "READER_STALL_TIMEOUT_S", 0.05)
    async with listening() as (offered, _), asyncio.timeout(PATIENCE_S):
        ring = offered.operations.log_event_buffer
        for _ in range(20):
            ring.append(json.dumps({"text": "x" * 1_000_000}))
        reader, writer = await asyncio.open_connection(*offered.address, limit=1)
        writer.write(b"GET /admin/events HTTP/1.1\r\nHost: localhost\r\n\r\n")
        while not ring.dropped_reader_count:  # noqa: ASYNC110 (it does not tell)
            await asyncio.sleep(0.01)
        with suppress(ConnectionError):
            while await reader.read(1_000_000):
                pass
        await ended(writer)


async def test_event_streams_are_limited_in_number_and_close_on_shutdown(monkeypatch):
    """A stopping node does not wait for open streams."""
    monkeypatch.setattr(events, "EVENT_STREAMS_MAX", 2)
    runner = await AdminListener(Offered(9).operations).start("127.0.0.1", 0)
    url = f"http://127.0.0.1:{runner.port}/admin/events"
    async with aiohttp.ClientSession() as client:
        streams = [await client.get(url) for _ in range(2)]
        for stream in streams:
            assert await read(stream, 1) == [": live"]
        assert (await client.get(url)).status == 503
        await runner.stop()
        # These reads would fail if the streams had been aborted instead of closed cleanly.
        assert [await stream.content.read() for stream in streams] == [b"", b""]


async def ended(writer):
    """Close a connection that may have been closed by the other side."""
    writer.close()
    with suppress(ConnectionError):
        await writer.wait_closed()


async def test_connection_limit_evicts_idle_connections_then_rejects_new_ones(monkeypatch):
    """A listener full of idle connections must still respond to a load balancer's probe."""
    monkeypatch.setattr(listener, "CONNECTIONS_MAX", 3)
    monkeypatch.setattr(listener, "CONNECTIONS_HARD_MAX", 5)
    async with listening() as (offered, _), AsyncExitStack() as stack:

        async def connect():
            reader, writer = await asyncio.open_connection(*offered.address)
            stack.push_async_callback(ended, writer)
            writer.write(probe)
            return reader

        probe = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"
        async with asyncio.timeout(PATIENCE_S):
            for _ in range(20):
                assert (await (await connect()).readline()).split()[1] == b"200"
            probe = b"GET /admin/events HTTP/1.1\r\nHost: localhost\r\n\r\n"
            streams = 0
            while b" 200 " in await (reader := await connect()).readline():
                streams += 1
            assert 3 <= streams <= 5
            assert await reader.readline() == b"Retry-After: 2\r\n"


# The ring buffer: a reader sees each event once and in order, or is told what it missed

KEPT = 4
#: One step: events are appended, or reader n reads some, or it reconnects later.
_steps = st.lists(
    st.one_of(
        st.tuples(st.just("happen"), st.integers(1, 6)),
        st.tuples(st.just("read"), st.integers(0, 2)),
        st.tuples(st.just("return"), st.integers(0, 2)),
    )
)


@given(_steps)
def test_event_reader_gets_every_event_in_order_or_is_told_how_many_it_missed(steps):
    """The events received plus those reported as missed add up to all earlier events."""
    ring = EventRingBuffer("b00t", KEPT)
    positions, seen, missed = [0, 0, 0], [0, 0, 0], [0, 0, 0]
    last_ids = [None] * 3
    for step, number in steps:
        if step == "happen":
            for _ in range(number):
                ring.append(f"line {ring.newest_number + 1}")
            continue
        if step == "return" and last_ids[number] is not None:
            positions[number], lost = ring.resume_position(last_ids[number])
            missed[number] += lost
        if positions[number] < ring.newest_number - KEPT:
            with pytest.raises(TimeoutError):
                ring.events_after(positions[number], 3)
            continue
        for event in ring.events_after(positions[number], 3):
            seen[number] += 1
            assert event.sequence_number == seen[number] + missed[number]
            assert event.json_line == f"line {event.sequence_number}"
            positions[number] = event.sequence_number
            last_ids[number] = ring.id_of(event)


@given(st.text() | st.sampled_from(["b00t-", "b00t-²", "-1", "b00t--1", "b00t-1-1"]))
def test_ignores_an_invalid_event_id(last_id):
    """A reader that sends an invalid id gets all stored events."""
    ring = EventRingBuffer("b00t", KEPT)
    for _ in range(10):
        ring.append("line")
    position, missed = ring.resume_position(last_id)
    assert position == 6
    assert missed in (0, 6)


def test_event_stream_resumes_at_the_oldest_stored_event_if_the_given_id_predates_a_restart():
    """Numbering restarts at 1 after a restart, so the same number means a different event."""
    before, ring = EventRingBuffer("b00t", KEPT), EventRingBuffer("0ther", KEPT)
    for _ in range(10):
        before.append("line")
        ring.append("line")
    assert before.resume_position("b00t-8") == (8, 0)
    assert before.resume_position("b00t-2") == (6, 4)
    assert before.resume_position("b00t-99") == (10, 0)
    assert ring.resume_position("b00t-8") == (6, 6)
