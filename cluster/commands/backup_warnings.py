"""The warnings that a backup run and a follower both print."""

import time

from cluster.admin import api
from cluster.backup.format.manifest import Manifest
from cluster.backup.same_disk import describe_shared_disk
from cluster.backup.writer.cleaning import CleanUpResult
from cluster.commands.options import Invocation
from cluster.terminal import print_stderr
from kvnode.runtime.paths import lexists
from kvnode.views.findings import describe_finding


def warn_of_retained_copies(result: CleanUpResult) -> None:
    retained = result.retained_copies
    if result.erased_record_count or result.replaced_recipients is not None or retained.has_files:
        for problem in result.retained_copies.problems:
            print_stderr(f"stele: {problem}.")
    if result.retained_copies.problems and result.replaced_recipients is not None:
        state = "have the earlier keys" if result.replaced_recipients else "are not encrypted"
        print_stderr(f"stele: any such copies from before this run {state}.")


def describe_risks(call: Invocation, target: str, manifest: Manifest) -> list[str]:
    """Return why a backup may not survive the loss of its cluster, as lines of a run's result."""
    lines = [describe_shared_disk(target, call.var) if target else ""]
    lacks_key = bool(manifest.secure) and not lexists(call.var.recovery_key_file)
    lines.append(call.var.advice.remedies.describe_keys_to_save(lacks_recovery_key=lacks_key))
    return [*filter(None, lines)]


def warn_if_operator_file_expires(call: Invocation) -> None:
    """Warn on standard error, because nobody may run ``stele doctor`` on a backup host."""
    file = api.operator_file_of(call.cluster.file.node[0])
    if finding := file and file.expiry_finding(time.time()):
        print_stderr(f"stele: {describe_finding(finding, call.var.advice)}.")
