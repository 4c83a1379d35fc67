"""An erasure reaches every running node, and counts as overdue while another node lacks it."""

import asyncio

from msgspec.structs import replace

from kvnode.admin.health import findings_by_check
from kvnode.topology.settings import HintSettings, RegionSettings
from tests.simulation.forwarding import not_forwarding
from tests.simulation.run import simulated
from tests.simulation.support.erasure import (
    DEADLINE_S,
    erasing,
    erasing_delete,
    keep_old_values,
    traces,
)

#: Only the outbox delivers writes to the other region, and a few writes fill several batches.
SHIPPED = RegionSettings(batch_bytes_max=4096, compare_interval_s=3600.0)
TWO_REGIONS = replace(erasing(nodes=4, regions="ab"), regions=SHIPPED)


def late_receivers(cluster):
    """The nodes and regions that the doctor names. The metric must agree with it."""
    late = set()
    for machine in cluster.alive():
        findings = findings_by_check(machine.serving)["erasure"]
        assert bool(findings) == (machine.serving.background.erasure_overdue_s > 0)
        late.update(name for finding in findings for name in finding.values["others"])
    return late


@not_forwarding
@simulated(TWO_REGIONS, seeds=1)
async def test_a_partition_without_a_majority_delays_no_erasure(cluster):
    keep_old_values(cluster)
    secrets = [await cluster.create("a1", f"secret number {n:02}", key=f"s{n}") for n in range(12)]
    await asyncio.sleep(2)
    await cluster.lose("b3", "b4")
    for number in range(40):
        await cluster.create("a1", f"ordinary traffic {number}".ljust(1000), key=f"o{number}")
    for secret in secrets:
        await erasing_delete(cluster, "a1", secret.document_id)
    await asyncio.sleep(DEADLINE_S + 2)
    for secret in secrets:
        assert not traces(cluster.alive(), secret), "a running node still has erased content"
    assert "region b" in late_receivers(cluster)
    await cluster.restart("b3", "b4")
    await cluster.until_none(lambda: sorted(late_receivers(cluster)), 30)


async def check_that_only_an_erasure_becomes_overdue(cluster, receiver):
    secret = await cluster.create("a1", "a secret")
    await asyncio.sleep(DEADLINE_S + 4)
    assert not late_receivers(cluster)
    await erasing_delete(cluster, "a1", secret.document_id)
    await asyncio.sleep(DEADLINE_S - 1)
    assert not late_receivers(cluster)
    await asyncio.sleep(2)
    assert late_receivers(cluster) == {receiver}


@simulated(erasing(), seeds=1)
async def test_an_erasure_in_a_hint_is_overdue_after_the_deadline(cluster):
    await cluster.lose("a3")
    await check_that_only_an_erasure_becomes_overdue(cluster, "a3")
    await cluster.restart("a3")
    await cluster.until_none(lambda: sorted(late_receivers(cluster)), 10)


@simulated(replace(erasing(regions="ab"), regions=SHIPPED), seeds=1)
async def test_an_erasure_in_the_outbox_is_overdue_after_the_deadline(cluster):
    cluster.cut_off("b")
    await check_that_only_an_erasure_becomes_overdue(cluster, "region b")
    await cluster.heal()
    await cluster.until_none(lambda: sorted(late_receivers(cluster)), 20)


@simulated(replace(erasing(), hints=HintSettings(window_s=5.0)), seeds=1)
async def test_an_expired_hint_is_overdue_from_the_time_of_its_write(cluster):
    secret = await cluster.create("a1", "a secret")
    await cluster.lose("a3")
    await erasing_delete(cluster, "a1", secret.document_id)
    await asyncio.sleep(DEADLINE_S / 2)
    assert not any(machine.serving.replica.hints.stored_count for machine in cluster.alive())
    cluster.kill("a1")
    await cluster.restart("a1")
    await cluster.until(lambda: late_receivers(cluster) == {"a3"}, DEADLINE_S / 2 + 1, "no finding")


@simulated(replace(erasing(regions="ab"), regions=replace(SHIPPED, outbox_bytes_max=1)), seeds=1)
async def test_an_erasure_that_a_full_outbox_has_dropped_is_overdue(cluster):
    secret = await cluster.create("a1", "a secret")
    cluster.cut_off("b")
    await erasing_delete(cluster, "a1", secret.document_id)
    await asyncio.sleep(DEADLINE_S + 1)
    assert not cluster.nodes["a1"].serving.replica.outbox.backlog_count("b")
    assert late_receivers(cluster) == {"region b"}
