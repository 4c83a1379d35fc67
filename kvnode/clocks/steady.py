"""The *steady time* of a process advances with monotonic time, and ignores steps of the wall clock.

Peers cannot reveal a step that all clocks make together, for example because of a bad time server.
The steady time can. The wall clock minus the steady time is the unconfirmed *jump*.

Rules
-----
1. A process starts with the steady time that it has saved, which lacks its downtime, or with none.
2. Until its own is exact, it takes any better one from any peer, whatever the wall clocks show.
3. An exact one moves only to the wall clock, which *confirms* the jump: after a wait as long as the
   jump, up to a maximum; by an operator's command; or if a peer's exact time matches the wall
   clock. Drift and small corrections are therefore absorbed quickly.
4. If a jump shrinks during the wait, only the remaining part is confirmed. If it grows, the wait
   for the additional part starts after the first wait ends.
5. A backward jump that is smaller after a restart may have been corrected in part, or downtime may
   hide a part of it. The steady time assumes the former, so that no document expires early. The
   wait assumes the latter, so that restarts do not shorten it.
"""

from enum import IntEnum

import msgspec


class Certainty(IntEnum):
    """How much a steady time proves about the true time. The numbers are sent to peers."""

    UNKNOWN = 0
    #: It started from the wall clocks of new disks, but an unreachable node may have a better one.
    PRESUMED = 1
    #: It lacks the time in which no process was running.
    LOWER_BOUND = 2
    EXACT = 3


class ClockJump(msgspec.Struct):
    """A jump of the wall clock that has not yet been accepted as correct."""

    #: The wall clock minus the steady time; negative after a backward jump.
    size_ms: int = 0
    #: The part of ``size_ms`` that is accepted as correct when the current wait ends.
    size_awaiting_confirmation_ms: int = 0
    #: How long the current wait has lasted.
    confirmation_waited_ms: int = 0
    #: The part of a backward jump that downtime may hide. It prolongs the current wait (rule 5).
    hidden_ms: int = 0

    def advance_confirmation_wait(self, passed_ms: int, step_ms: int, wait_max_ms: int) -> None:
        """Record that ``passed_ms`` have elapsed, during which the wall clock jumped ``step_ms``.

        A jump is accepted as correct after a wait as long as the jump itself. The wait is limited
        to ``wait_max_ms``.
        """
        self.size_ms += step_ms
        if self.size_awaiting_confirmation_ms * self.size_ms <= 0:
            self.reset(self.size_ms)
            return
        self.size_awaiting_confirmation_ms = min(
            self.size_awaiting_confirmation_ms, self.size_ms, key=abs
        )
        self.confirmation_waited_ms += passed_ms
        if not self._ms_left_of_current_wait(wait_max_ms):
            self.reset(self.size_ms - self.size_awaiting_confirmation_ms)

    def reset(self, size_ms: int) -> None:
        """Set the jump to ``size_ms``, and restart the wait until it is accepted as correct."""
        self.size_ms = self.size_awaiting_confirmation_ms = size_ms
        self.confirmation_waited_ms = self.hidden_ms = 0

    def ms_until_confirmed(self, wait_max_ms: int) -> int:
        """Return the time until the whole jump is accepted as correct, if no other jump follows."""
        later_ms = min(abs(self.size_ms - self.size_awaiting_confirmation_ms), wait_max_ms)
        return self._ms_left_of_current_wait(wait_max_ms) + later_ms

    def _ms_left_of_current_wait(self, wait_max_ms: int) -> int:
        wait_ms = min(abs(self.size_awaiting_confirmation_ms) + self.hidden_ms, wait_max_ms)
        return max(0, wait_ms - self.confirmation_waited_ms)


class SavedClockState(msgspec.Struct, frozen=True):
    """The steady time as it is stored on disk."""

    steady_ms: int
    #: The part of the clock jump that is waiting to be accepted as correct.
    jump_awaiting_confirmation_ms: int
    #: How long ``jump_awaiting_confirmation_ms`` has waited.
    jump_confirmation_waited_ms: int
    #: Whether a running process saw the jump, so that downtime cannot explain it.
    is_jump_witnessed: bool = False
    #: Whether the steady time was unknown or presumed.
    is_unproven: bool = False
    #: If so, the steady time at which it was first presumed, or 0.
    presumed_since_ms: int = 0
    #: If so, how long it has waited for a better one while its peers agreed with its clock.
    unproven_waited_ms: int = 0

    def jump_at_start(self, wall_ms: int, tolerance_ms: int) -> ClockJump:
        """Return the jump of a process that starts at ``wall_ms``. Downtime counts as a jump."""
        size_ms, waiting_ms = wall_ms - self.steady_ms, self.jump_awaiting_confirmation_ms
        hidden_ms = max(0, size_ms - waiting_ms) if size_ms < -tolerance_ms else 0
        return ClockJump(
            size_ms, waiting_ms + hidden_ms, self.jump_confirmation_waited_ms, hidden_ms
        )


def is_better(
    ours: Certainty, our_jump_ms: int, theirs: Certainty, their_jump_ms: int, tolerance_ms: int
) -> bool:
    """Return whether a peer's steady time replaces this process's (rules 2 and 3).

    Both jumps are measured from this process's wall clock, so the smaller one is the later time.
    """
    if ours is Certainty.EXACT:
        return theirs is Certainty.EXACT and not their_jump_ms
    return (theirs, our_jump_ms) > (ours, their_jump_ms + tolerance_ms)
