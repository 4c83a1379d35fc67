"""Few large documents are in flight at a time, so a small request waits behind few of them."""

import asyncio
from random import Random

import pytest
from msgspec.structs import replace

from kvnode.coordinator.large_creates import (
    IN_FLIGHT_BYTES_MAX,
    TURN_S_MAX,
    WAIT_FRACTION_MAX,
    LargeCreateQueue,
)
from kvnode.errors import Overloaded
from kvnode.model.record import Record
from kvnode.rpc.operations import Op
from kvnode.store import WriteOptions
from tests.support.coordinators import A1, A3, DEADLINE_S, LIVE, SOON_S, Region
from tests.support.owners import Fate, LoopClock, virtually

LARGE = Record(replace(LIVE.create, content=bytes(1_000_000)))


def start_uploads(region, count):
    """Return the task of each upload by its document's id. Each needs all three replicas."""
    options, deadline_s = WriteOptions(3, False), region.clock.monotonic_s() + DEADLINE_S
    ids = [b"\xff" + number.to_bytes(13) + bytes(2) for number in range(count)]
    create = region.coordinator.create
    return {key: asyncio.create_task(create([(key, LARGE)], options, deadline_s)) for key in ids}


@virtually
async def test_small_create_is_sent_behind_three_documents_of_a_burst():
    region = Region(A1)
    uploads = start_uploads(region, 24)
    await asyncio.sleep(0)
    _, failed, took_s = await region.create(3, sloppy=False)
    assert (failed, took_s < SOON_S) == (None, True)
    assert sum(region.nodes[A3].stored(key) is not None for key in uploads) <= 6
    await asyncio.gather(*uploads.values())
    assert all(region.nodes[A3].stored(key) == LARGE for key in uploads)


@virtually
async def test_upload_that_gets_no_turn_is_rejected_without_an_effect():
    region = Region(A1)
    region.begin(a3=Fate.HANGS)
    uploads = start_uploads(region, 10)
    await asyncio.sleep(TURN_S_MAX / 2)
    assert region.wire.sent.count((A3, Op.MERGE)) == 3
    await asyncio.gather(*uploads.values())
    rejected = [key for key, task in uploads.items() if isinstance(task.result()[0], Overloaded)]
    # The hung replica holds up each group of three for one turn.
    assert len(rejected) == 10 - 2 * 3
    assert not any(node.stored(key) for node in region.nodes.values() for key in rejected)


@pytest.mark.parametrize("seed", range(10))
@virtually
async def test_turns_are_ordered_and_limited_and_none_is_lost(seed):
    random, loop, clock = Random(seed), asyncio.get_running_loop(), LoopClock()
    queue, started_s, in_flight = LargeCreateQueue(loop, clock), {}, {}

    async def create(number):
        size_bytes, timeout_s = random.randrange(20_000, 1_000_000), random.uniform(0.1, 5.0)
        await asyncio.sleep(number / 100)
        arrived_s = loop.time()
        turn = await queue.wait_for_turn(size_bytes, clock.monotonic_s() + timeout_s)
        assert loop.time() - arrived_s <= WAIT_FRACTION_MAX * timeout_s + 1e-3
        if turn is not None:
            with turn:
                started_s[number], in_flight[number] = loop.time(), size_bytes
                assert sum(in_flight.values()) - max(in_flight.values()) < IN_FLIGHT_BYTES_MAX
                try:
                    await asyncio.sleep(random.uniform(0.0, TURN_S_MAX / 2))
                finally:
                    del in_flight[number]

    tasks = [asyncio.create_task(create(number)) for number in range(60)]
    for task in random.sample(tasks, 15):
        loop.call_later(random.uniform(0.0, 2.0), task.cancel)
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert not [outcome for outcome in outcomes if isinstance(outcome, Exception)]
    times_s = [started_s[number] for number in sorted(started_s)]
    assert times_s == pytest.approx(sorted(times_s), abs=1e-3)
    assert 10 < len(times_s) < 60
    assert await queue.wait_for_turn(IN_FLIGHT_BYTES_MAX - 1, 0.0) is not None
    assert await queue.wait_for_turn(1, 0.0) is not None
    assert await queue.wait_for_turn(1, 0.0) is None
