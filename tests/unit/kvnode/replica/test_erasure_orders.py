"""A replica's erasure orders outlast a restart, and filter the copies that they cover."""

from itertools import permutations, product
from random import Random

import msgspec
import pytest

from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.model.codec import decode, encode
from kvnode.model.erasure_order import Coverage, ErasureOrder
from kvnode.model.record import Create, Record
from kvnode.replica.erasure_orders import ErasureOrders
from kvnode.storage.keys import ERASURE_ORDER_PREFIX
from kvnode.topology.ids import uuid7
from tests.support.generations import ID, Voter
from tests.support.owners import virtually
from tests.support.replicas import memory_engine


def order_at(time_ms):
    return ErasureOrder(bytes([time_ms]) * 16, "shop", time_ms, time_ms)


@virtually
async def test_restart_loses_only_the_unreadable_order_and_revives_no_expired_one():
    node = Voter()
    expired, corrupt, intact = map(order_at, (1, 2, 3))
    for order in (expired, corrupt, intact):
        node.replica.erasure_orders.add(order)
    node.replica.erasure_orders.expire([expired.id])
    await node.replica.disk.wait_until_durable()
    node.disk.values[ERASURE_ORDER_PREFIX + corrupt.id] = b"?"
    node.restart()
    node.replica.erasure_orders.add(expired)
    assert [*node.replica.erasure_orders.states] == [intact.id]


@pytest.mark.parametrize("has_key", [False, True])
@virtually
@pytest.mark.parametrize("age_in_retentions", [0, 2])
async def test_covered_copy_becomes_a_tombstone_unless_it_has_a_key(has_key, age_in_retentions):
    node, document_id = Voter(), ID if has_key else uuid7(1, bytes(10))
    created_ms = node.clock.wall_ms()
    node.clock.began_ms += 1000 + age_in_retentions * node.replica.lifecycle.retention_ms
    node.restart()
    node.replica.erasure_orders.add(ErasureOrder(bytes(16), "shop", created_ms, created_ms))
    attributes = encode_attributes(StoredAttributes(tenant="shop"))
    create = Create(b"secret", created_ms, 0, bytes(32), bytes(16), attributes)
    copy = encode(document_id, Record(create))
    filtered = node.replica.erasure_filter.filter_copy(document_id, copy)
    assert filtered is None if has_key else decode(document_id, filtered).tombstone.erased


ANN, BOB = b"a" * 16, b"b" * 16
#: The tenant, the subject or None, and the cutoff of each order.
SCOPES = [("shop", None, 100), ("bank", None, 300), ("shop", ANN, 200), ("shop", ANN, 400)]


@pytest.mark.parametrize("then", ["nothing", "a restart", "an expiry"])
@virtually
async def test_each_order_covers_its_documents_whatever_order_arrives_next(then):
    for scopes in permutations(SCOPES, 3):
        node = Voter()
        start_ms = node.clock.wall_ms() - 1000
        for number, (tenant, subject, until_ms) in enumerate(scopes):
            order = ErasureOrder(bytes([number]) * 16, tenant, number, start_ms + until_ms)
            node.replica.erasure_orders.add(order.for_subject(subject) if subject else order)
        if then == "an expiry":
            node.replica.erasure_orders.expire([bytes(16)])
        await node.replica.disk.wait_until_durable()
        if then == "a restart":
            node.restart()
        documents = product(["shop", "bank"], [None, ANN, BOB], [100, 101, 200, 300, 400, 401])
        for number, (tenant, subject, at_ms) in enumerate(documents):
            is_covered = any(
                tenant == of_tenant and of_subject in (None, subject) and at_ms <= until_ms
                for of_tenant, of_subject, until_ms in scopes[then == "an expiry" :]
            )
            stored = StoredAttributes(tenant=tenant, subjects=(subject,) if subject else ())
            attributes = encode_attributes(stored)
            create = Create(b"secret", start_ms + at_ms, 0, bytes(32), bytes(16), attributes)
            document_id = uuid7(create.created_at_ms, bytes([number]) * 10)
            encoded, case = encode(document_id, Record(create)), (scopes, tenant, subject, at_ms)
            assert node.replica.erasure_orders.covers_new_document(encoded) == is_covered, case
            node.replica.merge_all([(document_id, encoded)], lambda _: None)
            await node.replica.disk.wait_until_durable()
            record, _ = node.replica.get(document_id)
            assert (record.create is None) == is_covered, case


def indexes_of(orders):
    return (
        orders._by_tenant_and_prefix,
        dict(orders._count_by_tenant),
        orders._urgent_count,
        orders.created_until_ms,
        orders.tenants_created_until_ms,
        [order_id for _, order_id in orders.added_after(0, 100)],
    )


@pytest.mark.parametrize("seed", range(20))
async def test_expiry_leaves_the_indexes_of_the_remaining_orders(seed):
    random, orders = Random(seed), ErasureOrders(memory_engine())
    for number in range(12):
        tenant, until_ms = random.choice(["shop", "bank", "zoo"]), random.randrange(6)
        order = ErasureOrder(bytes([number]) * 16, tenant, 1, until_ms, random.random() < 0.5)
        subject = random.choice([None, ANN, BOB])
        orders.add(order.for_subject(subject) if subject else order)
    while orders.states:
        orders.expire(random.sample([*orders.states], min(3, len(orders.states))))
        expected = ErasureOrders(memory_engine())
        for state in orders.states.values():
            expected.add(state.order)
        assert indexes_of(orders) == indexes_of(expected)


async def test_expiry_of_an_old_order_does_not_visit_the_others():
    orders = ErasureOrders(memory_engine())
    for number in range(1, 50):
        orders.add(order_at(number).for_subject(bytes([number]) * 16))
    # Any access to these states would fail.
    orders.states |= dict.fromkeys([*orders.states][1:])
    orders.expire([order_at(1).id])
    assert len(orders.added_after(0, 100)) == 48


def test_order_without_a_coverage_proves_nothing_and_further_fields_are_ignored():
    """Release 0.5 sends one field less, and must read the orders of this release."""
    fields = [bytes(16), "shop", 1, 2, True, b"abc", bytes(16), 3, False]
    assert msgspec.convert(fields, ErasureOrder).coverage is Coverage.UNKNOWN
    assert msgspec.convert([*fields, 1, "later"], ErasureOrder).coverage is Coverage.TOTAL
