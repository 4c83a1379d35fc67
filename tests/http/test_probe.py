"""GET /probe, its announcement, and the connection of a server that is cut off."""

import pytest

from kvnode.errors import Unavailable
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.settings import HttpSettings
from tests.support.access_logs import MemoryLog
from tests.support.http import one_loop, request, serving

pytestmark = one_loop

CREATE = request("POST", "/documents", b'{"content": "text"}')


class Majority:
    def __init__(self, *, is_cut_off=False):
        self.is_cut_off, self.timeouts_s = lambda: is_cut_off, []

    async def wait(self, timeout_s):
        self.timeouts_s.append(timeout_s)


async def test_probe_needs_no_token_and_leaves_no_line_in_the_access_log():
    memory = MemoryLog()
    async with serving(book=ClusterRegistry(), access_log=memory.log) as served:
        memory.new_lines()
        for headers in ({}, {"Authorization": "Bearer expired"}):
            assert (await served.call("GET", "/probe", **headers)).status == 204
        assert memory.new_lines() == []


async def test_probe_waits_for_a_majority_within_its_timeout():
    majority = Majority()
    async with serving(majority=majority) as served:
        statuses = [
            (await served.call("GET", "/probe", Stele_Timeout_Ms=ms)).status
            for ms in ("9000", "200", "soon")
        ]
    assert (statuses, majority.timeouts_s) == ([204, 204, 400], [0.75, 0.2])


@pytest.mark.parametrize("allows", [False, True])
async def test_probe_has_the_permission_to_hedge_takes(allows):
    async with serving() as served:
        served.store.allows_hedged_takes = allows
        assert ("stele-hedging" in (await served.call("GET", "/probe")).headers) == allows


@pytest.mark.parametrize("majority", [None, Majority()])
async def test_every_response_of_a_cluster_announces_probes_even_to_a_web_page(majority):
    origin = "https://app.example"
    async with serving(majority=majority, http=HttpSettings(cors_origins=(origin,))) as served:
        created = await served.ask(CREATE)
        for target in (created.headers["location"], "/documents?key=absent", "/probe"):
            headers = (await served.call("GET", target, Origin=origin)).headers
            assert ("stele-probe" in headers) == (majority is not None)
            assert headers["access-control-allow-origin"] == origin
            assert "Stele-Probe" in headers["access-control-expose-headers"]


@pytest.mark.parametrize("is_cut_off", [False, True])
async def test_only_a_server_that_is_cut_off_closes_after_a_503_and_its_pipeline(is_cut_off):
    async def reject(records, *_):
        return [Unavailable("no majority")] * len(records)

    async with serving(majority=Majority(is_cut_off=is_cut_off)) as served:
        responses = [await served.ask(CREATE)]
        served.store.create = reject
        async with await served.connect() as wire:
            wire.send(CREATE * 2)
            responses += [await wire.receive(), await wire.receive()]
    closes = [(each.status, each.headers.get("connection") == "close") for each in responses]
    assert closes == [(201, False), (503, False), (503, is_cut_off)]
