"""A coroutine that awaits a ``CallbackResult`` ends exactly once, with or without a task."""

import asyncio

import pytest

from kvnode.runtime.work import CallbackResult, next_iteration, result_within, start

each_result = pytest.mark.parametrize("result", ["value", None, KeyError("missing")])


async def outcome_of(begin):
    try:
        return "returned", await CallbackResult(begin)
    except KeyError as error:
        return "raised", error


def expected(result):
    return "raised" if isinstance(result, Exception) else "returned", result


async def start_without_task(begin, ends):
    started = asyncio.Future()
    started.get_loop().call_soon(lambda: started.set_result(start(outcome_of(begin), ends.append)))
    return await started


@each_result
async def test_coroutine_resumes_within_the_callback(result):
    callbacks, ends = [], []
    await start_without_task(callbacks.append, ends)
    assert ends == []
    callbacks[0](result)
    assert ends == [expected(result)]


@each_result
async def test_immediate_result_suspends_nothing(result):
    ends = []
    assert await start_without_task(lambda done: done(result), ends) is None
    assert ends == [expected(result)]


@each_result
async def test_task_gets_the_same_outcome(result):
    call_soon = asyncio.get_running_loop().call_soon
    assert await outcome_of(lambda done: call_soon(done, result)) == expected(result)


async def test_result_after_a_cancellation_is_ignored():
    callbacks, ends = [], []
    (await start_without_task(callbacks.append, ends)).cancel()
    await next_iteration()
    callbacks[0]("late")
    assert ends == [None]


@pytest.mark.parametrize("is_late", [False, True])
async def test_time_limit_needs_no_task_and_leaves_the_work_running(is_late):
    gate, ended, steps = asyncio.Event(), asyncio.Future(), []

    async def work():
        if is_late:
            await gate.wait()
        steps.append("finished")
        return "in time"

    async def limited():
        try:
            return await result_within(work(), 0.01)
        except TimeoutError:
            return "late"

    ended.get_loop().call_soon(start, limited(), ended.set_result)
    assert await ended == ("late" if is_late else "in time")
    gate.set()
    await next_iteration()
    assert steps == ["finished"]
