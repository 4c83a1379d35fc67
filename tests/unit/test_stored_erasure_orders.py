"""A replica's erasure orders outlast a restart, and filter the copies that they cover."""

import pytest

from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.model.codec import decode, encode
from kvnode.model.erasure_order import ErasureOrder
from kvnode.model.record import Create, Record
from kvnode.storage.keys import ERASURE_ORDER_PREFIX
from kvnode.topology.ids import uuid7
from tests.support.owners import virtually
from tests.unit.test_generations import ID, Voter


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
async def test_old_covered_copy_becomes_a_tombstone_unless_its_key_may_have_been_reused(has_key):
    node, document_id = Voter(), ID if has_key else uuid7(1, bytes(10))
    node.clock.began_ms += 2 * node.replica.lifecycle.retention_ms
    node.restart()
    node.replica.erasure_orders.add(order_at(2))
    attributes = encode_attributes(StoredAttributes(tenant="shop"))
    copy = encode(document_id, Record(Create(b"secret", 1, 0, bytes(32), bytes(16), attributes)))
    filtered = node.replica.erasure_filter.filter_copy(document_id, copy)
    assert filtered is None if has_key else decode(document_id, filtered).tombstone.erased
