"""A node with a sick disk steps back only while it knows a peer that can take its requests."""

import asyncio

from hypothesis import given
from hypothesis import strategies as st

from kvnode.admin.substitutes import Substitutes
from tests.support.owners import virtually

#: How often a load balancer checks a node, and how long it waits.
INTERVAL_S, TIMEOUT_S = 0.5, 0.3


class Peers:
    def __init__(self, writable, delay_s=0.0):
        self.writable, self.delay_s, self.checks = writable, delay_s, 0
        self.substitutes = Substitutes(lambda: range(len(self.writable)), self.check)

    async def check(self, peer):
        self.checks += 1
        await asyncio.sleep(self.delay_s)
        return self.writable[peer]

    async def next_verdict(self):
        await asyncio.sleep(INTERVAL_S)
        async with asyncio.timeout(TIMEOUT_S):
            return await self.substitutes.exist()


@given(st.lists(st.lists(st.booleans(), max_size=9), min_size=1, max_size=5))
@virtually
async def test_verdict_follows_the_peers_and_is_never_wrongly_positive(phases):
    peers = Peers([])
    for peers.writable in phases:
        verdicts = [await peers.next_verdict() for _ in range(3)]
        assert (any(verdicts), verdicts[-1]) == (any(peers.writable),) * 2


@virtually
async def test_hung_substitute_stops_counting_and_delays_no_health_check():
    peers = Peers([True])
    assert await peers.next_verdict()
    peers.delay_s = 60
    assert [await peers.next_verdict() for _ in range(4)][2:] == [False, False]


@virtually
async def test_many_load_balancers_share_one_search():
    peers = Peers([False] * 100)
    assert not any(await asyncio.gather(*(peers.next_verdict() for _ in range(20))))
    assert peers.checks == 3
