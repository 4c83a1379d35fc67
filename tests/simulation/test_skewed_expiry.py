"""Two clocks disagree about an expiry, although both are within the tolerance."""

import asyncio

import pytest

from docservice.operations.keys import object_quorums
from tests.simulation.clients import SimSession
from tests.simulation.clocks import HOUR_S, NOTICED_S, jump
from tests.simulation.cluster import DOCS
from tests.simulation.run import simulated
from tests.simulation.support.elections import Key


def set_clocks(cluster, **ahead_s):
    for name, machine in cluster.machines.items():
        machine.clock.jump(ahead_s.get(name, 0.0) - machine.clock.ahead_s)


@pytest.mark.parametrize(("reader", "taker"), [("a1", "a2"), (DOCS, DOCS)])
@simulated()
async def test_take_does_not_erase_a_document_that_its_session_has_seen_expire(
    cluster, reader, taker
):
    """Either the two readings of the time share a second, or the coordinator's clock is slower."""
    set_clocks(cluster, a1=0.5 if reader == "a1" else 0.0, docs=1.5)
    key, session = Key(cluster), SimSession()
    await asyncio.sleep(2.8 - cluster.now_s() % 1)
    await key.set("a2", "first", ttl_s=3)
    await asyncio.sleep(2.6 if reader == "a1" else 1.6)
    assert await key.get(reader, session=session) is None
    await asyncio.sleep(0 if reader == "a1" else 1.1)
    assert await key.take(taker, session=session) is None
    assert await key.take("a2") == "first"


@simulated()
async def test_slow_clock_dates_the_put_that_a_fast_clock_admits_during_a_jump(cluster):
    """The checker must allow for the errors of both clocks."""
    set_clocks(cluster, a1=1.9, a2=1.9, a3=1.9, docs=-1.9)
    await asyncio.sleep(6)
    key, started_s = Key(cluster), cluster.now_s()
    quorums = object_quorums(cluster.settings)
    jump(cluster, HOUR_S)
    await asyncio.sleep(NOTICED_S)
    assert await key.set("a1", "first", quorums, ttl_s=4) == "created"
    await asyncio.sleep(4.1)
    assert await key.set(DOCS, "second", quorums) == "created"
    jump(cluster, -HOUR_S)
    cluster.watch.wrong_clocks += [(name, started_s, cluster.now_s()) for name in cluster.machines]
    await asyncio.sleep(NOTICED_S)
