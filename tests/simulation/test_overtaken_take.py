"""A take has a winner while one disk hangs, even if its reservation reaches a replica late."""

import asyncio

import pytest

from tests.simulation.run import simulated
from tests.simulation.sickness import hang_disk
from tests.simulation.test_sick_nodes import THREE, new_secret, sick, take

KNOWN_DEFECT = pytest.mark.xfail(
    reason="a replica that gets the tombstone from a rival before the reservation never votes",
    raises=AssertionError,
    strict=True,
)


@pytest.mark.parametrize("has_rival", [False, pytest.param(True, marks=KNOWN_DEFECT)])
@pytest.mark.parametrize("nonce", ["", "ours"])
@simulated(THREE)
async def test_take_wins_although_its_reservation_is_slow(cluster, nonce, has_rival):
    """The history all:20270725 has the same defect."""
    secret = await new_secret(cluster)
    first, hung, far = cluster.ring.owners[0]
    cluster.loop.network.latency_s[first, far] = 0.08, 0.08
    with sick(cluster, hung, hang_disk):
        ours = asyncio.ensure_future(take(cluster, first, secret, nonce))
        await asyncio.sleep(0.02)
        results = [await take(cluster, hung, secret)] if has_rival else []
        results.append(await ours)
        if nonce and "won" not in results:
            results.append(await take(cluster, first, secret, nonce))
        assert "won" in results, results
