"""The schedule of an application's calls, and the steps that all applications in Python share.

An application reads a ``Plan`` as a line of JSON, and prints an empty line once its clients are
warmed up. The next line starts the schedule. It then prints the calls with their results.

This module imports no client, so that an application can use that of another release.
"""

import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final

import msgspec

WARM_UP_LOGINS: Final = 3
_THREADS_MAX: Final = 400


class Call(msgspec.Struct):
    """One call of a schedule, and its result."""

    operation: str
    at_s: float
    #: The index of the client in ``Plan.clients``.
    client: int
    #: The id, key, subject or ticket that the operation needs.
    argument: str = ""
    #: The handle of a secret, once it exists.
    handle: str = ""
    ms: float = 0.0
    #: How long after its time the call has started, which shows a busy machine.
    late_ms: float = 0.0
    error: str = ""


class Plan(msgspec.Struct):
    """The work of one application."""

    #: The URLs of each client.
    clients: list[list[str]]
    calls: list[Call]


def read_plan() -> Plan:
    return msgspec.json.decode(sys.stdin.buffer.readline(), type=Plan)


def print_results(plan: Plan) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(plan.calls))


def wait_for_start() -> float:
    """Report that the clients are warmed up, and return the time at which the schedule starts."""
    sys.stdout.buffer.write(b"\n")
    sys.stdout.buffer.flush()
    sys.stdin.buffer.readline()
    return time.monotonic()


@contextmanager
def timed(call: Call, started_s: float, failure: type[Exception]) -> Iterator[None]:
    """Time a call from its scheduled start, and record an error of this class as its result."""
    due_s = started_s + call.at_s
    call.late_ms = 1000 * (time.monotonic() - due_s)
    try:
        yield
    except failure as error:
        call.error = type(error).__name__
    call.ms = 1000 * (time.monotonic() - due_s)


def run_in_threads(plan: Plan, make: Callable[[Call], None], failure: type[Exception]) -> None:
    """Wait for the start, and make each call at its time."""
    started_s = wait_for_start()

    def make_timed(call: Call) -> None:
        with timed(call, started_s, failure):
            make(call)

    with ThreadPoolExecutor(_THREADS_MAX) as threads:
        futures = []
        for call in plan.calls:
            time.sleep(max(0.0, started_s + call.at_s - time.monotonic()))
            futures.append(threads.submit(make_timed, call))
    for future in futures:
        future.result()
