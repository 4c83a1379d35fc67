"""The core summarises records as Python does."""

from array import array
from os import urandom
from time import process_time

from hypothesis import given
from hypothesis import strategies as st

from kvnode.model.codec import HEADER_BYTES
from kvnode.native import core
from kvnode.replica.hashtree import _xor_records_into_leaves
from kvnode.storage.keys import MERKLE_LEAF_COUNT
from kvnode.topology.ids import uuid7
from tests.native.building import needs_core

pytestmark = needs_core


@given(st.lists(st.binary(min_size=16 + HEADER_BYTES, max_size=16 + HEADER_BYTES), max_size=9))
def test_core_and_python_compute_identical_merkle_leaves(rows):
    found = []
    for add in (_xor_records_into_leaves, core.add_leaves):
        leaves, roots, changed = (
            array("Q", bytes(8 * MERKLE_LEAF_COUNT)),
            array("Q", bytes(8 * 16)),
            {},
        )
        found.append((add(rows, leaves, roots, changed), leaves, roots, changed))
    assert found[0] == found[1]


def test_adversarial_ids_do_not_slow_down_the_id_filter():
    """Otherwise any client that may delete could stall all creates."""
    took_s = []
    for end in urandom, bytes:
        ids, id_filter = [uuid7(number, end(10)) for number in range(1, 20_000)], core.IdFilter(0)
        began_s = process_time()
        for one in ids:
            id_filter.add(one)
        took_s.append(process_time() - began_s)
    assert took_s[1] < 10 * took_s[0]
