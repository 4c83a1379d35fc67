"""An event loop in virtual time whose order of events follows from a seed.

It is asyncio's own loop with one method replaced. Instead of waiting for the operating system, an
iteration picks one ready callback. If there is none, the clock jumps to the next timer.

Rules
-----
1. Nothing waits. Time passes only when nothing is ready, and then exactly to the next timer.
2. Each iteration runs one callback, so a fault can strike between any two (``at_step``).
3. UNIFORM picks among the ready callbacks at random. That gives every order of a real cluster and
   more, for it breaks asyncio's promise to run callbacks of one loop in the order of their
   registration. PROCESSES keeps that promise within each process and takes turns between processes
   at random, as a real cluster does.
4. All randomness comes from named streams of the one seed, so another draw in one part does not
   change the others. No decision depends on addresses, hashes or the real clock.
5. The digest covers every callback that ran: time, owner, name. Equal seeds give equal digests.
6. If nothing is ready and no timer is set, the run is deadlocked and ends. A run without an end is
   stopped as well.
7. The garbage collector is off during a run, because it would finalise a dead process's coroutines.
8. Exceptions that nobody caught, in callbacks and in tasks, fail the run at its end. Those of a
   dead process don't, because they ended with it.
9. A run ends with its main coroutine. What is pending then stands still, so that a test can look at
   it, until ``close`` throws it away; only then do ``finally`` blocks run, and reach nothing.
"""

import asyncio
import contextlib
import gc
import heapq
import sys
from enum import Enum, auto
from itertools import count
from random import Random
from threading import get_ident

from tests.simulation.network import SimNetwork
from tests.simulation.processes import (
    CURRENT,
    Process,
    ProcessState,
    SimFuture,
    SimHandle,
    SimTask,
    current_process,
    owner_in,
)
from tests.simulation.trace import Trace, name_of

#: The process in which ``run`` runs its argument: the test itself, on a machine of its own.
TEST = "test"
_TASKS_BEFORE_PRUNING = 1024
#: The generations of the garbage collector. An old world is nearly always in one of the first two,
#: which are quick to search. All are searched after so many runs, or some worlds would stay.
_YOUNGEST, _MIDDLE, _OLDEST = range(3)
_RUNS_PER_COLLECTION = 16
_runs = count(1)


class Order(Enum):
    """How the next callback is picked among those that are ready."""

    #: Pick any ready callback.
    UNIFORM = auto()
    #: Pick the oldest callback of a random process. The world (the wire, the faults) counts as a
    #: process.
    PROCESSES = auto()


class Deadlock(Exception):
    """Nothing is ready and no timer is set: a wake-up was lost."""


class Livelock(Exception):
    """The run took more steps than it was allowed."""


class SimLoop(asyncio.BaseEventLoop):
    """The world: virtual time, processes, and the network between them.

    Args:
        seed: Determines everything, together with the code.
        order: How callbacks that are ready at once are ordered.
        steps_max: Steps after which the run counts as a livelock.
        start_s: The virtual time at the start.
    """

    def __init__(self, seed, *, order=Order.UNIFORM, steps_max=5_000_000, start_s=0.0):
        super().__init__()
        self.seed = seed
        self.steps = 0
        self.trace = Trace()
        self.failures = []
        #: The newest incarnation of each process, by name.
        self.processes = {}
        #: The true time and the machine of each process's end.
        self.ends_s = []
        self.network = SimNetwork(self, self.processes, self.stream("network"), self.trace.record)
        self._now_s = start_s
        self._now = repr(start_s)
        self.order = order
        self._schedule = self.stream("schedule")
        self._steps_max = steps_max
        self._at_step = {}
        # The base class's queue with a more exact type. A list allows removing items from anywhere.
        self._ready = []
        # Replaces the base class's heap of handles, which are compared in Python code. Of timers
        # that are due at the same time, the older one comes first.
        self._timers = []
        self._timers_made = 0
        # asyncio keeps only weak references to tasks, but the coroutines of dead processes must
        # outlast the run.
        self._tasks = {}
        self._prune_at = _TASKS_BEFORE_PRUNING
        self._serial = 0

    # Running ------------------------------------------------------------------------------

    def run(self, main):
        """Run ``main`` to completion in a process named TEST. Call once, then close the loop.

        Raises:
            Deadlock, Livelock: ``main`` can't or does not end.
            ExceptionGroup: ``main`` succeeded, but a background task or callback failed.
        """
        with _without_garbage_collection():
            try:
                result = self.run_until_complete(self.spawn(self.start_process(TEST), main))
                self._raise_failures()
            except BaseException as error:
                error.add_note(f"seed {self.seed}, step {self.steps}, {self._now_s:.6f} s")
                for failure in self.failures:
                    error.add_note(f"also failed, in the background: {failure!r}")
                raise
            return result

    def _raise_failures(self):
        self._prune_tasks()
        # asyncio reports a failed task when it is finalised, and tasks in reference cycles have not
        # been finalised yet. Only now is it certain which exceptions nobody can ever look at. A
        # collection costs a tenth of a run, so it is made only if there is such an exception.
        if any(map(_is_unheard, gc.get_objects(_YOUNGEST))):
            gc.collect()
        failures, self.failures = self.failures, []
        if failures:
            raise BaseExceptionGroup("failed in the background", failures)

    def close(self):
        """Throw the world away: connections vanish, and pending coroutines are closed."""
        self.network.close()
        # Closing coroutines can start more tasks.
        while self._tasks:
            task, _ = self._tasks.popitem()
            task.discard()
        super().close()

    def at_step(self, step, action):
        """Call ``action`` right after step ``step`` (from 1; the current one at the earliest)."""
        assert step >= self.steps
        assert step not in self._at_step
        self._at_step[step] = action

    def stream(self, name):
        """A new stream of random numbers that only the seed and the name determine."""
        return Random(f"{self.seed}/{name}")

    # Processes ----------------------------------------------------------------------------

    def start_process(self, name):
        """Start a process on the machine ``name``, which is switched on if necessary."""
        last = self.processes.get(name)
        assert last is None or last.dead, f"{last} still runs"
        process = self.processes[name] = Process(name, 1 if last is None else last.epoch + 1)
        self.network.release()
        return process

    def spawn(self, process, coroutine):
        """Run a coroutine as a task of ``process``; any process may await its result.

        If the process dies, the task never ends.
        """
        assert not process.dead, f"{process} is dead"
        return self.create_task(coroutine, context=process.context.copy())

    def kill(self, name):
        """Send SIGKILL. Peers get a reset, and new connections are refused."""
        self.processes[name].end(ProcessState.KILLED)
        self.ends_s.append((self.time(), name))
        self.network.process_killed(self.processes[name])

    def power_off(self, name):
        """Cut the machine's power. Nothing is sent to peers until it is started again."""
        self.processes[name].end(ProcessState.POWERED_OFF)
        self.ends_s.append((self.time(), name))
        self.network.process_lost(self.processes[name])

    def pause(self, name):
        """Send SIGSTOP. The machine acknowledges what arrives until its buffers are full."""
        self.processes[name].pause()

    def resume(self, name):
        self._ready += self.processes[name].resume()

    # Scheduling ---------------------------------------------------------------------------

    def time(self):
        """Virtual seconds since the start, the same for all processes, unlike their Clocks."""
        return self._now_s

    @property
    def calm_s(self):
        """Seconds until the next event; 0 if one is due."""
        return 0.0 if self._ready or not self._timers else self._timers[0][0] - self._now_s

    def call_later(self, delay, callback, *args, context=None):
        return self.call_at(self._now_s + delay, callback, *args, context=context)

    def call_at(self, when, callback, *args, context=None):
        if self._closed:
            self._check_closed()
        timer = SimHandle(when, callback, args, self, context)
        self._timers_made += 1
        heapq.heappush(self._timers, (when, self._timers_made, timer))
        return timer

    def call_soon(self, callback, *args, context=None):
        if self._closed:
            self._check_closed()
        handle = SimHandle(self._now_s, callback, args, self, context)
        self._ready.append(handle)
        return handle

    def _check_closed(self):
        # ``close`` does not know the coroutines without a task, so the garbage collector closes
        # those later. Their ``finally`` blocks may still complete futures and send requests.
        if not isinstance(sys.exception(), GeneratorExit):
            super()._check_closed()

    def call_soon_threadsafe(self, callback, *args, context=None):
        """Schedule the closing of a dropped generator. No other thread may call this."""
        assert get_ident() == self._thread_id, "a thread escaped the simulation"
        return self.call_soon(callback, *args, context=context)

    def _asyncgen_finalizer_hook(self, agen):
        # After the run, generators stand still like coroutines (rule 9).
        if self.is_running():
            super()._asyncgen_finalizer_hook(agen)

    def _run_once(self):
        """Run callbacks until ``stop``. One call runs them all, to save overhead."""
        ready, timers, at_step, record = self._ready, self._timers, self._at_step, self.trace.record
        while not self._stopping:
            if not ready:
                self._pass_time()
            while timers and timers[0][0] <= self._now_s:
                timer = heapq.heappop(timers)[2]
                if not self._is_void(timer):
                    ready.append(timer)
            handle = ready.pop(self._place_of_next() if len(ready) > 1 else 0)
            owner, callback = handle.owner, handle._callback
            if callback is None or not (
                owner is None or owner.running or not owner.withholds(handle)
            ):
                continue
            self.steps = step = self.steps + 1
            if step > self._steps_max:
                raise Livelock(f"more than {self._steps_max} steps")
            who = "-" if owner is None else owner.shown
            record(f"{self._now} {who} {name_of(callback)}")
            try:
                handle._context.run(callback, *handle._args)
            except SystemExit, KeyboardInterrupt:
                raise
            # asyncio catches these as well.
            except BaseException as error:  # noqa: BLE001
                message = f"exception in {name_of(callback)}"
                self.call_exception_handler(
                    {"message": message, "exception": error, "handle": handle}
                )
            if at_step and step in at_step:
                at_step.pop(step)()

    def _pass_time(self):
        """Advance to the next timer. Void timers are dropped without moving the clock."""
        timers = self._timers
        while timers and self._is_void(timers[0][2]):
            heapq.heappop(timers)
        if not timers:
            raise Deadlock(f"nothing can ever happen again; pending: {self._pending()}")
        if timers[0][0] > self._now_s:
            self._now_s = timers[0][0]
            self._now = repr(self._now_s)

    def _place_of_next(self):
        if self.order is Order.UNIFORM:
            return self._schedule.randrange(len(self._ready))
        oldest = {}
        for place, handle in enumerate(self._ready):
            if handle.owner not in oldest:
                oldest[handle.owner] = place
        return self._schedule.choice(list(oldest.values()))

    def _is_void(self, timer):
        """Whether a timer was cancelled, or belongs to a dead process."""
        if timer._cancelled:
            return True
        owner = timer.owner
        return owner is not None and owner.dead and owner.withholds(timer)

    def _pending(self):
        self._prune_tasks()
        return ", ".join(
            f"{task.owner}:{task.label}"
            for task in self._tasks
            if task.owner is None or not task.owner.dead
        )

    # Tasks and futures --------------------------------------------------------------------

    def create_future(self):
        """Make a future that belongs to the running process."""
        future = SimFuture(loop=self)
        self._serial = future.serial = self._serial + 1
        future.owner = CURRENT.get(None)
        return future

    def create_task(self, coro, *, name=None, context=None, eager_start=None):
        """Start a task of the running process, or of the context's. It may begin at once."""
        self._check_closed()
        owner = current_process() if context is None else owner_in(context)
        label = None if name is None else str(name)
        task = SimTask(coro, self, label, context, self._next_serial(), owner, eager_start)
        self._tasks[task] = None
        if len(self._tasks) >= self._prune_at:
            self._prune_tasks()
            self._prune_at = max(_TASKS_BEFORE_PRUNING, 2 * len(self._tasks))
        return task

    def _next_serial(self):
        self._serial += 1
        return self._serial

    def _prune_tasks(self):
        self._tasks = {task: None for task in self._tasks if not task.done()}

    def call_exception_handler(self, context):
        """Record an exception that nobody caught. Handlers set by processes are not called."""
        if "handle" in context:
            owner = context["handle"].owner
        else:
            owner = getattr(context.get("task", context.get("future")), "owner", None)
        if owner is not None and owner.dead:
            return
        failure = context.get("exception") or RuntimeError(context["message"])
        failure.add_note(f"{context['message']} (of {owner})")
        self.failures.append(failure)

    # The outside world --------------------------------------------------------------------

    async def create_server(self, protocol_factory, host=None, port=0, **options):
        """Listen on the running process's machine, which must be ``host``."""
        return self.network.listen(protocol_factory, host, port, options)

    async def create_connection(self, protocol_factory, host, port, **options):
        """Connect to a port of the machine ``host``."""
        return await self.network.connect(protocol_factory, host, port, options)

    def run_in_executor(self, executor, func, *args):
        """Raise an exception, because threads are not deterministic."""
        raise RuntimeError(f"{func} wants a thread, and a simulation has none")

    def add_reader(self, fd, callback, *args):
        """Do nothing, because whatever would signal a file descriptor is simulated."""

    def remove_reader(self, fd):
        """Do nothing, because ``add_reader`` registers nothing."""


def _is_unheard(found):
    """Whether this is a failed future or task whose exception was never retrieved."""
    return isinstance(found, asyncio.Future) and found._log_traceback


@contextlib.contextmanager
def _without_garbage_collection():
    enabled = gc.isenabled()
    gc.disable()
    # Then the youngest generation has only what belongs to this run.
    gc.collect(_OLDEST if next(_runs) % _RUNS_PER_COLLECTION == 0 else _MIDDLE)
    try:
        yield
    finally:
        if enabled:
            gc.enable()
