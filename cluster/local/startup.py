"""Creates the nodes' databases, starts processes, and waits until they are ready.

Rules
-----
1. A database is created only with the cluster, or when an operator replaces the node. A node
   without one has lost its disk, and must not silently start empty.
2. If a process exits during startup, the error quotes its last log line.
3. A slow machine is not a failure: the command waits as long as there is progress. Progress is any
   sign not seen before during this start: a new reason for not being ready (including its counts),
   a new kind of log line or, before the first response, more CPU time. A sign that returns does not
   count.
"""

import os
import re
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from subprocess import Popen
from typing import Final

from rich.console import Console
from rich.text import Text

from cluster.errors import CommandError, interruptible
from cluster.local import processes
from cluster.local.admin import NoAnswer, readiness
from cluster.local.processes import Process, make_command
from cluster.local.vardir import VarDirectory
from kvnode.topology.settings import NodeSettings
from kvnode.views.formatting import listed
from kvnode.views.nodes import Readiness

#: The reason shown for a process that has not responded yet.
NO_ANSWER: Final = "no response yet"
_POLL_S: Final = 0.05
#: On a busy machine, Python can take many seconds to start.
_STARTED_WITHIN_S: Final = 60.0
#: A busy machine may respond this slowly. A node that is not listening yet fails at once.
_PROBE_TIMEOUT_S: Final = 2.0
#: The interval between progress messages when the output is not a terminal.
_REPORT_EVERY_S: Final = 10.0
#: Before a process first responds, each step of CPU time counts as progress. Beyond the maximum,
#: the process is assumed to be in an endless loop.
_CPU_STEP_S: Final = 0.25
_CPU_TO_START_MAX_S: Final = 120.0
#: The spinner and the space after it.
_SPINNER_WIDTH: Final = 2
_NUMBERS: Final = re.compile(r"[\d.:TZ-]+")
#: How long an operator has to run the printed commands on another host.
_REMOTE_START_S: Final = 3600.0
#: The interval between checks for nodes that can never become ready.
_STANDSTILL_S: Final = 3.0


@dataclass(slots=True)
class Starting:
    """A process that a command is waiting for."""

    id: str
    #: None if it runs on another host.
    process: Process | None
    log: Path
    #: Length of the log before this start.
    logged_bytes: int
    #: Queries the process's readiness, with a timeout in seconds. Raises NoAnswer.
    ask: Callable[[float], Readiness]
    #: Why the process does not serve yet; None once it does.
    unready: str | None = NO_ANSWER
    #: Whether the node responds but is not a member of its region.
    outside: bool = False

    def signs(self) -> set[str]:
        """Return the process's current signs of life. A new one counts as progress (rule 3)."""
        if self.process is None:
            return {f"{self.id} {self.unready}"}
        line = _NUMBERS.sub("", processes.last_words(self.log, self.logged_bytes))
        signs = {f"{self.id} {self.unready}", f"{self.id} logs {line}"}
        if self.unready == NO_ANSWER:
            used_s = min(self.process.cpu_s(), _CPU_TO_START_MAX_S)
            signs.add(f"{self.id} has used {used_s // _CPU_STEP_S}")
        return signs

    def observe(self) -> None:
        """Update the readiness. Raises CommandError if the process has exited."""
        if self.process and not self.process.is_alive():
            words = processes.why_ended(self.log, self.logged_bytes, "it logged nothing")
            raise CommandError(f"{self.id} exited during startup: {words} (log {self.log})")
        try:
            answer = self.ask(_PROBE_TIMEOUT_S)
        except NoAnswer:
            return
        self.outside = not answer.takes_part
        self.unready = None if answer.ready else ", ".join(answer.reasons) or "not ready"


def initialise_nodes(
    var: VarDirectory,
    nodes: Iterable[NodeSettings],
    cluster_file: Path,
    *options: str,
) -> None:
    """Run ``kvnode.storage`` for these nodes. Without options, it creates empty databases."""
    names = [node.id for node in nodes]
    if not names:
        return
    log = var.log_file(names[0])
    logged_bytes = size(log)
    # Starting a process takes far longer than creating a database, so one process creates all.
    process = processes.spawn(make_command(var, names, cluster_file, *options), log)
    try:
        process.wait()
    finally:
        # This has no effect if the process has exited.
        process.kill()
        process.wait()
    if process.returncode:
        words = processes.why_ended(log, logged_bytes, f"exit code {process.returncode}")
        raise CommandError(
            f"cannot prepare the database of {listed(names)}: {words} (log {log}). No data was "
            "lost; fix the cause and run the command again."
        )


def start(var: VarDirectory, names: Iterable[str]) -> dict[str, Process]:
    """Have the supervisor start processes, and return them by name once they exist.

    The supervisor also adopts running processes, such as nodes that an older release started. The
    processes may start even if this call is interrupted.
    """
    var.supervisor_lock.parent.mkdir(exist_ok=True)
    if processes.supervisor(var) is None:
        # A new supervisor starts every process that has a pid file, so correct these files first. A
        # power cut leaves stale ones, and they are missing if VAR/run was removed.
        found = processes.running(var)
        for name in {*var.wanted()} - {*found}:
            var.pid_file(name).unlink()
        for name in {*found} - {*var.wanted()}:
            var.pid_file(name).write_text(f"{found[name].pid}\n", encoding="ascii")
    left, begun = list(names), dict[str, Process]()
    for name in left:
        var.pid_file(name).write_bytes(b"")
    log, deadline_s = var.log_file("supervisor"), time.monotonic() + _STARTED_WITHIN_S
    command = processes.python("cluster.local.supervisor", str(var.root.resolve()))
    supervisor: Popen[bytes] | None = None
    while left or processes.supervisor(var) is None:
        if (pid := processes.supervisor(var)) is not None:
            # Signal on every iteration, because a supervisor that is exiting ignores the signal.
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGUSR2)
        elif supervisor is None:
            supervisor = processes.spawn(command, log)
        if (supervisor and supervisor.poll() is not None) or time.monotonic() > deadline_s:
            code = supervisor.returncode if supervisor else None
            how = f"exited with code {code}" if code is not None else "did not respond in time"
            words = processes.why_ended(log, 0, f"the supervisor {how}")
            raise CommandError(f"nothing could be started: {words} ({log})")
        time.sleep(_POLL_S)
        for name in left:
            # On a full disk the pid file stays empty, and the node is found by its database lock.
            noted = processes.noted(var, name)
            process = Process(noted, var.place(name)) if noted else processes.find(var, name)
            begun |= {name: process} if process else {}
        left = [name for name in left if name not in begun]
    if supervisor is not None:
        # The supervisor outlives this command. Without a return code, Popen would warn about that.
        supervisor.returncode = 0
    return begun


def size(log: Path) -> int:
    return log.stat().st_size if log.exists() else 0


def awaited(late: Sequence[Starting]) -> str:
    """Summarise the processes that are not ready, grouped by reason, in one short line."""
    names: dict[str | None, list[str]] = {}
    for one in late:
        names.setdefault(one.unready, []).append(one.id)
    most_first = sorted(names.items(), key=lambda reason: -len(reason[1]))
    return listed([f"{listed(of)} ({reason})" for reason, of in most_first])


def wait_until_ready(
    starting: Sequence[Starting],
    within_s: float,
    console: Console,
    *,
    members: bool = False,
    patiently: bool = False,
    standstill: Callable[[], str] = lambda: "",
) -> list[Starting]:
    """Wait until all processes are ready or the time is up, and return those that are not ready.

    Args:
        members: Also wait for nodes that have not yet learned that they are members.
        patiently: Restart the timeout whenever there is progress.
        standstill: Returns why the nodes can never become ready, or "" if they can. It is called
            periodically once all nodes have responded.
    """
    late, seen, now_s = list(starting), set[str](), time.monotonic()
    deadline_s, tell_s, look_s = now_s + within_s, now_s + _REPORT_EVERY_S, now_s + _STANDSTILL_S
    with console.status("starting") as line:
        while True:
            for one in late:
                one.observe()
            late = [one for one in late if one.unready and (members or not one.outside)]
            now_s = time.monotonic()
            if patiently and (new := {sign for one in late for sign in one.signs()} - seen):
                seen |= new
                deadline_s = now_s + within_s
            if not late or now_s >= deadline_s:
                return late
            told = f"waiting for {awaited(late)}"
            shown = Text(f"{len(starting) - len(late)} of {len(starting)} ready, {told}")
            # A longer line would flicker.
            shown.truncate(console.width - _SPINNER_WIDTH, overflow="ellipsis")
            line.update(shown)
            if not console.is_terminal and now_s >= tell_s:
                tell_s = now_s + _REPORT_EVERY_S
                console.print(told, markup=False, highlight=False, soft_wrap=True)
            if now_s >= look_s and all(one.unready != NO_ANSWER for one in late):
                look_s = now_s + _STANDSTILL_S
                if reason := standstill():
                    raise CommandError(
                        f"{reason}. The processes that this command had started were stopped."
                    )
            time.sleep(_POLL_S)


def wait_elsewhere(
    nodes: Sequence[NodeSettings], rest: str, console: Console, *, members: bool = True
) -> None:
    """Wait for nodes that an operator starts on other hosts, or that are being rebuilt there.

    ``rest`` is the advice to print after an interruption or when progress stops.
    """
    far = [Starting(one.id, None, Path(), 0, partial(readiness, one)) for one in nodes]
    with interruptible(rest):
        late = wait_until_ready(far, _REMOTE_START_S, console, members=members, patiently=True)
    if late:
        raise CommandError(f"no progress while waiting for {awaited(late)}; {rest}.")
