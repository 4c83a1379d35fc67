"""Anti-entropy repairs what hints and reads did not, by comparing whole partitions."""

import asyncio
from random import Random

import msgspec

from kvnode.admin.health import run_checks
from kvnode.admin.reports import report_quarantine
from kvnode.errors import AdminRequestRefused
from kvnode.storage.keys import record_key
from kvnode.topology.settings import (
    AntiEntropySettings,
    LifecycleSettings,
    RegionSettings,
)
from tests.simulation import sizes
from tests.simulation.changes import strays
from tests.simulation.cluster import settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.convergence import fenced, hints, level, unlevel, unshipped, wrong_books
from tests.simulation.run import simulated
from tests.simulation.support.lifecycle import ending
from tests.simulation.support.rebalancing import begin, changed
from tests.simulation.support.repairs import NO_HINTS, repairs

INTERVAL_S = 2.0


def comparing(nodes=3, hints=None):
    """Return settings under which anti-entropy runs continuously."""
    return settings_of(nodes, hints=hints, antientropy=AntiEntropySettings(interval_s=INTERVAL_S))


def damage_findings(machine):
    found = (finding for check in run_checks(machine.serving) for finding in check.findings)
    return [finding.code for finding in found if finding.code.startswith(("damage", "orphans"))]


@simulated(comparing(), seeds=2)
async def test_idle_cluster_with_equal_replicas_repairs_nothing(cluster):
    """Nothing is repaired even if one replica removes a record a moment before another."""
    created = [await cluster.create("a1", f"text {n}", write=3) for n in range(5)]
    await cluster.create("a2", "short-lived", ttl_s=30, write=3)
    await cluster.delete("a2", created[0].document_id, write=3)
    await asyncio.sleep(3 * INTERVAL_S)
    before = repairs(cluster)
    await asyncio.sleep(25 * INTERVAL_S)
    assert repairs(cluster) == before
    for machine in cluster.nodes.values():
        assert all(
            one.last_complete_round_start_ms
            for one in machine.serving.background.antientropy.rounds.values()
        )


@simulated(
    # All deletions are in one bucket of one partition.
    settings_of(
        partitions=1,
        antientropy=AntiEntropySettings(interval_s=INTERVAL_S, scrub_interval_s=1e6),
        lifecycle=LifecycleSettings(
            tombstone_retention_s=20.0, purge_bucket_s=5.0, sweep_interval_s=1.0
        ),
    ),
    seeds=2,
)
async def test_corrupt_document_is_eventually_purged_after_it_is_deleted(cluster):
    """Its bucket's digest is wrong until the scrub, and no replica agrees to a purge until then."""
    created = [await cluster.create("a1", f"text {n}", write=3) for n in range(6)]
    sick = cluster.nodes["a2"]
    # The scrub must not wait for its next pass.
    await cluster.until(lambda: sick.serving.background.scrub.completed_pass_count, 60.0, "no pass")
    sick.damage(created[2].document_id)
    for one in created:
        await cluster.delete("a1", one.document_id, write=2)
    purged = [machine.serving.background.sweep for machine in cluster.nodes.values()]
    await cluster.until(
        lambda: all(sweep.purged_count >= len(created) for sweep in purged),
        120.0,
        lambda: [machine.serving.background.purge.vetoes for machine in cluster.alive()],
    )
    await cluster.until_none(lambda: wrong_books(cluster), 5.0)


@simulated(
    msgspec.structs.replace(
        ending(hints=NO_HINTS), antientropy=AntiEntropySettings(interval_s=INTERVAL_S)
    )
)
async def test_corrupt_copy_of_a_document_that_was_purged_meanwhile_is_quarantined(cluster):
    """No replica can repair the copy, so it would keep the trees different forever."""
    document_id = (await cluster.create("a1", "deleted later", write=3)).document_id
    sick = cluster.nodes["a3"]
    sick.damage(document_id)
    await cluster.lose("a3")
    await cluster.delete("a1", document_id, write=2)
    await cluster.until(
        lambda: not any(node.stored(document_id) for node in cluster.alive()), 120.0, "no purge"
    )
    await cluster.restart("a3")
    await level(cluster)
    assert sick.serving.replica.quarantine.state_of(document_id) == "orphan"
    assert report_quarantine(sick.serving).orphaned_copy_count == 1
    scrub = sick.serving.background.scrub
    assert (scrub.healed_count, scrub.quarantined_count) == (0, 1)
    assert damage_findings(sick) == ["damage-quarantined"]
    await cluster.lose("a3")
    await cluster.restart("a3")
    assert damage_findings(sick) == ["damage-quarantined"]

    await level(cluster)
    await cluster.delete("a1", document_id, write=3, erase=True)
    await cluster.until(lambda: not damage_findings(sick), 120.0, "the copy is not erased")
    await asyncio.sleep(0.1)
    assert sick.serving.replica.quarantine.state_of(document_id) is None


@simulated(comparing())
async def test_corrupt_record_is_reported_as_repaired_although_earlier_passes_failed(cluster):
    document_id = (await cluster.create("a1", "text", write=3)).document_id
    sick = cluster.nodes["a3"]
    await cluster.lose("a1", "a2")
    sick.damage(document_id)
    await cluster.until(lambda: len(sick.events("record.damaged")) > 1, 60.0, "no second pass")
    assert damage_findings(sick) == ["damage-left"]
    await cluster.restart("a1", "a2")
    await cluster.until(lambda: damage_findings(sick) == ["damage"], 60.0, "not repaired")


@simulated(comparing(), seeds=2)
async def test_scrub_detects_a_vanished_record_and_repair_restores_it(cluster):
    """The record's digest is still in the tree, so anti-entropy alone would never find the loss."""
    created = [await cluster.create("a1", f"text {n}", write=3) for n in range(5)]
    sick, document_id = cluster.nodes["a2"], created[2].document_id
    sick.disk.lose(record_key(document_id))
    await cluster.until(
        lambda: sick.stored(document_id) is not None, 300.0, "it is not fetched again"
    )
    assert sick.events("leaf.corrected")


_SELDOM_S = 1e6
_WITHIN_S = 60.0
_ON_DISK_S = 0.1
_DOCUMENTS = 24


def alone(partitions=4, **settings):
    """Return settings under which anti-entropy runs only when a repair is scheduled."""
    return msgspec.structs.replace(
        settings_of(partitions=partitions, **settings),
        antientropy=AntiEntropySettings(interval_s=_SELDOM_S),
    )


def small(seed):
    """Return conditions with small page and batch sizes."""
    return Conditions(sizes=sizes.draw(Random(f"{seed}/sizes")))


async def write_some(cluster, what, *vias, write=2):
    """Create a mix of documents: most stay, some have a long TTL, and some are deleted."""
    ids = []
    for number in range(_DOCUMENTS):
        via, ttl_s = vias[number % len(vias)], None if number % 3 else 100_000
        created = await cluster.create(via, f"{what} {number}", ttl_s=ttl_s, write=write)
        ids.append(created.document_id)
    for document_id in ids[::4]:
        await cluster.delete(vias[0], document_id, write=write)


async def is_whole(cluster):
    """Check that all replicas are equal, and that their counts and hash trees match their disks."""
    assert unlevel(cluster) == []
    await cluster.until_none(lambda: wrong_books(cluster), _ON_DISK_S)
    assert sum(machine.disk.record_count() for machine in cluster.nodes.values()) > _DOCUMENTS


def begins(cluster, leaving):
    """Try to start removing a node.

    Returns False if that is rejected, as it is until every member is up to date.
    """
    try:
        begin(cluster, remove=(leaving,))
    except AdminRequestRefused:
        return False
    return True


@simulated(alone(), conditions=small, seeds=3)
async def test_hinted_handoff_alone_restores_all_missed_writes(cluster):
    """This also holds when the node goes down a second time, or another node does."""
    for number, name in enumerate(("a3", "a3", "a2")):
        others = [other for other in cluster.nodes if other != name]
        await cluster.lose(name)
        await write_some(cluster, f"missed, {number}", *others)
        # A holder that was restarted still has all its hints.
        cluster.kill(others[0])
        await cluster.restart(others[0], name)
        await cluster.until_none(lambda: hints(cluster), _WITHIN_S)
        await is_whole(cluster)


@simulated(alone(partitions=1, hints=NO_HINTS), conditions=small, seeds=2)
async def test_anti_entropy_alone_repairs_writes_after_hints_overflow(cluster):
    """Each side has writes that the other missed, and a pending repair for it."""

    def apart():
        return not (cluster.agree("a1", "a3") or cluster.agree("a2", "a3"))

    for number in range(2):
        cluster.loop.network.partition(["a3"], ["a1", "a2"])
        await cluster.until(apart, _WITHIN_S, "they are not apart")
        await write_some(cluster, f"here, {number}", "a1", "a2")
        await write_some(cluster, f"there, {number}", "a3", write=1)
        await cluster.heal()
        await cluster.until_none(lambda: unlevel(cluster), _WITHIN_S)
        await is_whole(cluster)


@simulated(alone(), conditions=small, seeds=2)
async def test_rebuild_alone_restores_all_data_to_an_empty_disk(cluster):
    """A node that reports ready has all its data, however many pages the rebuild took."""
    for number, name in enumerate(("a3", "a1")):
        await write_some(cluster, f"before it was wiped, {number}", *cluster.nodes)
        cluster.wipe(name)
        await cluster.restart(name)
        await cluster.until_none(lambda: fenced(cluster), _WITHIN_S)
        await is_whole(cluster)


@simulated(
    alone(regions="ab", between=RegionSettings(ship_interval_s=0.1, compare_interval_s=_SELDOM_S)),
    conditions=small,
    seeds=2,
)
async def test_cross_region_replication_delivers_all_missed_writes_without_anti_entropy(cluster):
    """Hints may deliver the third copy. No cross-region repair is needed."""

    def missing():
        return unshipped(cluster) + hints(cluster)

    for number in range(2):
        cluster.cut_off("b")
        await write_some(cluster, f"in a, {number}", "a1", "a2", "a3")
        await write_some(cluster, f"in b, {number}", "b1", "b2", "b3")
        await cluster.heal()
        await cluster.until_none(missing, _WITHIN_S)
        await is_whole(cluster)


@simulated(alone(spares=1), conditions=small, seeds=2)
async def test_rebalancing_alone_transfers_all_moved_partitions(cluster):
    """Partitions move to a joining node, and back when it leaves. No node keeps extra data."""
    await write_some(cluster, "before the change", "a1", "a2", "a3")
    begin(cluster, add=("a4",))
    await changed(cluster)
    await is_whole(cluster)
    assert strays(cluster) == []
    await write_some(cluster, "between the changes", *cluster.nodes)
    await cluster.until(lambda: begins(cluster, "a4"), _WITHIN_S, "it can't leave")
    await changed(cluster)
    await is_whole(cluster)
    assert strays(cluster) == []


@simulated(alone(partitions=64, hints=NO_HINTS), seeds=2)
async def test_concurrent_repairs_of_a_returning_node_rarely_transfer_a_record_twice(cluster):
    """Both peers have a pending repair for the node, and the node catches up with both."""
    missed = 256
    await cluster.lose("a3")
    for number in range(missed):
        await cluster.create(f"a{1 + number % 2}", f"missed {number}", write=2)
    await cluster.restart("a3")
    await cluster.until_none(lambda: unlevel(cluster), _WITHIN_S)
    # A repair is counted once it is durable.
    await asyncio.sleep(0.1)
    assert missed <= repairs(cluster) < 1.25 * missed
