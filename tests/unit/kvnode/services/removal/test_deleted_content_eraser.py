"""The eraser reads only the tombstones that may have content to erase, and misses none."""

import pytest

from kvnode.model.codec import encode
from kvnode.model.record import Record, Tombstone
from kvnode.storage.keys import DUE_BUCKET_PREFIX
from tests.support.erasure import DAY_S, ERASED, ID, NOW_MS, SECRET, Node

DELETED = Tombstone(NOW_MS, ERASED.purge_at_ms)
HOUR_MS = 3_600_000


async def node_with_history(**lifecycle):
    node = Node(**lifecycle)
    for number in range(1, 50):
        document_id = bytes([number]) * 16
        tombstone = Tombstone(NOW_MS, ERASED.purge_at_ms - number * HOUR_MS, erased=True)
        node.replica.merge_verified(document_id, encode(document_id, Record(None, tombstone)))
    assert await count_reads(node) == 49
    return node


async def count_reads(node, after_s=DAY_S / 2):
    """Run the erasure services, and return the number of records that they read."""
    records, read = node.replica.records, set()
    get = records.get_including_uncommitted
    records.get_including_uncommitted = lambda one: read.add(one) or get(one)
    await node.work(after_s)
    del records.get_including_uncommitted
    return len(read)


def due_rows(node):
    return [key for key in node.disk.values if key.startswith(DUE_BUCKET_PREFIX) and key[1:]]


async def test_restart_reads_only_the_buckets_that_have_changed_or_are_due():
    node = await node_with_history(recovery_window_s=2 * DAY_S)
    await node.merge(SECRET, DELETED)
    for incarnation, reads in enumerate([1, 0, 0, 1, 1, 0], 2):
        node.start(incarnation)
        assert await count_reads(node, DAY_S / 2 if incarnation != 4 else 1 + DAY_S / 4) == reads
    assert node.replica.get(ID)[0].create is None
    assert due_rows(node) == []


@pytest.mark.parametrize("cause", ["an earlier release", "an unreadable row"])
async def test_all_buckets_are_read_if_the_list_may_lack_one(cause):
    node = await node_with_history(recovery_window_s=0)
    await node.merge(SECRET, DELETED)
    (row,) = due_rows(node)
    if cause == "an earlier release":
        node.disk.apply({row: None})
        node.start(3)
    else:
        node.disk.damaged.add(row)
        node.start(2)
    assert await count_reads(node) == 50
    assert node.replica.get(ID)[0].create is None


async def test_new_recovery_window_applies_to_buckets_that_had_nothing_due():
    node = await node_with_history()
    await node.merge(SECRET, DELETED)
    await node.work()
    assert due_rows(node) == []
    node.replica.lifecycle.set_recovery_window(0)
    await node.work()
    assert node.replica.get(ID)[0].create is None


async def test_delete_that_arrives_while_its_bucket_is_read_is_not_missed():
    for steps in range(5):
        node = await node_with_history(recovery_window_s=0)
        last = b"\xff" * 16
        node.replica.merge_verified(last, encode(last, Record(None, ERASED)))
        node.passed_s += DAY_S
        for _ in range(steps):
            await node.deleted_content_eraser.run_once()
        await node.merge(SECRET, DELETED)
        await node.work()
        await node.work()
        assert node.replica.get(ID)[0].create is None
