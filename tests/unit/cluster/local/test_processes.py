"""Local node processes: waiting for startup, supervision, and identifying them reliably."""

import asyncio
import io
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from cluster.admin.api import NoResponse
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError
from cluster.local import launch, processes, startup, supervisor
from cluster.local.processes import ProcessInaccessible
from cluster.local.startup import StartingProcess, wait_until_ready
from cluster.local.supervisor import Supervisor
from kvnode.topology.settings import ClusterSettings
from kvnode.views.nodes import Readiness
from scripts.stage.processes import kill_all_under

#: A script that reports that it has started and then sleeps. It ignores further arguments. It uses
#: the default signal action, so a signal that arrives just before the pause isn't lost.
SLEEPER = (
    "import signal, sys; signal.signal(signal.SIGINT, signal.SIG_DFL); {}; "
    "print('up', flush=True); signal.pause()"
)
#: A script that holds a database's lock file.
LOCKED = "import fcntl; lock = open({!r}, 'w'); fcntl.lockf(lock, fcntl.LOCK_EX)"
Sleeper = subprocess.Popen[bytes]


@pytest.fixture
def var(tmp_path):
    var = ClusterDirectory(tmp_path / "var")
    var.node_directory("a1").mkdir(parents=True)
    (var.root / "run").mkdir()
    return var


@pytest.fixture
def started():
    sleepers = []
    yield sleepers
    for sleeper in sleepers:
        sleeper.kill()
        sleeper.communicate()


def _sleeper(started, arguments, preparation="pass", noted=None):
    command = [sys.executable, "-c", SLEEPER.format(preparation), *arguments]
    sleeper = subprocess.Popen(command, stdout=subprocess.PIPE)
    assert sleeper.stdout
    assert sleeper.stdout.readline() == b"up\n"
    started.append(sleeper)
    if noted is not None:
        noted.write_text(f"{sleeper.pid}\n")
    return sleeper.pid


def _as_node(var, node="a1"):
    return processes.node_command(var, node)[3:]


def _pid(var, name="a1"):
    found = processes.find(var, name)
    return found and found.pid


def test_starting_node_is_found_by_its_pid_file(var, started, tmp_path_factory):
    """This also works on a separate disk behind a symlink, whose data must not be removed."""
    var.node_directory("a1").rmdir()
    var.node_directory("a1").symlink_to(tmp_path_factory.mktemp("disk"))
    pid = _sleeper(started, _as_node(var), noted=var.pid_file("a1"))
    assert _pid(var) == pid
    assert {name: one.pid for name, one in processes.running_processes(var).items()} == {"a1": pid}


@pytest.mark.parametrize("whose", ["another program", "another node", "another VAR"])
def test_reused_pid_is_not_mistaken_for_the_node(var, started, whose):
    """After a reboot, the pid file may name an unrelated process."""
    arguments = {
        "another program": ["x"],
        "another node": _as_node(var, "a2"),
        "another VAR": _as_node(ClusterDirectory(var.root / "other")),
    }
    _sleeper(started, arguments[whose], noted=var.pid_file("a1"))
    assert _pid(var) is None


@pytest.mark.parametrize("content", ["", "x", "-1", "0", "999999999", "1 2", "\xe9"])
def test_ignores_a_corrupt_pid_file(var, content):
    """Above all, it must never signal pid 0 (the process group) or -1 (all processes)."""
    var.pid_file("a1").write_text(content)
    assert _pid(var) is None


def test_database_lock_identifies_a_running_node_but_not_through_a_hard_linked_copy(
    var, started, tmp_path
):
    """``VAR/run`` is missing. A ``cp -al`` copy shares the lock file, but is safe to remove."""
    shutil.rmtree(var.root / "run")
    pid = _sleeper(started, _as_node(var), LOCKED.format(str(var.node_directory("a1") / "LOCK")))
    copy = ClusterDirectory(tmp_path / "copy")
    shutil.copytree(var.root, copy.root, copy_function=os.link)
    assert (_pid(var), _pid(copy)) == (pid, None)
    assert processes.running_processes(copy) == {}


@pytest.mark.parametrize("original", ["removed", "moved"])
@pytest.mark.parametrize("copy", [shutil.copy, os.link])
def test_replacing_the_database_files_of_a_running_node_is_detected(
    var, started, tmp_path, copy, original
):
    """A copy made of hard links (``cp -al``) shares the lock, but not the files created later."""
    directory, backup = var.node_directory("a1"), tmp_path / "backup"
    lock = LOCKED.format(str(directory / "LOCK"))
    _sleeper(started, _as_node(var), lock, noted=var.pid_file("a1"))
    shutil.copytree(directory, backup, copy_function=copy)
    assert not processes.find(var, "a1").database_files_were_replaced()

    if original == "removed":
        shutil.rmtree(directory)
    else:
        directory.rename(tmp_path / "old")
    shutil.copytree(backup, directory, copy_function=copy)
    assert processes.find(var, "a1").database_files_were_replaced()


def test_node_running_in_another_container_is_not_reported_as_stopped(var, monkeypatch):
    """Otherwise its directory could be removed while it is running."""
    (var.node_directory("a1") / "LOCK").touch()
    locked = processes._FLOCK_STRUCT.pack(1, 0, 0, 0, 0)
    monkeypatch.setattr("cluster.local.processes.fcntl.fcntl", lambda *_: locked)
    with pytest.raises(ProcessInaccessible, match="Run this command there"):
        processes.find(var, "a1")


def test_supervisor_is_recognised_when_it_runs_under_an_emulator(var, started, monkeypatch):
    """In a container for another CPU architecture, the command line starts with the emulator."""
    lock = LOCKED.format(str(var.supervisor_lock_file))
    pid = _sleeper(started, ["cluster.local.supervisor"], lock)
    command = [b"/usr/bin/qemu-aarch64-static", *processes.command_line(pid)]
    monkeypatch.setattr(processes, "command_line", lambda pid: command)
    assert processes.supervisor_pid(var) == pid


def test_zombie_process_counts_as_stopped(var, started):
    """Its ports are free; a parent that never reaps it must not keep the node from starting."""
    pid = _sleeper(started, _as_node(var), noted=var.pid_file("a1"))
    assert processes.stop(var, ["a1"], 10) == {"a1": False}
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert Path(f"/proc/{pid}/stat").read_text().split()[2] == "Z"
    assert _pid(var) is None
    assert var.process_names_with_pid_file() == []


def test_process_that_ignores_the_stop_signal_is_killed_and_reported(var, started):
    """The operator is told, because a node that had to be killed should be investigated."""
    ignores = "signal.signal(signal.SIGINT, signal.SIG_IGN)"
    _sleeper(started, _as_node(var), ignores, noted=var.pid_file("a1"))
    assert processes.stop(var, ["a1", "a2"], 0.1) == {"a1": True}
    assert started[0].wait() == -signal.SIGKILL


def test_newly_spawned_process_counts_as_alive(var):
    """Otherwise a command that checks at once would conclude that it exited during startup."""
    place = var.path_identifying_process("a1")
    command = [sys.executable, "-S", "-c", "import signal; signal.pause()", str(place)]
    for _ in range(20):
        with processes.spawn(command, var.log_file("a1")) as child:
            is_alive = processes.Process(child.pid, place).is_alive()
            child.kill()
        assert is_alive


def test_node_counts_as_alive_while_it_reexecutes_itself(var):
    """A node re-executes its own command after it finds its database corrupt."""
    anew = (
        "import os, sys; *rest, left, place = sys.orig_argv\n"
        "if int(left): os.execv(rest[0], [*rest, str(int(left) - 1), place])\n"
        "print('ended', flush=True)"
    )
    place = var.path_identifying_process("a1")
    command = [sys.executable, "-S", "-E", "-c", anew, "20", str(place)]
    with processes.spawn(command, var.log_file("a1")) as child:
        process = processes.Process(child.pid, place)
        while process.is_alive():
            pass
        assert var.log_file("a1").read_text() == "ended\n"


def test_spawned_process_has_its_own_session_and_writes_to_its_log(var):
    """Ctrl-C in the terminal reaches the command, not the nodes."""
    log = var.root / "a1.log"
    log.write_text("before\n")
    script = "import os, sys; print(os.getsid(0) == os.getpid()); print('err', file=sys.stderr)"
    with processes.spawn([sys.executable, "-u", "-c", script], log) as process:
        process.wait()
    assert log.read_text() == "before\nTrue\nerr\n"


lines = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\n\r"), max_size=30)


@given(before=st.lists(lines), after=st.lists(lines), detail=lines)
def test_last_log_message_ignores_lines_from_earlier_starts(
    tmp_path_factory, before, after, detail
):
    """It is the event's message if there is one, and never a line from an earlier start."""
    log = tmp_path_factory.mktemp("log") / "a1.log"
    earlier = "".join(f"{line}\n" for line in before)
    refusal = json.dumps({"event": "node.refused", "detail": detail})
    log.write_text(earlier + "".join(f"{line}\n" for line in [*after, refusal]), encoding="utf-8")
    assert processes.last_log_message(log, len(earlier.encode())) == detail
    assert processes.last_log_message(log, log.stat().st_size) == ""


def test_exit_reason_mentions_a_full_disk(tmp_path, monkeypatch):
    assert processes.exit_reason(tmp_path / "log", 0, "exit code 1") == "exit code 1"
    monkeypatch.setattr("os.statvfs", lambda _: os.statvfs_result([0] * 10))
    reason = processes.exit_reason(tmp_path / "log", 0, "exit code 1")
    assert reason == f"exit code 1; the disk of {tmp_path} is full, so free some space there"


def test_exception_line_is_reported_as_the_last_message_if_a_log_ends_in_a_traceback(tmp_path):
    log = tmp_path / "a1.log"
    log.write_text("Traceback:\n  File\nModuleNotFoundError: No module named 'x'\n\n")
    assert processes.last_log_message(log, 0) == "ModuleNotFoundError: No module named 'x'"
    assert processes.last_log_message(tmp_path / "none", 0) == ""


def test_cleanup_after_a_test_run_kills_only_the_processes_of_that_run(tmp_path):
    """Another run has its own directory, whose name may have the same prefix."""
    mine, other = tmp_path / "run-1", tmp_path / "run-10"
    command = [sys.executable, "-c", "import signal; signal.pause()"]
    with (
        processes.spawn([*command, str(mine / "file")], tmp_path / "log") as ended,
        processes.spawn([*command, str(other / "file")], tmp_path / "log") as left,
    ):
        kill_all_under(mine)
        assert ended.wait(60) == -9
        assert left.poll() is None
        left.kill()


class Process:
    def __init__(self):
        self.code = None
        self.got = []

    def poll(self):
        return self.code

    def send_signal(self, number):
        self.got.append(number)
        self.code = 0


class Host:
    def __init__(self):
        self.wanted = {"a1", "a2"}
        self.started = []

    def start(self, name, ended):
        self.started.append((name, ended, Process()))
        return self.started[-1][2]


def _play(host, play, *, stays):
    """Run a supervisor until it exits, and trigger an action once all processes have started."""

    async def run():
        loop = asyncio.get_running_loop()
        return await Supervisor(
            lambda: sorted(host.wanted), host.start, keeps_running_when_idle=stays
        ).run(lambda: loop.call_soon(play))

    return asyncio.run(run())


def _changed():
    os.kill(os.getpid(), signal.SIGCHLD)


def test_supervisor_kills_a_new_process_if_it_was_told_to_stop_while_spawning_it(var, monkeypatch):
    """Otherwise the process would keep running after the command reported it as stopped."""
    ended = []
    child = SimpleNamespace(pid=1, kill=lambda: ended.append("a1"))
    monkeypatch.setattr(processes, "spawn", lambda *_: child)
    assert supervisor._find_or_start_process(var, "a1", "") is child
    assert (ended, var.process_names_with_pid_file()) == (["a1"], [])


def test_failed_start_stops_only_the_processes_it_started(var, monkeypatch):
    stopped = []

    def fail(*_):
        raise CommandError("no room")

    monkeypatch.setattr(processes, "find", lambda _, name: name == "a1" or None)
    monkeypatch.setattr(processes, "stop", lambda _, names, *__: stopped.extend(names))
    monkeypatch.setattr(
        ClusterDirectory, "settings", lambda _: ClusterSettings(cluster_id="0" * 32, node=())
    )
    monkeypatch.setattr(launch, "_check_and_prepare_start", lambda *_: None)
    monkeypatch.setattr(startup, "start", fail)
    with (
        pytest.raises(CommandError, match="no room"),
        launch.start_with_rollback(var, ["a1", "a2"], Console(file=io.StringIO())),
    ):
        pass
    assert stopped == ["a2"]


def test_supervisor_restarts_a_process_unless_it_was_stopped_on_purpose(monkeypatch):
    """``stele stop --kill`` is not a crash. The supervisor exits with its last process."""
    monkeypatch.setattr(supervisor, "_RESTART_DELAY_MIN_S", 0.0)
    host = Host()

    def play():
        (_, _, a1), (_, _, a2) = host.started[:2]
        host.wanted = {"a2"}
        a1.code = a2.code = -signal.SIGKILL
        _changed()
        asyncio.get_running_loop().call_later(0.05, stop)

    def stop():
        host.wanted = set()
        host.started[-1][2].code = 0
        _changed()

    assert _play(host, play, stays=False) == 0
    assert [one[:2] for one in host.started] == [("a1", ""), ("a2", ""), ("a2", "SIGKILL")]


@pytest.mark.parametrize(("code", "ends_with"), [(0, 0), (1, 1)])
def test_stop_signal_is_forwarded_and_ends_the_supervisor(code, ends_with):
    """Systemd can then see whether the processes exited cleanly."""
    host = Host()

    def play():
        os.kill(os.getpid(), signal.SIGHUP)
        os.kill(os.getpid(), signal.SIGTERM)

    class Failing(Process):
        def send_signal(self, number):
            self.got.append(number)
            if number == signal.SIGTERM:
                self.code = code

    def start(name, ended):
        host.started.append((name, ended, Failing()))
        return host.started[-1][2]

    host.start = start
    assert _play(host, play, stays=True) == ends_with
    assert [one.got for *_, one in host.started] == [[signal.SIGHUP, signal.SIGTERM]] * 2


def test_closing_the_supervisors_terminal_stops_its_nodes(monkeypatch):
    """Nodes treat SIGHUP as a request to reopen the log, so it alone would not stop them."""
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    host = Host()
    try:
        assert _play(host, lambda: os.kill(os.getpid(), signal.SIGHUP), stays=True) == 0
    finally:
        signal.signal(signal.SIGHUP, before)
    assert [one.got for *_, one in host.started] == [[signal.SIGINT]] * 2


def test_failed_spawn_is_retried(monkeypatch, capsys):
    """Memory may run out briefly, and the other processes must not lose their supervisor."""
    monkeypatch.setattr(supervisor, "_RESTART_DELAY_MIN_S", 0.0)
    host, tries = Host(), iter([OSError("no memory")])
    host.wanted = {"a1"}
    start = host.start

    def failing(name, ended):
        for error in tries:
            raise error
        asyncio.get_running_loop().call_soon(os.kill, os.getpid(), signal.SIGTERM)
        return start(name, ended)

    host.start = failing
    assert _play(host, lambda: None, stays=True) == 0
    assert [one[:2] for one in host.started] == [("a1", "no memory")]
    assert "cannot start a1: no memory" in capsys.readouterr().err


def test_a_command_under_nohup_outlives_its_terminal():
    """Regression: closing the terminal after ``nohup stele up &`` stopped the cluster."""
    script = (
        "import os, signal; from cluster import __main__ as entry\n"
        "app = lambda: (os.kill(os.getpid(), signal.SIGHUP), print('goes on'))\n"
        "entry.build_app = lambda _: app\n"
        "entry.main()"
    )
    done = subprocess.run(
        ["nohup", sys.executable, "-c", script], capture_output=True, text=True, check=False
    )
    assert done.stdout == "goes on\n", done.stderr


STILL_S = 30.0


class Machine:
    """One starting node with a fake clock, and the messages printed about it."""

    def __init__(self, log, says):
        self.now_s = 0.0
        self.log = log
        self.cpu_s = lambda: 0.0
        self._says = says
        self.told = io.StringIO()

    def monotonic(self):
        return self.now_s

    def sleep(self, _):
        self.now_s += 1.0

    def ask(self, _):
        reason = self._says(self.now_s)
        if reason == startup.NO_RESPONSE_YET_MESSAGE:
            raise NoResponse
        return Readiness(ready=reason is None, reasons=[reason] if reason else [])

    def wait(self):
        """Return whether the node became ready before the timeout."""
        process = SimpleNamespace(is_alive=lambda: True, cpu_time_s=self.cpu_s)
        one = StartingProcess("a1", process, self.log, 0, self.ask)
        console = Console(file=self.told, width=200)
        return not wait_until_ready([one], STILL_S, console, extend_on_progress=True)


@pytest.fixture
def make_machine(tmp_path, monkeypatch):
    """Return ``make(says)``, where ``says(now_s)`` gives the reason why the node is not ready."""

    def make(says):
        machine = Machine(tmp_path / "a1.log", says)
        monkeypatch.setattr(startup, "time", machine)
        return machine

    return make


def test_startup_does_not_time_out_while_nodes_make_progress(make_machine):
    """Regression: on a busy machine all nodes were stopped after 30 s, despite their progress."""
    machine = make_machine(lambda s: None if s > 500 else f"{500 - s // 25} partitions to go")
    assert machine.wait()
    assert machine.now_s > 500
    assert "waiting for a1 (499.0 partitions to go)" in machine.told.getvalue()


def test_startup_progress_message_stays_short_with_many_nodes(tmp_path):
    """A line for each of 27 nodes would fill the screen each time."""

    def late(name, reason):
        one = StartingProcess(name, None, tmp_path, 0, None)
        one.unready_reason = reason
        return one

    silent = [late(f"a{number}", startup.NO_RESPONSE_YET_MESSAGE) for number in range(20)]
    joining = [late("b1", "b2 may yet connect"), late("b3", "b2 may yet connect")]
    others = [late(f"c{number}", f"{number} partitions to go") for number in range(9)]
    told = startup.describe_unready_processes([*others, *joining, *silent])
    assert told.startswith(
        "a0, a1, a2 and 17 more (no response yet), b1, b3 (b2 may yet connect), c0 (0 part"
    )
    assert told.endswith(" and 8 more")


def test_cpu_usage_counts_as_startup_progress_for_a_limited_time(make_machine):
    """The node may be replaying its log or short of CPU. One that only spins still times out."""
    machine = make_machine(lambda s: None if s > 200 else startup.NO_RESPONSE_YET_MESSAGE)
    machine.cpu_s = lambda: machine.now_s / 50
    assert machine.wait()
    machine = make_machine(lambda _: startup.NO_RESPONSE_YET_MESSAGE)
    machine.cpu_s = machine.monotonic
    assert not machine.wait()


@pytest.mark.parametrize("reasons", [["no quorum"], ["a2 may yet connect", "no quorum"]])
def test_repeated_status_message_does_not_count_as_startup_progress(make_machine, reasons):
    """A log line that keeps repeating does not count either."""

    def says(now_s):
        line = {"event": "member.suspected", "silent_s": now_s, "timestamp": f"2026-01-01T{now_s}"}
        machine.log.write_text(json.dumps(line) + "\n")
        return reasons[int(now_s) % len(reasons)]

    machine = make_machine(says)
    assert not machine.wait()
    assert machine.now_s < 2 * STILL_S


def test_new_log_event_counts_as_startup_progress(make_machine):
    """An example is a rebuild of the Merkle trees, which only the log reports."""

    def says(now_s):
        words = ["trees.rebuilt", "node.fenced", "node.started"]
        machine.log.write_text(json.dumps({"event": words[min(int(now_s / 25), 2)]}) + "\n")
        return None if now_s > 75 else "no quorum"

    machine = make_machine(says)
    assert machine.wait()
