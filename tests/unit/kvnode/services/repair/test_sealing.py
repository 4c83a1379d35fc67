"""The pass that seals old rows, destroys unused keys, and repairs what has lost its key."""

import pytest

from kvnode.model.codec import encode
from kvnode.services.repair import sealing
from kvnode.storage.keys import (
    BUCKET_DIGEST_PREFIX,
    MERKLE_LEAF_SNAPSHOT_PREFIX,
    merkle_leaf_snapshot_key,
    record_key,
)
from kvnode.storage.sealing.values import SEALED_PREFIXES
from kvnode.topology.ids import uuid7
from tests.support.erasure import NOW_MS, Node
from tests.support.erasure_orders import ANN, BOB, carry_out, document, order_for
from tests.support.key_files import lose_key

IDS = sorted((uuid7(NOW_MS, bytes([number]) * 10) for number in range(200)), key=record_key)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(sealing, "_ROWS_PER_RUN", 32)


async def node_with_documents():
    node = Node()
    for document_id in IDS:
        node.replica.merge_verified(document_id, encode(document_id, document(ANN)))
    await node.replica.disk.wait_until_durable()
    return node


def candidates(node):
    gaps = []
    return [*node.replica.records.subjects.candidates(ANN[:3], gaps)], bool(gaps)


async def test_old_rows_are_sealed_across_restarts_and_leave_no_plaintext_and_no_link():
    node = await node_with_documents()
    node.restart_on_format_6()
    progress = []
    for incarnation in range(3, 20):
        if await node.check_sealing(runs=6):
            break
        progress.append(node.sealing.progress)
        assert candidates(node) == (IDS, False)
        node.start(incarnation)
    assert node.sealing.progress is None
    assert len(progress) > 2
    assert all(node.disk.key_of(record_key(document_id)) for document_id in IDS)
    await node.run_erasures()
    assert not [key for key in (*node.disk.old_values, *node.disk.values) if key[:1] in b"S"]
    assert not [key for key in node.disk.old_values if key[0] in SEALED_PREFIXES]
    assert candidates(node) == (IDS, False)


async def test_first_start_with_keys_marks_the_digests_that_release_0_4_has_left_unmarked():
    """Regression: the migration skipped these marks, and a bucket without a row got none later."""
    node = Node()
    await node.engine.wait_until_durable()
    node.restart_on_format_6()
    await node.engine.wait_until_durable()
    node.start(3)
    expected = {MERKLE_LEAF_SNAPSHOT_PREFIX, BUCKET_DIGEST_PREFIX}
    assert {*node.replica.erasure_marks.ranges_to_rewrite()} == expected
    await node.work()
    node.start(4)
    assert node.replica.erasure_marks.ranges_to_rewrite() == []


async def test_search_that_is_suspended_while_the_index_moves_misses_no_document(monkeypatch):
    monkeypatch.setattr("kvnode.replica.subject_index._PLAIN_ROWS_PER_PAGE", 10)
    node = await node_with_documents()
    node.restart_on_format_6()
    found = []
    for document_id in node.replica.records.subjects.candidates(ANN[:3], []):
        found.append(document_id)
        await node.check_sealing(runs=1)
    assert found == IDS


async def test_pass_destroys_the_spare_keys_of_a_crashed_process_unless_a_row_is_unreadable():
    node = await node_with_documents()
    node.start(2)
    node.disk.damaged.add(record_key(IDS[0]))
    assert await node.check_sealing()
    assert node.engine.key_ring.file.unused_key_count == 0
    node.disk.damaged.clear()
    node.passed_s += 30 * 86_400
    assert await node.check_sealing()
    assert node.engine.key_ring.file.unused_key_count > 0
    assert not node.disk.rows_without_key()


async def test_census_leaves_a_dropped_key_to_the_destruction_that_records_its_batch():
    """Otherwise tables from before that batch would seem to fit the key files."""
    node = await node_with_documents()
    reference = node.disk.key_of(record_key(IDS[0]))
    node.engine.delete(record_key(IDS[0]))
    await node.engine.wait_until_durable()
    node.engine.key_ring.stop()
    assert await node.check_sealing()
    assert node.disk.key_files.has_key(reference)
    await node.engine.key_ring.destroy_dropped()
    assert not node.disk.key_files.has_key(reference)


@pytest.mark.parametrize("prefix", [b"T", b"l", b"m", b"n"])
@pytest.mark.parametrize("restarts", [True, False])
async def test_derived_row_without_a_key_is_rebuilt(prefix, restarts):
    node = await node_with_documents()
    node.replica.records.replace_lost_digests(merkle_leaf_snapshot_key(0))
    await node.engine.wait_until_durable()
    await node.merge(document(BOB).create)
    assert await node.check_sealing()
    total = node.replica.records.forest.total_digest
    lose_key(node.disk, next(key for key in sorted(node.disk.sealed) if key[:1] == prefix))
    if restarts:
        node.start(2)
    assert candidates(node) == (IDS, False) or candidates(node)[1]
    node.passed_s += 30 * 86_400
    assert await node.check_sealing()
    assert (node.disk.rows_without_key(), node.engine.key_ring.file.broken_pages) == ([], set())
    node.disk.damaged_key_pages.clear()
    node.start(2 + restarts)
    records = node.replica.records
    assert (records.count, records.forest.total_digest) == (len(IDS) + 1, total)
    assert candidates(node) == (IDS, False)
    assert (await carry_out(node, order_for(ANN))).erased_counts == [(0, len(IDS))]


async def test_search_misses_no_document_if_a_move_becomes_durable_between_its_two_reads():
    """LevelDB's writer is another thread."""
    node = await node_with_documents()
    node.restart_on_format_6()
    node.replica.records.subjects.move_plain_rows(b"S", 10)
    scan, moved = node.engine.scan_stored, dict(node.engine._pending)

    def scan_and_commit(*arguments):
        page = scan(*arguments)
        node.disk.apply(moved)
        return page

    node.engine.scan_stored = scan_and_commit
    assert candidates(node) == (IDS, False)


async def test_rows_below_an_unreadable_inner_node_of_the_index_are_dropped():
    node = await node_with_documents()
    node.disk.damaged.add(b"T" + ANN[:3])
    node.replica.records.subjects.remove(ANN[:3], IDS[0])
    await node.engine.wait_until_durable()
    assert candidates(node) == ([], True)
    assert await node.check_sealing()
    assert candidates(node) == (IDS, False)
