"""Items that arrive together share one write, and each caller gets its own result."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest
from msgspec.structs import asdict, replace

from kvnode.coordinator.batching import BATCH_DELAY_MAX_S, BATCH_DELAY_S, WriteBatcher
from kvnode.store import BATCH_BYTES_MAX, BATCH_RECORDS_MAX, WriteOptions
from tests.support.owners import virtually

ONE, TWO = WriteOptions(1, sloppy=True), WriteOptions(2, sloppy=True)


class Writes:
    """A batcher whose writes succeed at once, with each item in upper case as its result."""

    def __init__(self):
        self.loop = asyncio.get_running_loop()
        #: The items and the deadline of each write.
        self.batches = []
        self.result_of = str.upper
        clock = SimpleNamespace(monotonic_s=self.loop.time)
        self._batcher = WriteBatcher(self.loop, clock, lambda *_: "replicas")

    @property
    def sizes(self):
        return [len(items) for items, _ in self.batches]

    def add(self, item, options=ONE, timeout_s=5.0, write=None, named=False):
        name, deadline_s = item if named else None, self.loop.time() + timeout_s
        result = self.loop.create_future()
        self._batcher.add(
            write or self.write, item, name, len(item), options, deadline_s, result.set_result
        )
        return result

    async def write(self, items, options, deadline_s):
        self.batches.append((items, deadline_s))
        return list(map(self.result_of, items))


@virtually
async def test_full_batch_is_written_at_once_and_the_remainder_later():
    writes = Writes()
    futures = [writes.add(f"a{number}") for number in range(BATCH_RECORDS_MAX + 6)]
    assert writes.sizes == [BATCH_RECORDS_MAX]
    results = await asyncio.gather(*futures)
    assert writes.sizes == [BATCH_RECORDS_MAX, 6]
    assert results == [f"A{number}" for number in range(BATCH_RECORDS_MAX + 6)]


@virtually
async def test_batch_is_limited_in_bytes_and_a_larger_item_is_written_alone():
    writes, half = Writes(), BATCH_BYTES_MAX // 2
    sizes = [half, half, half, BATCH_BYTES_MAX + 1, half, half]
    await asyncio.gather(*[writes.add("a" * size) for size in sizes])
    assert writes.sizes == [2, 1, 1, 2]


@virtually
async def test_write_is_delayed_for_batching_only_under_recent_concurrent_load():
    writes, waited_s = Writes(), []
    for names, idle_s in (("a", 0), ("ab", 0), ("abc", 0), ("a", 0.1), ("a", 0)):
        started_s = writes.loop.time()
        await asyncio.gather(*[writes.add(f"a{name}") for name in names])
        waited_s.append(writes.loop.time() - started_s)
        await asyncio.sleep(idle_s)
    assert waited_s == pytest.approx([0, 0, 0, BATCH_DELAY_S, 0], abs=BATCH_DELAY_S / 4)


@virtually
async def test_writes_share_a_batch_only_if_they_have_matching_callbacks_options_and_timeouts():
    writes = Writes()
    now_s = writes.loop.time()
    await asyncio.gather(
        writes.add("a1", timeout_s=5.001),
        writes.add("a2", TWO),
        writes.add("a3", timeout_s=1.0),
        writes.add("b4", write=partial(writes.write)),
        writes.add("a5", timeout_s=4.999),
    )
    batches = sorted(writes.batches)
    assert [ids for ids, _ in batches] == [["a1", "a5"], ["a2"], ["a3"], ["b4"]]
    assert batches[0][1] == pytest.approx(now_s + 4.999, abs=1e-5)


@virtually
async def test_writes_are_not_batched_together_if_any_of_their_options_differ():
    """A strict write in a sloppy batch could be acknowledged although only a hint was stored."""
    writes = Writes()
    others = [replace(ONE, **{name: int(not value)}) for name, value in asdict(ONE).items()]
    await asyncio.gather(*(writes.add(f"a{at}", kind) for at, kind in enumerate([ONE, *others])))
    assert writes.sizes == [1] * (1 + len(others))


@virtually
async def test_duplicate_key_starts_a_new_batch():
    writes = Writes()
    await asyncio.gather(*[writes.add(item, named=True) for item in ["a1", "a2", "a1", "a3"]])
    assert [ids for ids, _ in writes.batches] == [["a1", "a2"], ["a1", "a3"]]


@virtually
async def test_exception_in_a_batch_reaches_every_caller():
    writes = Writes()
    writes.result_of = lambda _: 1 / 0
    results = await asyncio.gather(*map(writes.add, ["a1", "a2"]), return_exceptions=True)
    assert [type(result) for result in results] == [ZeroDivisionError] * 2


@pytest.mark.parametrize(
    ("durations_s", "delay_s"),
    [
        ((0.001,), BATCH_DELAY_S),
        ((0.04,), 0.01),
        ((1.0,), BATCH_DELAY_MAX_S),
        ((0.04, 1e-4), 0.002),
    ],
)
@virtually
async def test_delay_under_load_follows_the_duration_of_the_quicker_writes(durations_s, delay_s):
    writes, started_s = Writes(), []

    async def write(items, *_):
        started_s.append(writes.loop.time())
        await asyncio.sleep(durations_s[len(started_s) % len(durations_s)])
        return items

    for _ in range(100):
        added_s = writes.loop.time()
        await asyncio.gather(*[writes.add("a", write=write) for _ in range(3)])
        # The load must still count as recent after a slow write.
        writes._batcher._under_load_until_s = writes.loop.time() + 1
    assert started_s[-1] - added_s == pytest.approx(delay_s, abs=0.001)


@virtually
async def test_single_items_wait_for_each_other_only_while_many_are_in_flight():
    writes, released = Writes(), asyncio.Event()

    async def slow_write(items, *_):
        await released.wait()
        return items

    async def waited_s():
        await asyncio.sleep(1)
        started_s = writes.loop.time()
        await writes.add("a")
        return writes.loop.time() - started_s

    slow = [writes.add("b", write=slow_write) for _ in range(33)]
    assert await waited_s() >= BATCH_DELAY_S * 0.75
    released.set()
    await asyncio.gather(*slow)
    assert await waited_s() < BATCH_DELAY_S / 4
