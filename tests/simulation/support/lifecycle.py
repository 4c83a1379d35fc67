"""Short retention times, and waits for the purges and rebuilds that follow from them."""

import asyncio
import contextlib

from docservice.outcomes import DocumentDeleted, DocumentNotFound
from kvnode.errors import StoreError
from kvnode.topology.settings import AntiEntropySettings, LifecycleSettings
from tests.simulation.cluster import settings_of
from tests.simulation.convergence import unready_reasons

RETENTION_S = 20.0
#: Retention, a bucket, clock skew on both sides, and time for all services.
PURGED_WITHIN_S = RETENTION_S + 25.0


def ending(
    nodes=3, hints=None, partitions=16, sweep_interval_s=1.0, copies=3, retention_s=RETENTION_S
):
    """Return settings with retention times of seconds instead of months."""
    return settings_of(
        nodes,
        partitions=partitions,
        copies=copies,
        hints=hints,
        antientropy=AntiEntropySettings(interval_s=2.0),
        lifecycle=LifecycleSettings(
            tombstone_retention_s=retention_s,
            purge_bucket_s=2.0,
            sweep_interval_s=sweep_interval_s,
            clock_skew_max_s=5.0,
        ),
    )


def holders(cluster, document_id):
    """Nodes whose disk has a record."""
    return [
        name for name, machine in cluster.nodes.items() if machine.stored(document_id) is not None
    ]


async def purged(cluster, document_id):
    """Wait until no disk has a record."""
    await cluster.until(
        lambda: not holders(cluster, document_id),
        PURGED_WITHIN_S,
        lambda: (
            holders(cluster, document_id),
            [machine.serving.background.purge.vetoes for machine in cluster.alive()],
        ),
    )


async def rebuilt(cluster, name, ids, gone=()):
    """Read documents from a node until it is ready.

    It must never deny a document that other nodes have, and never return one that is gone.
    """
    machine = cluster.nodes[name]
    await cluster.until(lambda: machine.documents is not None, 5.0, "it does not start")
    for _ in range(400):
        for document_id in ids:
            with contextlib.suppress(StoreError, DocumentDeleted):
                await cluster.read(name, document_id, timeout_s=0.5)
        for document_id in gone:
            with contextlib.suppress(StoreError, DocumentDeleted, DocumentNotFound):
                served = await cluster.read(name, document_id, timeout_s=0.5)
                raise AssertionError(
                    f"{name} served {served.stored_document.content!r}, which is gone"
                )
        if not unready_reasons(machine.serving):
            return
        await asyncio.sleep(0.05)
    raise AssertionError(unready_reasons(machine.serving))
