"""Puts Vault and PostgreSQL beside Stele, while their leader or a follower is sick.

Rules
-----
1. The stores are those of ``scripts.bench.peers``. Logins start on the same schedule as Stele's.
2. A request goes to the server that has last handled one, and after an error to the next. A create
   also goes there every 2 s, while its earlier attempts stay open. A take waits for its response,
   and a login fails after 10 s. Nobody promotes a replica of PostgreSQL.
3. strace delays the fsyncs, because a preloaded library cannot intercept those of a Go program.
   It also stops the sick server briefly at each of its other system calls.
"""

import asyncio
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    closing,
    suppress,
)
from pathlib import Path
from statistics import median
from typing import Final
from uuid import uuid4

from rich.console import Console

from cluster.commands.tables import AutoFitTable
from scripts.bench.load import Link, LoadError, open_link
from scripts.bench.peers import postgres, vault
from scripts.bench.peers.hosting import Host, Store
from scripts.bench.requests import Request
from scripts.bench.secrets.clients import CodeRecipe, code_of
from scripts.logins.ailments import HANG_S
from scripts.logins.plans import Call
from scripts.stage.cluster import wait_until
from scripts.stage.quantile import quantile
from scripts.stage.report import print_raw, say
from scripts.stage.sickness import SLOW_DISK

#: The cases of ``scripts.logins.ailments`` that the other stores get too.
FAULTS: Final = ("healthy", "fsync300", "hang8")
_CREATE_REPEAT_S: Final = 2.0
_DEADLINE_S: Final = 10.0
_RETRY_PAUSE_S: Final = 0.05
#: Lets a server rejoin after its fault.
_RECOVERY_S: Final = 5.0


class _Application:
    """Logs in at one store, with a pool of connections (rule 2)."""

    def __init__(self, recipe: CodeRecipe, leader: int) -> None:
        self._recipe, self._server = recipe, leader
        self._idle: defaultdict[int, list[Link]] = defaultdict(list)

    def close(self) -> None:
        for links in self._idle.values():
            for link in links:
                link.close()

    async def log_in(self, call: Call, started_s: float) -> None:
        due_s = started_s + call.at_s
        await asyncio.sleep(due_s - time.monotonic())
        try:
            async with asyncio.timeout(_DEADLINE_S):
                call.error = await self._store_and_take()
        except TimeoutError:
            call.error = "deadline"
        call.ms = 1000 * (time.monotonic() - due_s)

    async def _store_and_take(self) -> str:
        user, stored = await self._store()
        while True:
            succeeded, taken = await self._send(self._recipe.take(user, stored))
            if succeeded:
                return "" if code_of(user).encode() in taken else "wrong content"
            if self._recipe.is_gone(taken):
                return "lost"

    async def _store(self) -> tuple[str, bytes]:
        """Store a code, and return its user and the response."""

        async def store() -> tuple[str, bytes]:
            while True:
                succeeded, response = await self._send(self._recipe.store(user := uuid4().hex))
                if succeeded:
                    return user, response

        attempts = []
        with ExitStack() as losers:
            while True:
                server = self._server
                attempts.append(asyncio.create_task(store()))
                losers.callback(attempts[-1].cancel)
                done, _ = await asyncio.wait(
                    attempts, timeout=_CREATE_REPEAT_S, return_when=asyncio.FIRST_COMPLETED
                )
                if done:
                    return done.pop().result()
                self._leave(server)

    async def _send(self, request: Request) -> tuple[bool, bytes]:
        server, succeeded, response = self._server, False, b""
        with ExitStack() as unfinished, suppress(LoadError):
            idle = self._idle[server]
            link = idle.pop() if idle else await open_link(self._recipe.endpoints[server])
            unfinished.callback(link.close)
            succeeded, response = await link.exchange(request)
            unfinished.pop_all()
            idle.append(link)
        if not succeeded:
            self._leave(server)
            await asyncio.sleep(_RETRY_PAUSE_S)
        return succeeded, response

    def _leave(self, server: int) -> None:
        if server == self._server:
            self._server = (server + 1) % len(self._recipe.endpoints)


@asynccontextmanager
async def _healthy(_: Sequence[int]) -> AsyncIterator[None]:
    yield


@asynccontextmanager
async def _slow_disk(pids: Sequence[int]) -> AsyncIterator[None]:
    calls = "fsync,fdatasync"
    options = f"--trace={calls}", f"--inject={calls}:delay_exit={SLOW_DISK.sync_ms}ms"
    attach = (f"--attach={pid}" for pid in pids)
    tracer = await asyncio.create_subprocess_exec(
        *("strace", "--follow-forks", f"--output={os.devnull}", *options, *attach),
        stderr=subprocess.DEVNULL,
    )
    status = Path(f"/proc/{pids[0]}/status")
    try:
        await asyncio.to_thread(wait_until, lambda: "TracerPid:\t0\n" not in status.read_text())
        yield
    finally:
        if tracer.returncode is None:
            tracer.terminate()
        await tracer.wait()


@asynccontextmanager
async def _hang(pids: Sequence[int]) -> AsyncIterator[None]:
    def send(number: signal.Signals) -> None:
        for pid in pids:
            # A backend of PostgreSQL exits with its connection.
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    send(signal.SIGSTOP)
    resume = asyncio.get_running_loop().call_later(HANG_S, send, signal.SIGCONT)
    try:
        yield
    finally:
        resume.cancel()
        send(signal.SIGCONT)


def _fault(name: str, pids: Sequence[int]) -> AbstractAsyncContextManager[None]:
    return {"healthy": _healthy, "fsync300": _slow_disk, "hang8": _hang}[name](pids)


async def _run_fault(store: Store, fault: str, offset: int, times_s: list[float]) -> list[Call]:
    """Log in while the server at ``offset`` from the leader has a fault."""
    recipe = store.codes
    assert recipe is not None
    assert recipe.find_leader is not None
    leader = await recipe.find_leader()
    pid = store.servers.pids[(leader + offset) % len(recipe.endpoints)]
    calls = [Call("login", at_s, 0) for at_s in times_s]
    with closing(_Application(recipe, leader)) as application:
        await application.log_in(Call("login", 0.0, 0), time.monotonic())
        async with _fault(fault, store.servers.processes_of(pid)):
            started_s = time.monotonic()
            await asyncio.gather(*(application.log_in(call, started_s) for call in calls))
    await asyncio.sleep(_RECOVERY_S)
    return calls


async def _run_stores(times_s: list[float]) -> dict[tuple[str, str], list[Call]]:
    results = {}
    for module in (vault, postgres):
        if reason := module.missing():
            print_raw(f"Not measured: {reason}.")
            continue
        with tempfile.TemporaryDirectory() as directory, ExitStack() as running:
            (store,) = await module.start(Host(Path(directory), ["text"], running, is_secure=True))
            for fault in FAULTS:
                if fault == "fsync300" and not shutil.which("strace"):
                    print_raw("Not measured: a slow disk needs strace: `apt install strace`.")
                    continue
                roles = [""] if fault == "healthy" else [", leader", ", follower"]
                for offset, role in enumerate(roles):
                    say(f"{store.name}: {fault}{role}")
                    calls = await _run_fault(store, fault, offset, times_s)
                    results[store.name, fault + role] = calls
    return results


def measure(ours: Mapping[tuple[str, str], list[Call]], seconds: float, per_s: float) -> None:
    """Measure the other stores, and print their logins beside ours, given by name and case."""
    theirs = asyncio.run(_run_stores([index / per_s for index in range(int(seconds * per_s))]))
    numbers = ("logins", "median ms", "p99 ms", "failed")
    table = AutoFitTable(("fault", "store", *numbers), numbers=numbers)
    for wanted in FAULTS:
        for (store, fault), calls in {**ours, **theirs}.items():
            if fault.partition(",")[0] == wanted and calls:
                ordered = sorted(call.ms for call in calls)
                latencies = (f"{ms:,.0f}" for ms in (median(ordered), quantile(ordered, 0.99)))
                failed = sum(bool(call.error) for call in calls)
                table.add_row(fault, store, f"{len(calls):,}", *latencies, f"{failed:,}")
    Console().print(table)
    print_raw("Stele has no leader. Only the other stores use TLS here.")
