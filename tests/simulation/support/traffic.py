"""Requests to send during a fault. The history checker judges their results."""

import contextlib

from docservice.outcomes import DocumentDeleted, DocumentNotFound
from kvnode.errors import StoreError
from tests.simulation.checker.history import NoAnswer

#: Enough for each side of a network partition to delete some in each of its turns.
_DOCUMENTS = 60
ANY = (StoreError, NoAnswer, DocumentDeleted, DocumentNotFound)


async def on_all_owners(cluster):
    """Create documents on all their replicas."""
    return [
        (await cluster.create(f"a{1 + n % 3}", f"body {n}", write=3, sloppy=False)).document_id
        for n in range(_DOCUMENTS)
    ]


async def deleted(cluster, via, one, write=2):
    """Delete a document, if that is possible at present."""
    with contextlib.suppress(*ANY):
        await cluster.delete(via, one, write=write, sloppy=False, timeout_s=0.5)


async def read_at(cluster, via, one, read=2):
    """Read a document, and leave checking the result to the history checker."""
    with contextlib.suppress(*ANY):
        await cluster.read(via, one, read=read, sloppy=False, timeout_s=0.5)
