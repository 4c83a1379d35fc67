"""The simulated event loop: virtual time, reproducible order, and no unnoticed failures.

It kills, pauses and restarts processes as an operating system does.
"""

import asyncio
import contextlib
import gc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.simulation.loop import TEST, Deadlock, Livelock, Order, SimLoop
from tests.support.two_machines import in_loop

seeds = st.integers(0, 2**32)
delays_s = st.lists(st.floats(0, 1e6), min_size=1, max_size=20)


@pytest.fixture
def loop():
    with contextlib.closing(SimLoop(0)) as loop:
        yield loop


def _run(main, seed=0):
    with contextlib.closing(SimLoop(seed)) as loop:
        return loop.run(main)


async def _order_of(count):
    ran = []
    for number in range(count):
        asyncio.get_running_loop().call_soon(ran.append, number)
    await asyncio.sleep(1)
    return ran


@pytest.mark.slow
@given(seeds, delays_s)
@settings(max_examples=40)
def test_timers_fire_exactly_when_due_and_in_the_order_of_time(seed, delays):
    """Virtual time jumps straight to the next timer, even if that is a million seconds away."""
    fired = []

    async def main():
        loop = asyncio.get_running_loop()

        def fire(due_s):
            fired.append((due_s, loop.time()))

        for delay_s in delays:
            loop.call_later(delay_s, fire, delay_s)
        await asyncio.sleep(2e6)

    _run(main(), seed)
    assert [at_s for _, at_s in fired] == sorted(delays)
    assert all(due_s == at_s for due_s, at_s in fired)


@in_loop
async def test_a_cancelled_timer_neither_fires_nor_moves_the_clock(loop):
    """Most timeouts are cancelled, and would otherwise advance the clock by hours."""
    loop.call_later(1, pytest.fail).cancel()
    await asyncio.sleep(0.5)
    async with asyncio.timeout(3600):
        await asyncio.sleep(0.25)
    assert loop.time() == 0.75


def test_order_of_ready_callbacks_varies_with_the_seed():
    """Different seeds must explore different interleavings."""
    assert len({tuple(_run(_order_of(5), seed)) for seed in range(20)}) > 15


@pytest.mark.slow
def test_processes_interleave_randomly_but_keep_their_own_callback_order():
    """The ordering guarantees of asyncio hold within a process, but not between processes."""

    def order(seed):
        ran = []
        with contextlib.closing(SimLoop(seed, order=Order.PROCESSES)) as loop:

            async def main():
                processes = [loop.start_process(name) for name in "abc"]
                for number in range(4):
                    for process in processes:
                        event = process.name, number
                        loop.call_soon(ran.append, event, context=process.context)
                await asyncio.sleep(1)

            loop.run(main())
        return ran

    runs = [order(seed) for seed in range(50)]
    assert len({tuple(run) for run in runs}) > 40
    for run in runs:
        for name in "abc":
            assert [number for owner, number in run if owner == name] == [0, 1, 2, 3]


def test_lost_wakeup_raises_a_deadlock_error_that_names_the_waiting_task():
    """A real cluster would hang until some timeout hid the bug."""

    async def waits_for_ever():
        await asyncio.get_running_loop().create_future()

    with pytest.raises(Deadlock, match=r"test\.1:.*waits_for_ever") as caught:
        _run(waits_for_ever(), seed=42)
    assert any("seed 42" in note for note in caught.value.__notes__)


def test_endless_run_raises_a_livelock_error():
    """Virtual time stands still while a callback is ready, so no timeout would end the run."""

    async def main():
        def spin():
            asyncio.get_running_loop().call_soon(spin)

        spin()
        await asyncio.sleep(1)

    with contextlib.closing(SimLoop(0, steps_max=1000)) as loop, pytest.raises(Livelock):
        loop.run(main())


def test_an_exception_in_a_callback_fails_the_run():
    """A real loop logs it and continues, so a test would not notice it."""

    async def main():
        asyncio.get_running_loop().call_soon(lambda: 1 // 0)
        await asyncio.sleep(1)

    with pytest.raises(ExceptionGroup, match="background") as caught:
        _run(main())
    assert caught.group_contains(ZeroDivisionError)


@pytest.mark.parametrize("in_a_cycle", [False, True])
def test_unretrieved_task_exception_fails_the_run(in_a_cycle):
    """This includes one that only the garbage collector, which is off during a run, would find."""

    async def main():
        async def fails():
            cycle = [asyncio.current_task()] if in_a_cycle else []
            assert len(cycle) == 2

        task = asyncio.create_task(fails())
        await asyncio.sleep(1)
        del task

    with pytest.raises(ExceptionGroup) as caught:
        _run(main())
    assert caught.group_contains(AssertionError)


def test_pending_tasks_are_not_cancelled_or_finalized_until_the_loop_is_closed():
    """A ``finally`` block could undo or flush the state that the test is about to check."""
    heard = []

    async def pending():
        never = asyncio.get_running_loop().create_future()
        try:
            await never
        except asyncio.CancelledError:
            heard.append("cancelled")
            raise
        finally:
            heard.append("finally")
            try:
                await never
            finally:
                await never
            heard.append("after the end")

    async def main(loop):
        loop.spawn(loop.start_process("other"), pending())
        loop.spawn(loop.processes[TEST], pending())
        await asyncio.sleep(1)
        return "result"

    with contextlib.closing(SimLoop(0)) as loop:
        assert loop.run(main(loop)) == "result"
        gc.collect()
        assert heard == []
    assert heard == ["finally", "finally"]


class _Diary:
    def __init__(self, loop):
        self._loop = loop
        self.entries = []

    def write(self, entry):
        self.entries.append((self._loop.time(), entry))

    async def keep(self):
        """Write once a second, and once more if the ``finally`` block runs."""
        try:
            while True:
                await asyncio.sleep(1)
                self.write("tick")
        finally:
            self.write("finally")


@pytest.mark.parametrize("end", [SimLoop.kill, SimLoop.power_off])
@in_loop
async def test_dead_process_runs_no_timers_or_finally_blocks(loop, end):
    """This holds even when the garbage collector finalizes its coroutines."""
    diary = _Diary(loop)
    process = loop.start_process("n1")
    loop.spawn(process, diary.keep())
    loop.call_later(5, diary.write, "timer", context=process.context)
    await asyncio.sleep(2.5)
    loop.call_soon(diary.write, "callback", context=process.context)
    end(loop, "n1")
    gc.collect()
    await asyncio.sleep(100)
    gc.collect()
    assert diary.entries == [(1, "tick"), (2, "tick")]


def test_clock_does_not_advance_to_timers_of_dead_processes(loop):
    """Otherwise a deadlock would look like a wait."""

    async def main():
        loop.spawn(loop.start_process("n1"), asyncio.sleep(3600))
        await asyncio.sleep(1)
        loop.kill("n1")
        loop.call_at(2, loop.processes["test"].pause)
        await asyncio.sleep(10)

    with pytest.raises(Deadlock):
        loop.run(main())
    assert loop.time() == 11


@in_loop
async def test_paused_process_runs_nothing_until_resumed(loop):
    """As with SIGSTOP, its timers fire late, but none is lost."""
    diary = _Diary(loop)
    loop.spawn(loop.start_process("n1"), diary.keep())
    await asyncio.sleep(1.5)
    loop.pause("n1")
    await asyncio.sleep(10)
    loop.resume("n1")
    await asyncio.sleep(1.2)
    assert diary.entries == [(1, "tick"), (11.5, "tick"), (12.5, "tick")]


@pytest.mark.parametrize(
    "schedule", [SimLoop.call_soon, lambda loop, call: loop.call_later(1, call)]
)
def test_only_an_abandoned_coroutine_may_use_a_closed_loop(schedule):
    loop = SimLoop(0)

    async def abandoned():
        try:
            await asyncio.sleep(0)
        finally:
            schedule(loop, pytest.fail)

    coroutine = abandoned()
    coroutine.send(None)
    loop.close()
    coroutine.close()
    with pytest.raises(RuntimeError, match="closed"):
        schedule(loop, pytest.fail)


def test_generator_that_is_dropped_during_a_run_is_closed():
    """Regression: Python 3.14 scheduled that with a handle of its own, which had no owner."""
    closed = []

    async def pages():
        try:
            yield
        finally:
            closed.append(True)

    async def main():
        await anext(pages())
        await asyncio.sleep(1)

    _run(main())
    assert closed
