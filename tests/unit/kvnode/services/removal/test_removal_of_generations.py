"""Erasure removes a generation and all earlier ones from a node, and never a later one."""

import pytest
from msgspec.structs import replace

from kvnode.errors import IdempotencyKeyDeleted
from kvnode.key_rules import check_repeated_idempotency_key
from kvnode.model.codec import decode, encode
from kvnode.model.generations import Proposal
from kvnode.model.record import Create, Record, Tombstone, merge
from kvnode.replica.copies import pages_of_pending_document_copies
from kvnode.replica.outbox import Outbox
from kvnode.replica.votes import Vote
from kvnode.store import WriteOptions
from tests.support.erasure import DAY_S, ERASED, ID, NOW_MS, Node


def document(generation, expires_at_ms=0):
    content, created_at_ms = b"secret %d" % generation, NOW_MS - 100 + generation
    return Create(content, created_at_ms, expires_at_ms, bytes(32), generation=generation)


def erased(generation):
    return ERASED.naming(Record(document(generation)))


async def node_with_copies(record, **lifecycle):
    """Return a node that has a record in a hint, in its outbox and in its quarantine."""
    node = Node(**lifecycle)
    # Region b has not acknowledged the entry, so the outbox keeps it.
    node.replica.outbox = outbox = Outbox(node.engine, node.clock, ["b"], 1, 1 << 30)
    outbox.load_from_disk(is_new=True, gone=())
    await node.hint(record.create, record.tombstone)
    outbox.append(ID, encode(ID, record))
    node.replica.quarantine.add(ID, encode(ID, record))
    await node.replica.disk.wait_until_durable()
    assert node.holds(record.create.content) == "hqw"
    return node


def copies(node):
    pages = pages_of_pending_document_copies(node.replica)
    return [decode(ID, copy.encoded_record) for page in pages for copy in page]


@pytest.mark.parametrize("is_owner", [True, False])
@pytest.mark.parametrize("stored", [0, 1, 2, 3])
async def test_erase_request_removes_its_generation_and_earlier_ones_only(stored, is_owner):
    record = Record(document(stored))
    node = await node_with_copies(record)
    await node.merge(record.create)
    node.is_owner = is_owner
    progress = await node.erase_now(erased(2))
    assert progress.error_message == ""
    if stored <= 2:
        assert progress.locations_with_content == ["record", "hint", "outbox", "quarantine"]
        assert node.holds(record.create.content) == ""
    else:
        assert progress.locations_with_content == []
        assert [node.replica.get(ID)[0], *copies(node)] == [record] * 4


async def test_erased_copies_keep_the_purge_time_of_their_own_delete():
    later = replace(erased(2), purge_at_ms=ERASED.purge_at_ms + 60_000)
    node = await node_with_copies(Record(document(2), replace(later, erased=False)))
    await node.erase_now(erased(2))
    assert copies(node) == [Record(tombstone=later)] * 2


@pytest.mark.parametrize("generation", [0, 1])
async def test_late_erasure_of_an_earlier_generation_keeps_an_overdue_tombstone(generation):
    """A replica that missed the delete delays the purge, and still has the document."""
    node, late_ms = Node(), erased(2).purge_at_ms + 1000
    await node.merge(tombstone=erased(2))
    node.passed_s = (late_ms - NOW_MS) / 1000
    late = Tombstone(late_ms, late_ms + 60_000, erased=True).naming(None)
    await node.erase_now(replace(late, generation=generation))
    await node.merge(document(2))
    assert node.holds(document(2).content) == ""


@pytest.mark.parametrize("step", [1, -1])
async def test_replay_for_stale_copies_does_not_weaken_the_erasure_of_the_next_document(step):
    node = await node_with_copies(Record(document(0)))
    for tombstone in [Tombstone(2, 2, True, 0, 1, 2), erased(0)][::step]:
        node.requests.start_or_poll_one(ID, tombstone)
    await node.run_erasures()
    assert node.holds(document(0).content) == ""
    late_hint = node.replica.erasure_filter.filter_copy(ID, encode(ID, Record(document(0))))
    assert decode(ID, late_hint).create is None


async def test_concurrent_erase_requests_for_two_generations_both_take_effect():
    node = await node_with_copies(Record(document(2)))
    for generation in (2, 1):
        node.requests.start_or_poll_one(ID, erased(generation))
    await node.run_erasures()
    assert node.holds(document(2).content) == ""


@pytest.mark.parametrize("is_deleted", [True, False])
@pytest.mark.parametrize("generation", [0, 1])
async def test_copies_of_a_replaced_generation_leave_only_the_tombstone_of_a_delete(
    generation, is_deleted
):
    deleted = replace(erased(generation), erased=False) if is_deleted else None
    node = await node_with_copies(Record(document(generation), deleted))
    await node.merge(document(2))
    await node.work()
    assert node.holds(document(generation).content) == ""
    assert [(copy.generation, copy.tombstone.erased) for copy in copies(node)] == [
        (generation, True)
    ] * (2 if is_deleted else 0)
    assert all(merge(copy, Record(document(2))) == Record(document(2)) for copy in copies(node))


@pytest.mark.parametrize("tombstone", [ERASED, erased(0), erased(1)])
async def test_erasure_of_an_earlier_generation_spares_the_copies_of_a_later_one(tombstone):
    record = Record(document(2))
    node = await node_with_copies(record)
    await node.merge(tombstone=tombstone)
    await node.work()
    assert copies(node) == [record] * 3


@pytest.mark.parametrize("ending", ["ttl", "recovery window"])
async def test_copy_whose_content_is_due_leaves_only_the_tombstone_of_a_delete(ending):
    create = document(2, NOW_MS + 1000 if ending == "ttl" else 0)
    deleted = Tombstone(NOW_MS, ERASED.purge_at_ms).naming(Record(create))
    record = Record(create, None if ending == "ttl" else deleted)
    node = await node_with_copies(record, recovery_window_s=1)
    await node.work(DAY_S)
    assert node.holds(create.content) == ""
    left = [merge(Record(document(1)), copy).generation for copy in copies(node)]
    assert left == ([] if ending == "ttl" else [2, 2])


@pytest.mark.parametrize("generation", [0, 1])
async def test_hint_of_an_expired_later_generation_leaves_a_repair(generation):
    """That hint has replaced the one with the delete of the key's previous document."""
    node = await node_with_copies(Record(document(generation, NOW_MS + 1000)))
    await node.work(DAY_S)
    assert (copies(node), len(node.replica.hints.pending_repairs())) == ([], generation)


@pytest.mark.parametrize("is_owner", [True, False])
@pytest.mark.parametrize("voted", [1, 2, 3])
async def test_erase_request_removes_open_votes_up_to_its_generation(voted, is_owner):
    node, create = Node(), document(voted)
    node.replica.votes.put(ID, Vote(1, False, Proposal(create)).encode(ID))
    await node.replica.disk.wait_until_durable()
    node.is_owner = is_owner
    progress = await node.erase_now(erased(2))
    assert (progress.error_message, progress.locations_with_content) == ("", ["vote"] * (voted < 3))
    assert node.holds(create.content) == "V" * (voted == 3)


async def test_erase_request_removes_a_quarantined_generation_that_no_replica_remembers():
    """The generations have restarted since the purge, so the tombstone names generation 0."""
    node = Node()
    node.replica.quarantine.add(ID, encode(ID, Record(document(3))))
    await node.replica.disk.wait_until_durable()
    progress = await node.erase_now(ERASED.naming(None))
    assert (progress.locations_with_content, node.holds(document(3).content)) == (
        ["quarantine"],
        "",
    )


async def test_fenced_replica_with_a_higher_generation_does_not_confirm():
    """It could not report that generation, which may also be from before a purge."""
    node = Node()
    await node.merge(document(3))
    node.replica.states.set_fenced(0, True)
    progress = await node.erase_now(ERASED.naming(None))
    assert "being rebuilt" in progress.error_message


async def test_later_page_does_not_turn_a_failed_set_into_one_that_runs_forever():
    node = Node()
    await node.merge(document(3))
    node.replica.states.set_fenced(0, True)
    for page, document_id in enumerate([ID, ID[::-1]]):
        node.requests.sets.add_page("set", page, [(document_id, ERASED.naming(None))])
        await node.run_erasures()
    progress = node.requests.sets.close_and_poll("set", 2)
    assert "being rebuilt" in progress.error_message
    assert progress.ended_at_ms is not None


def test_key_with_an_overdue_tombstone_is_not_just_reported_as_expired():
    held, options = Record(tombstone=erased(0)), WriteOptions(1, sloppy=False)
    with pytest.raises(IdempotencyKeyDeleted, match="was deleted"):
        check_repeated_idempotency_key(held, document(0), options, ERASED.purge_at_ms + 1)
