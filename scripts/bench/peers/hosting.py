"""Starts the processes of other stores, and generates the requests that they all get."""

import asyncio
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from itertools import count, cycle, islice
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from kvnode.security.authority import new_certificate_authority
from kvnode.security.contexts import client_context
from scripts.bench.load import Endpoint, LoadError, connected
from scripts.bench.requests import Request
from scripts.bench.secrets.clients import CodeRecipe
from scripts.bench.servers import Servers, Work, cpu_clock

HOST: Final = "127.0.0.1"
COPIES: Final = 3
#: The files that ``Host.write_certificates`` creates.
CA_FILE, CERTIFICATE_FILE, KEY_FILE = "ca.crt", "server.crt", "server.key"
_CLUSTER_ID: Final = "0" * 32
_START_S_MAX: Final = 30.0
_POLL_S: Final = 0.1

#: Builds the request that stores a text under a key.
Put = Callable[[str, str], Request]


class Store(NamedTuple):
    """A running store, filled with documents."""

    name: str
    servers: Servers
    #: The work for each operation, by its name in ``table.OPERATIONS``.
    works: Mapping[str, Work]
    codes: CodeRecipe | None = None


class Host:
    """Starts the processes of other stores, and stops them when ``running`` is closed.

    Args:
        texts: The documents that each store is filled with.
        is_secure: Whether the stores use TLS, for clients and for replication.
    """

    def __init__(
        self, directory: Path, texts: Sequence[str], running: ExitStack, *, is_secure: bool = False
    ) -> None:
        self.directory, self.texts = directory, texts
        self._running = running
        self._authority = new_certificate_authority(_CLUSTER_ID, "bench", now_s=time.time())
        #: The clients' TLS context, if the stores use TLS.
        self.tls = client_context(self._authority.certificate) if is_secure else None

    def write_certificates(self, directory: Path, user: int | None = None) -> None:
        """Give a server a certificate of the same kind as a Stele node's."""
        own = self._authority.issue_credentials("node", _CLUSTER_ID, "a1", now_s=time.time())
        texts = {
            CA_FILE: self._authority.certificate,
            CERTIFICATE_FILE: own.certificate,
            KEY_FILE: own.key,
        }
        directory.mkdir(exist_ok=True)
        for name, text in texts.items():
            (directory / name).touch(0o600)
            (directory / name).write_text(text, encoding="ascii")
            if user is not None:
                os.chown(directory / name, user, -1)

    def run(self, name: str, *command: str, user: int | None = None) -> int:
        """Start a program in the subdirectory ``name``, and return its process id."""
        directory = self.directory / name
        directory.mkdir(exist_ok=True)
        with (directory / "log").open("wb") as log:
            # In its own session, so that Ctrl-C reaches only the benchmark, which then stops it.
            process = subprocess.Popen(
                command, cwd=directory, stdout=log, stderr=log, start_new_session=True, user=user
            )
        self._running.callback(_stop, process)
        return process.pid

    def puts(self, put: Put, name: str) -> Iterator[Request]:
        """Return endless requests that each store a text under a new key."""
        return (put(f"{name}-{number}", text) for number, text in zip(count(), cycle(self.texts)))

    def on_loaded(self, request: Callable[[str], Request]) -> Iterator[Request]:
        """Return a request for each key that ``fill`` stores, in random order, endlessly."""
        order = Random(1).sample(range(len(self.texts)), len(self.texts))
        return (request(f"loaded-{number}") for number in cycle(order))

    def removals(self, *requests: Callable[[str], Request]) -> list[Iterator[Request]]:
        """Return a stream of each kind of request. Together they name each loaded key once."""
        order = Random(1).sample(range(len(self.texts)), len(self.texts))
        keys = (f"loaded-{number}" for number in order)
        return [map(request, keys) for request in requests]

    async def fill(self, endpoints: Sequence[Endpoint], put: Put) -> None:
        async with connected(endpoints, 8) as load:
            (await load.send(islice(self.puts(put, "loaded"), len(self.texts)))).require_success()


def _stop(process: subprocess.Popen[bytes]) -> None:
    # After SIGQUIT, PostgreSQL stops its child processes and frees its shared memory.
    process.send_signal(signal.SIGQUIT if "postgres" in str(process.args) else signal.SIGKILL)
    with suppress(subprocess.TimeoutExpired):
        process.wait(_START_S_MAX)
    process.kill()
    process.wait()


class ProcessTrees(Servers):
    """Servers whose CPU time includes their child processes, such as PostgreSQL's backends."""

    def cpu_s(self) -> float:
        total_s = super().cpu_s()
        for pid, fields in _process_stats():
            if pid in self.pids:
                # cutime and cstime: the children that have exited.
                total_s += (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
            elif int(fields[1]) in self.pids:
                # If the child has exited meanwhile, its time counts for its parent.
                with suppress(OSError):
                    total_s += time.clock_gettime(cpu_clock(pid))
        return total_s

    def processes_of(self, pid: int) -> list[int]:
        return [pid, *(child for child, fields in _process_stats() if int(fields[1]) == pid)]


def _process_stats() -> Iterator[tuple[int, list[bytes]]]:
    """Yield each process's id, and the fields of proc_pid_stat(5) that follow its name."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has just exited.
            yield int(process.name), (process / "stat").read_bytes().rpartition(b")")[2].split()


async def first_server() -> int:
    """Return the index of a primary, which never changes by itself."""
    return 0


async def wait_until_served(endpoint: Endpoint, request: Request) -> None:
    """Return once a server responds with success. Raises LoadError."""
    deadline_s = time.monotonic() + _START_S_MAX
    while True:
        try:
            async with connected([endpoint], 1) as load:
                (await load.send(iter([request]))).require_success()
                return
        except LoadError:
            if time.monotonic() > deadline_s:
                raise
            await asyncio.sleep(_POLL_S)


def with_version(name: str, program: str) -> str:
    """Return a store's name with the major and minor version of its program."""
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True)
    found = re.search(r"\d+\.\d+", output.stdout)
    return f"{name} {found[0]}" if found else name
