"""``restore`` restores a backup, for ``stele restore``, ``stele serve --backup`` and the simulator.

Rules
-----
1. Nothing is sent until the backup's files are verified, and the cluster has the right identity.
2. Revocations come before documents, so that a revoked token cannot read the restored documents.
3. A restore is *whole* if the cluster has stored the revocations, and has held back no document.
   Only then does it get the backup's commit number, with which the follower resumes. A follower
   would remove the documents that were held back from the backup too.
4. Nobody reads the warnings of an *unattended* restore, after which the cluster serves and
   continues the backup. It fails unless it is whole, the backup was complete at some time, and no
   other cluster has written to the backup meanwhile.
5. A salvage (``cluster.backup.restore.salvaging``) is never whole. A rehearsal gets no commit
   number either, so that no follower of it could ever write to the backup.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from itertools import batched
from typing import Final

import msgspec

from cluster.admin.api import RequestRejected
from cluster.admin.cluster import Cluster, ClusterUnreachable
from cluster.backup.format.integrity import check_backup_intact
from cluster.backup.format.manifest import (
    MANIFEST_FILE,
    Manifest,
    describe_invalid_access,
    require_keys,
)
from cluster.backup.format.reading import Backup
from cluster.backup.nodes.client import BackupClient, RestoreError
from cluster.backup.nodes.records import record_backup
from cluster.backup.restore.configuring import (
    ConfigurationResult,
    restore_configuration,
    trust_empty_founders,
)
from cluster.backup.restore.finalizing import restore_format
from cluster.backup.restore.identity import (
    IdentityLosses,
    count_identity_losses,
    require_same_identity,
)
from cluster.backup.restore.restoring import RecordToRestore, Restorer, documents_then_tombstones
from cluster.backup.restore.salvaging import Losses, losses_of, salvage
from cluster.backup.restore.takeover import require_unchanged
from cluster.backup.writer.running import now_ms
from cluster.errors import CommandError, UsageError, translate_keyboard_interrupt
from cluster.terminal import Report, progress_bars
from kvnode.views import routes
from kvnode.views.backup import (
    RESTORE_TOKEN_QUOTA_ENTRIES_MAX,
    AccessEntry,
    BackupClusterInfo,
    RestoreResult,
)
from kvnode.views.follower import BackupName, GateOrder, encode_backup_commit
from kvnode.views.formatting import format_count

RETRY_FOR_S_DEFAULT: Final = 60.0
_MANUAL_RESTORE_ADVICE: Final = (
    "Use another copy of the backup. To restore what this one has, pass it to --like instead of "
    "--backup, and then to `stele restore`."
)


class RestoreOptions(msgspec.Struct, frozen=True, kw_only=True):
    """How to restore a backup."""

    #: Whether to restore even if another id or secret loses keys, subjects or tenants.
    new_identity: bool = False
    #: Whether a cluster without tokens may get the documents of a secure one.
    insecure: bool = False
    #: Whether to restore the settings, members and copies. None means only into an empty cluster.
    configure: bool | None = None
    #: The restore fails after this long without progress.
    retry_for_s: float = RETRY_FOR_S_DEFAULT
    #: The fraction of the time for which a node is kept busy (1 = no throttling).
    busy_time_fraction: float = 1.0
    #: See rule 4.
    is_unattended: bool = False
    #: Repeats later erasures. It is called after the last document, before a follower resumes.
    replay: Callable[[], None] | None = None
    #: Whether to restore all that is safe if files are damaged, instead of failing.
    salvage: bool = False
    #: See rule 5. The backup's own cluster may keep running.
    is_rehearsal: bool = False
    #: Takes the backup over once it is restored, and returns its new manifest.
    claim: Callable[[Manifest], Manifest] = lambda manifest: manifest


class Restored(msgspec.Struct, frozen=True):
    """The result of a restore."""

    counts: RestoreResult
    configuration: ConfigurationResult
    identity_losses: IdentityLosses
    #: Whether the cluster has stored the backup's token revocations and quotas.
    has_access: bool
    #: None unless damaged files were left out.
    losses: Losses | None = None

    @property
    def is_whole(self) -> bool:
        is_partial = self.counts.skipped_as_possibly_deleted or self.losses
        return self.has_access and not is_partial


def restore(cluster: Cluster, backup: Backup, options: RestoreOptions, output: Report) -> Restored:
    """Verify a backup and restore it. Safe to repeat. Raises OtherIdentity or CommandError."""
    manifest, info = backup.manifest, cluster.send_to_any(routes.BACKUP_INFO())
    if manifest.cluster_format <= info.cluster_format:
        # The format will not change, so fail before the backup is read.
        check_record_version_supported(info, manifest.record_version)
    backup = check_restorable(backup, options)
    if backup.storage.manifest_repairs:
        output.warn(
            f"stele: {backup.storage}/{MANIFEST_FILE} has a flipped bit, which its checksum has "
            "corrected for this restore. Check the backup's disk."
        )
    losses = count_identity_losses(backup, info)
    if not options.new_identity:
        require_same_identity(backup, info, losses, is_secure=cluster.is_secure)
    _reject_retired_credentials(manifest, info)
    if manifest.secure and not (cluster.is_secure or options.insecure):
        raise UsageError(
            "nothing was restored, because the backup is of a secure cluster, but this one "
            "requires no tokens, and serves no tenants. Start it with --secure. To serve the "
            "documents to anyone who can reach it, pass --insecure."
        )

    formats = manifest.cluster_format, info.cluster_format
    if restore_format(cluster, output, *formats, may_change=options.configure is not False):
        info = cluster.send_to_any(routes.BACKUP_INFO())
    check_record_version_supported(info, manifest.record_version)
    has_access = _restore_revocations_and_quotas(cluster, output, manifest.access)
    configuration = restore_configuration(cluster, output, manifest, options.configure)
    trust_empty_founders(cluster)
    if manifest.complete_to_ms and not losses_of(backup):
        record_backup(cluster, manifest, manifest.complete_to_ms, output.warn)
    phases, count = documents_then_tombstones(backup), manifest.documents + manifest.deletions
    counts = send_documents(cluster, phases, count, options, output)
    if options.replay:
        options.replay()

    restored = Restored(counts, configuration, losses, has_access, losses_of(backup))
    if options.is_unattended:
        _require_ready_to_serve(restored)
    if restored.is_whole and not options.is_rehearsal:
        if options.is_unattended:
            require_unchanged(backup.storage, manifest)
        _let_follower_resume(cluster, options.claim(manifest), options)
    return restored


def check_restorable(backup: Backup, options: RestoreOptions) -> Backup:
    """Run the checks that need no cluster. ``restore`` does not verify the result again."""
    require_keys(backup.storage, backup.manifest)
    if options.is_unattended:
        problem = describe_invalid_access(backup.manifest)
        if not backup.manifest.complete_to_ms:
            problem = "has never been complete"
        if problem:
            raise UsageError(f"{backup.storage} {problem}. {_MANUAL_RESTORE_ADVICE}")
    if options.salvage and not backup.is_verified:
        return salvage(backup, now_ms())
    return check_backup_intact(backup)


def check_record_version_supported(cluster_info: BackupClusterInfo, record_version: int) -> None:
    """Raise CommandError if the cluster cannot store records of version ``record_version``.

    The command must check this before it sends any record, or the restore could stop halfway.
    """
    if record_version > cluster_info.record_version:
        raise CommandError(
            f"nothing was restored, because some documents need record version {record_version}, "
            f"and this cluster's format allows only {cluster_info.record_version}. Upgrade every "
            "node, run `stele upgrade finalize`, and try again."
        )


def _reject_retired_credentials(manifest: Manifest, cluster_info: BackupClusterInfo) -> None:
    """Reject a cluster that was created from a copy of ``ca.key`` that predates a rotation."""
    missing = manifest.rotations - cluster_info.rotations
    is_heir = (manifest.cluster_id, manifest.secret_id) == (
        cluster_info.cluster_id,
        cluster_info.secret_id,
    )
    if missing > 0 and is_heir and cluster_info.secure:
        raise UsageError(
            "nothing was restored, because this cluster may accept tokens that the backed-up "
            f"cluster had retired: it is {format_count(missing, 'rotation')} behind. For each, run "
            "`stele rotate start` and `stele rotate finish`."
        )


def _restore_revocations_and_quotas(
    cluster: Cluster, output: Report, access: Sequence[AccessEntry] | None
) -> bool:
    """Restore token revocations and tenant quotas. Returns whether all were stored."""
    if access is None:
        if cluster.is_secure:
            output.warn(
                "this backup is from an older release, and has no token revocations or tenant "
                "quotas. Set them again with `stele token revoke` and `stele tenant limit`."
            )
        return True
    for entries in map(list, batched(access, RESTORE_TOKEN_QUOTA_ENTRIES_MAX, strict=False)):
        try:
            cluster.send_to_any(routes.RESTORE_ACCESS(body=entries))
        except (RequestRejected, ClusterUnreachable) as error:
            output.warn(
                "stele: cannot restore token revocations and tenant quotas "
                f"({str(error).rstrip('.')}). Fix that, and restore again."
            )
            return False
    return True


def send_documents(
    cluster: Cluster,
    phases: Iterable[Iterable[RecordToRestore]],
    count: int,
    options: RestoreOptions,
    output: Report,
) -> RestoreResult:
    """Send documents to a cluster with their original ids, showing a progress bar.

    Args:
        phases: Groups of documents. Each group is stored completely before the next one starts.
        count: The total number of documents, for the progress bar.
    """
    owners = cluster.send_to_any(routes.RING()).owners
    advice = "restored documents are kept; run the same command to continue"
    with (
        translate_keyboard_interrupt(advice),
        BackupClient(cluster) as nodes,
        progress_bars(output.console) as start_bar,
    ):
        advance = start_bar("restoring", count)
        restorer = Restorer(
            owners,
            nodes.send_restore_batch,
            advance,
            no_progress_timeout_s=options.retry_for_s,
            busy_time_fraction=options.busy_time_fraction,
        )
        try:
            asyncio.run(restorer.run(*phases))
        except RestoreError as error:
            raise CommandError(
                f"{error}; restored documents are kept, so run the same command to continue."
            ) from error
    return restorer.combined_result


def _require_ready_to_serve(restored: Restored) -> None:
    """Apply rule 4. Raises CommandError."""
    if not restored.has_access:
        raise CommandError("the restore has not finished. Run the same command to continue.")
    if held_back := restored.counts.skipped_as_possibly_deleted:
        raise CommandError(
            f"the node has rejected {format_count(held_back, 'document')}, because it has purged "
            "tombstones since the restore began. Restore into an empty directory."
        )


def _let_follower_resume(cluster: Cluster, manifest: Manifest, options: RestoreOptions) -> None:
    """Let the follower of a backup resume, now that the cluster has all of that backup."""
    if not (state := manifest.following):
        return
    entry = encode_backup_commit(state.id, state.commit)
    try:
        cluster.send_to_any(routes.RESTORE_ACCESS(body=[entry]))
    except (RequestRejected, ClusterUnreachable) as error:
        raise CommandError(
            "all documents were restored, but the cluster could not record that for the backup's "
            f"follower ({str(error).rstrip('.')}). Run the same command again."
        ) from error
    if options.is_unattended:
        # Until the follower has started, erasures would otherwise report that there is no backup.
        cluster.send_to_any(routes.FOLLOW(body=BackupName(state.id)))
    elif cluster.send_to_any(routes.FOLLOWED_BACKUP()).backup_id in ("", state.id):
        # The restore is as good as the verdict of a follower, which may be stopped until now.
        cluster.send_to_any(routes.FOLLOWER_GATE(body=GateOrder()))
