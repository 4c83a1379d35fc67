"""Tracks whether this replica may have missed writes, so that its reads need a peer's confirmation.

A delete waits for a slow replica only briefly (``kvnode.coordinator.write``, rule 7). So a replica
that was stopped, paused or cut off may hold documents that clients know to be deleted. Such a
replica is *behind* until ``kvnode.services.repair.catchup`` has repaired it.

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


class Freshness:
    """The partitions in which this replica is behind, and the detector of process pauses.

    All times are readings of ``Clock.monotonic_with_suspend_s``.
    """

    def __init__(self, clock: Clock, partitions: int) -> None:
        self._now_s = clock.monotonic_with_suspend_s
        #: The partitions for which a reachable peer may have writes that this replica lacks.
        self.behind: frozenset[int] = frozenset()
        #: A cache for ``Coordinator.can_read_locally``: for each partition, the time until which
        #: this node may answer reads alone. Whatever withdraws that right must call ``invalidate``.
        self.answers_alone_until_s = [-inf] * partitions
        self._is_cache_empty = True
        #: After this time, a read must call ``check_for_pause`` (rule 1).
        self.awake_until_s = -inf
        self._last_running_at_s = inf
        self._reconnecting_until_s = -inf
        self._on_pause: Callable[[float], None] | None = None

    def watch_for_pauses(self, on_pause: Callable[[float], None]) -> None:
        """Call ``on_pause`` with the length of each pause, before the next read is served.

        From now on, the caller must call ``check_for_pause`` several times per PAUSE_MIN_S.
        """
        self._on_pause = on_pause

    def check_for_pause(self) -> None:
        """Record that the process is running, and report any pause since the last call."""
        now_s = self._now_s()
        paused_s, self._last_running_at_s = now_s - self._last_running_at_s, now_s
        self.awake_until_s = now_s + _AWAKE_FOR_S
        if paused_s >= PAUSE_MIN_S and self._on_pause is not None:
            if paused_s >= SUSPECT_PEER_TIMEOUT_S:
                self._reconnecting_until_s = now_s + RECONNECT_WINDOW_S
            self._on_pause(paused_s)

    def is_reconnecting(self) -> bool:
        """Return whether peers may be unreachable only because they dropped this paused node."""
        self.check_for_pause()
        return self._last_running_at_s < self._reconnecting_until_s

    def set_behind(self, partitions: frozenset[int]) -> None:
        if not partitions <= self.behind:
            self.invalidate()
        self.behind = partitions

    def allow_answering_alone(self, partition: int, until_s: float) -> None:
        self.answers_alone_until_s[partition] = until_s
        self._is_cache_empty = False

    def invalidate(self) -> None:
        """Make the next read of each partition check again whether it may be answered alone."""
        if not self._is_cache_empty:
            self.answers_alone_until_s = [-inf] * len(self.answers_alone_until_s)
            self._is_cache_empty = True
