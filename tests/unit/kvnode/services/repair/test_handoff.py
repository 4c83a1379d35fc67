"""Hints reach their target or the document's current replicas, and are never dropped early."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.lifecycle import PurgeState
from kvnode.replica.quarantine import QuarantineState
from kvnode.rpc.response_types import FetchResponse, FetchResult
from kvnode.services.delivery import record_from_response
from kvnode.services.repair import handoff
from kvnode.storage.keys import hint_key, record_key
from kvnode.topology.ids import DocumentId, NodeId
from kvnode.topology.settings import HintSettings
from tests.support.handoff import A1, A2, A3, A4, MISSED, NODES, SECOND, SHARES, Region
from tests.support.owners import Fate, virtually


@virtually
async def test_unresponsive_target_is_retried_with_growing_backoff():
    """Other targets still get their hints, and delivery resumes once the target reconnects."""
    region = Region()
    lost, others = await region.miss(A2, 5), await region.miss(A3, 5)
    region.wire.fates = {A2: Fate.GONE}
    await region.run(1.0)
    assert region.having(A3, others) == 5
    await region.run(400.0)
    waits = [fields["wait_s"] for event, fields in region.events if event == "handoff.postponed"]
    assert waits[:8] == [0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 60.0]
    assert set(waits[8:]) == {60.0}
    assert 0 < region.handoff.backoff_remaining_s(A2) <= 60.0
    assert region.handoff.backoff_remaining_s(A3) == 0.0
    assert region.book.stored_count == 5

    region.wire.fates = {}
    region.handoff.peer_connected(A2)
    assert region.handoff.backoff_remaining_s(A2) == 0.0
    await region.run(1.0)
    assert region.having(A2, lost) == 5


@pytest.mark.parametrize("owner_is_up", [True, False])
@virtually
async def test_expired_hint_is_kept_until_some_replica_has_the_document(owner_is_up):
    """The hint may be the only remaining copy of an acknowledged write."""
    region = Region()
    region.wire.fates = {A2: Fate.DOWN, A3: Fate.ANSWERS if owner_is_up else Fate.DOWN}
    ids = await region.miss(A2, 3)
    window_s = HintSettings().window_s
    await asyncio.sleep(0.9 * window_s)
    for _ in range(3):
        await region.run(1.0)
    assert region.book.stored_count == 3
    await asyncio.sleep(0.2 * window_s)
    await region.run(10.0)
    assert region.having(A3, ids) == (3 if owner_is_up else 0)
    assert region.book.stored_count == (0 if owner_is_up else 3)
    assert region.book.dropped_counts["expired"] == (3 if owner_is_up else 0)
    assert ("hint.kept" in dict(region.events)) is not owner_is_up
    region.wire.fates = {A2: Fate.DOWN}
    await asyncio.sleep(0.1 * window_s)
    await region.run(70.0)
    assert region.having(A3, ids) == 3, "they are looked through again before another window"


@virtually
async def test_hint_age_is_not_reset_when_the_target_briefly_returns():
    """Hints that were not delivered in that time still expire by their original age."""
    region = Region(rate_bytes_per_s=2000)
    region.wire.fates = {A2: Fate.DOWN}
    window_s = HintSettings().window_s
    ids = await region.miss(A2, 50)
    await region.run(1.0)
    await asyncio.sleep(0.6 * window_s)
    region.wire.fates = {}
    await region.run(0.5)
    left = region.book.stored_count
    assert 0 < left < 50
    region.wire.fates = {A2: Fate.DOWN}
    await region.run(1.0)
    await asyncio.sleep(0.5 * window_s)
    await region.run(60.0)
    assert region.having(A3, ids) == left
    assert region.book.stored_count == 0


@virtually
async def test_hint_is_redirected_when_its_target_is_no_longer_a_replica(monkeypatch):
    """If this node is a replica and already has the document, no message is needed."""
    monkeypatch.setattr(handoff, "HINTS_PER_BATCH", 1)
    region = Region()
    moved = await region.miss(A4, 3)
    here, lost = await region.miss(A2, 5, SECOND), await region.miss(A2, 3, SECOND)
    for one in here:
        region.nodes[A1].join(one, MISSED)
    await region.replica.disk.wait_until_durable()
    region.wire.fates = {A4: Fate.DOWN}
    await region.handoff.flush(3.0)
    assert region.having(A2, moved) + region.having(A3, moved) == 3
    assert (region.book.stored_count, region.book.delivered_count) == (0, 11)
    assert (region.having(A3, here), region.having(A3, lost)) == (0, 3)


@pytest.mark.parametrize(
    ("target", "is_old"),
    [(A2, False), (A2, True), (A4, True)],
    ids=["owner", "old", "former owner"],
)
@virtually
async def test_corrupt_hint_is_dropped_and_the_others_are_delivered(target, is_old):
    """No replica would accept it, so it would stay forever and block its partition's purges."""
    region = Region()
    region.wire.fates = {target: Fate.DOWN} if is_old else {}
    ids = await region.miss(target, 5)
    values = region.nodes[A1].disk.values
    for one in ids[1:3]:
        key = hint_key(target, one)
        values[key] = values[key][:-1] + b"?"
    await asyncio.sleep(1.1 * HintSettings().window_s * is_old)
    await region.run(10.0)
    assert region.having(A3, ids) + region.having(A2, ids) * (target is A4 or not is_old) >= 3
    assert region.book.stored_count == 0
    assert region.book.dropped_counts["corrupt"] == 2
    told = [fields for event, fields in region.events if fields.get("reason") == "corrupt"]
    assert [fields["hints"] for fields in told] == [2]


@pytest.mark.parametrize(("rate", "batch"), [(2000, 128), (1 << 40, 5)])
@virtually
async def test_rejected_hints_do_not_block_the_others(rate, batch, monkeypatch):
    """This must hold even if a tiny budget limits each batch to a few hints."""
    monkeypatch.setattr(handoff, "HINTS_PER_BATCH", batch)
    region = Region(rate_bytes_per_s=rate)
    refused = await region.miss(A2, 5)
    for one in refused:
        region.nodes[A2].disk.apply({record_key(one): b"damaged"})
    others = await region.miss(A2, 5)
    await region.run(20.0)
    assert region.having(A2, others) == 5
    assert region.book.stored_count == 5


@virtually
async def test_hint_counts_as_delivered_even_if_the_receiving_node_puts_it_in_quarantine():
    """A quarantined copy is durable on the target."""
    region = Region()
    target = region.nodes[A2].replica
    target.states.set_purge_state(0, PurgeState(1, 1, newest_purged_deletion_ms=10**7))
    await region.miss(A2, 3)
    await region.run(1.0)
    assert target.quarantine.counts[QuarantineState.AWAITING_CHECK] == 3
    assert (region.book.stored_count, region.book.delivered_count) == (0, 3)


@virtually
async def test_delivery_respects_the_rate_limit():
    region = Region(rate_bytes_per_s=20_000)
    ids = await region.miss(A2, 1000)
    size_bytes = region.book.held_bytes / 1000
    await region.run(2.0)
    first = region.having(A2, ids)
    await region.run(2.0)
    assert 0.7 < (region.having(A2, ids) - first) * size_bytes / 40_000 < 1.3


@virtually
async def test_shutdown_delivers_hints_until_its_deadline():
    """Hints for a hung target stay on disk."""
    region = Region()
    stuck, others = await region.miss(A2, 3), await region.miss(A3, 3)
    region.wire.fates = {A2: Fate.HANGS}
    began_s = region.clock.monotonic_s()
    await region.handoff.flush(2.0)
    assert region.clock.monotonic_s() - began_s <= 3.1
    assert (region.having(A3, others), region.having(A2, stuck)) == (3, 0)
    assert region.book.stored_count == 3
    region.wire.fates = {A2: Fate.DOWN}
    began_s = region.clock.monotonic_s()
    await region.handoff.flush(100.0)
    assert region.clock.monotonic_s() - began_s < 10.0, "there is nothing to wait for"
    region.wire.fates, region.nodes[A1].commit_s = {}, 9.0
    region.handoff.peer_connected(A2)
    await region.handoff.flush(1.0)
    assert region.handoff._target_states[A2].delivery_task.cancelled()


@pytest.mark.slow
@pytest.mark.parametrize("batch", [1, 2, 7])
@pytest.mark.parametrize("seed", range(3))
@virtually
async def test_all_hints_are_eventually_removed_without_losing_a_document(seed, batch, monkeypatch):
    """This holds for any mix of outages, expired hints and layout changes."""
    monkeypatch.setattr(handoff, "HINTS_PER_BATCH", batch)
    random = Random(seed)
    region = Region(random.choice([1000, 1 << 40]))
    ids = {}
    window_s = HintSettings().window_s

    def is_safe(document_id):
        owners = region.owners[document_id[-2] >> 6]
        return any(region.nodes[one].stored(document_id) for one in {*owners, ids[document_id]})

    def left():
        behind = region.replica.hints.page_for_target
        return {one for node in NODES for one, _ in behind(node, b"", 1000)}

    for _ in range(60):
        deed = random.random()
        if deed < 0.3:
            target = random.choice([A2, A3, A4])
            missed = await region.miss(target, 3, bytes([random.choice([0, 64, 128]), 0]))
            ids |= dict.fromkeys(missed, target)
        elif deed < 0.5:
            fates = random.choices([*Fate], k=3)
            region.wire.fates = dict(zip([A2, A3, A4], fates, strict=True))
        elif deed < 0.55:
            region.move(random.randrange(3), *random.sample(NODES, 2))
        elif deed < 0.65:
            await asyncio.sleep(window_s / 2)
        else:
            await region.run(random.choice([0.5, 5.0]))
        gone = ids.keys() - left()
        assert all(map(is_safe, gone))
        assert region.book.stored_count == len(left())
        for one in gone:
            del ids[one]
    region.wire.fates = {}
    for node in NODES:
        region.handoff.peer_connected(node)
    await region.run(300.0)
    assert left() == set()
    assert all(map(is_safe, ids))


@virtually
async def test_layout_change_redirects_hints_of_a_down_node():
    """The hints are scanned again, although none of them has expired."""
    region = Region()
    region.wire.fates = {A2: Fate.DOWN}
    ids = await region.miss(A2, 3)
    await region.run(10.0)
    assert region.book.stored_count == 3
    region.move(0, A3, A4)
    await region.run(1.0)
    assert (region.having(A3, ids), region.book.stored_count) == (3, 0)


@virtually
async def test_hint_targets_share_the_rate_limit_fairly():
    region = Region(rate_bytes_per_s=2000)
    ids = {node: await region.miss(node, 100, tail) for node, tail in SHARES.items()}
    await region.run(5.0)
    having = [region.having(node, of) for node, of in ids.items()]
    assert min(having) > 10
    assert max(having) - min(having) <= 3


@pytest.mark.parametrize("count", [127, 128, 129, 256])
@virtually
async def test_every_hint_is_delivered_to_its_target(count):
    """Batches have a limited size, and a round ends with the last hint."""
    region = Region()
    to_a2, to_a3 = await region.miss(A2, count), await region.miss(A3, 5)
    await region.handoff.flush(60.0)
    assert region.clock.monotonic_s() < 1.0
    assert (region.having(A2, to_a2), region.having(A3, to_a3)) == (count, 5)
    assert (region.having(A3, to_a2), region.having(A2, to_a3)) == (0, 0)
    assert (region.book.stored_count, region.book.delivered_count) == (0, count + 5)
    told = [fields["hints"] for event, fields in region.events if event == "hint.delivered"]
    assert (sum(told), max(told)) == (count + 5, min(count, 128))
    assert {event for event, _ in region.events} == {"hint.delivered"}
    assert asyncio.isfuture(await region.handoff.run_once()), "it sleeps"


@virtually
async def test_delivery_at_shutdown_respects_the_rate_limit():
    """Delivery waits for the rate limiter, but only until the shutdown deadline."""
    region = Region(rate_bytes_per_s=2000)
    ids = await region.miss(A2, 100)
    await region.handoff.flush(2.0)
    assert 10 < region.having(A2, ids) < 60
    for node in (A3, A4):
        await region.miss(node, 1, SHARES[node])
    region.handoff._background_throttle = SimpleNamespace(
        allowed_bytes=lambda *_: 1, spend_bytes=lambda *_: None
    )
    await region.handoff.flush(9.0)
    assert region.book.stored_count == 0, "each target gets one at a time at least"


CREATE = Create(b"x", 1, 0, b"c" * 32, b"f" * 16)
DELETED = Record(CREATE, Tombstone(2, 10**9))


@pytest.mark.parametrize(
    ("held", "hinted", "is_here"),
    [
        (Record(CREATE), Record(CREATE), True),
        (DELETED, Record(CREATE), True),
        (Record(CREATE), DELETED, False),
        (None, DELETED, False),
    ],
)
async def test_hinted_record_counts_as_stored_locally_only_if_the_copy_is_intact_and_trusted(
    held, hinted, is_here
):
    """On a fenced node, or one that is not a replica, the hint may be the last good copy."""
    region, document_id = Region(), DocumentId(bytes(14) + SECOND)
    hint = encode(document_id, hinted)
    if held is not None:
        region.nodes[A1].join(document_id, held)
    await region.replica.disk.wait_until_durable()
    assert region.handoff._is_stored_locally(document_id, hint) is is_here
    region.replica.states.set_fenced(1, True)
    assert not region.handoff._is_stored_locally(document_id, hint)
    region.replica.states.set_fenced(1, False)
    region.nodes[A1].disk.values[record_key(document_id)] = b"damaged"
    assert not region.handoff._is_stored_locally(document_id, hint)
    assert not region.handoff._is_stored_locally(DocumentId(bytes(16)), hint)


@virtually
async def test_expired_hint_is_dropped_only_after_a_reachable_owner_stores_its_record():
    """Dropped and kept hints are both logged, and a rejected hint does not block the others."""
    region = Region()
    region.wire.fates = {A2: Fate.DOWN}
    ids = await region.miss(A2, 6)
    for one in ids[1:3]:
        region.nodes[A3].disk.apply({record_key(one): b"damaged"})
    await asyncio.sleep(1.1 * HintSettings().window_s)
    await region.handoff.run_once()
    await region.run(1.0)
    assert region.having(A3, [ids[0], *ids[3:]]) == 4
    assert (region.book.stored_count, region.book.dropped_counts["expired"]) == (2, 4)
    told = {event: one["hints"] for event, one in region.events if "hints" in one}
    assert told == {"hint.dropped": 4, "hint.kept": 2}
    assert region.replica._engine.is_all_durable()


@virtually
async def test_unexpected_error_in_delivery_crashes_the_node():
    """Otherwise the node would keep running without ever delivering a hint."""
    region = Region()
    await region.miss(A2, 1)

    def send(*_, **__):
        raise ZeroDivisionError

    region.handoff._merge_batcher = SimpleNamespace(send=send)
    with pytest.raises(ZeroDivisionError):
        await region.run(1.0)


@virtually
async def test_redirected_hints_back_off_while_no_replica_is_available():
    region = Region()
    region.wire.fates = {A2: Fate.DOWN, A3: Fate.DOWN, A4: Fate.DOWN}
    ids = await region.miss(A4, 3)
    await region.run(20.0)
    kept = [fields for event, fields in region.events if event == "hint.kept"]
    assert 4 <= len(kept) <= 8, "with pauses that grow"
    assert region.handoff.backoff_remaining_s(A4) > 1.0
    region.wire.fates = {A4: Fate.DOWN}
    await asyncio.sleep(HintSettings().window_s)
    await region.run(70.0)
    assert region.having(A2, ids) + region.having(A3, ids) == 3
    assert (region.book.stored_count, region.book.delivered_count) == (0, 3)


@virtually
async def test_hints_for_a_removed_node_go_to_the_current_replicas():
    """This includes hints that were stored after the last full scan."""
    region, left = Region(), NodeId("a9")
    region.wire.fates = {left: Fate.DOWN}
    for count in (2, 3, 1):
        ids = await region.miss(left, count)
        await region.run(1.0)
        assert (region.having(A2, ids) + region.having(A3, ids), region.book.stored_count) == (
            count,
            0,
        )


@pytest.mark.parametrize("fate", [Fate.DOWN, Fate.GONE])
@virtually
async def test_undeliverable_expired_hints_do_not_delay_a_hint_whose_partition_has_moved(fate):
    """Its new replica may be up soon, while no node can accept the expired hints."""
    region = Region()
    region.wire.fates = dict.fromkeys([A2, A3, A4], fate)
    await region.miss(A2, 1)
    (here,) = await region.miss(A3, 1, SECOND)
    region.nodes[A1].join(here, MISSED)
    await asyncio.sleep(1.1 * HintSettings().window_s)
    moved = await region.miss(A2, 1, SHARES[A4])
    await region.run(5.0)
    assert region.book.stored_count == 2
    region.wire.fates = {A2: Fate.DOWN, A3: Fate.DOWN}
    await region.run(10.0)
    assert (region.having(A4, moved), region.book.stored_count) == (1, 1)


def test_record_fetched_from_a_peer_is_used_only_if_the_response_has_the_status_found():
    assert record_from_response(FetchResponse(FetchResult.FOUND, b"record")) == b"record"
    assert record_from_response(FetchResponse(FetchResult.UNKNOWN, b"record")) is None
