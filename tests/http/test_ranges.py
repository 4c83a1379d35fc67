"""Range requests at /objects, compared with slices of the content."""

from itertools import product

import pytest

from tests.http.objects import put
from tests.support.http import one_loop, request

pytestmark = one_loop
CONTENT = b"\xff\x00\r\n4"
POSITIONS = range(len(CONTENT) + 2)
HUGE = "9" * 5000


async def test_every_single_range_returns_the_same_bytes_as_a_slice(served):
    etag = (await put(served, "/objects/k", CONTENT, Content_Type="a/b")).headers["etag"]
    slices = {
        **{f"{a}-{b}": slice(a, b + 1) for a, b in product(POSITIONS, POSITIONS) if a <= b},
        **{f"{first}-": slice(first, None) for first in POSITIONS},
        **{f"-{count}": slice(-count, None if count else 0) for count in POSITIONS},
        f"1-{HUGE}": slice(1, None),
        f"-{HUGE}": slice(None),
        f"{HUGE}-": slice(0),
        f" ,{'0' * 5000}1-02,": slice(1, 3),
    }
    async with await served.connect() as wire:
        for spec, selected in slices.items():
            response = await wire.ask(request("GET", "/objects/k", Range=f"Bytes={spec}"))
            headers, positions = response.headers, range(len(CONTENT))[selected]
            if positions:
                assert (response.status, response.body) == (206, CONTENT[selected]), spec
                assert headers["content-range"] == f"bytes {positions[0]}-{positions[-1]}/5"
                assert (headers["etag"], headers["content-type"]) == (etag, "a/b")
                assert "sandbox" in headers["content-security-policy"]
            else:
                assert response.problem.code == "range-not-satisfiable", spec
                assert headers["content-range"] == "bytes */5"


async def test_unsupported_range_is_ignored(served):
    await put(served, "/objects/k", CONTENT)
    await put(served, "/objects/empty", b"")
    for value in (
        "",
        "bytes=",
        "bytes=-",
        "bytes=2-1",
        "bytes=0-0,2-2",
        "lines=0-1",
        "bytes=\xb2-",
    ):
        response = await served.call("GET", "/objects/k", Range=value)
        assert (response.status, response.body) == (200, CONTENT), value
        assert response.headers["accept-ranges"] == "bytes"
    head = await served.call("HEAD", "/objects/k", Range="bytes=0-0")
    assert (head.status, head.headers["content-length"]) == (200, "5")
    assert (await served.call("GET", "/objects/empty", Range="bytes=-1")).status == 200


@pytest.mark.parametrize(
    ("name", "value", "status"),
    [
        ("If_Range", "{}", 206),
        ("If_Range", "W/{}", 200),
        ("If_Range", '"other"', 200),
        ("If_Range", "Thu, 01 Jan 2026 00:00:00 GMT", 200),
        ("If_None_Match", "{}", 304),
        ("If_Match", '"other"', 412),
    ],
)
async def test_preconditions_are_evaluated_before_the_range(served, name, value, status):
    etag = (await put(served, "/objects/k", CONTENT)).headers["etag"]
    headers = {"Range": "bytes=0-0", name: value.format(etag)}
    assert (await served.call("GET", "/objects/k", **headers)).status == status


async def test_take_returns_all_of_the_content_that_it_erases(served):
    await put(served, "/objects/k", b"secret")
    taken = await served.call("POST", "/documents/take?key=k", Range="bytes=0-0")
    assert (taken.status, taken.json(dict)["content"]) == (200, "secret")
