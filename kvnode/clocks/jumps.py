"""Tracks how far the wall clock has moved beyond what monotonic time accounts for.

Peers can't expose a jump that all clocks make together, as after a bad time server. Monotonic time
can: the wall clock has moved, and no time has passed.

Rules
-----
1. A jump is confirmed once it has lasted as long as it is large, or for the confirmation period if
   that is shorter. Drift and small corrections are therefore absorbed at once.
2. Only the part of a jump that lasted the whole time is confirmed. A further jump waits its turn.
3. A clock that returns to where it was has no jump left.
4. Downtime counts as a forward jump, because a process can't tell it from a clock that was set
   while the machine was off.
"""

import msgspec


class Jump(msgspec.Struct):
    """A jump of the wall clock that has not been confirmed yet."""

    #: The wall clock minus the time that is confirmed; negative after a jump back.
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
        """Return how long it takes to confirm the whole jump if the clock makes no other."""
        first_ms = max(0, min(abs(self.waiting_ms), period_ms) - self.waited_ms)
        return first_ms + min(abs(self.size_ms - self.waiting_ms), period_ms)
