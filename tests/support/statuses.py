"""Builds the status reports and snapshots that nodes give to operators."""

from kvnode.views import nodes
from kvnode.views.node_keys import NodeKeysView
from kvnode.views.nodes import NodeStatus, RingSummary, StorageState
from kvnode.views.rates import Traffic


def status_of(node, **said):
    """Return the status of a healthy node, with the given fields overridden."""
    well = {
        "version": "1",
        "incarnation": 1,
        "ready": True,
        "reasons": [],
        "ring": RingSummary(1, 256, 256),
        "members": [],
        "hints": {},
        "storage": StorageState(1 << 40, disk_low=False),
        "backup_age_s": None,
        "backup_encrypted": False,
        "findings": [],
        "disconnected_s_by_peer": {},
        "node_keys": NodeKeysView(True, [], 0, True),
    }
    return NodeStatus(node=node.id, region=node.region, zone=node.zone, **well | said)


def snapshot_of(status):
    lifecycle = nodes.RecordLifecycleView(
        removed_but_still_served_count=0,
        blocked_purges=[],
        unpurgeable_partition_count=0,
        fenced_partitions=[],
        repair_progress_by_peer={"a2": nodes.RepairProgress(1.0, 0, 256)},
        scrub={},
        uptime_s=1000.0,
    )
    return nodes.NodeStatusSnapshot(
        status,
        nodes.HintedHandoffView({}, {}),
        lifecycle,
        nodes.QuarantineView(0, 0),
        Traffic(),
        [],
        [],
    )
