"""The remedies of a cluster that the Helm chart runs.

The chart creates the cluster and provides the backup's key, so the usual remedies do not apply.
"""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, override

from cluster.deployment.remedies import OfHosts
from cluster.errors import CommandError, UsageError
from kvnode.views.chart import OWN_BACKUP, HelmRelease, cite_runbook
from kvnode.views.cluster import NodeView
from kvnode.views.findings import Finding, make_finding
from kvnode.views.pasting import ADVICE_FOR_DATABASE_OF_POD, CommandRewriter

#: The location of the release's own backup. Only the pods that can reach it have this variable.
_OWN_BACKUP_VARIABLE: Final = "STELE_HELM_BACKUP"


def resolve_own_backup(argument: str) -> str:
    """Replace the word BACKUP with the location of the release's backup, in a pod that has it."""
    return os.environ.get(_OWN_BACKUP_VARIABLE, argument) if argument == OWN_BACKUP else argument


def _is_own_backup(location: str) -> bool:
    return location == os.environ.get(_OWN_BACKUP_VARIABLE)


def _lacks_backup(views: Sequence[NodeView]) -> bool:
    """A release of the chart is meant for production, so it needs a backup from the start."""
    statuses = [view.status for view in views if view.status]
    has_backup = any(
        isinstance(status.backup_age_s, float) or status.followed_backup.complete_to_ms
        for status in statuses
    )
    return bool(statuses) and not has_backup and all(status.backup_required for status in statuses)


class OfChart(OfHosts):
    """The remedies of one release."""

    for_load_balancer = ()
    # The controller does not repeat a forced step, but a new pod gets the current file.
    kind_of_lagging_node = "restart"
    kind_of_missed_rotation = "restart"

    def __init__(self, release: HelmRelease) -> None:
        self._release, self._secret = release, f"Secret {release.name}-cluster"

    @override
    def adapt_findings(self, findings: list[Finding], views: Sequence[NodeView]) -> list[Finding]:
        if not _lacks_backup(views):
            return findings
        others = [finding for finding in findings if finding.code != "no-backup"]
        return [*others, make_finding("no-backup", "documents", kind="chart")]

    @override
    def for_retired_nodes(self, names: Sequence[str]) -> str:
        return (
            "next, uninstall that region's release, delete its claims and Secrets, and remove the "
            "region from the value regions of the other releases"
        )

    @override
    def _for_old_database(self) -> str:
        return ADVICE_FOR_DATABASE_OF_POD

    @override
    def for_lost_data(self, quoted_location: str, rewriter: CommandRewriter) -> str:
        return f"follow {cite_runbook('Restore after the loss of all volumes')}"

    @override
    def for_missing_key(self, default: Path, *, has_default: bool) -> str:
        return (
            f"Put the backup's key into the {self._secret}, or into the Secret that existingSecret "
            f"or restore.identitySecret names; see {cite_runbook('The backup key')}."
        )

    @override
    def describe_keys_to_save(self, *, lacks_recovery_key: bool) -> str:
        return f"a restore also needs your copy of the {self._secret}, or existingSecret"

    @override
    def describe_verified_key(self, verdict: str) -> list[str]:
        """A release has its Secret in place of a recovery key."""
        return []

    @override
    def check_own_backup(
        self, location: str, cluster_id: str, read_owner: Callable[[], str | None]
    ) -> None:
        if _is_own_backup(location) and (owner := read_owner()) not in (None, cluster_id):
            raise CommandError(
                f"nothing was backed up, because {location} has a backup of cluster {owner}, and "
                f"this is cluster {cluster_id}. {self._for_identity(location)} To keep the new "
                "cluster instead, give it another backup.url or an empty backup volume."
            )

    @override
    def check_foreign_backup(self, location: str, problem: str) -> None:
        raise UsageError(f"{problem}\n{self._for_identity(location)}")

    @override
    def for_backup_identity(self, location: str, *, needs_secret: bool, is_secure: bool) -> str:
        return self._for_identity(location)

    @override
    def for_export_identity(self, location: str, *, has_subjects: bool) -> str:
        return self._for_identity(location)

    def _for_identity(self, location: str) -> str:
        if _is_own_backup(location):
            return (
                f"The release was probably installed without the original {self._secret}, which "
                "created a new cluster. To put that Secret back, follow "
                f"{cite_runbook('Restore after the loss of the release')}."
            )
        return (
            "A release cannot change its identity. Install a new one, and set "
            "restore.identitySecret to a copy of the original cluster's Secret; see "
            f"{cite_runbook('Restore into a new release')}."
        )

    @override
    def for_receipt_identity(self, of_node: str) -> str:
        return (
            f"remove the receipt, or, if the release was installed without its {self._secret}, "
            f"follow {cite_runbook('Restore after the loss of the release')}"
        )

    @override
    def for_erased_content(self, location: str, *, can_update: bool) -> str:
        if _is_own_backup(location):
            backup = self._release.translate("backup")
            return f"The next backup removes it. To take one, run {backup}."
        return (
            "The next backup of the original release removes it. If that release is gone, back up "
            "this one, and then delete the old backup."
        )
