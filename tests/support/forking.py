"""Starts Stele's programs by forking a process that has imported them already.

Importing takes a node ten times as long as the rest of its start. While ``Forking`` is installed,
``subprocess.Popen`` gets such a process from a *template* instead: this file, run as a program.

Rules
-----
1. The result is a real child of the caller, with the command line, descriptors, environment, limits
   and signal settings that ``exec`` would have given it. The template forks twice, and the caller
   adopts the orphan as a subreaper (prctl(2)).
2. A caller can adopt only its own descendants. So a forked program that starts others, such as the
   supervisor, first forks a template of its own.
3. Any start that a fork might not reproduce is a real one. So is every ``exec``.
4. A forked process has all modules loaded, and its template's hash seed. A test of launching,
   imports or memory has the marker ``real_starts``.
"""

import ctypes
import fcntl
import gc
import io
import os
import pickle
import resource
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

_PRODUCT = ("kvnode", "docservice", "cluster")
_PROGRAMS = ("kvnode.__main__", "kvnode.storage.__main__", "docservice.__main__")
_PROGRAMS += ("cluster.__main__", "cluster.local.supervisor")
_MODULES = [program.removesuffix(".__main__") for program in _PROGRAMS]
#: The interpreter or a library reads these variables before a forked program starts.
_STARTUP_VARIABLES = (b"PYTHON", b"LD_", b"MALLOC", b"SSL_", b"OPENSSL", b"LC_", b"LANG", b"TZ")
_LIMITS = [getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")]
_SIGNALS = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
#: A forked process overwrites its template's command line, which must be at least as long.
_COMMAND_LINE_BYTES = 4096
_REQUEST_BYTES_MAX = 128 * 1024
_DESCRIPTORS_MAX = 32
_PR_SET_CHILD_SUBREAPER = 36
#: The position of ``arg_start`` after the program's name in /proc/PID/stat.
_ARG_START = 45
_fork_exec = subprocess._fork_exec


class _Call(NamedTuple):
    """The first arguments of ``_posixsubprocess.fork_exec``, as in Python 3.11 to 3.14."""

    args: list
    executables: tuple
    close_fds: bool
    pass_fds: tuple
    cwd: object
    env: list | None
    stdin: int
    stdin_other_end: int
    stdout_other_end: int
    stdout: int
    stderr_other_end: int
    stderr: int
    error_read: int
    error_write: int
    restore_signals: bool
    start_new_session: bool
    process_group: int
    gid: object
    groups: object
    uid: object
    umask: int
    preexec_fn: object


class Forking:
    """Replaces the function with which ``subprocess`` starts a process."""

    def __init__(self, template=None):
        self.is_enabled = True
        self._template, self._template_process = template, None
        self._environment = dict(os.environb)
        self._context, self._lock = _context(self._environment), threading.Lock()

    def install(self):
        subprocess._fork_exec = self._start

    def close(self):
        subprocess._fork_exec = _fork_exec
        if self._template_process is not None:
            self._template.close()
            self._template_process.kill()
            self._template_process.wait()

    def _start(self, *arguments):
        call = _Call(*arguments[: len(_Call._fields)])
        request = self.is_enabled and self._describe(call)
        return self._fork(*request) if request else _fork_exec(*arguments)

    def _describe(self, call):
        """Return a request for the template and its descriptors, or None (rule 3)."""
        if call.preexec_fn or not call.close_fds or {call.gid, call.uid} != {None}:
            return None
        cwd = Path(os.fsdecode(call.cwd or "."))
        if not (cwd.is_dir() and (command := _forkable_command(call, cwd))):
            return None
        environment = dict(os.environb)
        if call.env is not None:
            environment = dict(entry.split(b"=", 1) for entry in call.env)
        if call.groups is not None or _context(environment) != self._context:
            return None
        streams = enumerate((call.stdin, call.stdout, call.stderr))
        descriptors = {number: number if given < 0 else given for number, given in streams}
        descriptors |= {number: number for number in call.pass_fds if number != call.error_write}
        status = dict(line.split(":", 1) for line in _read("/proc/self/status").splitlines())
        request = {
            "command": command,
            "cwd": cwd.absolute(),
            "environment": environment,
            "descriptors": [*descriptors],
            "umask": int(status["Umask"], 8) if call.umask < 0 else call.umask,
            "limits": {limit: resource.getrlimit(limit) for limit in _LIMITS},
            "ignored": [one for one in _SIGNALS if int(status["SigIgn"], 16) >> (one - 1) & 1],
            "blocked": signal.pthread_sigmask(signal.SIG_BLOCK, ()),
            "new_session": call.start_new_session,
            "group": os.getpgrp() if call.process_group < 0 else call.process_group,
        }
        return pickle.dumps(request), [*descriptors.values()]

    def _fork(self, request, descriptors):
        with self._lock:
            if self._template is None:
                self._start_template()
            reading, writing = os.pipe()
            with os.fdopen(reading, "rb") as response:
                _set_subreaper(True)
                try:
                    with os.fdopen(writing, "wb"):
                        socket.send_fds(self._template, [request], [writing, *descriptors])
                    # The pipe closes once the process is set up, and has been adopted.
                    return int(response.read())
                finally:
                    _set_subreaper(False)

    def _start_template(self):
        self._template, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            self._template_process = subprocess.Popen(
                [sys.executable, "-P", __file__, " " * _COMMAND_LINE_BYTES],
                stdin=theirs,
                stdout=subprocess.DEVNULL,
                cwd="/",
                env=self._environment,
                process_group=0,
            )


def _read(path):
    with open(path, errors="replace") as file:  # noqa: PTH123 (tests replace the methods of Path)
        return file.read()


def _context(environment):
    """Return what a forked process gets from its template, and cannot change."""
    return (
        {name: text for name, text in environment.items() if name.startswith(_STARTUP_VARIABLES)},
        [os.stat(f"/proc/thread-self/ns/{name}").st_ino for name in ("net", "mnt", "user")],  # noqa: PTH116
        (os.getpid(), os.getsid(0), os.geteuid(), os.getpriority(os.PRIO_PROCESS, 0)),
        (os.sched_getaffinity(0), _read("/proc/self/cgroup")),
    )


def _forkable_command(call, cwd):
    """Return the command line that the kernel would show, if it runs this installation's code."""
    program = next((os.fsdecode(path) for path in call.executables if os.access(path, os.X_OK)), "")
    command = [*map(os.fsdecode, call.args)]
    if sum(len(os.fsencode(word)) + 1 for word in command) > _COMMAND_LINE_BYTES:
        return None
    if program == str(Path(sys.executable).with_name("stele")):
        return [sys.executable, program, *command[1:]]
    match command if program == sys.executable else None:
        case [_, "-P", "-m", module, *_]:
            return command if module in _MODULES else None
        case [_, "-m", module, *_] if module in _MODULES or module.startswith("scripts."):
            has_other_code = any((cwd / name / "__init__.py").exists() for name in _PRODUCT)
            return None if has_other_code and not cwd.samefile(Path(sys.prefix).parent) else command
    return None


def _set_subreaper(is_on):
    assert ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(is_on), 0, 0, 0) == 0


# The template


def _serve(connection):
    """Fork a process for each request. Only those processes return."""
    while True:
        request, descriptors, *_ = socket.recv_fds(connection, _REQUEST_BYTES_MAX, _DESCRIPTORS_MAX)
        if not request:
            os._exit(0)
        if not (parent := os.fork()):
            if os.fork():
                os._exit(0)
            connection.close()
            return pickle.loads(request), descriptors
        os.waitpid(parent, 0)
        for descriptor in descriptors:
            os.close(descriptor)


def _wait_to_be_forked(connection):
    """Return in a forked process: its request, its descriptors and its own template (rule 2)."""
    while True:
        request, descriptors = _serve(connection)
        if request["new_session"]:
            os.setsid()
        if {"kvnode", "kvnode.storage", "docservice"} & {*request["command"][2:4]}:
            return request, descriptors, None
        ours, connection = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if os.fork():
            connection.close()
            return request, descriptors, ours
        os.setpgid(0, 0)
        ours.close()
        for descriptor in descriptors:
            os.close(descriptor)


def _set_descriptors(numbers, descriptors):
    for number, descriptor in zip(numbers, descriptors, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    is_unbuffered = bool(os.environ.get("PYTHONUNBUFFERED"))
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old, is_raw = getattr(sys, name), number and is_unbuffered
        file = open(number, "wb" if number else "rb", 0 if is_raw else -1, closefd=False)  # noqa: SIM115
        flushes_lines = not is_unbuffered and (number == 2 or file.isatty())
        stream = io.TextIOWrapper(
            file, old.encoding, old.errors, "\n", flushes_lines, write_through=is_unbuffered
        )
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _set_command_line(command):
    fields = _read("/proc/self/stat").rpartition(")")[2].split()
    start, end = map(int, fields[_ARG_START : _ARG_START + 2])
    ctypes.memmove(start, os.fsencode("\0".join(command)).ljust(end - start, b"\0"), end - start)
    sys.orig_argv = command


def _become(request, descriptors, template):
    """Apply rule 1."""
    if not request["new_session"]:
        os.setpgid(0, request["group"])
    # No descriptor may have a number that another one is about to get.
    free = max(*request["descriptors"], *descriptors) + 1
    if template is not None:
        descriptors = [*descriptors, template.detach()]
    moved = [fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, free) for descriptor in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    template = template and socket.socket(fileno=moved.pop())
    response, *moved = moved
    _set_descriptors(request["descriptors"], moved)
    _set_command_line(request["command"])
    os.chdir(request["cwd"])
    os.umask(request["umask"])
    os.environb.clear()
    os.environb.update(request["environment"])
    time.tzset()
    for limit, values in request["limits"].items():
        resource.setrlimit(limit, values)
    for number in request["ignored"]:
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])
    if template is not None:
        Forking(template).install()
    with os.fdopen(response, "w") as file:
        file.write(str(os.getpid()))


def _run(command):
    match command[1:]:
        case ["-P", "-m", module, *arguments]:
            pass
        case ["-m", module, *arguments]:
            sys.path.insert(0, str(Path.cwd()))
        case [script, *arguments]:
            sys.argv = [script, *arguments]
            runpy.run_path(script, run_name="__main__")
            return
    sys.argv = ["-m", *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def _main():
    gc.disable()
    for program in _PROGRAMS:
        import_module(program)
    sys.modules["cluster.__main__"].build_app()
    for program in _PROGRAMS:
        del sys.modules[program]
    gc.freeze()
    gc.enable()
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for number in _SIGNALS - {signal.SIGPIPE, signal.SIGXFSZ}:
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    connection = socket.socket(fileno=os.dup(0))
    with open(os.devnull, "r+b") as nowhere:  # noqa: PTH123
        for number in range(3):
            os.dup2(nowhere.fileno(), number)
    request, descriptors, template = _wait_to_be_forked(connection)
    _become(request, descriptors, template)
    _run(request["command"])


if __name__ == "__main__":
    _main()
