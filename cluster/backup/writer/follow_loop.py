"""Divides a follower's time among updates, clean-ups and pauses.

Rules
-----
1. A clean-up gets the time until the next update. If updates take longer than the interval, it gets
   as much time as they do, up to a limit. So neither starves the other.
2. The lock is free for a share of the time, in which other commands can take it.
3. An outage never ends the loop. A wrong location or key does, but only before the first complete
   update, when somebody is likely to see the error.
4. The last update starts after the request to stop.
5. A long pause ends early for a node that has started, and waits for the follower's verdict.
6. A slow update is reported while it runs, because it has no error, and may take hours.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from cluster.backup.nodes.client import BackupClient
from cluster.backup.storage.backends import BackupError
from cluster.backup.writer.cleaning import CleanUpResult
from cluster.backup.writer.following import Follower, Update
from cluster.backup.writer.lineage import WrongTarget
from cluster.errors import CommandError

#: The longest time for which a clean-up holds the lock, apart from the step that exceeds it.
_CLEAN_UP_SLICE_S: Final = 4.0
#: The shortest pause, relative to the work before it, and the limit of that.
_PAUSE_RATIO: Final = 0.25
_REQUIRED_PAUSE_MAX_S: Final = 2.0
_SLOW_UPDATE_S: Final = 30.0
_SLOW_REPORT_INTERVAL_MAX_S: Final = 600.0
_WAITING_NODES_POLL_S: Final = 5.0
#: A timer may fire slightly early, which must not cause another poll.
_POLL_SLACK_S: Final = 0.01


class CleanUpFailed(BackupError):
    """A merge or a clean-up has failed, and will be retried. Its cause has the details."""


#: The result of an update or a clean-up, or the reason why it has none.
Outcome = Update | CleanUpResult | CommandError | OSError


async def keep_following(
    follower: Follower,
    connect: Callable[[], BackupClient],
    interval_s: float,
    stop: asyncio.Event,
    report: Callable[[Outcome], None],
    report_slow: Callable[[float], None] = lambda _: None,
) -> None:
    """Run a follower until ``stop`` is set. Raises WrongTarget (rule 3)."""
    clock, has_followed = asyncio.get_running_loop().time, False

    async def sleep(for_s: float) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), for_s)

    async def pause(busy_since_s: float, until_s: float = 0.0) -> None:
        required_s = min(_PAUSE_RATIO * (clock() - busy_since_s), _REQUIRED_PAUSE_MAX_S)
        await sleep(min(max(required_s, until_s - clock()), _WAITING_NODES_POLL_S))
        while until_s - clock() > _POLL_SLACK_S and not (stop.is_set() or _is_awaited(connect)):
            await sleep(min(until_s - clock(), _WAITING_NODES_POLL_S))

    while True:
        is_last, started_s = stop.is_set(), clock()
        outcome: Outcome
        watching = asyncio.create_task(_watch_update(started_s, report_slow))
        try:
            outcome = await follower.update(connect())
            has_followed |= outcome.is_complete
        except (CommandError, OSError) as error:
            if isinstance(error, WrongTarget) and not has_followed:
                raise
            outcome = error
        finally:
            watching.cancel()
        report(outcome)
        if is_last:
            return
        next_s, update_s = started_s + interval_s, clock() - started_s
        while follower.has_clean_up_work and not stop.is_set():
            free_s = (next_s - clock()) / (1 + _PAUSE_RATIO)
            await _clean_up(follower, min(max(free_s, update_s), _CLEAN_UP_SLICE_S), report)
            if free_s <= _CLEAN_UP_SLICE_S:
                break
            await pause(started_s)
            started_s = clock()
        await pause(started_s, next_s)


async def _watch_update(started_s: float, report_slow: Callable[[float], None]) -> None:
    """Apply rule 6, with the time that the update has taken so far."""
    await asyncio.sleep(_SLOW_UPDATE_S)
    while True:
        report_slow(taken_s := asyncio.get_running_loop().time() - started_s)
        await asyncio.sleep(min(taken_s, _SLOW_REPORT_INTERVAL_MAX_S))


def _is_awaited(connect: Callable[[], BackupClient]) -> bool:
    """Apply rule 5."""
    try:
        client = connect()
        client.refresh()
    except CommandError, OSError:
        # No node responds, so none can be released. The next update reports the outage.
        return False
    return client.cluster_info.awaits_follower


async def _clean_up(follower: Follower, for_s: float, report: Callable[[Outcome], None]) -> None:
    try:
        result = await follower.clean_up(for_s)
    except (BackupError, OSError) as error:
        failure = CleanUpFailed(str(error))
        failure.__cause__ = error
        report(failure)
    else:
        if result:
            report(result)
