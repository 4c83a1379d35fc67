"""Operating-system processes that share one interpreter.

Each process of the simulation runs on its own machine, which has the same name. A context variable
tells which process code belongs to. asyncio copies the context into every callback and task, so
these belong to the process that created them.

Rules
-----
1. Nothing of a dead process ever runs again: no callback, no ``except``, no ``finally``. Its
   coroutines are kept until the run ends, because the interpreter would finalise dropped ones, and
   so run their ``finally`` blocks.
2. A paused process (SIGSTOP) runs nothing. Its timers fire late, when it is resumed.
3. A restart creates a new Process with the next epoch. A dead one is never revived.
4. A killed process leaves a machine that still answers: with resets, and "connection refused". A
   machine without power answers nothing.
5. Work without a process belongs to the world itself: the wire, and the faults.
6. asyncio keeps tasks in sets: ``TaskGroup`` cancels its tasks in a set's order, and
   ``asyncio.wait`` returns sets. That order follows from hashes, which are usually addresses in
   memory. Here they are serial numbers, so it is the same in every run.

A history takes tens of thousands of steps, and each makes some callbacks, tasks or futures. So
everything that their base classes do only for debugging is left out, and names are looked up once.
"""

import asyncio
import inspect
from contextvars import Context, ContextVar, copy_context
from enum import Enum, auto
from typing import Any


class Killed(BaseException):
    """Unwinds the callback in which a process was killed."""


class ProcessState(Enum):
    RUNNING = auto()
    PAUSED = auto()
    KILLED = auto()
    POWERED_OFF = auto()


class Process:
    """One incarnation of a simulated process; ``epoch`` counts them from 1."""

    def __init__(self, name, epoch):
        self.name = name
        self.epoch = epoch
        #: The name in traces.
        self.shown = f"{name}.{epoch}"
        #: Whether it is neither dead nor paused, and whether it was killed or has lost power. These
        #: are plain attributes, because every step reads them.
        self.running, self.dead = True, False
        self.state = ProcessState.RUNNING
        #: Callbacks and tasks in this context belong to the process.
        self.context = Context()
        self.context.run(CURRENT.set, self)
        self._withheld = []

    def __str__(self):
        return self.shown

    def call(self, function, *arguments):
        """Call a function as this process, so that the timers which it starts end with it."""
        return self.context.copy().run(function, *arguments)

    def withholds(self, handle):
        """Whether a due callback must not run now. If so, the process keeps it."""
        if self.running:
            return False
        self._withheld.append(handle)
        return True

    def pause(self):
        assert not self.dead, f"{self} is dead"
        self.state, self.running = ProcessState.PAUSED, False

    def resume(self):
        """Send SIGCONT. Returns the callbacks that fell due meanwhile, in that order."""
        assert self.state is ProcessState.PAUSED, f"{self} is not paused"
        self.state, self.running = ProcessState.RUNNING, True
        withheld, self._withheld = self._withheld, []
        return withheld

    def end(self, state):
        """End as KILLED or POWERED_OFF. A killed process's machine may lose power later."""
        assert self.state is not ProcessState.POWERED_OFF, f"{self} has no power"
        assert state in {ProcessState.KILLED, ProcessState.POWERED_OFF}
        self.state, self.running, self.dead = state, False, True


#: The process to which a context belongs.
CURRENT = ContextVar("process")


def current_process():
    """The process whose code is running; None for the world itself."""
    return CURRENT.get(None)


def owner_in(context):
    return context.get(CURRENT)


class SimHandle(asyncio.TimerHandle):
    """A callback of one process, due at a virtual time."""

    __slots__ = ("owner",)

    # Attributes of the base classes that would be the same in every object.
    _repr = _source_traceback = None
    _scheduled = False

    def __init__(self, when, callback, args, loop, context):
        # All other attributes of the base classes.
        self._context = context = copy_context() if context is None else context
        self._loop = loop
        self._callback = callback
        self._args = args
        self._cancelled = False
        self._when = when
        self.owner = context.get(CURRENT)

    def cancel(self):
        self._cancelled = True
        self._callback, self._args = None, ()


class SimFuture(asyncio.Future[Any]):
    """A future that belongs to one process."""

    def __hash__(self):
        return self.serial


class SimTask(asyncio.Task[Any]):
    """A task that belongs to one process."""

    def __init__(self, coroutine, loop, name, context, serial, owner, eager_start):
        # The base class puts the task into a set, which needs its hash.
        self.serial, self.owner = serial, owner
        #: The name of its steps in the trace. The task's own name won't do, for it counts all tasks
        #: that the interpreter ever made.
        self.label = getattr(coroutine, "__qualname__", type(coroutine).__name__)
        # Libraries pass ``eager_start`` from Python 3.14 on, and the base class accepts it from
        # 3.12 on.
        begins = {"eager_start": True} if eager_start else {}
        super().__init__(coroutine, loop=loop, name=name, context=context, **begins)

    def __hash__(self):
        return self.serial

    def discard(self):
        """Close the coroutine of a task that will never run again.

        Otherwise the interpreter would close it when the garbage collector finds it, inside
        whatever runs then. What its ``finally`` blocks do or raise is ignored, because the run is
        over.
        """
        self._log_destroy_pending = False
        coroutine = self.get_coro()
        if inspect.iscoroutine(coroutine):
            # A task that never started has not awaited the coroutines among its arguments.
            for local in inspect.getcoroutinelocals(coroutine).values():
                if inspect.iscoroutine(local) and inspect.getcoroutinestate(local) == _NOT_STARTED:
                    local.close()
        # Each ``await`` in a ``finally`` block refuses one attempt.
        for _ in range(_CLOSE_ATTEMPTS):
            try:
                coroutine.close()
            except Exception, asyncio.CancelledError, Killed:  # noqa: BLE001
                continue
            return


_CLOSE_ATTEMPTS = 8
_NOT_STARTED = inspect.CORO_CREATED
