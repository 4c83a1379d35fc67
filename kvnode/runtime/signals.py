"""The signals that a node handles, and its signal mask while it starts."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

TERMINATION_SIGNALS: Final = (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
#: Signals for log rotation and certificate reloads. They kill a process that has no handler yet.
_LOG_AND_CERT_RELOAD_SIGNALS: Final = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


@contextmanager
def block_signals_during_startup() -> Iterator[None]:
    """Block the signals that a node cannot handle while it is starting.

    Start or ``exec`` the node inside this ``with`` block, so that it inherits the signal mask.

    A node needs almost a second to install its handlers, and then unblocks the signals
    (``kvnode.process``). Until then, SIGHUP, SIGUSR1 and SIGUSR2 would kill it. The first process
    of a container would lose termination signals instead, because the kernel discards the signals
    for which that process has no handler (pid_namespaces(7)).
    """
    lost = TERMINATION_SIGNALS if os.getpid() == 1 else ()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, (*_LOG_AND_CERT_RELOAD_SIGNALS, *lost))
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
