"""Decides which of a backup's settings, members and copies a restore applies.

Rules
-----
1. A choice that was made for the restored cluster stays: a value of ``stele config set``, a pinned
   value, and a value in its files unless the backup overrides that.
2. Members and copies are restored only if the cluster is the backed-up one on empty disks. A
   cluster that was created with another shape keeps that shape.
3. A backup run does not save the configuration of a cluster that may have lost its disks. A
   scheduled run between the loss and the restore would otherwise replace what the restore needs.
"""

from collections.abc import Collection
from typing import Any

import msgspec

from cluster.backup.format.manifest import Manifest
from kvnode.config.overrides import DEFAULT_BY_KEY, KIND_BY_KEY
from kvnode.topology.settings import COPIES_KEY
from kvnode.views.backup import BackupClusterInfo, ClusterConfiguration


class Difference(msgspec.Struct, frozen=True):
    """A setting, or a region's members or copies, in which a cluster differs from a backup."""

    name: str
    backup: Any
    cluster: Any
    #: Why the backup's value is not applied; empty if it can be.
    reason: str = ""


def compare_settings(
    saved: ClusterConfiguration, current: ClusterConfiguration
) -> list[Difference]:
    """Return the settings that differ, each with any reason to leave it alone (rule 1)."""
    old, new = DEFAULT_BY_KEY | saved.settings, DEFAULT_BY_KEY | current.settings
    return [
        Difference(key, value, new.get(key), _reason_to_keep(key, saved, current))
        for key, value in old.items()
        if value != new.get(key)
    ]


def _reason_to_keep(key: str, saved: ClusterConfiguration, current: ClusterConfiguration) -> str:
    is_chosen_in_file = key in current.settings and key not in saved.overridden
    reasons = {
        "this release has no such setting": key not in KIND_BY_KEY,
        "it is fixed when a cluster is created": KIND_BY_KEY.get(key) == "fixed",
        "it comes from the Helm values": key in current.pinned,
        "it is set only in the nodes' files": KIND_BY_KEY.get(key) == "per-node",
        "it was set for this cluster": key in current.overridden or is_chosen_in_file,
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


def compare_layouts(saved: ClusterConfiguration, current: ClusterConfiguration) -> list[Difference]:
    """Return the differences in the regions' members, weights and copies."""

    def describe(configuration: ClusterConfiguration, region: str) -> dict[str, object]:
        members = sorted(
            node.id if node.weight == 1 else f"{node.id} (weight {node.weight:g})"
            for node in configuration.members
            if node.region == region
        )
        return {"members": members, "copies": configuration.copies.get(region, 0)}

    return [
        Difference(f"{name} of region {region}", old[name], new[name])
        for region in saved.copies | current.copies
        for old, new in [(describe(saved, region), describe(current, region))]
        for name in old
        if old[name] != new[name]
    ]


def _is_on_same_hosts(saved: ClusterConfiguration, current: ClusterConfiguration) -> bool:
    """Return whether every current member has the name and address that it had at the backup."""
    places = {(node.id, node.region, node.host, node.ports) for node in saved.members}
    return all((node.id, node.region, node.host, node.ports) in places for node in current.members)


def should_restore_layout(
    saved: ClusterConfiguration, current: ClusterConfiguration, known_nodes: Collection[str]
) -> bool:
    """Return whether a cluster with the backup's id is the backed-up one on empty disks (rule 2).

    Args:
        known_nodes: The ids of the cluster's members, and of the nodes in the operator's file.
    """
    if COPIES_KEY in current.pinned or saved.initial_copies != current.initial_copies:
        return False
    if saved.authority != current.authority and saved.ca_generation >= current.ca_generation:
        return False
    return _is_on_same_hosts(saved, current) or all(
        node.id in known_nodes for node in saved.members
    )


def has_other_configuration(manifest: Manifest, cluster: BackupClusterInfo) -> bool:
    current = cluster.configuration
    return current is not None and manifest.configuration not in (None, current)


def has_lost_configuration(manifest: Manifest, cluster: BackupClusterInfo) -> bool:
    """Return whether a cluster's configuration differs because it has lost its disks (rule 3)."""
    # Each complete run is recorded in the cluster, and so is a restore.
    was_recorded = any(layer.is_complete for layer in manifest.layers)
    return (
        was_recorded and not cluster.knows_a_backup and has_other_configuration(manifest, cluster)
    )


def clock_skew_max_ms(cluster: BackupClusterInfo) -> int:
    """Return the cluster's limit on clock skew, or the default if it reports no settings."""
    settings = DEFAULT_BY_KEY | (cluster.configuration.settings if cluster.configuration else {})
    return round(1000 * msgspec.convert(settings["lifecycle.clock_skew_max_s"], float))
