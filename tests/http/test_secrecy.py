"""On every route, only the content itself reveals content, and no cache may keep it."""

import hashlib
import json
import re
from base64 import b64decode
from contextlib import suppress
from itertools import product
from random import Random

import pytest

from docservice.http.endpoints import openapi_json
from docservice.http.wire import routes
from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from tests.support.http import bearer, one_loop, request, serving

pytestmark = one_loop

CODES = "204816", "771305"
METHODS = "GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS"
ROUTES = {route for name, route in vars(routes).items() if re.fullmatch("[A-Z_]+_ROUTE", name)}
#: These have the content, or its checksum for a client that has sent or may read that content.
CONTENT_FIELDS = re.compile(rb'"(?:content|checksum)":"[^"]*"|ETag: .*')
SESSION_HEADER = re.compile(rb"Stele-Session: (\S+)")


class SeededEntropy:
    def __init__(self):
        random = Random(0)
        self.random_bytes, self.uniform = random.randbytes, random.uniform


def checksum(code):
    return hashlib.sha256(code.encode()).hexdigest()


def as_json(**fields):
    return json.dumps(fields).encode()


def requests_for(document_id, erasure_id, guess):
    """Yield a route and a request, for all methods and all places that can have a guess."""
    create = {"content": guess, "idempotency_key": "code", "subjects": ["ann"], "ttl_seconds": 60}
    operations = [
        {"op": "get", "key": "code"},
        {"op": "create", **create},
        {"op": "delete", "id": document_id, "erase": True},
    ]
    targets = {
        routes.DOCUMENTS_ROUTE: ("/documents?key=code", None),
        routes.DOCUMENT_BY_ID_ROUTE: (f"/documents/{document_id}", None),
        routes.BULK_ROUTE: ("/documents/_bulk", as_json(operations=operations)),
        routes.TAKE_BY_ID_ROUTE: (f"/documents/{document_id}/take", None),
        routes.TAKE_BY_KEY_ROUTE: ("/documents/take?key=code", None),
        routes.OBJECT_ROUTE: ("/objects/code", None),
        routes.ERASE_SUBJECT_ROUTE: ("/subjects/erase", as_json(subject="ann")),
        routes.ERASURE_ROUTE: (f"/subjects/erasures/{erasure_id}", None),
        routes.SUBJECT_DOCUMENTS_ROUTE: ("/subjects/documents", as_json(subject="ann", limit=1)),
        routes.HASH_KEYS_ROUTE: ("/keys/hash", as_json(keys=["code"])),
        routes.SECRETS_ROUTE: ("/secrets", as_json(content=guess, purpose="p", ttl_seconds=60)),
        routes.TAKE_SECRET_ROUTE: ("/secrets/take", as_json(ticket=document_id, purpose="p")),
        routes.SECRET_STATUS_ROUTE: ("/secrets/status", as_json(handle=document_id)),
        routes.WITHDRAW_SECRET_ROUTE: ("/secrets/withdraw", as_json(handle=document_id)),
        routes.PROBE_ROUTE: ("/probe", None),
        routes.ROOT_ROUTE: ("/", None),
        routes.DOCS_ROUTE: ("/docs", None),
        routes.OPENAPI_ROUTE: ("/openapi.json", None),
        routes.PROBLEM_PAGE_ROUTE: ("/problems/deleted", None),
        routes.UNMATCHED_ROUTE: ("/nowhere", None),
    }
    assert targets.keys() == ROUTES >= json.loads(openapi_json(secure=True))["paths"].keys()
    tag = f'"{checksum(guess)}"'
    for (route, (target, body)), method in product(targets.items(), METHODS):
        yield route, method, target, body if method == "POST" else None, {}
    for route in (routes.DOCUMENTS_ROUTE, routes.DOCUMENT_BY_ID_ROUTE, routes.OBJECT_ROUTE):
        target = targets[route][0]
        erasing = f"{target}{'&' if '?' in target else '?'}erase=true"
        for header in ("If_Match", "If_None_Match"):
            for method, url in (("GET", target), ("DELETE", target), ("DELETE", erasing)):
                yield route, method, url, None, {header: tag}
    for headers in ({}, {"Prefer": "return=representation"}):
        yield routes.DOCUMENTS_ROUTE, "POST", "/documents", as_json(**create), headers
    for headers in ({}, {"If_None_Match": "*"}, {"Stele_TTL": "1"}):
        yield routes.OBJECT_ROUTE, "PUT", "/objects/code", guess.encode(), headers
    yield routes.OBJECT_ROUTE, "GET", "/objects/code", None, {"Range": "bytes=0-"}


async def responses(code, guess, state, *scopes):
    """Return each request's response, in a cluster whose key "code" had ``code`` and ``state``."""
    async with serving(book=ClusterRegistry(), entropy=SeededEntropy()) as served:

        async def send(method, target, body=None, token=(), **headers):
            raw = request(method, target, body, **bearer(*token), **headers)
            return await served.ask(raw, head=method == "HEAD")

        async def create(key, content, subject):
            fields = {"content": content, "subjects": [subject], "ttl_seconds": 60}
            created = await send("POST", "/documents", as_json(**fields), Idempotency_Key=key)
            return created.json(dict)["id"]

        await create("other", "x", "bob")
        erasure = await send("POST", "/subjects/erase", as_json(subject="bob"))
        await create("second page", "x", "ann")
        document_id = await create("code", code, "ann")
        if state == "deleted":
            await send("DELETE", f"/documents/{document_id}")
        served.clock.now_ms += 60_000 if state == "expired" else 1
        stored, found = dict(served.store.records), {}
        for route, *asked, headers in requests_for(document_id, erasure.json(dict)["id"], guess):
            served.store.records = dict(stored)
            response = await send(*asked, scopes, **headers)
            found[route, asked[0], asked[1], *headers, len(found)] = response
        return found


def comparable(response, *, without_content=False):
    """Return a response without what depends on the time, the secret, or a checksum on purpose."""
    raw = re.sub(rb"Date: .*", b"", response.raw)
    if without_content:
        is_raw_content = response.body.decode() in CODES
        raw = CONTENT_FIELDS.sub(b"", raw.removesuffix(response.body) if is_raw_content else raw)
    # A row ends with its masked prefix, and the token with its signature.
    return SESSION_HEADER.sub(lambda token: rows_without_prefixes(b64decode(token[1])), raw)


def rows_without_prefixes(token):
    return b"".join(token[at : at + 39] for at in range(2, len(token) - 16, 42))


async def test_no_response_may_be_cached():
    found = await responses(CODES[0], CODES[0], "live")
    assert {response.status for response in found.values()} >= {200, 201, 202, 204, 206, 304, 404}
    assert [asked for asked, r in found.items() if r.headers["cache-control"] != "no-store"] == []


@pytest.mark.slow
async def test_no_token_cursor_or_receipt_depends_on_content():
    first, second = [await responses(code, "a guess", "live") for code in CODES]
    for (asked, a), b in zip(first.items(), second.values(), strict=True):
        assert comparable(a, without_content=True) == comparable(b, without_content=True), asked
    assert any(b'"cursor":"' in response.body for response in first.values())
    assert any("stele-receipt" in response.headers for response in first.values())
    for response in first.values():
        with suppress(KeyError):
            token = b64decode(response.headers["stele-session"])
            assert bytes.fromhex(checksum(CODES[0]))[:3] not in token


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "scopes"),
    [("deleted", ()), ("expired", ()), ("live", (Scope.METRICS,))],
    ids=["deleted", "expired", "without a scope"],
)
async def test_no_response_confirms_a_guess_of_unreadable_content(state, scopes):
    right, wrong = [await responses(code, CODES[0], state, *scopes) for code in CODES]
    for (asked, a), b in zip(right.items(), wrong.values(), strict=True):
        assert comparable(a) == comparable(b), asked
