"""The routes under /secrets, and what the document routes do with a secret's id."""

import json
from base64 import b64encode
from contextlib import nullcontext
from operator import xor

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from docservice.operations.tickets import SALT_BYTES, TicketCodec
from kvnode.errors import ClockWrong
from kvnode.model.attributes import Home
from kvnode.model.record import CONTENT_BYTES_MAX
from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.ids import format_document_id
from kvnode.topology.settings import DocumentSettings
from tests.support.http import (
    CLUSTER_ID,
    REGION,
    RETENTION_S,
    SECRET,
    bearer,
    one_loop,
    serving,
    without_core,
)

pytestmark = one_loop
ROUTES = ("/secrets", "/secrets/take", "/secrets/status", "/secrets/withdraw")


async def post(served, path, fields, **headers):
    return await served.call("POST", path, json.dumps(fields).encode(), **headers)


async def try_create(served, headers=None, **fields):
    fields = {"content": "ann", "purpose": "login", "ttl_seconds": 300} | fields
    return await post(served, "/secrets", fields, **headers or {})


async def create(served, headers=None, **fields):
    response = await try_create(served, headers, **fields)
    assert response.status == 201, response.body
    return response.json(dict)


async def take(served, made, purpose="login", **headers):
    fields = {"ticket": made["ticket"], "purpose": purpose}
    return await post(served, "/secrets/take", fields, **headers)


async def status(served, made, **headers):
    response = await post(served, "/secrets/status", {"handle": made["handle"]}, **headers)
    return response.json(dict)["status"]


async def withdraw(served, made, **headers):
    response = await post(served, "/secrets/withdraw", {"handle": made["handle"]}, **headers)
    return response.json(dict)


def id_of(made, tenant=""):
    address = TicketCodec(SECRET, CLUSTER_ID, tenant).parse_handle(made["handle"])
    return format_document_id(address.document_id)


async def test_ticket_opens_its_secret_once(served):
    made = await create(served)
    times = {"created_at": "2026-01-01T00:00:00.000Z", "expires_at": "2026-01-01T00:05:00.000Z"}
    assert made == {"ticket": made["ticket"], "handle": made["handle"], **times, "home": REGION}
    by_ticket = {"ticket": made["ticket"], "purpose": "login"}
    queried = await post(served, "/secrets/status", by_ticket)
    assert queried.json(dict) == {"status": "waiting", **times}
    taken = await take(served, made)
    assert (taken.json(dict), taken.headers["cache-control"]) == (
        {"content": "ann", **times},
        "no-store",
    )
    again = (await take(served, made)).problem
    assert (again.code, again.cause, again.outcome) == ("deleted", "taken", "not_applied")
    assert await status(served, made) == "taken"
    assert await withdraw(served, made) == {"withdrawn": False, "status": "taken"}


async def test_withdrawal_wins_once_and_voids_the_ticket(served):
    made = await create(served)
    assert await withdraw(served, made) == {"withdrawn": True, "status": "withdrawn"}
    assert await withdraw(served, made) == {"withdrawn": False, "status": "withdrawn"}
    problem = (await take(served, made)).problem
    assert (problem.cause, "withdrawn" in problem.detail) == ("deleted", True)


async def test_expired_ticket_is_rejected_without_the_store(served):
    made = await create(served)
    served.clock.now_ms += 300_000
    served.store.take_secret = None
    assert (await take(served, made)).problem.code == "ticket-expired"
    assert await status(served, made) == "unknown"
    served.clock.now_ms += 5_000
    assert await status(served, made) == "expired"


async def test_wrong_clock_is_not_blamed_on_the_request(served):
    def fail():
        raise ClockWrong("the clock is wrong")

    made = await create(served)
    served.clock.now_ms += 3_600_000
    served.store.require_ready = fail
    assert (await take(served, made)).status == 503
    assert (await try_create(served, expires_at=made["expires_at"])).status == 503


async def test_resent_take_learns_that_it_has_erased_the_secret(served):
    made, nonce = await create(served), {"Request_Nonce": "n" * 16}
    assert (await take(served, made, **nonce)).status == 200
    assert (await take(served, made, **nonce)).problem.outcome == "applied"


async def test_repeat_needs_the_preference_and_the_same_nonce(served):
    made, ours = await create(served), {"Request_Nonce": "n" * 16, "Prefer": "wait=1, Repeatable"}
    first = await take(served, made, **ours)
    for other in (
        {"Prefer": "repeatable"},
        ours | {"Request_Nonce": "o" * 16},
        ours | {"Prefer": "x"},
    ):
        assert (await take(served, made, **other)).status == 410
    repeat = await take(served, made, **ours)
    assert (repeat.status, repeat.body) == (200, first.body)
    outcomes = served.metrics.secret_outcomes
    assert (outcomes.count("taken"), outcomes.count("repeated")) == (1, 1)


async def test_withdrawal_keeps_nothing_for_a_repeat(served):
    made, ours = await create(served), {"Request_Nonce": "n" * 16, "Prefer": "repeatable"}
    for _ in range(2):
        assert (await withdraw(served, made, **ours))["withdrawn"]
    assert served.metrics.secret_outcomes.count("withdrawn") == 1
    assert (await take(served, made, **ours)).status == 410


async def test_preference_without_a_nonce_repeats_nothing(served):
    made = await create(served)
    assert [(await take(served, made, Prefer="repeatable")).status for _ in range(2)] == [200, 410]


@pytest.mark.parametrize("home", [Home("south", 0), Home(REGION, 2)])
async def test_ticket_whose_home_is_not_the_stored_one_gets_no_content(served, home):
    """A create that a document service has repeated may have stored another state counter."""
    made, codec = await create(served), TicketCodec(SECRET, CLUSTER_ID, "")
    ticket = codec.parse_ticket(made["ticket"], "login")
    moved = codec.format_ticket(ticket._replace(address=ticket.address._replace(home=home)))
    assert (await take(served, {"ticket": moved})).problem.cause == "unknown"


async def test_binary_content_returns_as_base64(served):
    content = b64encode(bytes(range(256)) + b"\x80\0").decode()
    taken = await take(served, await create(served, content=content, encoding="base64"))
    assert (taken.json(dict)["content"], taken.json(dict)["encoding"]) == (content, "base64")


@pytest.mark.parametrize(
    ("fields", "headers", "expires_at"),
    [
        ({"ttl_seconds": None, "expires_at": "2026-01-01T01:10:00.5+01:00"}, {}, "00:10:00.500"),
        ({"expires_at": "2026-01-01T00:10:00Z"}, {}, "00:05:00.000"),
        ({"expires_at": "2026-01-01T00:01:00Z"}, {}, "00:01:00.000"),
        ({"ttl_seconds": None}, {"Stele_TTL": "60"}, "00:01:00.000"),
        ({"ttl_seconds": int(RETENTION_S)}, {}, "01:00:00.000"),
    ],
)
async def test_secret_expires_at_the_earlier_limit(served, fields, headers, expires_at):
    assert (await create(served, headers, **fields))["expires_at"] == f"2026-01-01T{expires_at}Z"


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"ttl_seconds": None}, "invalid-document"),
        ({"ttl_seconds": int(RETENTION_S) + 1}, "invalid-document"),
        ({"ttl_seconds": None, "expires_at": "9999-12-31T23:59:59-23:59"}, "invalid-document"),
        ({"expires_at": "2026-01-01T00:10:00"}, "invalid-document"),
        ({"expires_at": "2026-01-01T00:00:00Z"}, "deleted"),
        ({"expires_at": "1970-01-01T00:00:00Z"}, "deleted"),
        ({"expires_at": "0001-01-01T00:00:00+23:59"}, "deleted"),
        ({"purpose": ""}, "invalid-document"),
        ({"purpose": "p" * 129}, "invalid-document"),
        ({"purpose": None}, "invalid-document"),
        ({"idempotency_key": "k"}, "invalid-document"),
        ({"attributes": {"home": "b"}}, "invalid-document"),
        ({"subjects": [""]}, "invalid-document"),
        ({"content": "!", "encoding": "base64"}, "invalid-document"),
        ({"content": "x" * 2049}, "content-too-large"),
    ],
    ids=lambda value: str(value)[:50],
)
async def test_invalid_create_stores_nothing(served, fields, code):
    assert (await try_create(served, **fields)).problem.code == code
    assert not served.store.records


async def test_ticket_and_content_do_not_determine_the_stored_ciphertext(served):
    """Otherwise a secret's unsealed Merkle digest would confirm a guess after its take."""
    codec, salts = TicketCodec(SECRET, CLUSTER_ID, ""), set()
    for _ in range(3):
        ticket = codec.parse_ticket((await create(served))["ticket"], "login")
        stored = served.store.records[ticket.address.document_id].create.content
        # GCM is a stream cipher, so the XOR with the ciphertext of a zero salt is the salt.
        unsalted = codec.encrypt(ticket, b"ann", bytes(SALT_BYTES))
        salt = bytes(map(xor, stored[:SALT_BYTES], unsalted, strict=False))
        assert codec.encrypt(ticket, b"ann", salt) == stored
        assert salt != ticket.random
        salts.add(salt)
    assert len(salts) == 3


async def test_largest_secret_fits_in_a_record():
    async with serving(documents=DocumentSettings(content_bytes_max=CONTENT_BYTES_MAX)) as served:
        content = "x" * (CONTENT_BYTES_MAX - 96)
        assert (await take(served, await create(served, content=content))).json(dict)[
            "content"
        ] == content
        problem = (await try_create(served, content=content + "x")).problem
        assert problem.detail == "content is 999,905 bytes, and the limit is 999,904 bytes"


async def test_ticket_of_another_purpose_or_tenant_erases_nothing():
    async with serving(book=ClusterRegistry()) as served:
        own, other = bearer(tenant="shop"), bearer(tenant="mall")
        made = await create(served, own)
        before = dict(served.store.records)
        responses = [
            await take(served, made, "reset", **own),
            await take(served, made, **other),
            await take(served, made, **bearer()),
            await take(served, {"ticket": made["handle"]}, **own),
            await post(served, "/secrets/withdraw", {"handle": made["handle"]}, **other),
            await post(served, "/secrets/withdraw", {"handle": made["ticket"]}, **own),
            await post(served, "/secrets/status", {"handle": made["handle"]}, **other),
        ]
        assert {response.problem.code for response in responses} == {"invalid-ticket"}
        assert not any(made["ticket"][8:30].encode() in response.raw for response in responses)
        assert served.store.records == before
        assert (await take(served, made, **own)).status == 200


async def test_ticket_in_a_url_or_beside_an_unused_field_is_rejected(served):
    made = await create(served)
    ticket = {"ticket": made["ticket"], "purpose": "login"}
    for path, fields, code in (
        (f"/secrets/take?ticket={made['ticket']}", ticket, "invalid-query"),
        (f"/secrets/{made['ticket']}", ticket, "no-such-page"),
        ("/secrets/take", {"ticket": made["ticket"]}, "invalid-document"),
        ("/secrets/status", {"ticket": made["ticket"]}, "invalid-document"),
        ("/secrets/status", {"handle": made["handle"], "purpose": "login"}, "invalid-document"),
        ("/secrets/status", {"handle": made["handle"], **ticket}, "invalid-document"),
    ):
        assert (await post(served, path, fields)).problem.code == code
    twice = json.dumps(ticket).replace("{", '{"purpose": "other", ').encode()
    assert (await served.call("POST", "/secrets/take", twice)).problem.code == "malformed-json"
    for route in ROUTES:
        assert (await served.call("GET", route)).headers["allow"] == "POST"
    assert await status(served, made) == "waiting"
    assert made["ticket"][8:] not in repr(served.logged) + repr(served.store.records)


@pytest.mark.parametrize("core", [nullcontext, without_core])
@pytest.mark.parametrize("is_replica", [True, False])
async def test_every_document_route_rejects_the_id_of_a_secret(core, is_replica):
    with core():
        async with serving() as served:
            if served.own:
                served.own.answers, served.own.relays = is_replica, True
            made = await create(served)
            before = dict(served.store.records)
            for text in (id_of(made), id_of(made).upper()):
                for method, suffix in (
                    *(("GET", query) for query in ("", "?r=2", "?r=3")),
                    *(("HEAD", ""), ("POST", "/take"), ("DELETE", ""), ("DELETE", "?erase=true")),
                ):
                    assert (await served.call(method, f"/documents/{text}{suffix}")).status == 400
                operations = [{"op": op, "id": text} for op in ("get", "delete")]
                bulk = await post(served, "/documents/_bulk", {"operations": operations})
                assert [result["status"] for result in bulk.json(dict)["results"]] == [400, 400]
            assert served.store.records == before


async def test_subject_lists_its_secrets_without_ids_and_its_erasure_covers_them(served):
    made = [await create(served, subjects=["ann"], purpose=f"p{n}") for n in range(3)]
    await create(served, subjects=["bob"])
    listed, cursor = [], None
    for _ in made:
        fields = {"subject": "ann", "limit": 1, "cursor": cursor}
        response = await post(served, "/subjects/documents", fields)
        page = response.json(dict)
        listed, cursor = listed + page["secrets"], page["cursor"]
        assert page["documents"] == []
        assert not any(id_of(one).replace("-", "").encode() in response.raw for one in made)
    times = {name: made[0][name] for name in ("created_at", "expires_at")}
    assert sorted(listed, key=str) == [{"purpose": f"p{n}", **times} for n in range(3)]
    assert (await post(served, "/subjects/erase", {"subject": "ann"})).json(dict)["documents"] == 3
    assert (await take(served, made[0], "p0")).problem.cause == "erased"
    assert await status(served, made[0]) == "withdrawn"


@pytest.mark.parametrize(
    ("scopes", "may_take"),
    [
        ([Scope.TAKE], True),
        ([Scope.READ, Scope.DELETE], True),
        ([Scope.READ, Scope.CREATE, Scope.READ_SUBJECTS], False),
        ([Scope.DELETE], False),
    ],
)
async def test_scope_take_allows_takes_status_and_withdrawal_but_no_read(scopes, may_take):
    async with serving(book=ClusterRegistry()) as served:
        token, creator = bearer(*scopes), bearer(Scope.CREATE)
        made = await create(served, creator)
        await post(served, "/documents", {"content": "c", "idempotency_key": "k"}, **creator)
        read = await served.call("GET", "/documents?key=k", **token)
        assert (read.status == 200) == (Scope.READ in scopes)
        responses = [
            await post(served, "/secrets/status", {"handle": made["handle"]}, **token),
            await take(served, made, **token),
            await post(served, "/secrets/withdraw", {"handle": made["handle"]}, **token),
            await served.call("POST", "/documents/take?key=k", **token),
        ]
        assert {response.status for response in responses} == {200 if may_take else 403}
        assert (await try_create(served, token)).status == (201 if Scope.CREATE in scopes else 403)


async def test_metrics_get_the_outcome_of_each_request_that_has_one(served):
    first, second = await create(served), await create(served)
    await take(served, first, "other")
    for _ in range(2):
        await take(served, first)
        await withdraw(served, second)
    await status(served, first)
    outcomes = ["created", "created", "invalid-ticket", "taken", "withdrawn", "deleted"]
    assert served.metrics.secret_outcomes == outcomes


async def test_session_token_is_passed_back(served):
    session = (await post(served, "/documents", {"content": "c"})).headers["stele-session"]
    assert (await try_create(served, {"Stele_Session": session})).headers[
        "stele-session"
    ] == session


_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=9)
    | st.sampled_from(["base64", "stele_t_1", "stele_h_" + "z" * 200, "2026-01-01T00:01:00Z"]),
    lambda inner: st.lists(inner, max_size=2),
    max_leaves=3,
)
_names = st.sampled_from(
    ["content", "purpose", "ttl_seconds", "expires_at", "encoding", "subjects", "ticket", "handle"]
)


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(st.lists(st.dictionaries(_names, _values, max_size=3), min_size=10, max_size=10))
async def test_no_body_gives_a_server_error(changes):
    async with serving() as served:
        made = await create(served)
        valid = (
            {"content": "ann", "purpose": "login", "ttl_seconds": 300},
            {"ticket": made["ticket"], "purpose": "login"},
            *[{"handle": made["handle"]}] * 2,
        )
        for changed in changes:
            for route, fields in zip(ROUTES, valid, strict=True):
                assert (await post(served, route, fields | changed)).status < 500
