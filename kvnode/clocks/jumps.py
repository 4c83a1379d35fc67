"""Tracks jumps of the wall clock, which show as a difference from monotonic time.

Peers cannot reveal a jump that all clocks make together, for example because of a bad time server.
Monotonic time can: the wall clock has moved although no time has passed.

Rules
-----
1. A jump is *confirmed* (accepted as correct) after a wait as long as the jump itself, up to a
   maximum wait. Drift and small corrections are therefore absorbed quickly.
2. If a jump shrinks during the wait, only the remaining part is confirmed. If it grows, the wait
   for the additional part starts after the first wait ends.
3. A jump is cancelled by a second jump of the same size in the opposite direction.
4. Downtime counts as a forward jump, because a process cannot distinguish it from a clock that was
   set while the machine was off.
"""

import msgspec


class ClockJump(msgspec.Struct):
    """A jump of the wall clock that has not yet been accepted as correct."""

    #: The wall clock minus the confirmed time; negative after a backward jump.
    size_ms: int = 0
    #: The part of ``size_ms`` that is accepted as correct when the current wait ends.
    size_awaiting_confirmation_ms: int = 0
    #: How long the current wait has lasted.
    confirmation_waited_ms: int = 0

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
        if self.confirmation_waited_ms >= min(abs(self.size_awaiting_confirmation_ms), wait_max_ms):
            self.reset(self.size_ms - self.size_awaiting_confirmation_ms)

    def reset(self, size_ms: int) -> None:
        """Set the jump to ``size_ms``, and restart the wait until it is accepted as correct."""
        self.size_ms = self.size_awaiting_confirmation_ms = size_ms
        self.confirmation_waited_ms = 0

    def ms_until_confirmed(self, wait_max_ms: int) -> int:
        """Return the time until the whole jump is accepted as correct, if no other jump follows."""
        first_ms = max(
            0,
            min(abs(self.size_awaiting_confirmation_ms), wait_max_ms) - self.confirmation_waited_ms,
        )
        return first_ms + min(abs(self.size_ms - self.size_awaiting_confirmation_ms), wait_max_ms)
