"""Gives a follower what it needs on a host: current keys and connections, and a way to stop."""

import asyncio
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from math import inf
from pathlib import Path
from typing import Final

from cluster.admin.cluster import Cluster
from cluster.backup.nodes.client import BackupClient
from cluster.backup.writer.cleaning import CleanUpResult
from cluster.backup.writer.follow_loop import CleanUpFailed, Outcome, keep_following
from cluster.backup.writer.following import Follower, Update
from cluster.errors import CommandError, translate_keyboard_interrupt
from cluster.keys.key_file import BackupKeys
from cluster.terminal import print_stderr
from kvnode.errors import ConfigError
from kvnode.runtime.paths import is_file

#: How long connections are kept. New ones use the current addresses and credentials.
_RECONNECT_INTERVAL_S: Final = 60.0
_SLOW_STOP_S: Final = 3.0
_SLOW_STOP_MESSAGE: Final = "stele: finishing a last update; a second Ctrl-C or SIGTERM skips it."


def follow_until_signal(
    follower: Follower,
    cluster: Cluster,
    key_file: KeyFile,
    interval_s: float,
    report: Callable[[Outcome], None],
    report_slow: Callable[[float], None],
) -> bool:
    """Run a follower, and return whether its last update was complete. Raises CommandError."""
    connections, is_following = _Connections(cluster), False

    def connect() -> BackupClient:
        if key_file.reload():
            follower.close()
        return connections.open(renew=not is_following)

    def note(outcome: Outcome) -> None:
        nonlocal is_following
        if not isinstance(outcome, CleanUpResult | CleanUpFailed):
            is_following = isinstance(outcome, Update) and outcome.is_complete
        report(outcome)

    async def run() -> None:
        with _stop_on_signal() as stop:
            await keep_following(follower, connect, interval_s, stop, note, report_slow)

    with (
        closing(follower),
        closing(connections),
        translate_keyboard_interrupt("the backup is intact, but may lack the latest changes"),
    ):
        asyncio.run(run())
    return is_following


@contextmanager
def _stop_on_signal() -> Iterator[asyncio.Event]:
    """Yield an event that the first signal sets. The second raises KeyboardInterrupt."""
    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    numbers = signal.SIGINT, signal.SIGTERM, signal.SIGHUP
    handlers = {number: signal.getsignal(number) for number in numbers}
    handled = [number for number in numbers if handlers[number] is not signal.SIG_IGN]

    def request_stop(*_: object) -> None:
        for number in handled:
            signal.signal(number, signal.default_int_handler)
        loop.call_soon_threadsafe(stop.set)
        # The hint is for a person. Under `stele serve`, signals go to the node instead.
        if sys.stderr.isatty():
            loop.call_soon_threadsafe(
                loop.call_later, _SLOW_STOP_S, print_stderr, _SLOW_STOP_MESSAGE
            )

    for number in handled:
        signal.signal(number, request_stop)
    try:
        yield stop
    finally:
        for number in handled:
            signal.signal(number, handlers[number])


class KeyFile:
    """The current keys. They are read only after a change, because reading may print a warning."""

    def __init__(self, read: Callable[[], BackupKeys], default: Path) -> None:
        self._read, self.keys = read, read()
        self._path = Path(self.keys.source or default)
        self._version = _read_version(self._path)

    def reload(self) -> bool:
        """Read the file if it has changed, and return whether it has. Raises UsageError."""
        version = _read_version(self._path)
        if version in (None, self._version):
            return False
        self.keys, self._version = self._read(), version
        return True


def _read_version(path: Path) -> tuple[int, int, int] | None:
    # A pipe cannot be read again, and a missing file must not turn encryption off.
    if not is_file(path):
        return None
    status = path.stat()
    return status.st_ino, status.st_size, status.st_mtime_ns


class _Connections:
    """Keeps one client for many updates, which saves the nodes a TLS handshake in each."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._stack = cluster, ExitStack()
        self._client: BackupClient | None = None
        self._opened_at_s = -inf
        self._operator_version: tuple[int, int, int] | None = None

    def open(self, *, renew: bool) -> BackupClient:
        """Return the client. Raises CommandError."""
        is_old = time.monotonic() - self._opened_at_s > _RECONNECT_INTERVAL_S
        # Otherwise `stele rotate` would report an old operator file that has been replaced.
        version = _read_version(self._cluster.var.credentials.cluster_file)
        is_old = is_old or version != self._operator_version
        if self._client is None or self._client.errors_by_node or renew or is_old:
            self.close()
            try:
                self._cluster.rediscover()
                self._client = self._stack.enter_context(BackupClient(self._cluster))
            except ConfigError as error:
                raise CommandError(str(error)) from error
            self._opened_at_s, self._operator_version = time.monotonic(), version
        return self._client

    def close(self) -> None:
        self._client = None
        self._stack.close()
