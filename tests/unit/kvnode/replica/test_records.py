"""A node's record store and all data derived from it, checked against a dictionary.

Records are added, changed, removed and corrupted in any order. Every public function must then
agree with the dictionary, both before and after a restart.
"""

import asyncio
from functools import reduce
from itertools import combinations_with_replacement
from operator import xor
from random import Random

import pytest

from kvnode.errors import CorruptRecord
from kvnode.model.codec import LifetimeFamily, encode, lifetime_of
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.hashtree import LeafRange, digest_of, leaf_number_of
from kvnode.replica.records import RecordStore
from kvnode.storage.keys import (
    RECORD_PREFIX,
    UNSEALED_DIGEST_PREFIX,
    UNSEALED_TOTALS_KEY,
    TimeBucket,
    document_id_of,
    merkle_leaf_change_key,
    record_key,
)
from kvnode.topology.ids import DocumentId, is_secret_id, partition_of, secret_id, uuid7
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk
from tests.support.old_rows import changes_to_format_7
from tests.support.replicas import erasure_marks_of, memory_engine, seeded_entropy

PARTITIONS = 2
BUCKET_MS = 10
#: Ids at partition boundaries, with two documents in most leaves.
TAILS = [0, 1, 0x7FFF, 0x8000, 0xFFFF]
STEPS = 120


class Store:
    def __init__(self, random, checksum=b"c" * 32):
        self.checksum = checksum
        self.random, self.entropy = random, seeded_entropy()
        self.disk = MemoryDisk()
        self.held = {}
        minted = [
            uuid7(number, bytes(8) + TAILS[number % 5].to_bytes(2, "big")) for number in range(9)
        ]
        keyed = [DocumentId(bytes([number]) * 14 + b"\0\1") for number in range(3)]
        secrets = [secret_id(number, bytes(10)) for number in range(2)]
        self.ids = [*minted, *keyed, *secrets]
        self.start()

    def start(self):
        self.loop = HandCrankedLoop()
        self.engine = memory_engine(self.loop, self.disk)
        self.records = self.new_record_store()
        assert self.records.load_from_disk(), "the hash trees belong to the records"

    def new_record_store(self):
        marks = erasure_marks_of(self.engine)
        return RecordStore(self.engine, marks, self.entropy, PARTITIONS, BUCKET_MS)

    def change_some(self):
        for _ in range(self.random.choice([1, 1, 5])):
            self.random.choice([self.put, self.put, self.put, self.remove, self.forget])()

    def unsealed_digest_rows(self):
        prefixes = UNSEALED_DIGEST_PREFIX, UNSEALED_TOTALS_KEY
        return {key: value for key, value in self.disk.values.items() if key.startswith(prefixes)}

    def drawn(self, document_id):
        """Return a random record of any family. Few end times are used, so some coincide."""
        draw = self.random.choice
        checksum = b"s" * 32 if is_secret_id(document_id) else self.checksum
        create = Create(draw([b"", b"x"]), 1, draw([0, 5, 9, 10, 25]), checksum)
        times_ms = draw([3, 4]), draw([9, 10, 25])
        tombstone, erasing = Tombstone(*times_ms), Tombstone(*times_ms, True)
        parts = draw([(create, None), (create, tombstone), (None, tombstone), (None, erasing)])
        return encode(document_id, Record(*parts))

    def put(self):
        document_id = self.random.choice(self.ids)
        encoded, before = (
            self.drawn(document_id),
            self.records.get_including_uncommitted(document_id),
        )
        assert before == self.held.get(document_id)
        self.records.put(document_id, encoded, lifetime_of(encoded), before)
        self.held[document_id] = encoded
        assert self.records.get_including_uncommitted(document_id) == encoded

    def remove(self):
        if self.held:
            document_id = self.random.choice([*self.held])
            self.records.remove(document_id, self.held.pop(document_id))
            assert self.records.get_including_uncommitted(document_id) is None

    def forget(self):
        """Remove records as if handed over to other nodes, whether or not they are stored here."""
        gone = self.random.sample(self.ids, 4)
        self.records.remove_transferred_records(gone)
        for document_id in gone:
            self.held.pop(document_id, None)

    def damage(self):
        """Corrupt some records, then replace, remove or forget them, and scrub."""
        self.loop.run_all()
        damaged = self.random.sample([*self.held], min(3, len(self.held)))
        for document_id in damaged:
            self.disk.apply({record_key(document_id): b"damaged"})
        self.start()
        forgotten = []
        for document_id in damaged:
            bucket = bucket_of(document_id, self.held.pop(document_id))
            how = self.random.randrange(3)
            if how == 0:
                self.held[document_id] = self.drawn(document_id)
                self.records.replace_corrupt(document_id, self.held[document_id])
            elif how == 1 and bucket is not None:
                self.records.remove_corrupt(document_id, bucket)
            else:
                forgotten.append(document_id)
            self.restart()
        self.records.remove_transferred_records(forgotten)
        self.restart()
        self.scrub()

    def scrub(self):
        """Correct the digests of all leaves and of all known buckets."""
        before = dict(self.held)
        self.put()
        for document_id, encoded in before.items() ^ self.held.items():
            assert not self.records.correct_leaf_digest(leaf_number_of(document_id), 1), "in flight"
            if bucket := bucket_of(document_id, encoded):
                assert not self.records.correct_bucket_digest(bucket, 1), "in flight"
        self.loop.run_all()
        leaves, buckets = self.digests()
        for tail in TAILS:
            digest, found = (
                leaves.get(tail, 0),
                self.records.forest.digest_of_leaf_range(LeafRange(tail, 1)),
            )
            assert self.records.correct_leaf_digest(tail, digest) == (found != digest)
            self.restart()
            assert self.records.forest.digest_of_leaf_range(LeafRange(tail, 1)) == digest
        for bucket in self.records.forest.all_buckets():
            digest, found = buckets.get(bucket, 0), self.records.forest.digest_of_bucket(bucket)
            assert self.records.correct_bucket_digest(bucket, digest) == (found != digest)
            self.restart()
            assert self.records.forest.digest_of_bucket(bucket) == digest

    def restart(self):
        counts = self.records.count, self.records.deleted_count
        self.loop.run_all()
        self.start()
        assert (self.records.count, self.records.deleted_count) == counts

    def digests(self):
        leaves = {}
        buckets = {}
        for document_id, encoded in self.held.items():
            digest, bucket = digest_of(document_id, encoded), bucket_of(document_id, encoded)
            if bucket is None:
                tail = leaf_number_of(document_id)
                leaves[tail] = leaves.get(tail, 0) ^ digest
            else:
                buckets[bucket] = buckets.get(bucket, 0) ^ digest
        return leaves, buckets

    def check(self):
        records, forest = self.records, self.records.forest
        deleted = [
            one for one in self.held.values() if lifetime_of(one).family is LifetimeFamily.DELETED
        ]
        assert (records.count, records.deleted_count) == (len(self.held), len(deleted))
        leaves, buckets = self.digests()
        assert {one: forest.digest_of_bucket(one) for one in forest.all_buckets()} == buckets
        assert [forest.digest_of_leaf_range(LeafRange(tail, 1)) for tail in TAILS] == [
            leaves.get(tail, 0) for tail in TAILS
        ]
        assert forest.total_digest == reduce(xor, [*leaves.values(), *buckets.values()], 0)
        for document_id in self.ids:
            encoded = self.held.get(document_id)
            assert (
                records.get_durable(document_id)
                == records.get_including_uncommitted(document_id)
                == encoded
            )
            bucket = bucket_of(document_id, encoded) if encoded is not None else None
            assert records.find_bucket_in_expiry_index(document_id) == bucket
        in_order = sorted(self.held.items(), key=lambda one: record_key(one[0]))
        for span in (
            LeafRange(0, 1 << 16),
            forest.leaf_range_of_partition(0),
            forest.leaf_range_of_partition(1),
            LeafRange(1, 1),
        ):
            inside = [
                one
                for one in in_order
                if span.first_leaf <= leaf_number_of(one[0]) < span.first_leaf + span.leaf_count
            ]
            assert (
                in_pages(lambda after, span=span: records.records_in_leaf_range(span, after, 2))
                == inside
            )
        for bucket in buckets:
            inside = [
                (document_id, lifetime_of(encoded).deleted_at_ms)
                for document_id, encoded in in_order
                if bucket_of(document_id, encoded) == bucket
            ]
            assert (
                in_pages(lambda after, one=bucket: records.expiry_entries_in_bucket(one, after, 2))
                == inside
            )
        self.check_sizes()

    def check_sizes(self):
        """Check that compacting partitions covers their records and nothing else."""
        for first, last in combinations_with_replacement(range(PARTITIONS), 2):
            size_bytes = sum(
                len(key) + len(value)
                for key, value in self.disk.values.items()
                if key.startswith(RECORD_PREFIX)
                and first <= partition_of(document_id_of(key), PARTITIONS) <= last
            )
            assert asyncio.run(self.records.compact(first, last)) == size_bytes


def bucket_of(document_id, encoded):
    """Return a record's bucket, or None if it is neither expiring nor deleted."""
    lifetime = lifetime_of(encoded)
    if lifetime.family is LifetimeFamily.LASTING:
        return None
    partition = partition_of(document_id, PARTITIONS)
    return TimeBucket(lifetime.family, partition, lifetime.expires_or_purge_at_ms // BUCKET_MS)


def in_pages(read):
    found = []
    while page := read(found[-1][0] if found else b""):
        found += page
    return found


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_counts_indexes_and_digests_match_the_reference_model(seed):
    random = Random(seed)
    store = Store(random)
    for step in range(STEPS):
        if step == STEPS // 4:
            store.disk.apply(changes_to_format_7(store.disk.values))
            assert not store.unsealed_digest_rows()
            store.start()
        store.change_some()
        if random.random() < 0.3:
            store.damage()
        store.loop.run_all()
        store.check()
        store.start()
        store.check()
    for _ in store.records.rebuild_indexes():
        pass
    store.check()
    store.restart()
    store.check()


@pytest.mark.parametrize("seed", range(3))
def test_unsealed_digests_do_not_depend_on_the_content_of_documents(seed):
    stores = [Store(Random(seed), checksum=byte * 32) for byte in (b"a", b"b")]
    row_counts = set()
    for _ in range(STEPS):
        for store in stores:
            store.change_some()
            store.loop.run_all()
        first, second = (store.unsealed_digest_rows() for store in stores)
        assert first == second
        row_counts.add(len(first))
    assert max(row_counts) > 3


@pytest.mark.parametrize("seed", range(3))
def test_start_notices_the_loss_of_any_row_with_a_digest(seed):
    store = Store(Random(seed))
    while len(store.unsealed_digest_rows()) < 3:
        store.change_some()
        store.loop.run_all()
    for key, value in [*store.disk.values.items()]:
        if key.startswith((b"t", b"n", UNSEALED_DIGEST_PREFIX, UNSEALED_TOTALS_KEY)):
            store.disk.apply({key: None})
            assert not store.new_record_store().load_from_disk()
            store.disk.apply({key: value})


@pytest.mark.parametrize("stored", range(6))
def test_creating_a_new_document_needs_no_disk_lookup(stored):
    """Every create looks up an absent id. In this test, a disk lookup would fail."""
    store = Store(Random(0))
    for document_id in store.ids[:stored]:
        encoded = store.drawn(document_id)
        store.records.put(document_id, encoded, lifetime_of(encoded), None)
    store.restart()
    new, old, keyed = uuid7(1000, bytes(10)), uuid7(0, b"\1" * 10), bytes(16)
    looks = [store.records.get_durable, store.records.get_including_uncommitted]
    store.disk.damaged = {record_key(new), record_key(old), record_key(keyed)}
    for look in looks:
        assert look(new) is None
        for unsure in (old, keyed):
            with pytest.raises(CorruptRecord):
                look(unsure)
    pages = 1
    while store.records.load_next_page_into_id_filter(2):
        pages += 1
    assert pages == stored // 2 + 1
    assert not store.records.load_next_page_into_id_filter(2)
    for look in looks:
        assert look(keyed) is None


def test_tree_rebuild_skips_corrupt_records():
    """The scrub finds and replaces them later. Until then they are counted."""
    store = Store(Random(0))
    for document_id in store.ids:
        store.held[document_id] = store.drawn(document_id)
        encoded = store.held[document_id]
        store.records.put(document_id, encoded, lifetime_of(encoded), None)
    store.loop.run_all()
    for document_id in store.ids[:3]:
        damaged = store.held.pop(document_id)[:-1] + b"?"
        store.disk.apply({record_key(document_id): damaged})
    store.disk.apply({merkle_leaf_change_key(0): b"\xff" * 18})
    assert not store.records.load_from_disk(), "no batch has such a number"
    for _ in store.records.rebuild_indexes():
        assert len(store.engine._pending) <= 1, "it waits in time if the disk is slow"
        store.loop.run_all()
        interrupted = store.new_record_store()
        assert not interrupted.load_from_disk(), "the next start begins again"
        store.engine.set_before_commit_hook(store.records._write_digests_and_totals)
    assert store.records.count == len(store.ids)
    for document_id in store.ids[:3]:
        bucket = store.records.find_bucket_in_expiry_index(document_id)
        store.records.remove_corrupt(document_id, bucket)
    leaves, buckets = store.digests()
    assert store.records.forest.total_digest == reduce(xor, [*leaves.values(), *buckets.values()])
    store.restart()


@pytest.mark.parametrize("seed", range(5))
def test_corrupt_records_stay_in_their_buckets_when_the_trees_are_rebuilt(seed):
    """Once its other copies have expired, only the sweep can remove a corrupt record."""
    store = Store(Random(seed))
    for document_id in store.ids:
        encoded = store.held[document_id] = store.drawn(document_id)
        store.records.put(document_id, encoded, lifetime_of(encoded), None)
    store.loop.run_all()
    buckets = {one: bucket_of(one, encoded) for one, encoded in store.held.items()}
    corrupt = [document_id for document_id in store.ids if buckets[document_id]][::2]
    store.disk.apply(dict.fromkeys(map(record_key, corrupt), b"damaged"))
    for _ in store.records.rebuild_indexes():
        pass
    store.restart()
    assert {one: store.records.find_bucket_in_expiry_index(one) for one in store.ids} == buckets
    for document_id in corrupt:
        store.records.remove_corrupt(document_id, buckets[document_id])
        del store.held[document_id]
    store.restart()
    store.check()


def test_tombstone_restored_after_corruption_is_indexed_again():
    """A replica that missed the delete has sent its live copy in the meantime.

    Regression: the bucket looked empty, so the tombstone stayed forever and blocked purges.
    """
    store = Store(Random(0))
    document_id, create = store.ids[0], Create(b"", 1, 0, b"c" * 32)
    live, deleted = (
        encode(document_id, Record(create, tombstone)) for tombstone in (None, Tombstone(3, 25))
    )
    store.records.put(document_id, deleted, lifetime_of(deleted), None)
    store.loop.run_all()
    store.disk.apply({record_key(document_id): b"damaged"})
    store.records.replace_corrupt(document_id, live)
    store.records.put(document_id, deleted, lifetime_of(deleted), live)
    assert store.records.find_bucket_in_expiry_index(document_id) == TimeBucket(
        LifetimeFamily.DELETED, 0, 2
    )
