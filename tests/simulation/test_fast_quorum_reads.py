"""Cluster invariants hold when reads start with a confirmation, or by fetching a peer's record.

In a node, the HTTP adapter starts a confirmation after the native core has read the local record.
Simulated nodes have neither, so these tests take the same steps in front of the coordinator.
"""

import asyncio
from collections import Counter

import pytest

from kvnode.coordinator.coordinator import Coordinator
from kvnode.model.codec import decode, header_of
from kvnode.runtime.work import await_callback_result
from kvnode.store import ReadOptions, ReadResult
from kvnode.topology.ids import partition_of
from tests.simulation.catching_up import caught_up
from tests.simulation.cluster import settings_of
from tests.simulation.commands import run_on
from tests.simulation.histories import random_history
from tests.simulation.run import each_seed, simulate


@pytest.fixture
def outcomes(monkeypatch):
    """Make coordinators try a confirmation first, and count the outcomes."""
    counts, ordinary_read = Counter(), Coordinator.read

    async def relay(self, partition, document_id, options, deadline_s):
        found, seen = [], options.version_seen_by_client

        def accept(encoded):
            found.append(record := decode(document_id, encoded))
            return record.tombstone is None and (seen is None or seen.is_satisfied_by(record))

        arguments = partition, document_id, accept, options, deadline_s
        retry = await await_callback_result(lambda done: self.fetch_from_peer(*arguments, done))
        if retry is None:
            return ReadResult(*found, 1, 1, self.context.copies)
        return await ordinary_read(self, document_id, retry, deadline_s)

    async def read(self, document_id, options, deadline_s):
        partition = partition_of(document_id, self.context.placement.ring.partitions)
        is_single = (options.quorum, options.quorum_in_each_region) == (1, False)
        if is_single and not self.serves_partition(partition):
            return await relay(self, partition, document_id, options, deadline_s)
        _, held = self._look_up_locally(document_id)
        if (
            held is None
            or held[0].tombstone is not None
            or (options.quorum, options.quorum_in_each_region) != (2, False)
            or not (
                options.version_seen_by_client is None
                or options.version_seen_by_client.is_satisfied_by(held[0])
            )
        ):
            return await ordinary_read(self, document_id, options, deadline_s)
        arguments = partition, document_id, header_of(held[1]), options, deadline_s
        retry = await await_callback_result(lambda done: self.confirm_with_peer(*arguments, done))
        counts["confirmed" if retry is None else "resumed"] += 1
        if retry is None:
            return ReadResult(held[0], 2, 2, self.context.copies)
        return await ordinary_read(self, document_id, retry, deadline_s)

    monkeypatch.setattr(Coordinator, "read", read)
    return counts


@pytest.mark.parametrize(
    "kind",
    ["histories", "sessions", pytest.param("layouts", marks=pytest.mark.long)],
)
@each_seed(2)
def test_invariants_hold_when_quorum_reads_take_the_fast_path(kind, seed, outcomes):
    random_history(kind, seed, documents=1)
    assert outcomes["confirmed"]


@pytest.mark.parametrize("kind", ["safe", "histories"])
@each_seed(2)
def test_invariants_hold_when_reads_are_confirmed_as_in_a_bulk_request(kind, seed, monkeypatch):
    confirmed, ordinary_read = [], Coordinator.read

    async def read(self, document_id, options, deadline_s):
        partition = partition_of(document_id, self.context.placement.ring.partitions)
        (_, held), seen = self._look_up_locally(document_id), options.version_seen_by_client
        if (
            held is not None
            and held[0].tombstone is None
            and options.quorum <= 2
            and not options.quorum_in_each_region
            and (seen is None or seen.is_satisfied_by(held[0]))
            and self.can_read_locally(partition)
            and await self.confirm_all({document_id: held[1]}, options, deadline_s)
        ):
            confirmed.append(document_id)
            return ReadResult(held[0], 2, options.quorum, self.context.copies)
        return await ordinary_read(self, document_id, options, deadline_s)

    monkeypatch.setattr(Coordinator, "read", read)
    random_history(kind, seed, documents=1)
    assert confirmed


@pytest.mark.parametrize(("copies", "is_confirmed"), [(3, True), (5, False)])
def test_one_peer_confirms_a_safe_read_only_if_no_majority_avoids_both(copies, is_confirmed):
    async def scenario(cluster):
        await caught_up(cluster)
        document_id = (await cluster.create("a1", "content", write=3)).document_id
        await asyncio.sleep(1)
        coordinator = cluster.nodes["a1"].node.coordinator
        records = {document_id: coordinator._look_up_locally(document_id)[1][1]}

        def confirm(options):
            def call():
                return coordinator.confirm_all(
                    records, options, coordinator.clock.monotonic_s() + 1
                )

            return run_on(cluster.nodes["a1"], call)

        assert bool(await confirm(ReadOptions(1, sloppy=True, is_safe=True))) == is_confirmed
        assert await confirm(ReadOptions(2, sloppy=False)) == {document_id}

    simulate(scenario, settings=settings_of(copies, copies=copies), seed=0)
