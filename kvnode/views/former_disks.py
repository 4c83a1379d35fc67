"""The disks that have stopped being part of the cluster, and may still hold documents."""

from collections.abc import Iterable
from typing import Final

import msgspec

from kvnode.views.erasure import UnwipedNode

#: How a disk can leave the cluster. The names are stored, and are part of the admin API.
LEFT: Final = "left"
REPLACED: Final = "replaced"
COPIED: Final = "copied"
GONE: Final = "gone"
INHERITED: Final = "inherited"
RETIRED: Final = "retired"
_REASON_BY_CAUSE: Final = {
    LEFT: "it left the cluster without erasing all its files",
    REPLACED: "its disk was replaced, emptied or rolled back",
    COPIED: "it runs on a copy of its files, and the original may remain",
    GONE: "its region was declared gone",
    INHERITED: "it was not known to be wiped when the restored backup was taken",
    RETIRED: "its region has retired, and it has not erased all its files",
}
FORMER_DISK_KEY_PREFIX: Final = b"w"
REMAINS_BYTES_MAX: Final = 253
#: The ``remains`` of a record that was closed because its region is back, and not by an operator.
RETURNED: Final = "its region has returned"


class FormerDisk(msgspec.Struct, frozen=True):
    """A disk that a node has stopped using."""

    node: str
    region: str
    cause: str
    #: Orders the disks with the same node and cause: a layout's epoch, a node's incarnation, or a
    #: region's state counter. A region retires only once, so that cause has the number 0.
    number: int
    #: What a leaving node could not erase; empty if it did not report that.
    remains: str = ""
    #: When the disk was erased, or an operator confirmed that. 0 while it may hold content.
    wiped_at_s: int = 0

    @property
    def reason(self) -> str:
        reason = _REASON_BY_CAUSE.get(self.cause, self.cause)
        return f"{reason}: {self.remains}" if self.remains else reason


class FormerDisksView(msgspec.Struct):
    """Response to ``GET /admin/former-disks`` and ``POST /admin/nodes/ID/wiped``."""

    disks: list[FormerDisk]


def encode_former_disk(disk: FormerDisk) -> tuple[bytes, bytes]:
    """Return a disk's entry in the access registry (``kvnode.state.registry``)."""
    name = f"{disk.node}/{disk.region}/{disk.cause}/{disk.number}"
    # The cut may fall within a character.
    remains = disk.remains.encode(errors="replace")[:REMAINS_BYTES_MAX].decode(errors="ignore")
    return FORMER_DISK_KEY_PREFIX + name.encode(), disk.wiped_at_s.to_bytes(8) + remains.encode()


def unwiped_nodes(disks: Iterable[FormerDisk]) -> list[UnwipedNode]:
    """Return the nodes whose former disks may hold content, once for each reason."""
    unwiped = {(disk.node, disk.region, disk.reason) for disk in disks if not disk.wiped_at_s}
    return [UnwipedNode(*fields) for fields in sorted(unwiped)]


def last_departure(disks: Iterable[FormerDisk], node: str) -> FormerDisk | None:
    """Return the most advanced record of a node's latest departure, from several nodes' lists."""
    departures = [disk for disk in disks if (disk.node, disk.cause) == (node, LEFT)]
    return max(departures, key=lambda d: (d.number, d.wiped_at_s, d.remains), default=None)
