"""The contract of ``Engine``, for both the LevelDB engine and the in-memory engine.

The simulation uses the in-memory engine. If the two differed, the simulation would prove things
about another system.
"""

from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from kvnode.storage.commit import (
    BACKGROUND_COMMIT_INTERVAL_S,
    COMMIT_INTERVAL_S,
    PENDING_BYTES_MAX,
    Engine,
    KeyValueChanges,
)
from tests.contract.engines import Bench, LevelDBBench, MemoryBench
from tests.support.handcranked import HandCrankedLoop
from tests.support.torn import memory_directory

ALL = b"", b"\xff"


@pytest.mark.parametrize("value", [b"", b"\x00", bytes(range(256)), b"x" * 300_000])
def test_keys_and_values_may_contain_any_bytes(bench, value):
    """This covers zero bytes, the empty value, and a value larger than any block."""
    bench.engine.put(b"\x00\xff\x00", value)
    bench.settle()
    bench.reopen()
    assert bench.engine.get(b"\x00\xff\x00") == value
    assert bench.engine.scan(b"\x00", b"\x01", 9) == [(b"\x00\xff\x00", value)]


def test_barrier_callbacks_run_in_order_once_earlier_writes_are_durable(bench):
    """Acknowledgements rely on barriers, so a callback is never synchronous, early or reordered."""
    fired: list[tuple[int, bytes | None]] = []

    def barrier(number):
        bench.engine.call_when_durable(
            lambda: fired.append((number, bench.engine.get(b"%d" % number)))
        )

    for number in range(6):
        bench.engine.put(b"%d" % number, b"v")
        barrier(number)
        assert fired == [] or fired[-1][0] < number
        if number % 2:
            bench.tick()
    bench.settle()
    assert fired == [(number, b"v") for number in range(6)]


def test_barrier_callback_is_asynchronous_even_without_pending_writes(bench):
    """Callers need not be prepared for a callback during the call."""
    fired: list[bool] = []
    bench.engine.call_when_durable(lambda: fired.append(True))
    assert fired == []
    bench.tick()
    bench.tick()
    assert fired == [True]


def test_scan_returns_durable_rows_in_key_order_within_range(bench):
    """The start is inclusive and the stop exclusive. A prefix sorts before its extensions."""
    keys = [b"r", b"r\x00", b"r\x00\x00", b"r\x01", b"r\xff", b"r\xff\xff", b"s"]
    for key in reversed(keys):
        bench.engine.put(key, b"v" + key)
    assert bench.engine.scan(b"r", b"s", 9) == []
    bench.settle()
    bench.engine.put(b"r\x02", b"pending")
    bench.engine.delete(b"r")
    pairs = [(key, b"v" + key) for key in keys]
    assert bench.engine.scan(b"r", b"s", 9) == pairs[:-1]
    assert bench.engine.scan(b"r\x00", b"r\x01", 9) == pairs[1:3]
    assert bench.engine.scan(b"r\x00\x01", b"r\xff", 9) == pairs[3:4]
    assert bench.engine.scan(b"s", b"r", 9) == []
    for limit in range(4):
        assert bench.engine.scan(b"r", b"s", limit) == pairs[:limit]


def test_engine_applies_backpressure_until_pending_writes_drain(bench):
    """Callers reject new writes meanwhile, so the queue is bounded."""
    assert not bench.engine.is_overloaded()
    for number in range(3):
        bench.engine.put(b"%d" % number, bytes(PENDING_BYTES_MAX // 2))
    assert bench.engine.is_overloaded()
    bench.settle()
    assert not bench.engine.is_overloaded()


KEYS = [b"h1", b"r1", b"r2", b"r3"]
#: Always put together, with one value.
PAIR = [b"p1", b"p2"]


class EngineLife(RuleBasedStateMachine):
    """Random calls, ticks, restarts and crashes, checked against the history of every key."""

    bench_type: type[MemoryBench | LevelDBBench]

    def __init__(self):
        super().__init__()
        self._directory = memory_directory()
        self.bench: Bench = self.bench_type(Path(self._directory.name))
        self.written = 0
        self.barriers = 0
        self.forget()

    def forget(self):
        """Restart each key's history from the value that is durable now."""
        #: Every value that a key has had, starting with the one that was durable at startup.
        self.histories: dict[bytes, list[bytes | None]] = {
            key: [self.bench.engine.get(key)] for key in [*KEYS, *PAIR]
        }
        #: How far into its history a key must be durable.
        self.confirmed = dict.fromkeys(self.histories, 0)
        self.fired: list[int] = []

    def teardown(self):
        self.bench.close()
        self._directory.cleanup()
        assert self.bench.failures == []

    def _put(self, keys):
        self.written += 1
        value = b"%d" % self.written
        for key in keys:
            self.bench.engine.put(key, value)
            self.histories[key].append(value)

    @rule(key=st.sampled_from(KEYS))
    def put(self, key):
        self._put([key])

    @rule()
    def put_pair(self):
        self._put(PAIR)

    @rule(key=st.sampled_from(KEYS))
    def delete(self, key):
        self.bench.engine.delete(key)
        self.histories[key].append(None)

    @rule(deferrable=st.booleans())
    def barrier(self, deferrable):
        self.barriers += 1
        number = self.barriers
        goals = {key: len(history) - 1 for key, history in self.histories.items()}

        def fire():
            self.fired.append(number)
            for key, goal in goals.items():
                self.confirmed[key] = max(self.confirmed[key], goal)
            self.values_are_durable_and_none_is_older_than_confirmed()

        self.bench.engine.call_when_durable(fire, deferrable=deferrable)

    @rule()
    def tick(self):
        self.bench.tick()

    @rule()
    def settle(self):
        self.bench.settle()
        newest = {key: history[-1] for key, history in self.histories.items()}
        assert {key: self.bench.engine.get(key) for key in newest} == newest
        there = [(key, value) for key, value in sorted(newest.items()) if value is not None]
        pairs = self.bench.engine.scan(*ALL, 99)
        assert [pair for pair in pairs if not pair[0].startswith((b"i", b"K"))] == there

    @rule()
    def reopen(self):
        newest = {key: history[-1] for key, history in self.histories.items()}
        self.bench.reopen()
        self.forget()
        assert {key: history[0] for key, history in self.histories.items()} == newest

    @rule()
    def crash(self):
        histories, confirmed = self.histories, dict(self.confirmed)
        self.bench.crash()
        self.forget()
        for key, history in histories.items():
            assert self.histories[key][0] in history[confirmed[key] :]

    @invariant()
    def barriers_fire_in_order(self):
        assert self.fired == sorted(set(self.fired))

    @invariant()
    def the_latest_is_what_was_put_last(self):
        for key, history in self.histories.items():
            assert self.bench.engine.get_including_uncommitted(key) == history[-1]

    @invariant()
    def values_are_durable_and_none_is_older_than_confirmed(self):
        """A newer value may become durable before it is confirmed."""
        for key, history in self.histories.items():
            assert self.bench.engine.get(key) in history[self.confirmed[key] :]

    @invariant()
    def a_scan_shows_whole_batches(self):
        """A scan is a snapshot: both keys of the pair have the same value, or neither exists."""
        pairs = self.bench.engine.scan(b"p", b"q", 9)
        assert [key for key, _ in pairs] in ([], PAIR)
        assert len({value for _, value in pairs}) <= 1


class MemoryLife(EngineLife):
    bench_type = MemoryBench


class LevelDBLife(EngineLife):
    bench_type = LevelDBBench


MemoryLife.TestCase.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)
LevelDBLife.TestCase.settings = settings(max_examples=15, stateful_step_count=20, deadline=None)
test_the_memory_engine_behaves_like_its_model = pytest.mark.slow(MemoryLife.TestCase)
test_the_leveldb_engine_behaves_like_its_model = LevelDBLife.TestCase


class Commit(Engine):
    """An engine that leaves the writing to a test."""

    get = scan_skipping_corruption = compact = erase_deleted_from_disk = size_bytes = (
        _close_files
    ) = _start_writing_batch = None

    def __init__(self, loop, begin, failed):
        super().__init__(loop, failed)
        self._start_writing_batch = lambda: begin(self.batch_in_flight)

    def _prepare_batch(self):
        pass


class Committed:
    """A group commit with the test as its disk. ``begun`` lists the batches handed to the disk."""

    def __init__(self):
        self.loop = HandCrankedLoop()
        self.begun: list[KeyValueChanges] = []
        self.failures: list[BaseException] = []
        self.fired: list[str] = []
        self.commit = Commit(self.loop.as_loop, self.begun.append, self.failures.append)
        self.records = 0
        self.commit.set_before_commit_hook(self._count)

    def _count(self):
        records, self.records = self.records, 0
        return records

    def put(self, key):
        self.records += 1
        self.commit.put(key, b"v")
        self.commit.call_when_durable(lambda: self.fired.append(key.decode()))


def test_writes_made_during_a_commit_are_batched_into_the_next_commit():
    """So batches grow automatically under load."""
    disk = Committed()
    for key in (b"a", b"b"):
        disk.put(key)
    assert disk.begun == [], "the tick's end decides what is in the batch"
    disk.loop.run_all()
    assert disk.begun == [{b"a": b"v", b"b": b"v"}]
    for key in (b"c", b"d", b"e"):
        disk.put(key)
        disk.loop.run_all()
    assert len(disk.begun) == 1
    disk.commit.on_commit_finished(None)
    assert disk.fired == ["a", "b"]
    disk.loop.run_all()
    assert disk.begun[1:] == [{b"c": b"v", b"d": b"v", b"e": b"v"}]
    disk.commit.on_commit_finished(None)
    disk.loop.run_all()
    assert disk.fired == ["a", "b", "c", "d", "e"]
    assert len(disk.begun) == 2


def test_commit_latency_estimate_tracks_slow_disk_and_resets_when_idle():
    """A single stall barely moves the estimate, and old measurements are discarded."""
    disk = Committed()

    def write(takes_s):
        disk.put(b"a")
        disk.loop.run_all()
        disk.loop.run_until(disk.loop.now_s + takes_s)
        disk.commit.on_commit_finished(None)

    write(1.0)
    assert disk.commit.average_commit_duration_s() < 0.2
    for _ in range(30):
        write(0.4)
    assert 0.35 < disk.commit.average_commit_duration_s() < 0.45
    disk.loop.run_until(disk.loop.now_s + 61.0)
    assert disk.commit.average_commit_duration_s() == 0.0


def test_lone_write_is_committed_without_a_batching_delay():
    """A delay would dominate its latency. A lone write may have several keys, as a delete does."""
    disk = Committed()
    # Enough writes to exceed the rate below which no commit is delayed.
    keys = [b"%d" % number for number in range(100)]
    for key in keys:
        for index in range(4):
            disk.commit.put(key + bytes([index]), b"v")
        disk.put(key)
        disk.loop.run_until(disk.loop.now_s)
        disk.commit.on_commit_finished(None)
    assert len(disk.begun) == len(keys)
    assert disk.loop.now_s == 0.0


def test_commit_is_delayed_to_batch_concurrent_writers():
    """A commit costs far more than a record in it. A large enough batch is committed at once."""
    disk = Committed()
    for number in range(100):
        disk.put(b"%d" % number)
    disk.loop.run_all()
    disk.put(b"e")
    disk.commit.on_commit_finished(None)
    disk.loop.run_until(COMMIT_INTERVAL_S / 2)
    disk.put(b"f")
    assert len(disk.begun) == 1
    disk.loop.run_until(COMMIT_INTERVAL_S)
    assert disk.begun[1:] == [{b"e": b"v", b"f": b"v"}]
    disk.commit.on_commit_finished(None)
    disk.commit.put(b"large", bytes(1 << 20))
    disk.loop.run_until(COMMIT_INTERVAL_S)
    assert len(disk.begun) == 3


@pytest.mark.parametrize(
    ("writes_per_s", "is_delayed"), [(500, False), (1500, False), (4000, True)]
)
def test_overlapping_writes_are_delayed_only_at_a_high_rate(writes_per_s, is_delayed):
    """At a low rate the pause adds latency, but hardly any writes to the batch."""
    disk, writes = Committed(), 400
    for number in range(writes):
        disk.put(b"%d" % number)
        if disk.commit.batch_in_flight:
            disk.commit.on_commit_finished(None)
        disk.loop.run_until((number + 1) / writes_per_s)
    assert (max(map(len, disk.begun)) > 1) == is_delayed
    assert (len(disk.begun) < writes / 2) == is_delayed


def test_batching_delay_is_skipped_after_a_slow_commit():
    disk = Committed()
    for number in range(100):
        disk.put(b"%d" % number)
    disk.loop.run_until(COMMIT_INTERVAL_S)
    disk.commit.on_commit_finished(None)
    disk.put(b"c")
    disk.loop.run_until(COMMIT_INTERVAL_S)
    assert disk.begun[1:] == [{b"c": b"v"}]


def test_commit_of_deferrable_writes_is_delayed_until_an_urgent_write_or_a_timeout():
    """A replica whose copy is not needed for W need not have an fsync of its own."""
    disk = Committed()
    for key in (b"a", b"b", b"c", b"d"):
        disk.put(key)
    disk.loop.run_all()
    disk.commit.on_commit_finished(None)
    start_s = disk.loop.now_s
    disk.commit.put(b"e", b"v")
    disk.commit.call_when_durable(lambda: None, deferrable=True)
    disk.loop.run_until(start_s + 2 * COMMIT_INTERVAL_S)
    assert len(disk.begun) == 1
    disk.put(b"f")
    disk.loop.run_until(start_s + 3 * COMMIT_INTERVAL_S)
    assert disk.begun[1:] == [{b"e": b"v", b"f": b"v"}]

    for key in (b"g", b"h", b"i", b"j"):
        disk.commit.put(key, b"v")
    disk.commit.on_commit_finished(None)
    disk.loop.run_all()
    disk.commit.on_commit_finished(None)
    start_s = disk.loop.now_s
    disk.commit.put(b"k", b"v")
    disk.commit.call_when_durable(lambda: None, deferrable=True)
    disk.loop.run_until(start_s + BACKGROUND_COMMIT_INTERVAL_S)
    assert disk.begun[-1] == {b"k": b"v"}


def test_deferrable_writes_are_batched_without_delaying_urgent_writes():
    disk = Committed()

    def replicate(key):
        disk.commit.put(key, b"v")
        disk.commit.call_when_durable(lambda: None, deferrable=True)

    replicate(b"a")
    disk.loop.run_until(0.0)
    disk.commit.on_commit_finished(None)
    for step, key in enumerate((b"b", b"c", b"d"), 1):
        replicate(key)
        disk.loop.run_until(step * BACKGROUND_COMMIT_INTERVAL_S / 4)
    assert len(disk.begun) == 1
    disk.loop.run_until(BACKGROUND_COMMIT_INTERVAL_S)
    assert disk.begun[1:] == [{b"b": b"v", b"c": b"v", b"d": b"v"}]
    disk.put(b"awaited")
    disk.commit.on_commit_finished(None)
    disk.loop.run_until(BACKGROUND_COMMIT_INTERVAL_S)
    assert disk.begun[2:] == [{b"awaited": b"v"}]


def test_nothing_is_written_or_acknowledged_after_a_commit_fails():
    """A retry of a failed fsync would "succeed"."""
    disk = Committed()
    disk.put(b"a")
    disk.loop.run_all()
    disk.put(b"b")
    error = OSError(5, "Input/output error")
    disk.commit.on_commit_finished(error)
    disk.put(b"c")
    disk.commit.on_commit_finished(None)
    disk.commit.on_commit_finished(error)
    disk.loop.run_all()
    assert disk.failures == [error]
    assert (disk.fired, len(disk.begun)) == ([], 1)
    assert disk.commit.has_failed
