"""A data listener on loopback over an in-memory store, and a client that sends any bytes."""

import asyncio
import ssl
from collections.abc import MutableMapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
import structlog
from structlog.testing import LogCapture

from docservice.authentication import Authenticator
from docservice.http.server.listener import Listener
from docservice.http.serving import serve_documents
from docservice.http.wire.problems import CATALOGUE, MEDIA_TYPE, Problem
from docservice.http.wire.routes import METHODS
from docservice.service import Service
from docservice.standin.server import MemorySubjectEraser
from kvnode import native
from kvnode.admin.metrics.requests import CoordinatorMetrics
from kvnode.capacity.capacity import Capacity
from kvnode.model.codec import encode, header_of
from kvnode.runtime.system import SystemEntropy
from kvnode.runtime.work import next_iteration
from kvnode.security.tokens import Grant, Scope, TokenSigner, TokenVerifier
from kvnode.storage.keys import record_key
from kvnode.topology.ids import partition_of
from kvnode.topology.settings import (
    ClusterSettings,
    DocumentSettings,
    HttpSettings,
    LifecycleSettings,
    ReplicationSettings,
    TraceSettings,
)
from kvnode.tracing import Tracer
from tests.support.guarded_clock import Unguarded
from tests.support.stores import MemoryStore
from tests.support.torn import memory_directory, write
from tests.support.trusted import contexts

#: For long tables of cases that behave the same on the other event loop.
one_loop = pytest.mark.asyncio(loop_factories=["uvloop"])

#: Longest wait for what should come at once. Only a failing test ever waits as long.
PATIENCE_S = 10.0
NEVER_SLOW_MS = 3_600_000
#: 2026-01-01T00:00:00Z.
NOW_MS = 1_767_225_600_000
REGION = "north"
SECRET = bytes(range(32))
CLUSTER_ID = bytes(range(16))
RETENTION_S = 3600.0
WITHOUT_BODY = (204, 304)
#: Whether listeners and connections use TLS. A test changes it with ``monkeypatch``.
ENCRYPTED = False
#: Header fields like those that common clients and proxies add.
REAL_HEADERS = {
    "fetch": {
        "connection": "keep-alive",
        "accept": "*/*",
        "accept-language": "*",
        "sec-fetch-mode": "cors",
        "user-agent": "node",
        "accept-encoding": "gzip, deflate",
    },
    "browser": {
        "sec-ch-ua": '"Chromium";v="140", "Not=A?Brand";v="24"',
        "Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
        "Origin": "https://shop.example",
        "Referer": "https://shop.example/",
        "Cookie": "name=Zo\xeb",
    },
    "proxy": {
        "X-Forwarded-For": "192.0.2.7",
        "X-Forwarded-Proto": "https",
        "X-Request-Id": "5f0c",
        "Via": "1.1 proxy",
    },
    "java": {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAMA"},
}


def without_core():
    """Objects constructed in this block never use the native core, even after the block."""
    return patch.object(native, "core", None)


class StoppedWallClock:
    """Wall time stands still until a test moves it. Only ``monotonic_s`` follows the event loop.

    ``Served.let_pass`` advances ``monotonic_s`` and ``monotonic_with_suspend_s``.
    """

    def __init__(self):
        self.now_ms = NOW_MS
        self.ahead_s = 0.0

    def wall_ms(self):
        """The wall time that the test has set."""
        return self.now_ms

    def monotonic_s(self):
        """The event loop's time, plus the time that the test has skipped."""
        return asyncio.get_running_loop().time() + self.ahead_s

    def monotonic_with_suspend_s(self):
        """Only the skipped time, so that a stalled machine never ends a client's wait."""
        return self.ahead_s


class CountedRequests:
    def __init__(self):
        self.observed = []
        #: For each request, whether the native core has served it.
        self.native = []
        self.secret_outcomes = []
        self.count_secret_outcome = self.secret_outcomes.append

    def observe(self, method, route, status, seconds, native):
        assert method in METHODS
        assert seconds >= 0
        self.observed += [(method, route, status)]
        self.native.append(native)

    def observe_native_core_requests(self, method, route, status, durations_s):
        for seconds in durations_s:
            self.observe(method, route, status, seconds, native=True)


class Response(msgspec.Struct):
    status: int
    #: Names in lower case.
    headers: dict[str, str]
    body: bytes
    raw: bytes

    def json(self, of):
        assert self.headers["content-type"] == "application/json"
        return msgspec.json.decode(self.body, type=of)

    @property
    def problem(self):
        """Return the body of an error response, after checking all its required fields."""
        assert self.headers["content-type"] == MEDIA_TYPE
        problem = msgspec.json.decode(self.body, type=Problem)
        kind = CATALOGUE[problem.code]
        assert problem.status == self.status == kind.status
        assert problem.type == f"/problems/{problem.code}"
        assert problem.title == kind.title
        assert problem.instance.endswith(f":{self.headers['x-request-id']}")
        assert len(problem.trace_id) == 32
        assert self.headers["cache-control"] == "no-store"
        assert ("retry-after" in self.headers) == (self.status in (429, 503))
        assert problem.detail.isprintable()
        assert len(problem.detail) < 1000
        return problem

    @property
    def unquoted(self):
        """Return the raw error response without ``detail``, the only part that may quote input."""
        return self.raw.replace(msgspec.json.encode(self.problem.detail), b"")


class Wire:
    """One connection, opened with ``async with await Wire.open(port)``."""

    def __init__(self, reader, writer):
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, port):
        """Connect, with TLS if ENCRYPTED says so."""
        tls = contexts("a1").rpc_client_context if ENCRYPTED else None
        return cls(*await asyncio.open_connection("127.0.0.1", port, ssl=tls))

    async def __aenter__(self):
        return self

    async def __aexit__(self, kind, error, at):
        self._writer.close()
        # The server may have cut it off. Over TLS, asyncio also complains of unread data.
        with suppress(ConnectionError, ssl.SSLError):
            await self._writer.wait_closed()

    def send(self, data):
        self._writer.write(data)

    async def drain(self):
        """Let the event loop send as much of the written bytes as it can."""
        await self._writer.drain()
        await asyncio.sleep(0)

    def pause(self):
        self._writer.transport.pause_reading()

    def resume(self):
        self._writer.transport.resume_reading()

    async def answers(self):
        """Wait until the server closes. Returns whether it sent anything first."""
        try:
            return await self.rest() != b""
        except ConnectionResetError:
            return False

    async def rest(self):
        async with asyncio.timeout(PATIENCE_S):
            return await self._reader.read()

    def half_close(self):
        self._writer.write_eof()

    def abort(self):
        self._writer.transport.abort()

    async def receive(self, *, head=False):
        """Return the next response. Pass ``head`` for a response to HEAD, which has no body."""
        async with asyncio.timeout(PATIENCE_S):
            raw = await self._reader.readuntil(b"\r\n\r\n")
            status_line, *lines = raw.decode("ascii").split("\r\n")[:-2]
            version, status, _ = status_line.split(" ", 2)
            assert version == "HTTP/1.1"
            headers = {}
            for line in lines:
                name, value = line.split(": ", 1)
                assert name.lower() not in headers
                headers[name.lower()] = value
            body = b""
            if not head and int(status) not in WITHOUT_BODY:
                body = await self._reader.readexactly(int(headers["content-length"]))
        response = Response(int(status), headers, body, raw + body)
        assert headers["server"] == "stele"
        assert headers["stele-region"] == REGION
        assert headers["date"].endswith(" GMT")
        assert headers["x-request-id"]
        return response

    async def ask(self, data):
        """Send a request, and return the next response."""
        self.send(data)
        return await self.receive()

    async def continues(self):
        """Read the ``100 Continue`` response."""
        async with asyncio.timeout(PATIENCE_S):
            assert await self._reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"

    async def ends(self):
        """Wait until the server closes cleanly. Returns whether it sent nothing more first."""
        return await self.rest() == b""


@dataclass
class Served:
    """A running listener and everything behind it."""

    listener: Listener
    store: MemoryStore
    clock: StoppedWallClock
    metrics: CountedRequests
    #: The lines of the log.
    logged: list[MutableMapping[str, Any]]
    tracer: Tracer
    capacity: Capacity
    service: Service
    own: LocalReplica | None
    #: The metrics of calls to the store.
    calls: CoordinatorMetrics

    @property
    def traces(self):
        return self.tracer.store

    @cached_property
    def port(self):
        """The listener's port. It stays available after the listener has stopped."""
        return self.listener.port

    @property
    def authenticator(self):
        return self.service.authenticator

    @property
    def faults(self):
        """The lines of the log that report an error."""
        return [line for line in self.logged if line["log_level"] == "error"]

    def let_pass(self, seconds):
        """Advance the listener's clock, and make it check its deadlines.

        A test of deadlines then needs no real waiting, and a stalled machine can't expire one
        early.
        """
        self.clock.ahead_s += seconds
        self.listener.run_periodic_checks()

    async def connect(self):
        return await Wire.open(self.port)

    async def ask(self, raw, *, head=False):
        """Send bytes on a new connection, and return the first response."""
        async with await self.connect() as wire:
            wire.send(raw)
            response = await wire.receive(head=head)
        # So the metrics have it, even if it was a native read.
        self.listener.app.run_periodic_tasks()
        return response

    async def call(self, method, target, body=None, **headers):
        """Send a well-formed request. Underscores in names of ``headers`` become hyphens."""
        return await self.ask(request(method, target, body, **headers), head=method == "HEAD")


def bearer(*scopes, name="shop", tenant="", issued_s=0, life_s=3600):
    """Return an Authorization header with a new token, which by default permits everything.

    ``issued_s`` is relative to NOW_MS.
    """
    issued_s += NOW_MS // 1000
    grant = Grant(name, tenant, frozenset(scopes or Scope), issued_s, issued_s + life_s)
    return {"Authorization": f"Bearer {TokenSigner(SECRET, CLUSTER_ID.hex()).sign(grant)}"}


def request(method, target, body=None, **headers):
    """A well-formed request. In the names of ``headers``, underscores stand for hyphens."""
    lines = [f"{method} {target} HTTP/1.1", "Host: stele"]
    if body is not None:
        headers.setdefault("Content_Type", "application/json")
        headers.setdefault("Content_Length", str(len(body)))
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    return "\r\n".join([*lines, "", ""]).encode("latin-1") + (body or b"")


class LocalReplica:
    """Mirrors the store into a native database, so the core serves reads as on a node."""

    def __init__(self, store, partitions, directory):
        self._store = store
        self.partitions = partitions
        self._database = native.core.DB(directory, create_if_missing=True)
        self._written = {}
        #: Whether this process may answer without asking others.
        self.answers = True
        self.has_lease = True
        #: Whether a peer confirms this process's records, for reads at R=2.
        self.confirms = True
        #: Whether a peer sends its record, if this process is not a replica.
        self.relays = False

    @property
    def storage(self):
        return self

    @property
    def native_database(self):
        """The database with all records, unless a test has changed how the store reads."""
        store = self._store
        if store.failure or store.gate or store.more or "read" in vars(store):
            return None
        for document_id, record in self._store.records.items():
            if self._written.get(document_id) is not record:
                write(self._database, {record_key(document_id): encode(document_id, record)})
                self._written[document_id] = record
        return self._database

    def can_read_locally(self, partition):
        assert 0 <= partition < self.partitions
        return self.answers

    serves_partition = can_read_locally

    def has_read_lease(self, _):
        return self.has_lease

    def find_live(self, _, __, done):
        done(None)

    def fetch_from_peer(self, partition, document_id, accept, options, _, done):
        assert partition == partition_of(document_id, self.partitions)
        record = self._store.records.get(document_id)
        is_accepted = self.relays and record and accept(encode(document_id, record))
        asyncio.get_running_loop().call_soon(done, None if is_accepted else options)

    async def confirm_all(self, records, _options, _deadline_s):
        await next_iteration()
        stored = self._store.records
        assert records == {name: encode(name, stored[name]) for name in records}
        return set(records) if self.confirms else set()

    def confirm_with_peer(self, partition, document_id, header, options, deadline_s, done):
        assert (options.quorum, options.quorum_in_each_region) == (2, False)
        assert partition == partition_of(document_id, self.partitions)
        assert header == header_of(encode(document_id, self._store.records[document_id]))
        assert deadline_s > 0
        asyncio.get_running_loop().call_soon(done, None if self.confirms else options)


@asynccontextmanager
async def serving(
    *,
    http=None,
    replication=None,
    trace=None,
    book=None,
    tls=None,
    entropy=None,
    documents=None,
    eraser=None,
    record_token_use=lambda *_: None,
    access_log=None,
    majority=None,
):
    """A listener on a free port, which is stopped when the block is left.

    With an access book it acts as the listener of a secure cluster, and requires tokens. The test
    fails if the listener leaves anything behind, or if an unhandled exception reached the event
    loop.
    """
    unheard = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unheard.append(context))
    settings = ClusterSettings(
        cluster_id=CLUSTER_ID.hex(),
        http=http or HttpSettings(),
        documents=documents or DocumentSettings(),
        replication=replication or ReplicationSettings(),
        lifecycle=LifecycleSettings(tombstone_retention_s=RETENTION_S),
        node=(),
    )
    store = MemoryStore(copies=settings.replication.copies)
    # A sampled request leaves the fast paths, so none is sampled unless a test asks for that.
    trace = trace or TraceSettings(sample_ratio=0)
    if trace.slow_ms == TraceSettings().slow_ms:
        # On a busy machine any request may be slow, and leave a span that nobody expects.
        trace = msgspec.structs.replace(trace, slow_ms=NEVER_SLOW_MS)
    machine, entropy, metrics = StoppedWallClock(), entropy or SystemEntropy(), CountedRequests()
    store.clock = clock = Unguarded(machine)
    calls = CoordinatorMetrics(store.copies)
    tracer = Tracer("a1", trace, clock, entropy)
    logged = LogCapture()
    capacity = Capacity(settings.http, clock.monotonic_s)
    log = structlog.wrap_logger(
        None, processors=[logged], wrapper_class=structlog.make_filtering_bound_logger("info")
    )
    authenticator = None
    if book is not None:
        verifier = TokenVerifier(SECRET, settings.cluster_id)
        authenticator = Authenticator(
            verifier, book, clock=clock, log=log, record_use=record_token_use
        )
    directory = memory_directory()
    partitions = settings.replication.partitions
    own = LocalReplica(store, partitions, directory.name) if native.core is not None else None
    service = Service(
        store,
        settings,
        eraser=eraser or MemorySubjectEraser(store, settings, clock, entropy),
        region=REGION,
        secret=SECRET,
        clock=clock,
        entropy=entropy,
        log=log,
        authenticator=authenticator,
        local_replica=own,
        counts=calls,
        access_log=access_log,
        majority=majority,
    )
    listener = await serve_documents(
        service,
        settings.http,
        host="127.0.0.1",
        port=0,
        tracer=tracer,
        metrics=metrics,
        capacity=capacity,
        log=log,
        tls=contexts("a1").http_server_context if ENCRYPTED else tls,
    )
    served = Served(
        *(listener, store, machine, metrics, logged.entries, tracer),
        *(capacity, service, own, calls),
    )
    try:
        yield served
    finally:
        await listener.stop(grace_s=PATIENCE_S)
        directory.cleanup()
    assert listener.connections == {}
    assert capacity.reserved_bytes == 0
    assert unheard == []
