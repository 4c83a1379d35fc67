"""A changed setting reaches every process, also without TLS, and takes effect as its kind says."""

import asyncio
from functools import partial

from kvnode.admin.settings import change_settings
from kvnode.views.settings import SettingsChange
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.run import simulated
from tests.simulation.support.erasure import keep_old_values, traces
from tests.simulation.support.nodes import on
from tests.simulation.support.regions import TWO

SIZE = "documents.content_bytes_max"


async def change(cluster, via, values=(), unset=()):
    request = SettingsChange(dict(values), list(unset))
    await on(cluster, via, partial(change_settings, change=request, operator=""))


def limits(cluster):
    machines = [*cluster.alive(), cluster.docs]
    return {machine.documents and machine.documents.content_bytes_max for machine in machines}


@simulated(TWO, seeds=2)
async def test_change_reaches_processes_that_were_down_wiped_or_cut_off(cluster):
    cluster.kill("a3", "b3")
    cluster.cut_off("b")
    await change(cluster, "a1", {SIZE: 5000})
    cluster.power_off("a1", "a2")
    cluster.wipe("b3")
    for name in ("a1", "a2", "a3", "b3"):
        cluster.nodes[name].start()
    await cluster.heal()
    await cluster.until(lambda: limits(cluster) == {5000}, 10, "the limit is not everywhere")
    await cluster.create(DOCS, "x" * 5000)

    cluster.kill("a1")
    await change(cluster, "b2", unset=[SIZE])
    await cluster.restart("a1")
    await cluster.until(lambda: limits(cluster) == {2048}, 10, "the old value came back")


@simulated(TWO, seeds=1)
async def test_concurrent_changes_that_conflict_converge_and_stop_no_node(cluster):
    cluster.cut_off("b")
    await change(cluster, "a1", {SIZE: 3000, "lifecycle.tombstone_retention_s": 1000})
    await change(cluster, "b1", {SIZE: 4000, "lifecycle.clock_skew_max_s": 2000})
    await cluster.heal()
    await cluster.until(lambda: len(limits(cluster)) == 1, 10, "the limits differ")
    cluster.kill("a2")
    await cluster.restart("a2")
    for machine in cluster.alive():
        assert list(machine.serving.config.problems) == ["lifecycle.tombstone_retention_s"]


@simulated(seeds=1)
async def test_restart_setting_takes_effect_at_the_next_start(cluster):
    machine = cluster.nodes["a1"]
    before_s = machine.serving.gossip.interval_s
    await change(cluster, "a1", {"gossip.interval_s": 0.7})
    assert machine.serving.settings.gossip.interval_s == before_s
    assert machine.serving.config.keys_awaiting_restart == ["gossip.interval_s"]
    cluster.power_off("a1")
    await cluster.restart("a1")
    assert machine.serving.gossip.interval_s == 0.7
    assert machine.serving.config.keys_awaiting_restart == []


@simulated(settings_of(3, partitions=4), seeds=2)
async def test_shorter_window_and_deadline_apply_to_earlier_deletes(cluster):
    keep_old_values(cluster)
    created = await cluster.create("a1", "a secret", write=3)
    await cluster.delete("a1", created.document_id, write=3)
    # The first scan has run by then, and the next one is hours away.
    await asyncio.sleep(70)
    assert traces(cluster.alive(), created)
    values = {"lifecycle.recovery_window_s": 1, "lifecycle.erasure_deadline_s": 16}
    await change(cluster, "a1", values)
    await cluster.until_none(lambda: traces(cluster.alive(), created), 16)
