"""Creates the nodes' databases, starts processes, and waits until they are ready.

Rules
-----
1. A node's database is created only when the cluster is created, or when an operator replaces the
   node. At any other time, a missing database means that the disk was lost, so the node must not
   silently start with an empty one.
2. If a process exits during startup, the error quotes its last log line.
3. A slow machine is not a failure: the command waits as long as there is progress. Three things
   count as progress: a node changes its reason for not being ready (even if only a count changes),
   it logs a new kind of line, or it uses CPU time before its first response.
"""

import os
import re
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from pathlib import Path
from subprocess import Popen
from typing import TYPE_CHECKING, Final

from cluster.admin import api
from cluster.admin.api import NoResponse
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError, translate_keyboard_interrupt
from cluster.local import processes
from cluster.local.processes import Process, storage_tool_command_line
from kvnode.runtime.paths import exists
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.follower import WAIT_NOTICE_S
from kvnode.views.formatting import format_list
from kvnode.views.nodes import (
    AWAITING_FOLLOWER_REASON,
    BEHIND_BACKUP_REASON,
    Readiness,
)
from kvnode.views.regions import DECLARED_GONE_REASON

if TYPE_CHECKING:
    from rich.console import Console

#: The reason shown for a process that has not responded yet.
NO_RESPONSE_YET_MESSAGE: Final = "no response yet"
_POLL_INTERVAL_S: Final = 0.05
#: On a busy machine, Python can take many seconds to start.
_SPAWN_TIMEOUT_S: Final = 60.0
#: A busy machine may respond this slowly. A node that is not listening yet fails at once.
_PROBE_TIMEOUT_S: Final = 2.0
#: The interval between progress messages when the output is not a terminal.
_PROGRESS_REPORT_INTERVAL_S: Final = 10.0
#: Until a process first responds, it counts as progressing whenever it has used this much more CPU
#: time.
_PROGRESS_CPU_TIME_MIN_S: Final = 0.25
#: Once a starting process has used this much CPU time, further CPU use no longer counts as startup
#: progress, because the process is probably in an endless loop.
_STARTUP_CPU_TIME_MAX_S: Final = 120.0
#: The spinner and the space after it.
_SPINNER_WIDTH: Final = 2
_NUMBER_OR_TIME_PATTERN: Final = re.compile(r"[\d.:TZ-]+")
#: How long an operator has to run the printed commands on another host.
_REMOTE_START_TIMEOUT_S: Final = 3600.0
#: The interval between checks for nodes that can never become ready.
_STUCK_STARTUP_CHECK_INTERVAL_S: Final = 3.0


@dataclass(slots=True)
class StartingProcess:
    """A process that is starting, and whose readiness a command polls."""

    id: str
    #: None if it runs on another host.
    process: Process | None
    log_path: Path
    #: Length of the log before this start.
    log_start_offset: int
    #: Queries the process's readiness, with a timeout in seconds. Raises NoResponse.
    readiness_probe: Callable[[float], Readiness]
    #: Why the process does not serve yet; None once it does.
    unready_reason: str | None = NO_RESPONSE_YET_MESSAGE
    #: Whether the node responds but is not a member of its region.
    is_not_cluster_member: bool = False
    #: Since when the node has been waiting for nothing but the backup's follower.
    awaits_follower_since_s: float = inf

    @property
    def is_held_by_backup(self) -> bool:
        """Whether the node is closed, or has waited for longer than a running follower needs."""
        is_overdue = time.monotonic() - self.awaits_follower_since_s >= WAIT_NOTICE_S
        return is_overdue or BEHIND_BACKUP_REASON in (self.unready_reason or "")

    @property
    def awaits_operator(self) -> bool:
        """Whether the node cannot become ready before it is added, readmitted or restored."""
        is_gone = DECLARED_GONE_REASON in (self.unready_reason or "")
        return self.is_not_cluster_member or is_gone or self.is_held_by_backup

    def progress_markers(self) -> set[str]:
        """Return strings that describe the process's startup state.

        The caller compares them between polls. A new string means that the startup is progressing.
        """
        if self.process is None:
            return {f"{self.id} {self.unready_reason}"}
        line = _NUMBER_OR_TIME_PATTERN.sub(
            "", processes.last_log_message(self.log_path, self.log_start_offset)
        )
        signs = {f"{self.id} {self.unready_reason}", f"{self.id} logs {line}"}
        if self.unready_reason == NO_RESPONSE_YET_MESSAGE:
            used_s = min(self.process.cpu_time_s(), _STARTUP_CPU_TIME_MAX_S)
            signs.add(f"{self.id} has used {used_s // _PROGRESS_CPU_TIME_MIN_S}")
        return signs

    def poll_readiness(self) -> None:
        """Poll the process's readiness, and store it. Raises CommandError if it has exited."""
        if self.process and not self.process.is_alive():
            reason = processes.exit_reason(
                self.log_path, self.log_start_offset, "it logged nothing"
            )
            raise CommandError(f"{self.id} exited during startup: {reason} (log {self.log_path})")
        try:
            readiness = self.readiness_probe(_PROBE_TIMEOUT_S)
        except NoResponse:
            return
        self.is_not_cluster_member = not readiness.is_active_member
        self.unready_reason = (
            None if readiness.ready else ", ".join(readiness.reasons) or "not ready"
        )
        since_s = min(self.awaits_follower_since_s, time.monotonic())
        is_waiting = self.unready_reason == AWAITING_FOLLOWER_REASON
        self.awaits_follower_since_s = since_s if is_waiting else inf


def initialise_nodes(
    var: ClusterDirectory,
    nodes: Iterable[NodeSettings],
    cluster_file: Path,
    *options: str,
) -> None:
    """Run ``kvnode.storage`` for these nodes. Without options, it creates empty databases."""
    names = [node.id for node in nodes]
    if not names:
        return
    log = var.log_file(names[0])
    logged_bytes = log_size(log)
    # Starting a process takes far longer than creating a database, so one process creates all.
    process = processes.spawn(storage_tool_command_line(var, names, cluster_file, *options), log)
    try:
        process.wait()
    finally:
        # This has no effect if the process has exited.
        process.kill()
        process.wait()
    if process.returncode:
        reason = processes.exit_reason(log, logged_bytes, f"exit code {process.returncode}")
        raise CommandError(
            f"cannot prepare the database of {format_list(names)}: {reason} (log {log}). No data "
            "was lost; fix the cause and run the command again."
        )


def start(var: ClusterDirectory, names: Iterable[str]) -> dict[str, Process]:
    """Have the supervisor start processes, and return them by name once they exist.

    If a process is already running, for example because its supervisor was killed, the new one
    starts to supervise it. The node of ``stele serve`` is the exception, because Ctrl-C must stop
    it permanently. The processes may start even if this call is interrupted.
    """
    var.supervisor_lock_file.parent.mkdir(exist_ok=True)
    if processes.supervisor_pid(var) is None:
        # A new supervisor starts every process that has a pid file, so correct these files first. A
        # power cut leaves stale ones, and they are missing if VAR/run was removed.
        running = processes.adoptable_processes(var)
        for name in {*var.process_names_with_pid_file()} - {*running}:
            var.pid_file(name).unlink()
        for name in {*running} - {*var.process_names_with_pid_file()}:
            var.pid_file(name).write_text(f"{running[name].pid}\n", encoding="ascii")
    waiting, started = list(names), dict[str, Process]()
    for name in waiting:
        var.pid_file(name).write_bytes(b"")
    if not var.process_names_with_pid_file():
        return started
    log, deadline_s = var.log_file("supervisor"), time.monotonic() + _SPAWN_TIMEOUT_S
    command = processes.python_command("cluster.local.supervisor", str(var.root.resolve()))
    supervisor: Popen[bytes] | None = None
    while waiting or processes.supervisor_pid(var) is None:
        if (pid := processes.supervisor_pid(var)) is not None:
            # Signal on every iteration, because a supervisor that is exiting ignores the signal.
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGUSR2)
        elif supervisor is None:
            supervisor = processes.spawn(command, log)
        if (supervisor and supervisor.poll() is not None) or time.monotonic() > deadline_s:
            code = supervisor.returncode if supervisor else None
            how = f"exited with code {code}" if code is not None else "did not respond in time"
            reason = processes.exit_reason(log, 0, f"the supervisor {how}")
            raise CommandError(f"no process of the cluster could be started: {reason} (log {log})")
        time.sleep(_POLL_INTERVAL_S)
        for name in waiting:
            # On a full disk the pid file stays empty, and the node is found by its database lock.
            recorded_pid = processes.read_pid_file(var, name)
            process = (
                Process(recorded_pid, var.path_identifying_process(name))
                if recorded_pid
                else processes.find(var, name)
            )
            started |= {name: process} if process else {}
        waiting = [name for name in waiting if name not in started]
    if supervisor is not None:
        # The supervisor outlives this command. Without a return code, Popen would warn about that.
        supervisor.returncode = 0
    return started


def log_size(log: Path) -> int:
    return log.stat().st_size if exists(log) else 0


def describe_unready_processes(pending: Sequence[StartingProcess]) -> str:
    """Summarise the processes that are not ready, grouped by reason, in one short line."""
    names: dict[str | None, list[str]] = {}
    for process in pending:
        names.setdefault(process.unready_reason, []).append(process.id)
    most_first = sorted(names.items(), key=lambda reason: -len(reason[1]))
    return format_list([f"{format_list(ids)} ({reason})" for reason, ids in most_first])


def wait_until_ready(
    starting: Sequence[StartingProcess],
    timeout_s: float,
    console: Console,
    *,
    wait_for_membership: bool = False,
    extend_on_progress: bool = False,
    find_never_ready_reason: Callable[[], str] = lambda: "",
) -> list[StartingProcess]:
    """Wait until all processes are ready or the time is up, and return those that are not ready.

    Args:
        wait_for_membership: Also wait for nodes that have not yet learned that they are members, or
            that their region is readmitted.
        extend_on_progress: Restart the timeout whenever there is progress.
        find_never_ready_reason: Returns why the nodes can never become ready, or "" if they can.
            It is called periodically once all nodes have responded.
    """
    from rich.text import Text  # noqa: PLC0415 (slow to import)

    pending, seen, now_s = list(starting), set[str](), time.monotonic()
    deadline_s, report_at_s, check_at_s = (
        now_s + timeout_s,
        now_s + _PROGRESS_REPORT_INTERVAL_S,
        now_s + _STUCK_STARTUP_CHECK_INTERVAL_S,
    )
    with console.status("starting") as line:
        while True:
            for process in pending:
                process.poll_readiness()
            pending = [
                process
                for process in pending
                if process.unready_reason and (wait_for_membership or not process.awaits_operator)
            ]
            now_s = time.monotonic()
            if extend_on_progress and (
                new := {sign for process in pending for sign in process.progress_markers()} - seen
            ):
                seen |= new
                deadline_s = now_s + timeout_s
            if not pending or now_s >= deadline_s:
                return pending
            message = f"waiting for {describe_unready_processes(pending)}"
            status_text = Text(
                f"{len(starting) - len(pending)} of {len(starting)} ready, {message}"
            )
            # A longer line would flicker.
            status_text.truncate(console.width - _SPINNER_WIDTH, overflow="ellipsis")
            line.update(status_text)
            if not console.is_terminal and now_s >= report_at_s:
                report_at_s = now_s + _PROGRESS_REPORT_INTERVAL_S
                console.print(message, markup=False, highlight=False, soft_wrap=True)
            if now_s >= check_at_s and all(
                process.unready_reason != NO_RESPONSE_YET_MESSAGE for process in pending
            ):
                check_at_s = now_s + _STUCK_STARTUP_CHECK_INTERVAL_S
                if why_never_ready := find_never_ready_reason():
                    raise CommandError(
                        f"{why_never_ready}. The processes that this command had started were "
                        "stopped."
                    )
            time.sleep(_POLL_INTERVAL_S)


def wait_for_remote_nodes(
    nodes: Sequence[NodeSettings],
    advice: str,
    console: Console,
    *,
    wait_for_membership: bool = True,
) -> None:
    """Wait until nodes that were started or rebuilt on other hosts are ready.

    ``advice`` is printed after an interruption, or when progress stops.
    """
    remote = [
        StartingProcess(node.id, None, Path(), 0, partial(api.send, node, routes.READINESS()))
        for node in nodes
    ]
    with translate_keyboard_interrupt(advice):
        pending = wait_until_ready(
            remote,
            _REMOTE_START_TIMEOUT_S,
            console,
            wait_for_membership=wait_for_membership,
            extend_on_progress=True,
        )
    if pending:
        raise CommandError(
            f"no progress while waiting for {describe_unready_processes(pending)}; {advice}."
        )
