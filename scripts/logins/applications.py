"""Runs applications (``scripts.logins.plans``) during a fault, in a private network."""

import os
import resource
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import msgspec

from scripts.bench.clients import cpu_of
from scripts.logins.plans import Call, Plan
from scripts.stage.cluster import ClusterError
from scripts.stage.expect import expect
from scripts.stage.sickness import CannotSicken, is_network_private

ROOT: Final = Path(__file__).parents[2]
#: The time that calls get beyond their schedule. Each has a deadline of 10 s.
_APPLICATION_TIMEOUT_S: Final = 120.0


def play(
    programs: Mapping[str, Sequence[str]],
    plans: Mapping[str, Plan],
    cause: Callable[[threading.Event], object],
) -> float:
    """Run each program's plan during a fault, and replace the plan's calls by their results.

    Returns the CPU seconds that the programs have used after warming up.

    Args:
        cause: Starts with the schedule. Its argument is set once the last call has ended.
    """
    over, processes = threading.Event(), {}
    with ExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor(len(plans) + 1))
        stack.callback(over.set)
        for name, plan in plans.items():
            processes[name] = process = subprocess.Popen(
                programs[name],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                cwd=ROOT,
                bufsize=0,
                # Linux can divide CPU time by session, and each node has its own.
                start_new_session=True,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write(msgspec.json.encode(plan) + b"\n")
            expect(process.stdout.readline(), f"the {name} application warms up")
        before_s = _cpu_of_exited_children() + cpu_of([each.pid for each in processes.values()])
        fault = threads.submit(cause, over)
        timeout_s = _APPLICATION_TIMEOUT_S + max(plan.calls[-1].at_s for plan in plans.values())
        outputs = threads.map(lambda each: each.communicate(b"\n", timeout_s), processes.values())
        for (name, plan), (output, _) in zip(plans.items(), outputs, strict=True):
            expect(processes[name].returncode == 0, f"the {name} application succeeds")
            plan.calls = msgspec.json.decode(output, type=list[Call])
    fault.result()
    return _cpu_of_exited_children() - before_s


def _cpu_of_exited_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def in_private_network(measure: Callable[[], bool], options: Sequence[str]) -> bool:
    """Call ``measure`` if the network has only loopback, where the kernel may drop packets.

    Otherwise run ``scripts.failover`` with these options in a new network namespace.
    """
    if is_network_private():
        try:
            return measure()
        except CannotSicken as error:
            raise ClusterError(f"cannot make a node sick, because {error}") from error
    expect(shutil.which("unshare") and shutil.which("ip"), "unshare and ip are installed")
    # PostgreSQL refuses to run as root, so no other user becomes root in the namespace.
    user = ["--map-current-user", "--keep-caps"] if os.geteuid() else []
    script = "sh", "-c", 'ip link set lo up && exec "$@"', "sh", sys.executable
    command = ["unshare", "--net", *user, *script, "-m", "scripts.failover", *options]
    with subprocess.Popen(command, cwd=ROOT, start_new_session=True) as process:
        try:
            return process.wait() == 0
        finally:
            # After SIGTERM, it stops the processes that it has started.
            process.terminate()
            process.wait()
