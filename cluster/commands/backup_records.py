"""Records a backup's state in the cluster, and prints the warnings that all its writers share."""

import time
from collections.abc import Sequence

from cluster.admin import api
from cluster.admin.cluster import Cluster, ClusterUnreachable
from cluster.backup.cleaning import CleanUpResult
from cluster.backup.manifest import (
    Manifest,
)
from cluster.backup.taking import BackupRunResult
from cluster.commands.options import Invocation
from cluster.errors import CommandError
from cluster.terminal import print_stderr
from kvnode.views import routes
from kvnode.views.backup import (
    AccessEntry,
    encode_dropped_recipient,
    encode_encrypted_backup_time,
    encode_last_backup_time,
    encode_plaintext_backup_time,
)
from kvnode.views.findings import describe_finding
from kvnode.views.follower import encode_backup_commit


def warn_of_retained_copies(result: BackupRunResult | CleanUpResult) -> None:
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


def record_backup_run(cluster: Cluster, run: BackupRunResult) -> None:
    """Record a run. Its time counts only if it is complete, and the cluster has lost no data."""
    layer = run.new_layer
    entries = _encode_recipients(run.manifest, run.settled_recipients, layer.complete_to_ms)
    if layer.is_complete and not (layer.lost or run.has_kept_configuration):
        entries += _encode_backup_time(run.manifest, layer.complete_to_ms)
    if entries:
        _record(cluster, entries)


def record_restored_backup(cluster: Cluster, manifest: Manifest) -> None:
    """Record in a cluster what the last complete run of a backup had recorded."""
    if at_ms := manifest.complete_to_ms:
        entries = _encode_recipients(manifest, (), at_ms) + _encode_backup_time(manifest, at_ms)
        _record(cluster, entries)


def record_follower_state(
    cluster: Cluster, manifest: Manifest, settled: Sequence[str], complete_to_ms: int
) -> None:
    """Record a follower's last complete update like an ordinary run."""
    entries = _encode_recipients(manifest, settled, complete_to_ms)
    _record(cluster, entries + _encode_backup_time(manifest, complete_to_ms))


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


def _encode_recipients(manifest: Manifest, settled: Sequence[str], at_ms: int) -> list[AccessEntry]:
    return [
        encode_dropped_recipient(recipient, at_ms, is_dropped=recipient not in settled)
        for recipient in (*manifest.dropped_recipients, *settled)
    ]


def _encode_backup_time(manifest: Manifest, complete_to_ms: int) -> list[AccessEntry]:
    entries = [encode_last_backup_time(complete_to_ms)]
    if manifest.is_fully_encrypted:
        entries.append(encode_encrypted_backup_time(complete_to_ms))
    elif manifest.plaintext_intended:
        entries.append(encode_plaintext_backup_time(complete_to_ms))
    return entries


def _record(cluster: Cluster, entries: Sequence[AccessEntry]) -> None:
    """Store facts about a backup in the cluster, for receipts and for ``stele doctor``."""
    try:
        cluster.send_to_any(routes.RESTORE_ACCESS(body=entries))
    except (api.RequestRejected, ClusterUnreachable) as error:
        print_stderr(f"stele: cannot record this backup for `stele doctor`: {error}")
