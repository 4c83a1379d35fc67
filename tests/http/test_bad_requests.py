"""Every kind of bad request gets its problem code at once, and has no effect.

Inputs contain MARKER wherever it fits. Unparsable input is never echoed. For a rejected request,
only the error's detail may quote the offending part.
"""

import gzip
import re

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvnode.topology.settings import HttpSettings
from tests.http.raw_requests import BODY, ID, POST, TARGET, UNREADABLE, chunked, get
from tests.support.http import request, serving


def create(body, **headers):
    return request("POST", "/documents", body, **headers)


#: Parsable but rejected requests, by code. The next request on the connection is served.
REFUSED = {
    "method-not-allowed": [
        *[request(method, TARGET, BODY) for method in ("TRACE", "PUT", "PROPFIND", "POST")],
        request("GET", "/documents/_bulk"),
        request("POST", "/docs", BODY),
        request("OPTIONS", "/documents", Origin="https://a", Access_Control_Request_Method="POST"),
    ],
    "invalid-id": [
        *[
            get(f"/documents/{name}")
            for name in (
                "%00", ID + "%00", "..%2fMARKER", f"x%2f{ID}", "%0d%0aMARKER", "%ff%fe", "%", "",
                ID.replace("-", "%2d"), "%30" + ID[1:], ID.replace("-", ""), f"{{{ID}}}", ID[:-1],
                ID + "0", ID + "/MARKER", ID + "#MARKER", "_bulk/", "../../etc/passwd", "0" * 36,
                ID.replace("-", "_"), ID[:-1] + "g",
            )
        ],
        request("DELETE", "/documents/%2f"),
    ],
    "no-such-page": [
        request("OPTIONS", "*"),
        *[
            get(target)
            for target in (
                "/v1/docs/../../etc/MARKER", f"/%64ocuments/{ID}", f"//documents/{ID}",
                f"/Documents/{ID}", "/problems/MARKER", "/documentsMARKER",
            )
        ],
    ],
    "unsupported-media-type": [
        create(gzip.compress(bytes(1 << 20)), Content_Encoding="gzip"),
        create(BODY, Content_Encoding="identity, br"),
        POST.replace(b"Content-Type: application/json\r\n", b"")
        + b"Content-Length: 20\r\n\r\n" + BODY,
        *[
            create(BODY, Content_Type=name)
            for name in (
                "", "text/plain", "application/jsonMARKER", "application/json; charset=latin-1",
                "application/json; charset=utf-8; charset=utf-8", "application/json, text/plain",
            )
        ],
    ],
    "not-acceptable": [
        get(more="Accept: text/html\r\n"),
        *[
            create(BODY, Accept=name)
            for name in (
                "application/xml, text/plain", "*/*;q=0", "application/json;q=0, */*",
                "application/*;q=0.0", "application/jsonMARKER",
            )
        ],
    ],
    "invalid-header": [
        *[
            create(BODY, Idempotency_Key=name)
            for name in (
                "", '""', "k" * 256, '"unclosed', '"a"b"', '"a";x=MARKER', '"a\\b"', "\xe9MARKER",
                "a\tb",
            )
        ],
        create(BODY, Idempotency_Key="a", idempotency_key="a"),
    ],
    "content-too-large": [
        create(b'{"content":"%b"}' % content)
        for content in (b"x" * 2049, "é".encode() * 1025, rb"\u20ac" * 683)
    ],
}  # fmt: skip


@pytest.mark.parametrize("in_pieces", [False, True])
@pytest.mark.parametrize("status", UNREADABLE)
async def test_malformed_request_gets_one_error_and_connection_closes(served, status, in_pieces):
    """The start of the next request is unknown, so nothing after the error may be served."""
    for raw in UNREADABLE[status]:
        async with await served.connect() as wire:
            if in_pieces:
                await send_in_pieces(wire, raw + request("DELETE", TARGET))
            else:
                wire.send(raw)
            response = await wire.receive()
            assert response.status == status, raw
            assert response.problem.outcome == "not_applied"
            assert response.headers["connection"] == "close"
            assert b"MARKER" not in response.raw
            if not in_pieces:
                wire.send(request("DELETE", TARGET))
            assert await wire.ends()
    assert served.store.writes == []


async def send_in_pieces(wire, raw):
    """Send one byte per write at first, then larger pieces so that the test finishes."""
    for start in range(min(len(raw), 64)):
        wire.send(raw[start : start + 1])
        await wire.drain()
    wire.send(raw[64:])


@pytest.mark.parametrize("code", REFUSED)
async def test_rejected_request_returns_problem_json_and_has_no_effect(served, code):
    async with await served.connect() as wire:
        for raw in REFUSED[code]:
            response = await wire.ask(raw)
            assert response.problem.code == code, raw
            assert response.problem.outcome == "not_applied"
            assert ("allow" in response.headers) == (response.status == 405)
            assert not [name for name in response.headers if name.startswith("access-control")]
            assert response.headers["x-content-type-options"] == "nosniff"
            assert b"MARKER" not in response.unquoted
        assert (await wire.ask(get())).problem.code == "not-found"
    assert served.store.writes == []


@pytest.mark.parametrize(
    "raw",
    [
        *[
            POST + b"Content-Length: %d\r\nExpect: 100-continue\r\n\r\n" % size
            for size in (16 * 1024 + 1, 10**9)
        ],
        POST + b"Content-Length: 400000\r\n\r\n" + bytes(400_000),
        chunked(*[b"1000\r\n" + b"x" * 0x1000 + b"\r\n"] * 9),
    ],
    ids=["announced", "huge", "sent all the same", "in chunks without an end"],
)
async def test_oversized_body_is_rejected_before_it_arrives(served, raw):
    """Closing with unread input would reset the connection and lose the response."""
    async with await served.connect() as wire:
        response = await wire.ask(raw)
        assert (response.status, response.problem.code) == (413, "body-too-large")
        assert await wire.ends()


async def test_truncated_body_has_no_effect(served):
    """The client left in the middle of its request: there is nothing to answer or to do."""
    for raw in (
        POST + b"Content-Length: 21\r\n\r\n" + BODY,
        chunked(b"14\r\n" + BODY + b"\r\n"),
        POST[:-20],
    ):
        async with await served.connect() as wire:
            wire.send(raw)
            wire.half_close()
            assert await wire.ends()
    assert served.store.writes == []


async def test_request_with_a_malformed_chunk_is_rejected(served):
    async with await served.connect() as wire:
        wire.send(chunked(b'5\r\n{"con\r\n'))
        await wire.drain()
        response = await wire.ask(b"MARKER\r\n")
        assert (response.status, response.problem.code) == (400, "malformed-request")
        assert await wire.ends()
    assert served.store.writes == []


SEEDS = [
    request("POST", "/documents", b'{"content":"caf\\u00e9","ttl_seconds":9}', Idempotency_Key="k"),
    request("GET", f"{TARGET}?r=2&sloppy=true", If_None_Match='"a", *', Stele_Timeout_Ms="5"),
    request("DELETE", TARGET, Connection="close"),
    request("GET", "/documents?key=a%2Fb+c&r=1"),
    request("HEAD", "/docs", Accept="text/html;q=0.5, */*"),
    request(
        "POST",
        "/documents/_bulk",
        b'{"operations":[{"op":"create","content":"x","idempotency_key":"k"},{"op":"get","id":"y"}]}',
    ),
    b"POST /documents HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
    b'Transfer-Encoding: chunked\r\n\r\n8\r\n{"conten\r\n7;a=b\r\nt":"x"}\r\n0\r\n\r\n',
    request("GET", "/problems/deleted", Expect="100-continue", Upgrade="h2c", Connection="upgrade"),
]
#: Bytes that mean something to a parser, and some that never do.
FRAGMENTS = [
    b"\r\n", b"\n", b"\r", b"\r\n\r\n", b":", b" ", b"\t", b"\0", b"\xff", b'"', b"\\", b"{", b"[",
    b"%", b"%00", b"?", b"#", b"0", b"-1", b"99999999999999999999", b"chunked", b"Content-Length: ",
    b"Transfer-Encoding: chunked\r\n", b"HTTP/1.1", b"HTTP/2.0", b"\xed\xa0\x80", b"\\ud800",
]  # fmt: skip


@st.composite
def streams(draw):
    stream = bytearray(b"".join(draw(st.lists(st.sampled_from(SEEDS), min_size=1, max_size=3))))
    for _ in range(draw(st.integers(0, 6))):
        at = draw(st.integers(0, len(stream)))
        cut = draw(st.sampled_from([0, 0, 1, 2, 20]))
        stream[at : at + cut] = draw(st.sampled_from(FRAGMENTS) | st.binary(max_size=4))
    return bytes(stream)


@pytest.mark.slow
@settings(
    max_examples=75,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(stream=streams(), cuts=st.lists(st.integers(0, 400), max_size=3))
async def test_arbitrary_bytes_get_only_documented_statuses(served, stream, cuts):
    async with await served.connect() as wire:
        start = 0
        for cut in [*sorted(cuts), len(stream)]:
            wire.send(stream[start:cut])
            start = max(start, cut)
            await wire.drain()
        wire.half_close()
        answers = await wire.rest()
    statuses = {
        int(status) for status in re.findall(rb"^HTTP/1\.1 (\d{3}) ", answers, re.MULTILINE)
    }
    assert served.faults == []
    assert statuses <= {
        100, 200, 201, 204, 304, 400, 403, 404, 405, 406, 410, 413, 415, 417, 422, 501, 505,
    }  # fmt: skip
    assert (await served.call("GET", "/")).status == 302


@pytest.mark.parametrize("allowed", ["*", "https://shop.example"])
@pytest.mark.parametrize(
    ("target", "long", "status"),
    [("/" + "a" * 3000, "a", 414), ("/", "a" * 17_000, 431)],
    ids=["target", "header"],
)
async def test_oversized_request_error_has_cors_headers(allowed, target, long, status):
    """The Origin header comes after the line that is too long."""
    async with serving(http=HttpSettings(cors_origins=(allowed,))) as served:
        response = await served.call("GET", target, X_Long=long, Origin="https://shop.example")
    assert response.problem.status == status
    assert response.headers["access-control-allow-origin"] == allowed
