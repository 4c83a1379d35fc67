"""Runs jobs in forked processes, so that their side effects do not reach the parent.

A child inherits all imported modules at no cost. It has its own process group, which is killed when
the job finishes or the caller exits, so its subprocesses die with it. A job must set its own alarm,
so that it exits even if its parent is killed.
"""

import contextlib
import os
import signal
import tempfile
import traceback
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkProcess
from typing import Final

_FORK_CONTEXT: Final = get_context("fork")
_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_CORES: Final = len(os.sched_getaffinity(0))


def run_in_forks[Job](
    jobs: Iterable[Job],
    work: Callable[[Job], bytes],
    concurrency: int = _CORES,
    if_out_of_cpu: bytes | None = None,
) -> Iterator[tuple[Job, bytes | None]]:
    """Run each job in a forked process, and yield it with its result, or None if it was killed.

    ``if_out_of_cpu`` is the result of a job that was killed by its CPU timer, ``ITIMER_PROF``.
    """
    waiting, running = iter(jobs), dict[Connection, tuple[Job, ForkProcess]]()
    with tempfile.TemporaryDirectory(prefix="stele-forks-") as directory:
        try:
            while True:
                for job in islice(waiting, concurrency - len(running)):
                    results, child_end = _FORK_CONTEXT.Pipe(duplex=False)
                    arguments = work, job, child_end, directory
                    process = _FORK_CONTEXT.Process(target=_run_child, args=arguments, daemon=True)
                    # A signal that arrives during a fork would be lost, so signals are blocked.
                    signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
                    process.start()
                    running[results] = job, process
                    signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
                    child_end.close()
                if not running:
                    return
                for ready in wait([*running]):
                    assert isinstance(ready, Connection)
                    error, result = "", None
                    with contextlib.suppress(EOFError):
                        error, result = ready.recv()
                    job, process = running.pop(ready)
                    _kill_group(process)
                    if error:
                        raise ChildProcessError(error)
                    yield job, if_out_of_cpu if process.exitcode == -signal.SIGPROF else result
        finally:
            for _, process in running.values():
                _kill_group(process)


def _kill_group(process: ForkProcess) -> None:
    process.kill()
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid or 0, signal.SIGKILL)
    process.join()


def _run_child[Job](
    work: Callable[[Job], bytes], job: Job, results: Connection, directory: str
) -> None:
    """Run a job in the child, and exit without running the parent's exit handlers."""
    os.setpgid(0, 0)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
    devnull = os.open(os.devnull, os.O_RDWR)
    for descriptor in range(3):
        os.dup2(devnull, descriptor)
    tempfile.tempdir = os.environ["TMPDIR"] = directory
    try:
        results.send(("", work(job)))
    except BaseException:  # noqa: BLE001 - the parent raises it
        results.send((traceback.format_exc(), None))
    os._exit(0)
