"""Runs the backup's follower as a child of the node of ``stele serve --backup``.

Rules
-----
1. No failure of the follower stops the node. The follower is restarted with exponential backoff,
   even after a usage error, because an operator can repair its key or its target meanwhile.
2. Its output goes to the node's log.
3. On SIGTERM a follower saves the last changes, but only once it has started. So ``stop`` waits for
   its first line, and starts a follower if none is running.
"""

import asyncio
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import IO, Final

from kvnode.runtime.children import spawn_dependent
from kvnode.runtime.log import Log

#: How long a node that stops waits for the last changes to be saved.
LAST_UPDATE_TIMEOUT_S: Final = 20.0
_RESTART_DELAY_MIN_S: Final = 0.5
#: A follower that has run for this long is restarted after the minimum delay again.
_RESTART_DELAY_MAX_S: Final = 60.0
_LINE_BYTES_MAX: Final = 16 * 1024


def next_restart_delay_s(previous_s: float, uptime_s: float) -> float:
    if uptime_s >= _RESTART_DELAY_MAX_S:
        return _RESTART_DELAY_MIN_S
    return min(max(2 * previous_s, _RESTART_DELAY_MIN_S), _RESTART_DELAY_MAX_S)


class FollowerProcess:
    """Keeps a command running from its creation until ``stop``. Create it in the event loop."""

    def __init__(self, command: Sequence[str], log: Log) -> None:
        self._command, self._log = command, log
        self._is_stopping = asyncio.Event()
        self._task = asyncio.create_task(self._keep_running(), name="follower")

    async def stop(self, timeout_s: float = LAST_UPDATE_TIMEOUT_S) -> None:
        """Let the follower save the last changes, and kill it after ``timeout_s``."""
        self._is_stopping.set()
        try:
            if await asyncio.wait_for(self._task, timeout_s):
                return
            cause = "has failed"
        except TimeoutError:
            cause = f"did not finish within {timeout_s:g} s"
        detail = (
            f"the backup may lack the last changes, because its follower {cause}; check the "
            "target, and start the node again to save them"
        )
        self._log.warning("follower.unfinished", detail=detail)

    async def _keep_running(self) -> bool:
        """Returns whether the last follower was running when it was told to stop."""
        delay_s = 0.0
        while True:
            is_last, started_s, problem = self._is_stopping.is_set(), time.monotonic(), "has exited"
            try:
                if await self._run():
                    return True
            except OSError as error:
                problem = f"cannot start ({error})"
            if is_last:
                return False
            delay_s = next_restart_delay_s(delay_s, time.monotonic() - started_s)
            detail = f"the backup's follower {problem}; restarting it in {delay_s:g} s"
            self._log.error("follower.exited", detail=detail)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_stopping.wait(), delay_s)

    async def _run(self) -> bool:
        """Run one follower until it exits. Returns whether it was told to. Raises OSError."""
        child, has_started = spawn_dependent(self._command, subprocess.PIPE), asyncio.Event()
        assert child.stdin is not None

        async def terminate() -> None:
            await self._is_stopping.wait()
            await has_started.wait()
            child.terminate()

        def log_line(log: Callable[..., None], event: str, line: str) -> None:
            has_started.set()
            log(event, detail=line.removeprefix("stele: "))

        terminating = asyncio.create_task(terminate())
        try:
            await asyncio.gather(
                read_lines(child.stdout, partial(log_line, self._log.info, "follower.reported")),
                read_lines(child.stderr, partial(log_line, self._log.warning, "follower.warned")),
            )
            return terminating.done()
        finally:
            terminating.cancel()
            # This kills the child. Its exit can take for ever if its target hangs.
            child.stdin.close()
            threading.Thread(target=child.wait, daemon=True).start()


async def read_lines(pipe: IO[bytes] | None, on_line: Callable[[str], None]) -> None:
    """Pass on each line of a child's output, until the pipe closes."""
    reader, rest = asyncio.StreamReader(), b""
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        partial(asyncio.StreamReaderProtocol, reader), pipe
    )
    with closing(transport):
        while chunk := await reader.read(_LINE_BYTES_MAX):
            *lines, rest = (line[:_LINE_BYTES_MAX] for line in (rest + chunk).split(b"\n"))
            for line in filter(None, lines):
                on_line(line.decode(errors="replace"))
