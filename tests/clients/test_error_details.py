"""An error about a JSON body names the field, its value and what is allowed, and no secret."""

import json
from contextlib import closing
from http.client import HTTPConnection

import pytest
import stele.testing
from hypothesis import given
from hypothesis import strategies as st

TTL_RULE = "a whole number of seconds from 1 to 3162240000"


@pytest.fixture(scope="module")
def post():
    with stele.testing.server() as url:

        def send(path, body):
            with closing(HTTPConnection(url.removeprefix("http://"))) as api:
                api.request("POST", path, body, {"Content-Type": "application/json"})
                return json.load(api.getresponse())

        yield send


@pytest.mark.parametrize(
    ("body", "detail"),
    [
        (
            '{"content":"SECRET","ttl":60}',
            "Unknown field 'ttl'. Allowed fields: content, ttl_seconds, idempotency_key,",
        ),
        ('{"content":"SECRET","ttl_seconds":-5}', f"ttl_seconds is -5; it must be {TTL_RULE}."),
        ('{"content":"SECRET","ttl_seconds":60.0}', "ttl_seconds is 60.0; it must be"),
        ('{"content":"SECRET","ttl_seconds":"1h"}', "ttl_seconds is the string '1h'; it must be"),
        ('{"content":"SECRET","ttl_seconds":["SECRET"]}', "ttl_seconds is an array; it must be"),
        ('{"content":{"SECRET":1}}', "content is an object; it must be a string."),
        ('{"content":73737}', "content is a number; it must be a string."),
        ('{"ttl_seconds":5}', "The field content is missing."),
        ('"SECRET"', "Expected an object with content, not a string."),
        ('{"content":"a","idempotency_key":73737}', "idempotency_key is a number; it must be"),
        (
            '{"content":"a","idempotency_key":"' + "SECRETé" * 32 + '"}',
            "idempotency_key has 256 bytes; it must be a string of 1 to 255 bytes in UTF-8.",
        ),
        ('{"content":"SECRET","content":"b"}', "The field content appears twice."),
        ('{"content":1,"content":2}', "The field content appears twice."),
        ('{"content":{"SECRET":1,"SECRET":2}}', "An object has the same field twice."),
        ("", "The body is empty."),
        ('\ufeff{"content":"SECRET"}', "The body starts with a byte order mark"),
        ('{"content":"SECRET"}'.encode("utf-16"), "The body is UTF-16 or UTF-32"),
        (b'{"content":"SECRET\xe9"}', "The body is not valid UTF-8 at byte 18."),
        ('{"content":"SECRET",}', "(byte 20)"),
    ],
)
def test_create_error_explains_problem_without_leaking_content(post, body, detail):
    problem = post("/documents", body.encode() if isinstance(body, str) else body)
    assert detail in problem["detail"]
    assert "SECRET" not in problem["detail"]
    assert "73737" not in problem["detail"]


@pytest.mark.parametrize(
    ("operation", "detail"),
    [
        ({"op": "put"}, "op is the string 'put'; it must be one of: create, get, delete."),
        ({"id": "a"}, "The field op is missing."),
        ({"op": "create", "content": "a", "key": "SECRET"}, "Unknown field 'key'. Allowed fields"),
        ({"op": "create", "content": "a", "ttl_seconds": 0}, "ttl_seconds is 0; it must be"),
        ({"op": "get", "id": 5}, "id is a number; it must be a string."),
        ({"op": "get", "key": ""}, "key has 0 bytes; it must be"),
        ({"op": "delete"}, "exactly one of the fields 'id' and 'key'"),
        (["SECRET"], "Expected an object with op, not an array."),
    ],
)
def test_bulk_operation_error_explains_problem_without_leaking_content(post, operation, detail):
    [result] = post("/documents/_bulk", json.dumps({"operations": [operation]}))["results"]
    assert detail in result["problem"]["detail"]
    assert "SECRET" not in result["problem"]["detail"]


@pytest.mark.parametrize(
    ("body", "detail"),
    [
        ("[]", "Expected an object with operations, not an array."),
        ('{"ops":[]}', "Unknown field 'ops'. Allowed fields: operations."),
        ('{"operations":{}}', "operations is an object; it must be an array."),
        ('{"operations":[{"op":"get","key":"a"},{"op":"get","key":"a","key":"b"}]}', "field key"),
    ],
)
def test_bulk_request_error_explains_the_problem(post, body, detail):
    assert detail in post("/documents/_bulk", body)["detail"]


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.just("create"),
    lambda inner: st.lists(inner, max_size=2),
    max_leaves=2,
)
FIELDS = st.sampled_from(["op", "content", "ttl_seconds", "idempotency_key", "id", "key", "\x1b"])


@pytest.mark.slow
@given(st.dictionaries(FIELDS, VALUES, max_size=4))
def test_arbitrary_request_fields_never_cause_an_internal_error_or_unprintable_error_text(
    post, fields
):
    bulk = post("/documents/_bulk", json.dumps({"operations": [fields]}))
    problems = [result.get("problem", {}) for result in bulk.get("results", [])]
    for response in (post("/documents", json.dumps(fields)), bulk, *problems):
        assert response.get("code") != "internal"
        assert response.get("detail", "").isprintable()
