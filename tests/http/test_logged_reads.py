"""A read leaves the same line on the fast path as in the pipeline, with or without the core."""

import asyncio
import json
from contextlib import AsyncExitStack, nullcontext
from random import Random
from unittest.mock import Mock, patch

import pytest

from kvnode.access_log import Actor
from kvnode.capacity.output import SendQueue
from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.settings import DocumentSettings, HttpSettings, TraceSettings
from tests.native.building import needs_core
from tests.support.access_logs import MemoryLog, hash_of_key
from tests.support.http import PATIENCE_S, bearer, one_loop, request, serving, without_core

pytestmark = [one_loop, needs_core]

TOKENS = [bearer(), bearer(name="till"), bearer(tenant="other")]
DOCUMENTS = {
    "plain": {},
    "one": {"subjects": ["ann"]},
    "two": {"subjects": ["ann", "bob"], "attributes": {"media_type": "a/b"}},
    "binary": {"content": "/w==", "encoding": "base64", "ttl_seconds": 60},
    "large": {"content": "x" * 20_000, "subjects": ["bob"]},
    "deleted": {"subjects": ["ann"]},
}
CONSOLE = "the console's text"
FORWARDED = ["", "192.0.2.1", "192.0.2.2, 127.0.0.1", '"', "x," * 200 + "192.0.2.3", CONSOLE]
RARE_HEADERS = [
    {"If-None-Match": "*"},
    {"Accept": "text/html"},
    {"Stele-Session": "AAAA"},
    {"Stele-Timeout-Ms": "5000"},
    {"Authorization": "Bearer x"},
    bearer(Scope.CREATE),
]


class Reader:
    """A listener with an access log, and one connection to it."""

    async def start(self, stack, *, is_secure=False, has_core=True):
        self.memory = MemoryLog()
        listener = serving(
            http=HttpSettings(trusted_proxies=("127.0.0.1",)),
            documents=DocumentSettings(content_bytes_max=20_000),
            trace=TraceSettings(sample_ratio=0.0),
            book=ClusterRegistry() if is_secure else None,
            access_log=self.memory.log,
        )
        with nullcontext() if has_core else without_core():
            self.served = await stack.enter_async_context(listener)
        self.wire = await stack.enter_async_context(await self.served.connect())
        self.targets = [f"/documents?key={key}&" for key in (*DOCUMENTS, "absent")]
        for token in TOKENS[1:] if is_secure else [{}]:
            for key, fields in DOCUMENTS.items():
                body = json.dumps({"content": "a", "idempotency_key": key} | fields).encode()
                created = await self.wire.ask(request("POST", "/documents", body, **token))
                self.targets.append(f"/documents/{json.loads(created.body)['id']}?")
            await self.wire.ask(request("DELETE", "/documents?key=deleted", **token))
        self.memory.new_lines()
        return self

    async def read(self, target, headers):
        """Return the status, and the log as it was when the response was sent."""
        memory, log, before_response = self.memory, self.memory.log, []
        [connection] = self.served.listener.connections
        transport, memory.text = connection.transport, b""

        def watched(write):
            return lambda *data: before_response.append(memory.text) or write(*data)

        # A large response goes through the send queue.
        with (
            patch.object(
                connection, "transport", Mock(wraps=transport, write=watched(transport.write))
            ),
            patch.object(SendQueue, "write", watched(SendQueue.write)),
        ):
            response = await self.wire.ask(request("GET", target, **headers))
        assert before_response[0] == memory.text
        assert memory.text.count(b"\n") == (not memory.is_full)
        text = memory.text.decode().replace(f'"{response.headers["x-request-id"]}"', "ID")
        state = log.state()
        return response.status, text.replace(state.run, ""), log.line_count, log.lost_count


@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.parametrize("seed", [1, pytest.param(0, marks=pytest.mark.slow)])
async def test_every_path_writes_or_loses_the_same_line_before_the_response(seed, is_secure):
    random, fast_reads = Random(seed), set()
    async with AsyncExitStack() as stack:
        fast, pipeline, _ = readers = [
            await Reader().start(stack, is_secure=is_secure, has_core=has_core)
            for has_core in (True, True, False)
        ]
        pipeline.served.listener.app._local_reads = None
        fast.memory.log.write_one = write_one = Mock(wraps=fast.memory.log.write_one)
        for _ in range(150):
            query = random.choice(["", "", "", "r=2", "r=2", "r=3", "r=9"])
            target = (random.choice(fast.targets) + query).rstrip("?&")
            headers = {**random.choice(TOKENS)} if is_secure else {}
            if random.random() < 0.6:
                headers["X-Forwarded-For"] = random.choice(FORWARDED)
            if random.random() < 0.15:
                headers |= random.choice(RARE_HEADERS)
            own = fast.served.own
            own.answers, own.confirms, own.relays = (random.random() < 0.7 for _ in range(3))
            is_full = random.random() < 0.25
            relayed = random.choice([{}, {CONSOLE: Actor("console", "192.0.2.7", operator="eve")}])
            for reader in readers:
                reader.memory.is_full, reader.memory.log.relayed_actors = is_full, relayed
            write_one.reset_mock()
            first, *others = [await reader.read(target, headers) for reader in readers]
            assert others == [first, first], (target, headers)
            if write_one.called:
                kind = "confirmed" if query else "local" if own.answers else "relayed"
                fast_reads.add("lost" if is_full else kind)
    assert fast_reads == {"local", "confirmed", "relayed", "lost"}


@pytest.mark.parametrize("quorum", [1, 2])
async def test_read_that_a_shutdown_cancels_while_it_waits_for_a_peer_is_logged_once(quorum):
    async with AsyncExitStack() as stack:
        reader, queried = await Reader().start(stack), asyncio.Future()
        own = reader.served.own
        own.answers = quorum == 2
        own.confirm_with_peer = own.fetch_from_peer = lambda *given: queried.set_result(given[-1])
        reader.wire.send(request("GET", f"/documents?key=one&r={quorum}"))
        respond = await asyncio.wait_for(queried, PATIENCE_S)
        await reader.served.listener.stop(0)
        respond(None)
        [line] = reader.memory.new_lines()
    assert (line["op"], line["outcome"], line["client"]) == ("read", "abandoned", "127.0.0.1")
    assert line["document"] == hash_of_key("one")
