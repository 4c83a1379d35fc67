"""Tracks how far the wall clock has moved beyond what monotonic time accounts for.

Peers cannot reveal a jump that all clocks make together, for example because of a bad time server.
Monotonic time can: the wall clock has moved although no time has passed.

Rules
-----
1. A jump is confirmed once it has persisted for its own size, or for the confirmation period if
   that is shorter. Drift and small corrections are therefore absorbed quickly.
2. Only the part of a jump that persisted throughout is confirmed. A further jump is timed
   afterwards.
3. If the clock returns to its previous course, the jump is cancelled.
4. Downtime counts as a forward jump, because a process cannot distinguish it from a clock that was
   set while the machine was off.
"""

import msgspec


class Jump(msgspec.Struct):
    """A jump of the wall clock that has not been confirmed yet."""

    #: The wall clock minus the confirmed time; negative after a backward jump.
    size_ms: int = 0
    #: The part of ``size_ms`` that is waiting for confirmation, and how long it has waited.
    waiting_ms: int = 0
    waited_ms: int = 0

    def advance(self, passed_ms: int, step_ms: int, period_ms: int) -> None:
        """Record that time has passed, and that the wall clock moved ``step_ms`` more than that."""
        self.size_ms += step_ms
        if self.waiting_ms * self.size_ms <= 0:
            self.reset(self.size_ms)
            return
        self.waiting_ms = min(self.waiting_ms, self.size_ms, key=abs)
        self.waited_ms += passed_ms
        if self.waited_ms >= min(abs(self.waiting_ms), period_ms):
            self.reset(self.size_ms - self.waiting_ms)

    def reset(self, size_ms: int) -> None:
        """Start waiting for the confirmation of a jump of this size."""
        self.size_ms = self.waiting_ms = size_ms
        self.waited_ms = 0

    def left_ms(self, period_ms: int) -> int:
        """Return the time until the whole jump is confirmed, assuming no further jumps."""
        first_ms = max(0, min(abs(self.waiting_ms), period_ms) - self.waited_ms)
        return first_ms + min(abs(self.size_ms - self.waiting_ms), period_ms)
