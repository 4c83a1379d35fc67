"""Errors that a connection sends before a request's head is complete."""

from contextlib import nullcontext

import pytest

from docservice.http.server.parser import HEADER_BYTES_MAX
from tests.http.raw_requests import UNREADABLE, get, head_of_size
from tests.support.http import one_loop, serving, without_core

pytestmark = one_loop


@pytest.mark.parametrize("core", [nullcontext, without_core])
@pytest.mark.parametrize(
    ("raw", "status"),
    [
        (head_of_size(HEADER_BYTES_MAX), 404),
        (head_of_size(HEADER_BYTES_MAX + 1), 431),
        (head_of_size(35_000), 431),
        (get("/" + "a" * 30_000), 414),
    ],
    ids=["at the limit", "above the limit", "35 KB", "target"],
)
async def test_status_of_a_large_head_does_not_depend_on_the_writes(core, raw, status):
    with core():
        async with serving() as served:
            for cut in (0, 2, 5000, HEADER_BYTES_MAX - 1, len(raw) - 1):
                async with await served.connect() as wire:
                    wire.send(raw[:cut])
                    await wire.drain()
                    assert (await wire.ask(raw[cut:])).status == status, cut


async def test_early_error_to_head_has_no_body(served):
    for status, requests in UNREADABLE.items():
        for raw in (raw for raw in requests if raw.startswith(b"GET ")):
            async with await served.connect() as wire:
                wire.send(get() + b"HEAD" + raw[3:])
                assert (await wire.receive()).status == 404
                assert (await wire.receive(head=True)).status == status
                assert await wire.ends(), raw


@pytest.mark.parametrize(("method", "has_body"), [(b"HEAD", False), (b"GET", True)])
async def test_timeout_of_a_head_request_has_no_body(served, method, has_body):
    async with await served.connect() as wire:
        # The response to the first request shows that the server has read the second one's start.
        wire.send(b"HEAD" + get()[3:] + method + b" / HTTP/1.1\r\n")
        await wire.receive(head=True)
        served.let_pass(100)
        assert (await wire.receive(head=True)).status == 408
        assert bool(await wire.rest()) == has_body
