"""Controls the repairs that a node starts after a start, a pause or a network partition."""

import asyncio
from unittest.mock import patch

from kvnode.replica.pauses import RECONNECT_WINDOW_S
from kvnode.services.repair.catchup import CatchUp
from kvnode.services.repair.lease_holder import LeaseHolder


class _StayingBehind:
    def __init__(self):
        self._patches = [
            patch.object(kind, "_request_missing_repairs", lambda *_: None)
            for kind in (CatchUp, LeaseHolder)
        ]

    def __call__(self, test):
        return self._patches[0](self._patches[1](test))

    def __enter__(self):
        for each in self._patches:
            each.start()

    def __exit__(self, *_):
        for each in self._patches:
            each.stop()


#: A decorator or context manager for tests that need a stale replica: no node starts such repairs.
staying_behind = _StayingBehind()


async def caught_up(cluster):
    """Wait until the start of the cluster has no more effect on reads."""

    def behind():
        return [node.name for node in cluster.alive() if node.serving.replica.states.behind]

    await asyncio.sleep(RECONNECT_WINDOW_S)
    await cluster.until_none(behind, 30.0)
