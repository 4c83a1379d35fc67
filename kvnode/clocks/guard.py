"""``ClockGuard`` is the one clock of a process. Other code asks it three questions.

    now_ms                      What date does a write get, and has a TTL or a token expired?
    earliest_possible_now_ms    Has this time certainly passed, so that data may be removed?
    is_in_future                Is this date certainly from a fast clock?

While the wall clock and the steady time (``kvnode.clocks.steady``) differ, either may be right. So
the first question gets the later of the two, and the second gets the earlier.

Rules
-----
1. The clock is *wrong* while it differs from most peers' clocks by more than the tolerance. Skew
   measurements are kept when the local clock jumps, so a node whose clock jumps alone notices
   immediately. In a tie, the nodes whose wall clocks match their steady times keep serving.
   Otherwise a bad time server in one of two regions would stop both.
2. A cluster's first steady time is its wall clock, once no member has one. If only most nodes of a
   region are known to have none, their disks may have been wiped during a jump. They *presume* the
   time and serve requests, but prove nothing until all members respond or the longest wait ends.
   That wait continues after a restart.
3. Only downtime excuses a jump. It is no excuse if the steady time is exact, or if some process
   with this wall time *witnessed* the step. That knowledge is saved, and passed on.
4. A presumed time is good enough for the documents that are dated after its start. Either the same
   clocks have dated them, or the clocks have been ahead for as long as their jump, which confirms
   any jump. Only older documents need the wait of rule 2.
"""

from collections.abc import Callable
from typing import Final

from kvnode.clocks.skew import ClockProbeReply, ClockSkewBounds, ClockSkewsByPeer
from kvnode.clocks.states import STATES_THAT_REJECT_TTLS, ClockState, clock_state
from kvnode.clocks.steady import Certainty, ClockJump, SavedClockState, is_better
from kvnode.runtime.ports import MachineClock
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import LifecycleSettings

#: The longest wait before a jump is confirmed. It gives an operator time to notice the jump.
JUMP_CONFIRMATION_WAIT_MAX_S: Final = 86_400.0
#: The minimum tolerance, however small ``clock_skew_max_s`` is.
SKEW_TOLERANCE_MIN_S: Final = 1.0
#: A peer's measured clock offset is discarded at this age, and no longer counts in rule 1.
SKEW_MEASUREMENT_TTL_MS: Final = 300_000
#: How long a process waits for a better steady time, before it takes a lower bound as exact.
EXACT_AFTER_MS: Final = 5_000
#: How long new nodes wait for the other members to connect, before they presume the time (rule 2).
PRESUMED_AFTER_MS: Final = 1_000
#: A gap between checks counts towards confirmation only up to this length, because the clock was
#: not observed in between.
_GAP_BETWEEN_CHECKS_MAX_MS: Final = 3_000


class ClockGuard:
    """A ``kvnode.runtime.ports.Clock`` that checks the wall clock before anything relies on it."""

    def __init__(self, machine: MachineClock, settings: LifecycleSettings) -> None:
        #: The unchecked wall clock, only to compare it with peers' clocks and for reports.
        self.wall_ms = machine.wall_ms
        self.monotonic_s = machine.monotonic_s
        self.monotonic_with_suspend_s = machine.monotonic_with_suspend_s
        self.apply_settings(settings)
        #: Both clocks at the last ``check_for_jump``.
        self._checked_wall_ms, self._checked_elapsed_ms = self.wall_ms(), self._elapsed_ms()
        self._last_now_ms = 0
        self.certainty = Certainty.UNKNOWN
        self._jump = ClockJump()
        self.is_jump_witnessed = False
        self.skews = ClockSkewsByPeer()
        #: When each peer's skew was last measured, as elapsed time; oldest first.
        self._skew_measured_at_ms: dict[NodeId, int] = {}
        #: The peers whose skew is large enough for a warning.
        self.skewed_peers: dict[NodeId, ClockSkewBounds] = {}
        #: The peers that had no proven steady time either (rule 2).
        self.new_peers: set[NodeId] = set()
        #: The elapsed time at which this clock first agreed with its peers'.
        self._first_agreed_with_peers_ms: int | None = None
        #: The steady time at which this disk first presumed the time, or 0 (rule 4).
        self._presumed_since_ms = 0
        #: The part of the longest wait that earlier processes have served (rule 2).
        self._waited_before_start_ms = 0
        #: Called when ``is_wrong`` has changed.
        self.on_is_wrong_change: Callable[[], None] = lambda: None

        # ``_update_state`` derives the rest. They are attributes because every request reads them.
        self.state = ClockState.UNKNOWN
        self.is_wrong = False
        self.rejects_ttls = True
        #: The size of the unconfirmed jump; 0 within the tolerance.
        self.jump_ms = 0

    def apply_settings(self, settings: LifecycleSettings) -> None:
        self._tolerance_s = max(settings.clock_skew_max_s, SKEW_TOLERANCE_MIN_S)
        self.tolerance_ms = round(self._tolerance_s * 1000)
        self._skew_warning_s = settings.clock_skew_warning_s
        self._jump_wait_max_ms = round(
            min(JUMP_CONFIRMATION_WAIT_MAX_S, settings.tombstone_retention_s) * 1000
        )

    # The questions ------------------------------------------------------------------------------

    def now_ms(self) -> int:
        """Return the Unix time for dates and for expiry.

        It follows a forward jump at once, or a paused VM would serve expired documents. It moves
        back only when such a jump is undone, or a backward jump is confirmed.
        """
        now_ms = self.wall_ms()
        if not 0 <= now_ms - self._checked_wall_ms <= self.tolerance_ms:
            self.check_for_jump()
            now_ms = self._checked_wall_ms
        if self.jump_ms < 0:
            now_ms -= self.jump_ms
        # After a step back within the tolerance, the time stands still.
        if now_ms < self._last_now_ms <= now_ms + self.tolerance_ms:
            return self._last_now_ms
        self._last_now_ms = now_ms
        return now_ms

    def earliest_possible_now_ms(self) -> int:
        """Return a Unix time that has certainly passed, or 0 if there is none."""
        wall_ms = min(self.wall_ms(), self.now_ms())
        return 0 if self.is_wrong or not self.is_proven else wall_ms - max(0, self.jump_ms)

    def earliest_possible_now_for(self, created_at_ms: int) -> int:
        """Like ``earliest_possible_now_ms``, but only for a document with that date (rule 4)."""
        is_own = 0 < self._presumed_since_ms <= created_at_ms + self.tolerance_ms
        if not (is_own and self.certainty is Certainty.PRESUMED):
            return self.earliest_possible_now_ms()
        wall_ms = min(self.wall_ms(), self.now_ms())
        return 0 if self.is_wrong else wall_ms - max(0, self.jump_ms)

    def is_in_future(self, time_ms: int) -> bool:
        """Return whether ``time_ms`` is certainly in the future, which needs ``is_reliable``."""
        return time_ms > self.now_ms() + self.tolerance_ms and self.is_reliable

    # The state ----------------------------------------------------------------------------------

    @property
    def is_proven(self) -> bool:
        """Whether the steady time has certainly passed."""
        return self.certainty >= Certainty.LOWER_BOUND

    @property
    def has_agreed_with_peers(self) -> bool:
        """Whether most peers' clocks have agreed with this one at some time since the start."""
        return self._first_agreed_with_peers_ms is not None

    @property
    def is_reliable(self) -> bool:
        """Whether peers agree with this clock, and nothing suggests that it is slow."""
        return self.has_agreed_with_peers and not self.rejects_ttls

    @property
    def is_settled(self) -> bool:
        """Whether no peer can have a better steady time."""
        return self.certainty is Certainty.EXACT and not self.jump_ms

    @property
    def seconds_until_confirmed(self) -> float:
        """The time left until the wall clock is accepted as correct, if no peer confirms it."""
        left_ms = self._jump.ms_until_confirmed(self._jump_wait_max_ms) if self.jump_ms else 0
        if not self.is_proven:
            left_ms = max(left_ms, self._jump_wait_max_ms - self._unproven_waited_ms)
        return left_ms / 1000

    @property
    def disagreeing_peers(self) -> dict[NodeId, ClockSkewBounds]:
        """The peers whose clocks differ from this one by more than the tolerance."""
        return {
            peer: skew
            for peer, skew in self.skewed_peers.items()
            if skew.min_absolute_offset_s > self._tolerance_s
        }

    @property
    def wrong_clock_message(self) -> str:
        """A message that says how far this clock is from the peers'; empty unless it is wrong."""
        if not self.is_wrong:
            return ""
        skews = sorted(self.disagreeing_peers.values())
        ahead_s = skews[len(skews) // 2].peer_ahead_s
        direction = "behind" if ahead_s > 0 else "ahead of"
        return f"its clock is {abs(ahead_s):,.0f} s {direction} those of most peers"

    def peers_by_measurement_age(self) -> list[NodeId]:
        """Return the peers whose skew has been measured, least recently measured first."""
        return list(self._skew_measured_at_ms)

    # Inputs -------------------------------------------------------------------------------------

    def check_for_jump(self) -> None:
        """Detect jumps by comparing the wall clock with monotonic time. Call every few seconds."""
        wall_ms, elapsed_ms = self.wall_ms(), self._elapsed_ms()
        passed_ms = elapsed_ms - self._checked_elapsed_ms
        step_ms = wall_ms - self._checked_wall_ms - passed_ms
        self._checked_wall_ms, self._checked_elapsed_ms = wall_ms, elapsed_ms
        observed_ms = 0 if self.is_wrong else min(passed_ms, _GAP_BETWEEN_CHECKS_MAX_MS)
        self._jump.advance_confirmation_wait(observed_ms, step_ms, self._jump_wait_max_ms)
        if abs(step_ms) > self.tolerance_ms:
            self.is_jump_witnessed = True
            self.skews.adjust_for_local_jump(step_ms)
            for peer in self.skews:
                self._update_skew_warning(peer)
        self._expire_skew_measurements()
        self._update_state()
        # After the longest wait, the other nodes have confirmed any jump that this one has missed.
        if self.is_settled or self.is_wrong or not self.has_agreed_with_peers:
            return
        if self.is_proven:
            has_waited = self._agreed_for_ms >= EXACT_AFTER_MS
        else:
            has_waited = self._unproven_waited_ms >= self._jump_wait_max_ms
        if has_waited and not self.jump_ms:
            self._set_steady_time(Certainty.EXACT, 0)
        elif has_waited and self.jump_ms > 0 and not self.is_proven:
            # A cluster that is often down always has some downtime left to confirm.
            self.certainty = Certainty.LOWER_BOUND
            self._update_state()

    def record_peer_time(self, peer: NodeId, sent_ms: int, theirs_ms: int) -> None:
        """Record the wall time ``theirs_ms`` that a peer has just returned.

        ``sent_ms`` is the local wall time at which the request was sent.
        """
        self.check_for_jump()
        self.skews.observe(peer, sent_ms, self._checked_wall_ms, theirs_ms)
        if peer in self.skews:
            self._skew_measured_at_ms.pop(peer, None)
            self._skew_measured_at_ms[peer] = self._checked_elapsed_ms
            self._update_skew_warning(peer)
            self._update_state()

    def record_clock_probe_reply(self, peer: NodeId, sent_ms: int, reply: ClockProbeReply) -> None:
        """Record a peer's reply to a clock probe that was sent at local wall time ``sent_ms``."""
        self.record_peer_time(peer, sent_ms, reply.wall_ms)
        wall_ms, tolerance_ms = self._checked_wall_ms, self.tolerance_ms
        certainty, steady_ms = reply.certainty, reply.steady_ms
        if certainty < Certainty.LOWER_BOUND:
            self.new_peers.add(peer)
        # A slow exchange, or one across a step of this clock, dates the reply too vaguely.
        if not 0 <= wall_ms - sent_ms <= tolerance_ms:
            return
        is_match = sent_ms - tolerance_ms <= steady_ms <= wall_ms + tolerance_ms
        jump_ms = 0 if is_match else wall_ms - steady_ms
        if certainty and is_better(self.certainty, self.jump_ms, certainty, jump_ms, tolerance_ms):
            self._set_steady_time(certainty, jump_ms)
        if reply.is_jump_witnessed and peer not in self.disagreeing_peers:
            self.is_jump_witnessed = True
            self._update_state()

    def record_new_cluster(self, *, has_all_members: bool) -> None:
        """Record that all members, or most of this region, are ``new_peers`` or this node."""
        if self.is_proven or self.is_wrong or not self.has_agreed_with_peers:
            return
        if has_all_members or self._agreed_for_ms >= PRESUMED_AFTER_MS:
            self.certainty = Certainty.LOWER_BOUND if has_all_members else Certainty.PRESUMED
            self._update_state()

    def accept_current_time(self) -> None:
        """Accept the current wall time as correct, because an operator has confirmed it."""
        self.check_for_jump()
        self._set_steady_time(Certainty.EXACT, 0)

    def trust_clock_without_peers(self) -> None:
        """Record that this node has no peers to compare clocks with."""
        if self._first_agreed_with_peers_ms is None:
            self._first_agreed_with_peers_ms = self._checked_elapsed_ms

    # Probes and restarts ------------------------------------------------------------------------

    def clock_probe_reply(self, membership_hash: bytes) -> ClockProbeReply:
        self.check_for_jump()
        return ClockProbeReply(
            membership_hash,
            self._checked_wall_ms,
            unused=None,
            is_jump_witnessed=self.is_jump_witnessed,
            certainty=self.certainty,
            steady_ms=self._checked_wall_ms - self.jump_ms,
        )

    def state_to_save(self) -> SavedClockState:
        jump = self._jump
        return SavedClockState(
            self._checked_wall_ms - jump.size_ms,
            jump.size_awaiting_confirmation_ms - jump.hidden_ms,
            jump.confirmation_waited_ms,
            self.is_jump_witnessed,
            is_unproven=not self.is_proven,
            presumed_since_ms=self._presumed_since_ms,
            unproven_waited_ms=self._unproven_waited_ms,
        )

    def restore_saved_state(self, saved: SavedClockState) -> None:
        self._jump = saved.jump_at_start(self._checked_wall_ms, self.tolerance_ms)
        self._jump.advance_confirmation_wait(0, 0, self._jump_wait_max_ms)
        # What follows a corrected backward jump is only downtime.
        is_corrected = saved.jump_awaiting_confirmation_ms < 0 <= self._jump.size_ms
        self.is_jump_witnessed = saved.is_jump_witnessed and not is_corrected
        self.certainty = Certainty.UNKNOWN if saved.is_unproven else Certainty.LOWER_BOUND
        self._presumed_since_ms = saved.presumed_since_ms
        self._waited_before_start_ms = saved.unproven_waited_ms
        self._update_state()

    def _elapsed_ms(self) -> int:
        return round(self.monotonic_with_suspend_s() * 1000)

    @property
    def _agreed_for_ms(self) -> int:
        """The time since this clock first agreed with its peers'; negative if it never has."""
        since_ms = self._first_agreed_with_peers_ms
        return -1 if since_ms is None else self._checked_elapsed_ms - since_ms

    @property
    def _unproven_waited_ms(self) -> int:
        return self._waited_before_start_ms + max(0, self._agreed_for_ms)

    def _set_steady_time(self, certainty: Certainty, jump_ms: int) -> None:
        left_ms = self._jump.ms_until_confirmed(self._jump_wait_max_ms)
        # Another lower bound may lack the same downtime, so it must not shorten the wait either.
        keeps_wait = certainty is not Certainty.EXACT and max(self.jump_ms, jump_ms) < 0
        self.certainty = certainty
        self._jump.reset(jump_ms)
        if keeps_wait:
            self._jump.hidden_ms = max(0, left_ms + jump_ms)
        self._update_state()

    def _update_skew_warning(self, peer: NodeId) -> None:
        skew = self.skews[peer]
        if skew.min_absolute_offset_s > self._skew_warning_s:
            self.skewed_peers[peer] = skew
        else:
            self.skewed_peers.pop(peer, None)

    def _expire_skew_measurements(self) -> None:
        while self._skew_measured_at_ms:
            peer, read_at_ms = next(iter(self._skew_measured_at_ms.items()))
            if self._checked_elapsed_ms - read_at_ms < SKEW_MEASUREMENT_TTL_MS:
                return
            del self._skew_measured_at_ms[peer], self.skews[peer]
            self.skewed_peers.pop(peer, None)

    def _update_state(self) -> None:
        size_ms = self._jump.size_ms
        self.jump_ms = size_ms if abs(size_ms) > self.tolerance_ms else 0
        if self.certainty is Certainty.PRESUMED and not self._presumed_since_ms:
            # Of the wall clock and the steady time, the later one spares more documents.
            self._presumed_since_ms = self._checked_wall_ms - min(0, size_ms)
        is_unexcused = self.is_jump_witnessed or self.certainty is Certainty.EXACT
        self.is_jump_witnessed = is_unexcused and bool(self.jump_ms)
        disagreeing = len(self.disagreeing_peers) if self.skewed_peers else 0
        agreeing = len(self.skews) - disagreeing
        if agreeing and disagreeing <= agreeing and not self.has_agreed_with_peers:
            self._first_agreed_with_peers_ms = self._checked_elapsed_ms
        wins_tie = self.has_agreed_with_peers and self.is_proven and not self.jump_ms
        was_wrong, self.is_wrong = self.is_wrong, disagreeing > agreeing + wins_tie
        self.state = clock_state(
            self.certainty,
            self.jump_ms,
            is_outvoted=self.is_wrong,
            is_jump_witnessed=self.is_jump_witnessed,
        )
        self.rejects_ttls = self.state in STATES_THAT_REJECT_TTLS
        if self.is_wrong != was_wrong:
            self.on_is_wrong_change()
