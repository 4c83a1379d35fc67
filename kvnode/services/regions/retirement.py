"""``RegionRetirement`` takes a region out of the cluster, and loses none of its writes or secrets.

    stage     its clients                       its votes       takes of which it is the home
    --------  --------------------------------  --------------  -----------------------------
    DRAINING  are served, but told to move on   are needed      need it alone
    CLOSED    are rejected                      are needed      need every region
    RELEASED  are rejected                      are not needed  need every other region
    LEFT      are rejected; its nodes are cut off, and erase their data

The stages are counters (``kvnode.state.region_states``), so a retirement continues after any crash.

Rules
-----
1. A node has *settled* in a stage once every node knows that stage, and all earlier requests have
   ended. So concurrent takes are at most one stage apart, and their majorities overlap.
2. A node has finished DRAINING when it has settled, and load balancers have had time to react.
3. A node has finished CLOSED when it has settled, and the others have all that it knows. It first
   waits for its open votes and its stale copies, which may still become writes, and offers its
   erasure orders. It then has every partition repaired with every other region, which includes all
   hints (``kvnode.services.regions.repair``), and empties its outbox.
4. A stage ends only once all nodes of the region have finished it, with the same counters and
   layouts. No other region may be returning, and one must serve and not be retiring itself.
5. Only the region's first member starts, advances and cancels the retirement. So a region cannot
   serve clients again while it is being released.
6. The other regions end RELEASED themselves, once their requests that needed the region have ended.
"""

import asyncio
from collections.abc import Callable, Mapping
from hashlib import blake2b
from math import inf
from typing import Final

import msgspec

from kvnode.errors import AdminRequestRefused
from kvnode.replica.quarantine import QuarantineState
from kvnode.rpc.connection import Handler, Responder, RpcFailure
from kvnode.rpc.dispatch import route
from kvnode.rpc.operations import Op
from kvnode.rpc.region_messages import RetirementProgress
from kvnode.rpc.schema import Empty
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.membership.upgrade import RollingUpgrade
from kvnode.services.regions.gone_region_tracker import GoneRegionTracker
from kvnode.services.service import RunOutcome, Sleeper
from kvnode.topology.formats import CHANGED_REGIONS_FORMAT
from kvnode.topology.ids import NodeId
from kvnode.views.formatting import format_count, format_list
from kvnode.views.regions import RetirementStage

_NEXT_STAGE: Final = {
    RetirementStage.DRAINING: RetirementStage.CLOSED,
    RetirementStage.CLOSED: RetirementStage.RELEASED,
}


class _Progress(msgspec.Struct):
    """This node's work for one digest of the counters and layouts."""

    membership: bytes = b""
    remaining_work: str = "to start this stage"
    #: When every node was first seen to know the counters, by ``Clock.monotonic_s``.
    informed_at_s: float = inf
    #: The keys with a vote from before this node settled; None until then.
    voted_ids: set[bytes] | None = None
    is_repair_scheduled: bool = False


class RegionRetirement(ServiceBase):
    """Does this node's part in the retirement of its own region, or of another.

    Args:
        request_duration_max_s: Returns the time within which every request ends.
        has_offered_orders_to: Returns whether a peer has all of this node's erasure orders.
    """

    name = "retirement"
    interval_s = 0.5

    def __init__(
        self,
        context: ServiceContext,
        tracker: GoneRegionTracker,
        upgrade: RollingUpgrade,
        request_duration_max_s: Callable[[], float],
        has_offered_orders_to: Callable[[NodeId], bool],
    ) -> None:
        super().__init__(context)
        self._tracker, self._upgrade = tracker, upgrade
        self._request_duration_max_s = request_duration_max_s
        self._has_offered_orders_to = has_offered_orders_to
        self._region_states = context.node_state.region_states
        self._progress = _Progress()
        #: On the first member, what each node had yet to do at the last poll.
        self.waits: dict[str, str] = {}
        self._released_at_s: dict[str, float] = {}
        self._sleeper = Sleeper()

    def region_states_changed(self) -> None:
        self._sleeper.wake()

    async def begin(self, region: str) -> None:
        """Start a region's retirement, and return once that is durable. A repeat has no effect.

        Raises AdminRequestRefused, and has changed nothing then.
        """
        states = self._region_states
        if states.retirement_stage_of(region) is RetirementStage.NONE:
            self._require_may_begin(region)
            await self._upgrade.require_support_of(CHANGED_REGIONS_FORMAT, "retiring a region")
            await self._require_ready_successor()
        if states.retirement_stage_of(region) is RetirementStage.NONE:
            self._require_may_begin(region)
            self._upgrade.raise_format(CHANGED_REGIONS_FORMAT, source="an operator")
            self._announce(region, RetirementStage.DRAINING, states.counters_that_list_founders())
        await self._disk.wait_until_durable()

    def cancel(self, region: str) -> None:
        """Let a region that is not released yet serve again. Raises AdminRequestRefused."""
        self._require_first_member_of(region)
        if self._region_states.is_released(region):
            raise AdminRequestRefused(f"region {region} has left the cluster, which is final")
        self._announce(region, RetirementStage.NONE)

    def forget(self, region: str) -> None:
        """Remove a listed region that is declared gone. Raises AdminRequestRefused."""
        states = self._region_states
        if region == self._region or not states.is_declared_gone(region):
            raise AdminRequestRefused(f"region {region} is not declared gone for {self._node}")
        # Any other region is forgotten by removing it from the files.
        if states.listing_of(region):
            self._announce(region, RetirementStage.LEFT)

    def _require_first_member_of(self, region: str) -> None:
        if region not in self._rings.layouts:
            known = ", ".join(self._rings.layouts)
            raise AdminRequestRefused(f"there is no region {region}; the regions are {known}")
        if self._node != (first := self._rings.layouts[region].ids[0]):
            raise AdminRequestRefused(
                f"only {first} can start or cancel the retirement of region {region}; send the "
                f"request to {first}"
            )

    def _require_may_begin(self, region: str) -> None:
        self._require_first_member_of(region)
        if problem := self._region_states.describe_own_problem():
            raise AdminRequestRefused(f"{problem}, so it cannot retire")
        if self._disk.out_of_space:
            raise AdminRequestRefused(f"the disk of {self._node} is full: free space on it first")
        if obstacle := self._find_obstacle():
            raise AdminRequestRefused(f"region {region} cannot retire yet: it needs {obstacle}")

    async def _require_ready_successor(self) -> None:
        """Raise AdminRequestRefused unless load balancers have a region to move the clients to."""
        for region in self._region_states.successors_of(self._region):
            nodes = self._rings.nodes_of(region)
            states = await self._requester.send_all(nodes, Op.CATCH_UP, Empty())
            if not any(isinstance(state, RpcFailure) or state.is_returning for _, state in states):
                return
        raise AdminRequestRefused(
            f"region {self._region} cannot retire yet: no other region is ready for its clients; "
            "wait until `stele status` shows one"
        )

    def _announce(
        self, region: str, stage: RetirementStage, counters: Mapping[str, int] | None = None
    ) -> None:
        self._log.info("region.retiring", region=region, stage=stage.value)
        self._tracker.announce(
            {**(counters or {}), **self._region_states.counters_for_stage(region, stage)}
        )

    def _find_obstacle(self) -> str:
        """Return what rule 4 lacks in the regions, or ""."""
        states = self._region_states
        if returning := states.returning_regions:
            return f"region {returning[0]} to finish its rebuild"
        if not states.successors_of(self._region):
            return "another region that serves, and is not retiring"
        if not self._rings.layouts[self._region].is_stable:
            return "its rebalancing to finish"
        return ""

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        states = self._region_states
        self._dismiss_released_regions()
        stage = states.retirement_stage_of(self._region)
        if stage in _NEXT_STAGE and not states.is_own_region_gone:
            await self._do_own_work(stage)
            if self._node == self._rings.layouts[self._region].ids[0]:
                await self._advance_if_all_have_finished()
        else:
            self.waits = {}
        return RunOutcome.IDLE if states.retiring_regions else self._sleeper.sleep()

    def _dismiss_released_regions(self) -> None:
        """Apply rule 6."""
        states, now_s = self._region_states, self._clock.monotonic_s()
        for region, stage in states.retiring_regions.items():
            if stage is RetirementStage.RELEASED and self._region in states.successors_of(region):
                since_s = self._released_at_s.setdefault(region, now_s)
                if now_s >= since_s + self._request_duration_max_s():
                    self._announce(region, RetirementStage.LEFT)

    def _membership(self) -> bytes:
        counters = sorted(self._region_states.state_counters.items())
        active = self._region, *self._region_states.other_active_regions
        versions = sorted(each for each in self._rings.layout_versions if each[0] in active)
        return blake2b(msgspec.msgpack.encode((counters, versions)), digest_size=8).digest()

    async def _do_own_work(self, stage: RetirementStage) -> None:
        if (membership := self._membership()) != self._progress.membership:
            self._progress = _Progress(membership)
            # After a crash, this node must not serve as it did in an earlier stage.
            await self._disk.wait_until_durable()
            return
        progress = self._progress
        progress.remaining_work = (
            self._find_obstacle()
            or self._settle(progress, stage)
            or (self._hand_over(progress) if stage is RetirementStage.CLOSED else "")
        )

    def _settle(self, progress: _Progress, stage: RetirementStage) -> str:
        """Return what rules 1 and 2 still need, or ""."""
        now_s = self._clock.monotonic_s()
        if progress.informed_at_s == inf:
            if uninformed := self._tracker.nodes_with_outdated_region_states:
                return f"{format_list(uninformed)} to learn of the retirement"
            progress.informed_at_s = now_s
        wait_s = self._request_duration_max_s()
        if stage is RetirementStage.DRAINING:
            wait_s += self._settings.edge.drain_s
        return "its last requests to end" if now_s < progress.informed_at_s + wait_s else ""

    def _hand_over(self, progress: _Progress) -> str:
        """Return what rule 3 still needs, or ""."""
        replica, outbox = self._replica, self._replica.outbox
        if not progress.is_repair_scheduled:
            if remaining := self._describe_future_writes(progress):
                return remaining
            outbox.schedule_full_repair()
            progress.is_repair_scheduled = True
        if count := sum(len(outbox.pending_repairs(region)) for region in outbox.regions):
            return f"{format_count(count, 'partition')} to be compared with the other regions"
        if count := sum(map(outbox.backlog_count, outbox.regions)):
            return f"{format_count(count, 'write')} to be shipped"
        is_confirmed = not replica.states.probation.started_at_s and all(
            map(replica.states.is_trusted, self._rings.partitions_of(self._node))
        )
        return "" if is_confirmed else "its disk to be confirmed or rebuilt"

    def _describe_future_writes(self, progress: _Progress) -> str:
        """Describe what no repair would carry to the other regions yet, or return ""."""
        replica = self._replica
        if progress.voted_ids is None:
            progress.voted_ids = set(replica.votes.open)
        progress.voted_ids.intersection_update(replica.votes.open)
        if count := len(progress.voted_ids):
            return f"{format_count(count, 'election')} to end"
        if count := replica.quarantine.counts[QuarantineState.AWAITING_CHECK]:
            return f"{format_count(count, 'quarantined record')} to be checked"
        region_of = self._rings.region_of
        others = [node for node in self._active_members() if region_of[node] != self._region]
        if lacking := [node for node in others if not self._has_offered_orders_to(node)]:
            return f"{format_list(lacking)} to get its erasure orders"
        return ""

    async def _advance_if_all_have_finished(self) -> None:
        """Apply rule 4."""
        membership = self._membership()
        peers = [node for node in self._rings.nodes_of(self._region) if node != self._node]
        responses = dict(await self._requester.send_all(peers, Op.RETIREMENT, Empty()))
        if membership != self._membership():
            return
        waits = {
            node: _describe_wait(response, membership)
            for node, response in ({self._node: self._report()} | responses).items()
        }
        self.waits = {node: wait for node, wait in waits.items() if wait}
        if not self.waits:
            stage = self._region_states.retirement_stage_of(self._region)
            self._announce(self._region, _NEXT_STAGE[stage])

    def _report(self) -> RetirementProgress:
        return RetirementProgress(self._progress.membership, self._progress.remaining_work)

    def handlers(self) -> Mapping[int, Handler]:
        return route(Op.RETIREMENT, self._handle_query)

    def _handle_query(
        self, connection: Responder[RetirementProgress], request_id: int, _: float, _request: Empty
    ) -> None:
        connection.reply(request_id, self._report(), 128)


def _describe_wait(response: RetirementProgress | RpcFailure, membership: bytes) -> str:
    if isinstance(response, RpcFailure):
        return "to be reachable"
    return response.remaining_work if response.membership == membership else "to start this stage"
