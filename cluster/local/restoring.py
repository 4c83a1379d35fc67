"""Runs the node of ``stele serve`` without clients, for as long as its backup is being restored."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from cluster.directory import ClusterDirectory
from cluster.errors import CommandError
from cluster.local import foreground, processes, startup
from kvnode.runtime.children import spawn_dependent
from kvnode.storage.restore_marker import (
    is_restoring,
    mark_as_outdated,
    mark_as_restored,
    mark_as_restoring,
)
from kvnode.topology.settings import NodeSettings
from kvnode.views.nodes import RESTORING_REASON

_STOP_TIMEOUT_S: Final = 60.0


@contextmanager
def node_for_restore(
    var: ClusterDirectory, node: NodeSettings, options: foreground.ServeOptions
) -> Iterator[None]:
    """Run the node during a ``with`` block. It may serve afterwards, unless the block raises."""
    log = var.log_file(node.id)
    log.parent.mkdir(mode=0o700, exist_ok=True)
    logged_bytes = startup.log_size(log)
    directory = var.node_directory(node.id)
    mark = mark_as_restoring if is_restoring(directory) else mark_as_outdated
    command = [*foreground.node_command(var, node, options), "--restoring"]

    def failure(problem: str) -> CommandError:
        reason = processes.exit_reason(log, logged_bytes, "it has logged nothing")
        return CommandError(
            f"the restore has not finished, because {node.id} {problem}: {reason} (log {log}). Fix "
            "the cause, and run the same command to continue."
        )

    with log.open("ab") as output, spawn_dependent(command, output) as child:
        reason = foreground.wait_until_ready(node, lambda: child.poll() is None, RESTORING_REASON)
        if reason != "":
            raise failure("did not start" if reason is None else f"is not ready ({reason})")
        # A node that has replaced a corrupt database has moved the marker aside with it.
        mark(directory)
        yield
        child.send_signal(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            child.wait(_STOP_TIMEOUT_S)
        if child.returncode != 0:
            raise failure("did not stop cleanly")
    mark_as_restored(directory)


def set_database_aside(var: ClusterDirectory, node: NodeSettings, now_ms: int) -> Path | None:
    """Give the node an empty database to restore. Returns where the old one is. Raises OSError."""
    aside = var.archive_node_files(
        node.id, f"{datetime.fromtimestamp(now_ms / 1000, UTC):%Y%m%dT%H%M%SZ}"
    )
    mark_as_restoring(var.node_directory(node.id))
    startup.initialise_nodes(var, [node], var.cluster_file)
    return aside
