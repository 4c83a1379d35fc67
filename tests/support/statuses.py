"""Builds the status reports that nodes give to operators."""

from kvnode.views.nodes import NodeStatus, RingSummary, StorageState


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
    }
    return NodeStatus(node=node.id, region=node.region, zone=node.zone, **well | said)
