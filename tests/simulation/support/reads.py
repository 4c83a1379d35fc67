"""Reads from a replica that may be stale, and reports the outcome."""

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


def answers_alone(cluster, name, document_id):
    """Whether a node would serve a document from its own disk, without querying a peer."""
    partition = partition_of(document_id, cluster.ring.partitions)
    return cluster.nodes[name].serving.coordinator.can_read_locally(partition)
