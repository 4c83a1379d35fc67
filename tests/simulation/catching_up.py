"""Controls the repairs that a node starts after a start, a pause or a network partition."""

import asyncio
from unittest.mock import patch

from kvnode.replica.pauses import RECONNECT_WINDOW_S
from kvnode.services.repair.catchup import CatchUp

#: A decorator or context manager for tests that need a stale replica: no node starts such repairs.
staying_behind = patch.object(CatchUp, "_request_missing_repairs", lambda *_: None)


async def caught_up(cluster):
    """Wait until the start of the cluster has no more effect on reads."""

    def behind():
        return [node.name for node in cluster.alive() if node.serving.replica.states.behind]

    await asyncio.sleep(RECONNECT_WINDOW_S)
    await cluster.until_none(behind, 30.0)
