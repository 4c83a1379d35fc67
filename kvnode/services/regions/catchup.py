"""``RegionCatchUp`` keeps a region that returns from serving what the others have since changed.

While a region is away, its clients use another one. That region is then *ahead* of it, until its
queued writes have arrived. Meanwhile this node confirms reads and keyed creates with that region
(``kvnode.coordinator.regions``, rule 14), so a client may use the node at any time.

Rules
-----
1. A node is *returning*, and not ready, after a start or a long pause, and after it had no quorum
   or its region was declared gone and readmitted. The return ends once the watermark of every
   reachable region has passed it. No region waits for another to be ready, so a cold start cannot
   deadlock.
2. Load balancers need a moment to notice that a node is ready, and replication is asynchronous. So
   the other regions stay ahead until their watermarks have also passed that *handover*.
3. A region that is not connected is waited for only as long as it takes to reconnect.
4. A peer of this region that is not returning shows that only this node was away. This node then
   has nothing more to wait for than that peer has.
5. After a network partition, each side is ahead of the other. Both stay ready, or a load balancer
   would have no node left. If the other side is returning, this side has stayed, and is not behind.
6. A watermark stalls if one of its region's nodes is down or has a wrong clock. Anti-entropy repair
   with the replicas that are up then takes its place. If that stalls too, the return ends, but the
   other region stays ahead.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from math import inf
from typing import Final

import msgspec

from kvnode.replica.pauses import RECONNECT_WINDOW_S
from kvnode.replica.watermarks import Watermarks
from kvnode.rpc.connection import Handler, Responder, RpcFailure
from kvnode.rpc.dispatch import route
from kvnode.rpc.liveness import PROBE_TIMEOUT_S, SUSPECT_PEER_TIMEOUT_S
from kvnode.rpc.operations import Op
from kvnode.rpc.requests import Requester
from kvnode.rpc.response_types import CatchUpState
from kvnode.rpc.schema import Empty
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import Sleeper
from kvnode.topology.ids import NodeId
from kvnode.views.nodes import CATCHING_UP_REASON

#: Within this time, load balancers have polled a node, and requests in flight have been queued.
HANDOVER_S: Final = 3.0
#: After this long without progress, repairs replace the watermark (rule 6).
REPAIR_AFTER_STALL_S: Final = 5.0
#: After this long without progress, the node becomes ready (rule 6).
READY_AFTER_STALL_S: Final = 15.0
#: How many nodes of a region are queried for their state.
_QUERIED_NODES_MAX: Final = 3


class _Lag(msgspec.Struct):
    """What this region may lack of one other region's writes."""

    #: The writes until this time must arrive.
    until_s: float
    progress_at_s: float
    #: Whether a lost connection is the only reason to suspect that writes were missed (rule 5).
    is_only_cut_off: bool = False
    watermark_ms: int = 0
    #: The last repair that is too early to count, once repairs have been requested (rule 6).
    repairs_after: int | None = None
    missing_repairs: float = inf


class RegionCatchUp(ServiceBase):
    """Decides whether this node is returning, and which other regions are ahead of it.

    Times are readings of ``Clock.monotonic_with_suspend_s``.

    Args:
        has_quorum: Returns whether enough of this region's nodes are up for this node to be ready.
    """

    name = "region catch-up"
    interval_s = 0.25

    def __init__(
        self,
        context: ServiceContext,
        watermarks: Watermarks,
        ledger: RepairLedger,
        has_quorum: Callable[[], bool],
    ) -> None:
        super().__init__(context)
        self._watermarks = watermarks
        self._ledger = ledger
        self._has_quorum = has_quorum
        self._now_s = self._clock.monotonic_with_suspend_s
        self._requester = Requester(self._transport, self._clock, PROBE_TIMEOUT_S)
        self._sleeper = Sleeper()
        self._lags: dict[str, _Lag] = {}
        self._connected_regions: set[str] = set()
        self._is_in_service = False
        self._reconnecting_until_s = -inf
        #: No client has failed over from a node that has never served.
        self._needs_handover = context.incarnation.number > 1
        #: Changes whenever writes may have been missed again, which outdates the peers' responses.
        self._absence_count = 0

    def start(self) -> None:
        """Assume that writes were missed. Call this just before the node connects to its peers."""
        self._states.pauses.watch_for_pauses(self._on_pause)
        self._begin_return()
        self._reconnecting_until_s = self._now_s() + RECONNECT_WINDOW_S
        self._update()

    def _on_pause(self, paused_s: float) -> None:
        # After a shorter pause, a region lacks no more than replication lag would explain.
        if paused_s >= SUSPECT_PEER_TIMEOUT_S:
            self._begin_return()
            self._reconnecting_until_s = self._now_s() + RECONNECT_WINDOW_S
            self._needs_handover = True
            self._update()
            self._sleeper.wake()

    def peer_connection_changed(self) -> None:
        if self._watermarks.regions:
            self._update()
            self._sleeper.wake()

    def describe_return(self) -> str:
        """Return what this node is waiting for before it becomes ready, or "" if nothing."""
        if self._states.regions_to_consult():
            self._update()
        if not (self._states.is_returning and self._is_in_service):
            return ""
        waits = [self._describe_lag(region) for region in self._states.regions_ahead]
        return f"{CATCHING_UP_REASON} {' and '.join(waits)}" if waits else ""

    def _describe_lag(self, region: str) -> str:
        lag = self._lags[region]
        if region not in self._connected_regions:
            return f"region {region} (waiting for it to connect)"
        if 0 < lag.missing_repairs < inf:
            return f"region {region} (repairs left: {lag.missing_repairs})"
        if 0 < lag.watermark_ms < self._unix_ms_at(lag.until_s):
            left_s = (self._unix_ms_at(lag.until_s) - lag.watermark_ms) / 1000
            return f"region {region} ({left_s:.0f} s of its writes left)"
        return f"region {region}"

    def handlers(self) -> Mapping[int, Handler]:
        return route(Op.CATCH_UP, self._handle_state_query)

    def _handle_state_query(
        self, connection: Responder[CatchUpState], request_id: int, _: float, _request: Empty
    ) -> None:
        self._states.pauses.check_for_pause()
        unrepaired = [region for region, lag in self._lags.items() if lag.missing_repairs]
        state = CatchUpState(self._states.is_returning, list(self._lags), unrepaired)
        connection.reply(request_id, state, 64)

    def _begin_return(self) -> None:
        now_s, regions = self._now_s(), self._node_state.region_states.other_voting_regions
        self._lags = {region: _Lag(now_s, now_s) for region in regions}
        self._states.is_returning = bool(regions)
        self._absence_count += 1

    def _end_return(self) -> None:
        """Let this node become ready, and start the handover (rule 2)."""
        self._states.is_returning, now_s = False, self._now_s()
        if self._needs_handover:
            self._lags = {region: _Lag(now_s + HANDOVER_S, now_s) for region in self._lags}
        self._needs_handover = True

    def _update(self) -> None:
        """Follow the connections and this region's quorum, and publish the regions ahead."""
        region_states, now_s = self._node_state.region_states, self._now_s()
        was_in_service = self._is_in_service
        self._is_in_service = self._has_quorum() and not (
            region_states.is_own_region_gone or region_states.is_own_region_returning
        )
        if not (was_in_service and self._is_in_service):
            self._begin_return()
            if self._is_in_service:
                self._reconnecting_until_s = now_s + RECONNECT_WINDOW_S
        active, before = region_states.other_voting_regions, self._connected_regions
        self._connected_regions = {
            region
            for region in active
            if any(map(self._transport.connected, self._rings.nodes_of(region)))
        }
        self._lags = {region: lag for region, lag in self._lags.items() if region in active}
        for region in active:
            if region not in before or region not in self._connected_regions:
                self._on_cut_off(region, now_s)
        # While a region is ahead, reads take no fast path, and so reach the check of the return.
        is_waiting = region_states.is_own_region_returning or (
            self._states.is_returning and now_s < self._reconnecting_until_s
        )
        self._states.regions_ahead = [
            region for region in self._lags if is_waiting or region in self._connected_regions
        ]

    def _on_cut_off(self, region: str, now_s: float) -> None:
        """Record that a region has been disconnected until now."""
        lag = self._lags.get(region)
        if self._states.is_returning:
            self._lags[region] = _Lag(now_s, now_s)
        else:
            is_only_cut_off = lag is None or lag.is_only_cut_off
            self._lags[region] = _Lag(now_s + HANDOVER_S, now_s, is_only_cut_off)

    async def run_once(self) -> asyncio.Future[None]:
        self._update()
        if self._is_in_service and (self._states.is_returning or self._states.regions_ahead):
            absence_count, lags = self._absence_count, dict(self._lags)
            states = await self._query_peers()
            self._states.pauses.check_for_pause()
            if absence_count == self._absence_count:
                # A region that has reconnected meanwhile has a new lag.
                self._advance([name for name in lags if self._lags.get(name) is lags[name]], states)
                self._update()
        is_busy = self._states.is_returning or self._states.regions_ahead
        return self._sleeper.sleep(self.interval_s if is_busy else None)

    async def _query_peers(self) -> dict[NodeId, CatchUpState | None]:
        """Return the state of some connected nodes; None for a node that has not reported one."""
        is_repaired = any(not lag.missing_repairs for lag in self._lags.values())
        peers = self._linked_nodes(self._region, None if is_repaired else _QUERIED_NODES_MAX)
        for region, lag in self._lags.items():
            if lag.is_only_cut_off:
                peers += self._linked_nodes(region, _QUERIED_NODES_MAX)
        responses = await self._requester.send_all(peers, Op.CATCH_UP, Empty())
        return {peer: None if isinstance(state, RpcFailure) else state for peer, state in responses}

    def _linked_nodes(self, region: str, limit: int | None) -> list[NodeId]:
        linked = filter(self._transport.has_open_connection, self._rings.nodes_of(region))
        return list(islice(linked, limit))

    def _advance(
        self, regions: Iterable[str], states: Mapping[NodeId, CatchUpState | None]
    ) -> None:
        """End the return, or else the lags of ``regions``, as far as the rules allow."""
        region_of = self._rings.region_of
        local = [state for peer, state in states.items() if region_of[peer] == self._region]
        stayed = [state for state in local if state is not None and not state.is_returning]
        arrived = []
        for region in filter(self._connected_regions.__contains__, regions):
            remote = [state for peer, state in states.items() if region_of[peer] == region]
            if self._is_current_elsewhere(region, stayed, remote):
                del self._lags[region]
                continue
            # With more nodes than copies, the other nodes must have repaired their partitions too.
            if self._has_watermark_passed(region) or (
                self._is_repaired_instead(region)
                and not any(state and region in state.unrepaired_regions for state in local)
            ):
                arrived.append(region)
        if self._states.is_returning:
            if not (stayed or self._may_end_return(arrived)):
                return
            has_handover = self._needs_handover
            self._end_return()
            if has_handover:
                return
        for region in arrived:
            del self._lags[region]
            self._log.info("region.caught_up", region=region)

    def _is_current_elsewhere(
        self, region: str, stayed: list[CatchUpState], remote: list[CatchUpState | None]
    ) -> bool:
        """Return whether other nodes show that this region has missed nothing (rules 4 and 5)."""
        if any(region not in state.regions_ahead for state in stayed):
            return True
        is_returning = [state is not None and state.is_returning for state in remote]
        return self._lags[region].is_only_cut_off and bool(remote) and all(is_returning)

    def _may_end_return(self, arrived: list[str]) -> bool:
        if self._ledger.fenced_partitions():
            # The handover must start when load balancers find the node ready.
            self._needs_handover = True
            return False
        stalled_since_s = self._now_s() - READY_AFTER_STALL_S
        return all(
            region in arrived or self._lags[region].progress_at_s <= stalled_since_s
            for region in self._states.regions_ahead
            if region in self._lags
        )

    def _unix_ms_at(self, at_s: float) -> int:
        return self._clock.now_ms() + round(1000 * (at_s - self._now_s()))

    def _has_watermark_passed(self, region: str) -> bool:
        guard, lag = self._node_state.clock_guard, self._lags[region]
        nodes = self._rings.nodes_of(region)
        if guard.is_wrong or any(node in guard.disagreeing_peers for node in nodes):
            return False
        # A watermark is a reading of the other region's clocks.
        offsets_ms = [guard.skews[node].peer_ahead_min_ms for node in nodes if node in guard.skews]
        watermark_ms = self._watermarks.region_watermark_ms(region) - max([0, *offsets_ms])
        if watermark_ms > lag.watermark_ms:
            lag.watermark_ms, lag.progress_at_s = watermark_ms, self._now_s()
        return watermark_ms >= self._unix_ms_at(lag.until_s)

    def _is_repaired_instead(self, region: str) -> bool:
        """Return whether repairs have replaced a stalled watermark, and request them (rule 6)."""
        lag, ledger, now_s = self._lags[region], self._ledger, self._now_s()
        if lag.repairs_after is None:
            if now_s < lag.progress_at_s + REPAIR_AFTER_STALL_S:
                return False
            lag.repairs_after = ledger.latest_attempt_number
        missing = [
            (partition, peer)
            for partition in self._rings.partitions_of(self._node)
            for peer in self._rings.owners_in_region(region, partition)
            if self._is_up(peer)
            and not ledger.was_repaired_since(partition, peer, lag.repairs_after)
        ]
        for partition, peer in missing:
            ledger.request_repair(partition, peer)
        if len(missing) < lag.missing_repairs < inf:
            lag.progress_at_s = now_s
        lag.missing_repairs = len(missing)
        return not missing
