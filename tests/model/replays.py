"""Runs the real replay of an erasure receipt, which is older than every document of the model.

A replay must therefore remove nothing. It reads the key, looks it up on all nodes, and then writes.
Its first read is a step of its own, so that other requests can come between that and the rest.
"""

from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

from kvnode.admin import document_erasure
from kvnode.admin.newest_record import NewestRecord
from kvnode.model.record import Record, merge_oldest_first
from kvnode.topology.formats import NEWEST_FORMAT
from kvnode.views.erasure import DocumentLookup, DocumentToErase
from tests.model.replicas import KEY, decode
from tests.model.timeline import RETENTION_MS, RETENTION_TICKS, steps_ms

#: The erasure is so old that its tombstone has been purged.
_RECEIPT = DocumentToErase(None, KEY, "", 0, steps_ms(-2 * RETENTION_TICKS))


class FirstRead(NamedTuple):
    """The rows that a replay has read from all replicas, and when."""

    rows: tuple
    at_ms: int


async def plan_replay(settings, clock, first, rows):
    """Return the ids and records that a replay writes, if the replicas have ``rows`` by now."""
    reads = iter([first.rows])

    async def fetch_newest_record(*_):
        return NewestRecord(_newest(next(reads, rows)), set())

    async def look_up(*_):
        return DocumentLookup("", "", _state_of(rows))

    async def find_recovered_copies(*_):
        return [], set()

    async def report_document_replicas(*_):
        """Report no stale copies, because no record of the model is as old as the receipt."""
        return SimpleNamespace(replicas=[])

    node = SimpleNamespace(
        settings=settings,
        tenant_scoped_document_id=lambda document_id, _: document_id,
        state=SimpleNamespace(format=SimpleNamespace(number=NEWEST_FORMAT), clock_guard=clock),
        replica=SimpleNamespace(lifecycle=SimpleNamespace(retention_ms=RETENTION_MS)),
    )
    queries = fetch_newest_record, look_up, find_recovered_copies, report_document_replicas
    with patch.multiple(document_erasure, **{query.__name__: query for query in queries}):
        plan = document_erasure.new_plan(node, _RECEIPT)
        plan = await document_erasure.plan_erasure(node, plan, first.at_ms)
        plan = await document_erasure.complete_plan(
            node, plan, first.at_ms, missing_ok=True, is_replay=True
        )
    return plan.deletes()


def _newest(rows):
    return merge_oldest_first([Record(), *(decode(row) for row in rows if row)])


def _state_of(rows):
    """Return what a lookup reports (``kvnode.admin.lookup``, rules 1 and 2)."""
    if any(row and decode(row).create for row in rows):
        return "stored"
    tombstone = _newest(rows).tombstone
    return "erased" if tombstone and tombstone.erased and not tombstone.is_blind else "not_found"
