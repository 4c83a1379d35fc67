"""Starts erasures whose receipts the history checker verifies, and waits for their completion."""

from tests.simulation.conditions import Conditions
from tests.simulation.labels import Label
from tests.simulation.run import simulated
from tests.simulation.support.erasure import erasing

#: All clocks agree until a test moves one.
ERASURES = Conditions(erasures=True, tick_ms=1)


def with_erasers(nodes=3, regions="a", **lifecycle):
    settings = erasing(nodes, regions, **{"erasure_deadline_s": 86_400.0} | lifecycle)
    return simulated(settings, conditions=ERASURES)


async def create(cluster, via, content, subject="anna", **how):
    tenant = "" if "key" in how else "shop"
    cluster.labels.by_content[content] = Label(tenant, (subject,))
    return await cluster.create(via, content, **how)


def start(cluster, kind, via, tenant="shop", **options):
    cluster.erasers.via = via
    return cluster.erasers.start(kind, tenant=tenant, subject="anna", **options)


async def complete(cluster, erasure):
    await cluster.until(lambda: erasure.is_over, 30.0, lambda: f"I46: {erasure.status}")
