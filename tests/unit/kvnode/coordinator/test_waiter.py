"""``Waiter`` resumes a request only when its condition holds, or at its deadline."""

import asyncio
from types import SimpleNamespace

from kvnode.coordinator.waiter import Waiter
from kvnode.runtime.work import next_iteration, start


async def test_request_is_resumed_once_however_many_responses_arrive_before_its_quorum():
    loop, responses, finished = asyncio.get_running_loop(), [], []
    waiter = Waiter(SimpleNamespace(loop=loop, clock=SimpleNamespace(monotonic_s=loop.time)))
    request = start(waiter.until(lambda: len(responses) == 3, loop.time() + 60), finished.append)
    awaited = request.awaited_future
    for node in "abc":
        assert not awaited.done()
        responses.append(node)
        waiter.wake()
        await next_iteration()
    assert finished == [None]
    waiter.wake()


async def test_wait_ends_at_its_deadline_although_the_condition_does_not_hold():
    now_s, timers, finished = [0.0], [], []
    loop = SimpleNamespace(
        create_future=asyncio.get_running_loop().create_future,
        call_later=lambda *timer: timers.append(timer) or SimpleNamespace(cancel=lambda: None),
    )
    waiter = Waiter(SimpleNamespace(loop=loop, clock=SimpleNamespace(monotonic_s=lambda: now_s[0])))
    start(waiter.until(lambda: False, 5.0), finished.append)
    ((now_s[0], expire),) = timers
    expire()
    await next_iteration()
    assert (now_s, finished) == ([5.0], [None])
