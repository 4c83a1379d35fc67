"""Node keys wrap every sealing key, and a list is read as people save it or is rejected."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.storage.sealing.node_keys import (
    LISTED_KEYS_MAX,
    NOT_WRAPPED,
    NodeKey,
    NodeKeys,
    parse_key_list,
)
from kvnode.storage.sealing.pages import (
    KEYS_PER_PAGE,
    Trailer,
    decode_trailer,
    encode_page,
    next_generation,
)

FREE = bytes(16)
A, B = "a1" * 32, "b2" * 32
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


@pytest.mark.parametrize(
    "text", [f"{A}\n{B}\n", f"{A}\n{B}", f"\ufeff{A}\r\n{B}\r\n", f"\n {A.upper()} \n\n{B}\n\n"]
)
def test_list_is_read_however_it_was_saved(text):
    assert parse_key_list(text) == [NodeKey(bytes.fromhex(A)), NodeKey(bytes.fromhex(B))]


@pytest.mark.parametrize(
    "text", ["", "\n", A[:-1], A + "0", f"{A}\n# old", f"{A} {B}", f"{A}\n" * (LISTED_KEYS_MAX + 1)]
)
def test_any_other_list_is_rejected_without_quoting_it(text):
    with pytest.raises(ValueError, match=r"line \d is not a key|must have 1 to") as raised:
        parse_key_list(text)
    assert A[:8] not in str(raised.value)


def test_derived_key_is_last_and_no_key_is_printed():
    keys = NodeKeys(bytes(32), own := parse_key_list(f"{A}\n{B}\n{A}"))
    assert keys.in_order(wraps=True) == (*own[:2], keys.derived, NOT_WRAPPED)
    assert repr(keys.own) == f"({own[0].name}, {own[1].name})"


def test_two_keys_with_one_name_are_rejected():
    first, second = parse_key_list(f"{A}\n{B}")
    second.id = first.id
    with pytest.raises(ValueError, match=f"two keys have the name {first.name}"):
        NodeKeys(None, [first, second])
