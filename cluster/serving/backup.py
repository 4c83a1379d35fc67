"""The option ``--backup`` of ``stele serve``: runs ``cluster.backup.restore.start``."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster.backup.restore.completeness import describe_completeness, warn_if_incomplete
from cluster.backup.restore.decision import Wishes
from cluster.backup.restore.start import Restoration, start
from cluster.backup.same_disk import allow_same_disk
from cluster.directory import BACKUP_KEY_VARIABLE, ClusterDirectory
from cluster.errors import CommandError, UsageError, explain_write_errors
from cluster.keys.key_file import NO_KEYS, BackupKeys, read_keys
from cluster.local import processes
from cluster.local.foreground import ServeOptions
from cluster.local.writer_id import generate_writer_id, read_writer_id, save_writer_id
from cluster.serving.host import DirectoryHost
from cluster.terminal import Report, print_stderr
from kvnode.topology.settings import NodeSettings
from kvnode.views.formatting import format_count


def follower_command(var: ClusterDirectory, target: str, *, take_over: bool) -> list[str]:
    options = [f"--cluster={var.root.absolute()}", f"--backup-key={var.backup_key_file.absolute()}"]
    options += ["--take-over"] * take_over
    return processes.python_command("cluster", "backup", target, "--follow", *options)


def prepare(
    var: ClusterDirectory,
    options: ServeOptions,
    target: str,
    wishes: Wishes,
    key_file: Path | None,
    ca_key_file: Path | None,
    call: Report,
) -> tuple[NodeSettings, ServeOptions]:
    """Like ``foreground.prepare``, but also bring the directory up to date with its backup.

    Returns the node, and the options with which to run it.
    """
    if not var.site.has_grown:
        advice = "Back them up with `stele backup TARGET --follow`."
        var.site.prepare_local_change(advice, create=False)
    host = DirectoryHost(var, options, _read_given_keys(var, key_file), ca_key_file)
    if had_data := host.has_data:
        _record_consent(var, options, target)
    if var.site.has_grown and host.has_data:
        # The first of several hosts leaves the comparison with the backup to its follower.
        host.open_cluster()
    elif restoration := start(host, target, wishes, call):
        _print_restoration(call, restoration)
        _finish_restore(host, restoration, wishes)
    if not had_data:
        # A start that is rejected leaves no directory behind.
        _record_consent(var, options, target)
    if not var.site.has_grown:
        try:
            save_writer_id(var, read_writer_id(var) or generate_writer_id())
        except OSError as error:
            print_stderr(f"stele: the backup cannot recognise this host after a rollback: {error}")
    return host.node, options._replace(is_compared=host.is_compared)


def _record_consent(var: ClusterDirectory, options: ServeOptions, target: str) -> None:
    if options.allows_same_disk:
        with explain_write_errors(target, "fix that, or omit --allow-same-disk"):
            allow_same_disk(target, var)


def _print_restoration(call: Report, restoration: Restoration) -> None:
    restored, manifest = restoration
    for line in restored.configuration.describe():
        call.report(line)
    warn_if_incomplete(manifest.newest_layer_of_each_kind, call.console)
    count = restored.counts.restored + restored.counts.already_present
    call.report(f"restored {format_count(count, 'document')}")
    for line in (
        restored.losses.describe() if restored.losses else [describe_completeness(manifest)]
    ):
        call.report(line)


def _finish_restore(host: DirectoryHost, restoration: Restoration, wishes: Wishes) -> None:
    if host.advice_for_applications:
        print_stderr(host.advice_for_applications)
    if wishes.rehearse:
        print_stderr(f"no erasure reaches this rehearsal, so delete {host} afterwards")
    elif restoration.restored.losses:
        raise CommandError(
            f"{host} is restored, but cannot continue a damaged backup. Start it with a "
            "new location for --backup, and without --salvage."
        )


def _read_given_keys(var: ClusterDirectory, key_file: Path | None) -> BackupKeys:
    if not (name := key_file or os.environ.get(BACKUP_KEY_VARIABLE)):
        return NO_KEYS
    try:
        keys = read_keys(key_file or Path(name))
    except UsageError as error:
        if not (var.has_cluster() and var.existing_backup_keys()):
            raise
        # A service repeats its options, and the recovery key is offline again by then.
        print_stderr(f"stele: continuing with the key in {var.root}: {error}")
        return NO_KEYS
    if keys.exposure:
        print_stderr(f"stele: {keys.exposure}")
    return keys


@contextmanager
def explaining_options_of_service(var: ClusterDirectory) -> Iterator[None]:
    """If the service's start is refused, add how it gets an option that the refusal advises."""
    try:
        yield
    except CommandError as error:
        # systemd sets this variable for the processes of a service.
        if var.host.is_service and "INVOCATION_ID" in os.environ:
            error.args = (
                f"{error}\nThe service keeps trying with the options in its unit. To add an option "
                f"once, run `stele down`, then `{var.advice.serve_command()} --prepare-only` with "
                "that option, and then `stele up`. To change the backup, run `stele install "
                "--backup TARGET --take-over`.",
            )
        raise
