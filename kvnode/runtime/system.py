"""The operating system's clocks and randomness, and tuning of the Python process."""

import gc
import os
import random
import sys
import time
from functools import partial
from typing import Final, NoReturn

_RANDOM_BUFFER_BYTES: Final = 4096
#: The garbage collector runs after this many allocations. With the default of 700 it repeatedly
#: scanned the requests in flight, which took a quarter of the CPU time of bulk creates.
_GC_THRESHOLD: Final = 50_000


class SystemClock:
    """A ``kvnode.runtime.ports.MachineClock`` that reads the system's clocks."""

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    #: Bound directly, without a wrapper method, because every request calls it several times.
    monotonic_s = staticmethod(time.monotonic)

    #: Unlike CLOCK_MONOTONIC, CLOCK_BOOTTIME advances while the machine is suspended
    #: (clock_gettime(2)). Only Linux has it; on other systems, only ``stele.testing`` runs.
    monotonic_with_suspend_s = staticmethod(
        partial(time.clock_gettime, time.CLOCK_BOOTTIME)
        if sys.platform == "linux"
        else time.monotonic
    )

    thread_cpu_s = staticmethod(time.thread_time)


def exit_immediately(code: int) -> NoReturn:
    """Terminate this process without any cleanup, as a crash would."""
    os._exit(code)


class SystemEntropy:
    """An implementation of ``kvnode.runtime.ports.Entropy`` that uses the kernel's random numbers.

    It fetches 4 KiB at a time, because one system call per id would be most of an id's cost.
    """

    def __init__(self) -> None:
        self._random_buffer = b""
        self._used_bytes = 0
        #: Seeded by the kernel. Jitter need not be unpredictable, so it takes no system call.
        self._random = random.Random()  # noqa: S311

    def random_bytes(self, count: int) -> bytes:
        end = self._used_bytes + count
        if end > len(self._random_buffer):
            self._random_buffer, self._used_bytes, end = (
                os.urandom(max(_RANDOM_BUFFER_BYTES, count)),
                0,
                count,
            )
        drawn = self._random_buffer[self._used_bytes : end]
        self._used_bytes = end
        return drawn

    def uniform(self, low: float, high: float) -> float:
        return self._random.uniform(low, high)


def tune_garbage_collector() -> None:
    """Make the garbage collector run less often. Call this once, after start-up.

    It also freezes all existing objects, which live as long as the process. Requests create no
    reference cycles, so there is little to collect.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(_GC_THRESHOLD, 20, 20)
