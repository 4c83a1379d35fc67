"""Batch merges on a replica, and replicas whose disk is corrupt or nearly full."""

from contextlib import nullcontext
from itertools import product
from unittest.mock import patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvnode.errors import CorruptBlock, DiskLow, ReadFailed, StoreError
from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.model.codec import LifetimeFamily, encode, lifetime_of, verify
from kvnode.model.erasure_order import ErasureOrder
from kvnode.model.record import Create, Record, Tombstone
from kvnode.model.subjects import SUBJECT_PREFIX_BYTES
from kvnode.native import core
from kvnode.replica import hashtree, id_filter
from kvnode.replica import records as stored
from kvnode.replica.lifecycle import PurgeState
from kvnode.rpc.response_types import FetchResult
from kvnode.storage.keys import (
    DUE_BUCKET_PREFIX,
    EXPIRY_INDEX_PREFIX,
    MERKLE_LEAF_CHANGES_PREFIX,
    PENDING_ERASURE_PREFIX,
    document_id_of,
    record_key,
)
from kvnode.storage.sealing.values import SEALED_PREFIXES, has_content
from kvnode.topology.ids import secret_id, uuid7
from tests.native.building import needs_core
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk
from tests.support.records import records_of_both_versions as records
from tests.support.replicas import memory_engine, new_replica

PARTITIONS = 2
#: Ids in partition 0, which this node owns, and one id in partition 1, which it does not.
MINTED = [uuid7(5 + number, bytes(9) + bytes([number])) for number in range(4)]
KEYED = bytes(16)
FOREIGN = uuid7(5, bytes(8) + b"\xff\xff")

LASTING = Record(Create(b"x", 1, 0, bytes(32)))
#: Newer than all purged records.
NEW = MINTED[0], Record(Create(b"x", 10**12, 0, bytes(32))), None
#: Two of these records expire in the same bucket.
WITH_TTL = [
    (document_id, Record(Create(b"x", 10**12, ends_ms, bytes(32))), None)
    for document_id, ends_ms in zip(MINTED, (10**13, 10**13, 10**14, 1), strict=True)
]
WITH_ATTRIBUTES = MINTED[0], Record(Create(b"x", 10**12, 0, bytes(32), attributes=b"a")), None
ANN = bytes(16)
OF_ANN = Create(
    b"x", 10**12, 10**13, bytes(32), attributes=encode_attributes(StoredAttributes(subjects=(ANN,)))
)
WITH_SUBJECT = MINTED[0], Record(OF_ANN), None
ERASURE = Record(tombstone=Tombstone(10**12 + 1, 10**13, True))
SECRET = secret_id(5, bytes(10))
DELETION = MINTED[0], Record(tombstone=Tombstone(2, 3)), None

batches = st.lists(
    st.tuples(st.sampled_from([*MINTED, KEYED, FOREIGN]), records, st.none()), max_size=5
)
#: Some records were corrupted in transit, or belong to other ids.
damaged = st.lists(
    st.tuples(st.sampled_from(MINTED), records, st.none() | st.integers(0, 90)),
    min_size=1,
    max_size=3,
)

CONDITIONS = [
    lambda _: None,
    lambda replica: setattr(replica, "disk_low", True),
    lambda replica: replica.states.set_fenced(0, True),
    lambda replica: replica.states.set_purge_state(
        0, PurgeState(1, 1, newest_purged_deletion_ms=1)
    ),
]


class Merged:
    def __init__(self, condition):
        self.disk, self.loop = MemoryDisk(), HandCrankedLoop()
        self.engine = memory_engine(self.loop, self.disk)
        self.replica = new_replica(
            self.engine, self.loop, owned=lambda partition: partition == 0, partitions=PARTITIONS
        )
        condition(self.replica)
        self.loop.run_all()
        self.answers = []

    def rows(self, *ignored_prefixes):
        """Return all rows except the leaf change log, which also lists reverted changes."""
        ignored = MERKLE_LEAF_CHANGES_PREFIX, *ignored_prefixes
        rows = {key: one for key, one in self.disk.values.items() if not key.startswith(ignored)}
        return rows, self.replica.records.forest.total_digest

    def merge_all(self, pairs, sender_purged):
        self.replica.merge_all(pairs, self.answered, sender_purged=sender_purged)
        assert len(self.answers) == 0, "answered before anything can be durable"

    def merge_each(self, pairs, sender_purged):
        discrepancies = {}
        for index, (document_id, encoded) in enumerate(pairs):
            try:
                verify(document_id, encoded)
                vouched = sender_purged == self.replica.states.purged_up_to_bucket(document_id)
                held = self.replica.merge_verified(document_id, encoded, vouched=vouched)
            except StoreError as error:
                discrepancies[index] = error
            else:
                if held is not None:
                    discrepancies[index] = held
        self.replica.disk.call_when_durable(lambda: self.answered(discrepancies), deferrable=False)

    def answered(self, discrepancies):
        """Errors are compared by their text."""
        self.answers.append(
            {
                index: what if isinstance(what, bytes) else f"{what.code}: {what}"
                for index, what in discrepancies.items()
            }
        )


@pytest.mark.slow
@pytest.mark.parametrize("condition", CONDITIONS, ids=["healthy", "disk low", "fenced", "purged"])
@example(told=[[(FOREIGN, LASTING, None)]], sender_purged=None)
@example(told=[[NEW], [DELETION, DELETION]], sender_purged=None)
@example(told=[[WITH_ATTRIBUTES], [DELETION]], sender_purged=None)
@example(told=[[NEW], [DELETION]], sender_purged=0)
@example(told=[WITH_TTL, [DELETION, (MINTED[1], ERASURE, None)]], sender_purged=None)
@example(told=[WITH_TTL, WITH_TTL, [DELETION]], sender_purged=None)
@given(told=st.lists(batches | damaged, max_size=3), sender_purged=st.none() | st.integers(0, 1))
@settings(max_examples=30, deadline=None)
def test_batch_merge_equals_merging_records_one_by_one(condition, told, sender_purged):
    whole, single, ignored = Merged(condition), Merged(condition), []
    for batch in told:
        pairs = []
        for document_id, record, damaged_at in batch:
            encoded = bytearray(encode(document_id, record))
            if damaged_at is not None:
                encoded[damaged_at : damaged_at + 1] = b"?"
            pairs.append((document_id, bytes(encoded)))
        whole.answers.clear()
        single.answers.clear()
        whole.merge_all(pairs, sender_purged)
        single.merge_each(pairs, sender_purged)
        whole.loop.run_all()
        single.loop.run_all()
        assert len(whole.answers) == 1
        # A batch merges new records first. If an id is repeated, results may therefore differ, and
        # only one order may drop content.
        if len(dict(pairs)) == len(pairs):
            assert whole.answers == single.answers
        else:
            ignored = [PENDING_ERASURE_PREFIX, DUE_BUCKET_PREFIX]
        assert whole.rows(*ignored) == single.rows(*ignored)


@pytest.mark.slow
@needs_core
@pytest.mark.parametrize("erased", [False, True])
@pytest.mark.parametrize(
    "attributes", [b"", b"a", encode_attributes(StoredAttributes(subjects=(bytes(16),)))]
)
def test_core_merges_each_kind_of_delete_as_python_does(erased, attributes):
    documents = [
        Record(Create(b"x", created_ms, ends_ms, bytes(32), bytes(16), attributes, generation))
        for created_ms, ends_ms, generation in product((10**12, 10**14), (0, 10**15), (0, 2))
    ]
    tombstone = Tombstone(10**12 + 1, 10**13, erased)
    namings = tombstone.naming, tombstone.deleting
    for document, named, naming in product(documents, [None, *documents], namings):
        deletion = Record(tombstone=naming(named) if named else tombstone)
        whole, single = Merged(CONDITIONS[0]), Merged(CONDITIONS[0])
        for side, merge in ((whole, whole.merge_all), (single, single.merge_each)):
            side.merge_each([(KEYED, encode(KEYED, document))], None)
            side.loop.run_all()
            side.answers.clear()
            if side is whole and named is document:
                side.replica.merge_verified = None
            merge([(KEYED, encode(KEYED, deletion))], None)
            side.loop.run_all()
        assert (whole.answers, whole.rows()) == (single.answers, single.rows())


@pytest.mark.parametrize("merge", [Merged.merge_all, Merged.merge_each])
@pytest.mark.parametrize(
    ("document_ids", "sealed_by_create", "sealed_by_take"),
    [([SECRET], b"Tr", b""), ([MINTED[0]], b"Tnrt", b"n"), ([SECRET, MINTED[0]], b"Tnrrt", b"n")],
    ids=["secret", "document", "both"],
)
def test_login_seals_only_what_confirms_a_guess(
    merge, document_ids, sealed_by_create, sealed_by_take
):
    side = Merged(CONDITIONS[0])

    def sealed_by(ids, record):
        before = dict(side.disk.values)
        side.answers.clear()
        merge(side, [(document_id, encode(document_id, record)) for document_id in ids], None)
        side.loop.run_all()
        changed = sorted(side.disk.values.items() - before.items())
        return bytes(
            row[0][0] for row in changed if row[0][0] in SEALED_PREFIXES and has_content(*row)
        )

    sealed_by([MINTED[1]], ERASURE)
    assert sealed_by(document_ids, Record(OF_ANN)) == sealed_by_create
    assert sealed_by(document_ids, ERASURE) == sealed_by_take


@pytest.mark.parametrize("merge", [Merged.merge_all, Merged.merge_each])
@pytest.mark.parametrize("erased", [False, True])
def test_only_a_tombstone_with_content_makes_its_bucket_due(merge, erased):
    side = Merged(CONDITIONS[0])
    for record in (Record(OF_ANN), Record(tombstone=Tombstone(10**12 + 1, 10**13, erased))):
        side.answers.clear()
        merge(side, [(MINTED[0], encode(MINTED[0], record))], None)
        side.loop.run_all()
    assert len(side.replica.records.due_buckets.numbers_due(0, 0)) == (not erased)


@needs_core
@pytest.mark.parametrize("cutoff_ms", [None, 10**12 - 1, 10**12], ids=["none", "spares", "covers"])
@pytest.mark.parametrize("is_readable", [True, False])
def test_core_merges_a_document_with_a_subject_as_python_does(cutoff_ms, is_readable):
    def add_order(replica):
        if cutoff_ms is not None:
            order = ErasureOrder(bytes(16), "", cutoff_ms, cutoff_ms).for_subject(ANN)
            replica.erasure_orders.add(order)

    erasure = Record(tombstone=Tombstone(10**12 + 1, 10**13, True))
    whole, single = Merged(add_order), Merged(add_order)
    for record in (Record(OF_ANN), erasure):
        for side, merge in ((whole, whole.merge_all), (single, single.merge_each)):
            side.answers.clear()
            index = side.replica.records.subjects
            failing = patch.object(index, "_trie", side_effect=ReadFailed("EIO"))
            with nullcontext() if is_readable else failing:
                merge([(MINTED[0], encode(MINTED[0], record))], None)
            side.loop.run_all()
        assert (whole.answers, whole.rows()) == (single.answers, single.rows())
        is_live = is_readable and cutoff_ms != 10**12 and record is not erasure
        found = whole.replica.records.subjects.candidates(ANN[:SUBJECT_PREFIX_BYTES], [])
        assert [*found] == [MINTED[0]] * is_live


#: Used when the native core is not built.
test_batch_merge_equals_single_merges_without_the_native_core = patch.multiple(
    stored, core=None, IdFilter=id_filter._PythonIdFilter
)(
    patch.object(hashtree, "add_leaves", hashtree._xor_records_into_leaves)(
        test_batch_merge_equals_merging_records_one_by_one
    )
)


@needs_core
@pytest.mark.parametrize("is_sound", [False, True])
def test_native_fast_path_merges_only_new_documents_in_owned_partitions_that_have_no_ttl(is_sound):
    """This covers nearly all creates, which would otherwise be much slower."""
    new, late, ending, damaged = MINTED
    pairs = [
        (document_id, encode(document_id, Record(Create(b"x", created_ms, ends_ms, bytes(32)))))
        for document_id, created_ms, ends_ms in (
            *((new, 2, 0), (new, 2, 0), (FOREIGN, 2, 0), (late, 1, 0), (ending, 2, 9)),
            (damaged, 2, 0),
        )
    ]
    pairs[-1] = damaged, pairs[-1][1][:-1] + b"?"
    terms = PARTITIONS, (0).__eq__, 1, id_filter.IdFilter(0), is_sound, None, 1, 0, lambda: 10
    others, changes, *_ = core.merge_plain(pairs, *terms)
    assert [*others] == [1, 2, 3, 4] + [5] * (not is_sound)
    assert [*changes] == [record_key(new)] + [record_key(damaged)] * is_sound


@needs_core
@pytest.mark.parametrize("new", [NEW, WITH_ATTRIBUTES, WITH_SUBJECT])
def test_batch_merge_uses_the_fast_path_for_simple_deletes_and_for_documents_with_a_ttl(new):
    """The fast path takes a third of the time."""
    merged = Merged(CONDITIONS[0])
    with patch.object(merged.replica, "merge_verified", None):
        for document_id, record, _ in (new, DELETION, *WITH_TTL[1:3]):
            merged.merge_all([(document_id, encode(document_id, record))], None)
            merged.loop.run_all()
            assert merged.answers.pop() == {}
    assert merged.replica.records.deleted_count == 1


LIVE = Record(Create(b"x", 1, 0, b"c" * 32))
LATER = 10**15
DELETED = Record(tombstone=Tombstone(2, LATER))
EXPIRING = Record(Create(b"x", 1, LATER, b"c" * 32))
STATES = st.sampled_from([LIVE, EXPIRING, DELETED])
#: These ids are not UUIDv7, so only the filter of stored ids can show that one is absent.
IDS = [b"%016d" % number for number in range(12)]


class Life:
    def __init__(self):
        self.disk = MemoryDisk()
        self.restart()

    def restart(self):
        self.loop = HandCrankedLoop()
        engine = memory_engine(self.loop, self.disk)
        self.replica = new_replica(engine, self.loop)
        self.replica.load_from_disk()

    def join(self, document_id, record, *, vouched=False):
        self.replica.merge_verified(document_id, encode(document_id, record), vouched=vouched)
        self.loop.run_all()

    def damage(self, document_id):
        self.disk.apply({record_key(document_id): b"damaged"})

    def indexed(self):
        rows = [key for key in self.disk.values if key.startswith(EXPIRY_INDEX_PREFIX)]
        return sorted(map(document_id_of, rows))

    def fetch(self, document_id):
        return self.replica.fetch(document_id, None)[0]


@given(stored=st.sets(st.sampled_from(IDS)), damaged=st.sets(st.sampled_from(IDS)))
@settings(deadline=None)
def test_record_in_an_unreadable_block_is_never_reported_absent(stored, damaged):
    """The in-memory filter of stored ids must track the blocks that it could not read."""
    life = Life()
    for document_id in sorted(stored):
        life.join(document_id, LIVE)
    life.restart()
    life.disk.damaged = {record_key(document_id) for document_id in damaged & stored}
    while life.replica.records.load_next_page_into_id_filter(2):
        pass
    for document_id in IDS:
        if document_id in damaged & stored:
            assert life.fetch(document_id) is FetchResult.UNKNOWN
            with pytest.raises(CorruptBlock):
                life.join(document_id, LIVE)
        else:
            expected = FetchResult.FOUND if document_id in stored else FetchResult.ABSENT
            assert life.fetch(document_id) is expected


def test_replica_low_on_disk_space_rejects_new_documents_but_accepts_deletes():
    """Its own clients get 507, and writes from other coordinators must not fill the disk either."""
    life = Life()
    life.join(IDS[0], LIVE)
    life.replica.disk_low = True
    with pytest.raises(DiskLow):
        life.join(IDS[1], LIVE)
    assert life.fetch(IDS[1]) is FetchResult.ABSENT
    life.join(IDS[0], LIVE)  # already stored
    for document_id in IDS[:2]:
        life.join(document_id, DELETED)
        assert life.fetch(document_id) is FetchResult.FOUND
    life.join(IDS[2], LIVE, vouched=True)  # a repair from another replica
    assert life.fetch(IDS[2]) is FetchResult.FOUND
    life.replica.disk_low = False
    life.join(IDS[3], LIVE)


@given(was=STATES)
@settings(deadline=None)
def test_corrupt_expired_record_is_removed_using_the_expiry_index(was):
    """The record's own expiry time is unreadable, and after a purge no peer has an intact copy."""
    life = Life()
    life.join(IDS[0], was)
    life.damage(IDS[0])
    ends = lifetime_of(encode(IDS[0], was)).family is not LifetimeFamily.LASTING
    assert bool(life.indexed()) == ends
    for bucket in list(life.replica.records.forest.all_buckets()):
        for document_id, _ in life.replica.records.expiry_entries_in_bucket(bucket, b"", len(IDS)):
            assert life.replica.remove_if_expired_or_purged(
                document_id, bucket, expiring=LATER, deleted=LATER
            )
    life.loop.run_all()
    assert (record_key(IDS[0]) in life.disk.values) != ends
    assert life.replica.records.count == (0 if ends else 1)
    assert (life.replica.records.deleted_count, life.indexed()) == (0, [])


@given(was=STATES, becomes=STATES, others=st.lists(STATES, max_size=3))
@settings(deadline=None)
def test_counts_and_expiry_index_stay_correct_after_corruption(was, becomes, others):
    """A count that missed a record can drop below zero, and a negative count cannot be stored."""
    life = Life()
    records = dict(zip(IDS[1:], others, strict=False))
    for document_id, record in records.items():
        life.join(document_id, record)
    life.join(IDS[0], was)
    life.damage(IDS[0])
    life.join(IDS[0], becomes, vouched=True)
    records[IDS[0]] = becomes
    families = {one: lifetime_of(encode(one, record)).family for one, record in records.items()}
    deleted_count = sum(family is LifetimeFamily.DELETED for family in families.values())
    assert life.replica.records.deleted_count == deleted_count
    lifetime = sorted(
        one for one, family in families.items() if family is not LifetimeFamily.LASTING
    )
    assert life.indexed() == lifetime
    for bucket in list(life.replica.records.forest.all_buckets()):
        for document_id, _ in life.replica.records.expiry_entries_in_bucket(bucket, b"", len(IDS)):
            life.replica.remove_if_expired_or_purged(
                document_id, bucket, expiring=LATER, deleted=LATER
            )
    life.loop.run_all()
    assert (life.replica.records.deleted_count, life.indexed()) == (0, [])
    assert life.replica.records.count == len(records) - len(lifetime)
