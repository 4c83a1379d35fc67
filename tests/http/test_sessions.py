"""Stele-Session over HTTP: each response carries a token, and respects the token sent."""

import msgspec
import pytest

from docservice.http.wire.bodies import BulkResponse, CreatedDocument
from docservice.sessions.session import ENTRIES_MAX, Session, SessionTokenCodec
from kvnode.errors import Unavailable
from kvnode.topology.ids import parse_document_id
from tests.support.http import NOW_MS, RETENTION_S, SECRET, one_loop

pytestmark = one_loop

TOKENS = SessionTokenCodec(SECRET)
ABSENT = "00000000-0000-4000-8000-000000000000"
#: No node can have purged a document within this time, whatever the clock skew.
LAST_MS = int(RETENTION_S * 1000) + 5_000


async def create(served, **headers):
    answer = await served.call("POST", "/documents", b'{"content":"text"}', **headers)
    return answer.json(CreatedDocument).id, answer


def session_of(answer):
    return TOKENS.read(answer.headers["stele-session"])


def known_of(answer, document_id):
    raw = parse_document_id(document_id)
    assert raw is not None
    return session_of(answer).get_document_entry(raw)


async def test_every_document_response_carries_an_updated_session_token(served):
    """So a client only has to keep the last token that it received, whatever the status."""
    document_id, created = await create(served)
    path = f"/documents/{document_id}"
    etag = created.headers["etag"]
    read = await served.call("GET", path)
    head = await served.call("HEAD", path)
    unchanged = await served.call("GET", path, If_None_Match=etag)
    for answer in (created, read, head, unchanged):
        known = known_of(answer, document_id)
        assert not known.deleted
    deleted = await served.call("DELETE", path)
    gone = await served.call("GET", path)
    for answer in (deleted, gone):
        known = known_of(answer, document_id)
        assert known.deleted
        assert known.id_reuse_cutoff_ms == NOW_MS + RETENTION_S * 1000
    assert gone.problem.code == "deleted"


async def test_error_responses_return_the_session_token_unchanged(served):
    """404, 503 and rejections neither add to a session nor lose it."""
    document_id, created = await create(served)
    token = created.headers["stele-session"]
    absent = await served.call("GET", f"/documents/{ABSENT}", Stele_Session=token)
    assert absent.problem.code == "not-found"
    bad = await served.call("GET", "/documents/x?r=0", Stele_Session=token)
    assert bad.status == 400
    served.store.failure = Unavailable("nobody is there")
    failed = await served.call("GET", f"/documents/{document_id}", Stele_Session=token)
    assert failed.status == 503
    assert {answer.headers["stele-session"] for answer in (absent, bad, failed)} == {token}


async def test_session_gets_503_instead_of_404_for_a_document_it_has_seen(served):
    """The replicas lack the document, but it can't have been purged. A 404 would be wrong."""
    document_id, created = await create(served)
    path, token = f"/documents/{document_id}", created.headers["stele-session"]
    served.store.delay_all_writes()
    assert (await served.call("GET", path)).problem.code == "not-found"
    for later_ms in (0, LAST_MS):
        served.clock.now_ms += later_ms
        refused = (await served.call("GET", path, Stele_Session=token)).problem
        assert (refused.status, refused.code) == (503, "session-unreachable")
        assert refused.retryable
    served.clock.now_ms += 1
    assert (await served.call("GET", path, Stele_Session=token)).problem.code == "not-found"


async def test_document_deleted_in_session_gets_410_whatever_the_replicas_have(served):
    """The token itself proves the delete."""
    document_id, _ = await create(served)
    path = f"/documents/{document_id}"
    before = dict(served.store.records)
    token = (await served.call("DELETE", path)).headers["stele-session"]
    served.store.records.update(before)  # a replica that has missed the deletion
    assert (await served.call("GET", path)).status == 200
    for later_ms, failure in ((0, None), (LAST_MS, Unavailable("down"))):
        served.store.failure = failure
        served.clock.now_ms += later_ms
        gone = (await served.call("GET", path, Stele_Session=token)).problem
        assert (gone.code, gone.acks, gone.required) == ("deleted", None, None)
        assert (gone.cause, gone.ended_at) == ("unknown", None)
    served.store.failure = None
    served.clock.now_ms += 1
    gone = (await served.call("GET", path, Stele_Session=token)).problem
    assert (gone.code, gone.acks) == ("deleted", 1)


async def test_create_is_rejected_if_the_session_has_seen_its_key_deleted(served):
    """This holds even if the replica missed the delete. Later reads get 410 too."""
    document_id, _ = await create(served, Idempotency_Key="k")
    path, before = f"/documents/{document_id}", dict(served.store.records)
    deleted = await served.call("DELETE", path)
    body = b'{"content":"text"}'
    met = await served.call("POST", "/documents", body, Idempotency_Key="k")
    for answer in (deleted, met):
        token = answer.headers["stele-session"]
        served.store.delay_all_writes()
        headers = {"Idempotency_Key": "k", "Stele_Session": token}
        again = await served.call("POST", "/documents", body, **headers)
        assert (again.problem.code, served.store.records) == ("deleted", {})
        served.store.records.update(before)
        assert (await served.call("GET", path, Stele_Session=token)).problem.code == "deleted"


async def test_bulk_operations_share_one_session(served):
    count = ENTRIES_MAX + 3
    operations = [{"op": "create", "content": f"text {n}"} for n in range(count)]
    body = msgspec.json.encode({"operations": operations})
    answer = await served.call("POST", "/documents/_bulk", body)
    ids = [result.id for result in answer.json(BulkResponse).results]
    known = [known_of(answer, str(document_id)) is not None for document_id in ids]
    assert known == [False] * 3 + [True] * ENTRIES_MAX
    token = answer.headers["stele-session"]
    served.store.delay_all_writes()
    gets = [{"op": "get", "id": ids[0]}, {"op": "get", "id": ids[-1]}]
    body = msgspec.json.encode({"operations": gets})
    answer = await served.call("POST", "/documents/_bulk", body, Stele_Session=token)
    codes = [result.problem.code for result in answer.json(BulkResponse).results if result.problem]
    assert codes == ["not-found", "session-unreachable"]


async def test_multiple_session_tokens_are_merged(served):
    """Tokens may be on one header line or on several.

    A client with many connections has several.
    """
    first, one = await create(served)
    second, other = await create(served)
    tokens = [one.headers["stele-session"], other.headers["stele-session"]]
    lines = "\r\nStele-Session: ".join(tokens)
    for header in (", ".join(tokens), lines):
        both = await served.call("GET", f"/documents/{first}", Stele_Session=header)
        assert known_of(both, first) is not None
        assert known_of(both, second) is not None


async def test_rejects_forged_truncated_or_foreign_session_token(served):
    """The response is a 400 that says what to do, and the store is not accessed."""
    document_id, created = await create(served)
    token, asked = created.headers["stele-session"], served.store.arrived
    changed = token[:30] + ("A" if token[30] != "A" else "B") + token[31:]
    foreign = SessionTokenCodec(b"another cluster's secret........").write(Session())
    for wrong in (token[:-4], token[4:], changed, f"{token},", "", "not a token", foreign):
        for method, target, body in (
            ("DELETE", f"/documents/{document_id}", None),
            ("POST", "/documents", b'{"content":"text"}'),
            ("POST", "/documents/_bulk", b'{"operations":[]}'),
        ):
            refused = await served.call(method, target, body, Stele_Session=wrong)
            assert refused.problem.code == "invalid-session"
            assert "Omit the header" in refused.problem.detail
            assert "stele-session" not in refused.headers
    assert served.store.arrived == asked


@pytest.mark.parametrize("method", ["GET", "DELETE"])
async def test_empty_session_header_is_rejected_and_leaks_no_other_clients_session(served, method):
    """The other client sends the same headers first, with a token that lists its document."""
    document_id, created = await create(served)
    await served.call(
        method, f"/documents/{ABSENT}", Stele_Session=created.headers["stele-session"]
    )
    await served.call(
        "GET", f"/documents/{document_id}", Stele_Session=created.headers["stele-session"]
    )
    for path in (ABSENT, document_id):
        response = await served.call(method, f"/documents/{path}", Stele_Session="")
        assert response.problem.code == "invalid-session"
        assert "stele-session" not in response.headers
