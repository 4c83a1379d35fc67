"""How a connection notices that its other side has fallen silent.

Rules
-----
1. On the link of a document service both sides send *heartbeats*: a side that has sent
   nothing for HEARTBEAT_S sends an empty frame, and one that hears nothing for SILENCE_S closes.
2. A link between nodes is *quiet*, and costs nothing while nobody uses it. A side may *watch* it:
   it asks for a sign of life when it has heard nothing for HEARTBEAT_S.
3. A quiet link is *in doubt* when a side that watches it has asked and hears nothing for ANSWER_S,
   when a request has waited for HEARTBEAT_S in silence or gets no answer in time, and when somebody
   else doubts the peer. Then the peer is asked, and has PROBE_S to say anything. So one that hangs
   is given up after 2.5 to 3.7 s, whoever watches it.
4. A process that stood still itself does not blame others: when a timer of a quiet link fires late,
   waiting begins anew.
5. A frame that does not end is given up after FRAME_S. Its length may be damaged, and then it takes
   all later frames for its own content.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from kvnode.ports import Clock
from kvnode.rpc.timers import Coalescing

if TYPE_CHECKING:
    from kvnode.rpc.connection import Connection

HEARTBEAT_S: Final = 1.0
#: Two heartbeats may be missed, and half a second more, for which a process may stand still.
SILENCE_S: Final = 3.5
#: How long the answer to a first question may take before others are told.
ANSWER_S: Final = 0.6
#: How long a peer has for a sign of life once it is in doubt.
PROBE_S: Final = 1.9
#: The longest time from a frame's first byte to its last.
FRAME_S: Final = 10.0
#: If both sides watch, the one that accepted the connection waits this much longer, so that only
#: the other one asks.
_SECOND_S: Final = 0.2
#: A timer that fires later than this shows that the process stood still.
_STOOD_STILL_S: Final = 0.5
#: The shortest time between two checks, in case a timer fires too early.
_LOOK_S_MIN: Final = 0.01


class LivenessMonitor:
    """Watches one connection. Either way to do that is a subclass.

    Args:
        asks_first: Whether this side asks if both watch a quiet link.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        line: "Connection",
        coalescing: Coalescing | None,
        *,
        asks_first: bool,
    ) -> None:
        self._loop = loop
        self._clock = clock
        self._line = line
        self._coalescing = coalescing
        self._patience_s = HEARTBEAT_S if asks_first else HEARTBEAT_S + _SECOND_S
        self._timer: asyncio.TimerHandle | None = None
        self._plan()

    def watch(self, watched: bool) -> None:
        """Set whether this side wants to notice soon."""

    def doubt(self, *, untold: bool = False) -> None:
        """Close the connection unless there is a sign of life soon.

        Args:
            untold: Whether others must be told if the peer does not answer at once.
        """

    def on_partial_frame(self) -> None:
        """A part of a frame has arrived, but not its first one."""

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _plan(self) -> None:
        raise NotImplementedError

    def _before(self, due_s: float) -> float:
        """When to do what is due: links of one process do that together."""
        return due_s if self._coalescing is None else self._coalescing.before(due_s)

    def _is_endless(self, now_s: float) -> bool:
        """Give up a connection on which a frame does not end (rule 5). Returns whether it did."""
        if self._line.in_frame and now_s - self._line.began_s > FRAME_S:
            self._line.abort(f"a frame has not ended for {FRAME_S:g} s")
            return True
        return False


class HeartbeatMonitor(LivenessMonitor):
    """Rule 1. Such a link needs no watching and no doubts, for each look checks everything."""

    def _look(self) -> None:
        line, now_s = self._line, self._clock.monotonic_s()
        if now_s - line.heard_s >= SILENCE_S:
            line.abort(f"nothing heard for {SILENCE_S:g} s")
            return
        if self._is_endless(now_s):
            return
        # A coalesced timer may be a moment early, and another one would cost more than that.
        early_s = 0.0 if self._coalescing is None else _LOOK_S_MIN
        if now_s + early_s >= self._before(line.wrote_s + HEARTBEAT_S):
            line.send_heartbeat()
        self._plan()

    def _plan(self) -> None:
        # The next check is exactly when something is due. With one check each second, a silence
        # would be noticed up to a second late.
        line, now_s = self._line, self._clock.monotonic_s()
        due_s = min(self._before(line.wrote_s + HEARTBEAT_S), line.heard_s + SILENCE_S)
        self._timer = self._loop.call_later(max(due_s - now_s, _LOOK_S_MIN), self._look)


class ProbeMonitor(LivenessMonitor):
    """Rules 2 to 4."""

    _watched = False
    #: Silence before this moment does not count.
    _since_s = 0.0
    #: When this side last asked because it watches.
    _asked_s = 0.0
    #: When the peer was asked because it is in doubt; None if it is not.
    _doubted_s: float | None = None
    #: Whether others must hear of the doubt, because this side watches and came to it alone.
    _untold = False
    _due_s = 0.0

    def watch(self, watched: bool) -> None:
        if watched and not self._watched:
            self._since_s = self._clock.monotonic_s()
        self._watched = watched
        self._plan()

    def doubt(self, *, untold: bool = False) -> None:
        """Ask for a sign of life, unless the peer still owes one."""
        if self._doubted_s is None or self._line.heard_s > self._doubted_s:
            self._doubted_s = self._clock.monotonic_s()
            self._untold = untold and self._watched
            self._line.ask()
            self._plan()

    def on_partial_frame(self) -> None:
        """Have the end of the frame checked, for this link may have no other timer."""
        if self._timer is None:
            self._plan()

    def _look(self) -> None:
        self._timer = None
        line, now_s = self._line, self._clock.monotonic_s()
        if self._is_endless(now_s):
            return
        if now_s - self._due_s > _STOOD_STILL_S:
            self._since_s = now_s
            if self._doubted_s is not None:
                self._doubted_s = now_s
                line.ask()
        if self._doubted_s is not None:
            if line.heard_s > self._doubted_s:
                self._doubted_s = None
            elif self._untold and now_s >= self._tell_s() - _LOOK_S_MIN:
                self._untold = False
                line.on_unresponsive()
            elif now_s >= self._end_s() - _LOOK_S_MIN:
                line.abort(f"no sign of life for {PROBE_S:g} s")
                return
        elif self._watched and now_s >= self._ask_due_s() - _LOOK_S_MIN:
            if self._asked_s >= self._silent_from_s():
                line.on_unresponsive()
                self.doubt()
            else:
                self._asked_s = now_s
                line.ask()
        self._plan()

    def _tell_s(self) -> float:
        """When a peer in doubt has had enough time for a first answer."""
        assert self._doubted_s is not None
        asked_s = self._asked_s if self._asked_s >= self._silent_from_s() else self._doubted_s
        return asked_s + ANSWER_S

    def _end_s(self) -> float:
        """When a link in doubt is closed. A request may have had very little time."""
        assert self._doubted_s is not None
        return PROBE_S + max(self._doubted_s, self._line.heard_s + ANSWER_S)

    def _silent_from_s(self) -> float:
        return max(self._line.heard_s, self._since_s)

    def _ask_due_s(self) -> float:
        """When to ask for the next sign of life; once asked, when to begin to doubt."""
        from_s = self._silent_from_s()
        if self._asked_s >= from_s:
            return self._asked_s + ANSWER_S
        return self._before(from_s + self._patience_s)

    def _plan(self) -> None:
        dues_s = []
        if self._doubted_s is not None:
            # On a watched link the next silence must be noticed as soon as this doubt has ended.
            is_first = self._watched and self._clock.monotonic_s() < self._tell_s() - _LOOK_S_MIN
            dues_s.append(self._tell_s() if is_first else self._end_s())
        elif self._watched:
            dues_s.append(self._ask_due_s())
        if self._line.in_frame:
            dues_s.append(self._line.began_s + FRAME_S)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if dues_s:
            now_s = self._clock.monotonic_s()
            self._due_s = max(min(dues_s), now_s + _LOOK_S_MIN)
            self._timer = self._loop.call_later(self._due_s - now_s, self._look)
