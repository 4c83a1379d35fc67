"""``ClockGuard`` detects a wrong wall clock, and provides a time that has certainly passed.

A clock that is ahead would make documents expire early. The guard therefore compares the wall clock
with the peers' clocks, and with monotonic time to detect jumps. A jump is *unconfirmed* until it is
accepted as correct, normally after a waiting period (``kvnode.clocks.jumps``).

Rules
-----
1. The clock is *wrong* while it differs from most peers' clocks by more than the tolerance. Skew
   measurements are kept when the local clock jumps, so a node whose clock jumps alone notices
   immediately. If all clocks jumped together, the next measurements show that they still agree.
2. If the nodes' clocks form two groups of equal size, the group whose clocks did not jump keeps
   serving. Otherwise a bad time server in one of two regions would stop both. A node that may have
   missed a jump (rule 5) counts as one whose clock has jumped.
3. *Confirmed time* is the wall clock minus any unconfirmed forward jump, so it has certainly
   passed. There is no confirmed time while the clock is wrong, or while the node has only heard of
   a jump, but not of its size.
4. If a peer has the same wall time but a smaller unconfirmed jump, this node adopts the smaller
   jump. Downtime counts as a jump, so this saves a restarted node the waiting period. It also
   spreads an operator's confirmation from one node to the others.
5. A node without a stored ``SavedClockState`` cannot know whether its clock jumped before it
   started. It adopts the jump of the first peer that reports one. Until then, it reports its own
   jump as unknown, so that no peer adopts it. No report comes in a new cluster, so there the node
   stops waiting ``PEER_JUMP_REPORT_TIMEOUT_MS`` after its clock first agrees with its peers'. A few
   new disks that are cut off from the others are no new cluster: they would confirm any jump.
6. Only a running node can tell a jump from downtime. It stores that knowledge, and reports it to
   the peers that have the same wall time, so a restart does not turn a jump into downtime.
7. While a node waits for a report (rule 5), it assumes that its clock has jumped back if a peer
   disagrees with it. During the timeout, it also assumes that if a peer has the same time after a
   jump of unknown size.
8. Downtime looks like a forward jump, so it hides that much of a backward jump. A node therefore
   keeps a backward jump across a restart. If a running node saw that jump, it overrides a peer's
   downtime, despite rule 4, and only a peer that reports no jump at all ends the wait early.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from kvnode.clocks.jumps import ClockJump
from kvnode.clocks.skew import ClockProbeReply, ClockSkewBounds, ClockSkewsByPeer
from kvnode.runtime.ports import Clock
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import LifecycleSettings

#: The longest wait before a jump is confirmed. It gives an operator time to notice the jump.
JUMP_CONFIRMATION_WAIT_MAX_S: Final = 86_400.0
#: The minimum tolerance, however small ``clock_skew_max_s`` is.
SKEW_TOLERANCE_MIN_S: Final = 1.0
#: A peer's measured clock offset is discarded at this age, and no longer counts in rule 1.
SKEW_MEASUREMENT_TTL_MS: Final = 300_000
#: How long a node without a stored checkpoint waits for a peer to report whether the clocks have
#: jumped (rule 5).
PEER_JUMP_REPORT_TIMEOUT_MS: Final = 5_000
#: A gap between checks counts towards confirmation only up to this length, because the clock was
#: not observed in between.
_GAP_BETWEEN_CHECKS_MAX_MS: Final = 3_000


class SavedClockState(msgspec.Struct, frozen=True):
    """The state of a ``ClockGuard`` that is stored on disk, to detect jumps across restarts."""

    #: The wall clock without its unconfirmed jump.
    last_trusted_wall_ms: int
    #: The part of the clock jump that is waiting to be accepted as correct.
    jump_awaiting_confirmation_ms: int
    #: How long ``jump_awaiting_confirmation_ms`` has waited.
    jump_confirmation_waited_ms: int
    has_jumped_while_running: bool = False
    may_have_missed_jump: bool = False


class ClockGuard:
    """Detects a wrong wall clock by comparing it with peers' clocks and with monotonic time."""

    def __init__(self, clock: Clock, settings: LifecycleSettings) -> None:
        self._clock = clock
        self.apply_settings(settings)
        #: Both clocks at the last ``check_for_jump``.
        self._last_check_wall_ms, self._last_check_elapsed_ms = (
            clock.wall_ms(),
            round(clock.monotonic_with_suspend_s() * 1000),
        )
        self._started_wall_ms = self._last_check_wall_ms
        self._jump = ClockJump()
        self.skews = ClockSkewsByPeer()
        #: When each peer's skew was last measured, as elapsed time; oldest first.
        self._skew_measured_at_ms: dict[NodeId, int] = {}
        #: The peers whose skew is large enough for a warning.
        self.skewed_peers: dict[NodeId, ClockSkewBounds] = {}
        #: The elapsed time at which this clock first agreed with its peers'.
        self._first_agreed_with_peers_ms: int | None = None
        #: Whether this node knows how far its clock has jumped. A node that starts without a
        #: checkpoint does not know at first (rule 5).
        self._is_jump_size_known = False
        #: Whether a peer with the same time has reported a jump, but not its size (rule 7).
        self._has_heard_of_jump = False
        #: Whether the wall clock has jumped since this process started, even if it has returned.
        self._has_seen_jump = False
        #: The peers that have had the same time, and did not know the size of their jump either.
        self.peers_without_jump_size: set[NodeId] = set()
        self._is_cluster_new = False
        #: Whether the unconfirmed jump happened while some node was running (rule 6).
        self.has_jumped_while_running = False
        #: The size of the clock jump that is not yet accepted as correct; 0 within the tolerance.
        self.jump_ms = 0
        #: Whether this clock differs from most peers' clocks by more than the tolerance.
        self.is_wrong = False
        #: Whether this clock's timestamps need checking, because it is wrong or has jumped back.
        self.is_wrong_or_jumped_back = False
        #: Called when ``is_wrong`` has changed.
        self.on_is_wrong_change: Callable[[], None] = lambda: None

    def apply_settings(self, settings: LifecycleSettings) -> None:
        self._tolerance_s = max(settings.clock_skew_max_s, SKEW_TOLERANCE_MIN_S)
        self.tolerance_ms = round(self._tolerance_s * 1000)
        self._skew_warning_s = settings.clock_skew_warning_s
        self._jump_wait_max_ms = round(
            min(JUMP_CONFIRMATION_WAIT_MAX_S, settings.tombstone_retention_s) * 1000
        )

    # Reading the time ---------------------------------------------------------------------------

    def wall_ms(self) -> int:
        """Return the wall clock in Unix milliseconds, and detect whether it has just jumped."""
        wall_ms = self._clock.wall_ms()
        if 0 <= wall_ms - self._last_check_wall_ms <= self.tolerance_ms:
            return wall_ms
        self.check_for_jump()
        return self._last_check_wall_ms

    def earliest_possible_now_ms(self) -> int:
        """Return a Unix time that has certainly passed, or 0 if there is none (rule 3)."""
        wall_ms = self.wall_ms()
        if self.is_wrong or (not self._is_jump_size_known and self._has_only_heard_of_jump):
            return 0
        return wall_ms - self.jump_ms if self.jump_ms > 0 else wall_ms

    def earliest_possible_end_of_period_ms(self, start_ms: int) -> int:
        """Return a time up to which a period that started at ``start_ms`` has certainly lasted.

        Downtime counts as a jump, but cannot have shortened a period that started after it.
        """
        now_ms = self.earliest_possible_now_ms()
        if self.is_wrong or self.has_jumped_while_running or start_ms < self._started_wall_ms:
            return now_ms
        return self.wall_ms()

    def latest_possible_now_ms(self) -> int:
        """Return the latest Unix time that it may be now. Use it to compute deadlines.

        This is normally the wall clock. After a backward jump that is not yet accepted as correct,
        it is the time that the clock would show without the jump.
        """
        return self.wall_ms() - min(self.jump_ms, 0)

    def is_in_future(self, time_ms: int) -> bool:
        """Return whether ``time_ms`` is certainly in the future.

        Always returns False while this node's own clock is unreliable (see ``is_reliable``).
        """
        is_later = time_ms > self.wall_ms() + self.tolerance_ms
        return is_later and self.is_reliable

    @property
    def is_unverified_after_start(self) -> bool:
        """Whether the clock may have been set before this start, and no peer has agreed with it."""
        return self._first_agreed_with_peers_ms is None and self.has_unconfirmed_or_unknown_jump

    @property
    def may_have_missed_jump(self) -> bool:
        """Whether other nodes may know of a jump that preceded this node's first start (rule 5)."""
        is_jump_possible = self._has_only_heard_of_jump or not self._is_cluster_new
        return not self._is_jump_size_known and is_jump_possible

    @property
    def may_have_jumped_ahead(self) -> bool:
        """Whether the clock is ahead by an unconfirmed jump, and some running node saw a jump."""
        return self.jump_ms > 0 and (self.has_jumped_while_running or self._has_heard_of_jump)

    @property
    def _has_only_heard_of_jump(self) -> bool:
        return self._has_heard_of_jump and not self._has_seen_jump

    @property
    def is_suspect(self) -> bool:
        """Whether the wall clock may be wrong for another reason than the node's downtime."""
        return self.is_wrong or self.has_jumped_while_running or self.may_have_missed_jump

    @property
    def is_reliable(self) -> bool:
        """Whether peers agree with this clock, and it has not jumped back."""
        return self._first_agreed_with_peers_ms is not None and not self.is_wrong_or_jumped_back

    @property
    def seconds_until_jump_accepted(self) -> float:
        """The time left until the current clock jump is accepted as correct."""
        return self._jump.ms_until_confirmed(self._jump_wait_max_ms) / 1000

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

    # Inputs -------------------------------------------------------------------------------------

    def check_for_jump(self) -> None:
        """Detect jumps by comparing the wall clock with monotonic time. Call every few seconds."""
        wall_ms, elapsed_ms = (
            self._clock.wall_ms(),
            round(self._clock.monotonic_with_suspend_s() * 1000),
        )
        passed_ms = elapsed_ms - self._last_check_elapsed_ms
        step_ms = wall_ms - self._last_check_wall_ms - passed_ms
        self._last_check_wall_ms, self._last_check_elapsed_ms = wall_ms, elapsed_ms
        observed_ms = 0 if self.is_wrong else min(passed_ms, _GAP_BETWEEN_CHECKS_MAX_MS)
        self._jump.advance_confirmation_wait(observed_ms, step_ms, self._jump_wait_max_ms)
        if abs(step_ms) > self.tolerance_ms:
            self.has_jumped_while_running = self._has_seen_jump = True
            self.skews.adjust_for_local_jump(step_ms)
            for peer in self.skews:
                self._update_skew_warning(peer)
        self._expire_skew_measurements()
        # After the longest wait, the other nodes have confirmed any jump that this one has missed.
        if self._has_agreed_with_peers_for(
            self._jump_wait_max_ms if self.may_have_missed_jump else PEER_JUMP_REPORT_TIMEOUT_MS
        ):
            self._is_jump_size_known = True
        self._update_clock_status()

    def record_peer_time(self, peer: NodeId, sent_ms: int, theirs_ms: int) -> None:
        """Record the wall time ``theirs_ms`` that a peer has just returned.

        ``sent_ms`` is the local wall time at which the request was sent.
        """
        self.check_for_jump()
        self.skews.observe(peer, sent_ms, self._last_check_wall_ms, theirs_ms)
        if peer in self.skews:
            self._skew_measured_at_ms.pop(peer, None)
            self._skew_measured_at_ms[peer] = self._last_check_elapsed_ms
            self._update_skew_warning(peer)
            self._update_clock_status()

    def record_clock_probe_reply(self, peer: NodeId, sent_ms: int, reply: ClockProbeReply) -> None:
        """Record a peer's reply to a clock probe that was sent at local time ``sent_ms``.

        The reply includes how far the peer's wall clock has jumped. If the two clocks agree, this
        node may adopt that value (see rules 4, 5 and 8 in the module docstring).
        """
        self.record_peer_time(peer, sent_ms, reply.wall_ms)
        # The stored bounds may predate a jump, so use only this exchange.
        offset_ms = max(abs(reply.wall_ms - sent_ms), abs(reply.wall_ms - self._last_check_wall_ms))
        theirs_ms = reply.unconfirmed_clock_jump_ms
        if self.is_wrong or offset_ms > self.tolerance_ms:
            return
        if theirs_ms is None:
            self.peers_without_jump_size.add(peer)
            self._has_heard_of_jump |= reply.has_jumped_while_running
            self._update_clock_status()
            return
        if theirs_ms is msgspec.UNSET:
            # An older release does not track jumps, and would confirm one that it has made too.
            if self.has_jumped_while_running and self.jump_ms > 0:
                return
            theirs_ms = 0
        if self._should_adopt_jump(theirs_ms, was_seen=reply.has_jumped_while_running):
            self._set_jump_size(theirs_ms)
        if reply.has_jumped_while_running and theirs_ms * self.jump_ms > 0:
            self.has_jumped_while_running = True

    def accept_current_time(self) -> None:
        """Accept the current wall time as correct, because an operator has confirmed it."""
        self.check_for_jump()
        self._set_jump_size(0)

    def trust_clock_without_peers(self) -> None:
        """Record that this node has no peers to compare clocks with."""
        if self._first_agreed_with_peers_ms is None:
            self._first_agreed_with_peers_ms = self._last_check_elapsed_ms

    def assume_new_cluster(self) -> None:
        """Record that so many peers know of no jump that no report is to be expected (rule 5)."""
        self._is_cluster_new = True

    # Probes and restarts ------------------------------------------------------------------------

    @property
    def has_unconfirmed_or_unknown_jump(self) -> bool:
        return bool(self.jump_ms) or not self._is_jump_size_known

    def jump_size_to_report_ms(self) -> int | None:
        """Return how far this node's wall clock has jumped, for the reply to a peer's clock probe.

        The result is 0 once the jump has been accepted as correct. It is None if this clock is
        wrong or the size of the jump is unknown, because the peer may adopt the result as the size
        of its own jump.
        """
        self.check_for_jump()
        return self.jump_ms if self._is_jump_size_known and not self.is_wrong else None

    def peers_by_measurement_age(self) -> list[NodeId]:
        """Return the peers whose skew has been measured, least recently measured first."""
        return list(self._skew_measured_at_ms)

    def state_to_save(self) -> SavedClockState | None:
        """Return the state to save on disk, or None if this clock has not been verified yet.

        A backward jump is saved in any case (rule 8).
        """
        is_unverified = self._first_agreed_with_peers_ms is None or self.is_wrong
        if not self._is_jump_size_known and is_unverified and self.jump_ms >= 0:
            return None
        # A new node may only have been corrected, so after a restart it must still ask its peers.
        may_be_correction = self.jump_ms < 0 and self.may_have_missed_jump
        jump = self._jump
        return SavedClockState(
            self._last_check_wall_ms - jump.size_ms,
            jump.size_awaiting_confirmation_ms,
            jump.confirmation_waited_ms,
            self.has_jumped_while_running and not may_be_correction,
            self.may_have_missed_jump,
        )

    def restore_saved_state(self, stored: SavedClockState) -> None:
        """Load the state saved before a restart.

        The downtime is treated as a forward jump of the wall clock, because the node cannot tell
        the two apart. A clock that is still behind the last trusted time has not been corrected,
        so its backward jump keeps its size (rule 8).
        """
        size_ms = self._last_check_wall_ms - stored.last_trusted_wall_ms
        if size_ms < -self.tolerance_ms:
            size_ms = min(size_ms, stored.jump_awaiting_confirmation_ms)
        self._jump = ClockJump(
            size_ms, stored.jump_awaiting_confirmation_ms, stored.jump_confirmation_waited_ms
        )
        self._jump.advance_confirmation_wait(0, 0, self._jump_wait_max_ms)
        # What follows a corrected backward jump is only downtime.
        is_corrected = stored.jump_awaiting_confirmation_ms < 0 <= size_ms
        self.has_jumped_while_running = stored.has_jumped_while_running and not is_corrected
        self._is_jump_size_known = not stored.may_have_missed_jump
        self._update_clock_status()

    def _should_adopt_jump(self, theirs_ms: int, *, was_seen: bool) -> bool:
        """Return whether the jump of a peer with the same wall time replaces this node's.

        ``was_seen`` says whether a running node saw the peer's jump.
        """
        if not self._is_jump_size_known:
            return True
        ours_ms, is_downtime = self.jump_ms, self.jump_ms > 0 and not self.has_jumped_while_running
        if theirs_ms < 0 and (ours_ms < 0 or (was_seen and is_downtime)):
            return theirs_ms + self.tolerance_ms < ours_ms
        if ours_ms < 0 < theirs_ms and self.has_jumped_while_running and not was_seen:
            return False
        return abs(theirs_ms) + self.tolerance_ms < abs(ours_ms)

    def _set_jump_size(self, jump_ms: int) -> None:
        self._jump.reset(jump_ms)
        self._is_jump_size_known = True
        self._update_clock_status()

    def _update_skew_warning(self, peer: NodeId) -> None:
        skew = self.skews[peer]
        if skew.min_absolute_offset_s > self._skew_warning_s:
            self.skewed_peers[peer] = skew
        else:
            self.skewed_peers.pop(peer, None)

    def _expire_skew_measurements(self) -> None:
        while self._skew_measured_at_ms:
            peer, read_at_ms = next(iter(self._skew_measured_at_ms.items()))
            if self._last_check_elapsed_ms - read_at_ms < SKEW_MEASUREMENT_TTL_MS:
                return
            del self._skew_measured_at_ms[peer], self.skews[peer]
            self.skewed_peers.pop(peer, None)

    def _may_have_jumped_before_start(self, disagreeing_count: int) -> bool:
        if self._is_jump_size_known:
            return False
        return disagreeing_count > 0 or (
            self._has_heard_of_jump
            and not self._has_agreed_with_peers_for(PEER_JUMP_REPORT_TIMEOUT_MS)
        )

    def _has_agreed_with_peers_for(self, duration_ms: int) -> bool:
        since_ms = self._first_agreed_with_peers_ms
        return since_ms is not None and self._last_check_elapsed_ms - since_ms >= duration_ms

    def _update_clock_status(self) -> None:
        """Recompute ``jump_ms`` and whether the clock is wrong from the latest measurements."""
        size_ms = self._jump.size_ms
        self.jump_ms = size_ms if abs(size_ms) > self.tolerance_ms else 0
        self.has_jumped_while_running = self.has_jumped_while_running and bool(self.jump_ms)
        disagreeing = len(self.disagreeing_peers) if self.skewed_peers else 0
        agreeing = len(self.skews) - disagreeing
        if agreeing and disagreeing <= agreeing and self._first_agreed_with_peers_ms is None:
            self._first_agreed_with_peers_ms = self._last_check_elapsed_ms
        may_have_jumped = bool(self.jump_ms) or self.may_have_missed_jump
        is_stable = self._first_agreed_with_peers_ms is not None and not may_have_jumped
        was_wrong, self.is_wrong = self.is_wrong, disagreeing > agreeing + is_stable
        may_be_behind = self.jump_ms < 0 or self._may_have_jumped_before_start(disagreeing)
        self.is_wrong_or_jumped_back = self.is_wrong or may_be_behind
        if self.is_wrong != was_wrong:
            self.on_is_wrong_change()
