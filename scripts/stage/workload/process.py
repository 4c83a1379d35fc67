"""The workload's process, which ``scripts.stage.load`` starts and controls.

Its argument is a ``Target`` as JSON. It reads one command from each line of standard input. After
each command, it prints a line with the operations that have ended since the previous command.
"""

import asyncio
import logging
import sys
import time
from contextlib import aclosing
from typing import Final

import msgspec

from scripts.stage.workload import batches
from scripts.stage.workload.clients import Clients
from scripts.stage.workload.history import Document
from scripts.stage.workload.kinds import KINDS, expected_of
from scripts.stage.workload.requests import Requests
from scripts.stage.workload.target import Target

_POLL_S: Final = 0.1


class Start(msgspec.Struct, tag=True):
    """Start the clients, which keep running between commands."""


class Poll(msgspec.Struct, tag=True):
    """Only print the new operations."""


class Stop(msgspec.Struct, tag=True):
    """Stop the clients, once every kind of request has had time to succeed."""


class Retarget(msgspec.Struct, tag=True):
    """Restart the running clients with other addresses, as an application's rollout does."""

    target: Target


class Fill(msgspec.Struct, tag=True):
    """See ``batches.fill``."""

    count: int


class SendEach(msgspec.Struct, tag=True):
    """See ``batches.send_each``."""

    kind: str
    documents: list[Document]
    once: bool = False


class RaceTakes(msgspec.Struct, tag=True):
    """See ``batches.race_takes``."""

    documents: list[Document]
    racers: int
    lasts_s: float = 0.0


class CycleKeys(msgspec.Struct, tag=True):
    """See ``batches.cycle_keys``."""

    documents: list[Document]
    racers: int
    overlap: bool


class ReadBack(msgspec.Struct, tag=True):
    """See ``batches.read_back``."""

    documents: list[Document]


class Probe(msgspec.Struct, tag=True):
    """See ``batches.probe``."""

    documents: list[Document]


class ProbeSecrets(msgspec.Struct, tag=True):
    """See ``batches.probe_secrets``."""

    secrets: list[Document]


_Control = Start | Poll | Stop | Retarget
Command = _Control | Fill | SendEach | RaceTakes | CycleKeys | ReadBack | Probe | ProbeSecrets


async def _serve(target: Target) -> None:
    async with aclosing(Requests(target)) as requests, asyncio.TaskGroup() as tasks:
        clients, running = Clients(requests), None
        while line := await asyncio.to_thread(sys.stdin.readline):
            match msgspec.json.decode(line, type=Command):
                case Start():
                    running = tasks.create_task(clients.run())
                case Stop() if running is not None:
                    await _wait_for_all_kinds(requests)
                    clients.stop()
                    await running
                case Retarget(target) if running is not None:
                    clients.stop()
                    await running
                    await requests.aclose()
                    requests.connect(target)
                    running = tasks.create_task(clients.run())
                case Fill(count):
                    await batches.fill(requests, count)
                case SendEach(name, documents, once):
                    (kind,) = (kind for kind in KINDS if kind.name == name)
                    await batches.send_each(requests, kind, documents, once=once)
                case RaceTakes(documents, racers, lasts_s):
                    await batches.race_takes(requests, documents, racers, lasts_s)
                case CycleKeys(documents, racers, overlap):
                    await batches.cycle_keys(requests, documents, racers, overlap=overlap)
                case ReadBack(documents):
                    await batches.read_back(requests, documents)
                case Probe(documents):
                    await batches.probe(requests, documents)
                case ProbeSecrets(secrets):
                    await batches.probe_secrets(requests, secrets)
            print(msgspec.json.encode(requests.new_operations()).decode(), flush=True)
        clients.stop()


async def _wait_for_all_kinds(requests: Requests) -> None:
    """Wait until every kind has succeeded, which takes longer than a short or slow run lasts."""
    expected, deadline_s = expected_of(requests.target), time.monotonic() + batches.PATIENCE_S
    while not requests.succeeded.issuperset(expected) and time.monotonic() < deadline_s:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)


def main() -> None:
    # The client's warnings about single servers would clutter the report.
    logging.disable()
    asyncio.run(_serve(msgspec.json.decode(sys.argv[1], type=Target)))
