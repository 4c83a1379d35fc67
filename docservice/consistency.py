"""Converts a request's consistency level to read and write quorum sizes."""

from collections.abc import Mapping
from typing import Final

import msgspec

from docservice.client.model import Consistency
from kvnode.errors import StoreError
from kvnode.store import ReadOptions, WriteOptions
from kvnode.topology.settings import Quorum, ReplicationSettings, resolve_quorum

#: The quorum that each consistency level requires. ``each_quorum`` requires it in every region; the
#: other levels require it only in the region that received the request.
QUORUM_BY_CONSISTENCY_LEVEL: Final[Mapping[Consistency, Quorum]] = {
    "one": "one",
    "two": 2,
    "quorum": "quorum",
    "all": "all",
    "local_quorum": "quorum",
    "each_quorum": "quorum",
}


class InvalidConsistency(StoreError):
    """The requested quorum is not between 1 and the replication factor."""

    code = "invalid-consistency"


class Quorums(msgspec.Struct, frozen=True):
    """A request's read options and write options, each with its number of required replicas."""

    read: ReadOptions
    write: WriteOptions


def consistency_to_quorums(
    defaults: ReplicationSettings,
    consistency: Consistency | None = None,
    r: Quorum | None = None,
    w: Quorum | None = None,
    sloppy: bool | None = None,
) -> Quorums:
    """Convert a request's consistency parameters to quorum sizes. Raises InvalidConsistency.

    The cluster's default applies to each parameter that is None.

    Args:
        consistency: The level for both reads and writes. It overrides ``r`` and ``w``.
        r, w: The read quorum and the write quorum.
        sloppy: Whether fallback nodes may count toward the quorum in place of unavailable replicas.
    """
    if consistency is not None:
        r = w = QUORUM_BY_CONSISTENCY_LEVEL[consistency]
    read_count = resolve_quorum(defaults.read_quorum if r is None else r, defaults.copies)
    write_count = resolve_quorum(defaults.write_quorum if w is None else w, defaults.copies)
    if not (1 <= read_count <= defaults.copies and 1 <= write_count <= defaults.copies):
        raise InvalidConsistency(
            f"the read quorum is {read_count} and the write quorum is {write_count}; both must be "
            f"from 1 to {defaults.copies}, the replication factor of this cluster"
        )
    each_region = consistency == "each_quorum"
    # Fallback nodes don't count toward a quorum in each region.
    sloppy = (defaults.sloppy if sloppy is None else sloppy) and not each_region
    return Quorums(
        ReadOptions(read_count, sloppy, each_region), WriteOptions(write_count, sloppy, each_region)
    )
