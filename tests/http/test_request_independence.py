"""A response depends on earlier requests only through stored documents and quotas.

Each request of a random sequence, valid or not, goes to three listeners: a long-lived one with the
native core, a long-lived one without it, and a new one that has the same documents but has never
seen a request. All three must respond with the same bytes, apart from Date and the request id. It
must not matter either whether a body arrives with its head, or a peer confirms a read at R=2.
"""

import json
import re
from contextlib import AsyncExitStack, nullcontext
from math import inf
from random import Random

import pytest

from kvnode.capacity import sockets
from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.settings import HttpSettings, TraceSettings
from tests.support.http import (
    NOW_MS,
    REAL_HEADERS,
    bearer,
    one_loop,
    request,
    serving,
    without_core,
)
from tests.support.mutations import changed

pytestmark = one_loop

REQUESTS = 120
ORIGIN = "https://shop.example"
TOKENS = [bearer(), bearer(name="other", tenant="other"), bearer(Scope.READ)]
_VARYING = re.compile(rb"Date: [^\r]*|(?<=X-Request-Id: )[^\r]*|(?<=urn:stele:request:)[^\"]*")
_LENGTH = re.compile(rb"Content-Length: \d+")


class SeededEntropy:
    """Gives every listener the same random bytes for the same request."""

    def __init__(self):
        self.random = Random(0)

    def random_bytes(self, count):
        return self.random.randbytes(count)

    def uniform(self, low, high):
        return low


class Clients:
    """Generates requests, which reuse the ids, sessions and ETags of earlier responses."""

    def __init__(self, random, is_secure):
        self._random, self._is_secure = random, is_secure
        self._ids = ["00000000-0000-4000-8000-000000000000"]
        self._sessions, self._etags = ["AAAA"], ["*"]
        self._last = None

    def learn(self, response):
        self._ids += re.findall(r"Location: /documents/(\S+)", response)
        self._sessions += re.findall(r"Stele-Session: (\S+)", response)
        self._etags += re.findall(r"ETag: (\S+)", response)

    def next(self):
        """Return the next request.

        Many are nearly the same as the last, which would fool a cache.
        """
        random = self._random
        if self._last and random.random() < 0.4:
            method, target, body, headers = self._last
            name = random.choice([*headers, "Stele-Session"])
            value = random.choice(["", "", *self._values().get(name, ())])
            headers = {**headers, name: value}
        else:
            method, target, body, headers = *self._operation(), self._headers()
        self._last = method, target, body, headers
        data = request(method, target, body, **headers)
        if random.random() < 0.1:
            line = random.choice(data.partition(b"\r\n\r\n")[0].split(b"\r\n")[1:])
            data = data.replace(line, line + b"\r\n" + line, 1)
        return changed([data], random) if random.random() < 0.1 else data

    def _operation(self):
        random = self._random
        name, key = random.choice(self._ids[-4:]), random.choice("ab")
        query = random.choice(["", "", "", "r=2", "r=2", "w=all", "r=9", "consistency=each_quorum"])
        fields = {"content": random.choice(["a", "a", 'é\n"', "x" * 2049])}
        fields |= random.choice([{}, {}, {"ttl_seconds": 2}, {"ttl_seconds": None}, {"ttl": 1}])
        binary, typed = {"content": "/w==", "encoding": "base64"}, {"media_type": "a/b"}
        fields |= random.choice([{}, {}, {}, {}, binary, {"attributes": typed}])
        fields |= random.choice([{}, {}, {}, {"subjects": [key]}])
        operations = [
            random.choice(
                [
                    {"op": "create", **fields},
                    {"op": "create", "content": "a", "idempotency_key": key},
                    *({"op": "get", "id": known} for known in ("x", *self._ids[-3:])),
                    {"op": "get", "key": key},
                    {"op": "delete", "id": name},
                ]
            )
            for _ in range(random.randrange(5))
        ]
        method, path, body = random.choice(
            [
                *[("POST", "/documents", fields)] * 4,
                *[("GET", f"/documents/{name}", None)] * 4,
                ("GET", f"/documents/{name.upper()}", None),
                (random.choice(["HEAD", "DELETE", "PUT", "OPTIONS"]), f"/documents/{name}", None),
                (random.choice(["GET", "GET", "DELETE"]), f"/documents?key={key}", None),
                ("POST", "/documents/_bulk", {"operations": operations}),
                random.choice(
                    [
                        ("PUT", f"/objects/{key}", fields),
                        ("GET", f"/objects/{key}", None),
                        ("POST", f"/documents/{name}/take", None),
                        ("DELETE", f"/documents/{name}?erase=true", None),
                        ("POST", "/subjects/erase", {"subject": key}),
                    ]
                ),
            ]
        )
        target = f"{path}{'&' if '?' in path else '?'}{query}" if query else path
        return method, target, body and json.dumps(body).encode()

    def _values(self):
        sessions = self._sessions[-3:]
        return {
            "Stele-Session": [*sessions, *sessions, ",".join(sessions)],
            "Idempotency-Key": ["a", '"b"', '"'],
            "If-None-Match": self._etags[-2:],
            "If-Match": self._etags[-2:],
            "Prefer": ["return=representation"],
            "Accept": ["application/json", "text/html"],
            "Origin": [ORIGIN, "https://other.example"],
            "Stele-Timeout-Ms": ["5000", "0"],
            "traceparent": [f"00-{'a' * 32}-{'b' * 16}-0{flag}" for flag in "01"],
            "Authorization": [token["Authorization"] for token in TOKENS],
        }

    def _headers(self):
        random, headers = self._random, {}
        if random.random() < 0.3:
            headers |= random.choice([*REAL_HEADERS.values()])
        if self._is_secure:
            headers |= random.choices([*TOKENS, {"Authorization": "Bearer x"}], [8, 3, 1, 1])[0]
        for name, values in self._values().items():
            if random.random() < (0.6 if name == "Stele-Session" else 0.1):
                headers[name] = random.choice(values)
        return headers


async def start(stack, is_secure, *, has_core):
    with nullcontext() if has_core else without_core():
        listener = serving(
            http=HttpSettings(cors_origins=(ORIGIN,) if is_secure else ()),
            trace=TraceSettings(sample_ratio=0.0, per_s_max=10_000),
            book=ClusterRegistry() if is_secure else None,
            entropy=SeededEntropy(),
        )
        return await stack.enter_async_context(listener)


async def exchange(served, data, number, *, late_body=False):
    """Return all that the listener sends for these bytes, without what always varies."""
    served.listener.app._replies._entropy.random.seed(number)
    served.clock.now_ms = NOW_MS + 100 * number
    async with await served.connect() as wire:
        head, blank_line, body = data.partition(b"\r\n\r\n")
        if late_body and body:
            wire.send(head + blank_line)
            for _ in range(3):
                await wire.drain()
            data = body
        wire.send(data)
        await wire.drain()
        wire.half_close()
        response = await wire.rest()
    if b"urn:stele:request:" in response or head.startswith(b"HEAD"):
        # The length of a problem depends on that of the request id.
        response = _LENGTH.sub(b"", response)
    if head.startswith(b"POST /documents/_bulk"):
        # The server may or may not notice the half-close before the tasks have finished.
        response = response.replace(b"Connection: close\r\n", b"", 1)
    return _VARYING.sub(b"", response).decode("latin-1")


@pytest.mark.slow
@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.parametrize("seed", range(2))
async def test_responses_do_not_depend_on_earlier_requests_or_on_the_native_core(
    seed, is_secure, monkeypatch
):
    # Each request is half-closed, and a busy machine may need any time to serve it.
    monkeypatch.setattr(sockets, "HALF_CLOSE_GRACE_S", inf)
    clients, statuses = Clients(Random(seed), is_secure), set()
    async with AsyncExitStack() as stack:
        native = await start(stack, is_secure, has_core=True)
        python = await start(stack, is_secure, has_core=False)
        for number in range(REQUESTS):
            data = clients.next()
            async with AsyncExitStack() as once:
                fresh = await start(once, is_secure, has_core=False)
                fresh.store.records.update(python.store.records)
                expected = await exchange(fresh, data, number)
            if native.own is not None:
                native.own.confirms = native.own.relays = number % 3 > 0
                native.own.answers = number % 4 > 0
            # An error may be sent before a late body, and then it closes the connection.
            late_body = expected[9:10] == "2" and data.startswith(b"POST") and number % 2
            for served in (python, native):
                response = await exchange(served, data, number, late_body=late_body)
                assert response == expected, (number, data)
                assert served.store.records == fresh.store.records
            clients.learn(expected)
            statuses.add(expected[9:12])
        assert not any(python.metrics.native)
        assert any(native.metrics.native) == (native.own is not None)
    assert {"200", "201", "400"} <= statuses
    assert "500" not in statuses
