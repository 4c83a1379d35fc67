"""The scan of the stored ids after a start follows the need for it."""

from kvnode.model.codec import encode
from kvnode.model.record import Record
from kvnode.services import id_filter_builder
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import id_from_idempotency_key
from tests.support.context import context_of
from tests.support.erasure import ERASED, Node


async def test_ids_are_scanned_only_while_lookups_miss(monkeypatch):
    monkeypatch.setattr(id_filter_builder, "_INITIAL_RECORDS", 10)
    monkeypatch.setattr(id_filter_builder, "_RECORDS_PER_RUN", 10)
    node = Node()
    absent, *ids = (id_from_idempotency_key(bytes(16), "", str(number)) for number in range(200))
    for document_id in ids:
        node.replica.merge_verified(document_id, encode(document_id, Record(None, ERASED)))
    await node.replica.disk.wait_until_durable()
    node.start(2)
    records = node.replica.records
    builder = id_filter_builder.IdFilterBuilder(context_of(replica=node.replica))
    for _ in range(20):
        while await builder.run_once() is RunOutcome.BUSY:
            pass
        assert records.get_durable(absent) is None
    # Each miss pays for 32 records, and the complete filter prevents further misses.
    assert (records.missed_lookup_count, records.is_loading_id_filter) == (6, False)
    assert all(map(records.get_durable, ids))


async def test_removed_ids_leave_the_filter_and_stored_ones_stay(monkeypatch):
    monkeypatch.setattr(id_filter_builder, "_STALE_IDS_MIN", 10)
    node = Node()
    records = node.replica.records
    builder = id_filter_builder.IdFilterBuilder(context_of(replica=node.replica))
    uncommitted, *ids = (id_from_idempotency_key(bytes(16), "", str(n)) for n in range(100))
    kept, removed = ids[:10], ids[10:]

    async def build():
        while await builder.run_once() is RunOutcome.BUSY:
            pass

    await build()
    for document_id in ids:
        node.replica.merge_verified(document_id, encode(document_id, Record(None, ERASED)))
    await node.replica.disk.wait_until_durable()
    for document_id in removed:
        records.remove(document_id, records.get_durable(document_id))
    await node.replica.disk.wait_until_durable()
    node.replica.merge_verified(uncommitted, encode(uncommitted, Record(None, ERASED)))
    await build()
    await node.replica.disk.wait_until_durable()
    missed_before = records.missed_lookup_count
    assert not any(map(records.get_durable, removed))
    assert records.missed_lookup_count == missed_before
    assert all(map(records.get_durable, [uncommitted, *kept]))
