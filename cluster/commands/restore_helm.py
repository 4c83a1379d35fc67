"""The advice of ``stele restore`` and ``stele backup`` in a cluster that the Helm chart runs.

The chart creates the cluster and provides the backup's key, so the usual remedies do not apply.
"""

import os
from typing import Final

from cluster.admin.cluster import Cluster
from cluster.backup.format.manifest import read_manifest
from cluster.backup.storage.backends import Storage
from cluster.errors import CommandError
from kvnode.views.chart import OWN_BACKUP, HelmRelease, cite_runbook

#: The location of the release's own backup. Only the pods that can reach it have this variable.
_OWN_BACKUP_VARIABLE: Final = "STELE_HELM_BACKUP"


def resolve_own_backup(argument: str) -> str:
    """Replace the word BACKUP with the location of the release's backup, in a pod that has it."""
    return os.environ.get(_OWN_BACKUP_VARIABLE, argument) if argument == OWN_BACKUP else argument


def _is_own_backup(location: str) -> bool:
    return location == os.environ.get(_OWN_BACKUP_VARIABLE)


def advise_on_identity(release: HelmRelease, location: str) -> str:
    """Return how to get a cluster with the identity of the backup or export at ``location``."""
    if _is_own_backup(location):
        return (
            f"The release was probably installed without the original Secret {release.name}-"
            "cluster, which created a new cluster. To put that Secret back, follow "
            f"{cite_runbook('Restore after the loss of the release')}."
        )
    return (
        "A release cannot change its identity. Install a new one, and set restore.identitySecret "
        "to a copy of the original cluster's Secret; see "
        f"{cite_runbook('Restore into a new release')}."
    )


def advise_on_saving(release: HelmRelease) -> str:
    """Return what a restore needs besides the backup. A release has no recovery key."""
    return f"a restore also needs your copy of the Secret {release.name}-cluster, or existingSecret"


def advise_on_key(release: HelmRelease) -> str:
    """Return how to give the release's Jobs the key that a backup needs."""
    return (
        f"Put the backup's key into the Secret {release.name}-cluster, or into the Secret that "
        f"existingSecret or restore.identitySecret names; see {cite_runbook('The backup key')}."
    )


def reject_backup_of_other_cluster(
    release: HelmRelease, cluster: Cluster, storage: Storage, location: str
) -> None:
    """Raise CommandError if the release's backup Job finds another cluster's backup."""
    manifest = read_manifest(storage) if _is_own_backup(location) else None
    if manifest is not None and manifest.cluster_id != cluster.id:
        raise CommandError(
            f"nothing was backed up, because {location} has a backup of cluster "
            f"{manifest.cluster_id}, and this is cluster {cluster.id}. "
            f"{advise_on_identity(release, location)} To keep the new cluster instead, give it "
            "another backup.url or an empty backup volume."
        )


def advise_on_erased_content(release: HelmRelease, location: str) -> str:
    """Return how to remove the content of replayed erasures from the restored backup."""
    if _is_own_backup(location):
        return f"The next backup removes it. To take one, run {release.translate('backup')}."
    return (
        "The next backup of the original release removes it. If that release is gone, back up this "
        "one, and then delete the old backup."
    )
