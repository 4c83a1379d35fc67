"""Records that arrive together are one write, and each caller gets its own result."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import asdict, replace

from kvnode.coordinator.batching import PAUSE_S, Batcher
from kvnode.errors import Unavailable
from kvnode.store import TOGETHER_MAX, EncodedRecords, StoredAlike, WriteOptions
from tests.support.owners import virtually

ONE, TWO = WriteOptions(1, sloppy=True), WriteOptions(2, sloppy=True)


class Writes:
    """A batcher whose writes succeed at once. Ids with the same first byte have the same owners."""

    def __init__(self):
        self.loop = asyncio.get_running_loop()
        #: The ids and the deadline of each write.
        self.batches = []
        self.results_of = lambda records, options: StoredAlike(records, 3, options.quorum, 3)
        clock = SimpleNamespace(monotonic_s=self.loop.time)
        self._batcher = Batcher(self.loop, clock, self._write, self._split)

    @property
    def sizes(self):
        return [len(ids) for ids, _ in self.batches]

    def add(self, name, options=ONE, timeout_s=5.0):
        record = EncodedRecords([name.encode(), b"record of " + name.encode()])
        return self._batcher.add(record, options, self.loop.time() + timeout_s)

    def _write(self, records, options, deadline_s):
        assert records.flat[1::2] == [b"record of " + name for name in records.ids]
        self.batches.append((records.ids, deadline_s))
        written = self.loop.create_future()
        written.set_result(self.results_of(records, options))
        return written

    def _split(self, ids):
        return [[one for one in ids if one[0] == owner] for owner in sorted({i[0] for i in ids})]


@virtually
async def test_a_full_batch_starts_at_once_and_the_rest_in_the_next_iteration():
    writes = Writes()
    futures = [writes.add(f"a{number}") for number in range(TOGETHER_MAX + 6)]
    assert writes.sizes == [TOGETHER_MAX]
    results = await asyncio.gather(*futures)
    assert writes.sizes == [TOGETHER_MAX, 6]
    assert {(len(result), result.acked, result.required) for result in results} == {(1, 3, 1)}


@virtually
async def test_a_write_waits_for_others_only_under_recent_concurrent_load():
    writes, waited_s = Writes(), []
    for names, idle_s in (("a", 0), ("ab", 0), ("abc", 0), ("a", 0.1), ("a", 0)):
        started_s = writes.loop.time()
        await asyncio.gather(*[writes.add(f"a{name}") for name in names])
        waited_s.append(writes.loop.time() - started_s)
        await asyncio.sleep(idle_s)
    assert waited_s == pytest.approx([0, 0, 0, PAUSE_S, 0], abs=PAUSE_S / 4)


@virtually
async def test_records_share_a_write_only_with_the_same_owners_options_and_timeout():
    writes = Writes()
    now_s = writes.loop.time()
    await asyncio.gather(
        writes.add("a1", timeout_s=5.001),
        writes.add("a2", TWO),
        writes.add("a3", timeout_s=1.0),
        writes.add("b4", timeout_s=5.002),
        writes.add("a5", timeout_s=4.999),
    )
    batches = sorted(writes.batches)
    assert [ids for ids, _ in batches] == [[b"a1", b"a5"], [b"a2"], [b"a3"], [b"b4"]]
    assert batches[0][1] == pytest.approx(now_s + 4.999, abs=1e-5)


@virtually
async def test_records_whose_options_differ_in_any_field_do_not_share_a_write():
    """A strict write in a sloppy batch would be acknowledged on the strength of a hint."""
    writes = Writes()
    others = [replace(ONE, **{name: int(not value)}) for name, value in asdict(ONE).items()]
    await asyncio.gather(*(writes.add(f"a{at}", kind) for at, kind in enumerate([ONE, *others])))
    assert writes.sizes == [1] * (1 + len(others))


@virtually
async def test_a_repeated_id_starts_the_next_batch():
    writes = Writes()
    await asyncio.gather(*map(writes.add, ["a1", "a2", "a1", "a3"]))
    assert [ids for ids, _ in writes.batches] == [[b"a1", b"a2"], [b"a1", b"a3"]]


@virtually
async def test_each_caller_gets_its_own_result_even_if_another_is_cancelled():
    writes = Writes()
    writes.results_of = lambda records, _: [Unavailable(name.decode()) for name in records.ids]
    cancelled, *futures = map(writes.add, ["a1", "a2", "a3"])
    cancelled.cancel()
    assert [str(result) for (result,) in await asyncio.gather(*futures)] == ["a2", "a3"]
    assert writes.sizes == [3]


@virtually
async def test_an_exception_reaches_every_caller():
    writes = Writes()
    writes.results_of = lambda *_: 1 / 0
    results = await asyncio.gather(*map(writes.add, ["a1", "a2"]), return_exceptions=True)
    assert [type(result) for result in results] == [ZeroDivisionError] * 2
