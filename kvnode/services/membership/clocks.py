"""``ClockSkewMonitor`` detects a wrong wall clock by comparing it with the clocks of peers.

It passes the peers' readings to ``ClockGuard`` (``kvnode.clocks.guard``), which decides whether the
local clock is reliable. After a sudden jump, the new time is *unconfirmed* until enough time has
passed or an operator accepts it. This module also corrects timestamps that were stored while the
clock was wrong.

Rules
-----
1. Peers report their time in their responses to gossip and to cross-region progress reports. The
   node sends extra probes only in three cases: when a peer connects, while clocks disagree, and
   until the steady time is exact and matches the wall clock.
2. On a new connection, the node probes the peer's clock before it requests a lease
   (``kvnode.services.membership.lease_manager``). So a node that starts with a wrong clock detects
   this before it serves any partition.
3. The steady time is stored regularly, and at once when it is proven, a jump is witnessed, or a
   backward jump ends. It is stored more often while removal waits for it, so that restarts lose
   little of that wait.
4. The timestamps that record the progress of tombstone purges and cross-region replication normally
   only increase. If they were stored while a clock was ahead, they would stay in the future after
   that clock is corrected. So the node moves them back as soon as its clock agrees with its peers'
   clocks and shows that they are in the future.
5. A large cluster has few connections between regions. To learn whether the cluster is new, a node
   therefore asks only the members to which it always has a link.
"""

from collections.abc import Iterable
from functools import partial
from itertools import islice
from math import inf
from typing import Final

from kvnode.clocks.skew import CLOCK_PROBE_PAYLOAD, ClockProbeReply
from kvnode.clocks.states import ClockState
from kvnode.errors import AdminRequestRefused
from kvnode.replica.watermarks import Watermarks
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import MALFORMED_RESPONSE_CODE, Op
from kvnode.rpc.request_types import Summary
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import NodeId
from kvnode.views.nodes import ClockView

#: The most peers that are probed in one interval, except when the clock has just become wrong.
_PROBES_PER_RUN_MAX: Final = 16
_CHECKPOINT_INTERVAL_MIN_S: Final = 5.0
_CHECKPOINT_INTERVAL_MAX_S: Final = 60.0


class ClockSkewMonitor(ServiceBase):
    """Compares this node's clock with its peers' clocks, and logs skew and sudden jumps.

    It also lets an operator confirm that the time is correct after a jump.
    """

    name = "clocks"
    interval_s = 0.5

    def __init__(self, context: ServiceContext, watermarks: Watermarks) -> None:
        super().__init__(context)
        self._clock_guard = context.node_state.clock_guard
        self._clock_guard.on_is_wrong_change = self._on_clock_trust_change
        self._watermarks = watermarks
        sweep_s = self._settings.lifecycle.sweep_interval_s
        self._checkpoint_interval_s = min(
            max(sweep_s, _CHECKPOINT_INTERVAL_MIN_S), _CHECKPOINT_INTERVAL_MAX_S
        )
        self._checkpoint_stored_at_s = -inf
        #: In the last checkpoint, whether a jump was witnessed, and whether the time was proven.
        self._stored_flags = False, False
        #: Whether the last checkpoint has a backward jump.
        self._has_stored_backward_jump = False
        #: The peers whose clock skew has been logged, so that the warning is not repeated.
        self._peers_with_clock_skew: dict[NodeId, None] = {}
        #: Whether the current jump of this node's clock has been logged.
        self._has_logged_jump = False

    async def run_once(self) -> RunOutcome:
        guard = self._clock_guard
        self.check_clock()
        if guard.is_wrong:
            self._probe_peer_clocks(
                islice(self._filter_connected(guard.disagreeing_peers), _PROBES_PER_RUN_MAX)
            )
        elif not guard.is_settled:
            self._probe_peer_clocks(
                islice(self._filter_connected(guard.peers_by_measurement_age()), 1)
            )
        self._log_clock_jump()
        self._store_clock_checkpoint_if_due()
        if guard.is_reliable:
            self._rewind_future_timestamps()
        return RunOutcome.IDLE

    def check_clock(self) -> None:
        """Update the guard. A node without peers needs this before its first request."""
        if len(self._rings.region_of) == 1:
            self._clock_guard.trust_clock_without_peers()
        self._clock_guard.check_for_jump()
        was_proven = self._clock_guard.is_proven
        self._detect_new_cluster()
        if self._clock_guard.is_proven and not was_proven:
            self._store_clock_checkpoint_if_due()

    def peer_connected(self, peer: NodeId) -> None:
        self._probe_peer_clocks([peer])

    def record_peer_clock_reading(self, peer: NodeId, sent_ms: int, peer_time_ms: int) -> None:
        """Record the wall time that a peer returned for a request sent at ``sent_ms``."""
        self._clock_guard.record_peer_time(peer, sent_ms, peer_time_ms)
        self._log_skew(peer)

    def clock_status(self) -> ClockView:
        guard = self._clock_guard
        guard.check_for_jump()
        return ClockView(
            guard.wall_ms(),
            guard.jump_ms / 1000,
            guard.seconds_until_confirmed,
            guard.wrong_clock_message,
            is_downtime=guard.is_proven and guard.state is ClockState.DOWNTIME,
        )

    async def accept_current_time(self) -> ClockView:
        """Accept the current wall time as correct, and return the clock's previous status.

        Raises AdminRequestRefused if the clock is known to be wrong.
        """
        before = self.clock_status()
        if before.problem:
            raise AdminRequestRefused(
                f"can't confirm the time on {self._node}: {before.problem}; correct the clock first"
            )
        self._clock_guard.accept_current_time()
        if not self._disk.out_of_space:
            self._node_state.store_clock_checkpoint()
            await self._disk.wait_until_durable()
        if before.jump_s:
            self._log.warning("clock.confirmed", jump_s=before.jump_s)
        return before

    def _filter_connected(self, peers: Iterable[NodeId]) -> Iterable[NodeId]:
        return filter(self._transport.has_open_connection, peers)

    def _probe_peer_clocks(self, peers: Iterable[NodeId]) -> None:
        for peer in list(peers):
            replied = partial(self._on_probe_response, peer, self._node_state.clock_guard.wall_ms())
            self._transport.request(
                peer,
                Op.SUMMARY,
                self._request_deadline_s(),
                Summary(CLOCK_PROBE_PAYLOAD),
                16,
                replied,
            )

    def _on_probe_response(
        self, peer: NodeId, sent_ms: int, reply: ClockProbeReply | RpcFailure
    ) -> None:
        if isinstance(reply, RpcFailure):
            if reply.code == MALFORMED_RESPONSE_CODE:
                self._log.warning("gossip.refused", peer=peer, reason=reply.detail)
            return
        self._clock_guard.record_clock_probe_reply(peer, sent_ms, reply)
        self._detect_new_cluster()
        self._store_clock_checkpoint_if_due()
        self._log_skew(peer)

    def _detect_new_cluster(self) -> None:
        """Report to the guard if all members, or most of this region, have new disks (rule 5)."""
        guard, is_gone = self._clock_guard, self._node_state.region_states.is_gone
        if guard.is_proven:
            return
        unheard = {
            node
            for node, region in self._rings.region_of.items()
            if not (node == self._node or node in guard.new_peers or is_gone(region))
            and not self._transport.may_defer_dialling(node)
        }
        members = self._rings.nodes_of(self._region)
        if 2 * len(unheard.intersection(members)) < len(members):
            guard.record_new_cluster(has_all_members=not unheard)

    def _on_clock_trust_change(self) -> None:
        if self._clock_guard.is_wrong:
            self._log.error("clock.distrusted", reason=self._clock_guard.wrong_clock_message)
            # The peers may have jumped as well, and then this node need not stop serving.
            self._probe_peer_clocks(self._filter_connected(self._clock_guard.disagreeing_peers))
        else:
            self._log.info("clock.trusted")

    def _log_skew(self, peer: NodeId) -> None:
        skew = self._clock_guard.skewed_peers.get(peer)
        if skew is None and peer in self._peers_with_clock_skew:
            del self._peers_with_clock_skew[peer]
            self._log.info("clock.converged", peer=peer)
        elif skew is not None and peer not in self._peers_with_clock_skew:
            ahead_s, error_s = round(skew.peer_ahead_s, 3), round(skew.uncertainty_s, 3)
            self._log.warning("clock.diverged", peer=peer, ahead_s=ahead_s, error_s=error_s)
            if not self._peers_with_clock_skew:
                # Probe more peers now: gossip would take many rounds to show which clock is wrong.
                self._probe_peer_clocks(
                    islice(
                        self._filter_connected(self._clock_guard.peers_by_measurement_age()),
                        _PROBES_PER_RUN_MAX,
                    )
                )
            self._peers_with_clock_skew[peer] = None

    def _log_clock_jump(self) -> None:
        guard = self._clock_guard
        if guard.is_jump_witnessed and not self._has_logged_jump:
            self._log.warning("clock.jumped", jump_s=guard.jump_ms / 1000)
        elif self._has_logged_jump and not guard.is_jump_witnessed:
            self._log.info("clock.settled")
        self._has_logged_jump = guard.is_jump_witnessed

    def _store_clock_checkpoint_if_due(self) -> None:
        guard, now_s = self._clock_guard, self._clock.monotonic_s()
        flags = guard.is_jump_witnessed, guard.is_proven
        is_waiting = bool(guard.jump_ms) or not guard.is_proven
        interval_s = self._checkpoint_interval_s
        if self._has_stored_backward_jump and guard.jump_ms >= 0 and not self._disk.out_of_space:
            # A later start with a slow clock would wait for as long as the old jump.
            interval_s = 0.0
        elif self._replica.disk_low:
            # The remaining space is reserved for deletes, but the end of a wait frees more of it.
            if self._disk.out_of_space or not is_waiting:
                return
        elif is_waiting:
            interval_s = _CHECKPOINT_INTERVAL_MIN_S
        # A change is stored at once, because after a crash a jump would look like downtime.
        if flags != self._stored_flags or now_s >= self._checkpoint_stored_at_s + interval_s:
            self._node_state.store_clock_checkpoint()
            self._checkpoint_stored_at_s, self._stored_flags = now_s, flags
            self._has_stored_backward_jump = guard.jump_ms < 0

    def _rewind_future_timestamps(self) -> None:
        """Correct future timestamps that were stored while a clock was ahead.

        These timestamps record the progress of tombstone purges and cross-region replication.
        """
        if partitions := self._states.reset_future_purge_progress():
            self._log.warning("purge.rewound", partitions=partitions)
        # Two clocks that are both accepted may be twice the tolerance apart.
        limit_ms = self._clock_guard.now_ms() + 2 * self._clock_guard.tolerance_ms
        self._replica.outbox.reset_future_timestamps(limit_ms)
        self._watermarks.reset_future_timestamps(limit_ms)
