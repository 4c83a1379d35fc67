"""Restores a verified backup into the directory of ``stele serve``, before the node serves."""

from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec
import typer

from cluster.backup.format.manifest import Manifest
from cluster.backup.format.reading import Backup
from cluster.backup.keys.recovery_key import install_keys
from cluster.backup.restore import takeover
from cluster.backup.restore.decision import Wishes
from cluster.backup.restore.driver import Restored, RestoreOptions, restore
from cluster.backup.restore.salvaging import losses_of
from cluster.backup.restore.startup import read_saved_ca_key
from cluster.backup.storage.backends import BackupError
from cluster.backup.writer.running import now_ms
from cluster.backup.writer.target import TargetChanged
from cluster.commands.backup import describe_completeness, warn_if_incomplete
from cluster.commands.like import partitioning_of
from cluster.commands.options import Invocation, OutputFormat
from cluster.directory import ClusterDirectory
from cluster.errors import (
    EXIT_DEGRADED,
    CommandError,
    UsageError,
    explain_write_errors,
    translate_keyboard_interrupt,
)
from cluster.local import credentials, first_start, foreground
from cluster.local.foreground import ServeOptions
from cluster.local.restoring import node_for_restore, set_database_aside
from cluster.local.writer_id import generate_writer_id, read_writer_id, save_writer_id
from cluster.terminal import print_stderr
from kvnode.config.secret import ClusterIdentity
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.formatting import format_count

UNREACHABLE_ADVICE: Final = "the node has no complete data, so it needs that target to start"
_RESUME_ADVICE: Final = "run the same command to continue the restore"


def restore_options(wishes: Wishes) -> RestoreOptions:
    return RestoreOptions(configure=True, is_unattended=True, is_rehearsal=wishes.rehearse)


class Restoration:
    """One restore, by one of the two public methods. They raise CommandError."""

    def __init__(
        self, var: ClusterDirectory, options: ServeOptions, backup: Backup, wishes: Wishes
    ) -> None:
        self._var, self._options, self._backup, self._wishes = var, options, backup, wishes
        self._storage, self._losses = backup.storage, losses_of(backup)
        #: Whether the restore must fail if it cannot fence the old host.
        self._must_fence = False

    def restore_new_host(self, identity: ClusterIdentity, ca_key_file: Path | None) -> NodeSettings:
        """Create the backed-up cluster unless an earlier attempt has, and restore it."""
        var, manifest = self._var, self._backup.manifest
        ca_key = read_saved_ca_key(ca_key_file, manifest, identity) if ca_key_file else None
        authority, self._must_fence = credentials.authority_file(var), ca_key is not None
        had_ca = authority.exists()
        if ca_key and had_ca and ca_key.certificate not in authority.read_text():
            raise UsageError(
                f"the restore of {var.root} has started with a new CA. Omit --ca-key, or restore "
                "into an empty directory."
            )
        self._options = options = self._options._replace(
            secure=self._options.secure or bool(manifest.secure),
            identity=identity,
            backup_key=self._storage.keys.text,
            partitioning=partitioning_of(manifest),
            must_restore=True,
            is_rehearsal=self._wishes.rehearse,
            ca_key=ca_key,
        )
        foreground.check_new_cluster(var, options)
        self._require_no_follower()
        node = foreground.prepare(var, options, print_stderr)
        install_keys(var, options.backup_key, identity.secret)
        restored = self._restore(node, read_writer_id(var) or generate_writer_id())
        if ca_key:
            print_stderr(
                "applications keep their tokens and ca.crt; if a token was revoked after the last "
                "update of the backup, revoke it again"
            )
        elif options.secure:
            # An earlier attempt has either created this CA, or set a database of this host aside.
            condition = "if this host is new, " * had_ca
            print_stderr(f"{condition}applications need new tokens, and the new {authority}")
        self._finish(restored)
        return node

    def restore_same_host(self, node: NodeSettings, *, set_aside: bool) -> None:
        """Bring a directory up to date. It keeps its CA, and so its tokens."""
        state = self._backup.manifest.following
        self._require_no_follower()
        if set_aside:
            with explain_write_errors(self._var.root, "fix that, and run the same command"):
                aside = set_database_aside(self._var, node, now_ms())
            print_stderr(f"the old database is in {aside}; it has erased documents, so remove it")
        writer = (state and state.writer) or read_writer_id(self._var) or generate_writer_id()
        self._finish(self._restore(node, writer, is_same_host=True))

    def _require_no_follower(self) -> None:
        if self._wishes.rehearse or not self._backup.manifest.following:
            return
        wait_s = takeover.knock_wait_s(self._storage)
        print_stderr(f"checking for {wait_s:g} s that no other host uses the backup")
        with (
            translate_keyboard_interrupt(_RESUME_ADVICE),
            explain_write_errors(self._storage, UNREACHABLE_ADVICE),
        ):
            try:
                knocked = takeover.knock(self._storage, self._backup.manifest)
            except (OSError, BackupError) as error:
                self._go_on_without_fence(error)
                return
            takeover.wait_for_silence(self._storage, knocked)
        self._backup = replace(self._backup, manifest=knocked)

    def _claim(self, writer: str) -> Manifest:
        try:
            return takeover.claim(self._storage, self._backup.manifest, writer)
        except (OSError, BackupError) as error:
            self._go_on_without_fence(error)
            return self._backup.manifest

    def _go_on_without_fence(self, error: Exception) -> None:
        """A target that is full or read-only must not keep the data from coming back."""
        if isinstance(error, TargetChanged):
            raise takeover.BackupInUse(self._storage) from error
        problem = f"cannot write to {self._storage} ({error}), so the old host is not fenced"
        if self._must_fence:
            raise CommandError(
                f"{problem}, and applications could reach both. Fix that, or omit --ca-key."
            ) from error
        print_stderr(f"stele: {problem}. Make sure that it stays off.")

    def _restore(self, node: NodeSettings, writer: str, *, is_same_host: bool = False) -> Restored:
        var, how = self._var, restore_options(self._wishes)
        how = msgspec.structs.replace(how, claim=lambda _: self._claim(writer))
        with explain_write_errors(var.root, f"fix that, and {_RESUME_ADVICE}"):
            save_writer_id(var, writer)
        # JSON mode sends the progress to standard error, and leaves standard output to the result.
        call = Invocation(var.root, OutputFormat.JSON)
        with (
            translate_keyboard_interrupt(_RESUME_ADVICE),
            node_for_restore(var, node, self._options),
        ):
            first_start.mark_as_done(var)
            with explain_write_errors(self._storage, UNREACHABLE_ADVICE):
                restored = restore(call.cluster, self._backup, how, call)
            if is_same_host and restored.is_whole:
                # A node on copied files would otherwise keep advising this very restore.
                call.cluster.send_to_any(routes.TRUST())
            if self._losses and not self._wishes.rehearse:
                # No host may continue this backup, or try to catch up with it.
                self._claim(generate_writer_id())
            _print_restored(call, self._backup.manifest, restored)
        return restored

    def _finish(self, restored: Restored) -> None:
        if self._wishes.rehearse:
            print_stderr(
                f"no erasure reaches this rehearsal, so delete {self._var.root} afterwards"
            )
        elif restored.losses:
            print_stderr(
                f"stele: {self._var.root} is restored, but cannot continue a damaged backup. Start "
                "it with a new location for --backup, and without --salvage."
            )
            raise typer.Exit(EXIT_DEGRADED)


def _print_restored(call: Invocation, manifest: Manifest, restored: Restored) -> None:
    for line in restored.configuration.describe():
        call.report(line)
    warn_if_incomplete(manifest.newest_layer_of_each_kind, call.console)
    count = restored.counts.restored + restored.counts.already_present
    call.report(f"restored {format_count(count, 'document')}")
    for line in (
        restored.losses.describe() if restored.losses else [describe_completeness(manifest)]
    ):
        call.report(line)
