"""The core's HTTP parser against httptools: for any input, both produce the same requests."""

from collections import deque
from random import Random

import pytest

from docservice.http.server.flow import FlowControl
from docservice.http.server.messages import RequestRefused
from docservice.http.server.parser import (
    HEADER_LINE_BYTES_MAX,
    HEADER_LINES_MAX,
    REQUEST_TARGET_BYTES_MAX,
    Parser,
    ParserConfig,
)
from docservice.http.wire.headers import HEADER_NAMES, HEADER_PREFIXES
from tests.native.building import needs_core
from tests.support.capacity import LISTENER
from tests.support.http import REAL_HEADERS, without_core
from tests.support.mutations import changed
from tests.support.request_heads import ODD_FIELDS, valid_request

pytestmark = needs_core

NATIVE = ParserConfig(HEADER_NAMES, HEADER_PREFIXES)
with without_core():
    HTTPTOOLS = ParserConfig(HEADER_NAMES, HEADER_PREFIXES)


def parsed(grammar, chunks):
    """The requests that a connection would serve, and the code of the error after them."""
    requests, code = deque(), None
    parser = Parser(grammar, FlowControl(None, LISTENER), requests, 1000)
    try:
        for chunk in chunks:
            parser.feed(chunk)
    except RequestRefused as refusal:
        code = refusal.code
    parser.close()
    found = []
    for request in requests:
        body = request.body
        if isinstance(body, bytes):
            body = body, len(body), True
        else:
            body = bytes(body._buffer), body.length, body.is_complete
        head = request.method, request.target, request.version, request.headers, request.host
        found.append((*head, request.should_close, body))
        if request.should_close and body[2]:
            # The connection ignores whatever follows.
            return found, None
    return found, code


def assert_same(data, random):
    cuts = sorted(random.randrange(len(data) + 1) for _ in range(random.choice([0, 0, 1, 3])))
    chunks = [data[a:b] for a, b in zip([0, *cuts], [*cuts, len(data)], strict=True)]
    assert parsed(NATIVE, chunks) == parsed(HTTPTOOLS, chunks), chunks


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_native_parser_agrees_with_httptools_on_valid_and_mutated_pipelined_requests(seed):
    random = Random(seed)
    for _ in range(1500):
        requests = [valid_request(random) for _ in range(random.randint(1, 3))]
        assert NATIVE.parse_head(requests[0], 0) is not None
        assert_same(b"".join(requests), random)
        odd = valid_request(random, [random.choice(ODD_FIELDS)])
        assert_same(odd + requests[0], random)
        assert_same(changed(requests, random) + requests[0], random)


def test_native_parser_agrees_with_httptools_on_every_single_byte_mutation():
    data = b"PUT /a?b HTTP/1.1\r\nHost: a\r\nAccept: 0123456789\r\nConnection: close,a\r\n"
    data += b"Content-Length: 2\r\n\r\n{}"
    for at in range(len(data)):
        for byte in range(256):
            mutated = data[:at] + bytes([byte]) + data[at + 1 :]
            if NATIVE.parse_head(mutated, 0) is not None:
                assert parsed(NATIVE, [mutated]) == parsed(HTTPTOOLS, [mutated]), mutated


@pytest.mark.parametrize("name", sorted(HEADER_NAMES))
def test_the_core_recognises_a_header_name_in_upper_case(name):
    data = f"GET / HTTP/1.1\r\nHost: a\r\n{name.upper()}: 0\r\n\r\n".encode()
    assert NATIVE.parse_head(data, 0) is not None
    assert parsed(NATIVE, [data]) == parsed(HTTPTOOLS, [data])


@pytest.mark.parametrize("excess", [-1, 0, 1])
def test_both_parsers_have_the_same_limits(excess):
    heads = [
        b"GET /%b HTTP/1.1\r\nHost: a" % (b"a" * (REQUEST_TARGET_BYTES_MAX - 1 + excess)),
        b"GET / HTTP/1.1\r\nHost: a\r\nA:" + b"a" * (HEADER_LINE_BYTES_MAX - 1 + excess),
        b"GET / HTTP/1.1\r\nHost: a" + b"\r\nA: a" * (HEADER_LINES_MAX - 1 + excess),
    ]
    for head in heads:
        data = head + b"\r\n\r\n"
        assert parsed(NATIVE, [data]) == parsed(HTTPTOOLS, [data])
        assert (NATIVE.parse_head(data, 0) is None) == (excess > 0)


@pytest.mark.parametrize("client", REAL_HEADERS)
def test_the_core_parses_the_requests_of_real_clients(client):
    fields = "".join(f"{name}: {value}\r\n" for name, value in REAL_HEADERS[client].items())
    data = f"GET /documents?key=a HTTP/1.1\r\nHost: a\r\n{fields}\r\n".encode()
    _, surplus, missing = NATIVE.parse_head(data, 0)
    assert (surplus, missing) == (0, 0)
