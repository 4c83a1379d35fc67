"""``CatchUp`` repairs a replica that may have missed writes, and tracks where it is still behind.

Reads of a partition that is *behind* are confirmed with a peer (``kvnode.coordinator.read``). These
rules notice most missed writes, and are all that protects a read at level ``one``, or any read from
a delete at that level. A safe read also needs a lease (``kvnode.services.repair.lease_holder``).

Rules
-----
1. A replica may have missed writes if its process has just started, or was paused
   (``kvnode.replica.pauses``). The same holds once it has lost its connections to half of a
   partition's replicas. Losing fewer does not count, or one node's restart would slow down the
   reads of all the others.
2. The replica has caught up with a peer once a later anti-entropy repair with that peer is
   complete. Delivered hints prove nothing, because a hint can be lost, or wait on a node that is
   down. Only peers in this region count, because they receive the writes of the other regions too.
3. A partition is behind while this node is connected to a replica with which it has not caught up.
   A replica that is down can confirm no read, so it counts only when it returns. Just after a long
   pause, all replicas count, because they may be about to reconnect.
4. A coordinator skips this node until the two are connected. So the repairs start again whenever a
   peer connects soon after a start or a pause. After a start, all partitions are also behind until
   each node of the region has connected, or has turned out to be unreachable.
5. A peer that other nodes can reach, but this node cannot, skips this node in all its writes. So
   all partitions are behind for as long as that lasts, and the repairs start afterwards. They also
   start after a break that is too short to ask the other nodes, or that only the peer has noticed.
6. The same holds while this node's disk is full, and after it has rejected a delete.
7. Reads see only durable changes. So the replica steps aside during a long commit, which may have
   deletes that no coordinator has waited for, such as those of an erasure.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from math import inf
from typing import Final

from kvnode.replica.pauses import RECONNECT_WINDOW_S
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.repair.lease_holder import LeaseHolder
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import NodeId, PartitionId

#: Short enough that a timer which fires a little late is not mistaken for a pause.
_INTERVAL_S: Final = 0.25
#: Such a commit is noticed before a delete stops waiting for it (``PROBE_TIMEOUT_S``).
_LONG_COMMIT_S: Final = 0.3
#: During a longer break, this node learns whether the other nodes can still reach the peer.
_SHORT_BREAK_S: Final = 1.0


class CatchUp(ServiceBase):
    """Requests the repairs that this node needs after a start, a pause or a network partition.

    Args:
        unreachable_peers: Returns the peers that only other nodes can reach (rule 5).
    """

    name = "catch-up"
    interval_s = _INTERVAL_S

    def __init__(
        self,
        context: ServiceContext,
        ledger: RepairLedger,
        unreachable_peers: Callable[[], Sequence[NodeId]],
    ) -> None:
        super().__init__(context)
        self._ledger = ledger
        self.lease_holder = LeaseHolder(context, ledger)
        self._unreachable_peers = unreachable_peers
        #: Whether writes may be passing this replica by right now (rules 5 and 6).
        self._is_missing_writes = False
        self._pauses = self._states.pauses
        #: For each peer and partition that awaits a repair, the sequence number of the last repair
        #: that is too early to count.
        self._awaited: dict[NodeId, dict[PartitionId, int]] = {}
        self._rejoining_until_s = 0.0
        #: For each peer, until when a new link means a short break. It is inf while the peer is
        #: connected, because a link is replaced only if the peer has lost the old one.
        self._short_break_until_s: dict[NodeId, float] = {}

    def start(self) -> None:
        """Assume that writes were missed. Call this just before the node connects to its peers."""
        self._pauses.watch_for_pauses(self._on_pause)
        self._states.on_missed_delete = self._on_missed_delete
        self._rejoin()

    def _on_missed_delete(self) -> None:
        self.lease_holder.forget_terms()
        if not self._is_missing_writes:
            self._is_missing_writes = True
            self._update_behind()

    def _on_pause(self, paused_s: float) -> None:
        self._log.info("node.resumed", paused_s=round(paused_s, 3))
        self._rejoin()

    def _rejoin(self) -> None:
        self._rejoining_until_s = self._clock.monotonic_with_suspend_s() + RECONNECT_WINDOW_S
        self._await_repairs(self._rings.partitions_of(self._node))

    def peer_connection_changed(self, peer: NodeId, *, connected: bool, was_idle: bool) -> None:
        """Update which partitions are behind, after a peer has connected or disconnected.

        ``was_idle`` means that the link was closed only because neither node needed it.
        """
        if self._rings.region_of[peer] != self._region:
            return
        owned, now_s = self._rings.partitions_of(self._node), self._clock.monotonic_with_suspend_s()
        was_short_break = not was_idle and now_s < self._short_break_until_s.get(peer, -inf)
        self._short_break_until_s[peer] = inf if connected else now_s + _SHORT_BREAK_S
        if not connected:
            self._await_repairs(filter(self._is_cut_off, owned))
        elif was_short_break or now_s < self._rejoining_until_s:
            self._await_repairs(owned)
        else:
            self._update_behind()

    def _is_cut_off(self, partition: PartitionId) -> bool:
        peers = self._peers_of(partition)
        return 2 * sum(not self._transport.connected(peer) for peer in peers) > len(peers)

    def _peers_of(self, partition: PartitionId) -> list[NodeId]:
        replicas = self._rings.by_region[self._region].replicas_counted_in_quorum(partition)
        return [replica for replica in replicas if replica != self._node]

    def _await_repairs(self, partitions: Iterable[PartitionId]) -> None:
        since = self._ledger.latest_attempt_number
        for partition in partitions:
            for peer in self._peers_of(partition):
                self._awaited.setdefault(peer, {})[partition] = since
        self._update_behind()

    def _update_behind(self) -> None:
        if self._is_missing_writes or self._awaits_first_links():
            self._states.behind = frozenset(self._rings.partitions_of(self._node))
            return
        is_reconnecting = self._pauses.is_reconnecting()
        by_peer = (
            partitions
            for peer, partitions in self._awaited.items()
            if is_reconnecting or self._transport.connected(peer)
        )
        self._states.behind = frozenset(chain.from_iterable(by_peer))

    def _awaits_first_links(self) -> bool:
        return self._region in map(self._rings.region_of.get, self._transport.untried_peers())

    async def run_once(self) -> RunOutcome:
        self._pauses.check_for_pause()
        self._check_for_missed_writes()
        if self._disk.running_commit_s() >= _LONG_COMMIT_S and not self._states.aside_count:
            self._states.step_aside(is_requested=False)
        for peer in filter(self._transport.connected, self._awaited):
            self._request_missing_repairs(peer)
        self.lease_holder.check()
        was_behind = bool(self._states.behind)
        self._update_behind()
        if was_behind and not self._states.behind:
            self._log.info("node.caught_up")
        return RunOutcome.IDLE

    def _check_for_missed_writes(self) -> None:
        was_missing = self._is_missing_writes
        self._is_missing_writes = self._disk.out_of_space or bool(self._unreachable_peers())
        if was_missing and not self._is_missing_writes:
            self._await_repairs(self._rings.partitions_of(self._node))

    def _request_missing_repairs(self, peer: NodeId) -> None:
        """Stop waiting for the repairs with a peer that are done, and request the others."""
        awaited, ring = self._awaited[peer], self._rings.by_region[self._region]
        for partition, since in list(awaited.items()):
            replicas = ring.replicas_counted_in_quorum(partition)
            is_shared = peer in replicas and self._states.owns(partition)
            if is_shared and not self._ledger.was_repaired_since(partition, peer, since):
                self._ledger.request_repair(partition, peer)
            else:
                del awaited[partition]
