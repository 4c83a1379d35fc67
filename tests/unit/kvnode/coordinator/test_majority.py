"""A probe waits until a majority has just been heard from, and no longer than its timeout."""

import asyncio
from math import inf
from types import SimpleNamespace

import pytest

from kvnode.coordinator.majority import MajorityCheck
from kvnode.coordinator.placement import Placement
from kvnode.rpc.connection import RpcFailure
from kvnode.topology.ring import Ring
from tests.support.owners import LoopClock, virtually

TIMEOUT_S, HUNG, DOWN = 0.75, inf, None


class Region:
    """The replicas of one partition, with the round trip of each peer of ``node``."""

    def __init__(self, node="a1", **trips_s):
        self._loop, self._trips_s, self.pings = asyncio.get_running_loop(), trips_s, []
        self.usable_links = {
            peer: SimpleNamespace(last_received_at_s=-inf)
            for peer, trip_s in trips_s.items()
            if trip_s is not DOWN
        }
        nodes = tuple(filter(None, (node, *trips_s)))
        ring, zones = Ring(1, 1, len(nodes), (nodes,)), dict.fromkeys(nodes, "")
        placement = Placement(ring, node, zones, {node, *self.usable_links}.__contains__, {})
        self.check = MajorityCheck(placement, self, LoopClock())

    def request(self, peer, _op, deadline_s, _request, _size, done):
        self.pings.append(peer)
        if (trip_s := self._trips_s[peer]) is DOWN:
            self._loop.call_soon(done, RpcFailure("unreachable", "", may_have_executed=False))
        elif trip_s == HUNG:
            self._loop.call_at(deadline_s, done, RpcFailure("timeout", "", may_have_executed=True))
        else:
            self._loop.call_later(trip_s, self._respond, peer, done)

    def _respond(self, peer, done):
        self.usable_links[peer].last_received_at_s = self._loop.time()
        done(object())

    async def waited_s(self, after_s=0):
        await asyncio.sleep(after_s)
        started_s = self._loop.time()
        await self.check.wait(TIMEOUT_S)
        return round(self._loop.time() - started_s, 2)


@pytest.mark.parametrize(
    ("region", "waited_s", "is_cut_off"),
    [
        ({}, 0, False),
        ({"a2": 0.01, "a3": 0.03}, 0.01, False),
        ({"a2": HUNG, "a3": 0.03}, 0.03, False),
        ({"a2": HUNG, "a3": HUNG}, TIMEOUT_S, False),
        ({"a2": DOWN, "a3": DOWN}, TIMEOUT_S, True),
        ({"a2": DOWN}, TIMEOUT_S, True),
        ({"a2": 0.01, "a3": 0.03, "a4": 0.05, "a5": DOWN}, 0.03, False),
        # A document service is no replica itself.
        ({"node": None, "a1": 0.01}, 0.01, False),
        ({"node": None, "a1": 0.01, "a2": 0.03, "a3": HUNG}, 0.03, False),
        ({"node": None, "a1": 0.01, "a2": DOWN, "a3": DOWN}, TIMEOUT_S, True),
    ],
)
@virtually
async def test_check_waits_for_a_majority_or_its_timeout(region, waited_s, is_cut_off):
    region = Region(**region)
    assert (await region.waited_s(), region.check.is_cut_off()) == (waited_s, is_cut_off)


@virtually
async def test_peer_is_pinged_only_if_nothing_has_just_arrived():
    region = Region(a2=0.01, a3=0.01)
    assert [await region.waited_s(after_s) for after_s in (0, 0.015, 0.015)] == [0.01, 0, 0.01]
    assert len(region.pings) == 4


@virtually
async def test_flood_of_checks_shares_its_pings_and_each_has_its_own_timeout():
    region = Region(a2=HUNG, a3=HUNG)
    waits_s = await asyncio.gather(*(region.waited_s(n / 200) for n in range(100)))
    assert ({*waits_s}, region.pings) == ({TIMEOUT_S}, ["a2", "a3"])
