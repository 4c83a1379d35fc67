"""The clock and the entropy of the operating system, and settings of the Python process."""

import gc
import os
import random
import time
from functools import partial
from typing import Final, NoReturn

_POOL_BYTES: Final = 4096
#: The garbage collector runs after so many new objects. With the default of 700 it looked through
#: the requests in flight again and again, which took a quarter of the CPU time of bulk creates.
_GC_YOUNGEST: Final = 50_000


class SystemClock:
    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    #: Not a method of its own, because every request calls it several times.
    monotonic_s = staticmethod(time.monotonic)

    #: CLOCK_BOOTTIME goes on while the machine is suspended, unlike CLOCK_MONOTONIC
    #: (clock_gettime(2)).
    elapsed_s = staticmethod(partial(time.clock_gettime, time.CLOCK_BOOTTIME))


def exit_immediately(code: int) -> NoReturn:
    """End this process at once, like a crash, without finishing anything."""
    os._exit(code)


class SystemEntropy:
    """``kvnode.ports.Entropy`` from the kernel.

    It reads a page at a time, because a system call for each id would cost more than the id.
    """

    def __init__(self) -> None:
        self._pool = b""
        self._used = 0
        self._random = random.SystemRandom()

    def random_bytes(self, count: int) -> bytes:
        end = self._used + count
        if end > len(self._pool):
            self._pool, self._used, end = os.urandom(max(_POOL_BYTES, count)), 0, count
        drawn = self._pool[self._used : end]
        self._used = end
        return drawn

    def uniform(self, low: float, high: float) -> float:
        return self._random.uniform(low, high)


def tune_garbage_collector() -> None:
    """Make the garbage collector run less often. To be called once, after start-up.

    It also skips all objects that exist now, for they live as long as the process. Requests make no
    reference cycles, so there is little to collect.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(_GC_YOUNGEST, 20, 20)
