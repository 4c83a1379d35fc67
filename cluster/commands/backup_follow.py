"""``stele backup --follow`` and ``--unfollow``: connections, signals and output of a follower."""

import asyncio
import secrets
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from math import inf
from pathlib import Path
from typing import Final

from cluster.backup.cleaning import CleanUpResult
from cluster.backup.follow_loop import CleanUpFailed, Outcome, keep_following
from cluster.backup.following import Follower, Update
from cluster.backup.keys import BackupKeys
from cluster.backup.locations import storage_at
from cluster.backup.manifest import Manifest
from cluster.backup.nodes import BackupClient
from cluster.backup.records import record_backup
from cluster.backup.storage import LAYER_DIRECTORY_SUFFIX
from cluster.commands.backup_keys import (
    describe_encryption,
    describe_key_change,
    warn_if_recovery_key,
    warn_of_dropped_recipients,
)
from cluster.commands.backup_warnings import warn_if_operator_file_expires, warn_of_retained_copies
from cluster.commands.options import Invocation
from cluster.errors import CommandError, translate_keyboard_interrupt
from cluster.terminal import print_json, print_stderr
from kvnode.errors import ConfigError
from kvnode.views import routes
from kvnode.views.formatting import format_count

DEFAULT_INTERVAL_S: Final = 5.0
#: How long connections are kept. New ones use the current addresses and credentials.
_RECONNECT_INTERVAL_S: Final = 60.0
#: A cluster that keeps failing and recovering must not fill the log.
_PROBLEMS_PER_PERIOD_MAX: Final = 10
_PROBLEM_PERIOD_S: Final = 60.0
_SLOW_STOP_S: Final = 3.0
_SLOW_STOP_MESSAGE: Final = "stele: finishing a last update; a second Ctrl-C or SIGTERM skips it."


def follow_cluster(
    call: Invocation,
    target: str,
    read_keys: Callable[[], BackupKeys],
    now_ms: Callable[[], int],
    interval_s: float,
    *,
    plaintext: bool,
    take_over: bool,
) -> None:
    """Keep a backup up to date until the process gets a signal."""
    key_file = _KeyFile(read_keys, call.var.backup_key_file)
    # An invalid cluster file or URL is no outage, so it ends the command.
    _ = call.cluster.file, storage_at(target)
    warn_if_recovery_key(key_file.keys)
    follower = Follower(
        lambda: storage_at(target, key_file.keys),
        now_ms,
        secrets.token_bytes,
        plaintext_intended=plaintext,
        take_over=take_over,
    )
    reporter, connections = _Reporter(call, target, follower), _Connections(call)

    def connect() -> BackupClient:
        if key_file.reload():
            follower.close()
        return connections.open(renew=not reporter.is_following)

    async def run() -> None:
        with _stop_on_signal() as stop:
            await keep_following(follower, connect, interval_s, stop, reporter.report)

    with (
        closing(follower),
        closing(connections),
        translate_keyboard_interrupt("the backup is intact, but may lack the latest changes"),
    ):
        asyncio.run(run())
    if not reporter.is_following:
        print_stderr(f"stele: the last update of {target} failed, so it may lack recent changes.")


def unfollow_cluster(call: Invocation) -> None:
    """Record in the cluster that no backup follows it."""
    call.cluster.send_to_all(routes.UNFOLLOW())
    call.print_final_result(
        {"followed": False},
        "no backup follows the cluster now",
        "stop any follower that still runs, because it would register again",
    )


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


class _KeyFile:
    """The current keys. They are read only after a change, because reading may print a warning."""

    def __init__(self, read: Callable[[], BackupKeys], default: Path) -> None:
        self._read, self.keys = read, read()
        self._path = Path(self.keys.source or default)
        self._version = self._read_version()

    def reload(self) -> bool:
        """Read the file if it has changed, and return whether it has. Raises UsageError."""
        version = self._read_version()
        if version in (None, self._version):
            return False
        self.keys, self._version = self._read(), version
        return True

    def _read_version(self) -> tuple[int, int, int] | None:
        # A pipe cannot be read again, and a missing file must not turn encryption off.
        if not self._path.is_file():
            return None
        status = self._path.stat()
        return status.st_ino, status.st_size, status.st_mtime_ns


class _Connections:
    """Keeps one client for many updates, which saves the nodes a TLS handshake in each."""

    def __init__(self, call: Invocation) -> None:
        self._cluster, self._stack = call.cluster, ExitStack()
        self._client: BackupClient | None = None
        self._opened_at_s = -inf

    def open(self, *, renew: bool) -> BackupClient:
        """Return the client. Raises CommandError."""
        is_old = time.monotonic() - self._opened_at_s > _RECONNECT_INTERVAL_S
        if self._client is None or self._client.errors_by_node or renew or is_old:
            self.close()
            try:
                self._cluster.rediscover()
                self._client = self._stack.enter_context(BackupClient(self._cluster))
            except ConfigError as error:
                raise CommandError(str(error)) from error
            self._opened_at_s = time.monotonic()
        return self._client

    def close(self) -> None:
        self._client = None
        self._stack.close()


class _Reporter:
    """Prints what has changed about a follower. Updates that succeed print nothing."""

    def __init__(self, call: Invocation, target: str, follower: Follower) -> None:
        self._call, self._target, self._follower = call, target, follower
        #: Whether the last update was complete.
        self.is_following = False
        self._complete_to_ms = 0
        #: The last problems that were printed.
        self._update_problem = self._clean_up_problem = ""
        self._period_end_s, self._problem_count = -inf, 0

    def report(self, outcome: Outcome) -> None:
        if isinstance(outcome, CleanUpResult):
            self._report_clean_up(outcome)
        elif isinstance(outcome, CleanUpFailed):
            cause = self._describe(outcome.__cause__ or outcome)
            problem = f"the clean-up failed, so erased content stays in the backup: {cause}"
            self._clean_up_problem = self._print_problem(problem, self._clean_up_problem)
        elif isinstance(outcome, Update) and outcome.is_complete:
            self._report_complete_update(outcome)
        else:
            self.is_following = False
            problem = outcome.problem if isinstance(outcome, Update) else self._describe(outcome)
            self._update_problem = self._print_problem(problem, self._update_problem)

    def _describe(self, error: BaseException) -> str:
        if not isinstance(error, OSError):
            return str(error)
        # Each attempt has new file names, which would make the same problem look new.
        where = str(error.filename or self._target)
        where = self._target if LAYER_DIRECTORY_SUFFIX in where else where
        return f"{where}: {error.strerror or error}; the follower continues once that is fixed."

    def _print_problem(self, problem: str, last: str) -> str:
        """Print a problem unless it is the ``last`` one. Returns the last one printed."""
        if time.monotonic() >= self._period_end_s:
            self._period_end_s, self._problem_count = time.monotonic() + _PROBLEM_PERIOD_S, 0
        if problem == last or self._problem_count >= _PROBLEMS_PER_PERIOD_MAX:
            return last
        self._problem_count += 1
        print_stderr(f"stele: {self._call.var.add_cluster_option_to_commands(problem)}")
        return problem

    def _report_complete_update(self, update: Update) -> None:
        is_first, self._complete_to_ms = not self._complete_to_ms, update.complete_to_ms
        if is_first:
            manifest = self._record_and_warn(())
            documents = format_count(manifest.documents, "document")
            text = f"{self._target} follows the cluster, and has {documents}"
            self._print("following", manifest, [text, describe_encryption(manifest)])
        elif self._update_problem:
            print_stderr("stele: the backup follows the cluster again.")
        self.is_following, self._update_problem = True, ""

    def _report_clean_up(self, result: CleanUpResult) -> None:
        manifest = self._record_and_warn(result.settled_recipients)
        lines = describe_key_change(result, manifest)
        if count := result.erased_record_count:
            records = format_count(count, "record")
            lines.append(f"removed the erased, expired or purged content of {records}")
        warn_of_retained_copies(result)
        if self._clean_up_problem:
            print_stderr("stele: the clean-up works again.")
        self._clean_up_problem = ""
        self._print("cleaned_up", manifest, lines, erased=count, seconds=round(result.seconds, 3))

    def _record_and_warn(self, settled: tuple[str, ...]) -> Manifest:
        manifest = self._follower.manifest
        assert manifest is not None
        warn_of_dropped_recipients(manifest, self._target)
        try:
            if self._complete_to_ms:
                cluster = self._call.cluster
                record_backup(cluster, manifest, self._complete_to_ms, print_stderr, settled)
            warn_if_operator_file_expires(self._call)
        except (CommandError, ConfigError) as error:
            print_stderr(f"stele: cannot record this backup for `stele doctor`: {error}")
        return manifest

    def _print(self, event: str, manifest: Manifest, lines: list[str], **fields: float) -> None:
        value = {
            "event": event,
            "target": self._target,
            "complete_to_ms": self._complete_to_ms,
            "documents": manifest.documents,
            "layers": len(manifest.layers),
            "encrypted": manifest.is_fully_encrypted,
            **fields,
        }
        if self._call.is_json:
            print_json(value, one_line=True)
        elif lines:
            self._call.write(value, "\n".join(lines))
