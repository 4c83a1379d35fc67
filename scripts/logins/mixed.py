"""Makes calls on a fixed schedule with the Python client, and times each from its scheduled start.

It reads a ``Plan`` as a line of JSON, and prints an empty line once its clients are warmed up. The
next line starts the schedule. It then prints the calls with their results.
"""

import asyncio
import logging
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final

import msgspec

from docservice.client import AsyncClient, Client, SteleError

PURPOSE: Final = "login"
CONTENT: Final = "code"
_WARM_UP_LOGINS: Final = 3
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


def _make(store: Client, call: Call) -> None:
    match call.operation:
        case "login" | "subject":
            subjects = [call.argument] if call.operation == "subject" else None
            made = store.secrets.create(
                CONTENT, purpose=PURPOSE, ttl_seconds=900, subjects=subjects
            )
            call.handle = made.handle
            _check(call, store.secrets.take(made.ticket, purpose=PURPOSE).content)
        case "create":
            store.create(CONTENT)
        case "read":
            _check(call, store.get(call.argument).content)
        case "delete":
            store.delete(call.argument)
        case "put":
            store.put(CONTENT, key=call.argument)
        case "erase":
            store.erase_subject(call.argument)
        case unknown:
            raise ValueError(f"there is no operation {unknown!r}")


def _check(call: Call, content: object) -> None:
    if content != CONTENT:
        call.error = "wrong content"


@contextmanager
def _timed(call: Call, due_s: float) -> Iterator[None]:
    call.late_ms = 1000 * (time.monotonic() - due_s)
    try:
        yield
    except SteleError as error:
        call.error = type(error).__name__
    call.ms = 1000 * (time.monotonic() - due_s)


def _wait_for_start() -> float:
    sys.stdout.buffer.write(b"\n")
    sys.stdout.buffer.flush()
    sys.stdin.buffer.readline()
    return time.monotonic()


def _run_in_threads(plan: Plan) -> None:
    stores = [Client(urls) for urls in plan.clients]
    for store in stores * _WARM_UP_LOGINS:
        _make(store, Call("login", 0.0, 0))
    started_s = _wait_for_start()

    def make(call: Call) -> None:
        with _timed(call, started_s + call.at_s):
            _make(stores[call.client], call)

    with ThreadPoolExecutor(_THREADS_MAX) as threads:
        futures = []
        for call in plan.calls:
            time.sleep(max(0.0, started_s + call.at_s - time.monotonic()))
            futures.append(threads.submit(make, call))
    for future in futures:
        future.result()


async def _run_takes(plan: Plan) -> None:
    """Run a burst of takes on asyncio, because threads could not keep its rate."""
    (urls,) = plan.clients
    async with AsyncClient(urls) as store:
        for _ in range(_WARM_UP_LOGINS):
            made = await store.secrets.create(CONTENT, purpose=PURPOSE, ttl_seconds=900)
            await store.secrets.take(made.ticket, purpose=PURPOSE)
        started_s = await asyncio.to_thread(_wait_for_start)

        async def take(call: Call) -> None:
            await asyncio.sleep(started_s + call.at_s - time.monotonic())
            with _timed(call, started_s + call.at_s):
                _check(call, (await store.secrets.take(call.argument, purpose=PURPOSE)).content)

        await asyncio.gather(*map(take, plan.calls))


if __name__ == "__main__":
    # The client's warnings about the sick node would clutter the report.
    logging.disable()
    given = msgspec.json.decode(sys.stdin.buffer.readline(), type=Plan)
    if given.calls[0].operation == "take":
        asyncio.run(_run_takes(given))
    else:
        _run_in_threads(given)
    sys.stdout.buffer.write(msgspec.json.encode(given.calls))
