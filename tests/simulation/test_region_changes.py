"""A running cluster gains a region, and loses one on purpose."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count
from random import Random

import pytest
from msgspec.structs import replace

from docservice.outcomes import DocumentDeleted
from kvnode.admin import actions
from kvnode.errors import AdminRequestRefused, StoreError, Unavailable
from kvnode.storage.keys import region_state_key
from kvnode.topology.formats import CHANGED_REGIONS_FORMAT, NEWEST_FORMAT
from kvnode.topology.rings import build_initial_rings
from kvnode.topology.settings import RegionSettings
from tests.simulation.clients import SAFE
from tests.simulation.clocks import jump
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.convergence import level, unready_reasons
from tests.simulation.read_errors import fail_reads, mend_reads
from tests.simulation.region_changes import (
    ask,
    disks_after_retirement,
    has_joined,
    new_region,
    progress,
    switch_off,
)
from tests.simulation.run import simulated
from tests.simulation.support.releases import leave_out_features
from tests.simulation.support.takes import secret, take

#: Region b is the founder. The document service is in region a.
GROWING = settings_of(regions="ab", added="a", partitions=4)
TWO = settings_of(regions="ab", partitions=4)
THREE = settings_of(regions="abc", partitions=2)
#: The outbox waits this long, so only repairs and takes carry a record to the other region.
SLOW_SHIPPING = settings_of(regions="ab", partitions=1, between=RegionSettings(ship_interval_s=60))
_OLD, _NEW = ("b1", "b2", "b3"), ("a1", "a2", "a3")


async def _add(cluster):
    await ask(cluster.nodes["b1"], actions.add_region, new_region(cluster, "a"))
    await cluster.until(lambda: has_joined(cluster, "a"), 60.0, lambda: progress(cluster))
    await cluster.until_none(lambda: [*filter(unready_reasons, _nodes(cluster))], 30.0)


def _nodes(cluster):
    return [machine.serving for machine in cluster.alive()]


async def _reaches(cluster, stage, node="b1"):
    states = cluster.nodes[node].serving.state.region_states
    await cluster.until(
        lambda: states.retirement_stage_of("b") == stage, 60.0, lambda: progress(cluster)
    )


async def _retire(cluster):
    await ask(cluster.nodes["b1"], actions.retire_region, "b")
    await _reaches(cluster, "left")
    await cluster.until(lambda: len(disks_after_retirement(cluster, "b")) == 3, 30.0, "no reports")


@asynccontextmanager
async def _load(cluster):
    """Use the ready nodes as a load balancer would, at the default level. No call may fail."""
    live, ended, is_running = {}, [], True

    async def work():
        for number in count():
            ready = [one.name for one in cluster.alive() if not unready_reasons(one.serving)]
            assert ready, progress(cluster)
            via, content = ready[number % len(ready)], f"body {number}"
            key = f"key-{number}" if number % 2 else None
            created = await cluster.create(via, content, key=key, write=SAFE)
            await cluster.read(via, created.document_id, read=SAFE)
            if number % 3 == 0:
                live[created.document_id] = content
            elif number % 3 == 1:
                await cluster.delete(via, created.document_id, write=SAFE)
                ended.append(created.document_id)
            else:
                await cluster.take(via, created.document_id)
                ended.append(created.document_id)
            if not is_running:
                return
            await asyncio.sleep(0.2)

    working = asyncio.ensure_future(work())
    await asyncio.sleep(2.0)
    yield live, ended
    is_running = False
    await working


@simulated(GROWING, seeds=4)
async def test_no_call_fails_while_a_region_is_added_and_the_first_retires(cluster):
    async with _load(cluster) as (live, ended):
        await _add(cluster)
        await _retire(cluster)
    assert all(disk.wiped_at_s for disk in disks_after_retirement(cluster, "b").values())
    assert [cluster.nodes[name].disk.record_count() for name in ("b1", "b2", "b3")] == [0, 0, 0]
    switch_off(cluster, "b")
    await cluster.restart(*cluster.kill(*cluster.nodes) or cluster.nodes)
    await level(cluster)
    for document_id, content in live.items():
        found = await cluster.read("docs", document_id, read=SAFE)
        assert found.stored_document.content.decode() == content
    for document_id in ended:
        with pytest.raises(DocumentDeleted):
            await cluster.read("a2", document_id, read=SAFE)


def _changes(cluster):
    """Return what an addition or a retirement changes on the running nodes."""
    return [
        (
            node.state.format.number,
            [*node.rings.layouts],
            {**node.state.region_states.state_counters},
        )
        for node in _nodes(cluster)
    ]


async def _is_refused(cluster, reason, node, action, argument):
    before = _changes(cluster)
    with pytest.raises(AdminRequestRefused, match=reason):
        await ask(cluster.nodes[node], action, argument)
    await asyncio.sleep(1.0)
    assert _changes(cluster) == before


@simulated(GROWING, seeds=1)
async def test_refused_addition_changes_nothing(cluster):
    new, add = new_region(cluster, "a"), actions.add_region
    taken = tuple(replace(node, region="b") for node in new.nodes)
    await _is_refused(cluster, "already has a region b", "b1", add, replace(new, nodes=taken))
    await _is_refused(cluster, "name 3 or more", "b1", add, replace(new, nodes=new.nodes[:2]))
    await _is_refused(cluster, "needs 3 copies", "b1", add, replace(new, copies=1))
    await _is_refused(cluster, "only b1 can", "b2", add, new)
    await _is_refused(cluster, "has not been added", "a1", add, new)
    for name, reason in (("a2", "cannot reach a2"), ("b3", "needs every node")):
        cluster.kill(name)
        await _is_refused(cluster, reason, "b1", add, new)
        await cluster.restart(name)
    before = _changes(cluster)
    await ask(cluster.nodes["b1"], add, replace(new, dry_run=True))
    assert _changes(cluster) == before
    assert {number for number, *_ in before} == {NEWEST_FORMAT}
    await _add(cluster)
    assert {number for number, *_ in _changes(cluster)} == {CHANGED_REGIONS_FORMAT}


@pytest.mark.parametrize("name", ["b3", "a3"])
@simulated(GROWING, seeds=1)
async def test_node_of_an_earlier_release_prevents_an_addition(cluster, name):
    with pytest.MonkeyPatch.context() as patch:
        leave_out_features(patch, name, f"format{CHANGED_REGIONS_FORMAT}")
        cluster.kill(name)
        await cluster.restart(name)
        await _is_refused(cluster, "earlier", "b1", actions.add_region, new_region(cluster, "a"))


@simulated(GROWING, seeds=2)
async def test_new_region_serves_nobody_and_delays_nobody_until_it_has_everything(cluster):
    first = await secret(cluster, "b1")
    await ask(cluster.nodes["b1"], actions.add_region, new_region(cluster, "a"))
    for old in _OLD:
        for new in _NEW:
            cluster.loop.network.cut(old, new)
    await asyncio.sleep(20.0)
    assert await take(cluster, "b2", first) == "won", "the new region was needed"
    await cluster.create("b1", "everywhere", write=2, sloppy=False, each_region=True)
    second = await secret(cluster, "b1")
    with pytest.raises(StoreError):
        await cluster.create("a1", "too early", write=SAFE)
    await cluster.heal()
    await _add(cluster)
    assert await take(cluster, "a1", first) == "deleted"
    assert await take(cluster, "a1", second) == "won"


@simulated(GROWING, seeds=2)
async def test_wiped_nodes_learn_of_the_added_region_from_their_peers(cluster):
    kept = await secret(cluster, "b1")
    await _add(cluster)
    for name in ("a1", "b1"):
        cluster.kill(name)
        cluster.wipe(name)
        await cluster.restart(name)
        await cluster.until(lambda: has_joined(cluster, "a"), 30.0, lambda: progress(cluster))
        await level(cluster)
        await cluster.read(name, kept, read=1)


@simulated(GROWING, seeds=2)
async def test_region_that_is_lost_during_its_rebuild_can_be_given_up(cluster):
    kept, first = await secret(cluster, "b1"), cluster.nodes["b1"]
    await ask(first, actions.add_region, new_region(cluster, "a"))
    cluster.kill(*_NEW, "docs")
    await asyncio.sleep(1.0)
    await _is_refused(cluster, "not declared gone", "b1", actions.forget_region, "a")
    await ask(first, actions.declare_region_gone_or_back, "a", gone=True)
    new = new_region(cluster, "a")
    await ask(first, actions.forget_region, "a")
    await asyncio.sleep(1.0)
    assert [[*cluster.nodes[name].serving.rings.layouts] for name in _OLD] == [["b"]] * 3
    await _is_refused(cluster, "once had a region a", "b1", actions.add_region, new)
    assert await take(cluster, "b2", kept) == "won"
    await cluster.restart("docs")
    switch_off(cluster, "a")


@simulated(TWO, seeds=3)
async def test_secrets_and_homes_of_a_retired_region_are_taken_once(cluster):
    waiting, used = [await cluster.secrets.create("b1", 3600) for _ in range(2)]
    at_home, taken = [await secret(cluster, "b2", home="b") for _ in range(2)]
    await cluster.secrets.take("b3", used)
    assert await take(cluster, "b3", taken) == "won"
    await _retire(cluster)
    switch_off(cluster, "b")
    await cluster.secrets.take("a1", waiting)
    for ticket in (waiting, used):
        with pytest.raises(StoreError):
            await cluster.secrets.take("a2", ticket)
    outcomes = [await take(cluster, "a2", each) for each in (at_home, at_home, taken)]
    assert outcomes == ["won", "deleted", "deleted"]


@simulated(THREE, seeds=2)
async def test_takes_race_for_a_home_at_each_stage_of_its_retirement(cluster):
    ids = [await secret(cluster, "b1", home="b", each_region=True) for _ in range(40)]
    await ask(cluster.nodes["b1"], actions.retire_region, "b")
    for document_id in ids:
        racing = (take(cluster, via, document_id) for via in ("a1", "b2", "c3"))
        outcomes = await asyncio.gather(*racing)
        assert outcomes.count("won") <= 1
        assert "won" in outcomes or "unknown" in outcomes, outcomes
        await asyncio.sleep(1.0)
    await _reaches(cluster, "left")
    switch_off(cluster, "b")


@simulated(SLOW_SHIPPING, seeds=2)
async def test_retirement_waits_for_a_write_that_one_node_has(cluster):
    await ask(cluster.nodes["b1"], actions.retire_region, "b")
    await asyncio.sleep(0.1)
    cluster.cut_off("b3")
    last = await secret(cluster, "b3", write=1)
    cluster.kill("b3")
    await asyncio.sleep(120.0)
    states = cluster.nodes["a1"].serving.state.region_states
    assert not states.is_released("b"), "released without a node"
    cluster.loop.network.heal_all()
    await cluster.restart("b3")
    await cluster.until(lambda: states.has_left("b"), 600.0, lambda: progress(cluster))
    switch_off(cluster, "b")
    await cluster.read("a1", last, read=SAFE)


@pytest.mark.parametrize("stage", ["draining", "closed"])
@simulated(TWO, seeds=2)
async def test_cancelled_retirement_serves_again_and_can_be_repeated(cluster, stage):
    first, back = cluster.nodes["b1"], actions.declare_region_gone_or_back
    at_home = await secret(cluster, "b2", home="b")
    await ask(first, actions.retire_region, "b")
    await _reaches(cluster, stage)
    await ask(first, back, "b", gone=False)
    await cluster.until_none(lambda: [*filter(unready_reasons, _nodes(cluster))], 30.0)
    assert await take(cluster, "b3", at_home) == "won"
    await _retire(cluster)
    with pytest.raises(AdminRequestRefused, match=r"final|no region b"):
        await ask(cluster.nodes["a1"], back, "b", gone=False)
    switch_off(cluster, "b")


@simulated(TWO, seeds=1)
async def test_last_serving_region_neither_retires_nor_is_declared_gone(cluster):
    await _is_refused(cluster, "only b1 can", "b2", actions.retire_region, "b")
    await ask(cluster.nodes["b1"], actions.retire_region, "b")
    await asyncio.sleep(0.5)
    await _is_refused(cluster, "another region that serves", "a1", actions.retire_region, "a")
    with pytest.raises(AdminRequestRefused, match="no region would be left"):
        await ask(cluster.nodes["b1"], actions.declare_region_gone_or_back, "a", gone=True)
    await _reaches(cluster, "left")
    switch_off(cluster, "b")


@simulated(SLOW_SHIPPING, seeds=2)
async def test_retirement_hands_over_what_is_still_queued(cluster):
    await ask(cluster.nodes["b1"], actions.retire_region, "b")
    await asyncio.sleep(1.0)
    queued = await secret(cluster, "b2")
    states = cluster.nodes["a1"].serving.state.region_states
    await cluster.until(lambda: states.has_left("b"), 600.0, lambda: progress(cluster))
    assert all(cluster.nodes[name].disk.record_count() for name in _NEW), "left too early"
    switch_off(cluster, "b")
    await cluster.read("a1", queued, read=SAFE)


@simulated(GROWING, seeds=1)
async def test_node_that_cannot_raise_its_format_stores_no_new_region(cluster):
    """Release 0.9 would otherwise run that database, without the region."""
    machine = cluster.nodes["b2"]
    fail_reads(machine.disk, "the tables", "always", Random(1))
    await ask(cluster.nodes["b1"], actions.add_region, new_region(cluster, "a"))
    await asyncio.sleep(1.0)
    assert region_state_key("a") not in machine.disk.values
    mend_reads(machine.disk)
    await cluster.restart("b2")
    await _add(cluster)


@simulated(GROWING, seeds=1)
async def test_node_keeps_a_listed_founder_that_its_file_lacks(cluster):
    await _add(cluster)
    machine = cluster.nodes["a1"]
    cluster.kill("a1")
    machine.settings = replace(machine.settings, node=machine.settings.region_nodes("a"))
    machine.rings = build_initial_rings(machine.settings, "a")
    await cluster.restart("a1")
    assert {*machine.serving.rings.layouts} == {"a", "b"}


@simulated(TWO, seeds=1)
async def test_retired_node_stores_no_hint_for_a_write_that_was_in_flight(cluster):
    document_id = await secret(cluster, "b1")
    replica, results = cluster.nodes["b1"].serving.replica, []
    _, encoded = replica.get(document_id)
    await _retire(cluster)
    replica.hints.store_hint("b3", document_id, encoded, results.append)
    assert (results, replica.hints.stored_count) == ([False], 0)
    switch_off(cluster, "b")


@simulated(TWO, seeds=1)
async def test_poll_about_a_region_that_has_just_left_finds_nothing_repaired(cluster):
    await _retire(cluster)
    ledger = cluster.nodes["a1"].serving.background.region_repair._ledger
    assert ledger.poll_repairs_with_region("b", [(0, 0)]).is_repaired == [False]
    switch_off(cluster, "b")


@simulated(GROWING, seeds=1)
async def test_service_that_started_during_a_jump_calls_no_ticket_expired(cluster):
    """The nodes of a region that is not added yet cannot tell the service the time."""
    waiting = await cluster.secrets.create("b1", 300)
    cluster.kill(DOCS)
    jump(cluster, 18_000, DOCS, *_NEW)
    await cluster.restart(DOCS)
    jump(cluster, -18_000, DOCS, *_NEW)
    await asyncio.sleep(3.0)
    with pytest.raises(Unavailable, match="jumped back"):
        await cluster.secrets.take(DOCS, waiting)
    await _add(cluster)
    await asyncio.sleep(3.0)
    await cluster.secrets.take(DOCS, waiting)
