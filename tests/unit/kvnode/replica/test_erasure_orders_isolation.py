"""The cost of an erasure follows its subject, and no tenant can delay or use up another's."""

import asyncio
from collections import Counter
from itertools import pairwise
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.errors import Overloaded
from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.model.codec import encode
from kvnode.model.erasure_order import ErasureOrder
from kvnode.model.record import Create, Record
from kvnode.replica import erasure_orders
from kvnode.replica.copies import pages_of_subject_copies
from kvnode.replica.copy_index import CopyIndex
from kvnode.replica.outbox import Outbox
from kvnode.storage.keys import hint_key
from kvnode.topology.ids import uuid7
from tests.support.erasure import A2, ERASED, NOW_MS, Node
from tests.support.erasure_orders import ANN, BOB, IDS, TWIN, carry_out, document, order_for

#: This id contains a subject's prefix, which is no entry of that subject.
_IDS = [*IDS, b"x" + ANN[:3] + bytes(12)]


def new_id(number):
    return uuid7(NOW_MS, number.to_bytes(10, "big"))


def copies_of(node, subject_hash):
    pages = pages_of_subject_copies(node.replica, subject_hash[:3])
    return sorted((copy.location, copy.document_id) for page in pages for copy in page)


async def store_hint(node, document_id, record):
    node.replica.hints.store_hint(A2, document_id, encode(document_id, record), lambda _: None)
    await node.replica.disk.wait_until_durable()


@given(st.lists(st.tuples(st.booleans(), st.sampled_from(_IDS), st.sampled_from([ANN, BOB]))))
@settings(max_examples=60, deadline=None)
def test_index_is_a_multiset(steps):
    index, model = CopyIndex(), Counter()
    for is_added, document_id, subject_hash in steps:
        (index.add if is_added else index.remove)(
            document_id, encode(document_id, document(subject_hash))
        )
        model[subject_hash, document_id] += 1 if is_added else -1
        model = +model
    for wanted in (ANN, BOB):
        ids = [document_id for subject, document_id in model.elements() if subject == wanted]
        assert sorted(index.candidates(wanted[:3])) == sorted(ids)


async def test_search_reads_only_the_subjects_copies_also_after_a_restart():
    node = Node()
    await store_hint(node, IDS[0], document(ANN))
    await store_hint(node, IDS[1], document(BOB))
    await store_hint(node, IDS[2], document(ANN, BOB))
    await store_hint(node, IDS[2], Record(None, ERASED))
    node.replica.quarantine.add(IDS[2], encode(IDS[2], document(TWIN)))
    await node.replica.disk.wait_until_durable()
    for incarnation in (2, 3):
        assert copies_of(node, ANN) == [("hint", IDS[0]), ("quarantine", IDS[2])]
        assert copies_of(node, BOB) == [("hint", IDS[1])]
        node.start(incarnation)


async def test_order_drops_a_corrupt_hint_whose_subjects_are_unknown():
    node = Node()
    await store_hint(node, IDS[0], document(ANN))
    node.disk.values[hint_key(A2, IDS[0])] += b"!"
    node.start(2)
    assert (await carry_out(node, order_for(ANN))).is_clean
    assert node.holds(b"secret") == ""


async def test_outbox_is_read_in_short_pages_and_only_once_after_a_restart():
    node = Node()

    def start():
        outbox = Outbox(node.engine, node.clock, ["b"], 4, 1 << 30)
        outbox.load_from_disk(is_new=True)
        return outbox

    def search(outbox, subject_hash):
        pages = list(outbox.pages_of_subject(subject_hash[:3]))
        return len(pages), [entry.document_id for page in pages for entry in page]

    outbox = start()
    for number in range(1000):
        record = encode(new_id(number), document(ANN)) if number == 511 else None
        outbox.append(new_id(number), record)
    await node.replica.disk.wait_until_durable()
    assert search(outbox, ANN) == (1, [new_id(511)])
    outbox = start()
    assert search(outbox, BOB) == (4, [new_id(511)])
    assert (search(outbox, BOB), search(outbox, ANN)) == ((0, []), (1, [new_id(511)]))
    outbox.remove_region("b")
    await node.replica.disk.wait_until_durable()
    assert search(outbox, ANN) == (0, [])


async def test_small_erasure_does_not_wait_for_another_tenants_large_one():
    node = Node()
    for number in range(1001):
        tenant, subject_hash = ("shop", ANN) if number else ("bank", BOB)
        attributes = StoredAttributes(tenant=tenant, subjects=(subject_hash,))
        create = Create(b"x", NOW_MS, 0, bytes(32), bytes(16), encode_attributes(attributes))
        node.replica.merge_verified(new_id(number), encode(new_id(number), Record(create)))
    await node.replica.disk.wait_until_durable()
    large, small = order_for(ANN, 0, "shop"), order_for(BOB, 1, "bank")
    poll = node.requests.executor.poll
    with patch("kvnode.services.removal.order_execution._RECORDS_PER_SLICE", 1):
        node.replica.erasure_orders.add(large)
        running = asyncio.ensure_future(node.run_erasures())
        while not poll(large.id).erased_counts:  # noqa: ASYNC110
            await asyncio.sleep(0)
        node.replica.erasure_orders.add(small)
        while not poll(small.id).is_dropped:  # noqa: ASYNC110
            await asyncio.sleep(0)
        [(_, erased_count)] = poll(large.id).erased_counts
        await running
    assert erased_count < 50


@pytest.mark.parametrize(
    "order",
    [order_for(ANN, 0, "shop"), ErasureOrder(bytes(16), "shop", NOW_MS, NOW_MS)],
    ids=["subject", "tenant"],
)
async def test_large_erasure_lets_the_event_loop_turn_after_a_few_records(order):
    """Each turn that a client's request needs waits for one slice."""
    node, attributes = Node(), StoredAttributes(tenant="shop", subjects=(ANN,))
    create = Create(b"x", NOW_MS, 0, bytes(32), bytes(16), encode_attributes(attributes))
    for number in range(150):
        node.replica.merge_verified(new_id(number), encode(new_id(number), Record(create)))
    await node.replica.disk.wait_until_durable()
    node.replica.erasure_orders.add(order)
    running, counts = asyncio.ensure_future(node.run_erasures()), [0]
    while counts[-1] < 150 and not running.done():
        await asyncio.sleep(0)
        counts.append(node.replica.records.deleted_count)
    await running
    assert counts[-1] == 150
    assert max(after - before for before, after in pairwise(counts)) <= 8


def test_tenants_within_their_limits_leave_erasures_for_others(monkeypatch):
    limits = {"ORDERS_PER_TENANT_MAX": 30, "APPLICATION_ORDERS_MAX": 60, "ORDERS_MAX": 66}
    for name, limit in limits.items():
        monkeypatch.setattr(erasure_orders, name, limit)

    async def run():
        orders = Node().replica.erasure_orders

        def use_up(tenant, *, is_operator=False):
            before = len(orders.states)
            with pytest.raises(Overloaded, match="may fail for days"):  # noqa: PT012
                for _ in range(100):
                    orders.require_space(tenant, is_operator=is_operator)
                    order_id = len(orders.states).to_bytes(16)
                    orders.add(ErasureOrder(order_id, tenant, NOW_MS, NOW_MS, is_operator))
            return len(orders.states) - before

        assert [use_up(tenant) for tenant in "abcd"] == [30, 30, 20, 15]
        assert use_up("a", is_operator=True) == 6
        assert orders.fullest_tenant() == ("a", 36, 15)

    asyncio.run(run())
