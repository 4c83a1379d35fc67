"""Checks the options of ``stele serve``, and prepares its directory.

The node starts only after these imports, so those of a backup wait until there is one.
"""

import signal
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from cluster.admin.cluster import Cluster
from cluster.deployment import host_store
from cluster.deployment.host_file import HostFile, Supervisor
from cluster.directory import ClusterDirectory
from cluster.errors import UsageError
from cluster.local import first_host, foreground
from cluster.local.foreground import ServeOptions
from cluster.serving import key_move
from cluster.terminal import Report, print_stderr
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes

# ruff: noqa: PLC0415


class BackupOptions(NamedTuple):
    """The options of ``stele serve`` for its backup. None means that one was not given."""

    target: str | None
    interval_s: float | None
    key_file: Path | None
    ca_key_file: Path | None
    take_over: bool
    salvage: bool
    #: Whether the directory's earlier backup ends.
    is_ended: bool


class Prepared(NamedTuple):
    """A node that is reserved for this process, and how to run it."""

    node: NodeSettings
    options: ServeOptions
    #: The followed backup, and the command line of its follower.
    backup: str | None = None
    follower: Sequence[str] = ()


def with_earlier_backup(var: ClusterDirectory, given: BackupOptions) -> BackupOptions:
    """Add the backup of earlier starts, unless an option replaces or ends it. Raises UsageError.

    Without its backup, a directory that was rolled back would serve what was erased since.
    """
    if given.is_ended and given.target is not None:
        raise UsageError("--backup and --no-backup conflict. Pass only one of them.")
    if given.is_ended and var.host.is_service and var.host.backup:
        raise UsageError(
            f"the unit of the service stele names the backup {var.host.backup}, so its next start "
            "would continue that. Omit --no-backup, or first remove --backup from the unit."
        )
    if given.is_ended or given.target is not None:
        return given
    earlier = var.host if var.host.backup else host_store.read_own(var.root)
    return given._replace(target=earlier.backup, interval_s=given.interval_s or earlier.interval_s)


def check_options(
    var: ClusterDirectory, options: ServeOptions, backup: BackupOptions, *, has_like: bool
) -> None:
    """Raise UsageError if options conflict, or would have no effect."""
    if backup.target is None and not has_like and backup.key_file is not None:
        raise UsageError("--backup-key works only with --like or --backup. Add one, or omit it.")
    given: dict[str, object] = {
        "--take-over": backup.take_over,
        "--interval": backup.interval_s,
        "--ca-key": backup.ca_key_file,
        "--rehearse": options.is_rehearsal,
        "--salvage": backup.salvage,
        "--advertise": options.advertise,
        "--alone": options.alone,
        "--allow-same-disk": options.allows_same_disk,
    }
    if backup.target is None and (name := next(filter(given.get, given), "")):
        raise UsageError(f"{name} works only with --backup. Add --backup TARGET, or omit it.")
    if options.is_rehearsal and (backup.take_over or options.allows_same_disk):
        option = "--take-over" if backup.take_over else "--allow-same-disk"
        raise UsageError(f"--rehearse writes to no backup. Omit {option}.")
    if options.as_is and backup.salvage:
        raise UsageError("--as-is restores nothing. Omit it, or omit --salvage.")
    if var.site.has_grown and (options.is_rehearsal or backup.salvage):
        raise UsageError(f"{var.root} has peers, so it is never restored. Use an empty DIR.")


def prepare(
    var: ClusterDirectory, options: ServeOptions, backup: BackupOptions, progress: Report
) -> Prepared:
    """Create, check or restore the directory, and write its host file. Raises CommandError."""
    # A node that has turned back into this command (``foreground``, rule 6) ignored its children.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if var.host.keys:
        key_move.undo_half_exchanges(var)
    key_move.require_linked_keys(var)
    if backup.target is None:
        prepare_node = first_host.prepare if var.site.has_grown else foreground.prepare
        ready = Prepared(prepare_node(var, options, print_stderr), options)
    else:
        ready = _prepare_with_backup(var, options, backup.target, backup, progress)
    if keys := var.host.keys:
        _move_keys(var, keys)
    host = HostFile(
        supervisor=Supervisor.TERMINAL,
        public=options.public,
        insecure=options.insecure,
        backup=ready.backup,
        interval_s=backup.interval_s if ready.backup else None,
    )
    try:
        host_store.save_own(var.root, host)
    except OSError as error:
        print_stderr(
            f"stele: cannot record the options in {var.root} ({error.strerror}). Repeat them at "
            "the next start."
        )
    return ready._replace(follower=[*ready.follower, *host.interval_options()])


def warn_of_interrupted_growth(cluster: Cluster, node: NodeSettings) -> None:
    """A first host relies on its peers to notice a rollback, so warn if it has none."""
    if cluster.var.site.has_grown and len(cluster.send(node, routes.RING()).owners[0]) == 1:
        print_stderr(
            f"stele: {node.id} has the only copy of its documents, and would not notice a rollback "
            "of its disk. Repeat the interrupted `stele add`."
        )


def _move_keys(var: ClusterDirectory, keys: Path) -> None:
    try:
        if key_move.list_unmoved(var):
            with var.lock_cluster_files():
                key_move.move_keys(var, keys)
    except (OSError, UsageError) as error:
        print_stderr(
            f"stele: some keys are still on the data's disk, and not in {keys}: "
            f"{str(error).rstrip('.')}. Fix that, and run `stele install`."
        )


def _prepare_with_backup(
    var: ClusterDirectory,
    options: ServeOptions,
    target: str,
    given: BackupOptions,
    progress: Report,
) -> Prepared:
    from cluster.backup.locations import parse_target
    from cluster.backup.restore.decision import Wishes
    from cluster.serving import backup

    target = parse_target(target, var.root)
    wishes = Wishes(
        as_is=options.as_is,
        rehearse=options.is_rehearsal,
        salvage=given.salvage,
        alone=options.alone,
    )
    with backup.explaining_options_of_service(var):
        node, options = backup.prepare(
            var, options, target, wishes, given.key_file, given.ca_key_file, progress
        )
    if wishes.rehearse:
        return Prepared(node, options)
    follower = backup.follower_command(var, target, take_over=given.take_over)
    return Prepared(node, options, target, follower)
