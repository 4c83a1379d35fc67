"""Reads from a replica that may be stale, and reports the outcome."""

import asyncio

from docservice.outcomes import DocumentDeleted, DocumentNotFound
from kvnode.errors import StoreError
from kvnode.topology.ids import partition_of

_OUTCOMES = {DocumentDeleted: "deleted", DocumentNotFound: "absent"}


async def read(cluster, via, document_id, level=1, *, sloppy=False):
    """Read a document, and return the outcome as a word."""
    try:
        await cluster.read(via, document_id, read=level, sloppy=sloppy)
    except StoreError as error:
        return _OUTCOMES.get(type(error), "unavailable")
    return "found"


async def leased(cluster, document_id, *names):
    """Request a document's read lease as its reads do, until these nodes serve it alone."""
    partition, until_s = partition_of(document_id, cluster.ring.partitions), cluster.now_s() + 15
    states = [cluster.nodes[name].serving.replica.states for name in names]
    while [
        s for s in states if not (s.has_read_lease(partition) and s.may_answer_alone(partition))
    ]:
        assert cluster.now_s() < until_s, f"no lease: {names}"
        await asyncio.sleep(0.02)


def answers_alone(cluster, name, document_id):
    """Whether a node would serve a document from its own disk, without querying a peer."""
    partition = partition_of(document_id, cluster.ring.partitions)
    return cluster.nodes[name].serving.coordinator.can_read_locally(partition)
