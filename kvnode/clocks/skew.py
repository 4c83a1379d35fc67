"""Estimates the clock skew between this process and its peers, and defines the clock probe.

A *clock probe* is a request for a peer's wall time. It is sent as the gossip request SUMMARY, with
the constant ``CLOCK_PROBE_PAYLOAD`` as its payload. The response to any SUMMARY has the wall
time, and that to a probe also has the steady time (``kvnode.clocks.steady``).

Source: Marzullo and Owicki, "Maintaining the Time in a Distributed System", PODC 1983.
"""

from typing import Final, NamedTuple

import msgspec

from kvnode.clocks.steady import Certainty
from kvnode.topology.ids import NodeId

#: Marks a SUMMARY request as a clock probe. A normal SUMMARY request has an 8-byte membership hash
#: as its payload, so the two cannot be confused.
CLOCK_PROBE_PAYLOAD: Final = b"clock"
#: The error of a reading, because clocks are read in whole milliseconds, rounded down.
_CLOCK_RESOLUTION_MS: Final = 1


class ClockProbeReply(msgspec.Struct, frozen=True, array_like=True):
    """A peer's response to a clock probe."""

    #: The hash of the peer's membership state, which every response to SUMMARY contains.
    membership_hash: bytes
    wall_ms: int
    #: Nothing reads this. The response to a SUMMARY that is no probe ends here.
    unused: int | msgspec.UnsetType | None = msgspec.UNSET
    #: Whether a running node saw the peer's unconfirmed jump, so downtime cannot explain it.
    is_jump_witnessed: bool = False
    certainty: Certainty = Certainty.UNKNOWN
    steady_ms: int = 0


class ClockSkewBounds(NamedTuple):
    """Lower and upper bounds on a peer's clock offset, which is positive if the peer is ahead."""

    peer_ahead_min_ms: int
    peer_ahead_max_ms: int

    @property
    def peer_ahead_s(self) -> float:
        """The estimated number of seconds by which the peer's clock is ahead."""
        return (self.peer_ahead_min_ms + self.peer_ahead_max_ms) / 2000

    @property
    def uncertainty_s(self) -> float:
        """The maximum error of the estimated clock offset (``peer_ahead_s``), in seconds."""
        return (self.peer_ahead_max_ms - self.peer_ahead_min_ms) / 2000

    @property
    def min_absolute_offset_s(self) -> float:
        """The minimum distance between the two clocks, in seconds; 0 if they may be equal."""
        return max(self.peer_ahead_min_ms, -self.peer_ahead_max_ms, 0) / 1000


class ClockSkewsByPeer(dict[NodeId, ClockSkewBounds]):
    """Bounds on how far peers' clocks are from this node's.

    1. The peer's clock was read after the request left and before the response arrived. So the
       peer's offset is at least its reading minus the local time of arrival, and at most its
       reading minus the local time of sending. A slow exchange gives wide bounds, but never a false
       alarm.
    2. The bounds of several exchanges are intersected, so the quickest exchanges matter most. When
       new bounds contradict the earlier ones, a clock was set or has drifted, and the earlier ones
       are dropped.
    """

    def observe(self, peer: NodeId, sent_ms: int, received_ms: int, theirs_ms: int) -> None:
        """Update the bounds on a peer's clock offset from one request and its response.

        ``sent_ms`` and ``received_ms`` are this node's wall times. ``theirs_ms`` is the peer's wall
        time in the response.
        """
        if received_ms < sent_ms:
            # This node's own clock was set meanwhile.
            return
        measured = ClockSkewBounds(
            theirs_ms - received_ms - _CLOCK_RESOLUTION_MS,
            theirs_ms - sent_ms + _CLOCK_RESOLUTION_MS,
        )
        previous = self.get(peer, measured)
        ahead_min_ms, ahead_max_ms = (
            max(measured.peer_ahead_min_ms, previous.peer_ahead_min_ms),
            min(measured.peer_ahead_max_ms, previous.peer_ahead_max_ms),
        )
        self[peer] = (
            ClockSkewBounds(ahead_min_ms, ahead_max_ms)
            if ahead_min_ms <= ahead_max_ms
            else measured
        )

    def adjust_for_local_jump(self, step_ms: int) -> None:
        """Adjust all bounds after this node's own clock has stepped forward by ``step_ms``."""
        for peer, skew in self.items():
            self[peer] = ClockSkewBounds(
                skew.peer_ahead_min_ms - step_ms, skew.peer_ahead_max_ms - step_ms
            )
