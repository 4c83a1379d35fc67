"""Signals and logging: every exit is logged, and no log line is lost unnecessarily."""

import asyncio
import errno
import json
import os
import re
import shlex
import signal
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.local import processes
from kvnode import __main__ as node_main
from kvnode.errors import CannotStart
from kvnode.process import Signals, run_program
from kvnode.runtime.log import create_process_logger
from kvnode.runtime.log_file import LogFile
from kvnode.runtime.signals import block_signals_during_startup
from tests.support.project import ROOT

LONG_S = 60.0
SIGNALS = ["INT", "QUIT", "TERM", "HUP", "USR1", "USR2"]


@pytest.fixture(autouse=True)
def handlers():
    numbers = [signal.Signals[f"SIG{name}"] for name in SIGNALS]
    before = {number: signal.getsignal(number) for number in numbers}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


class Process:
    def __init__(self, drain_s, file=None):
        self.draining = asyncio.Event()
        self.stopped = asyncio.Event()
        self.told = asyncio.Event()
        self.ended = []
        file = file or LogFile()
        log = create_process_logger(lambda _: self.told.set(), file)
        self.signals = Signals(log, file, self.ended.append)
        self.signals.install_event_loop_handlers(
            drain_s, drain=self.draining.set, stop=self.stopped.set
        )

    async def receives(self, number, then):
        os.kill(os.getpid(), number)
        async with asyncio.timeout(LONG_S):
            await then.wait()


async def test_sigterm_drains_and_then_stops_the_process():
    """The drain gives a load balancer time to notice."""
    process = Process(0.3)
    await process.receives(signal.SIGTERM, process.draining)
    assert not process.stopped.is_set()
    async with asyncio.timeout(LONG_S):
        await process.stopped.wait()


@pytest.mark.parametrize("second", [signal.SIGTERM, signal.SIGINT])
async def test_second_signal_skips_the_drain(second):
    """A second signal means that the operator does not want to wait."""
    process = Process(LONG_S)
    await process.receives(signal.SIGTERM, process.draining)
    await process.receives(second, process.stopped)


@pytest.mark.parametrize(
    ("drain_s", "number"),
    [(LONG_S, signal.SIGINT), (LONG_S, signal.SIGQUIT), (0.0, signal.SIGTERM)],
)
async def test_process_stops_at_once_when_no_drain_is_needed(drain_s, number):
    """This applies to Ctrl-C, to stopping a whole cluster, and without a load balancer."""
    process = Process(drain_s)
    await process.receives(number, process.stopped)
    assert not process.draining.is_set()


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGUSR1])
async def test_renamed_log_file_is_reopened_on_a_signal(tmp_path, number):
    """Regression: ordinary log rotation killed the node, without a log line."""
    path = tmp_path / "a1.log"
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
    process = Process(LONG_S, LogFile(descriptor))
    path.rename(tmp_path / "a1.log.1")
    await process.receives(number, process.told)
    assert json.loads(path.read_text())["event"] == "log.reopened"
    assert not process.stopped.is_set()
    os.close(descriptor)


async def test_sigusr2_is_logged_and_ignored():
    """The default action of SIGUSR2 would terminate the process silently."""
    process = Process(LONG_S)
    await process.receives(signal.SIGUSR2, process.told)
    assert not process.stopped.is_set()


async def test_closing_the_terminal_stops_the_process_unless_under_nohup():
    """Without its terminal the process would run unseen. With nohup, that is intended."""
    terminal, descriptor = os.openpty()
    # The tests themselves may run under nohup.
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    process = Process(LONG_S, LogFile(descriptor))
    await process.receives(signal.SIGHUP, process.stopped)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    process = Process(LONG_S, LogFile(descriptor))
    await process.receives(signal.SIGHUP, process.told)
    assert not process.stopped.is_set()
    os.close(terminal)
    os.close(descriptor)


def test_only_stop_signals_terminate_a_starting_process():
    """While the process opens its database, a log rotation signal must not terminate it."""
    ended = []
    file = LogFile()
    Signals(create_process_logger(None, file), file, ended.append)
    for name in SIGNALS:
        os.kill(os.getpid(), signal.Signals[f"SIG{name}"])
    assert ended == ["SIGINT", "SIGQUIT", "SIGTERM"]


STARTS = """
from kvnode.runtime.log import create_process_logger
from kvnode.runtime.log_file import LogFile
from kvnode.process import Signals

file = LogFile()
Signals(create_process_logger(None, file), file, print)
print("ready")
"""


@pytest.mark.slow
def test_log_rotation_signals_do_not_kill_a_starting_process(tmp_path):
    """Logs may be rotated at any time, and Python takes almost a second to start."""
    log = tmp_path / "a1.log"
    with block_signals_during_startup():
        child = processes.spawn([sys.executable, "-c", STARTS], log)
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        os.kill(child.pid, number)
    assert child.wait() == 0
    assert log.read_text() == "ready\n"


SIGNALS_ITSELF_AFTER_EXEC = f"""
import os, sys
from kvnode.runtime.signals import block_signals_during_startup

assert os.getpid() == 1
with block_signals_during_startup():
    starts = "import os, signal; os.kill(1, signal.SIGTERM)" + {STARTS!r}
    os.execv(sys.executable, [sys.executable, "-c", starts])
"""


@pytest.mark.slow
def test_first_process_of_a_container_receives_sigterm_sent_during_its_start():
    """Otherwise ``podman stop`` waits for its timeout, and then kills the node."""
    as_init = ["unshare", "--map-root-user", "--pid", "--fork"]
    if subprocess.run([*as_init, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot create a PID namespace")
    command = [*as_init, sys.executable, "-c", SIGNALS_ITSELF_AFTER_EXEC]
    assert subprocess.check_output(command, text=True, timeout=LONG_S) == "SIGTERM\nready\n"


@pytest.mark.slow
def test_image_entrypoint_keeps_sigterm_until_stele_can_handle_it():
    """The signal is sent before Python has started."""
    containerfile = (ROOT / "deploy" / "Containerfile").read_text()
    *wrapper, _ = json.loads(re.findall(r"(?m)^ENTRYPOINT (.*)", containerfile)[0])
    script = f"kill -TERM $$; exec {shlex.quote(sys.executable)} -m cluster --version"
    command = [*wrapper, "bash", "-c", script]
    result = subprocess.run(command, capture_output=True, text=True, timeout=LONG_S, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (130, "", "stele: interrupted.\n")


def test_node_that_restarts_itself_is_safe_from_log_rotation_signals(monkeypatch):
    """``exec`` removes the handlers, and keeps the signal mask."""
    masks = []
    monkeypatch.setattr(
        os, "execv", lambda *_: masks.append(signal.pthread_sigmask(signal.SIG_BLOCK, ()))
    )
    node_main._ThisProcess().restart()
    assert masks == [{signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2}]


@pytest.mark.parametrize(
    ("error", "event", "detail"),
    [
        (CannotStart("no database"), "node.refused", "no database"),
        (KeyError("b1"), "node.refused", "'b1'"),
        (OSError("port 1 is taken"), "node.refused", "cannot listen: port 1 is taken"),
        (
            OSError(errno.EADDRINUSE, "port 1 is taken"),
            "node.refused",
            "cannot listen: [Errno 98] port 1 is taken; stop the process that `ss -ltnp` shows on "
            "that port",
        ),
        (
            ExceptionGroup("", [ExceptionGroup("", [CannotStart("the disk is gone")])]),
            "node.failed",
            "this node is exiting: the disk is gone",
        ),
    ],
)
def test_fatal_error_is_logged_as_one_line_without_a_traceback(capfd, error, event, detail):
    """The operator needs a one-sentence message."""

    async def serve(_):
        raise error

    assert run_program("node", "a1", serve, refusal=KeyError) == 1
    line = json.loads(capfd.readouterr().err)
    assert (line["node"], line["event"], line["detail"]) == ("a1", event, detail)


def test_unexpected_exception_propagates_with_its_traceback():
    """The traceback is needed to find the bug."""

    async def serve(_):
        raise ExceptionGroup("", [CannotStart("the disk is gone"), ZeroDivisionError()])

    with pytest.raises(ExceptionGroup):
        run_program("node", "a1", serve, refusal=KeyError)


@given(acts=st.lists(st.sampled_from(["write", "rename", "copytruncate", "reopen"]), max_size=30))
def test_log_rotation_loses_no_lines_and_leaves_no_null_bytes(tmp_path_factory, acts):
    """This must work even if the file was opened without O_APPEND, as by ``> a1.log``."""
    directory = tmp_path_factory.mktemp("log")
    path = directory / "a1.log"
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
    log, written, copied = LogFile(descriptor), 0, b""
    for number, act in enumerate([*acts, "write"]):
        if act == "write":
            log.write(f"{written}\n")
            written += 1
        elif act == "rename" and path.exists():
            path.rename(directory / f"{number:02}.log")
        elif act == "copytruncate" and path.exists():
            (directory / f"{number:02}.log").write_bytes(path.read_bytes())
            os.truncate(path, 0)
        elif act == "reopen":
            assert log.reopen() == ""
    os.close(descriptor)
    copied = b"".join(file.read_bytes() for file in directory.iterdir())
    assert sorted(map(int, copied.split())) == list(range(written))
    assert b"\0" not in copied


def test_unwritable_log_does_not_raise_and_lost_lines_are_reported(tmp_path):
    """Regression: a full disk raised an error in the middle of a request."""
    path = tmp_path / "a1.log"
    descriptor = os.open("/dev/full", os.O_WRONLY)
    log = LogFile(descriptor)
    log.write("lost\n")
    log.write("lost, too\n")
    other = os.open(path, os.O_WRONLY | os.O_CREAT)
    os.dup2(other, descriptor)
    log.write("there is space again\n")
    log.write("and it goes on\n")

    told, *rest = path.read_text().splitlines()

    assert json.loads(told) == {"event": "log.lines_lost", "level": "warning", "count": 2}
    assert rest == ["there is space again", "and it goes on"]
    os.close(descriptor)
    os.close(other)


def test_copy_of_the_log_gets_every_line_and_can_be_rotated(tmp_path):
    reader, writer = os.pipe()
    log, path = LogFile(writer), tmp_path / "a1.log"
    log.copy_to(path)
    log.write("first\n")
    rotated = path.rename(tmp_path / "old.log")
    assert log.reopen() == ""
    log.write("second\n")
    assert os.read(reader, 100) == b"first\nsecond\n"
    os.close(reader)
    log.write("the terminal is gone\n")
    assert (rotated.read_text(), path.read_text()) == ("first\n", "second\nthe terminal is gone\n")
    os.close(writer)


def test_broken_log_pipe_does_not_raise():
    """This happens with ``python -m kvnode run ... 2>&1 | head``."""
    reader, writer = os.pipe()
    log = LogFile(writer)
    os.close(reader)
    log.write("nobody hears this\n")
    assert log.reopen() == "the log is not a regular file"
    os.close(writer)


def test_old_log_file_stays_open_if_reopening_fails(tmp_path):
    """If VAR was moved, logging to the old file is better than losing the lines."""
    (tmp_path / "log").mkdir()
    descriptor = os.open(tmp_path / "log" / "a1.log", os.O_WRONLY | os.O_CREAT)
    log = LogFile(descriptor)
    (tmp_path / "log").rename(tmp_path / "moved")
    assert "No such file" in log.reopen()
    log.write("still here\n")
    assert (tmp_path / "moved" / "a1.log").read_text() == "still here\n"
    os.close(descriptor)


FLOODS_ITS_LOG = """
import logging
from kvnode.process import run_program
from kvnode.runtime.streams import protect_standard_streams

async def serve(program):
    for _ in range(600):
        program.log.info("pipe.filled", text="x" * 2000)
        logging.getLogger("asyncio").error("x" * 2000)
    print("served", flush=True)
    raise ZeroDivisionError("x" * 9000)

protect_standard_streams()
run_program("node", "a1", serve, refusal=KeyError)
"""


@pytest.mark.slow
def test_no_event_library_message_or_traceback_waits_for_a_reader():
    command = [sys.executable, "-c", FLOODS_ITS_LOG]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as child:
        assert (child.wait(LONG_S), child.stdout.read()) == (1, b"served\n")
        assert b"\n" + b"x" * 2000 + b"\n" in child.stderr.read()


def test_copy_of_the_log_keeps_only_its_newest_lines(tmp_path, monkeypatch):
    monkeypatch.setattr("kvnode.runtime.log_file.COPY_BYTES_MAX", 3200)
    lines = [f"{number:09}\n" for number in range(2000)]
    with (tmp_path / "stderr").open("wb") as stderr:
        log = LogFile(stderr.fileno())
        log.copy_to(tmp_path / "a1.log")
        for line in lines:
            log.write(line)
    assert (tmp_path / "stderr").read_text() == "".join(lines)
    old, new = ((tmp_path / name).read_text() for name in ("a1.log.old", "a1.log"))
    assert 3200 <= len(old) <= 3300
    assert "".join(lines).endswith(old + new)
