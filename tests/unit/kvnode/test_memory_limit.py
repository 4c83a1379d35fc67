"""Coordinators and replicas count the large records that they hold, and free them promptly."""

import asyncio
import gc
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest

from kvnode.capacity.scheduler import (
    LARGE_RECORDS_PER_ITERATION,
    RECORDS_PER_LARGE_BODY,
    SPARE_ITERATIONS,
    RequestScheduler,
)
from kvnode.errors import Overloaded, ShortOfMemory, StoreError
from kvnode.model.codec import encode
from kvnode.model.record import Record, Tombstone
from kvnode.runtime.work import run_concurrently
from kvnode.storage.commit import PENDING_BYTES_MAX_FOR_LARGE_VALUES
from kvnode.store import ReadOptions, WriteOptions
from tests.support.capacity import new_capacity, use_up_memory
from tests.support.coordinators import A1, GONE, LIVE, OWNERS, Region, heres
from tests.support.large_records import CONTENT, ids, large
from tests.support.owners import Fate, LoopClock, Owner, virtually
from tests.support.peers import pair
from tests.support.wire import raw_response

LARGE = large()
ERASURE = Record(tombstone=Tombstone(7, 10**12, erased=True))
levels = pytest.mark.parametrize(
    "options",
    [*(ReadOptions(quorum, sloppy=False) for quorum in (1, 2, 3)), ReadOptions(2, False, True)],
    ids=["one", "quorum", "all", "each_quorum"],
)


def read(region, options):
    return region.coordinator.read(region.id, options, region._deadline_s)


@pytest.mark.slow
@heres
@levels
@virtually
async def test_concurrent_large_reads_stay_within_the_limit(here, options):
    region = Region(here)
    capacity = region.context.capacity
    capacity.reserved_bytes_max = 32 * len(CONTENT)
    await region.hold(LARGE, LARGE, LARGE)

    async def read_or_none():
        with suppress(ShortOfMemory):
            return await read(region, options)

    found = [*filter(None, await run_concurrently(read_or_none() for _ in range(40)))]
    assert len(found) == 11
    assert {result.record for result in found} == {LARGE}
    assert len(found) * len(CONTENT) <= capacity.reserved_bytes <= capacity.reserved_bytes_max
    del found
    await region.settled()
    assert capacity.reserved_bytes == 0


@heres
@levels
@virtually
async def test_shortage_fails_only_large_reads_and_never_reports_absent(here, options):
    region = Region(here)
    _memory = use_up_memory(region.context.capacity)
    await region.hold(LARGE, None, None)
    with pytest.raises(ShortOfMemory):
        await read(region, options)
    region.begin()
    await region.hold(LIVE, LIVE, LIVE)
    assert (await read(region, options)).record == LIVE


@virtually
async def test_write_is_counted_until_its_slowest_replica_has_responded():
    region = Region(A1)
    region.begin(a3=Fate.HANGS)
    _, failed, _ = await region.create(1, LARGE, sloppy=False)
    assert failed is None
    assert region.context.capacity.reserved_bytes > len(CONTENT)
    await region.settled()
    assert region.context.capacity.reserved_bytes == 0


@heres
@pytest.mark.parametrize("fate", [Fate.ANSWERS, Fate.DOWN, Fate.HANGS])
@pytest.mark.parametrize("is_overloaded", [False, True])
@virtually
async def test_failed_requests_free_their_memory_without_a_garbage_collection(
    here, fate, is_overloaded
):
    region = Region(here)
    coordinator, keyed = region.coordinator, WriteOptions(2, False, has_idempotency_key=True)
    await region.hold(LARGE, LARGE, LARGE)
    region.wire.fates |= dict.fromkeys(OWNERS[1:], fate)
    for node in region.nodes.values():
        node.replica._engine.is_overloaded = lambda: is_overloaded
    requests = [
        partial(coordinator.read, region.id, ReadOptions(2, sloppy=False)),
        partial(coordinator.create, [(region.id, LARGE)], keyed),
        partial(coordinator.create, [(region.id, LIVE)], keyed),
        partial(coordinator.create, [(ids(9)[-1], LARGE)], WriteOptions(3, sloppy=False)),
        partial(region.store_tombstone, region.id, GONE, WriteOptions(2, sloppy=False)),
    ]
    gc.disable()
    try:
        for request in requests:
            with suppress(StoreError):
                await request(region._deadline_s)
        await region.settled()
        assert region.context.capacity.reserved_bytes_peak > len(CONTENT)
        assert region.context.capacity.reserved_bytes == 0
    finally:
        gc.enable()


@virtually
async def test_commit_queue_that_is_full_of_large_records_accepts_small_ones():
    owner, (stored, new, small) = Owner(LoopClock(), 1, lambda _: True), ids(3)
    owner.join(stored, LARGE)
    await owner.replica.disk.wait_until_durable()
    owner.replica._engine.put(b"much", bytes(PENDING_BYTES_MAX_FOR_LARGE_VALUES))

    def merge(document_id, record):
        return owner.replica.merge_all([(document_id, encode(document_id, record))], lambda _: None)

    # A delete rewrites its document.
    for rejected in ((new, LARGE), (stored, GONE)):
        with pytest.raises(Overloaded):
            merge(*rejected)
    assert merge(small, LIVE) == {}
    assert merge(stored, ERASURE) == {}


async def test_replies_that_a_peer_does_not_read_are_counted_and_limited():
    dialler, acceptor = await pair()
    dialler.answer = acceptor.answer
    (link,) = acceptor.transport.links.values()
    link._capacity = capacity = new_capacity()
    link._output._memory = use_up_memory(capacity, 0)
    capacity.reserved_bytes_max = 8 * len(CONTENT)
    for number in range(40):
        link.reply(10**6 + number, raw_response([CONTENT]), len(CONTENT))
    assert 0 < link._output.unsent_bytes <= capacity.reserved_bytes <= capacity.reserved_bytes_max
    assert await acceptor.ask("a1", b"small").outcome() == [b"small"]
    assert capacity.reserved_bytes == 0
    await dialler.transport.close()
    await acceptor.transport.close()


async def test_pipelines_of_large_reads_take_turns_and_small_ones_do_not_wait():
    capacity, served = new_capacity(), []
    scheduler = RequestScheduler(asyncio.get_running_loop(), capacity)

    def serve(number, size):
        served.append(number)
        capacity.reserve_for_record(size)

    for number in range(100):
        size = 10 if number < 50 else len(CONTENT)
        scheduler.call_soon(partial(serve, number, size), is_pipelined=True)
    await asyncio.sleep(0)
    assert len(served) == 50 + LARGE_RECORDS_PER_ITERATION
    scheduler.call_soon(partial(serve, "new", 10), is_pipelined=False)
    for _ in range(50 * SPARE_ITERATIONS):
        await asyncio.sleep(0)
    assert served.index("new") == 50 + LARGE_RECORDS_PER_ITERATION
    served.remove("new")
    assert served == list(range(100))


async def test_one_turn_processes_only_a_few_large_bodies():
    scheduler, processed = RequestScheduler(asyncio.get_running_loop(), new_capacity()), []
    for number in range(5):
        scheduler.call_with_large_body(partial(processed.append, number))
    await asyncio.sleep(0)
    assert len(processed) == LARGE_RECORDS_PER_ITERATION // RECORDS_PER_LARGE_BODY
    await scheduler.next_turn()
    assert processed == list(range(5))


@virtually
async def test_turns_with_large_records_leave_iterations_to_other_work():
    scheduler = RequestScheduler(asyncio.get_running_loop(), new_capacity())
    turns = [scheduler.next_turn() for _ in range(3 * LARGE_RECORDS_PER_ITERATION)]
    turns[0].cancel()
    iterations_by_turns_granted = Counter()
    while not turns[-1].done():
        await asyncio.sleep(0)
        iterations_by_turns_granted[sum(turn.done() for turn in turns)] += 1
    pauses = [
        iterations_by_turns_granted[number * LARGE_RECORDS_PER_ITERATION] for number in (1, 2)
    ]
    assert 2 * min(pauses) >= SPARE_ITERATIONS
