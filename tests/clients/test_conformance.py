"""The Python and the JavaScript client behave alike, also with misbehaving servers and proxies."""

import json
import socket
import time
from base64 import b64encode
from contextlib import ExitStack, closing
from datetime import date, datetime
from hashlib import sha256
from math import inf, nan
from types import SimpleNamespace
from unittest.mock import patch
from urllib.parse import unquote
from uuid import UUID

import msgspec
import pytest
import stele.testing

from docservice.client import retrying
from docservice.client.errors import CATALOGUE
from docservice.http.wire.routing import RoutingHints
from kvnode.topology.ids import id_from_idempotency_key
from tests.clients import proxy as faults
from tests.clients.drivers import (
    PATIENCE_S,
    Failure,
    JavaScriptDriver,
    TokenFunction,
    failure,
    needs_node,
)
from tests.clients.proxy import Proxy, Request, fail_operations, page, problem, response
from tests.support.trusted import contexts

#: One worker runs these tests, so that Node and the server start once.
pytestmark = pytest.mark.xdist_group("client conformance")

ID = "01890a5d-ac96-774b-bcce-b302099a8057"
CALLS = {
    "create": lambda client: client.create("text"),
    "get": lambda client: client.get({"id": ID}),
    "delete": lambda client: client.delete({"id": ID.replace("0", "1")}),
}


@pytest.fixture(scope="module")
def api():
    with stele.testing.server() as url:
        yield url


@pytest.fixture
def new_proxy(api):
    with ExitStack() as proxies:
        yield lambda **options: proxies.enter_context(closing(Proxy(api, **options)))


@pytest.fixture
def proxy(new_proxy):
    return new_proxy()


@pytest.fixture
def client(driver, proxy):
    assert driver.connect(proxy.url) is None
    return driver


@pytest.fixture
def key(request):
    """A key that no other test uses."""
    return request.node.name


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


# Arguments


def test_client_creates_reads_and_deletes_a_document(client, key):
    key += ' corp/ann#2 "a+b" %41\\&w=all'
    content = "é\n\0\N{GRINNING FACE}"
    created = client.create(content, key=key, ttl_seconds=60)
    times = [datetime.fromisoformat(created[field]) for field in ("created_at", "delete_at")]
    assert ((times[1] - times[0]).total_seconds(), created["replayed"]) == (60, False)
    assert client.create(content, key=key, ttl_seconds=60.0) == created | {"replayed": True}
    assert failure(client.create("other", key=key)) == ("key-reused", "not_applied")
    document = client.get({"key": key})
    assert (document["id"], document["content"]) == (created["id"], content)
    assert client.get({"id": created["id"].upper(), "key": None}) == document
    assert client.delete({"key": key}) is None
    assert failure(client.get({"id": created["id"]})) == ("deleted", "not_applied")


@pytest.mark.parametrize(
    "suffix", ["é", "世界\N{GRINNING FACE}", "\n", "\0\x7f", "é+%41 &#"], ids=ascii
)
def test_idempotency_key_is_sent_in_the_body_only_if_not_valid_in_a_header(
    client, proxy, key, suffix
):
    """Load balancers retry a create only if it has the header."""
    created = client.create("text", key=key + suffix)
    assert client.get({"key": key + suffix})["id"] == created["id"]
    assert client.create_many([{"content": "text", "key": key + suffix}])[0]["replayed"]
    assert client.create("text", key="a\\b" + '"')["id"] != created["id"]
    first, *_, last = proxy.requests
    assert json.loads(first.body) == {"content": "text", "idempotency_key": key + suffix}
    assert "idempotency-key" not in first.headers
    assert (last.body, last.headers["idempotency-key"]) == (b'{"content":"text"}', r'"a\\b\""')
    assert client.delete({"key": key + suffix}) is None
    assert client.get({"id": created["id"]}).code == "deleted"


@pytest.mark.parametrize("missing", [None, ""])
def test_creates_without_a_key_are_distinct_documents(client, missing):
    first, second = (client.create("text", key=missing, ttl_seconds=None) for _ in range(2))
    assert first["id"] != second["id"]
    assert first["delete_at"] is None


WRONG_DOCUMENTS = [
    *({"content": value} for value in (None, 5, date(2026, 1, 1), {"a": 1}, "\ud800")),
    *({"content": "a", "ttl_seconds": value} for value in (nan, inf, 1.5, "60", True)),
    *({"content": "a", "key": value} for value in (17, b"x", "\ud800")),
    *({"content": "a", "attributes": value} for value in ("a/b", [], {"a": nan}, {"a": b"x"})),
    *({"content": "a", "subjects": value} for value in ("ann", 5, [42], [None], {"ann": 1})),
    {"content": "a", "subject_hashes": ["00" * 16]},
    {"content": "a", "expires_at_ms": "soon"},
    {"content": "a", "reuse_expired_key": 1},
    *({"content": "a", name: 60} for name in ("ttl", "ttlSeconds", "expires")),
]


@pytest.mark.parametrize("fields", WRONG_DOCUMENTS, ids=ascii)
def test_create_is_not_sent_if_an_option_is_unknown_or_has_the_wrong_type(client, proxy, fields):
    """Regression: stele.mjs dropped such a TTL, and the document was kept for ever."""
    assert client.create(**fields).code == "argument"
    assert client.create_many([{"content": "valid"}, fields]).code == "argument"
    assert proxy.requests == []


@pytest.mark.parametrize("method", ["get", "head", "delete", "take"])
def test_invalid_id_key_or_option_sends_no_request(client, proxy, method):
    """Regression: stele.mjs deleted the key "null" for ``{key: null}``."""
    call = getattr(client, method)
    names = [{}, {"key": None}, {"id": None}, {"key": 17}, {"id": 17}, {"id": ID, "key": "k"}]
    for name in (*names, {"key": "\ud800"}, {"id": ID, "consistancy": "all"}):
        assert failure(call(name)) == ("argument", None), name
    for options in ({"consistency": "most"}, {"sloppy": "no"}, {"if_match": "x"}, {"erase": 1}):
        assert failure(call({"id": ID}, **options)) == ("argument", None), options
    for document_id in ("", "..", "_bulk", f"{ID}\n", f"{ID}?w=all"):
        assert failure(call({"id": document_id})) == ("invalid-id", "not_applied")
    for key in ("", "secret" * 43):
        assert failure(call({"key": key})) == ("invalid-query", "not_applied")
        assert "secret" not in call({"key": key}).message
    assert proxy.requests == []


def test_client_rejects_out_of_range_values_with_the_servers_error_code(client, proxy):
    rejected = {
        "content-too-large": {"content": "é" * 500_000 + "x"},
        "invalid-document": {"content": "a", "ttl_seconds": 0},
        "invalid-header": {"content": "a", "key": "é" * 128},
    }
    for code, fields in rejected.items():
        assert failure(client.create(**fields)) == (code, "not_applied")
    assert client.create("a", ttl_seconds=10**12).code == "invalid-document"
    assert proxy.requests == []
    *failed, created = client.create_many([*rejected.values(), {"content": "é" * 1024}])
    assert [item.code for item in failed] == ["content-too-large", *["invalid-document"] * 2]
    assert client.get({"id": created["id"]})["content"] == "é" * 1024


@pytest.mark.parametrize(
    ("urls", "options"),
    [
        *((url, {}) for url in ("127.0.0.1:80", "localhost:80", "ftp://localhost", None, [])),
        *((f"http://ann:secret@localhost{end}", {}) for end in (":port", "/?a=b", "/#a")),
        ("http://ann:secret@localhost", {"token": "t"}),
        *(("http://localhost", {"deadline_s": value}) for value in (0, -1, nan, "5", None)),
        *(("http://localhost", {"token": value}) for value in ("secret token", "secret\nX: y", 5)),
        ("http://localhost", {"timeout": 5}),
    ],
    ids=ascii,
)
def test_constructor_rejects_invalid_settings(driver, urls, options):
    rejected = driver.connect(urls, **options)
    assert failure(rejected) == ("argument", None)
    assert "secret" not in rejected.message


@pytest.mark.parametrize("suffix", ["/", "/documents", "/documents/", "\n"])
def test_equivalent_base_urls_give_the_same_request_path(driver, proxy, suffix):
    driver.connect(proxy.url + suffix)
    assert driver.create("text")["id"]
    assert [request.target for request in proxy.requests] == ["/documents"]


def test_credentials_in_the_url_are_sent_and_never_shown(driver, proxy):
    driver.connect(proxy.url.replace("//", "//ann:se%40cret@"))
    proxy.script += [faults.hang_up, page(404)]
    assert "cret" not in driver.create("text").message
    assert set(proxy.header_values("authorization")) == {
        f"Basic {b64encode(b'ann:se@cret').decode()}"
    }


def test_consistency_options_are_sent_in_the_query(client, proxy, key):
    client.create("text", key=key, consistency="all", sloppy=False)
    assert client.get({"key": key}, consistency="quorum")["content"] == "text"
    assert proxy.requests[0].target == "/documents?consistency=all&sloppy=false"
    assert proxy.requests[1].target.endswith("&consistency=quorum")


def test_conditional_delete_of_an_unused_key_does_not_block_a_later_create(client, key):
    assert client.delete({"key": key}, if_match="*").code == "precondition-failed"
    created = client.create("text", key=key)
    assert client.delete({"key": key}, if_match="0" * 64).code == "precondition-failed"
    assert client.delete({"key": key}, if_match=created["checksum"]) is None
    assert client.get({"key": key}).code == "deleted"


# Deadlines


@pytest.mark.parametrize("fault", [faults.stall, faults.stall_in_body])
def test_deadline_is_sent_to_the_server_and_aborts_a_running_attempt(driver, proxy, fault):
    driver.connect(proxy.url, deadline_s=0.2, try_timeout_s=10 * PATIENCE_S)
    proxy.otherwise, began_s = fault, time.monotonic()
    assert driver.create("text").code == "no-response"
    assert 0.19 <= time.monotonic() - began_s < PATIENCE_S
    assert all(1 <= int(ms) <= 180 for ms in proxy.header_values("stele-timeout-ms"))


def test_stalled_attempt_is_retried_after_the_per_attempt_timeout(driver, proxy):
    driver.connect(proxy.url, deadline_s=10 * PATIENCE_S, try_timeout_s=0.3)
    proxy.script.append(faults.stall)
    assert driver.create("text")["id"]
    assert len(proxy.requests) >= 2
    assert set(proxy.header_values("stele-timeout-ms")) == {"270"}


def test_retry_honours_retry_after_and_sends_the_remaining_deadline(client, proxy):
    proxy.script.append(problem("overloaded", {"Retry-After": "1"}))
    assert client.create("text")["id"]
    first, second = proxy.requests
    assert second.received_s - first.received_s >= 0.99
    assert int(second.headers["stele-timeout-ms"]) <= 0.9 * 1000 * (PATIENCE_S - 0.99)


def test_call_fails_at_once_if_the_retry_after_delay_exceeds_the_deadline(client, proxy):
    proxy.script.append(problem("quota-exceeded", {"Retry-After": "3600"}))
    assert failure(client.create("text")) == ("quota-exceeded", "not_applied")
    assert len(proxy.requests) == 1


@pytest.mark.parametrize("value", ["Fri, 01 Jan 2100 00:00:00 GMT", "soon", "-5", "Infinity"])
def test_invalid_retry_after_causes_no_hang_or_retry_storm(driver, proxy, value):
    """Regression: with a date, stele.mjs retried without a pause and without an end."""
    driver.connect(proxy.url)
    proxy.script.append(page(503, {"Retry-After": value}))
    assert driver.create("text")["id"]
    driver.connect(proxy.url, deadline_s=0.1)
    proxy.otherwise = page(503, {"Retry-After": value})
    assert driver.create("text").code == "no-response"
    assert len(proxy.requests) <= 2 + 21


def test_call_times_out_if_the_token_callback_hangs(driver, proxy):
    driver.connect(proxy.url, token=TokenFunction([]), deadline_s=0.05)
    assert failure(driver.create("text")) == ("no-response", "not_applied")
    assert proxy.requests == []


# Retries


@pytest.mark.parametrize(
    "fault", [faults.hang_up, faults.reset, faults.cut_headers, faults.cut_body, faults.garbage]
)
def test_a_lost_response_is_retried_and_creates_one_document(client, proxy, fault):
    proxy.script += [fault, Request.forward, fault]
    assert client.create("text")["replayed"] is True
    assert [item["replayed"] for item in client.create_many([{"content": "a"}] * 2)] == [True] * 2
    first, second, third, fourth = proxy.requests
    assert first.headers["idempotency-key"] == second.headers["idempotency-key"]
    assert (first.body, third.body) == (second.body, fourth.body)


def is_retried_at_the_same_server(listed):
    """Only another server could do better for a secret whose home is down (test_secrets.py)."""
    return listed.retryable and listed.code != "home-unavailable"


def test_only_retryable_errors_are_retried(driver, proxy):
    for code, listed in CATALOGUE.items():
        driver.connect(proxy.url)
        proxy.script.append(problem(code))
        result = driver.create("text")
        if is_retried_at_the_same_server(listed) or listed.outcome == "unknown":
            assert not isinstance(result, Failure), code
        else:
            # The body of a single create is too large only because of its content.
            expected = "content-too-large" if code == "body-too-large" else code
            assert failure(result) == (expected, listed.outcome)


@pytest.mark.parametrize(
    "reply",
    [
        *(page(status) for status in (408, 429, 500, 502, 503, 504)),
        response(504, b'{"cut', {"Content-Type": "application/problem+json"}),
    ],
    ids=lambda reply: f"{reply[9:12].decode()}-{len(reply)}",
)
def test_a_transient_error_of_a_proxy_is_retried(client, proxy, reply):
    proxy.script.append(reply)
    assert client.create("text")["id"]


@pytest.mark.parametrize("first", [faults.hang_up, problem("write-timeout")], ids=["lost", "504"])
@pytest.mark.parametrize(
    ("last", "expected"),
    [
        (problem("overloaded", {"Retry-After": "3600"}), ("overloaded", "unknown")),
        (problem("unauthorized"), ("unauthorized", "unknown")),
        (page(404), ("not-stele", "unknown")),
        (page(200), ("not-stele", "unknown")),
        # The first attempt's document may have been taken, and its key set again.
        (problem("deleted"), ("deleted", "unknown")),
        (problem("key-reused"), ("key-reused", "unknown")),
        # The first attempt must have failed in the same way.
        (problem("content-too-large"), ("content-too-large", "not_applied")),
    ],
    ids=["429", "401", "404 page", "200 page", "410", "422", "413"],
)
def test_write_outcome_stays_unknown_when_a_later_attempt_fails(
    client, proxy, first, last, expected
):
    proxy.script += [first, last]
    assert failure(client.create("text")) == expected


def test_refused_connection_reports_the_write_as_not_applied(driver, closed_port):
    driver.connect(closed_port)
    # Concurrent calls use up the retry budget, so the test need not wait for the deadline.
    results = driver.concurrently(*[("create", "text", {})] * 40)
    assert {failure(result) for result in results} == {("no-response", "not_applied")}


def test_retries_are_limited_by_a_budget(client, proxy):
    proxy.otherwise = problem("unavailable")
    results = client.concurrently(*[("create", "text", {})] * 40)
    assert {failure(result) for result in results} == {("unavailable", "not_applied")}
    assert 40 + 20 <= len(proxy.requests) <= 40 + 20 + 4


def test_client_fails_over_to_another_server(driver, new_proxy, closed_port):
    resting, healthy = new_proxy(), new_proxy()
    resting.otherwise = problem("overloaded", {"Retry-After": "3600"})
    driver.connect([closed_port, resting.url, healthy.url])
    assert all(driver.create("text")["id"] for _ in range(5))
    assert len(resting.requests) <= 1


@pytest.fixture
def regions(driver, new_proxy):
    """The servers of the client's own region and of another one."""
    own, other = new_proxy(), new_proxy()
    driver.connect_in_order(own.url, other.url)
    return own, other


@pytest.mark.parametrize("method", ["put", "create"])
def test_write_that_its_region_rejects_never_goes_to_another_region(driver, regions, key, method):
    own, other = regions
    write, rejection = getattr(driver, method), {"code": "unavailable", "same_region": True}
    own.script.append(problem(**rejection, headers={"Retry-After": "3600"}))
    assert failure(write("text", key=key)) == ("unavailable", "not_applied")
    own.script += [problem(**rejection, headers={"Retry-After": "0.1"}), problem("overloaded")]
    assert write("text", key=key)["id"]
    assert own.requests[2].received_s - own.requests[1].received_s >= 0.09
    assert other.requests == []


@pytest.mark.parametrize(
    "rejected",
    [
        lambda client: client.take({"key": "k"}),
        lambda client: client.get({"id": ID}),
        lambda client: client.put("text", key="k", create_only=True),
        lambda client: client.put("text", key="k", consistency="each_quorum"),
    ],
    ids=["take", "get", "create-only", "each_quorum"],
)
def test_503_for_another_kind_of_request_does_not_move_puts(driver, regions, key, rejected):
    """These requests fail while the regions are cut off, although both regions serve puts."""
    own, other = regions
    own.script.append(problem("unavailable", {"Retry-After": "3600"}))
    other.script.append(problem("scope-missing"))
    assert rejected(driver).code == "scope-missing"
    assert driver.put("text", key=key)["id"]
    assert (len(own.requests), len(other.requests)) == (2, 1)


@pytest.mark.parametrize("code", ["unavailable", "overloaded", "short-of-memory"])
def test_puts_fail_over_from_a_region_that_cannot_serve_them(driver, regions, key, code):
    own, other = regions
    own.otherwise = problem(code, {"Retry-After": "3600"})
    assert all(driver.put("text", key=key)["id"] for _ in range(2))
    assert (len(own.requests), len(other.requests)) == (1, 2)


#: Each is rejected because of its key, or of a limit that other requests do not have.
REJECTED_ALONE = {
    "take": (lambda client: client.take({"key": "forged"}), "unavailable"),
    "create": (lambda client: client.create("text", key="forged"), "unavailable"),
    "session": (lambda client: client.get({"key": "forged"}), "session-unreachable"),
    "corrupt": (lambda client: client.get({"key": "forged"}), "corrupt-record"),
    "erasure": (lambda client: client.erase_subject("forged"), "overloaded"),
}


def rejecting_forged(code):
    def behaviour(request):
        is_forged = "forged" in f"{request.target}{request.headers}{request.body}"
        return problem(code, {"Retry-After": "3600"}) if is_forged else request.forward()

    return behaviour


@pytest.mark.parametrize(("call", "code"), REJECTED_ALONE.values(), ids=REJECTED_ALONE)
def test_error_about_one_request_does_not_move_other_requests(driver, regions, call, code):
    own, other = regions
    own.otherwise = other.otherwise = rejecting_forged(code)
    for _ in range(3):
        assert call(driver).code == code
    other.requests.clear()
    assert driver.take({"id": driver.create("code")["id"]})["content"] == "code"
    assert (len(own.requests), len(other.requests)) == (3 + 2, 0)


@pytest.mark.parametrize(("call", "code"), REJECTED_ALONE.values(), ids=REJECTED_ALONE)
def test_error_about_one_request_does_not_delay_other_requests(driver, proxy, call, code):
    """The Retry-After ends after the first call's deadline, but before that of the next call."""
    driver.connect(proxy.url, deadline_s=45)
    proxy.script.append(problem(code, {"Retry-After": "45"}))
    assert call(driver).code == code
    assert driver.take({"id": driver.create("code")["id"]})["content"] == "code"
    assert proxy.requests[-1].received_s - proxy.requests[0].received_s < PATIENCE_S


def test_key_that_only_another_region_serves_does_not_move_other_takes(driver, regions):
    own, other = regions
    own.otherwise = rejecting_forged("unavailable")
    for _ in range(3):
        assert driver.take({"key": "forged"}).code == driver.take({"id": ID}).code == "not-found"
    assert (len(own.requests), len(other.requests)) == (6, 3)


@pytest.mark.parametrize("code", ["unavailable", "read-timeout", "internal"])
def test_server_is_avoided_once_another_has_twice_served_what_it_rejects(driver, regions, code):
    own, other = regions
    own.otherwise = problem(code, {"Retry-After": "3600"} if code == "unavailable" else {})
    with patch.object(retrying, "DEMOTION_S_MIN", 3600.0):
        assert {driver.get({"id": ID}).code for _ in range(5)} == {"not-found"}
    assert (len(own.requests), len(other.requests)) == (2, 5)
    # It remains the last resort, and is not waited for.
    own.otherwise, other.otherwise = Request.forward, problem("unavailable")
    assert driver.get({"id": ID}).code == "not-found"


def test_take_avoids_a_proxy_that_has_lost_its_server(driver, regions):
    own, _ = regions
    own.otherwise = page(502)
    with patch.object(retrying, "SUSPECT_S_MIN", PATIENCE_S):
        codes = [driver.take({"id": ID}).code for _ in range(2)]
    assert codes == ["take-outcome-unknown", "not-found"]


def test_unsent_requests_fail_over_beyond_the_retry_budget(driver, proxy, closed_port):
    driver.connect_in_order(closed_port, proxy.url)
    results = driver.concurrently(*[("take", {"id": ID}, {})] * 60)
    assert {result.code for result in results} == {"not-found"}


def test_routing_does_not_send_a_put_to_a_replica_in_another_region(driver, regions):
    for region, node in zip("ab", regions, strict=True):
        # The node of region a reports that it owns no partition.
        headers = {"Stele-Region": region, "Stele-Routing": "partitions=0; salt=00; prefix="}
        node.otherwise = problem("object-conflict", headers)
    assert [driver.put("text", key="k").code for _ in range(2)] == ["object-conflict"] * 2
    assert regions[1].requests == []


def test_only_transient_failures_of_a_bulk_request_are_retried(client, proxy):
    proxy.script.append(fail_operations(None, "write-timeout", "key-reused", "overloaded"))
    results = client.create_many([{"content": text} for text in "abcd"])
    assert [isinstance(result, Failure) for result in results] == [False, False, True, False]
    assert client.get({"id": results[3]["id"]})["content"] == "d"
    first, second = (json.loads(request.body)["operations"] for request in proxy.requests[:2])
    assert second == first[1::2]


def test_earlier_results_and_unknown_outcomes_are_kept_if_a_bulk_retry_fails(client, proxy):
    proxy.script += [fail_operations(None, "write-timeout", "overloaded"), problem("unauthorized")]
    created, *failed = client.create_many([{"content": text} for text in "abc"])
    assert created["id"]
    assert [failure(item) for item in failed] == [
        ("unauthorized", "unknown"),
        ("unauthorized", "not_applied"),
    ]


def test_a_rejected_token_is_renewed_once(driver, proxy):
    driver.connect(proxy.url, token=TokenFunction(["old", "new\n", "new"]))
    proxy.otherwise = lambda request: (
        problem("unauthorized") if "old" in request.headers["authorization"] else request.forward()
    )
    assert all(created["id"] for created in driver.concurrently(*[("create", "text", {})] * 4))
    assert set(proxy.header_values("authorization")) == {"Bearer old", "Bearer new"}
    proxy.requests.clear()
    proxy.otherwise = problem("unauthorized")
    assert failure(driver.create("text")) == ("unauthorized", "not_applied")
    assert len(proxy.requests) == 1


# HTTP


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("status", [301, 302, 307])
def test_redirects_are_not_followed(client, proxy, new_proxy, call, status):
    elsewhere = new_proxy()
    proxy.script.append(page(status, {"Location": f"{elsewhere.url}/login"}))
    result = CALLS[call](client)
    assert failure(result) == ("not-stele", "not_applied")
    assert f"{elsewhere.url}/login" in result.message
    assert elsewhere.requests == []


@pytest.mark.parametrize("call", CALLS)
def test_response_that_is_not_from_a_stele_server_is_an_error(client, proxy, call):
    """Regression: both clients took a login page with status 200 for a successful delete."""
    not_problem = response(404, b"[]", {"Content-Type": "application/problem+json"})
    empty = [response(200, body) for body in (b"", b"{}", b"null", b"\xff")]
    for reply in (page(200), page(404), page(410), not_problem, *empty):
        proxy.script.append(reply)
        assert failure(CALLS[call](client)) == ("not-stele", "not_applied"), reply


@pytest.mark.parametrize("body", [b"{}", b'{"results":[]}', b'{"results":[null]}'])
def test_bulk_response_without_a_result_for_each_operation_is_an_error(client, proxy, body):
    proxy.script.append(response(200, body))
    result = client.create_many([{"content": "a"}])
    # Python reports the error for each document, and JavaScript for the request.
    assert failure(result[0] if isinstance(result, list) else result)[0] == "not-stele"


@pytest.mark.parametrize(
    ("status", "code"), [(401, "unauthorized"), (403, "scope-missing"), (413, "body-too-large")]
)
def test_error_from_a_proxy_is_mapped_to_an_api_error_code(client, proxy, status, code):
    proxy.script.append(page(status))
    assert failure(client.create("text")) == (code, "not_applied")


def test_a_bulk_request_is_split_for_a_proxy_with_a_lower_body_limit(client, proxy):
    proxy.otherwise = lambda request: page(413) if len(request.body) > 1000 else request.forward()
    texts = [f"{number:200}" for number in range(12)]
    *results, too_large = client.create_many([{"content": text} for text in [*texts, "x" * 2000]])
    assert [result["checksum"] for result in results] == [
        sha256(text.encode()).hexdigest() for text in texts
    ]
    assert failure(too_large) == ("body-too-large", "not_applied")


def test_client_accepts_a_response_that_a_proxy_has_split_into_chunks(client, proxy):
    def chunked(request):
        body = request.forward().partition(b"\r\n\r\n")[2]
        chunks = b"".join(b"1\r\n%c\r\n" % byte for byte in body)
        head = b"HTTP/1.1 103 -\r\n\r\nHTTP/1.1 200 -\r\ntransfer-encoding: chunked\r\n\r\n"
        return head + chunks + b"0\r\n\r\n"

    created = client.create("é\N{GRINNING FACE}")
    proxy.script.append(chunked)
    assert client.get({"id": created["id"]})["content"] == "é\N{GRINNING FACE}"


def test_connections_are_reused(client, proxy):
    assert all(client.create("text")["id"] for _ in range(8))
    # Node may open a second connection before it has released the first.
    assert len({request.connection for request in proxy.requests}) <= 2


def test_no_request_is_sent_to_server_with_untrusted_certificate(driver, new_proxy):
    secure = new_proxy(tls=contexts("a1").http_server_context)
    driver.connect(secure.url, token="token")
    assert failure(driver.create("text")) == ("untrusted", "not_applied")
    assert secure.requests == []


def test_read_sends_the_session_token_from_the_create_of_the_same_document(client, proxy, key):
    """Regression: stele.mjs lost its session after more than 32 concurrent requests."""
    tokens = {}

    def record_token(request):
        reply = request.forward()
        tokens[request.headers["idempotency-key"]] = reply.partition(b"Stele-Session: ")[2].split()[
            0
        ]
        return reply

    proxy.otherwise = record_token
    created = client.concurrently(*[("create", "a", {"key": f"{key} {n}"}) for n in range(40)])
    proxy.otherwise = Request.forward
    proxy.requests.clear()
    client.get({"id": created[0]["id"]})
    client.get({"key": f"{key} 1"})
    sent = [value.encode() for value in proxy.header_values("stele-session")]
    assert sent == [tokens[f'"{key} {number}"'] for number in range(2)]


def test_invalid_session_error_is_retried_once_without_the_session_token(client, proxy):
    created = client.create("text")
    proxy.script.append(problem("invalid-session"))
    assert client.get({"id": created["id"]})["content"] == "text"
    assert [bool(value) for value in proxy.header_values("stele-session")] == [False, True, False]
    proxy.otherwise = problem("invalid-session")
    assert client.get({"id": created["id"]}).code == "invalid-session"
    assert len(proxy.requests) == 5


# Bytes and attributes

CONTENTS = {
    "binary": bytes(range(256)),
    "empty": b"",
    "text as bytes": "é\0".encode(),
    "byte order mark": b"\xef\xbb\xbftext",
    "encoded surrogate": b"\xed\xa0\x80",
}


@pytest.mark.parametrize("data", CONTENTS.values(), ids=CONTENTS)
@pytest.mark.parametrize("media_type", [None, "image/png"])
def test_bytes_and_media_type_round_trip(client, data, media_type):
    attributes = {"media_type": media_type} if media_type else None
    created = [client.create(data, media_type=media_type)]
    created += client.create_many([{"content": data, "attributes": attributes}])
    assert {item["checksum"] for item in created} == {sha256(data).hexdigest()}
    ids = [item["id"] for item in created]
    for document in (
        client.get({"id": ids[1]}),
        *client.get_many(ids),
        client.take({"id": ids[0]}),
    ):
        assert (document["data"], document["media_type"]) == (data, media_type)


@pytest.mark.parametrize("content", ["text", b"text"])
def test_text_document_has_only_the_basic_fields_however_it_was_given(client, content):
    created = client.create(content, media_type=None, attributes={})
    document = client.get({"id": created["id"]})
    assert document["content"] == "text"
    assert document.keys() - {"data", "media_type", "status"} == {
        *("id", "content", "created_at", "delete_at", "checksum")
    }


def test_client_passes_unknown_attributes_through_in_both_directions(client, proxy):
    attributes = {"future": [1, {"nested": None}], "media_type": "a/b"}
    assert client.create("text", attributes=attributes).code == "invalid-document"
    assert json.loads(proxy.requests[0].body)["attributes"] == attributes
    assert client.create("text", attributes=attributes, media_type="c/d").code == "argument"
    document = client.get({"id": client.create("text")["id"]})
    del document["data"]
    proxy.script.append(response(200, json.dumps(document | {"attributes": attributes}).encode()))
    assert client.get({"id": ID})["attributes"] == attributes


@pytest.mark.parametrize("size", [2049, 20_000, 1_000_001])
def test_oversized_content_fails_with_the_content_too_large_error(client, size):
    assert failure(client.create("x" * size)) == ("content-too-large", "not_applied")
    too_large, created = client.create_many([{"content": "x" * size}, {"content": "x"}])
    assert (failure(too_large), created["replayed"]) == (
        ("content-too-large", "not_applied"),
        False,
    )


def test_bulk_requests_are_split_by_bytes(client, proxy):
    def reject_each(request):
        result = {"status": 413, "problem": CATALOGUE["content-too-large"]}
        results = [result] * len(json.loads(request.body)["operations"])
        return response(200, msgspec.json.encode({"results": results}))

    proxy.otherwise = reject_each
    contents = ["x" * 400_000] * 3 + ["\0" * 1_000_000]
    assert len(client.create_many([{"content": content} for content in contents])) == 4
    sizes = sorted(len(request.body) // 100_000 for request in proxy.requests)
    assert sizes == [4, 8, 13]


def test_reads_that_do_not_fit_a_bulk_response_are_resent_without_using_the_retry_budget(
    client, proxy
):
    """The call takes 30 rounds, which is more than the retry budget allows."""
    texts = [f"text {number}" for number in range(30)]
    ids = [item["id"] for item in client.create_many([{"content": text} for text in texts])]
    proxy.script += [fail_operations(None, *["response-full"] * left) for left in range(29, 0, -1)]
    assert [document["content"] for document in client.get_many(ids)] == texts
    assert len(proxy.requests) == 1 + 30


def test_get_many_returns_a_document_or_an_error_for_any_number_of_names(driver, proxy):
    driver.connect(proxy.url)
    ids = [item["id"] for item in driver.create_many([{"content": text} for text in "ab"])]
    assert driver.delete({"id": ids[1]}) is None
    results = driver.get_many([*ids, ID, "invalid"] * 300, concurrency=2)
    shown = [item.code if isinstance(item, Failure) else item["data"] for item in results]
    assert shown == [b"a", "deleted", "not-found", "invalid-id"] * 300
    assert (results[1].ended_by, len(proxy.requests)) == ("deleted", 2 + 6)
    assert driver.get_many([]) == []
    assert driver.get_many([ID, 17]).code == driver.get_many([], concurrency=0).code == "argument"
    proxy.otherwise = problem("scope-missing")
    assert [item.code for item in driver.get_many(ids)] == ["scope-missing"] * 2


def test_get_many_sends_the_session_token_of_every_document(client, proxy):
    ids = [client.create("text")["id"] for _ in range(40)]
    proxy.requests.clear()
    assert [document["id"] for document in client.get_many(ids)] == ids
    assert len(set(",".join(proxy.header_values("stele-session")).split(","))) == 40


def test_bulk_read_retries_are_limited_if_every_item_fails_with_response_full(driver, proxy):
    driver.connect(proxy.url, deadline_s=0.2)
    proxy.otherwise = fail_operations("response-full")
    result = driver.get_many([ID])
    # On a slow machine, the deadline may cut a try short.
    assert failure(result[0] if isinstance(result, list) else result)
    assert len(proxy.requests) <= 1 + 22


# Erasure and read-once


def test_erase_option_is_sent_even_for_an_already_deleted_document(client, proxy, key):
    document_id = client.create("text", key=key)["id"]
    assert client.delete({"id": document_id}, erase=False) is None
    assert client.delete({"id": document_id}, erase=True) is None
    assert client.delete({"key": key}, erase=True, consistency="all") is None
    assert client.delete_many([document_id], erase=True) == [None]
    assert client.delete_many([document_id], erase=False) == [None]
    _, plain, by_id, by_key, erasing_bulk, plain_bulk = proxy.requests
    assert (plain.target, by_id.target) == (
        f"/documents/{document_id}",
        f"{plain.target}?erase=true",
    )
    assert by_key.target.endswith("&erase=true&consistency=all")
    operation = {"op": "delete", "id": document_id}
    assert json.loads(erasing_bulk.body)["operations"] == [operation | {"erase": True}]
    assert json.loads(plain_bulk.body)["operations"] == [operation]


def test_receipts_need_a_list_and_an_erasing_delete(client, proxy, key):
    for options in ({"receipts": []}, {"receipts": "file", "erase": True}):
        assert client.delete({"key": key}, **options).code == "argument"
    assert proxy.requests == []


def test_exactly_one_of_eight_concurrent_take_requests_gets_the_document(client, proxy, key):
    assert failure(client.take({"key": key})) == ("not-found", "not_applied")
    created = client.create("secret", key=key)
    names = [{"key": key}, {"id": created["id"]}] * 4
    results = client.concurrently(*[("take", name, {}) for name in names])
    outcomes = [item.code if isinstance(item, Failure) else item["content"] for item in results]
    assert sorted(outcomes) == ["deleted"] * 7 + ["secret"]
    assert client.get({"key": key}).code == "deleted"
    # With this header, a load balancer would retry the take.
    assert "idempotency-key" not in proxy.requests[0].headers


@pytest.mark.parametrize(
    "fault",
    [
        *(faults.hang_up, faults.reset, faults.cut_headers, faults.cut_body, faults.garbage),
        *(page(200), page(502), page(504)),
    ],
    ids=lambda fault: getattr(fault, "__name__", None) or fault[9:12].decode(),
)
def test_take_is_resent_after_an_unusable_response_only_if_it_is_repeatable(client, proxy, fault):
    """The create leaves an idle connection, on which HTTP libraries may resend by themselves."""
    created = client.create("secret")
    proxy.script.append(fault)
    lost = client.take({"id": created["id"]}, repeatable=False)
    assert failure(lost) == ("take-outcome-unknown", "unknown")
    assert len(proxy.requests) == 2
    created = client.create("another")
    proxy.script.append(fault)
    assert client.take({"id": created["id"]})["content"] == "another"


def test_take_request_is_retried_only_if_the_error_says_nothing_was_written(driver, proxy):
    for code, listed in CATALOGUE.items():
        driver.connect(proxy.url)
        proxy.script.append(problem(code))
        expected = ("not-found" if is_retried_at_the_same_server(listed) else code, "not_applied")
        if listed.outcome != "not_applied":
            expected = ("take-outcome-unknown", "unknown")
        assert failure(driver.take({"id": ID}, repeatable=False)) == expected, code


def test_take_request_goes_to_another_server_if_the_connection_fails(driver, proxy, closed_port):
    driver.connect(proxy.url)
    created = [driver.create("secret") for _ in range(4)]
    driver.connect([closed_port, proxy.url])
    assert [driver.take({"id": item["id"]})["content"] for item in created] == ["secret"] * 4


def test_take_request_uses_the_whole_deadline_instead_of_the_per_attempt_timeout(driver, proxy):
    driver.connect(proxy.url, try_timeout_s=5)
    assert driver.take({"id": ID}, repeatable=False).code == "not-found"
    assert int(proxy.requests[-1].headers["stele-timeout-ms"]) > 5000


# Subjects


def test_client_erases_a_subject_and_polls_the_erasure(client, proxy, key):
    subject = f"{key}, é/%41"
    assert failure(client.erase_subject(subject, record_missing=False)) == (
        "not-found",
        "not_applied",
    )
    created = [
        client.create("text", subjects=["another", subject]),
        *client.create_many([{"content": "text", "subjects": s} for s in ([subject], [], None)]),
    ]
    erasure = client.erase_subject(subject)
    assert (erasure["documents"], erasure["unreadable"], erasure["complete"]) == (2, True, False)
    assert client.get_erasure(erasure["id"]) == erasure
    assert erasure["receipt"].startswith("stele-receipt-1.")
    results = client.get_many([item["id"] for item in created])
    assert [getattr(result, "code", None) for result in results] == ["deleted"] * 2 + [None] * 2
    assert client.create("text", subjects=[""]).code == "invalid-document"


def test_invalid_subject_or_erasure_id_sends_no_request(client, proxy):
    for value in (None, 42, ["ann"], "\ud800"):
        assert client.erase_subject(value).code == client.get_erasure(value).code == "argument"
    for erasure_id in ("", "../../documents", "0" * 32 + "\n"):
        assert failure(client.get_erasure(erasure_id)) == ("no-such-erasure", "not_applied")
    assert proxy.requests == []
    assert client.get_erasure("0" * 32).code == "no-such-erasure"


def test_erasure_is_neither_abandoned_nor_retried_while_it_may_still_run(driver, proxy, key):
    """Regression: a paused node ran the first attempt, and erased a later document."""
    driver.connect(proxy.url, try_timeout_s=5)
    driver.create("text", subjects=[key])
    for fault, code in ((faults.cut_body, "no-response"), (problem("node-lost"), "node-lost")):
        proxy.script.append(fault)
        assert failure(driver.erase_subject(key)) == (code, "unknown")
    proxy.script.append(problem("unavailable"))
    # Each request is an erasure of its own, and the first one has taken the document.
    erasure = driver.erase_subject(key)
    assert (erasure["documents"], erasure["remaining"]) == (0, 0)
    assert [int(ms) > 5000 for ms in proxy.header_values("stele-timeout-ms")[1:]] == [True] * 4


def test_another_servers_success_is_not_an_erasure(client, proxy):
    proxy.otherwise = response(200, b'{"id": "1"}')
    assert client.erase_subject("ann").code == client.get_erasure("0" * 32).code == "not-stele"


def test_bulk_create_passes_on_the_fields_of_an_export(client, proxy, key):
    fields = {
        "expires_at_ms": 9 * 10**12,
        "reuse_expired_key": True,
        "subject_hashes": ["00" * 16],
        "subject_key_id": "of another cluster",
    }
    [result] = client.create_many([{"content": "text", "key": key, **fields}])
    assert json.loads(proxy.requests[-1].body)["operations"][0].items() >= fields.items()
    assert result.code == "invalid-document"
    assert "another tenant or cluster" in result.message


# Routing

CLUSTER_ID = bytes(range(16))


def node_that_owns(half, tenant, misses, partitions=8):
    """A node that owns half of the partitions, and records the requests for the other half."""
    own = SimpleNamespace(serves_partition=lambda partition: partition % 2 == half)
    replication = SimpleNamespace(partitions=partitions)
    settings = SimpleNamespace(cluster_id=CLUSTER_ID.hex(), replication=replication)
    hints = RoutingHints(own, settings, time.monotonic)

    def behaviour(request):
        path, _, query = request.target.partition("?")
        key = request.headers.get("idempotency-key", "").strip('"') or unquote(query[4:])
        document_id = (
            id_from_idempotency_key(CLUSTER_ID, tenant, key) if key else UUID(path[-36:]).bytes
        )
        line = hints.routing_header_line(document_id, tenant)
        misses.extend([request] if line else [])
        document = {"id": str(UUID(bytes=document_id)), "content": "", "checksum": ""}
        document |= {"created_at": "2026-01-01T00:00:00Z", "delete_at": None}
        reply = response(200, json.dumps(document).encode(), {"Stele-Acks": "1/1"})
        return reply.replace(b"\r\n", b"\r\n" + line, 1)

    return behaviour


@pytest.mark.parametrize(("tenant", "partitions"), [("", 2), ("shop", 256)])
def test_client_learns_key_placement_after_at_most_one_misrouted_request_per_node(
    driver, new_proxy, tenant, partitions
):
    nodes, misses = [new_proxy(), new_proxy()], []
    for half, node in enumerate(nodes):
        node.otherwise = node_that_owns(half, tenant, misses, partitions)
    driver.connect([node.url for node in nodes])
    # The hash takes its input in blocks of 128 bytes.
    for length in (1, 2, 3, 121, 122, 123, 125, 126, 127):
        created = driver.create("text")
        assert driver.get({"id": created["id"]})["id"] == created["id"]
        assert driver.get({"key": "é" * length})["id"]
        assert driver.delete({"key": "k" * length}) is None
    assert 1 <= len(misses) <= 2


def test_client_avoids_an_overloaded_replica_and_ignores_a_malformed_routing_header(
    driver, new_proxy
):
    other, owner = new_proxy(), new_proxy()
    other.otherwise = node_that_owns(0, "", [], partitions=2)
    owner.otherwise = problem("overloaded", {"Retry-After": "3600", "Stele-Routing": "partitions="})
    driver.connect([other.url, owner.url])
    assert all(driver.get({"id": ID})["id"] for _ in range(5))
    assert len(owner.requests) == 1


@needs_node
def test_javascript_client_rejects_non_object_options_and_honours_an_abort_signal(proxy):
    """In Python, ``create(text, 60)`` is a plain TypeError, and callers cancel tasks instead."""
    with closing(JavaScriptDriver()) as node:
        node.connect(proxy.url)
        created = node.create("text")
        calls = [["create", "a secret", options] for options in (60, "key", [], None)]
        assert [failure(result) for result in node.run(*calls)] == [("argument", None)] * 4
        assert node.run(["get", created])[0]["content"] == "text"
        proxy.otherwise = faults.stall
        [aborted] = node.run(["create", "text", {"signal": {"$": "signal", "value": 20}}])
        assert aborted.code == "TimeoutError"
