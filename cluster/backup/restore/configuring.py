"""Restores a backup's members, copies and settings, before a restore sends any document.

``cluster.backup.format.configuration`` decides what to apply. The changes are the ordinary ones, so
an interrupted restore can be repeated. The settings come last, because a quorum may need the
copies.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from cluster.admin import api, jobs
from cluster.admin.cluster import Cluster
from cluster.admin.copies import raise_replication_factor
from cluster.backup.format.configuration import (
    Difference,
    compare_layouts,
    compare_settings,
    should_restore_layout,
)
from cluster.backup.format.manifest import Manifest
from cluster.edge.policy import LOAD_BALANCER_KEYS
from cluster.errors import CommandError
from cluster.hosts import members
from cluster.hosts.settings import apply_change
from cluster.terminal import Report, escape_control_characters
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.backup import (
    AccessEntry,
    ClusterConfiguration,
    common_configuration,
    encode_restored_copies,
)
from kvnode.views.formatting import format_list
from kvnode.views.former_disks import INHERITED, encode_former_disk
from kvnode.views.layout import StagedChanges
from kvnode.views.settings import SettingsChange


class ConfigurationResult(msgspec.Struct):
    """What a restore did with the configuration. It is part of the command's JSON output."""

    #: The settings that were stored in the cluster.
    applied: dict[str, Any] = {}
    differences: list[Difference] = []
    notes: list[str] = []

    def describe(self) -> Iterator[str]:
        lines = [f"restored {key} = {json.dumps(value)}" for key, value in self.applied.items()]
        lines += [
            f"{item.name}: {_format(item.cluster)} here, but {_format(item.backup)} at the backup"
            + f" ({item.reason})" * bool(item.reason)
            for item in self.differences
        ]
        return map(escape_control_characters, (*lines, *self.notes))


def _format(value: object) -> str:
    if isinstance(value, list):
        return ", ".join(map(str, value)) or "none"
    return "unset" if value is None else json.dumps(value)


def restore_configuration(
    cluster: Cluster, output: Report, manifest: Manifest, configure: bool | None
) -> ConfigurationResult:
    """Apply a backup's configuration, and report what still differs. Raises CommandError.

    Args:
        configure: Whether to change the cluster. None means only if it is empty.
    """
    saved, result = manifest.configuration, ConfigurationResult()
    if saved is None:
        result.notes.append(
            "an older release wrote this backup, so it has no settings, replication factor or "
            "members; check them with `stele config get` and `stele layout`"
        )
        return result
    if (current := _fetch_configuration(cluster)) is None:
        result.notes.append(
            "no member that responds reports its settings, so none were restored or compared; "
            "check `stele doctor` and `stele upgrade status`, and restore again with --configure"
        )
        return result
    entries: list[AccessEntry] = []
    differences = compare_settings(saved, current)
    if configure or (configure is None and is_empty(cluster)):
        known = {node.id for node in cluster.roster.nodes}
        if manifest.cluster_id == cluster.id and should_restore_layout(saved, current, known):
            _restore_layout(cluster, output, saved, current)
        differences = _restore_settings(cluster, output, differences, result)
        # Receipts must keep naming these disks, because they may hold the restored documents.
        entries += [
            encode_former_disk(replace(disk, cause=INHERITED))
            for disk in saved.unwiped_disks
            if disk not in current.unwiped_disks
        ]
        current = _fetch_configuration(cluster) or current
    elif configure is None and (
        any(not item.reason for item in differences) or compare_layouts(saved, current)
    ):
        result.notes.append(
            "the cluster is in use, so its settings, copies and members were not changed; "
            "--configure changes them as it would in an empty cluster"
        )
    result.differences = [*compare_layouts(saved, current), *differences]
    if (copies := min(saved.copies.values(), default=0)) > min(current.copies.values(), default=0):
        now_ms = cluster.send_to_any(routes.BACKUP_INFO(query=routes.BRIEF)).now_ms
        entries.append(encode_restored_copies(copies, now_ms))
    for entry in entries:
        cluster.send_to_any(routes.RESTORE_ACCESS(body=[entry]))
    return result


def trust_empty_founders(cluster: Cluster) -> None:
    """Let founders that have lost their disks serve, if no member is left to rebuild them.

    They wait for an operator's word that the cluster starts empty (``cluster.local.founders``).
    """
    views = cluster.send_to_all(routes.LIFECYCLE()).received
    fenced = [name for name, view in views.items() if view.fenced_partitions]
    if not fenced or any(view.records for view in views.values()):
        return
    current = _fetch_configuration(cluster)
    if current is not None and all(node.id in views for node in current.members):
        for name in fenced:
            cluster.send(cluster.node_named(name), routes.TRUST())
        cluster.refresh()


def _fetch_configuration(cluster: Cluster) -> ClusterConfiguration | None:
    infos = cluster.send_to_all(routes.BACKUP_INFO(), cluster.serving_nodes()).received
    return common_configuration(infos.values())


def is_empty(cluster: Cluster) -> bool:
    """Return whether no node that responds has a document or a tombstone."""
    views = cluster.send_to_all(routes.LIFECYCLE()).received.values()
    return not any(view.records for view in views)


def _restore_layout(
    cluster: Cluster, output: Report, saved: ClusterConfiguration, current: ClusterConfiguration
) -> None:
    """Admit the backup's other members, and restore the weights and the replication factor."""
    returning = _find_returning_nodes(cluster, saved, current)
    # Only now is it certain that no earlier member still has its data.
    trust_empty_founders(cluster)
    weights, sizes = {node.id: node.weight for node in saved.members}, []
    for region in current.copies:
        present = [node for node in current.members if node.region == region]
        change = StagedChanges(
            add=tuple(node for node in returning if node.region == region),
            weights={
                node.node_id: weights[node.id]
                for node in present
                if weights.get(node.id, node.weight) != node.weight
            },
        )
        sizes.append(len(present) + len(change.add))
        layout = jobs.fetch_current_layout(cluster, region).own_region_layout
        if not layout.is_stable:
            jobs.follow_layout_change(cluster, region, layout.epoch, output.console)
        if change:
            names = format_list([*(node.id for node in change.add), *change.weights])
            output.report(f"region {region}: restoring the share of {names}")
            members.stage_change(cluster, region, change)
            members.commit_staged_change(cluster, region, output.console)
    # All regions are raised together, so they differ only while a raise is in progress.
    copies = max(saved.copies.values())
    if min(current.copies.values()) < copies <= min(sizes):
        raise_replication_factor(cluster, output, copies)
    cluster.refresh()


def _find_returning_nodes(
    cluster: Cluster, saved: ClusterConfiguration, current: ClusterConfiguration
) -> list[NodeSettings]:
    """Return the backup's members that are running, and wait to be admitted."""
    present, known = (
        {node.id for node in current.members},
        {node.id: node for node in cluster.roster.nodes},
    )
    # The operator's file may predate some members, which are then expected at their old addresses.
    candidates = [
        api.with_credentials_of(
            cluster.file.node[0], replace(known.get(node.id, node), weight=node.weight, joins=True)
        )
        for node in saved.members
        if node.id not in present and node.region in current.copies
    ]
    views, errors = cluster.try_each(
        lambda node: api.send(node, routes.LAYOUT(query=routes.BRIEF)), candidates
    )
    if down := [name for name in errors if name in known]:
        raise CommandError(
            f"no document was restored, because members of the backed-up cluster do not respond: "
            f"{format_list(down)}. Run `stele start {' '.join(down)}`, or `stele forget "
            f"{' '.join(down)}` to do without, and repeat this command."
        )
    # A node that considers itself a member has a layout, and perhaps data, from before the loss.
    if active := [name for name, view in views.items() if name in view.own_region_layout.ids]:
        raise CommandError(
            f"no document was restored, because nodes that are not members here still have a "
            f"layout of their own: {format_list(active)}. Check `stele doctor`, and that all "
            "hosts have current node files. To restore only the documents, pass --no-configure."
        )
    return [node for node in candidates if node.id in views]


def _restore_settings(
    cluster: Cluster, output: Report, differences: Sequence[Difference], result: ConfigurationResult
) -> list[Difference]:
    """Store the backup's settings that the nodes accept, and return the remaining differences."""
    wanted = {item.name: item.backup for item in differences if not item.reason}
    rejected = _find_rejected(cluster, wanted)
    result.applied = {key: value for key, value in wanted.items() if key not in rejected}
    if result.applied:
        outcome = apply_change(cluster, SettingsChange(result.applied), output.report)
        result.notes += [
            f"a restored setting is not in effect on {name}: {reason}"
            for name, reason in outcome.failed.items()
        ]
        if outcome.unreachable:
            result.notes.append(
                f"the settings were not checked on {format_list(outcome.unreachable)}"
            )
        if outcome.awaiting_restart:
            result.notes.append("some settings take effect only after `stele restart --all`")
        if any(key in LOAD_BALANCER_KEYS for key in result.applied):
            result.notes += cluster.var.advice.remedies.for_load_balancer
    return [
        replace(item, reason=rejected.get(item.name, item.reason))
        for item in differences
        if item.name not in result.applied
    ]


def _find_rejected(cluster: Cluster, wanted: Mapping[str, object]) -> dict[str, str]:
    """Return the settings that do not fit this cluster, each with the node's reason."""

    def problem_with(keys: Sequence[str]) -> str:
        change = SettingsChange({key: wanted[key] for key in keys}, dry_run=True)
        try:
            cluster.send_to_any(routes.CHANGE_SETTINGS(body=change))
        except api.RequestRejected as error:
            return str(error)
        return ""

    if not wanted or not problem_with([*wanted]):
        return {}
    rejected, count = dict.fromkeys(wanted, ""), 0
    # A value may become valid through another one, so the rejected ones are tried again.
    while count != len(rejected):
        count = len(rejected)
        for key in list(rejected):
            rejected[key] = problem_with([*wanted.keys() - rejected.keys(), key])
            if not rejected[key]:
                del rejected[key]
    return rejected
