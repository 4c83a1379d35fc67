"""Node keys wrap every sealing key, and are never printed."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.storage.sealing.node_keys import (
    NOT_WRAPPED,
    NodeKey,
    NodeKeys,
)
from kvnode.storage.sealing.pages import (
    KEYS_PER_PAGE,
    Trailer,
    decode_trailer,
    encode_page,
    next_generation,
)

FREE = bytes(16)
A, B = b"a" * 32, b"b" * 32
node_keys = st.binary(min_size=32, max_size=32).map(NodeKey)


@given(node_keys, st.lists(st.just(FREE) | st.randoms().map(lambda r: b"k" + r.randbytes(15))))
def test_wrapping_hides_each_key_and_leaves_free_slots_free(key, secrets):
    wrapped = key.wrap(b"".join(secrets))
    slots = [wrapped[at : at + 16] for at in range(0, len(wrapped), 16)]
    assert [a == b for a, b in zip(slots, secrets, strict=True)] == [s == FREE for s in secrets]
    assert [key.unwrap(slot) for slot in slots] == secrets


def test_truncated_slot_does_not_disturb_the_next_one():
    key = NodeKey(bytes(32))
    assert (key.unwrap(b"short"), key.unwrap(key.wrap(b"k" * 16))) == (b"", b"k" * 16)


@given(st.lists(node_keys | st.just(NOT_WRAPPED), max_size=5))
def test_generations_increase_and_each_page_names_its_key(keys):
    generation = 0
    for key in keys:
        before, generation = generation, next_generation(generation, key)
        trailer = Trailer(b"file id ", 7, generation, 3, key.id)
        assert decode_trailer(encode_page([FREE] * KEYS_PER_PAGE, trailer, key)) == trailer
        assert generation > before


def test_derived_key_is_last_and_no_key_is_printed():
    keys = NodeKeys(bytes(32), own := [*map(NodeKey, (A, B, A))])
    assert keys.in_order(wraps=True) == (*own[:2], keys.derived, NOT_WRAPPED)
    assert repr(keys.own) == f"({own[0].name}, {own[1].name})"


def test_two_keys_with_one_name_are_rejected():
    first, second = NodeKey(A), NodeKey(B)
    second.id = first.id
    with pytest.raises(ValueError, match=f"two keys have the name {first.name}"):
        NodeKeys(None, [first, second])
