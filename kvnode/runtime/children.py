"""Starts a child process that cannot outlive its parent.

The child's standard input is a pipe to which the parent never writes. When the parent exits, is
killed or executes another program, the pipe closes, and the kernel kills the child (``F_SETSIG`` in
fcntl(2)). ``PR_SET_PDEATHSIG`` would miss the last case, which is how a node restarts.
"""

import fcntl
import os
import select
import signal
import subprocess
import sys
from collections.abc import Sequence
from typing import IO


def spawn_dependent(command: Sequence[str], output: int | IO[bytes]) -> subprocess.Popen[bytes]:
    """Start a command, which is killed once its ``stdin`` is closed. Raises OSError.

    It has its own session, so that after Ctrl-C the parent decides when it stops.
    """
    return subprocess.Popen(  # noqa: S603 (this interpreter, and a command of Stele)
        [sys.executable, "-P", "-m", __name__, *command],
        stdin=subprocess.PIPE,
        stdout=output,
        stderr=output,
        start_new_session=True,
        umask=0o077,
    )


def _execute_as_dependent(command: list[str]) -> None:
    fcntl.fcntl(sys.stdin, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(sys.stdin, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(sys.stdin, fcntl.F_SETFL, os.O_ASYNC)
    has_parent_exited = bool(select.select([sys.stdin], [], [], 0)[0])
    if not has_parent_exited:
        # The node of `stele serve` ignores this signal, which hides the exit codes of children.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        os.execv(command[0], command)  # noqa: S606 (the parent's command)


if __name__ == "__main__":
    _execute_as_dependent(sys.argv[1:])
