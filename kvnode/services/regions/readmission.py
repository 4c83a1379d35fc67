"""``Readmission`` takes a region that was added or declared back through the stages of a return.

A region that is being rebuilt cannot vote, so the others do not wait for it, as Raft does not wait
for a learner. Its nodes announce each further stage (``kvnode.state.region_states``, rule 3).

    stage        the other regions        the region itself
    -----------  -----------------------  -----------------
    REBUILDING   serve without it         serves no client
    CATCHING_UP  need its majority again  serves no client
    SERVING      need its majority        serves clients

Rules
-----
1. The region leaves a stage once a majority of the replicas of every partition has finished it.
2. A node has finished REBUILDING when it may vote in all its partitions.
3. Requests that left the region out may be missing there. So a node has finished CATCHING_UP when
   it has repaired each partition with a majority of the replicas in every other active region.
4. Such a repair counts only if it starts TAKE_TIMEOUT_MAX_S after its peer has learned of the
   stage. A peer passes the stage on before any response, so by then every take and election that
   reached it without knowing the stage has ended.

Source: Ongaro, "Consensus: Bridging Theory and Practice" (2014), section 4.2.1.
"""

from collections.abc import Collection, Mapping

from kvnode.rpc.connection import Handler, Responder, RpcFailure
from kvnode.rpc.dispatch import route
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import ReturnProgress
from kvnode.rpc.schema import Empty
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.regions.gone_region_tracker import GoneRegionTracker
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.repair.probation import IN_FLIGHT_READ_ONCE_WAIT_S
from kvnode.services.service import RunOutcome
from kvnode.state.region_states import ReturnStage
from kvnode.topology.ids import NodeId, PartitionId


class Readmission(ServiceBase):
    """Decides when this node's region votes and serves, after it was added or declared back."""

    name = "readmission"
    interval_s = 1.0

    def __init__(
        self, context: ServiceContext, ledger: RepairLedger, tracker: GoneRegionTracker
    ) -> None:
        super().__init__(context)
        self._ledger, self._tracker = ledger, tracker
        self._region_states = context.node_state.region_states
        #: The return counter of the stage to which the fields below belong.
        self._counter = 0
        #: The return counter of the latest stage that this node has finished.
        self._finished_counter = 0
        #: When each peer was first seen to know the stage, by ``Clock.monotonic_s``.
        self._informed_at_s: dict[NodeId, float] = {}
        #: For each peer, the last repair that is too early to count (rule 4).
        self._last_early_repair: dict[NodeId, int] = {}

    async def run_once(self) -> RunOutcome:
        states, region = self._region_states, self._region
        stage, counter = states.return_stage_of(region), states.return_counter_of(region)
        if stage is ReturnStage.SERVING:
            return RunOutcome.IDLE
        if counter != self._counter:
            self._counter, self._informed_at_s, self._last_early_repair = counter, {}, {}
        if self._is_rebuilt() and (stage is ReturnStage.REBUILDING or self._has_caught_up()):
            self._finished_counter = counter
            finished = await self._nodes_that_finished(counter)
            if self._is_majority_everywhere(finished):
                self._tracker.finish_return_stage(counter)
        return RunOutcome.IDLE

    def _is_rebuilt(self) -> bool:
        return all(map(self._states.may_vote, self._rings.partitions_of(self._node)))

    def _has_caught_up(self) -> bool:
        """Return whether rule 3 holds, and request the repairs that it lacks."""
        is_complete = True
        for region in self._region_states.other_active_regions:
            self._note_informed_peers(region)
            for partition in self._rings.partitions_of(self._node):
                is_complete &= self._repair_with_majority(region, partition)
        return is_complete

    def _note_informed_peers(self, region: str) -> None:
        now_s = self._clock.monotonic_s()
        for peer in filter(
            self._tracker.peer_agrees_on_region_states, self._rings.nodes_of(region)
        ):
            if now_s >= self._informed_at_s.setdefault(peer, now_s) + IN_FLIGHT_READ_ONCE_WAIT_S:
                self._last_early_repair.setdefault(peer, self._ledger.latest_attempt_number)

    def _repair_with_majority(self, region: str, partition: PartitionId) -> bool:
        """Return whether a partition was repaired with a region, or else request the repairs."""
        ring, early = self._rings.by_region[region], self._last_early_repair
        missing = [
            peer
            for peer in ring.replicas_counted_in_quorum(partition)
            if peer not in early
            or not self._ledger.was_repaired_since(partition, peer, early[peer])
        ]
        if len(missing) <= len(ring.replicas_serving_reads(partition)) // 2:
            return True
        for peer in filter(early.__contains__, missing):
            self._ledger.request_repair(partition, peer)
        return False

    async def _nodes_that_finished(self, counter: int) -> set[NodeId]:
        peers = [peer for peer in self._rings.nodes_of(self._region) if peer != self._node]
        responses = await self._requester.send_all(peers, Op.READMISSION, Empty())
        return {self._node} | {
            peer
            for peer, response in responses
            if not isinstance(response, RpcFailure) and response.finished_counter == counter
        }

    def _is_majority_everywhere(self, nodes: Collection[NodeId]) -> bool:
        ring = self._rings.by_region[self._region]
        replica_sets = (
            ring.replicas_counted_in_quorum(PartitionId(partition))
            for partition in range(ring.partitions)
        )
        return all(
            2 * sum(replica in nodes for replica in replicas) > len(replicas)
            for replicas in replica_sets
        )

    def handlers(self) -> Mapping[int, Handler]:
        return route(Op.READMISSION, self._handle_query)

    def _handle_query(
        self, connection: Responder[ReturnProgress], request_id: int, _: float, _request: Empty
    ) -> None:
        connection.reply(request_id, ReturnProgress(self._finished_counter), 9)
