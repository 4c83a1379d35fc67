"""How a follower's loop divides its time, and when it ends."""

import asyncio
from itertools import pairwise
from unittest.mock import Mock

import pytest

from cluster.backup.writer.follow_loop import keep_following
from cluster.backup.writer.following import Update
from cluster.backup.writer.lineage import WrongTarget
from tests.support.owners import virtually

RUN_S = 600.0


class BusyFollower:
    """Has a clean-up that never ends. Its first updates raise ``errors``, unless those are None."""

    has_clean_up_work = True

    def __init__(self, update_s, errors=()):
        self.update_s, self.errors = update_s, iter(errors)
        self.starts_s, self.clean_up_s = [], 0.0
        self.slow_s = []
        self.nodes = Mock(**{"cluster_info.awaits_follower": False})

    async def update(self, _):
        self.starts_s.append(asyncio.get_running_loop().time())
        await asyncio.sleep(self.update_s)
        if error := next(self.errors, None):
            raise error
        return Update()

    async def clean_up(self, for_s):
        self.clean_up_s += for_s
        await asyncio.sleep(for_s)

    async def run(self, interval_s):
        stop, outcomes = asyncio.Event(), []
        asyncio.get_running_loop().call_later(RUN_S, stop.set)
        await keep_following(
            self, lambda: self.nodes, interval_s, stop, outcomes.append, self.slow_s.append
        )
        return outcomes


@pytest.mark.parametrize("interval_s", [1, 5, 60])
@pytest.mark.parametrize("update_s", [0.1, 8])
@virtually
async def test_updates_clean_up_and_other_commands_all_get_time(interval_s, update_s):
    follower = BusyFollower(update_s)
    await follower.run(interval_s)
    starts_s = follower.starts_s
    assert max(b - a for a, b in pairwise(starts_s)) <= interval_s + 2 * update_s
    assert follower.clean_up_s > 0.25 * RUN_S
    assert follower.clean_up_s + update_s * len(starts_s) < 0.9 * RUN_S
    assert starts_s[-1] >= starts_s[0] + RUN_S - 1e-6


@virtually
async def test_long_pause_ends_for_a_node_that_waits():
    follower = BusyFollower(0.1)
    follower.has_clean_up_work, loop = False, asyncio.get_running_loop()
    loop.call_later(100, setattr, follower.nodes.cluster_info, "awaits_follower", True)
    await follower.run(3600)
    assert 100 <= follower.starts_s[1] - follower.starts_s[0] <= 105


@pytest.mark.parametrize(("update_s", "expected"), [(29, []), (RUN_S, [30, 60, 120, 240, 480])])
@virtually
async def test_slow_update_is_reported_while_it_runs(update_s, expected):
    follower = BusyFollower(update_s)
    await follower.run(5)
    assert follower.slow_s[:5] == pytest.approx(expected)


@virtually
async def test_wrong_target_is_fatal_only_before_the_first_complete_update():
    outage, wrong = OSError("full"), WrongTarget("another key")
    outcomes = await BusyFollower(1, [outage, None, wrong]).run(5)
    assert outcomes[:4] == [outage, Update(), wrong, Update()]
    with pytest.raises(WrongTarget):
        await BusyFollower(1, [outage, wrong]).run(5)
