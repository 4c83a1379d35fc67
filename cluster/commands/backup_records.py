"""Records a backup's state in the cluster, and prints the warnings that all its writers share."""

import time

from cluster.admin import api
from cluster.admin.cluster import Cluster, ClusterUnreachable
from cluster.backup.cleaning import CleanUpResult
from cluster.backup.manifest import Manifest
from cluster.commands.options import Invocation
from cluster.errors import CommandError
from cluster.terminal import print_stderr
from kvnode.views import routes
from kvnode.views.findings import describe_finding
from kvnode.views.follower import encode_backup_commit


def warn_of_retained_copies(result: CleanUpResult) -> None:
    if result.erased_record_count or result.replaced_recipients is not None:
        for problem in result.retained_copies.problems:
            print_stderr(f"stele: {problem}.")
    if result.retained_copies.problems and result.replaced_recipients is not None:
        state = "have the earlier keys" if result.replaced_recipients else "are not encrypted"
        print_stderr(f"stele: any such copies from before this run {state}.")


def warn_if_operator_file_expires(call: Invocation) -> None:
    """Warn on standard error, because nobody may run ``stele doctor`` on a backup host."""
    file = api.operator_file_of(call.cluster.file.node[0])
    if finding := file and file.expiry_finding(time.time()):
        print_stderr(f"stele: {describe_finding(finding, call.var)}.")


def record_finished_restore(cluster: Cluster, manifest: Manifest) -> None:
    """Let the follower of a backup resume, now that the cluster has all of that backup."""
    if not (state := manifest.following):
        return
    entry = encode_backup_commit(state.id, state.commit)
    try:
        cluster.send_to_any(routes.RESTORE_ACCESS(body=[entry]))
    except (api.RequestRejected, ClusterUnreachable) as error:
        raise CommandError(
            "all documents were restored, but the cluster could not record that for the backup's "
            f"follower ({str(error).rstrip('.')}). Run the same command again."
        ) from error
