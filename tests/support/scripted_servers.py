"""Scripted servers for the Python client, which it calls in virtual time."""

import asyncio
import contextlib
from itertools import chain, repeat

import msgspec

from docservice.client import AsyncClient, NoAnswer
from docservice.client.errors import SteleError
from docservice.client.wire import Answer
from docservice.http.wire.problems import CATALOGUE
from tests.simulation.loop import SimLoop

ID = "01890a5d-ac96-774b-bcce-b302099a8057"
DOCUMENT = {
    "id": ID,
    "content": "text",
    "status": "ACTIVE",
    "created_at": "2026-01-01T00:00:00.000Z",
    "delete_at": None,
    "checksum": "00" * 32,
}
#: Calls that accept any response. A bulk call returns errors instead of raising them.
CALLS = {
    "create": lambda client: client.create("text"),
    "get": lambda client: client.get(ID),
    "delete": lambda client: client.delete(ID),
    "create_many": lambda client: client.create_many(["text"]),
    "get_many": lambda client: client.get_many([ID, ID]),
    "delete_many": lambda client: client.delete_many([ID]),
}


def problem(code, **headers):
    kind = CATALOGUE[code]
    fields = {"code", "status", "title", "retryable", "outcome"}
    body = {name: getattr(kind, name) for name in fields}
    more = {name.replace("_", "-"): value for name, value in headers.items()}
    head = {"content-type": "application/problem+json", **more}
    return Answer(kind.status, head, msgspec.json.encode(body))


def found(**headers):
    more = {name.replace("_", "-"): value for name, value in headers.items()}
    return Answer(200, more, msgspec.json.encode(DOCUMENT))


class Servers:
    """A ``Transport`` to scripted servers that respond after 10 ms."""

    def __init__(self, **say):
        self._say = {f"http://{name}": one for name, one in say.items()}
        #: The time, server, request and headers of each attempt.
        self.tries = []

    async def send(self, url, request, headers, timeout_s):
        loop = asyncio.get_running_loop()
        self.tries.append((loop.time(), url, request, dict(headers)))
        assert 0 < int(headers["Stele-Timeout-Ms"]) <= timeout_s * 1000
        said = self._say[url](request)
        hangs = isinstance(said, NoAnswer) and said.outcome == "unknown"
        await asyncio.sleep(timeout_s if hangs else 0.01)
        if isinstance(said, SteleError):
            raise said
        return said

    async def close(self):
        """See ``Transport``."""

    @property
    def asked(self):
        return [url for _, url, _, _ in self.tries]


def always(answer):
    return lambda _: answer if isinstance(answer, Answer) else answer()


def in_turn(*answers):
    left = list(answers)
    return lambda _: left.pop(0) if len(left) > 1 else left[0]


def once(first, later):
    """Return a server that behaves one way for the first request and another way afterwards."""
    says = chain([first], repeat(later))
    return lambda request: next(says)(request)  # noqa: PLW0108 (another one each time)


def silent():
    return NoAnswer("it hangs", "unknown")


def play(servers, call, client=None, seed=0):
    client = client or AsyncClient([f"http://{url[7:]}" for url in servers._say])
    client._create_transport = lambda: servers
    with contextlib.closing(SimLoop(seed)) as loop:
        return loop.run(call(client))


def is_bulk(request):
    return request.target.startswith("/documents/_bulk")


def in_bulk(items):
    return Answer(200, {}, msgspec.json.encode({"results": items}))


def operations_of(request):
    return msgspec.json.decode(request.body or b"{}").get("operations", [])


def each_refused(request, code="write-timeout"):
    refusal = problem(code)
    if not is_bulk(request):
        return refusal
    result = {"status": refusal.status, "problem": msgspec.json.decode(refusal.body)}
    results = [result] * len(operations_of(request))
    return in_bulk(results)


async def ended(client, call):
    try:
        errors = await CALLS[call](client)
    except SteleError as error:
        errors = [error]
    assert all(isinstance(one, SteleError) for one in errors)
    return errors
