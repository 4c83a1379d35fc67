"""When a client's wait is over, and for how long a pause counts."""

import asyncio

import pytest

from kvnode.errors import Unavailable
from kvnode.runtime.waits import ClientWait, PauseMeter
from tests.support.owners import virtually


@pytest.mark.parametrize(
    ("now_s", "has_left", "reason"),
    [(103.9, False, None), (104.0, False, "too little of its timeout"), (100.0, True, "closed")],
)
def test_wait_is_over_shortly_before_the_timeout_or_once_the_client_leaves(now_s, has_left, reason):
    wait = ClientWait(lambda: now_s, 100.0, 5.0, lambda: has_left)
    assert wait.remaining_s() == 105.0 - now_s
    if reason is None:
        wait.require_waiting()
    else:
        with pytest.raises(Unavailable, match=reason) as raised:
            wait.require_waiting()
        assert (raised.value.outcome, raised.value.retryable) == ("not_applied", True)


@virtually
async def test_pause_counts_briefly_for_new_input_and_longer_for_input_that_was_read():
    meter = PauseMeter(asyncio.get_running_loop())
    before = meter.settled_s
    meter.add_pause(2.0)
    meter.add_pause(1.0)
    assert meter.waited_s(meter.settled_s) == 3.0
    await asyncio.sleep(0.02)
    assert (meter.waited_s(meter.settled_s), meter.waited_s(before)) == (0.0, 3.0)
    await asyncio.sleep(6)
    assert meter.waited_s(before) == 0.0


@virtually
async def test_pause_counts_until_the_backlog_of_connections_must_be_empty():
    meter, waits_s = PauseMeter(asyncio.get_running_loop(), backlog=20), []
    meter.add_pause(2.0)
    for _ in range(30):
        meter.add_connection()
        waits_s.append(meter.waited_s(meter.settled_s))
        await asyncio.sleep(0.005)
    assert waits_s[:20] == [2.0] * 20
    assert waits_s[-5:] == [0.0] * 5
