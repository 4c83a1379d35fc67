"""Keeps the nodes of this host running: the work of ``stele run``, also behind ``stele up``.

Rules
-----
1. A process that ends is started again after a pause, as systemd does with a service.
2. Signals go on to all processes. After one that stops them, the supervisor ends when all have. The
   end of its terminal is such a signal, unless ``nohup`` has started it.
3. When the supervisor is killed, the nodes go on. systemd and containers end them with it. The next
   one takes over what runs.
4. In a directory of ``stele up``, a pid file says that a process is to run
   (``cluster.local.processes``), and SIGUSR2 that one is waited for. Only one supervisor at a time
   has the lock there.
5. On a host of a secure cluster, a node without a database gets an empty one. In a new cluster that
   is right. When the disk was lost, the node's peers remember it, and it is rebuilt from them
   before it answers (``kvnode.services.membership.checkin``).
6. A single node there takes the place of this process, so whoever has started it (systemd, a
   container, a terminal) has to do with the node itself.
"""

import asyncio
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

from cluster.config.nodefile import read_trust, write_trusted
from cluster.config.topology import overridden, read_cluster_file
from cluster.errors import CommandError, UsageError
from cluster.local import processes
from cluster.local.vardir import VarDirectory, has_database
from kvnode.views.cluster import EDGE

#: The pause before a process is started again. It doubles up to the maximum, until the process has
#: run for longer than that.
_AGAIN_S: Final = 2.0
_AGAIN_MAX_S: Final = 60.0
#: How often it looks at processes that another supervisor has started: nobody tells of their end.
_LOOK_S: Final = 1.0
_STOPPING: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
_OTHERS: Final = (signal.SIGHUP, signal.SIGUSR1)
#: What rotates logs and renews certificates. It ends a Python that doesn't yet know what to do.
_FOR_NODES: Final = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


#: A child, or a process that was taken over.
Running = subprocess.Popen[bytes] | processes.Process


@contextmanager
def held_back() -> Iterator[None]:
    """Have nodes that start within this context get their signals when they are ready.

    ``kvnode.process`` lets them through.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _FOR_NODES)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@dataclass
class Supervisor:
    """Keeps processes running."""

    #: The names of those that are to run now.
    wanted: Callable[[], Collection[str]]
    #: Starts one, or takes it over. It is told how the last process ended, if it did.
    start: Callable[[str, str], Running]
    #: Whether it goes on when none is wanted any more.
    stays: bool = True
    _running: dict[str, Running] = field(default_factory=dict)
    #: How a process has ended, and when it is started again.
    _ended: dict[str, str] = field(default_factory=dict)
    _due_s: dict[str, float] = field(default_factory=dict)
    _pause_s: dict[str, float] = field(default_factory=dict)
    _stopping: bool = False
    _failed: bool = False
    _changed: asyncio.Event = field(default_factory=asyncio.Event)

    async def run(self, ready: Callable[[], None] = lambda: None) -> int:
        """Run all until a signal stops them. Returns 0, or 1 if one ended with an error then.

        ``ready`` is called when signals are heeded.
        """
        loop = asyncio.get_running_loop()
        ends = sys.stderr.isatty() and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN
        for number in (*_STOPPING, *_OTHERS):
            stops = number in _STOPPING or (ends and number == signal.SIGHUP)
            loop.add_signal_handler(number, self._pass_on, number, stops)
        loop.add_signal_handler(signal.SIGCHLD, self._changed.set)
        loop.add_signal_handler(signal.SIGUSR2, self._start_at_once)
        ready()
        while True:
            self._changed.clear()
            self._look()
            wanted = () if self._stopping else self.wanted()
            self._start_due(wanted)
            if not self._running and (self._stopping or not (wanted or self.stays)):
                return int(self._failed)
            if not wanted and not self.stays and list(self._running) == [EDGE]:
                # Its pid file is gone, maybe with VAR/run, and so are all nodes.
                self._running[EDGE].send_signal(signal.SIGTERM)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), self._pause(wanted))

    def _pass_on(self, number: int, stops: bool) -> None:
        self._stopping |= stops
        # A node whose log is a file would only open that again at SIGHUP.
        hangs_up = stops and number == signal.SIGHUP
        for process in self._running.values():
            process.send_signal(signal.SIGINT if hangs_up else number)
        self._changed.set()

    def _start_at_once(self) -> None:
        """Start what is wanted without a pause: somebody waits for it."""
        self._look()
        self._due_s.clear()
        self._pause_s.clear()
        self._ended.clear()
        self._changed.set()

    def _look(self) -> None:
        for name, process in list(self._running.items()):
            if (code := process.poll()) is not None:
                del self._running[name]
                self._failed = self._stopping and (self._failed or code != 0)
                how = f"exit code {code}" if code >= 0 else signal.Signals(-code).name
                if isinstance(process, processes.Process):
                    # Only the process that has started it is told.
                    how = "exit status unknown"
                self._again_later(name, how)

    def _again_later(self, name: str, how: str) -> None:
        now_s, pause_s = time.monotonic(), 2 * self._pause_s.get(name, 0.0)
        if now_s - self._due_s.get(name, now_s) > _AGAIN_MAX_S:
            pause_s = 0.0
        self._pause_s[name] = min(max(_AGAIN_S, pause_s), _AGAIN_MAX_S)
        self._due_s[name] = now_s + self._pause_s[name]
        self._ended[name] = how

    def _start_due(self, wanted: Collection[str]) -> None:
        for name in wanted:
            if name in self._running or self._due_s.get(name, 0.0) > time.monotonic():
                continue
            try:
                self._running[name] = self.start(name, self._ended.get(name, ""))
            except (OSError, CommandError) as error:
                # There may be memory, or a disk, after a while.
                print(f"cannot start {name}: {error}", file=sys.stderr, flush=True)
                self._again_later(name, str(error))

    def _pause(self, wanted: Collection[str]) -> float | None:
        """How long to wait for a signal; None: for ever."""
        due_s = [self._due_s[name] for name in wanted if name not in self._running]
        pauses_s = [max(0.0, due_s - time.monotonic()) for due_s in due_s]
        if any(isinstance(one, processes.Process) for one in self._running.values()):
            pauses_s.append(_LOOK_S)
        return min(pauses_s, default=None)


def restarted(name: str, how: str) -> str:
    """The line for the log of a process that is started again, with how it has ended."""
    told = {
        "event": "process.restarted",
        "level": "warning",
        "timestamp": datetime.now(UTC).isoformat(),
        "detail": f"{name} exited or was killed ({how}), and is being restarted",
    }
    return f"{json.dumps(told)}\n"


def _start(var: VarDirectory, name: str, ended: str) -> Running:
    """Start a process of a directory, or find it running, and note its pid."""
    if (found := processes.find(var, name)) is not None:
        return found
    log = var.log_file(name)
    if ended:
        with suppress(OSError), log.open("a", encoding="utf-8") as file:
            file.write(restarted(name, ended))
    if name == EDGE:
        # It takes a while to import, and few clusters have one.
        from cluster.local.balancer import edge_command  # noqa: PLC0415

        child = processes.spawn(edge_command(var), log)
    else:
        with held_back():
            child = processes.spawn(processes.run_command(var, name), log)
    try:
        # Not made anew: a command that has just removed it wants the process to be gone.
        noted = var.pid_file(name).open("r+b", buffering=0)
    except OSError:
        child.kill()
        return child
    # A full disk has no place for it. Then the node is found by its database.
    with noted, suppress(OSError):
        noted.write(f"{child.pid}\n".encode())
        noted.truncate()
    return child


def supervise(var: VarDirectory, *, stays: bool) -> int:
    with var.supervisor_lock.open("ab") as lock:

        def take() -> None:
            try:
                fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                raise UsageError(f"{lock.name} is locked by another supervisor.") from error

        return asyncio.run(Supervisor(var.wanted, partial(_start, var), stays=stays).run(take))


def run_host(file: Path, directory: Path, config: Path | None = None) -> int:
    """Run the nodes of a host, and return the exit code. A single node takes this one's place."""
    settings, trust = read_cluster_file(file), read_trust(file)
    if trust is None or trust.credentials[0].kind != "node":
        raise UsageError(
            f"{file} is not a node file. `stele cluster new` creates one for each host; to run a "
            "whole cluster on this machine, use `stele up`."
        )
    if config is not None:
        write_trusted(file, overridden(settings, config), trust)
    nodes = {
        one.name: ("--node", one.name, "--directory", str((directory / one.name).resolve()))
        for one in trust.credentials
    }
    which = ("--cluster-file", str(file.resolve()))
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    new = [
        word for name, its in nodes.items() if not has_database(directory / name) for word in its
    ]
    # What goes wrong is said on standard error, as by the nodes themselves.
    if new and (code := subprocess.call(processes.python("kvnode.storage", *which, *new))):  # noqa: S603
        return code
    commands = {
        name: processes.python("kvnode", "run", *which, *its) for name, its in nodes.items()
    }
    if len(commands) == 1:
        (command,) = commands.values()
        with held_back():
            os.execv(command[0], command)  # noqa: S606 (this interpreter)

    def start(name: str, ended: str) -> subprocess.Popen[bytes]:
        if ended:
            sys.stderr.write(restarted(name, ended))
        # In a group of its own, or Ctrl-C in a terminal would reach it twice.
        with held_back():
            return subprocess.Popen(commands[name], process_group=0)  # noqa: S603 (the same)

    return asyncio.run(Supervisor(lambda: commands, start).run())


if __name__ == "__main__":
    try:
        sys.exit(supervise(VarDirectory(Path(sys.argv[1])), stays=False))
    except CommandError as told:
        sys.exit(str(told))
