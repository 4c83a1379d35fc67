"""A node's Merkle trees, checked against their records."""

from array import array
from functools import reduce
from operator import xor
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.model.codec import LifetimeFamily, encode, lifetime_of
from kvnode.model.record import Record
from kvnode.replica import hashtree
from kvnode.replica.hashtree import (
    FANOUT,
    LeafRange,
    MerkleForest,
    digest_of,
    digests_from_bytes,
    digests_to_bytes,
    leaf_number_of,
)
from kvnode.storage.keys import (
    MERKLE_LEAF_COUNT,
    TimeBucket,
)
from tests.support.records import creates, tombstones

PARTITIONS = 4
WIDTH = MERKLE_LEAF_COUNT // PARTITIONS
#: Records expire in buckets 0 to 2.
BUCKET_MS = 1
#: The first and the last leaf of partitions, and neighbours.
TAILS = [0, 1, WIDTH - 1, WIDTH, 2 * WIDTH - 1, MERKLE_LEAF_COUNT - 1]

ids = st.builds(
    lambda number, tail: bytes([number]) * 14 + tail.to_bytes(2, "big"),
    st.integers(0, 2),
    st.sampled_from(TAILS),
)
records = (
    st.builds(Record, create=creates)
    | st.builds(Record, tombstone=tombstones)
    | st.builds(Record, create=creates, tombstone=tombstones)
)


def place_of(document_id, lifetime):
    if lifetime.family is LifetimeFamily.LASTING:
        return leaf_number_of(document_id)
    partition = leaf_number_of(document_id) // WIDTH
    return TimeBucket(lifetime.family, partition, lifetime.expires_or_purge_at_ms // BUCKET_MS)


def forest_of(told):
    forest = MerkleForest(PARTITIONS, BUCKET_MS)
    for document_id, record in told:
        encoded = encode(document_id, record)
        forest.add_or_remove_record(document_id, encoded, lifetime_of(encoded))
    return forest


#: The queries to run on a forest right after records were added.
QUESTIONS = [
    lambda forest: forest.total_digest,
    lambda forest: forest.root_digest(0, 0, 0),
    lambda forest: forest.digest_of_leaf_range(LeafRange(0, 2)),
    lambda forest: forest.pack_leaf_digests(0, 2),
    lambda forest: forest.differing_leaves(0, array("Q", [0])),
    lambda forest: (forest.set_leaf_digest(0, 5), forest.pack_leaf_digests(0, 1)),
    lambda forest: forest.pop_changed_digests(),
]


@pytest.mark.slow
@given(st.lists(st.tuples(ids, records), max_size=12))
@settings(max_examples=30, deadline=None)
def test_merkle_tree_digests_match_the_stored_records(told):
    """Digests are combined with XOR, so adding a record twice removes it."""
    forest = forest_of(told)
    digests = {}
    changed = set()
    for document_id, record in told:
        encoded = encode(document_id, record)
        place = place_of(document_id, lifetime_of(encoded))
        digests[place] = digests.get(place, 0) ^ digest_of(document_id, encoded)
        changed.add(place)
    held = {place: digest for place, digest in digests.items() if digest}
    leaves = [held.get(tail, 0) for tail in range(MERKLE_LEAF_COUNT)]

    assert forest.total_digest == reduce(xor, held.values(), 0)
    for ask in QUESTIONS:
        asked_before = forest_of(told)
        assert asked_before.total_digest == forest.total_digest
        assert ask(forest_of(told)) == ask(asked_before), "it has not summed what it was told"
    assert {*forest.all_buckets()} == {one for one in held if isinstance(one, TimeBucket)}
    for partition in range(PARTITIONS):
        root = forest.leaf_range_of_partition(partition)
        assert root == LeafRange(partition * WIDTH, WIDTH)
        in_leaves = reduce(xor, leaves[root.first_leaf : root.first_leaf + WIDTH], 0)
        assert forest.digest_of_leaf_range(root) == in_leaves
        numbers = {}
        for family in (LifetimeFamily.EXPIRING, LifetimeFamily.DELETED):
            of_family = {
                number: digest
                for number in range(5)
                if (digest := held.get(TimeBucket(family, partition, number), 0))
            }
            numbers[family] = of_family
            assert forest.oldest_bucket_number(family, partition) == min(of_family, default=None)
            for first in range(4):
                counted = [(one, digest) for one, digest in of_family.items() if one >= first]
                assert [*forest.bucket_numbers_and_digests(family, partition, first)] == counted
                assert forest.bucket_numbers_before(family, partition, first) == [
                    one for one in of_family if one < first
                ]
        for firsts in ((0, 0), (1, 2), (2, 1), (3, 3)):
            expected = in_leaves
            for first, of_family in zip(firsts, numbers.values(), strict=True):
                expected ^= reduce(xor, [of_family[one] for one in of_family if one >= first], 0)
            assert forest.root_digest(partition, *firsts) == expected

    found = forest.pop_changed_digests()
    assert {place for places in found for place, _ in places} == changed
    assert all(digest == held.get(place, 0) for places in found for place, digest in places)
    assert forest.pop_changed_digests() == ([], [])

    packed = forest.pack_leaf_digests(WIDTH - 1, 2)
    assert digests_from_bytes(packed) == leaves[WIDTH - 1 : WIDTH + 1]
    assert digests_to_bytes(leaves[WIDTH - 1 : WIDTH + 1]) == packed
    others = array("Q", leaves[WIDTH - 1 : WIDTH + 2])
    assert forest.differing_leaves(WIDTH - 1, others) == []
    others[1] ^= 1
    assert forest.differing_leaves(WIDTH - 1, others) == [WIDTH]
    with pytest.raises(ValueError, match="not a multiple of 8"):
        digests_from_bytes(packed[1:])


#: Used when the native core is not built.
test_forest_digests_match_without_the_native_core = patch.object(
    hashtree, "add_leaves", hashtree._xor_records_into_leaves
)(test_merkle_tree_digests_match_the_stored_records)


def test_large_batch_is_hashed_in_chunks(monkeypatch):
    """Otherwise all its records would wait in memory, and hashing them would block the loop."""
    monkeypatch.setattr(hashtree, "_UNHASHED_RECORDS_MAX", 3)
    forest = MerkleForest(PARTITIONS, BUCKET_MS)
    waiting = []
    for number in range(5):
        forest.add_or_remove_non_expiring_records([bytes([number]) * 100])
        waiting.append(len(forest._unhashed_record_headers))
    assert waiting == [1, 2, 0, 1, 2]


def test_children_of_a_merkle_node_divide_its_leaf_range_evenly():
    for width in (1, 2, FANOUT // 2, FANOUT, 2 * FANOUT, MERKLE_LEAF_COUNT):
        firsts = LeafRange(3, width).first_leaves_of_children()
        if width == 1:
            assert not firsts
            continue
        assert len(firsts) == min(width, FANOUT)
        leaves = [leaf for first in firsts for leaf in range(first, first + firsts.step)]
        assert leaves == [*range(3, 3 + width)]


@pytest.mark.slow
@given(st.sets(st.integers(0, MERKLE_LEAF_COUNT - 1), max_size=5), st.sampled_from([1, 4, 512]))
def test_descending_into_differing_children_finds_exactly_the_differing_leaves(tails, partitions):
    ours, theirs = MerkleForest(partitions, BUCKET_MS), MerkleForest(partitions, BUCKET_MS)
    for at, tail in enumerate(sorted(tails)):
        row = bytes(14) + tail.to_bytes(2, "big") + b"header"
        (ours if at % 2 else theirs).add_or_remove_non_expiring_records([row])
    spans, found = [*map(ours.leaf_range_of_partition, range(partitions))], set()
    while spans:
        span = spans.pop()
        if span.leaf_count == 1:
            found.add(span.first_leaf)
        spans += ours.differing_children(span, theirs.child_digests(span))
    assert found == tails


def test_wrong_number_of_child_digests_is_rejected():
    forest = MerkleForest(PARTITIONS, BUCKET_MS)
    with pytest.raises(ValueError, match="shorter"):
        forest.differing_children(forest.leaf_range_of_partition(0), [0] * (FANOUT - 1))


@given(
    st.lists(st.tuples(st.integers(0, 6), st.integers(0, 3))), st.integers(0, 7), st.integers(0, 7)
)
@settings(max_examples=60, deadline=None)
def test_digest_of_a_range_of_buckets_is_the_xor_of_its_changes(changes, first, stop):
    forest, family = MerkleForest(PARTITIONS, BUCKET_MS), LifetimeFamily.DELETED
    for at, (number, digest) in enumerate(changes):
        forest.xor_into_bucket_digest(TimeBucket(family, 1, number), digest, sealed=at % 3 > 0)
    in_range = [digest for number, digest in changes if first <= number < stop]
    assert forest.digest_of_buckets(family, 1, first, stop) == reduce(xor, in_range, 0)
    assert all(map(forest.digest_of_bucket, forest.all_buckets()))
