"""During repair, a replica reports exactly the records that it has, for any page size."""

from itertools import product
from random import Random
from types import SimpleNamespace

import pytest

from kvnode.model.codec import LifetimeFamily, encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.hashtree import LeafRange, digests_from_bytes, leaf_number_of
from kvnode.replica.lifecycle import PurgeState
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import TREE_NODES_PER_REQUEST_MAX, Tree
from kvnode.rpc.schema import parse_fields
from kvnode.services.repair import tree_reader
from kvnode.services.repair.tree_reader import (
    MerkleTreeReader,
    decode_leaf_range,
    encode_tree_segment,
)
from kvnode.storage.keys import MERKLE_LEAF_COUNT, TimeBucket, record_key
from kvnode.topology.ids import DocumentId
from tests.support.owners import LoopClock, Owner

PARTITIONS = 4
HOUR_MS = 3_600_000
#: Leaves with several records, and the last one.
TAILS = [b"\x00\x00", b"\x00\x01", b"\xff\xff"]


async def _filled(seed):
    """Return a replica with records of all families, some corrupt, and its intact records."""
    random, owner = Random(seed), Owner(LoopClock(), PARTITIONS)
    sound = {}
    for number in range(60):
        document_id = DocumentId(random.randbytes(14) + random.choice(TAILS))
        ends_ms = random.choice([5, 6]) * HOUR_MS
        family = random.choice([*LifetimeFamily])
        record = Record(
            Create(
                b"%d" % number, 1, ends_ms if family is LifetimeFamily.EXPIRING else 0, b"c" * 32
            ),
            Tombstone(2, ends_ms) if family is LifetimeFamily.DELETED else None,
        )
        owner.join(document_id, record)
        sound[document_id] = encode(document_id, record)
    await owner.replica.disk.wait_until_durable()
    for document_id in random.sample([*sound], 6):
        owner.disk.values[record_key(document_id)] = b"damaged"
        del sound[document_id]
    return owner, sound


@pytest.mark.parametrize("page", [1, 2, 5, 2000])
@pytest.mark.parametrize("seed", range(3))
async def test_paginated_listing_for_anti_entropy_returns_intact_records_in_key_order(
    seed, page, monkeypatch
):
    monkeypatch.setattr(tree_reader, "PAGE_ENTRIES", page)
    owner, sound = await _filled(seed)
    reader, random = MerkleTreeReader(owner.replica), Random(seed)
    forest = owner.replica.records.forest
    found = {}
    for place in [
        LeafRange(0, 1),
        LeafRange(1, 1),
        LeafRange(MERKLE_LEAF_COUNT - 1, 1),
        *forest.all_buckets(),
    ]:
        entries, after = {}, b""
        while some := reader.read_record_page(place, after, None)[0]:
            assert len(some) <= page
            entries |= some
            after = list(some)[-1]
        ids = list(entries)
        assert ids == sorted(ids, key=record_key)
        assert entries == {one: sound[one] for one in ids}
        assert not isinstance(place, LeafRange) or {place.first_leaf}.issuperset(
            map(leaf_number_of, ids)
        )
        assert not found.keys() & set(ids)
        found |= dict.fromkeys(ids)
        bounds = sorted(random.choices([b"", *ids], k=2), key=record_key)
        for first, last in (bounds, (b"", None)):
            upto = last or None
            expected = [
                one
                for one in ids
                if (not first or record_key(one) > record_key(first))
                and (upto is None or record_key(one) <= record_key(upto))
            ]
            within, stopped_at = reader.read_record_page(place, first, upto)
            assert list(within.items()) == [(one, sound[one]) for one in expected[:page]]
            assert stopped_at == (expected[page - 1] if len(expected) >= page else None)
    assert found.keys() == sound.keys()


async def _ask(owner, op, *fields):
    heard = []
    owner.serve(op, list(fields), heard.append)
    await owner.replica.disk.wait_until_durable()
    await owner.replica.disk.wait_until_durable()
    (answer,) = heard
    return answer


async def test_merkle_root_comparison_reports_the_partitions_that_differ_or_are_fenced():
    owner, _ = await _filled(1)
    replica, reader = owner.replica, MerkleTreeReader(owner.replica)
    replica.states.set_purge_state(2, PurgeState(5, 5, 99))

    def rows():
        purges = [replica.lifecycle.purge_state(one) for one in range(PARTITIONS)]
        return [
            [
                one,
                state.purged_up_to_bucket,
                state.newest_purged_deletion_ms,
                reader.root_digest(one),
            ]
            for one, state in enumerate(purges)
        ]

    assert await _ask(owner, Op.COMPARE, 0, rows()) == [[]]
    asked = rows()
    asked[1][3] ^= 1
    assert await _ask(owner, Op.COMPARE, 0, asked) == [[[*rows()[1], False]]]
    replica.states.set_fenced(3, True)
    replica.states.leased_until_s[0] = 0.0
    asked = rows()
    doubted = [[*rows()[0], True], [*rows()[3], True]]
    assert await _ask(owner, Op.COMPARE, 0, asked) == [doubted]
    # The peer's purge progress is behind or ahead.
    replica.states.leased_until_s[0] = 1e9
    asked = rows()
    asked[2][1] = 4
    asked[1][1:3] = 6, 77
    answer = (await _ask(owner, Op.COMPARE, 0, asked[:3]))[0]
    assert [*rows()[2], False] in answer
    state = replica.lifecycle.purge_state(1)
    assert (state.purged_up_to_bucket, state.newest_purged_deletion_ms, state.fenced) == (
        6,
        77,
        True,
    )


async def test_replica_returns_digests_of_merkle_subtrees_and_unpurged_buckets():
    owner, _ = await _filled(2)
    forest = owner.replica.records.forest
    span = forest.leaf_range_of_partition(0)
    (packed,) = await _ask(owner, Op.TREE, [[span.first_leaf, span.leaf_count]])
    firsts = span.first_leaves_of_children()
    digests = [forest.digest_of_leaf_range(LeafRange(first, firsts.step)) for first in firsts]
    assert list(digests_from_bytes(packed[0])) == digests
    most = [[0, 1]] * TREE_NODES_PER_REQUEST_MAX
    assert len((await _ask(owner, Op.TREE, most))[0]) == len(most)
    with pytest.raises(ValueError, match="of length <= 4096"):
        await _ask(owner, Op.TREE, [*most, [0, 1]])
    for partition in range(PARTITIONS):
        owner.replica.states.set_purge_state(partition, PurgeState(partition + 4, 9, 1))
        (rows,) = await _ask(owner, Op.BUCKETS, partition, 0)
        firsts = {LifetimeFamily.EXPIRING: 0, LifetimeFamily.DELETED: partition + 4}
        assert {TimeBucket(LifetimeFamily(row[0]), partition, row[1]): row[2] for row in rows} == {
            one: forest.digest_of_bucket(one)
            for one in forest.all_buckets()
            if one.partition == partition and one.number >= firsts[one.family]
        }


@pytest.mark.parametrize(
    ("op", "fields"),
    [
        (Op.COMPARE, [0, [[PARTITIONS, 0, 0, 0]]]),
        (Op.COMPARE, [-1, []]),
        (Op.BUCKETS, [PARTITIONS, 0]),
        (Op.PAGE, [[LifetimeFamily.DELETED, PARTITIONS, 0], b""]),
        (Op.PAGE, [[LifetimeFamily.DELETED, 0, 1 << 48], b""]),
        (Op.PAGE, [[LifetimeFamily.DELETED, 0, -1], b""]),
        (Op.PAGE, [[LifetimeFamily.DELETED, 0], b""]),
        (Op.PAGE, [[7, 0, 0], b""]),
        (Op.PAGE, [[0, 0, 1], b"no id"]),
        (Op.PAGE, ["abc", b""]),
    ],
)
async def test_replica_rejects_malformed_repair_requests(op, fields):
    handlers = MerkleTreeReader(Owner(LoopClock(), PARTITIONS).replica).handlers()
    with pytest.raises((TypeError, ValueError), match=r"."):
        handlers[op](SimpleNamespace(), 1, 1.0, fields)


async def test_rejects_a_leaf_range_that_is_not_a_merkle_subtree():
    widths = [1 << power for power in range(MERKLE_LEAF_COUNT.bit_length())]
    ends = range(MERKLE_LEAF_COUNT - 2, MERKLE_LEAF_COUNT + 2)
    parts = [*range(-2, 9), MERKLE_LEAF_COUNT // 2, *ends, None, "1", 2.0]
    for raw in [*map(list, product(parts, repeat=2)), [], [1], [0, 1, 1], "12"]:
        is_one = isinstance(raw, list) and len(raw) == 2 and all(type(part) is int for part in raw)
        if is_one and raw[1] in widths and raw[0] in range(0, MERKLE_LEAF_COUNT, raw[1]):
            assert encode_tree_segment(decode_leaf_range(raw)) == (0, *raw)
        else:
            with pytest.raises(ValueError, match=r"."):
                decode_leaf_range(parse_fields([[raw]], Tree).branches[0])
    reader = MerkleTreeReader(Owner(LoopClock(), PARTITIONS).replica)
    last = TimeBucket(LifetimeFamily.DELETED, PARTITIONS - 1, (1 << 48) - 1)
    for bucket in (last, TimeBucket(LifetimeFamily.EXPIRING, 0, 0)):
        assert reader.decode_tree_segment(encode_tree_segment(bucket)) == bucket
