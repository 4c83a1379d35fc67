"""The subject index follows the records, in both of its formats."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.errors import Overloaded
from kvnode.model.codec import encode
from kvnode.model.record import Record, Tombstone
from kvnode.replica import erasure_orders
from kvnode.storage.keys import record_key, subject_index_key
from tests.support.erasure import ERASED, NOW_MS, Node
from tests.support.erasure_orders import ANN, BOB, IDS, TWIN, carry_out, document, order_for


async def merge(node, document_id, record):
    node.replica.merge_all([(document_id, encode(document_id, record))], lambda _: None)
    await node.replica.disk.wait_until_durable()


def index_rows(node):
    prefixes = {key[1:4] for key in node.disk.values if key[:1] in (b"S", b"T")}
    candidates = node.replica.records.subjects.candidates
    return {subject_index_key(p, id_) for p in prefixes for id_ in candidates(p, [])}


records = st.builds(
    lambda subjects, earlier_ms: document(*sorted(subjects), created_at_ms=NOW_MS - earlier_ms),
    st.sets(st.sampled_from([ANN, TWIN, BOB])),
    st.integers(0, 2),
) | st.sampled_from([Record(None, ERASED), Record(None, Tombstone(NOW_MS, ERASED.purge_at_ms))])


@given(st.lists(st.tuples(st.sampled_from(IDS), records), max_size=8), st.integers(0, 8))
@settings(max_examples=60, deadline=None)
def test_index_has_exactly_the_subjects_of_the_records_with_content(merges, migrated_at):
    async def run():
        node = Node()
        for number, pair in enumerate(merges):
            if number == migrated_at:
                node.restart_on_format_6()
            await node.check_sealing(runs=number % 2)
            await merge(node, *pair)
        stored = {id_: found[0].create for id_ in IDS if (found := node.replica.get(id_))}
        assert index_rows(node) == {
            subject_index_key(subject_hash[:3], document_id)
            for document_id, create in stored.items()
            for subject_hash in (ANN, TWIN, BOB)
            if create is not None and subject_hash in create.attributes
        }

    asyncio.run(run())


async def test_order_spares_a_subject_with_the_same_prefix():
    node = Node()
    await merge(node, IDS[0], document(ANN))
    await merge(node, IDS[1], document(TWIN))
    progress = await carry_out(node, order_for(ANN))
    assert (progress.is_clean, progress.erased_counts) == (True, [(0, 1)])
    assert (node.holds(ANN), node.holds(TWIN)) == ("", "r")
    assert index_rows(node) == {subject_index_key(b"ann", IDS[1])}


async def test_order_fails_while_a_candidate_is_corrupt_and_removes_its_row_later():
    node, order = Node(), order_for(ANN)
    await merge(node, IDS[0], document(ANN))
    node.disk.values[record_key(IDS[0])] += b"!"
    assert "unreadable" in (await carry_out(node, order)).error_message
    node.replica.records.remove_corrupt(IDS[0], None)
    node.passed_s += 2
    assert (await carry_out(node, order)).is_clean
    assert (await carry_out(node, order_for(ANN, 1))).is_clean
    assert (index_rows(node), node.holds(ANN)) == (set(), "")


async def test_document_that_is_dated_in_the_future_fails_the_order():
    node = Node()
    await merge(node, IDS[0], document(ANN, created_at_ms=NOW_MS + 3_600_000))
    assert "in the future" in (await carry_out(node, order_for(ANN))).error_message


async def test_one_tenant_cannot_use_up_the_orders_of_others(monkeypatch):
    monkeypatch.setattr(erasure_orders, "ORDERS_PER_TENANT_MAX", 1)
    orders = Node().replica.erasure_orders
    orders.add(order_for(ANN, tenant="shop"))
    with pytest.raises(Overloaded, match="the limit is 1"):
        orders.require_space("shop", is_operator=False)
    orders.require_space("bank", is_operator=False)
    orders.require_space("shop", is_operator=True)
    await asyncio.sleep(0)


async def test_order_that_arrives_during_a_commit_finds_a_record_of_the_next_commit():
    node = Node()
    replica, wait = node.replica, node.replica.disk.wait_until_durable

    async def wait_and_receive():
        del replica.disk.wait_until_durable
        await wait()
        replica.merge_verified(IDS[0], encode(IDS[0], document(BOB)))
        replica.erasure_orders.add(order_for(BOB, 1))

    replica.disk.wait_until_durable = wait_and_receive
    await carry_out(node, order_for(ANN))
    assert node.requests.executor.poll(order_for(BOB, 1).id).is_clean
    assert node.holds(BOB) == ""
