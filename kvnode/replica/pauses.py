"""Detects that this process was paused, and may therefore have missed writes.

A delete waits for a slow replica only briefly (``kvnode.coordinator.write``, rule 7). So a replica
that was paused may hold documents that clients know to be deleted. Such a replica is *behind* until
``kvnode.services.repair.catchup`` has repaired it.

Rules
-----
1. A paused process runs no code, and may serve a read before any timer has fired. So a read itself
   must notice the pause: the node answers alone only for a short time after it last saw itself
   running (``awake_until_s``).
2. Both a timer and the reads renew that time. A node that is only too busy to run its timers
   therefore does not count as paused, which would make its reads more expensive still.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from kvnode.rpc.liveness import PROBE_TIMEOUT_S, SUSPECT_PEER_TIMEOUT_S
from kvnode.runtime.ports import Clock

#: The shortest pause in which a delete can finish without this node.
PAUSE_MIN_S: Final = PROBE_TIMEOUT_S
#: How long reads rely on the last sign that the process is running. It is well below PAUSE_MIN_S,
#: so that a steady stream of reads renews it in time (rule 2).
_AWAKE_FOR_S: Final = 0.4
#: Within this time, every running peer connects to a node that has started or resumed
#: (``kvnode.rpc.links``).
RECONNECT_WINDOW_S: Final = 3.0


class PauseDetector:
    """Notices gaps between the moments at which this process is seen running.

    All times are readings of ``Clock.monotonic_with_suspend_s``.
    """

    def __init__(self, clock: Clock) -> None:
        self._now_s = clock.monotonic_with_suspend_s
        #: After this time, a read must call ``check_for_pause`` (rule 1).
        self.awake_until_s = -inf
        self._last_running_at_s = inf
        self._resumed_at_s = self._reconnecting_until_s = -inf
        self._on_pause: list[Callable[[float], None]] = []

    def watch_for_pauses(self, on_pause: Callable[[float], None]) -> None:
        """Call ``on_pause`` with the length of each pause, before the next read is served.

        From now on, the caller must call ``check_for_pause`` several times per PAUSE_MIN_S.
        """
        self._on_pause.append(on_pause)

    def check_for_pause(self) -> None:
        """Record that the process is running, and report any pause since the last call."""
        now_s = self._now_s()
        paused_s, self._last_running_at_s = now_s - self._last_running_at_s, now_s
        self.awake_until_s = now_s + _AWAKE_FOR_S
        if paused_s >= PAUSE_MIN_S and self._on_pause:
            self._resumed_at_s = now_s
            if paused_s >= SUSPECT_PEER_TIMEOUT_S:
                self._reconnecting_until_s = now_s + RECONNECT_WINDOW_S
            for on_pause in self._on_pause:
                on_pause(paused_s)

    def time_since_pause_s(self) -> float:
        """Return how long this process has run since its last pause, or infinity without one."""
        self.check_for_pause()
        return self._last_running_at_s - self._resumed_at_s

    def is_reconnecting(self) -> bool:
        """Return whether peers may be unreachable only because they dropped this paused node."""
        self.check_for_pause()
        return self._last_running_at_s < self._reconnecting_until_s
