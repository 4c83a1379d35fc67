"""Starts, finds and stops a cluster's processes on this machine.

A supervisor (``cluster.local.supervisor``) starts them, and restarts those that crash. Commands
control it by creating files in ``VAR/run`` and sending it SIGUSR2.

Rules
-----
1. ``run/NAME.pid`` exists as long as the process should run. A command creates it, and removes it
   before stopping the process. The supervisor writes the pid into it.
2. A node's pid is found through its database lock: LevelDB locks the file LOCK, and the kernel
   reports which process holds the lock. For the load balancer, and for a node that has no database
   open, the pid is read from the pid file. The kernel reuses pids, so the process is accepted only
   if its command line has the node's directory or the load balancer's configuration file.
3. Stopping a process needs no supervisor. If the supervisor was killed, its nodes keep running and
   all commands still find them.
4. Each process runs in its own Unix session (``setsid``), so neither Ctrl-C nor a closed terminal
   affects it.
5. A process that runs in another container or on another machine cannot be inspected. Commands then
   fail, instead of assuming that it has stopped.
6. The node of ``stele serve`` has no supervisor and no pid file, and stays in its terminal's
   session. It holds a lock on ``run/foreground`` from before it opens its database.
"""

import fcntl
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cluster.directory import ClusterDirectory
from cluster.errors import CommandError
from cluster.local.logfiles import LogFile
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.ports import PortAssignment
from kvnode.runtime.paths import exists

#: ``struct flock``: l_type, l_whence, l_start, l_len, l_pid.
_FLOCK_STRUCT: Final = struct.Struct("hhqqi0q")
_POLL_INTERVAL_S: Final = 0.02
#: How long to wait for a process to exit after SIGKILL. It exits at once unless a disk hangs.
_KILL_TIMEOUT_S: Final = 5.0
#: How long ``command_line`` retries while a process is in ``exec`` and shows no command line.
_CMDLINE_READ_TIMEOUT_S: Final = 5.0
#: How many lines at the end of a log are searched for one that is not blank.
_LOG_TAIL_LINES: Final = 100
#: The time limit for checking whether an old database is recoverable.
_DATABASE_INSPECTION_TIMEOUT_S: Final = 60.0


class ProcessInaccessible(CommandError):
    """A process cannot be inspected or signalled by this user from this machine."""


def check_ports_free(listening: Iterable[PortAssignment], alternative: str) -> None:
    """Raise CommandError if a port is in use. The message suggests ``alternative`` as a fix."""
    for host, port, listener in listening:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            # Servers set this option too, so a port with connections in TIME_WAIT counts as free.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError as error:
                raise CommandError(
                    f"cannot listen on port {port} ({listener}): {error.strerror}. Stop the "
                    f"process that `ss -ltnp sport = :{port}` shows, or {alternative}."
                ) from error


@dataclass(frozen=True, slots=True)
class Process:
    """A running node or load balancer, which need not be a child of this process."""

    pid: int
    #: The node's directory or Envoy's configuration file, as it appears in the command line.
    data_or_config_path: Path

    def is_alive(self) -> bool:
        """Return whether the process runs, or is exiting and still holds its database lock."""
        return os.fsencode(self.data_or_config_path) in command_line(self.pid) or (
            file_lock_holder_pid(self.data_or_config_path / "LOCK") == self.pid
        )

    def database_files_were_replaced(self) -> bool:
        """Return whether the node's database files were removed or replaced while it runs.

        This happens when files are restored while the node runs. The node does not notice, because
        the kernel keeps removed files for as long as a process has them open.
        """
        lock = self.data_or_config_path / "LOCK"
        return file_lock_holder_pid(lock) != self.pid or _is_open_via_other_hard_link(
            self.pid, lock
        )

    def poll(self) -> int | None:
        """Like ``Popen.poll``, but return 0 after any exit, because the exit code is unknown."""
        return None if self.is_alive() else 0

    def age_s(self) -> float:
        started_ticks = int((_read_proc_stat(self.pid) or [b"0"] * 20)[19])
        return time.clock_gettime(time.CLOCK_BOOTTIME) - started_ticks / os.sysconf("SC_CLK_TCK")

    def cpu_time_s(self) -> float:
        """Return the CPU time (user and system) that the process has used, in seconds."""
        return sum(map(int, _read_proc_stat(self.pid)[11:13])) / os.sysconf("SC_CLK_TCK")

    def send_signal(self, number: int) -> None:
        if self.is_alive():
            try:
                os.kill(self.pid, number)
            except ProcessLookupError:
                return
            except PermissionError as error:
                raise ProcessInaccessible(
                    f"process {self.pid} belongs to another user. Run this command as that user."
                ) from error


def _is_open_via_other_hard_link(pid: int, file: Path) -> bool:
    """Return whether a process has ``file`` open under another path, through a hard link.

    That happens if the directory was replaced with a copy made by ``cp -al``.
    """
    # Another user's descriptors cannot be listed, and a descriptor may be closed at any time.
    with suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                if descriptor.samefile(file):
                    opened = descriptor.readlink()
                    # The kernel appends this suffix if the link has been removed.
                    if opened.name == f"{file.name} (deleted)":
                        return True
                    return opened.samefile(file) and not opened.parent.samefile(file.parent)
    return False


def _read_proc_file(pid: int, name: str) -> bytes:
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes()
    except OSError:
        return b""


def _read_proc_stat(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat after the program name, or [] if the process is gone."""
    # The second field is the program's name in parentheses, and may contain any character.
    return _read_proc_file(pid, "stat").rpartition(b")")[2].split()


def command_line(pid: int) -> list[bytes]:
    """Return a process's command line, or an empty list if it has exited or is a zombie.

    During exec, the kernel shows no command line for a few milliseconds, so this function retries.
    Processes without an address space, such as kernel threads, never have a command line and are
    not retried.
    """
    deadline_s = time.monotonic() + _CMDLINE_READ_TIMEOUT_S
    while not (command := _read_proc_file(pid, "cmdline")):
        if _read_proc_stat(pid)[20:21] in ([], [b"0"]) or time.monotonic() >= deadline_s:
            return []
        time.sleep(_POLL_INTERVAL_S / 100)
    return command.split(b"\0")


def file_lock_holder_pid(file: Path) -> int | None:
    """Return the pid that holds a file's lock, or None. Raises ProcessInaccessible."""
    try:
        with file.open("rb") as opened:
            query = _FLOCK_STRUCT.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
            kind, *_, pid = map(
                int, _FLOCK_STRUCT.unpack(fcntl.fcntl(opened, fcntl.F_GETLK, query))
            )
    except FileNotFoundError, NotADirectoryError:
        return None
    except PermissionError as error:
        raise ProcessInaccessible(
            f"cannot check what is running, because {file} belongs to another user. Run this "
            "command as that user."
        ) from error
    if kind != fcntl.F_UNLCK and pid <= 0:
        raise ProcessInaccessible(
            f"{file} is locked by a process in another container or on another machine. Run this "
            "command there."
        )
    return pid if kind != fcntl.F_UNLCK else None


def find(var: ClusterDirectory, name: str) -> Process | None:
    """Return the running local process of a node or of the load balancer, or None.

    Raises ProcessInaccessible.
    """
    path = var.path_identifying_process(name)
    lock_holders = map(file_lock_holder_pid, (path / "LOCK", var.foreground_lock_file))
    for pid in (*lock_holders, read_pid_file(var, name)):
        if pid is not None and os.fsencode(path) in command_line(pid):
            return Process(pid, path)
    return None


def is_in_foreground(var: ClusterDirectory, process: Process | None) -> bool:
    """Return whether a process is the node of ``stele serve``. Raises ProcessInaccessible."""
    return process is not None and process.pid == file_lock_holder_pid(var.foreground_lock_file)


def read_pid_file(var: ClusterDirectory, name: str) -> int | None:
    """Return the pid in a process's pid file, or None if the file is missing or empty."""
    try:
        return int(var.pid_file(name).read_bytes()) or None
    except OSError, ValueError:
        return None


def supervisor_pid(var: ClusterDirectory) -> int | None:
    """Return the supervisor's pid, or None if there is none. Raises ProcessInaccessible.

    Side effect: a background supervisor from another installation of Stele is killed, and None is
    returned. This ensures that nodes started later run this installation's code. Running nodes are
    not affected.
    """
    pid = file_lock_holder_pid(var.supervisor_lock_file)
    command = command_line(pid) if pid else []
    if b"cluster.local.supervisor" in command and os.fsencode(sys.executable) not in command:
        process = Process(pid or 0, var.root.resolve())
        process.send_signal(signal.SIGKILL)
        _wait_for_exit([process], _KILL_TIMEOUT_S)
        return None
    return pid


def running_processes(var: ClusterDirectory) -> dict[str, Process]:
    """Return the cluster's processes by name, including nodes no longer in the cluster file."""
    names = sorted({*var.process_names_with_pid_file(), *var.node_names()})
    return {name: process for name in names if (process := find(var, name)) is not None}


def adoptable_processes(var: ClusterDirectory) -> dict[str, Process]:
    """Return the running processes that a new supervisor takes over: all but a served node."""
    served = file_lock_holder_pid(var.foreground_lock_file)
    return {name: found for name, found in running_processes(var).items() if found.pid != served}


def node_command(var: ClusterDirectory, node: str) -> list[str]:
    """Return the command line that runs a node of a local cluster."""
    is_secure = exists(var.node_file(node)) and read_cluster_file(var.cluster_file).secure
    file = var.node_file(node) if is_secure else var.cluster_file
    # The node finds the cluster's directory above its node file, whose directory may be a link.
    path = var.root.resolve() / file.relative_to(var.root) if is_secure else file.resolve()
    files = ("--cluster-file", str(path))
    secret = ("--secret-file", str(var.secret_file.resolve()))
    return [*python_command("kvnode", "run"), *files, *secret, *_node_command_arguments(var, node)]


def has_unrecovered_database(var: ClusterDirectory, node: str) -> bool:
    """Return whether a node has set a database aside as corrupt, and has not recovered it."""
    from kvnode.storage.places import SetAside  # noqa: PLC0415 (slow to import)

    set_aside = SetAside.DAMAGED.find(var.node_directory(node))
    return not all(exists(aside / "TAKEN-BACK") for aside in set_aside)


def recoverable_damaged_databases(var: ClusterDirectory, node: str) -> tuple[str, ...]:
    """Return the node's old databases whose records can be recovered, or () if that is unknown.

    When a node considers its database corrupt, it moves the files into a ``damaged-*`` directory.
    ``kvnode.replica.old_databases`` decides which of these directories are recoverable.
    """
    if not has_unrecovered_database(var, node):
        return ()
    try:
        completed = subprocess.run(  # noqa: S603 (this interpreter and paths of VAR)
            storage_tool_command_line(var, [node], var.cluster_file, "--find-aside"),
            check=False,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_DATABASE_INSPECTION_TIMEOUT_S,
        )
        return tuple(json.loads(completed.stdout))
    except subprocess.TimeoutExpired, ValueError:
        return ()


def storage_tool_command_line(
    var: ClusterDirectory, nodes: Iterable[str], cluster_file: Path, *options: str
) -> list[str]:
    """Return the ``kvnode.storage`` command line that creates or inspects nodes' databases."""
    node_arguments = [word for node in nodes for word in _node_command_arguments(var, node)]
    files = ("--cluster-file", str(cluster_file.resolve()))
    return [*python_command("kvnode.storage", *options), *files, *node_arguments]


def python_command(module: str, *arguments: str) -> list[str]:
    """Return the command line that runs a module with this interpreter."""
    return [sys.executable, "-P", "-m", module, *arguments]


def _node_command_arguments(var: ClusterDirectory, node: str) -> list[str]:
    return ["--node", node, "--directory", str(var.path_identifying_process(node))]


def spawn(command: list[str], log: Path) -> subprocess.Popen[bytes]:
    """Start a process in its own session, with its output appended to ``log``."""
    log.parent.mkdir(exist_ok=True)
    with log.open("ab") as output:
        return subprocess.Popen(  # noqa: S603 (this interpreter and paths of VAR)
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            umask=0o077,
        )


def stop(
    var: ClusterDirectory,
    names: Iterable[str],
    grace_s: float,
    *,
    stop_signal: signal.Signals = signal.SIGINT,
) -> dict[str, bool]:
    """Stop the named processes, and kill those that are still running after ``grace_s``.

    Returns {process name: whether it had to be killed}. If ``stop_signal`` is SIGTERM, each node
    first lets the load balancers move its traffic elsewhere.
    """
    running_now = {name: process for name in names if (process := find(var, name)) is not None}
    for process in running_now.values():
        # Fail on another user's process before anything is changed.
        process.send_signal(0)
    for name in names:
        var.pid_file(name).unlink(missing_ok=True)
    for process in running_now.values():
        process.send_signal(stop_signal)
    survivors = _wait_for_exit(running_now.values(), grace_s)
    for process in survivors:
        process.send_signal(signal.SIGKILL)
    _wait_for_exit(survivors, _KILL_TIMEOUT_S)
    return {name: process in survivors for name, process in running_now.items()}


def _wait_for_exit(processes: Iterable[Process], timeout_s: float) -> list[Process]:
    """Wait for processes to exit, and return those that are still running."""
    deadline_s = time.monotonic() + timeout_s
    while survivors := [process for process in processes if process.is_alive()]:
        if time.monotonic() >= deadline_s:
            break
        time.sleep(_POLL_INTERVAL_S)
    return survivors


def exit_reason(log: Path, since_bytes: int, fallback: str) -> str:
    """Return why a process exited: its last log message, or ``fallback`` if it logged nothing.

    A note is added if the disk is full, because the real reason may then be missing from the log.
    """
    message = last_log_message(log, since_bytes) or fallback
    if exists(log.parent) and not os.statvfs(log.parent).f_bavail:
        return f"{message}; the disk of {log.parent} is full, so free some space there"
    return message


def last_log_message(log: Path, since_bytes: int) -> str:
    """Return the last log line after the offset ``since_bytes``.

    If that line is a JSON event, return only its ``detail`` field.
    """
    try:
        with closing(LogFile(log)) as file:
            lines = file.tail(_LOG_TAIL_LINES, partial=True, start_min=since_bytes)
    except FileNotFoundError:
        return ""
    line = next((line.strip() for line in reversed(lines) if line.strip()), "")
    try:
        event = json.loads(line)
    except ValueError:
        return line
    return str(event.get("detail", line)) if isinstance(event, dict) else line
