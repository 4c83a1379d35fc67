"""Detects that the peer on a connection has become unresponsive.

Connections to a document service use periodic heartbeats. Connections between nodes use probes
instead, which are requests for an immediate response.

Rules
-----
1. On a document service's connection, each end sends a *heartbeat* (an empty frame) if it has sent
   nothing for HEARTBEAT_INTERVAL_S. An end that receives nothing for HEARTBEAT_TIMEOUT_S closes the
   connection.
2. A connection between nodes has no heartbeats, so it costs nothing while idle. Each node *watches*
   (continuously monitors) some of its peers. It probes a watched peer that has sent nothing for
   HEARTBEAT_INTERVAL_S.
3. A node probes a *suspect* peer, and disconnects it unless it sends something within
   SUSPECT_PEER_TIMEOUT_S. A hung peer is thus disconnected after 2.5 to 3.7 s, whichever node
   watches it. A peer becomes suspect if:
   - it does not respond to a probe within PROBE_TIMEOUT_S;
   - a request to it times out;
   - it sends nothing for HEARTBEAT_INTERVAL_S while a request to it is in flight; or
   - another node suspects it.
4. A process does not blame its peers for its own pauses. If a probe timer fires late, the timeout
   starts again.
5. The connection is closed if a frame is still incomplete after FRAME_TIMEOUT_S. The frame's length
   field may be corrupt, in which case all later frames would be read as part of it.
"""

import asyncio
from typing import Final, Protocol

from kvnode.rpc.timers import TimerCoalescer
from kvnode.runtime.ports import Clock

HEARTBEAT_INTERVAL_S: Final = 1.0
#: This allows for two missed heartbeats, plus a process pause of half a second.
HEARTBEAT_TIMEOUT_S: Final = 3.5
#: If a first probe gets no response within this time, other nodes are notified.
PROBE_TIMEOUT_S: Final = 0.6
#: The time that a suspect peer has to respond before it is disconnected.
SUSPECT_PEER_TIMEOUT_S: Final = 1.9
#: The longest time from a frame's first byte to its last.
FRAME_TIMEOUT_S: Final = 10.0
#: If both ends watch a link, the acceptor waits this much longer, so that only the dialer probes.
_ACCEPTOR_EXTRA_PROBE_DELAY_S: Final = 0.2
_ACCEPTOR_ROUNDING_MAX_S: Final = 0.15
#: A timer that fires later than this indicates that the process was paused.
_PROCESS_PAUSE_THRESHOLD_S: Final = 0.5
#: The shortest time between two checks, in case a timer fires too early.
_CHECK_DELAY_MIN_S: Final = 0.01


class MonitoredConnection(Protocol):
    """The part of ``kvnode.rpc.connection.Connection`` that a monitor uses."""

    #: The times of the last receive, the last send, and the start of the incoming frame.
    last_received_at_s: float
    last_sent_at_s: float
    incoming_frame_started_at_s: float

    @property
    def has_partial_frame(self) -> bool:
        """Whether a frame has been partly received."""

    def send_heartbeat(self) -> None:
        """Send an empty frame."""

    def send_probe(self) -> None:
        """Request a heartbeat from the peer."""

    def on_unresponsive(self) -> None:
        """Report that the peer has not responded to a probe."""

    def abort(self, reason: str) -> None:
        """Close the connection and discard queued messages."""


class LivenessMonitor:
    """The base class of the monitors that detect an unresponsive peer on a connection.

    Args:
        probes_first: Whether this end sends the probes if both ends monitor each other. The other
            end waits slightly longer, so it receives a probe before its own is due.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        connection: MonitoredConnection,
        coalescing: TimerCoalescer | None,
        *,
        probes_first: bool,
    ) -> None:
        self._loop = loop
        self._clock = clock
        self._connection = connection
        self._coalescing = coalescing
        self._probes_first = probes_first
        self._silence_before_probe_s = (
            HEARTBEAT_INTERVAL_S
            if probes_first
            else HEARTBEAT_INTERVAL_S + _ACCEPTOR_EXTRA_PROBE_DELAY_S
        )
        self._timer: asyncio.TimerHandle | None = None
        self._schedule_check()

    def set_continuous_monitoring(self, watched: bool) -> None:
        """Enable or disable continuous monitoring of the peer."""

    def probe_suspect_peer(self, *, report: bool = False) -> None:
        """Suspect the peer: probe it, and close the connection unless it responds soon.

        Args:
            report: Notify other nodes if the peer does not respond promptly.
        """

    def on_partial_frame(self) -> None:
        """Called when data has arrived but its frame is still incomplete."""

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _schedule_check(self) -> None:
        raise NotImplementedError

    def _coalesced_due_time_s(self, due_s: float) -> float:
        """Round a timer's due time down, so that the timers of all connections fire together."""
        return due_s if self._coalescing is None else self._coalescing.round_down_to_interval(due_s)

    def _abort_if_frame_stalled(self, now_s: float) -> bool:
        """Abort the connection if a frame is still incomplete after FRAME_TIMEOUT_S.

        Returns whether it was aborted.
        """
        if (
            self._connection.has_partial_frame
            and now_s - self._connection.incoming_frame_started_at_s > FRAME_TIMEOUT_S
        ):
            self._connection.abort(f"a frame is still incomplete after {FRAME_TIMEOUT_S:g} s")
            return True
        return False


class HeartbeatMonitor(LivenessMonitor):
    """Detects an unresponsive peer through periodic heartbeats in both directions."""

    def _check_peer(self) -> None:
        connection, now_s = self._connection, self._clock.monotonic_s()
        if now_s - connection.last_received_at_s >= HEARTBEAT_TIMEOUT_S:
            connection.abort(f"nothing received for {HEARTBEAT_TIMEOUT_S:g} s")
            return
        if self._abort_if_frame_stalled(now_s):
            return
        # A coalesced timer may fire slightly early. Sending early is cheaper than setting another
        # timer.
        early_s = 0.0 if self._coalescing is None else _CHECK_DELAY_MIN_S
        if now_s + early_s >= self._coalesced_due_time_s(
            connection.last_sent_at_s + HEARTBEAT_INTERVAL_S
        ):
            connection.send_heartbeat()
        self._schedule_check()

    def _schedule_check(self) -> None:
        # Schedule the check for the exact due time. A check every second would detect a timeout up
        # to a second late.
        connection, now_s = self._connection, self._clock.monotonic_s()
        due_s = min(
            self._coalesced_due_time_s(connection.last_sent_at_s + HEARTBEAT_INTERVAL_S),
            connection.last_received_at_s + HEARTBEAT_TIMEOUT_S,
        )
        self._timer = self._loop.call_later(
            max(due_s - now_s, _CHECK_DELAY_MIN_S), self._check_peer
        )


class ProbeMonitor(LivenessMonitor):
    """Detects an unresponsive peer by sending probes on demand, without periodic heartbeats."""

    _is_continuously_monitored = False
    #: When monitoring started or restarted. The peer's silence is measured from no earlier than
    #: this.
    _monitoring_since_s = 0.0
    #: When the last routine probe was sent.
    _last_probe_at_s = 0.0
    #: When the peer became suspect and was probed; None if it is not suspect.
    _suspected_since_s: float | None = None
    #: Whether to notify other nodes if the suspect peer does not respond. This is set by
    #: ``probe_suspect_peer(report=True)``, which a connection calls when its own requests are late.
    _must_report_unresponsive_peer = False
    _timer_due_s = 0.0

    def set_continuous_monitoring(self, watched: bool) -> None:
        if watched and not self._is_continuously_monitored:
            self._monitoring_since_s = self._clock.monotonic_s()
        self._is_continuously_monitored = watched
        self._schedule_check()

    def probe_suspect_peer(self, *, report: bool = False) -> None:
        """Suspect and probe the peer, unless an earlier probe is still outstanding."""
        if (
            self._suspected_since_s is None
            or self._connection.last_received_at_s > self._suspected_since_s
        ):
            self._suspected_since_s = self._clock.monotonic_s()
            self._must_report_unresponsive_peer = report and self._is_continuously_monitored
            self._connection.send_probe()
            self._schedule_check()

    def on_partial_frame(self) -> None:
        """Start a timer, if there is none, to detect a frame that is never completed."""
        if self._timer is None:
            self._schedule_check()

    def _check_peer(self) -> None:
        self._timer = None
        connection, now_s = self._connection, self._clock.monotonic_s()
        if self._abort_if_frame_stalled(now_s):
            return
        if now_s - self._timer_due_s > _PROCESS_PAUSE_THRESHOLD_S:
            self._monitoring_since_s = now_s
            if self._suspected_since_s is not None:
                self._suspected_since_s = now_s
                connection.send_probe()
        if self._suspected_since_s is not None:
            if connection.last_received_at_s > self._suspected_since_s:
                self._suspected_since_s = None
            elif (
                self._must_report_unresponsive_peer
                and now_s >= self._suspicion_report_due_s() - _CHECK_DELAY_MIN_S
            ):
                self._must_report_unresponsive_peer = False
                connection.on_unresponsive()
            elif now_s >= self._disconnect_due_s() - _CHECK_DELAY_MIN_S:
                connection.abort(f"no response to a probe for {SUSPECT_PEER_TIMEOUT_S:g} s")
                return
        elif self._is_continuously_monitored and now_s >= self._probe_due_s() - _CHECK_DELAY_MIN_S:
            if self._last_probe_at_s >= self._silence_start_s():
                connection.on_unresponsive()
                self.probe_suspect_peer()
            else:
                self._last_probe_at_s = now_s
                connection.send_probe()
        self._schedule_check()

    def _suspicion_report_due_s(self) -> float:
        """Return when a suspect peer will be reported to other nodes, unless it responds."""
        assert self._suspected_since_s is not None
        probed_s = (
            self._last_probe_at_s
            if self._last_probe_at_s >= self._silence_start_s()
            else self._suspected_since_s
        )
        return probed_s + PROBE_TIMEOUT_S

    def _disconnect_due_s(self) -> float:
        """Return the time at which a suspect peer is disconnected, unless it responds.

        This is at least PROBE_TIMEOUT_S + SUSPECT_PEER_TIMEOUT_S after the peer last sent data. So
        a request with a very short deadline cannot get the peer disconnected any sooner.
        """
        assert self._suspected_since_s is not None
        return SUSPECT_PEER_TIMEOUT_S + max(
            self._suspected_since_s, self._connection.last_received_at_s + PROBE_TIMEOUT_S
        )

    def _silence_start_s(self) -> float:
        return max(self._connection.last_received_at_s, self._monitoring_since_s)

    def _probe_due_s(self) -> float:
        """Return when the next probe is due, or when an outstanding probe times out."""
        from_s = self._silence_start_s()
        if self._last_probe_at_s >= from_s:
            return self._last_probe_at_s + PROBE_TIMEOUT_S
        due_s = from_s + self._silence_before_probe_s
        coalesced_s = self._coalesced_due_time_s(due_s)
        # Rounding must not cancel the acceptor's extra delay, or both ends would probe.
        is_too_early = not self._probes_first and due_s - coalesced_s > _ACCEPTOR_ROUNDING_MAX_S
        return due_s if is_too_early else coalesced_s

    def _schedule_check(self) -> None:
        due_times_s = []
        if self._suspected_since_s is not None:
            # On a watched link, monitoring must resume as soon as this suspicion is cleared.
            is_first = (
                self._is_continuously_monitored
                and self._clock.monotonic_s() < self._suspicion_report_due_s() - _CHECK_DELAY_MIN_S
            )
            due_times_s.append(
                self._suspicion_report_due_s() if is_first else self._disconnect_due_s()
            )
        elif self._is_continuously_monitored:
            due_times_s.append(self._probe_due_s())
        if self._connection.has_partial_frame:
            due_times_s.append(self._connection.incoming_frame_started_at_s + FRAME_TIMEOUT_S)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if due_times_s:
            now_s = self._clock.monotonic_s()
            self._timer_due_s = max(min(due_times_s), now_s + _CHECK_DELAY_MIN_S)
            self._timer = self._loop.call_later(self._timer_due_s - now_s, self._check_peer)
