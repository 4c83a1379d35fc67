"""The node's supervision of its follower, for which shell scripts stand in."""

import asyncio
import subprocess
from types import SimpleNamespace

import uvloop

from kvnode.follower_process import FollowerProcess, next_restart_delay_s

FOLLOWER = "trap 'echo saved; exit' TERM; echo following; while :; do sleep 0.01; done"


def supervise(script, stop_after=None, timeout_s=60):
    """Run a script until the event ``stop_after``, and return the logged events and details."""
    events = []

    async def run():
        is_due = asyncio.Event()

        def log(event, detail):
            events.append((event.removeprefix("follower."), detail))
            if events[-1][0] == stop_after:
                is_due.set()

        levels = SimpleNamespace(info=log, warning=log, error=log)
        follower = FollowerProcess(["/bin/sh", "-c", script], levels)
        if stop_after:
            await asyncio.wait_for(is_due.wait(), 60)
        await follower.stop(timeout_s)

    uvloop.run(run())
    return events


def test_stop_waits_for_a_starting_follower_to_save_the_last_changes():
    assert supervise(FOLLOWER) == [("reported", "following"), ("reported", "saved")]


def test_stop_replaces_a_follower_that_has_crashed(tmp_path):
    events = supervise(f"mkdir {tmp_path}/once 2>&- && exit; {FOLLOWER}", "exited")
    assert (events[0][0], events[-1]) == ("exited", ("reported", "saved"))


def test_stop_warns_if_no_follower_starts():
    assert [event for event, _ in supervise("exit 2")] == ["unfinished"]


def test_stop_kills_a_follower_that_hangs(tmp_path):
    script = f"exec 3>{tmp_path}/lock; flock 3; trap '' TERM; echo stuck >&2; exec sleep 600"
    events = supervise(script, "warned", timeout_s=0.01)
    assert [event for event, _ in events] == ["warned", "unfinished"]
    subprocess.run(["flock", "--wait=60", tmp_path / "lock", "true"], check=True)


def test_delay_doubles_up_to_a_limit_and_is_reset_by_a_long_run():
    delays = [0.0]
    for _ in range(9):
        delays.append(next_restart_delay_s(delays[-1], uptime_s=1))
    assert delays[1:] == [0.5, 1, 2, 4, 8, 16, 32, 60, 60]
    assert next_restart_delay_s(60, uptime_s=3600) == 0.5
