"""Takes, and deletes of keys, that wait through the pause of a machine.

Other clients seldom have such a request in flight, and their documents are often gone by the end of
the pause. So each random pause has its own documents and requests.
"""

import asyncio
from contextlib import suppress

from kvnode.errors import StoreError
from tests.simulation.checker.history import NoAnswer
from tests.simulation.cluster import DOCS

#: The time from the creates to the pause.
LEAD_S = 0.1
_REQUESTS = 3
#: How long before the pause a request starts: before it is read, or up to its last round trip.
_AHEAD_S = (-0.01, 0.006)
_TIMEOUTS_S = (0.3, 1.0, 2.0)


class StalledRequests:
    """The requests that one nemesis sends into its pauses."""

    def __init__(self, cluster, line):
        self._cluster, self._line = cluster, line
        self._chance = cluster.loop.stream(f"stalled requests/{line}")
        self._tasks = []

    def send(self, name):
        """Start requests that meet a pause of this machine, which starts in LEAD_S."""
        loop = self._cluster.loop
        for _ in range(_REQUESTS):
            start_s = loop.time() + LEAD_S - self._chance.uniform(*_AHEAD_S)
            self._tasks.append(loop.create_task(self._request(name, len(self._tasks), start_s)))

    async def finish(self):
        await asyncio.gather(*self._tasks)

    async def _request(self, name, number, start_s):
        cluster, chance = self._cluster, self._chance
        # The document service may forward a request to the paused node.
        via = chance.choice([name, name, DOCS])
        content = f"stalled {self._line}.{number}"
        key = cluster.labels.key(content) if chance.random() < 0.5 else None
        erase = cluster.delete if key and chance.random() < 0.6 else cluster.take
        timeout_s = chance.choice(_TIMEOUTS_S)
        # The history has recorded the failure.
        with suppress(StoreError, NoAnswer):
            created = await cluster.create(via, content, key=key, write=2)
            await asyncio.sleep(max(0.0, start_s - cluster.now_s()))
            await erase(via, created.document_id, timeout_s=timeout_s)
