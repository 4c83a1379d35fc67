"""The parser's result does not depend on how the input is split, with or without the core."""

from collections import deque
from itertools import pairwise
from random import Random

import pytest

from docservice.http.server.flow import FlowControl
from docservice.http.server.messages import RequestRefused
from docservice.http.server.parser import HEADER_BYTES_MAX, Parser, ParserConfig
from docservice.http.wire.headers import HEADER_NAMES, HEADER_PREFIXES
from tests.http.raw_requests import POST, UNREADABLE, chunked, get, head_of_size
from tests.support.capacity import LISTENER
from tests.support.http import without_core
from tests.support.mutations import changed
from tests.support.request_heads import ODD_FIELDS, valid_request

with without_core():
    HTTPTOOLS = ParserConfig(HEADER_NAMES, HEADER_PREFIXES)
CONFIGS = (ParserConfig(HEADER_NAMES, HEADER_PREFIXES), HTTPTOOLS)
ORIGIN = "Origin: https://shop.example\r\n"


UNUSUAL = [
    *(raw for requests in UNREADABLE.values() for raw in requests),
    *(head_of_size(HEADER_BYTES_MAX + excess) for excess in (-2, -1, 0, 1, 11_000)),
    *(get("/" + "a" * length, ORIGIN) for length in (3000, 30_000)),
    get("/" + "a" * 3000 + "\0"),
    get(more=f"{ORIGIN}A\0: b\r\n"),
    get(more="A: b\r\n" * 70 + ORIGIN),
    get(more="A: b\r\n" * 64 + "A\0: b\r\n"),
    *(b"\r\n" * count + get() for count in (1, 2, HEADER_BYTES_MAX // 2)),
    *(method + get()[3:] for method in (b"HEAD", b"HEADS", b"G\0", b"BREW\0", b"A" * 70, b"MKCOL")),
    *(
        chunked(b"1%b\r\na\r\n0\r\n%b\r\n" % (extension, trailer))
        for size in (1, 11_000, 17_000, 30_000)
        for extension, trailer in ((b";" + b"e" * size, b""), (b"", b"T: %b\r\n" % (b"t" * size)))
    ),
    chunked(b"8\r\n\r\n\r\n\r\n\r\n\r\n" * 3, b"7530\r\n", b"a" * 30_000, b"\r\n0\r\n\r\n"),
    POST + b"Expect: 100-continue\r\nContent-Length: 30000\r\n\r\n" + b"a" * 30_000,
    POST + b"Connection: upgrade\r\nUpgrade: h2c\r\nContent-Length: 2\r\n\r\n{}",
]


def parse(config, chunks):
    """Return the parsed requests, and everything that determines the error response after them."""
    requests, error = deque(), None
    parser = Parser(config, FlowControl(None, LISTENER), requests, 1000)
    try:
        for chunk in chunks:
            parser.feed(chunk)
    except RequestRefused as rejection:
        error = rejection.code, rejection.detail, parser.headers
    parser.close()
    results = []
    for request in requests:
        body = request.body
        if not isinstance(body, bytes):
            body = bytes(body._buffer) if body.is_complete else None
        results.append((request.method, request.target, request.headers, body))
        if request.should_close and body is not None:
            # The connection ignores whatever follows.
            return results, None
    return results, error


def random_split(data, random):
    """Split at a few random offsets, or at every offset around a line break or the start."""
    cuts = {random.randrange(len(data) + 1) for _ in range(random.choice([1, 2, 20]))}
    if random.random() < 0.5:
        near = max(0, data.find(b"\r\n" * random.randint(1, 2), random.choice([0, *cuts])))
        cuts |= {*range(near, near + 12), *range(random.choice([0, 12]))}
    offsets = [0, *sorted(cuts), len(data)]
    return [data[start:end] for start, end in pairwise(offsets)]


def assert_independent_of_splits(data, random, split_count):
    expected = parse(HTTPTOOLS, [data])
    for config in CONFIGS:
        for chunks in ([data], *(random_split(data, random) for _ in range(split_count))):
            assert parse(config, chunks) == expected, [(chunk[:60], len(chunk)) for chunk in chunks]


@pytest.mark.slow
def test_requests_near_the_limits_are_parsed_alike_however_they_arrive():
    random = Random(0)
    for raw in UNUSUAL:
        for data in (raw, raw + get(), *(random.choice(UNUSUAL[-8:]) + raw for _ in range(2))):
            assert_independent_of_splits(data, random, 6)


@pytest.mark.parametrize("seed", range(2))
def test_mutated_requests_are_parsed_alike_however_they_arrive(seed):
    random = Random(seed)
    for _ in range(400):
        requests = [valid_request(random), valid_request(random, [random.choice(ODD_FIELDS)])]
        assert_independent_of_splits(changed(requests, random) + requests[0], random, 3)


@pytest.mark.parametrize("config", CONFIGS, ids=["default", "httptools"])
@pytest.mark.parametrize("before", [b"", *UNUSUAL[-3:]], ids=range(4))
def test_size_limit_of_a_head_is_exact_after_any_request(config, before):
    assert parse(config, [before + head_of_size(HEADER_BYTES_MAX) * 2])[1] is None
    _, error = parse(config, [before + head_of_size(HEADER_BYTES_MAX + 1)])
    assert error == ("headers-too-large", "", {})
