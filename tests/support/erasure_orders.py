"""Documents with subjects, and the erasure orders that remove them from one replica."""

from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.model.erasure_order import ErasureOrder
from kvnode.model.record import Create, Record
from kvnode.topology.ids import uuid7
from tests.support.erasure import NOW_MS

#: The first two share their prefix.
ANN, TWIN, BOB = b"ann" + bytes(13), b"ann" + b"x" * 13, b"bob" + bytes(13)
IDS = [uuid7(NOW_MS, bytes([number]) * 10) for number in range(3)]


def document(*subjects, created_at_ms=NOW_MS):
    attributes = encode_attributes(StoredAttributes(subjects=subjects))
    return Record(Create(b"secret", created_at_ms, 0, bytes(32), bytes(16), attributes))


def order_for(subject_hash, number=0, tenant=""):
    return ErasureOrder(bytes([number]) * 16, tenant, NOW_MS, NOW_MS, True).for_subject(
        subject_hash
    )


async def carry_out(node, order):
    node.replica.erasure_orders.add(order)
    await node.run_erasures()
    return node.requests.executor.poll(order.id)
