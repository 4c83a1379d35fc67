"""Lets a corrected ``--config`` file replace the settings of a cluster that has never started.

Only a node finds out that a key list or a certificate is unusable, and by then the cluster exists.

Rules
-----
1. A copy of the generated cluster file marks a new cluster until its first successful start. An
   edit of the cluster file voids the mark, so that no edit is overwritten.
2. Only the cluster file is replaced. The databases and the secret stay, because a node may have
   served a request just before the mark could be removed. So the settings that place documents
   cannot change, and a secure cluster stays secure.
"""

from collections.abc import Callable
from operator import attrgetter
from typing import Final

from cluster.directory import ClusterDirectory
from cluster.local import processes
from kvnode.config.clusterfile import read_cluster_file
from kvnode.runtime.paths import exists
from kvnode.topology.settings import ClusterSettings

_FIXED_SETTINGS: Final = attrgetter(
    *("cluster_id", "node", "initial_format", "initial_placement"),
    *("replication.copies", "replication.partitions"),
)


def mark_as_pending(var: ClusterDirectory) -> None:
    var.first_start_file.write_bytes(var.cluster_file.read_bytes())


def mark_as_done(var: ClusterDirectory) -> None:
    var.first_start_file.unlink(missing_ok=True)


def correct_settings(
    var: ClusterDirectory, plan: Callable[[], ClusterSettings], report: Callable[[str], None]
) -> None:
    """If the first start has failed, adopt the settings that ``plan`` returns for a new cluster."""
    mark = var.first_start_file
    is_pending = exists(mark) and mark.read_bytes() == var.cluster_file.read_bytes()
    if not is_pending or processes.running_processes(var):
        return
    old, new = read_cluster_file(var.cluster_file), plan()
    if new != old and _FIXED_SETTINGS(new) == _FIXED_SETTINGS(old) and new.secure >= old.secure:
        var.replace_settings(new)
        mark_as_pending(var)
        report(f"replaced the settings in {var.cluster_file}, because its first start had failed")
