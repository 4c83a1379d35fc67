"""One direction of a connection: the data in the kernel buffers and on the wire.

Rules
-----
1. What is sent arrives once, whole and in order, each part after the link's latency or later.
2. The network's window bounds what was sent but not yet read. When it is full the sender must wait,
   as with TCP. So the sender notices a reader that is paused or slow.
3. What reaches a cut link, or a machine without power, is held and sent again later, as TCP
   retransmits. It is lost, together with a reset, if the sender's machine loses power or its kernel
   resets the connection, as when the process dies.
"""

from collections import deque
from enum import Enum, auto

import msgspec

from tests.simulation.processes import ProcessState

WINDOW_BYTES = 64 * 1024


class Signal(Enum):
    """Control signals that travel in order with the data."""

    # The end of the handshake: the server may accept.
    OPEN = auto()
    # No more bytes will follow.
    FIN = auto()
    # The connection is gone.
    RESET = auto()


class Sent(msgspec.Struct):
    """A record of one transmission. It is used only to explain a failed run."""

    at_s: float
    flow: Flow
    part: bytes | Signal
    #: None: it is in flight, or never arrived.
    arrived_s: float | None = None
    #: Whether it arrived unchanged.
    sound: bool = True
    #: Whether it was sent on a lossy link.
    may_be_lost: bool = False
    #: Whether it filled the window, so that later bytes had to wait in the sender's buffer.
    fills_window: bool = False


class Flow:
    """The direction from ``sender`` to ``receiver``."""

    def __init__(self, network, sender, receiver):
        self._network = network
        self._sender, self._receiver = sender, receiver
        self.source, self.target = sender.process.name, receiver.process.name
        self._travelling = deque()
        self._last_arrival_s = 0.0
        self._unread_bytes = 0
        self._held = False
        #: Whether the connection is to break in the middle of the next bytes.
        self.breaks_off = False

    @property
    def room_bytes(self):
        return max(0, self._network.window_bytes - self._unread_bytes)

    def send(self, part):
        """Send a part. Bytes must fit in the window."""
        if isinstance(part, bytes):
            assert 0 < len(part) <= self.room_bytes
            self._unread_bytes += len(part)
        self._put_on_the_wire(part)
        # A part that overtakes an earlier one on the wire waits for it in the receiver's kernel.
        arrives_s = self._network.arrival_s(self.source, self.target)
        self._last_arrival_s = max(self._last_arrival_s, arrives_s)
        self._network.at(self._last_arrival_s, self._arrive)

    @property
    def brings_reset(self):
        return any(sent.part is Signal.RESET for sent in self._travelling)

    def was_read(self, byte_count):
        """Note that the receiving process has read bytes from its kernel's buffer."""
        self._unread_bytes -= byte_count
        self._sender.window_opened()

    def _arrive(self):
        blocked = self._network.blocked(self.source, self.target)
        if (blocked or self._held) and self._is_not_sent_again():
            self._travelling.clear()
        self._held = blocked and len(self._travelling) > 0
        if self._held:
            self._network.hold(self.source, self.target, self._arrive)
        elif self._travelling:
            sent = self._travelling.popleft()
            part = sent.part
            if isinstance(part, bytes):
                part = self._network.carried(self.source, self.target, part)
                if self.breaks_off:
                    part = self._break_off_in(part)
            sent.arrived_s, sent.sound = self._network.now_s, part is sent.part
            size = len(part) if isinstance(part, bytes) else part.name
            self._network.record(f"{self.source}>{self.target} {size}")
            self._receiver.arrived(part)

    def _break_off_in(self, part):
        """Reset both ends in the middle of a part. The receiver still gets its first bytes."""
        self._travelling.clear()
        self._receiver.reset()
        arriving = self._network.broken_off(part)
        if not arriving:
            return Signal.RESET
        self._put_on_the_wire(Signal.RESET)
        self._network.at(self._last_arrival_s, self._arrive)
        return arriving

    def _put_on_the_wire(self, part):
        sent = Sent(self._network.now_s, self, part)
        sent.may_be_lost = not self._network.lossy.keys().isdisjoint((self.source, self.target))
        sent.fills_window = not self.room_bytes
        self._travelling.append(sent)
        self._network.sent.append(sent)

    def _is_not_sent_again(self):
        # The kernel of a killed process goes on sending what was written before a ``close``.
        powerless = self._sender.process.state is ProcessState.POWERED_OFF
        return powerless or (
            len(self._travelling) > 0 and self._travelling[-1].part is Signal.RESET
        )
