"""Strict JSON: valid, malformed (400) and mistyped (422) request bodies, and response bodies."""

import json
import math
import time
from datetime import UTC, datetime, timedelta
from itertools import product

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec import UNSET

from docservice.client.arguments import TTL_SECONDS_MAX
from docservice.http.server.messages import RequestRefused
from docservice.http.wire.bodies import (
    BULK_OPERATIONS_MAX,
    JSON_DEPTH_MAX,
    BulkRequest,
    CreateOperation,
    DeleteOperation,
    Document,
    GetOperation,
    JsonBodyDecoder,
    document_json,
)
from kvnode.model.record import NEVER_EXPIRES_MS, Create
from tests.support.http import one_loop, request

READER = JsonBodyDecoder()


class Malformed(Exception):
    """Raised by the slow reference parser for input that is not JSON."""


def reference(body):
    """Parse JSON as strictly as possible. This is written for clarity, not speed."""

    def unique(pairs):
        for key, _ in pairs:
            key.encode()
        if len(dict(pairs)) < len(pairs):
            raise Malformed
        return dict(pairs)

    def no_constant(name):
        raise Malformed

    def check_leaves(value):
        match value:
            case str():
                value.encode()  # a lone surrogate can't be
            case float() if math.isinf(value):
                raise Malformed
            case list():
                for item in value:
                    check_leaves(item)
            case dict():
                for item in value.values():
                    check_leaves(item)

    try:
        value = json.loads(body.decode(), object_pairs_hook=unique, parse_constant=no_constant)
        check_leaves(value)
    except (ValueError, RecursionError) as error:
        raise Malformed from error
    return value


def verdict_of_reference(body):
    try:
        value = reference(body)
    except Malformed:
        return "malformed-json"
    if not isinstance(value, dict) or not {"content"} <= set(value) <= {"content", "ttl_seconds"}:
        return "invalid-document"
    content, ttl_s = value["content"], value.get("ttl_seconds")
    if not isinstance(content, str):
        return "invalid-document"
    if ttl_s is not None and (type(ttl_s) is not int or not 1 <= ttl_s <= TTL_SECONDS_MAX):
        return "invalid-document"
    return content, value.get("ttl_seconds", UNSET)


def verdict(body):
    try:
        made = READER.decode_create(body)
    except RequestRefused as refused:
        return refused.code
    return made.content, made.ttl_seconds


scalars = (
    st.none()
    | st.booleans()
    | st.integers(-2, 10**20)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(max_size=8)
)
values = st.recursive(
    scalars,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner),
    max_leaves=5,
)
#: Keys that repeat, are spelled with escapes, or are not known.
key_texts = st.sampled_from(
    ['"content"', '"ttl_seconds"', r'"c\u006fntent"', r'"ttl_second\u0073"', '"x"', '"\\""', '""']
)
value_texts = (
    st.builds(json.dumps, values, ensure_ascii=st.booleans())
    | st.integers(0, 5).map(str)
    | st.sampled_from(
        ["NaN", "-Infinity", "1e999", "01", "1.", "-0", "1e2", "'a'", "[1,]", "", "nul",
         '"\\ud800"', '"\\udc00\\ud800"', '"\\ud83d\\ude00"', '"\x01"', '"\\x"',
         '"a\\\\"', '"\\\\\\""', '"\\":"']
    )
)  # fmt: skip
spaces = st.sampled_from(["", " ", "\n\t", "\r\n", "\xa0", "\ufeff"])


@st.composite
def object_texts(draw):
    pairs = draw(st.lists(st.tuples(key_texts, spaces, value_texts), max_size=4))
    space = draw(spaces)
    text = ",".join(f"{space}{key}{gap}:{gap}{value}" for key, gap, value in pairs)
    return f"{draw(spaces)}{{{text}}}{draw(spaces)}".encode("utf-8", "surrogatepass")


@pytest.mark.slow
@settings(max_examples=200)
@given(object_texts())
@example(b'{"content":"a","content":"a"}')
@example(rb'{"content":"a","c\u006fntent":"a"}')
@example(b'{"content":"\\"","ttl_seconds":1,"ttl_seconds":1}')
@example(b'{"content":1,"content":"a"}')
@example(b'{"content":"\xff"}')
@example(b'{"content":"\xed\xa0\x80"}')
@example(b'{"content":"a","x":1e999}')
def test_parser_agrees_with_reference_implementation(body):
    assert verdict(body) == verdict_of_reference(body)


@pytest.mark.slow
@settings(max_examples=200)
@given(st.data())
def test_parser_agrees_with_reference_on_mutated_bodies(data):
    body = bytearray(
        rb'{"content": "caf\u00e9 \"\\ \ud83d\ude00 ' + "é😀".encode() + b'", "ttl_seconds": 60}'
    )
    for _ in range(data.draw(st.integers(1, 3))):
        at = data.draw(st.integers(0, len(body) - 1))
        body[at : at + data.draw(st.integers(0, 2))] = data.draw(st.binary(max_size=2))
    assert verdict(bytes(body)) == verdict_of_reference(bytes(body))


@given(st.text(st.characters(exclude_categories=["Cs"])), st.booleans())
def test_any_text_content_is_parsed_unchanged(content, ascii_only):
    """However content is escaped, its quotation marks must not be counted as a duplicate key."""
    body = json.dumps({"content": content, "ttl_seconds": 5}, ensure_ascii=ascii_only).encode()
    assert verdict(body) == (content, 5)


#: Valid fields, each with whether it has a duplicate inside.
FIELDS = {
    '"content": "a"': False,
    '"ttl_seconds": 5': False,
    '"encoding": null': False,
    '"attributes": null': False,
    '"attributes": {}': False,
    '"attributes": {"media_type": null}': False,
    '"attributes": {"media_type": "a/b"}': False,
    '"attributes": {"media_type": null, "media_type": "a/b"}': True,
}


def test_every_duplicate_field_is_rejected_whatever_the_other_fields():
    for others in (found for count in range(4) for found in product(FIELDS, repeat=count)):
        fields = ['"content": "a"', *others]
        names = {field.partition(":")[0] for field in fields}
        has_duplicate = len(names) < len(fields) or any(map(FIELDS.get, fields))
        is_accepted = isinstance(verdict(f"{{{', '.join(fields)}}}".encode()), tuple)
        assert is_accepted != has_duplicate, fields


#: Fragments that are malformed wherever they appear.
MALFORMED = [
    b"", b" \n", b'{"content":"x', b'{"content":"a"}x', b'{"content":"a"}{"content":"b"}',
    b'/*x*/{"content":"a"}', b'{"content":"\xc0\xaf"}', b'\xef\xbb\xbf{"content":"a"}',
    '{"content":"a"}'.encode("utf-16"), b"[" * 1000, b"[" * 1000 + b"]" * 1000,
    b'{"a":' * 1000 + b"1" + b"}" * 1000,
    b'{"content":"a","x":' + b"[" * 2000 + b"]" * 2000 + b"}",
]  # fmt: skip


@one_loop
@pytest.mark.parametrize("target", ["/documents", "/documents/_bulk"])
async def test_malformed_json_is_a_bad_request(served, target):
    """The status is 400, and the error states what valid JSON must look like."""
    async with await served.connect() as wire:
        for body in MALFORMED:
            problem = (await wire.ask(request("POST", target, body))).problem
            assert (problem.status, problem.code) == (400, "malformed-json")
            assert "byte order mark" in problem.detail
    assert served.store.writes == []


@pytest.mark.parametrize(("opens", "closes"), [(b"[", b"]"), (b'{"a":1,"b":', b"}")])
def test_json_depth_limit_is_independent_of_python_version(opens, closes):
    """Python versions have different recursion limits, and in some no body can reach the limit."""
    codes = [
        verdict(opens * (depth - 1) + b"[]" + closes * (depth - 1))
        for depth in (JSON_DEPTH_MAX, JSON_DEPTH_MAX + 1, 10 * JSON_DEPTH_MAX)
    ]
    assert codes == ["invalid-document", "malformed-json", "malformed-json"]


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        (b"{}", "content is missing"),
        (b'{"content":["secret"]}', "content is an array"),
        (b'{"x\\n\\u202e%b":0}' % (b"x" * 5000), r"Unknown field 'x\n\u202exxx"),
        (b'{"content":"","ttl_seconds":0}', "ttl_seconds is 0"),
    ],
)
def test_body_parsing_error_explains_the_problem_without_leaking_content(body, cause):
    """The message is printable text, and omits anything that may be document content."""
    with pytest.raises(RequestRefused) as refused:
        READER.decode_create(body)
    assert cause in refused.value.detail
    assert "secret" not in refused.value.detail
    assert refused.value.detail.isprintable()
    assert len(refused.value.detail) < 400


@pytest.mark.parametrize(
    "content",
    ["x" * 2048, "é" * 1024, "€" * 682, "😀" * 512, "", "\0" * 2048, '"' * 2048, "\\" * 2048],
    ids=["ascii", "two bytes", "three bytes", "astral", "empty", "NUL", "quotes", "backslashes"],
)
async def test_accepts_content_of_2048_bytes(served, content):
    """This covers every way in which bytes and characters differ. Escaped content fits too."""
    for ascii_only in (True, False):
        body = json.dumps({"content": content}, ensure_ascii=ascii_only).encode()
        assert (await served.call("POST", "/documents", body)).status == 201


def bulk(*operations):
    return b'{"operations":[%b]}' % b",".join(operations)


READ = b'{"op":"get","id":"x"}'


def test_bulk_operations_are_parsed_whatever_the_order_of_their_fields():
    """The kind of an operation may come last. The parser reads the published type."""
    body = bulk(
        rb'{"content":"\"a\\","op":"create","idempotency_key":"k\"","ttl_seconds":7}',
        b' {"op" : "get", "id":"x"} ',
        b'{"id":"y","op":"delete"}',
    )
    operations = READER.decode_bulk(body)
    assert operations == [
        CreateOperation(content='"a\\', ttl_seconds=7, idempotency_key='k"'),
        GetOperation(id="x"),
        DeleteOperation(id="y"),
    ]
    assert operations == msgspec.json.decode(body, type=BulkRequest).operations


@pytest.mark.parametrize(
    "operation",
    [
        b"5", b"{}", b'{"op":"create"}', b'{"op":"update","id":"x"}',
        b'{"op":"get"}', b'{"op":"get","id":1}', b'{"op":"get","id":"x","content":"a"}',
        b'{"op":"get","id":null,"key":null}', b'{"op":"create","content":"a","ttl_seconds":0}',
        b'{"op":"create","content":"a","idempotency_key":""}',
        b'{"op":"create","content":"a","idempotency_key":["a"]}',
        b'{"op":"create","content":"a","idempotency_key":"%b"}' % (b"k" * 256),
        b'{"op":"get","id":"x","key":"k"}', b'{"op":"delete","key":"%b"}' % (b"\xc3\xa9" * 128),
    ],
)  # fmt: skip
def test_invalid_bulk_operation_does_not_affect_the_others(operation):
    """The body is valid JSON, so the other operations can be parsed and executed."""
    first, second, third = READER.decode_bulk(bulk(READ, operation, b'{"op":"get","id":"y"}'))
    assert second.code == "invalid-document"
    assert (first, third) == (GetOperation(id="x"), GetOperation(id="y"))


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (bulk(rb'{"op":"create","content":"\ud800"}'), "malformed-json"),
        (bulk(b'{"op":"create","content":"\xff"}'), "malformed-json"),
        (bulk(b'{"op":"get","id":"x","id":"x"}'), "malformed-json"),
        (bulk(b'{"op":"get","id":"x","id":"x"}', *[READ] * 900), "malformed-json"),
        (bulk(b'{"op":"get","id":"x","id":"x"}', b"5", *[READ] * 900), "malformed-json"),
        (bulk(b'{"op":"get","id":"x"},'), "malformed-json"),
        (bulk(b'{"op":"get","id":' + b"[" * 5000 + b"]" * 5000 + b"}"), "malformed-json"),
        (rb'{"operations":[],"operation\u0073":[]}', "malformed-json"),
        (b"[]", "invalid-document"),
        (b'{"operations":{}}', "invalid-document"),
        (b'{"operations":[],"more":1}', "invalid-document"),
        (bulk(*[READ] * (BULK_OPERATIONS_MAX + 1)), "body-too-large"),
        (bulk(b"5", *[READ] * BULK_OPERATIONS_MAX), "body-too-large"),
    ],
)
def test_malformed_json_rejects_the_entire_bulk_request(body, code):
    """No part of a malformed request may be executed."""
    with pytest.raises(RequestRefused) as refused:
        READER.decode_bulk(body)
    assert refused.value.code == code


@pytest.mark.parametrize("operations", [1, 1000])
def test_huge_invalid_body_is_rejected_quickly(operations):
    """Regression: a million empty arrays kept all other clients waiting for seconds."""
    arrays = b"[]," * (1_300_000 // operations)
    body = bulk(*[b'{"op":"get","x":[%b0]}' % arrays] * operations)
    began_s = time.process_time()
    assert {refused.code for refused in READER.decode_bulk(body)} == {"invalid-document"}
    assert time.process_time() - began_s < 0.5


@given(st.integers(0, 253_402_300_799_999))
def test_response_timestamps_are_rfc_3339_with_milliseconds(wall_ms):
    """This holds up to the year 9999, the last that the format allows."""
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=wall_ms)
    expected = moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    create = Create(b"", wall_ms, wall_ms or NEVER_EXPIRES_MS, bytes(32))
    document = msgspec.json.decode(document_json(bytes(16), create), type=Document)
    assert document.created_at == expected
    assert document.delete_at == (expected if wall_ms else None)
