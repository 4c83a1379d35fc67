"""Clients that create a document with a key, and at once read it by its id in another region.

The shipped clients add a key to every create, and such a read looks in the other regions after a
miss. In a history with these clients, the reads by id of all other clients do so too.

Rules
-----
I100  Without faults, that read finds a document that all replicas of its first region have.

During faults a miss is allowed. The other checks judge every document that a lookup returns.
"""

import asyncio
from contextlib import suppress
from itertools import count, permutations

from docservice.outcomes import DocumentNotFound
from kvnode.errors import StoreError
from tests.simulation.checker.history import NoAnswer, Violation
from tests.simulation.plan import Trouble

FOUND_ELSEWHERE = "key's id found in another region"
_PAUSE_S = (0.0, 0.4)
_TTLS_S = (None, None, 1, 4)


class Lookups(Trouble):
    """Creates and reads until it is stopped. Some documents are then removed, and read again."""

    stream = "lookups"

    def __init__(self, cluster):
        super().__init__(cluster)
        self._numbers = count()
        cluster.looks_up_ids = True

    async def run(self):
        while not self._stopped:
            # The history has recorded the failure.
            with suppress(StoreError, NoAnswer):
                await self._use_document()
            await asyncio.sleep(self._chance.uniform(*_PAUSE_S))

    async def _use_document(self):
        cluster, chance = self._cluster, self._chance
        writer, reader = map(self._node_in, chance.sample(cluster.settings.region_names, 2))
        how = {"write": chance.randint(1, 3), "ttl_s": chance.choice(_TTLS_S)}
        document_id = await self._create(writer, **how)
        await self._read(reader, document_id)
        if remove := chance.choice([None, cluster.delete, cluster.take]):
            await remove(chance.choice([writer, reader]), document_id)
            await self._read(reader, document_id)

    async def probe(self):
        """Check I100 for each pair of regions. Call this once the cluster has converged."""
        cluster = self._cluster
        for regions in permutations(cluster.settings.region_names, 2):
            writer, reader = map(self._node_in, regions)
            document_id = await self._create(writer, write=3, sloppy=False)
            try:
                await self._read(reader, document_id)
            except DocumentNotFound:
                what = f"{reader} misses a document that {writer} has just created"
                cluster.watch.violations.append(Violation("I100", what, document_id))

    def _node_in(self, region):
        return self._chance.choice(self._cluster.region(region))

    async def _create(self, via, **how):
        name = f"looked up {next(self._numbers)}"
        key = self._cluster.labels.key(name)
        return (await self._cluster.create(via, name, key=key, **how)).document_id

    async def _read(self, via, document_id):
        cluster = self._cluster
        region = cluster.region(cluster.nodes[via].region)
        commits = cluster.watch.commits.get(document_id, ())
        is_elsewhere = not any(commit.machine in region for commit in commits)
        await cluster.read(via, document_id)
        cluster.met[FOUND_ELSEWHERE] += is_elsewhere
