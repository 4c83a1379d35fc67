"""Erasure: marks for dropped content, the steps of a pass, and rows that reveal content."""

import asyncio
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from kvnode.errors import Overloaded
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.eraser import BYTES_PER_REWRITE_MAX
from kvnode.replica.hashtree import digest_of
from kvnode.replica.quarantine import QuarantineState
from kvnode.services.removal import receipts
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import HINT_PREFIX, idempotency_vote_key, record_key
from kvnode.topology.settings import HintSettings
from tests.support.erasure import DAY_S, ERASED, ID, NOW_MS, SECRET, Node
from tests.support.replicas import node_state_of

OTHER = Create(b"a rival", NOW_MS + 1, 0, b"CHECKSUM" * 4, b"fingerpr" * 2)


@pytest.fixture(params=[True, False], ids=["sealed", "unsealed"])
def new_node(request):
    return partial(Node, is_sealing=request.param)


async def test_erasure_removes_the_digest_of_the_erased_record_from_the_merkle_trees(new_node):
    """A leaf with one record is a hash of its checksum, so it could reveal the content."""
    node, deleted = new_node(), Tombstone(NOW_MS, ERASED.purge_at_ms)
    records = Record(SECRET), Record(SECRET, deleted)
    digests = [digest_of(ID, encode(ID, record)).to_bytes(8, "big") for record in records]
    await node.merge(SECRET)
    await node.merge(tombstone=deleted)
    node.start(2)
    await node.merge(tombstone=ERASED)
    assert "m" in node.holds(digests[0])
    assert node.holds(digests[1]) == "nt"
    await node.work()
    assert [node.holds(digest) for digest in digests] == ["", ""]
    node.start(3)


@pytest.mark.parametrize("is_owner", [True, False])
@pytest.mark.parametrize("kind", ["lasting", "expiring", "deleted"])
async def test_erasure_of_a_corrupt_record_hides_its_digest_before_the_scrub_runs(kind, is_owner):
    """The node can no longer compute the digest, but someone who guesses the content can."""
    create = replace(SECRET, expires_at_ms=NOW_MS + 1000 * DAY_S) if kind == "expiring" else SECRET
    tombstone = Tombstone(NOW_MS, ERASED.purge_at_ms) if kind == "deleted" else None
    digest = digest_of(ID, encode(ID, Record(create, tombstone)))
    node = Node()
    await node.merge(create, tombstone)
    assert node.holds(digest.to_bytes(8))
    node.disk.values[record_key(ID)] += b"!"
    node.is_owner = is_owner
    assert (await node.erase_now()).error_message == ""
    known = [0, digest_of(ID, b""), digest_of(ID, encode(ID, Record(tombstone=ERASED)))]
    sums = {(digest ^ one ^ other).to_bytes(8) for one in known for other in known}
    assert not any(map(node.holds, sums))


async def test_retrying_a_create_after_erasure_leaves_no_hash_of_the_content_on_disk(new_node):
    node = new_node()
    await node.vote()
    await node.merge(tombstone=ERASED)
    assert idempotency_vote_key(ID) not in node.disk.values
    await node.merge(SECRET)
    await node.work()
    assert node.holds(SECRET.fingerprint) == ""


async def test_content_hashes_kept_for_idempotency_are_erased_when_the_node_loses_the_partition(
    new_node,
):
    node = new_node()
    await node.vote()
    await node.work()
    assert node.holds(SECRET.fingerprint) == "v"
    node.is_owner = False
    for _ in range(2):
        await node.work()
    assert node.holds(SECRET.fingerprint) == ""


async def test_unsealed_records_of_a_moved_partition_are_erased_at_half_the_deadline():
    node = Node(is_sealing=False)
    await node.merge(SECRET)
    node.replica.records.remove_transferred_records([ID])
    await node.work(DAY_S / 4)
    assert node.holds(SECRET.content) == "r"
    await node.work(DAY_S / 4)
    assert node.holds(SECRET.content) == ""


async def test_content_that_loses_a_conflict_is_erased_but_the_conflict_stays_in_the_log(new_node):
    node = new_node()
    for create in (OTHER, SECRET):
        await node.merge(create)
    assert node.holds(OTHER.fingerprint[:8]) == "cr"
    await node.work()
    assert [node.holds(trace) for trace in (OTHER.content, OTHER.fingerprint[:8])] == ["", ""]
    node.start(2)
    await node.merge(OTHER)
    (conflict,) = node.replica.conflicts.newest_conflicts(9)
    assert (conflict.lost_created_at_ms, conflict.lost_fingerprint) == (OTHER.created_at_ms, b"")


async def test_full_hint_store_still_accepts_a_tombstone_that_erases_the_content_of_a_hint(
    new_node,
):
    size_bytes = 8 + len(encode(ID, Record(SECRET)))
    node = new_node(HintSettings(target_bytes_max=size_bytes))
    await node.hint(SECRET)
    await node.hint(tombstone=ERASED)
    await node.work()
    assert node.holds(SECRET.content) == ""


async def test_tombstone_of_an_earlier_document_does_not_erase_a_hint_that_reuses_its_key(new_node):
    node = new_node()
    await node.merge(tombstone=Tombstone(NOW_MS - 2000, NOW_MS - 1000, erased=True))
    await node.hint(SECRET)
    await node.work()
    assert node.replica.hints.merge_hints_for_document(ID, 0) == encode(ID, Record(SECRET))


async def test_forward_clock_jump_does_not_erase_a_deleted_document_that_is_still_recoverable(
    new_node,
):
    node = new_node(recovery_window_s=2 * DAY_S)
    deleted = Tombstone(NOW_MS, ERASED.purge_at_ms)
    await node.merge(SECRET, deleted)
    await node.hint(SECRET, deleted)
    node.jumped_s = 3 * DAY_S
    await node.work(1)
    assert node.replica.get(ID)[0].create == SECRET
    assert node.replica.hints.merge_hints_for_document(ID, 0) == encode(ID, Record(SECRET, deleted))
    node_state_of(node.replica).clock_guard.accept_current_time()
    await node.work()
    assert node.replica.get(ID)[0] == Record(tombstone=ERASED)
    assert node.holds(SECRET.content) == ""


async def test_key_range_still_needs_erasure_after_a_crash_or_a_new_delete_during_its_compaction():
    node = Node()
    erasure_marks = node.replica.erasure_marks
    erasure_marks.mark_row(HINT_PREFIX)
    erasure_marks.start_clearing([HINT_PREFIX])
    node.passed_s = 5
    erasure_marks.mark_row(HINT_PREFIX)
    await node.replica.disk.wait_until_durable()
    crashed = dict(node.disk.values)
    erasure_marks.finish_clearing([HINT_PREFIX])
    await node.replica.disk.wait_until_durable()
    node.start(2)
    assert node.replica.erasure_marks.oldest_unerased_deletion_ms() == NOW_MS + 5000
    await node.replica.disk.wait_until_durable()
    node.disk.apply(crashed)
    node.start(2)
    assert node.replica.erasure_marks.oldest_unerased_deletion_ms() == NOW_MS


async def test_whole_database_is_marked_for_erasure_compaction_after_an_older_release_used_it():
    node = Node()
    await node.replica.disk.wait_until_durable()
    node.start(2)
    await node.replica.disk.wait_until_durable()
    assert node.replica.erasure_marks.ranges_to_rewrite() == []
    node.start(4)
    erasure_marks = node.replica.erasure_marks
    marked = erasure_marks.ranges_to_rewrite()
    slots = [slot for slot in marked if slot.startswith(b"r")]
    assert b"".join(slot for slot in marked if slot not in slots) == b"STVchlqtvw"
    assert [*map(erasure_marks.range_end_key, slots)] == [*slots[1:], b"s"]
    assert slots[0] <= record_key(bytes(16))


@pytest.mark.parametrize("is_owner", [True, False])
@pytest.mark.parametrize("is_corrupt", [True, False])
async def test_erase_removes_all_local_copies_even_if_the_partition_is_untrusted_or_has_moved(
    new_node, is_owner, is_corrupt
):
    node = new_node()
    await node.vote()
    for create in (OTHER, SECRET):
        await node.merge(create)
    await node.hint(SECRET)
    node.replica.quarantine.add(ID, encode(ID, Record(SECRET)))
    node.replica.states.set_fenced(0, True)
    await node.replica.disk.wait_until_durable()
    node.disk.values[record_key(ID)] += b"!" * is_corrupt
    node.is_owner = is_owner
    assert node.holds(SECRET.fingerprint[:8]) == "chqrv"
    progress = await node.erase_now()
    assert progress.locations_with_content == ["record", "vote", "conflict", "hint", "quarantine"]
    assert (progress.error_message, node.holds(SECRET.fingerprint[:8])) == ("", "")
    assert node.replica.quarantine.counts[QuarantineState.AWAITING_CHECK] == 0
    assert node.replica.hints.merge_hints_for_document(ID, 0) == encode(
        ID, Record(tombstone=ERASED)
    )


async def test_create_in_flight_leaves_no_hint_after_the_confirmation(new_node):
    node = new_node()
    assert (await node.erase_now()).is_clean
    await node.hint(SECRET)
    assert node.holds(SECRET.content) == ""
    assert node.replica.hints.merge_hints_for_document(ID, 0) == encode(
        ID, Record(tombstone=ERASED)
    )


async def test_erase_request_fails_if_the_queue_or_the_disk_is_full(new_node, monkeypatch):
    monkeypatch.setattr(receipts, "QUEUED_DOCUMENTS_MAX", 1)
    node = new_node()
    node.requests.start_or_poll_one(ID, ERASED)
    with pytest.raises(Overloaded):
        node.requests.start_or_poll_one(bytes(16), ERASED)
    node.engine.out_of_space = True
    assert "full" in (await node.erase_now()).error_message
    assert node.requests.start_or_poll_one(bytes(16), ERASED).ended_at_ms is None
    await asyncio.sleep(0)


async def test_sealed_node_erases_without_rewriting_a_table():
    node = Node()
    node.engine.erase_deleted_from_disk = pytest.fail
    await node.merge(SECRET)
    await node.hint(SECRET)
    progress = await node.erase_now()
    assert (progress.is_clean, node.holds(SECRET.content)) == (True, "")
    assert progress.rewritten_bytes > 0


@pytest.mark.parametrize(("size_bytes", "steps"), [(1, 1), (BYTES_PER_REWRITE_MAX + 1, 3)])
async def test_step_covers_as_many_ranges_as_its_limit_allows(size_bytes, steps):
    node, rewritten = Node(), []

    async def rewrite(start, stop):
        rewritten.append((start, stop))
        return 0

    node.engine.size_bytes, node.engine.erase_deleted_from_disk = lambda *_: size_bytes, rewrite
    for slot in (b"V", b"c", b"h"):
        node.replica.erasure_marks.mark_row(slot)
    await node.work()
    assert (len(rewritten), rewritten[0][0], rewritten[-1][1]) == (steps, b"V", b"i")


@given(st.lists(st.sampled_from(["drop", "wait", "step", "fail"]), max_size=12), st.booleans())
@settings(max_examples=60, deadline=None)
def test_erasure_is_done_only_once_all_earlier_drops_have_left_the_disk(steps, is_sealing):
    async def run():
        node, drops, waiting = Node(is_sealing=is_sealing), [], []
        node.engine.size_bytes = lambda *_: BYTES_PER_REWRITE_MAX + 1
        for number, step in enumerate([*steps, *["step"] * 8]):
            if step == "drop":
                drops.append(content := b"secret %d." % number)
                node.engine.put(key := (b"h", b"q")[number % 2], content)
                await node.engine.wait_until_durable()
                node.engine.delete(key)
            elif step == "wait":
                waiting.append((node.requests.rewriter.start(), drops.copy()))
            else:
                node.engine.out_of_space = step == "fail"
                await node.requests.rewriter.run_once()
            assert not any(node.holds(c) for w, earlier in waiting if w.is_done for c in earlier)
        assert all(rewrite.is_done for rewrite, _ in waiting)

    asyncio.run(run())


async def test_deadline_of_a_late_delete_survives_a_restart_during_the_pass():
    node = Node(is_sealing=False)
    await node.merge(SECRET)
    await node.work()
    node.passed_s += DAY_S
    await node.merge(tombstone=ERASED)
    assert await node.erasure.run_once() is RunOutcome.BUSY
    await node.replica.disk.wait_until_durable()
    node.start(2)
    await node.work(0)
    assert node.holds(SECRET.content) == ""
