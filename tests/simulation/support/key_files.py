"""A scenario in which one fault strikes the key files of a node."""

import asyncio

from tests.simulation.clients import PATIENCE_S, TIMEOUT_S
from tests.simulation.convergence import level, sealed
from tests.simulation.histories import recovered
from tests.simulation.key_faults import KeyFaults
from tests.simulation.plan import Plan


async def survive_key_fault(cluster, kind):
    """Strike a1 while documents are created and erased, and check that it recovers all others."""
    kept = [await cluster.create("a1", f"before {number}", write=3) for number in range(8)]
    await asyncio.sleep(TIMEOUT_S + PATIENCE_S)
    strike = cluster.loop.create_task(KeyFaults(cluster, Plan()).strike("a1", kind))
    while not strike.done():
        erased = await cluster.create("a2", f"erased at {cluster.now_s():.3f}", write=2)
        await cluster.delete("a2", erased.document_id, write=2, erase=True)
        kept.append(await cluster.create("a2", f"kept at {cluster.now_s():.3f}", write=2))
        await asyncio.sleep(0.4)
    await strike
    assert (cluster.nodes["a1"].refusals, cluster.nodes["a1"].failed_commits) == ([], 0), "a1 stops"
    await recovered(cluster)
    await level(cluster)
    await sealed(cluster)
    assert all(cluster.nodes["a1"].stored(one.document_id) for one in kept)
