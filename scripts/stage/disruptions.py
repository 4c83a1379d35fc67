"""Decides when faults allow a read at level ``one`` to miss a removal. It does no IO.

Rules
-----
1. A removal is visible through every node of its region while the network is healthy and at most
   one node is faulty (``docs/guarantees.md``, "Visibility").
2. If a majority has stored the removal, only the faults during the read matter.
3. A removal below a majority may have a single copy. So rule 1 must have held since the removal
   was sent, and no node may have failed since.
4. A fault counts for RECOVERY_S beyond its end, because nodes must notice it and reconnect.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from scripts.stage.workload.history import Operation, Quorum

RECOVERY_S: Final = 5.0


class Disruption(NamedTuple):
    """A fault that has happened. Its times are those of the history."""

    from_s: float
    until_s: float
    #: The nodes whose process or disk was faulty. Empty for a fault of the network.
    nodes: tuple[str, ...] = ()
    #: Whether those nodes may have lost their records.
    destroys_disk: bool = False

    def counts_during(self, from_s: float, until_s: float) -> bool:
        return self.from_s < until_s and from_s < self.until_s + RECOVERY_S


def may_hide(disruptions: Iterable[Disruption], removal: Operation, read: Operation) -> bool:
    """Whether faults allow a read to miss an earlier removal in its region."""
    is_weak = removal.quorum is Quorum.WEAK
    since_s = removal.started_s if is_weak else read.started_s
    met = [fault for fault in disruptions if fault.counts_during(since_s, read.ended_s)]
    return (
        any(not fault.nodes for fault in met)
        or len({node for fault in met for node in fault.nodes}) > 1
        or (is_weak and any(fault.from_s > since_s for fault in met))
    )
