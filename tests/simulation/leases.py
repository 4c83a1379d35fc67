"""Clients that keep every node's read lease in use, and faults that are short enough to fool one.

The history's checks judge their reads (``tests.simulation.checker.checks``, I3).
"""

import asyncio
from contextlib import suppress
from itertools import count

from kvnode.errors import StoreError
from tests.simulation.checker.history import NoAnswer
from tests.simulation.clients import SAFE
from tests.simulation.nemesis import Nemesis
from tests.simulation.plan import Trouble

_LOOKS = 4
_LOOK_EVERY_S = (0.0, 0.15)
_TIMEOUTS_S = (0.3, 2.0, 2.0)


class LeaseReaders(Trouble):
    """Clients that read a document through every machine, before and right after they end it."""

    stream = "lease readers"

    def __init__(self, cluster):
        super().__init__(cluster)
        self._numbers, self._unfinished = count(), []

    async def run(self):
        await asyncio.gather(self._client(), self._client())

    async def _client(self):
        while not self._stopped:
            with suppress(StoreError, NoAnswer):
                await self._call()
            await asyncio.sleep(self._chance.uniform(*_LOOK_EVERY_S))

    async def _call(self):
        cluster, chance = self._cluster, self._chance
        content, via = f"leased {next(self._numbers)}", chance.choice(cluster.entrances)
        document_id = (await cluster.create(via, content, write=SAFE)).document_id
        looks = []
        try:
            for _ in range(chance.randint(1, _LOOKS)):
                looks.append(self._look(document_id))
                await asyncio.sleep(chance.uniform(*_LOOK_EVERY_S))
            via, timeout_s = chance.choice(cluster.entrances), chance.choice(_TIMEOUTS_S)
            if chance.random() < 0.3:
                await cluster.take(via, document_id, timeout_s=timeout_s)
            else:
                await cluster.delete(via, document_id, write=SAFE, timeout_s=timeout_s)
            looks.append(self._look(document_id))
        finally:
            # A machine that is paused must not hold up the next document.
            await asyncio.wait(looks, timeout=0.1)
            self._unfinished += looks

    async def end(self):
        await asyncio.gather(*self._unfinished)

    def _look(self, document_id):
        async def read(via):
            with suppress(StoreError, NoAnswer):
                await self._cluster.read(via, document_id, read=SAFE, timeout_s=0.3)

        return asyncio.gather(*map(read, self._cluster.entrances))


class Flicker(Nemesis):
    """Brief cuts, resets and pauses, which end before any node has noticed them."""

    stream, line = "flicker", "k"
    lasts_s = (0.1, 1.5)

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        self._faults = [self._cut, self._flap, self._isolate, self._reset, self._pause]
        self._faults += [self._break_link, self._die_cut_off]

    def vary(self):
        self._faults = self._some(self._faults)

    async def _break_link(self):
        one, other = self._chance.sample(list(self._cluster.nodes), 2)
        await self._separate([(one, other), (other, one)])

    async def _die_cut_off(self):
        """A host's link fails before the host does."""
        cluster = self._cluster
        name = self._chance.choice(list(cluster.nodes))
        others = [other for other in cluster.machines if other != name]
        await self._separate([(name, other) for other in others])
        if self._happens and not cluster.machines[name].process.dead:
            cluster.kill(name)
        await self._revive(name)
