"""Anti-entropy repair: regularly compares each partition with each of its other replicas.

Rules
-----
1. A round repairs all partitions that are shared with one peer, a few at a time, and then waits for
   the interval. A round is complete if no difference remained. Its start time is then reported as
   the time of the last repair.
2. A peer that is down or stops responding is retried with exponential backoff.
3. Fenced partitions, which are waiting to be rebuilt, have priority. Next come the repairs that
   other services have requested (``kvnode.services.repair.ledger``).
4. Replicas in other regions are repaired too, but less often.

Source: DeCandia et al., "Dynamo", SOSP 2007, section 4.7.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from kvnode.services.backoff import Backoff
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.jobs import Job, JobState
from kvnode.services.repair.exchange import RepairAborted, RepairSession, RepairStats
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import FALLBACK_POLL_S, RunOutcome, Sleeper
from kvnode.topology.ids import NodeId, PartitionId

#: Partitions compared per call of ``run_once``.
_PARTITIONS_PER_RUN: Final = 16
#: The most attempts per partition and round. Concurrent writes can make a partition differ again.
_ATTEMPTS_PER_PARTITION_MAX: Final = 3
#: How often the service checks whether a peer is ready for a repair that is due.
_POLL_INTERVAL_S: Final = 0.25


class PeerRepairSchedule(msgspec.Struct):
    """The schedule and progress of the repair rounds with one peer."""

    #: The partitions that both nodes replicate.
    shared_partitions: tuple[PartitionId, ...]
    interval_s: float
    #: The monotonic time since which this node has been running and has had this peer.
    peer_since_s: float
    next_round_at_s: float
    #: The partitions that the current round has yet to repair.
    remaining_partitions: deque[int]
    #: For each partition, the attempts in this round after which it still differed.
    failed_attempts_by_partition: dict[int, int]
    #: When the current round started, in Unix milliseconds, or 0 if it has not started.
    current_round_start_ms: int = 0
    backoff: Backoff = msgspec.field(default_factory=Backoff)
    #: When the last complete round started, in Unix milliseconds, or 0 if there was none.
    last_complete_round_start_ms: int = 0

    def is_due(self, now_s: float) -> bool:
        return bool(self.shared_partitions) and self.next_round_at_s <= now_s


class AntiEntropy(ServiceBase):
    """Schedules anti-entropy repair with the other replicas of this node's partitions.

    During a layout change, it also runs the repairs that move partitions between nodes.
    """

    name = "anti-entropy"
    interval_s = _POLL_INTERVAL_S

    def __init__(
        self,
        context: ServiceContext,
        ledger: RepairLedger,
        transfer_peers: Callable[[], Sequence[NodeId]],
    ) -> None:
        super().__init__(context)
        self._ledger = ledger
        self._get_rebalancing_peers = transfer_peers
        # A random delay keeps the nodes from repairing simultaneously after a full restart.
        self._initial_delay_fraction = context.entropy.uniform(0.0, 1.0)
        self.rounds: dict[NodeId, PeerRepairSchedule] = {}
        #: The combined statistics of all repair sessions since this node started.
        self.totals = RepairStats()
        self._repair_job: Job | None = None
        #: The peers that the operator's repair job is still waiting for.
        self._peers_left_in_repair_job: dict[NodeId, None] = {}
        self._stats_at_job_start = RepairStats()
        self._sleeper = Sleeper()
        ledger.watch_urgent_repairs(self._sleeper.wake)
        self.layout_changed()

    def layout_changed(self) -> None:
        """Recompute which partitions this node shares with each peer.

        A repair round that is in progress skips the partitions that are no longer shared.
        """
        shared: dict[NodeId, list[PartitionId]] = {
            peer: [] for peer in self._get_rebalancing_peers()
        }
        for partition in self._rings.partitions_of(self._node):
            for peer in self._rings.owners(partition):
                if peer != self._node:
                    shared.setdefault(peer, []).append(partition)
        now_s, settings = self._clock.monotonic_s(), self._settings
        local_s, remote_s = settings.antientropy.interval_s, settings.regions.compare_interval_s
        rounds = {}
        for peer, partitions in sorted(shared.items()):
            interval_s = local_s if self._rings.region_of[peer] == self._region else remote_s
            first_s = now_s + self._initial_delay_fraction * interval_s
            round_ = self.rounds.get(peer) or PeerRepairSchedule(
                (), interval_s, now_s, first_s, deque(), {}
            )
            round_.shared_partitions = tuple(partitions)
            kept = frozenset(partitions)
            round_.remaining_partitions = deque(
                partition for partition in round_.remaining_partitions if partition in kept
            )
            rounds[peer] = round_
        self.rounds = rounds
        self._sleeper.wake()

    def repair_now(self) -> Job:
        """Start a repair round with every peer, and return the job that tracks these rounds.

        Running rounds are restarted, so that the job covers all writes made before this call.
        """
        now_s = self._clock.monotonic_s()
        for peer in self._active_peers():
            round_ = self.rounds[peer]
            round_.remaining_partitions.clear()
            round_.current_round_start_ms = 0
            round_.next_round_at_s = now_s
            round_.backoff.reset()
            self._peers_left_in_repair_job[peer] = None
        if self._repair_job is None or self._repair_job.state is not JobState.RUNNING:
            total = sum(
                len(self.rounds[peer].shared_partitions) for peer in self._peers_left_in_repair_job
            )
            self._repair_job = self._jobs.begin(
                "repair", total, self._peers_left_in_repair_job.clear
            )
            self._stats_at_job_start = msgspec.structs.replace(self.totals)
        self._update_repair_job_progress(self._repair_job)
        self._sleeper.wake()
        return self._repair_job

    def _active_peers(self) -> list[NodeId]:
        """Return the peers that share partitions with this node and are in active regions."""
        region_of, is_gone = self._rings.region_of, self._node_state.region_states.is_gone
        return [
            peer
            for peer, round_ in self.rounds.items()
            if round_.shared_partitions and not is_gone(region_of[peer])
        ]

    def _update_repair_job_progress(self, job: Job) -> None:
        active = self._active_peers()
        for peer in [peer for peer in self._peers_left_in_repair_job if peer not in active]:
            del self._peers_left_in_repair_job[peer]
        left = sum(
            len(self.rounds[peer].remaining_partitions) or len(self.rounds[peer].shared_partitions)
            for peer in self._peers_left_in_repair_job
        )
        job.items_done = job.items_total - left
        job.extra_progress_fields = {
            "peers": list(self._peers_left_in_repair_job),
            "pushed": self.totals.pushed - self._stats_at_job_start.pushed,
            "pulled": self.totals.pulled - self._stats_at_job_start.pulled,
        }
        if not self._peers_left_in_repair_job:
            self._jobs.end(job)

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        now_s = self._clock.monotonic_s()
        if not self._background_throttle.allowed_bytes(self.name, now_s):
            return RunOutcome.THROTTLED
        has_priority_work = self._ledger.has_urgent_repairs
        for peer, round_ in list(self.rounds.items()):
            if not (has_priority_work or round_.is_due(now_s)):
                continue
            if not self._is_up(peer) or now_s < round_.backoff.retry_at_s:
                continue
            priority = self._ledger.next_urgent_partitions(
                peer, round_.shared_partitions, _PARTITIONS_PER_RUN, now_s
            )
            if priority:
                session = await self._run_session(peer, round_, priority)
                self._ledger.clear_retry_delay(peer, session.unfinished_partitions)
            elif round_.is_due(now_s):
                await self._continue_round(peer, round_)
            else:
                continue
            if self._repair_job is not None and self._repair_job.state is JobState.RUNNING:
                self._update_repair_job_progress(self._repair_job)
            # Move the peer to the end, so that the other peers are served first.
            if peer in self.rounds:
                self.rounds[peer] = self.rounds.pop(peer)
                return RunOutcome.BUSY
        waits_s = [
            round_.next_round_at_s - now_s
            for round_ in self.rounds.values()
            if round_.shared_partitions
        ]
        sleep_s = min([FALLBACK_POLL_S, *waits_s])
        if has_priority_work or sleep_s <= self.interval_s:
            return RunOutcome.IDLE
        return self._sleeper.sleep(sleep_s)

    async def _continue_round(self, peer: NodeId, round_: PeerRepairSchedule) -> None:
        if not round_.remaining_partitions:
            ordered = self._ledger.in_repair_order(round_.shared_partitions)
            round_.remaining_partitions.extend(ordered)
            round_.failed_attempts_by_partition.clear()
            round_.current_round_start_ms = self._clock.now_ms()
        batch = [
            round_.remaining_partitions.popleft()
            for _ in range(min(_PARTITIONS_PER_RUN, len(round_.remaining_partitions)))
        ]
        session = await self._run_session(peer, round_, batch)
        if round_.backoff.wait_s or not round_.current_round_start_ms:
            # The peer stopped responding, or an operator has restarted the round.
            return
        round_.remaining_partitions.extendleft(reversed(session.unfinished_partitions))
        for partition in batch:
            if (
                partition not in session.repaired_partitions
                and partition not in session.unfinished_partitions
            ):
                round_.failed_attempts_by_partition[partition] = failed_attempts = (
                    round_.failed_attempts_by_partition.get(partition, 0) + 1
                )
                if failed_attempts < _ATTEMPTS_PER_PARTITION_MAX:
                    round_.remaining_partitions.append(partition)
        if not round_.remaining_partitions:
            self._peers_left_in_repair_job.pop(peer, None)
            round_.next_round_at_s = self._clock.monotonic_s() + round_.interval_s
            if all(
                failed_attempts < _ATTEMPTS_PER_PARTITION_MAX
                for failed_attempts in round_.failed_attempts_by_partition.values()
            ):
                round_.last_complete_round_start_ms = round_.current_round_start_ms

    async def _run_session(
        self, peer: NodeId, round_: PeerRepairSchedule, partitions: Sequence[int]
    ) -> RepairSession:
        session = RepairSession(self._context, peer, self.name)
        attempt = self._ledger.start_attempt(peer)
        try:
            await session.run(partitions)
            round_.backoff.reset()
        except RepairAborted as lost:
            round_.remaining_partitions.clear()
            round_.backoff.record_failure(self._clock.monotonic_s())
            self._log.info("antientropy.postponed", peer=peer, reason=str(lost))
        self._record_stats(peer, session.stats)
        self._ledger.finish_attempt(
            attempt, session.repaired_partitions, session.partitions_fenced_on_peer
        )
        return session

    def _record_stats(self, peer: NodeId, stats: RepairStats) -> None:
        for field in RepairStats.__struct_fields__:
            setattr(self.totals, field, getattr(self.totals, field) + getattr(stats, field))
        if stats.pushed or stats.pulled or stats.quarantined:
            self._log.info(
                "replica.repaired",
                peer=peer,
                pushed=stats.pushed,
                pulled=stats.pulled,
                quarantined=stats.quarantined,
            )
