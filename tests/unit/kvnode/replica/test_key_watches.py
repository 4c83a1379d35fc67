"""A watch names every key whose change a listing may have missed, or reports that it cannot."""

import hashlib

import pytest

from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.key_watches import WATCHES_MAX, KeyWatches
from kvnode.topology.ids import id_from_idempotency_key, partition_of
from tests.support.backup_reading import Cluster
from tests.support.owners import virtually

KEY = id_from_idempotency_key(bytes(16), "", "key")


@pytest.mark.parametrize("is_uncommitted_at_start", [False, True])
@virtually
async def test_watch_has_a_deleted_key_of_its_partitions(is_uncommitted_at_start):
    replica, partition = Cluster().asked.replica, partition_of(KEY, 2)
    create = Create(b"x", 1_000, 0, hashlib.sha256(b"x").digest())
    replica.merge_verified(KEY, encode(KEY, Record(create)))
    await replica.disk.wait_until_durable()

    def watch():
        replica.records.watch_keys(b"own", [partition])
        replica.records.watch_keys(b"other", [1 - partition])

    def delete():
        tombstone = encode(KEY, Record(None, Tombstone(2_000, 10**13)))
        replica.merge_all([(KEY, tombstone)], lambda *_: None)

    for step in (delete, watch) if is_uncommitted_at_start else (watch, delete):
        step()
    finish = replica.records.key_watches.finish
    assert [finish(name) for name in (b"own", b"other", b"own")] == [[KEY], [], None]


def test_oldest_watch_is_dropped_at_the_limit():
    watches = KeyWatches(1)
    for number in range(WATCHES_MAX + 1):
        watches.start(bytes([number]), [0])
    assert [watches.finish(name) for name in (b"\0", b"\1")] == [None, []]
