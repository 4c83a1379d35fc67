"""Anti-entropy: compares each partition of this node with each co-owner, round after round.

Rules
-----
1. A round compares all partitions shared with one peer, some at a time, and then rests for the
   interval. It is complete when no difference was left, and counts as of the time when it began.
2. When a peer is down or stops answering, it is tried again after a pause that doubles each time.
3. Untrusted partitions come first, then those that somebody waits for
   (``kvnode.services.repair.ledger``).
4. Co-owners in other regions are peers as well, but are compared with less often.

Source: DeCandia et al., "Dynamo", SOSP 2007, section 4.7.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from kvnode.services.backoff import Backoff
from kvnode.services.context import Component, ServiceContext
from kvnode.services.jobs import Job, JobState
from kvnode.services.repair.exchange import PeerLost, RepairSession, RepairStats
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import Work
from kvnode.topology.ids import NodeId

#: Partitions that one unit of work compares.
_UNIT_PARTITIONS: Final = 16
#: How often a partition may be compared within a round. Records written meanwhile make it differ.
_ATTEMPTS_MAX: Final = 3
#: How often the service looks for what is due.
_POLL_S: Final = 0.25


class Round(msgspec.Struct):
    shared: tuple[int, ...]
    interval_s: float
    due_s: float
    #: Partitions that the round under way has yet to compare.
    left: deque[int]
    #: How often partitions were compared in this round and still differed.
    tries: dict[int, int]
    #: When it began; 0 if it has yet to begin.
    started_ms: int = 0
    backoff: Backoff = msgspec.field(default_factory=Backoff)
    #: When the last complete round began, in Unix milliseconds; 0 when there was none.
    complete_ms: int = 0

    def is_due(self, now_s: float) -> bool:
        return bool(self.shared) and self.due_s <= now_s


class AntiEntropy(Component):
    """Compares partitions with co-owners, and with the peers that a change of owners needs."""

    name = "anti-entropy"
    interval_s = _POLL_S

    def __init__(
        self,
        context: ServiceContext,
        ledger: RepairLedger,
        peers_of_change: Callable[[], Sequence[NodeId]],
    ) -> None:
        super().__init__(context)
        self._ledger = ledger
        self._transfer_peers = peers_of_change
        # The nodes begin at different times after a restart of the whole cluster.
        self._initial_delay_share = context.entropy.uniform(0.0, 1.0)
        self.rounds: dict[NodeId, Round] = {}
        self.totals = RepairStats()
        self._repair_job: Job | None = None
        #: The peers with which that repair is not finished.
        self._pending_peers: dict[NodeId, None] = {}
        self._totals_before_job = RepairStats()
        self.layout_changed()

    def layout_changed(self) -> None:
        """Take over new owners. Rounds under way go on with what is still shared."""
        shared: dict[NodeId, list[int]] = {peer: [] for peer in self._transfer_peers()}
        for partition in self._rings.partitions_of(self._node):
            for peer in self._rings.owners(partition):
                if peer != self._node:
                    shared.setdefault(peer, []).append(partition)
        now_s, settings = self._clock.monotonic_s(), self._settings
        near_s, far_s = settings.antientropy.interval_s, settings.regions.compare_interval_s
        rounds = {}
        for peer, partitions in sorted(shared.items()):
            interval_s = near_s if self._rings.region_of[peer] == self._region else far_s
            first_s = now_s + self._initial_delay_share * interval_s
            round_ = self.rounds.get(peer) or Round((), interval_s, first_s, deque(), {})
            round_.shared = tuple(partitions)
            kept = frozenset(partitions)
            round_.left = deque(one for one in round_.left if one in kept)
            rounds[peer] = round_
        self.rounds = rounds

    def repair_now(self) -> Job:
        """Begin a round with every peer, anew if one is under way, to cover what came since."""
        now_s = self._clock.monotonic_s()
        for peer in self._active_peers():
            round_ = self.rounds[peer]
            round_.left.clear()
            round_.started_ms = 0
            round_.due_s = now_s
            round_.backoff.reset()
            self._pending_peers[peer] = None
        if self._repair_job is None or self._repair_job.state is not JobState.RUNNING:
            total = sum(len(self.rounds[peer].shared) for peer in self._pending_peers)
            self._repair_job = self._jobs.begin("repair", total, self._pending_peers.clear)
            self._totals_before_job = msgspec.structs.replace(self.totals)
        self._update_job(self._repair_job)
        return self._repair_job

    def _active_peers(self) -> list[NodeId]:
        """The peers that share partitions with this node and whose region was not given up."""
        region_of, is_gone = self._rings.region_of, self._replica.region_states.is_gone
        return [
            peer
            for peer, round_ in self.rounds.items()
            if round_.shared and not is_gone(region_of[peer])
        ]

    def _update_job(self, job: Job) -> None:
        counted = self._active_peers()
        for peer in [one for one in self._pending_peers if one not in counted]:
            del self._pending_peers[peer]
        left = sum(
            len(self.rounds[peer].left) or len(self.rounds[peer].shared)
            for peer in self._pending_peers
        )
        job.done = job.total - left
        job.detail = {
            "peers": list(self._pending_peers),
            "pushed": self.totals.pushed - self._totals_before_job.pushed,
            "pulled": self.totals.pulled - self._totals_before_job.pulled,
        }
        if not self._pending_peers:
            self._jobs.end(job)

    async def run_once(self) -> Work:
        now_s = self._clock.monotonic_s()
        if not self._budget.allowed_bytes(self.name, now_s):
            return Work.THROTTLED
        out_of_turn = self._ledger.has_priority_work
        for peer, round_ in list(self.rounds.items()):
            if not (out_of_turn or round_.is_due(now_s)):
                continue
            if not self._is_up(peer) or now_s < round_.backoff.until_s:
                continue
            early = self._ledger.next_priority_batch(peer, round_.shared, _UNIT_PARTITIONS, now_s)
            if early:
                exchange = await self._run_session(peer, round_, early)
                self._ledger.clear_retry_delay(peer, exchange.unfinished)
            elif round_.is_due(now_s):
                await self._continue_round(peer, round_)
            else:
                continue
            if self._repair_job is not None and self._repair_job.state is JobState.RUNNING:
                self._update_job(self._repair_job)
            # The peer goes to the end, so that the others have their turn first.
            if peer in self.rounds:
                self.rounds[peer] = self.rounds.pop(peer)
                return Work.BUSY
        return Work.IDLE

    async def _continue_round(self, peer: NodeId, round_: Round) -> None:
        if not round_.left:
            round_.left.extend(round_.shared)
            round_.tries.clear()
            round_.started_ms = self._clock.wall_ms()
        unit = [round_.left.popleft() for _ in range(min(_UNIT_PARTITIONS, len(round_.left)))]
        exchange = await self._run_session(peer, round_, unit)
        if round_.backoff.wait_s or not round_.started_ms:
            # The peer stopped answering, or an operator has had the round begin anew.
            return
        round_.left.extendleft(reversed(exchange.unfinished))
        for partition in unit:
            if partition not in exchange.complete and partition not in exchange.unfinished:
                round_.tries[partition] = tries = round_.tries.get(partition, 0) + 1
                if tries < _ATTEMPTS_MAX:
                    round_.left.append(partition)
        if not round_.left:
            self._pending_peers.pop(peer, None)
            round_.due_s = self._clock.monotonic_s() + round_.interval_s
            if all(tries < _ATTEMPTS_MAX for tries in round_.tries.values()):
                round_.complete_ms = round_.started_ms

    async def _run_session(
        self, peer: NodeId, round_: Round, partitions: Sequence[int]
    ) -> RepairSession:
        exchange = RepairSession(self._context, peer, self.name)
        comparison = self._ledger.start_attempt(peer)
        try:
            first_expiring = self._replica.lifecycle.first_compared_expiring()
            await exchange.run(partitions, first_expiring)
            round_.backoff.reset()
        except PeerLost as lost:
            round_.left.clear()
            round_.backoff.fail(self._clock.monotonic_s())
            self._log.info("antientropy.postponed", peer=peer, reason=str(lost))
        self._record_stats(peer, exchange.outcomes)
        self._ledger.finish_attempt(comparison, exchange.complete, exchange.fenced_on_peer)
        return exchange

    def _record_stats(self, peer: NodeId, outcomes: RepairStats) -> None:
        for field in RepairStats.__struct_fields__:
            setattr(self.totals, field, getattr(self.totals, field) + getattr(outcomes, field))
        if outcomes.pushed or outcomes.pulled or outcomes.quarantined:
            self._log.info(
                "replica.repaired",
                peer=peer,
                pushed=outcomes.pushed,
                pulled=outcomes.pulled,
                quarantined=outcomes.quarantined,
            )
