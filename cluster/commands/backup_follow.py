"""``stele backup --follow``, ``--unfollow`` and ``--accept-loss``, and a follower's events."""

import secrets
import time
from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import Final

from cluster.backup.format.manifest import Manifest
from cluster.backup.locations import storage_at
from cluster.backup.nodes.records import record_backup
from cluster.backup.same_disk import describe_shared_disk
from cluster.backup.storage.backends import LAYER_DIRECTORY_SUFFIX, MANIFEST_FILE, Storage
from cluster.backup.writer.cleaning import CleanUpResult
from cluster.backup.writer.follow_loop import CleanUpFailed, Outcome
from cluster.backup.writer.follow_process import KeyFile, follow_until_signal
from cluster.backup.writer.following import Follower, Update
from cluster.backup.writer.lineage import WrongTarget
from cluster.backup.writer.running import now_ms
from cluster.backup.writer.target import has_layer_files
from cluster.commands.backup_damage import describe_healing, tell_cluster
from cluster.commands.backup_keys import (
    describe_encryption,
    describe_key_change,
    warn_if_recovery_key,
    warn_of_dropped_recipients,
)
from cluster.commands.backup_warnings import (
    describe_risks,
    warn_if_operator_file_expires,
    warn_of_retained_copies,
)
from cluster.commands.options import Invocation
from cluster.errors import CommandError
from cluster.keys.key_file import BackupKeys
from cluster.local.writer_id import read_writer_id
from cluster.terminal import print_json, print_stderr
from kvnode.errors import ConfigError
from kvnode.runtime.paths import exists
from kvnode.views import routes
from kvnode.views.formatting import format_count, format_duration

#: A cluster that keeps failing and recovering must not fill the log.
_PROBLEMS_PER_PERIOD_MAX: Final = 10
_PROBLEM_PERIOD_S: Final = 60.0


def follow_cluster(
    call: Invocation,
    target: str,
    read_keys: Callable[[], BackupKeys],
    interval_s: float,
    *,
    plaintext: bool,
    take_over: bool,
) -> None:
    """Keep a backup up to date until the process gets a signal."""
    key_file = KeyFile(read_keys, call.var.backup_key_file)
    # An invalid cluster file or URL is no outage, so it ends the command.
    _ = call.cluster.file, storage_at(target)
    warn_if_recovery_key(key_file.keys)
    follower = Follower(
        lambda: _open_target(call, target, key_file.keys),
        now_ms,
        secrets.token_bytes,
        plaintext_intended=plaintext,
        take_over=take_over,
        writer=read_writer_id(call.var),
    )
    reporter = _Reporter(call, target, follower)
    reports = reporter.report, reporter.report_slow_update
    if not follow_until_signal(follower, call.cluster, key_file, interval_s, *reports):
        raise CommandError(f"the last update of {target} failed, so it may lack recent changes.")


def _open_target(call: Invocation, target: str, keys: BackupKeys) -> Storage:
    """Apply rules 1 and 2 of ``cluster.backup.same_disk``. Raises WrongTarget or OSError."""
    storage = storage_at(target, keys)
    problem = call.cluster.is_secure and describe_shared_disk(target, call.var)
    if problem and not (exists(Path(target, MANIFEST_FILE)) or has_layer_files(storage)):
        raise WrongTarget(f"{problem}.")
    return storage


def unfollow_cluster(call: Invocation) -> None:
    """Record in the cluster that no backup follows it."""
    call.cluster.send_to_all(routes.UNFOLLOW())
    call.print_final_result(
        {"followed": False},
        "no backup follows the cluster now",
        "stop any follower that still runs, because it would register again",
    )


def accept_loss(call: Invocation) -> None:
    """Let a cluster that is closed, or waits for its follower, serve its present state."""
    responses = call.cluster.send_to_all(routes.ACCEPT_LOSS())
    was_behind = any(each.was_behind for each in responses.received.values())
    was_waiting = any(each.was_waiting for each in responses.received.values())
    if was_behind:
        lines = [
            "the cluster serves its present state, although its backup is ahead",
            "repeat the lost erasures and revocations, and follow a new location with --take-over",
        ]
    elif was_waiting:
        lines = [
            "the cluster serves without a comparison with its backup",
            "start the follower, which still closes the cluster if it is behind",
        ]
    else:
        lines = ["the cluster is not closed, so nothing was changed"]
    for name, error in responses.errors.items():
        print_stderr(f"stele: {name} was not reached ({error}); it learns this from its peers.")
    call.print_final_result({"was_behind": was_behind, "was_waiting": was_waiting}, *lines)


class _Reporter:
    """Prints what has changed about a follower. Updates that succeed print nothing."""

    def __init__(self, call: Invocation, target: str, follower: Follower) -> None:
        self._call, self._target, self._follower = call, target, follower
        self._storage = storage_at(target)
        self._complete_to_ms = 0
        #: The last problems that were printed.
        self._update_problem = self._clean_up_problem = ""
        self._period_end_s, self._problem_count = -inf, 0

    def report(self, outcome: Outcome) -> None:
        self._report_damage()
        if isinstance(outcome, CleanUpResult):
            self._report_clean_up(outcome)
        elif isinstance(outcome, CleanUpFailed):
            cause = self._describe(outcome.__cause__ or outcome)
            problem = f"the clean-up failed, so erased content stays in the backup: {cause}"
            self._clean_up_problem = self._print_problem(problem, self._clean_up_problem)
        elif isinstance(outcome, Update) and outcome.is_complete:
            self._report_complete_update(outcome)
        else:
            problem = outcome.problem if isinstance(outcome, Update) else self._describe(outcome)
            self._update_problem = self._print_problem(problem, self._update_problem)

    def report_slow_update(self, taken_s: float) -> None:
        problem = (
            f"an update of {self._target} has been running for {format_duration(taken_s)}. Unless "
            "it has much to copy, check the CPU of the nodes and the follower, and the target."
        )
        self._update_problem = self._print_problem(problem, self._update_problem)

    def _report_damage(self) -> None:
        suspicion = self._follower.suspicion
        news, suspicion.news = suspicion.news, None
        if news:
            tell_cluster(self._call, self._storage, is_damaged=news.is_damaged)
            if news.healed:
                print_stderr(f"stele: {describe_healing(news.healed)}; check the target's disk.")

    def _warn_of_weakness(self) -> None:
        try:
            weakness = self._storage.find_weakness()
        except OSError as error:
            weakness = f"cannot check whether {self._target} supports If-Match: {error.strerror}"
        if weakness:
            print_stderr(f"stele: {weakness}.")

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
        print_stderr(f"stele: {self._call.var.advice.rewrite_text(problem)}")
        return problem

    def _report_complete_update(self, update: Update) -> None:
        is_first, self._complete_to_ms = not self._complete_to_ms, update.complete_to_ms
        if is_first:
            manifest = self._record_and_warn(())
            self._warn_of_weakness()
            documents = format_count(manifest.documents, "document")
            text = f"{self._target} follows the cluster, and has {documents}"
            risks = describe_risks(self._call, self._target, manifest)
            self._print("following", manifest, [text, describe_encryption(manifest), *risks])
        elif self._update_problem:
            print_stderr("stele: the backup follows the cluster again.")
        self._update_problem = ""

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
