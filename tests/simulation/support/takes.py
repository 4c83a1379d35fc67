"""Creates and takes read-once documents."""

import asyncio

from docservice.outcomes import DocumentDeleted, DocumentNotFound
from kvnode.errors import StoreError, Unavailable, WriteTimeout
from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S
from tests.simulation.checker.history import NoAnswer
from tests.simulation.cluster import REGION
from tests.simulation.support.rebalancing import begin, phases

_OUTCOMES = {
    DocumentDeleted: "deleted",
    DocumentNotFound: "absent",
    Unavailable: "unavailable",
    WriteTimeout: "unknown",
}


async def take(cluster, via, document_id, timeout_s=TAKE_TIMEOUT_MAX_S):
    """Take a document, and return the outcome as a word."""
    try:
        await cluster.take(via, document_id, timeout_s=timeout_s)
    except StoreError as error:
        return _OUTCOMES[type(error)]
    except NoAnswer:
        return "unknown"
    return "won"


async def secret(cluster, via="a1", write=3, **how):
    """Create a document with unique content, and return its id."""
    content = f"secret {len(cluster.history)}"
    return (await cluster.create(via, content, write=write, **how)).document_id


async def moving(cluster, phase):
    """Start moving a document from a1 to a4, and return its id once the given phase is reached."""
    document_id = await secret(cluster, "a2", write=2, sloppy=False, each_region=True)
    begin(cluster, add=("a4",), remove=("a1",))
    await cluster.until(
        lambda: cluster.rings.layouts[REGION].phase is phase, 60.0, lambda: phases(cluster)
    )
    await asyncio.sleep(0.5)
    return document_id
