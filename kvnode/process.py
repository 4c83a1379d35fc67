"""Runs a program: its log, its signals, and how it ends.

Both ``kvnode`` and ``docservice`` use this module. Neither ends without a line in the log.

Rules
-----
1. After SIGTERM the process goes on serving, but ``/readyz`` answers "draining". Connections are
   closed only when every load balancer has had time to ask. By then no balancer sends requests
   here.
2. After SIGINT, SIGQUIT or a second SIGTERM connections are closed at once. Requests under way are
   still answered.
3. SIGHUP and SIGUSR1 open the log again, by the name that it had. SIGHUP also has the program read
   its certificates again. If the log is a terminal, SIGHUP means that the terminal was closed, and
   has the effect of SIGINT.
4. SIGUSR2 is ignored, with a line in the log.
5. A process that does not serve yet ends at once. Who starts it holds back the other signals until
   they have handlers (``cluster.local.supervisor``).

Python ignores SIGPIPE. So a write to a closed connection or pipe is an error at the place of the
write.
"""

import asyncio
import signal
from collections.abc import Callable, Coroutine
from functools import partial
from types import FrameType
from typing import Any, Final, NamedTuple

import uvloop

from kvnode.admin.events import EventRing
from kvnode.errors import CannotStart
from kvnode.log import Log, LogFile, process_log
from kvnode.system import SystemEntropy, exit_immediately

_REOPEN: Final = (signal.SIGHUP, signal.SIGUSR1)
#: Requests under way may take so long to end when connections are closed.
FINISH_WITHIN_S: Final = 5.0


class Signals:
    """Handles all signals from the start of a process on.

    Args:
        file: The log that SIGHUP and SIGUSR1 open again.
        end: Called with the signal's name if a signal ends the process before it serves. It must
            not return.
    """

    def __init__(self, log: Log, file: LogFile, end: Callable[[str], None]) -> None:
        self._log = log
        self._file = file
        self._end = end
        self._read_again: Callable[[], None] = lambda: None
        self._ends = {signal.SIGINT, signal.SIGQUIT, signal.SIGTERM}
        # A process that was started with nohup must go on when its terminal is closed.
        if file.is_terminal and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            self._ends.add(signal.SIGHUP)
        for number in (*self._ends, *_REOPEN, signal.SIGUSR2):
            signal.signal(number, self._hear_early)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (*_REOPEN, signal.SIGUSR2))

    def begin_serving(
        self,
        drain_s: float,
        *,
        drain: Callable[[], None],
        stop: Callable[[], None],
        reload: Callable[[], None] = lambda: None,
    ) -> None:
        """Handle signals in the event loop from now on.

        Args:
            drain_s: How long to go on serving after SIGTERM, so that load balancers notice (rule
            1).
            drain: Called at the beginning of that time.
            stop: Called at its end. It must shut the process down.
            reload: Reads again what may have changed; called after SIGHUP.
        """
        loop = asyncio.get_running_loop()
        self._read_again = reload

        def leave() -> None:
            # A second SIGTERM ends the wait.
            loop.add_signal_handler(signal.SIGTERM, stop)
            drain()
            loop.call_later(drain_s, stop)

        for number in _REOPEN:
            loop.add_signal_handler(number, self._reopen, number.name)
        for number in sorted(self._ends):
            loop.add_signal_handler(number, stop)
        if drain_s > 0:
            loop.add_signal_handler(signal.SIGTERM, leave)
        loop.add_signal_handler(
            signal.SIGUSR2, partial(self._log.info, "signal.ignored", signal="SIGUSR2")
        )

    def _reopen(self, name: str) -> None:
        why_not = self._file.reopen()
        if why_not:
            self._log.warning("log.kept", signal=name, reason=why_not)
        else:
            self._log.info("log.reopened", signal=name)
        if name == signal.SIGHUP.name:
            self._read_again()

    def _hear_early(self, number: int, _: FrameType | None) -> None:
        if number in self._ends:
            self._end(signal.Signals(number).name)
        elif number in _REOPEN:
            # Nothing is logged, because this may interrupt the writing of a line.
            self._file.reopen()


class Program(NamedTuple):
    log: Log
    #: The latest lines of the log.
    events: EventRing
    signals: Signals


def run_program(
    kind: str,
    name: str,
    serve: Callable[[Program], Coroutine[Any, Any, None]],
    *,
    refusal: type[Exception],
) -> int:
    """Run a program until it must stop. The exit code is 0, or 1 after a log line that says why.

    Args:
        kind: ``node`` or ``docservice``: the first word of its events, and a key of every line.
        name: The value of that key.
        refusal: An error by which the program refuses to start, as it does by CannotStart.
    """
    events = EventRing(SystemEntropy().random_bytes(4).hex())
    file = LogFile()
    log = process_log(events.append, file, **{kind: name})
    stopped, refused, failed = f"{kind}.stopped", f"{kind}.refused", f"{kind}.failed"

    def end(signal_name: str) -> None:
        log.info(stopped, detail=f"{signal_name} came before it served")
        exit_immediately(0)

    program = Program(log, events, Signals(log, file, end))
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(serve(program))
    except (CannotStart, refusal, OSError) as error:
        what = "cannot listen: " if isinstance(error, OSError) else ""
        log.error(refused, detail=f"{what}{error}")
        return 1
    except ExceptionGroup as group:
        # Services raise CannotStart when the disk went away, for example because VAR was moved.
        ended, rest = group.split(CannotStart)
        if ended is None or rest is not None:
            raise
        log.error(failed, detail=f"this {kind} ends: {_first(ended)}")
        return 1
    return 0


def _first(group: BaseExceptionGroup[BaseException]) -> BaseException:
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
