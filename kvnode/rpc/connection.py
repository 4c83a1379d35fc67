"""One connection between two nodes, with requests and answers interleaved in both directions.

Rules
-----
1. All messages of one tick leave as one frame at the end of the tick, or sooner when they grow
   beyond FLUSH_BYTES.
2. Every request gets exactly one outcome: an answer, a failure, or a loss (its deadline passed, or
   the connection went). ``request`` never calls back before it returns.
3. If a peer does not read what is sent, requests to it fail at once. They are not queued without a
   bound.
4. A dead link is noticed even if no request is on it (``kvnode.rpc.liveness``).
5. A message that is too large for a frame fails its request, and the connection goes on.
6. Large replies are not queued without a bound either, because a small request can ask for one.
   The peer is told that the reply was dropped, and treats the request as if it had been lost.
"""

import asyncio
from asyncio.trsock import TransportSocket
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

import msgspec

from kvnode.ports import Clock
from kvnode.rpc.frames import (
    FRAME_BYTES_MAX,
    FrameDecoder,
    FrameTooLarge,
    Message,
    ProtocolError,
    encode_frame,
)
from kvnode.rpc.handshake import NODE_FEATURES, Handshake
from kvnode.rpc.liveness import HEARTBEAT_S, HeartbeatMonitor, LivenessMonitor, ProbeMonitor
from kvnode.rpc.operations import BAD_ANSWER, OPEN_REQUESTS_MAX, Fields, Op, fault_in
from kvnode.rpc.timers import Coalescing, DeadlineSweep
from kvnode.security.listener import MIXED, TLS_FIRST_BYTE

if TYPE_CHECKING:
    from kvnode.rpc.transport import Transport

#: Queued bytes that make a frame leave before the tick ends; well below the frame's cap.
FLUSH_BYTES: Final = 256 * 1024
#: Unsent bytes beyond which requests are refused.
UNSENT_BYTES_MAX: Final = 8 * 1024 * 1024
#: Unsent bytes beyond which replies larger than _SMALL_REPLY_BYTES are dropped.
UNSENT_REPLY_BYTES_MAX: Final = 32 * 1024 * 1024
_SMALL_REPLY_BYTES: Final = 4096
#: The codes of a request that does not fit in a frame, and of one whose reply was not sent.
TOO_LARGE: Final = "too-large"
REPLY_DROPPED: Final = "reply-dropped"
HANDSHAKE_TIMEOUT_S: Final = 3.0
_SWEEP_TICK_S: Final = 0.05
_MESSAGE_OVERHEAD_BYTES: Final = 64
#: How many characters are kept of the other side's reason for a refusal.
_REASON_LENGTH_MAX: Final = 200
#: Python 3.11 needs ten times as long to find a member in its class.
_REPLY, _FAILED, _PULSE, _TRACED = Op.REPLY, Op.FAILED, Op.PULSE, Op.TRACED


class Lost(msgspec.Struct):
    """Why a request has no answer. With ``sent``, the other side may have carried it out."""

    code: str
    detail: str
    sent: bool
    extra: Fields = []


#: The fields of an answer, or why there is none.
Outcome = Fields | Lost
OnOutcome = Callable[[Outcome], None]


def settle(outcome: "asyncio.Future[Outcome]") -> OnOutcome:
    """Return a callback that sets a future's result, unless the future was cancelled."""

    def on_outcome(found: Outcome) -> None:
        if not outcome.done():
            outcome.set_result(found)

    return on_outcome


class Responder(Protocol):
    """Where a request is answered: a connection, or one that ends spans then."""

    def reply(self, request_id: int, fields: Fields, size_bytes: int) -> None:
        """Answer a request."""

    def fail(self, request_id: int, code: str, detail: str, *extra: object) -> None:
        """Answer a request with a failure."""

    def abort(self, reason: str) -> None:
        """Close without sending what is still queued."""


#: Called with the connection, a request's id, its timeout in seconds and its fields.
Handler = Callable[[Responder, int, float, Fields], None]


class _OpenRequest(msgspec.Struct):
    """A request without an outcome; implements ``kvnode.rpc.timers.Expiring``."""

    op: Op
    #: The operation whose answer is expected, which is another one for TRACED.
    answered_as: Op
    began_s: float
    deadline_s: float
    on_outcome: OnOutcome

    def expire(self) -> None:
        self.on_outcome(Lost("timeout", "no answer in time", sent=True))


class ResponseStats(msgspec.Struct):
    """How many requests of one operation a peer has answered, and how long that took in total."""

    count: int = 0
    total_s: float = 0.0


class Connection(asyncio.Protocol):
    """One side of a connection.

    Args:
        handshake: Proves this side's name, and checks that of the other side.
        listener: Hears of requests, and of the connection's beginning and end.
        object_to: Returns why the other side must not even hear who calls; empty if it may.
        coalescing: When signs of life are sent and asked for; None: exactly when they are due.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        handshake: Handshake,
        listener: "Transport",
        object_to: Callable[["Connection"], str] = lambda _: "",
        coalescing: Coalescing | None = None,
    ) -> None:
        self._loop = loop
        self._clock = clock
        self.handshake = handshake
        self._listener = listener
        self._object_to = object_to
        self._coalescing = coalescing
        self._decoder = FrameDecoder()
        self._transport: asyncio.Transport | None = None
        self._outgoing: list[Any] = []
        self._outgoing_bytes = 0
        self._flush_scheduled = False
        self._open = DeadlineSweep(loop, clock, _SWEEP_TICK_S, self._wait_on, HEARTBEAT_S)
        self._established = False
        self._close_reason = ""
        #: Why one side refused the other; empty if neither did.
        self.refusal = ""
        #: When anything was last received, when anything was last sent, and when the frame began
        #: that is being received.
        self.heard_s = self.wrote_s = self.began_s = clock.monotonic_s()
        self._handshake_timer: asyncio.TimerHandle | None = None
        self._silence: LivenessMonitor | None = None
        #: By operation. The owner may replace it by a table that is kept longer than the
        #: connection.
        self.answered: dict[Op, ResponseStats] = {}

    @property
    def open_count(self) -> int:
        """How many requests have no outcome yet."""
        return len(self._open)

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send HELLO at once, as both sides do."""
        self._transport = cast("asyncio.Transport", transport)
        if self._close_reason:
            # The owner closed the connection before it was made.
            self._transport.abort()
            return
        self.refusal = self._object_to(self)
        if self.refusal:
            self.abort(self.refusal)
            return
        self._transport.set_write_buffer_limits(high=UNSENT_BYTES_MAX)
        self.send([Op.HELLO, *self.handshake.hello()], 0)
        self._handshake_timer = self._loop.call_later(HANDSHAKE_TIMEOUT_S, self._give_up_handshake)

    def data_received(self, data: bytes) -> None:
        """Decode the frames that are complete, and act on their messages."""
        self.heard_s = self._clock.monotonic_s()
        if not self._decoder.in_frame:
            self.began_s = self.heard_s
        elif self._silence is not None:
            self._silence.on_partial_frame()
        try:
            self._decoder.feed(data)
            while (messages := self._decoder.next_frame()) is not None:
                # From here on that is the time of the next frame.
                self.began_s = self.heard_s
                for message in messages:
                    if self._close_reason:
                        # An earlier message ended the connection.
                        return
                    if self._established:
                        self._receive(message)
                    else:
                        self._receive_handshake(message)
        except ProtocolError as error:
            # A frame of that length is too long for a HELLO.
            is_tls = not self._established and data.startswith(TLS_FIRST_BYTE)
            self._refuse(MIXED if is_tls else str(error))

    def connection_lost(self, exc: Exception | None) -> None:
        """Report all open requests as lost. The peer may or may not have carried them out."""
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
        if self._silence is not None:
            self._silence.stop()
        self._transport = None
        reason = self._close_reason or (f"connection lost: {exc}" if exc else "closed by peer")
        self._close_reason = reason
        lost = Lost("unreachable", reason, sent=True)
        for entry in self._open.drain():
            cast("_OpenRequest", entry).on_outcome(lost)
        self._listener.closed(self, reason)

    # requests and answers

    def request(
        self, op: Op, deadline_s: float, fields: Fields, size_bytes: int, on_outcome: OnOutcome
    ) -> None:
        """Send a request; ``on_outcome`` is called once, later.

        Args:
            deadline_s: A reading of ``Clock.monotonic_s``. The peer is told how much time is left.
            size_bytes: The approximate size of the fields.
        """
        transport = self._transport
        if transport is None or not self._established:
            lost = Lost("unreachable", self._close_reason or "not connected", sent=False)
            self._loop.call_soon(on_outcome, lost)
            return
        if (
            len(self._open) >= OPEN_REQUESTS_MAX
            or transport.get_write_buffer_size() > UNSENT_BYTES_MAX
        ):
            lost = Lost("overloaded", "peer does not keep up", sent=False)
            self._loop.call_soon(on_outcome, lost)
            return
        now_s = self._clock.monotonic_s()
        timeout_ms = max(0, int((deadline_s - now_s) * 1000))
        answered_as = fields[1] if op is _TRACED else op
        asked = _OpenRequest(op, answered_as, now_s, deadline_s, on_outcome)
        number = self._open.add(asked)
        self.send([op, number, timeout_ms, *fields], size_bytes)

    def reply(self, request_id: int, fields: Fields, size_bytes: int) -> None:
        if (
            size_bytes > _SMALL_REPLY_BYTES
            and self._transport is not None
            and self._transport.get_write_buffer_size() > UNSENT_REPLY_BYTES_MAX
        ):
            self.fail(request_id, REPLY_DROPPED, "too many bytes of replies wait to be sent")
        else:
            self.send([_REPLY, request_id, *fields], size_bytes)

    def fail(self, request_id: int, code: str, detail: str, *extra: object) -> None:
        self.send([_FAILED, request_id, code, detail, *extra], 0)

    def send(self, message: Fields, size_bytes: int) -> None:
        """Queue one message for this tick's frame."""
        if self._transport is None:
            return
        size_bytes += _MESSAGE_OVERHEAD_BYTES
        if self._outgoing_bytes + size_bytes > FLUSH_BYTES and self._outgoing:
            self._flush()
        self._outgoing.append(message)
        self._outgoing_bytes += size_bytes
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush_tick)

    def close(self, reason: str) -> None:
        """Send what is queued and close. ``closed`` follows, if the connection was ever made."""
        self._close_reason = self._close_reason or reason
        if self._transport is not None:
            self._flush()
            self._transport.close()

    def refuse(self, reason: str) -> None:
        """Tell the other side why it is refused, and close. That is not a protocol error."""
        self.refusal = self.refusal or reason
        self.send([Op.REFUSED, reason], 0)
        self.close(reason)

    def abort(self, reason: str) -> None:
        """Close without sending what is still queued. ``closed`` follows."""
        if self._transport is not None:
            self._close_reason = self._close_reason or reason
            self._transport.abort()

    def abandon(self) -> None:
        """Stop using the transport of a dial that was cancelled, and that the loop has closed.

        The dial may have connected in the same tick. uvloop then never calls ``connection_lost``,
        and raises on the write of the queued HELLO.
        """
        self._close_reason = self._close_reason or "dial cancelled"
        self._transport = None
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()

    # inside

    def _flush_tick(self) -> None:
        self._flush_scheduled = False
        self._flush()

    def _flush(self) -> None:
        if self._outgoing and self._transport is not None:
            try:
                frames = encode_frame(self._outgoing)
            except FrameTooLarge:
                frames = b"".join(map(self._own_frame, self._outgoing))
            self._transport.write(frames)
            self.wrote_s = self._clock.monotonic_s()
        self._outgoing = []
        self._outgoing_bytes = 0

    def _own_frame(self, message: Message) -> bytes:
        """Return a frame for one message, or fail the message's request; see rule 5."""
        try:
            return encode_frame([message])
        except FrameTooLarge as error:
            if message[0] in (_REPLY, _FAILED):
                return encode_frame([[_FAILED, message[1], REPLY_DROPPED, str(error)]])
            assert message[0] > _PULSE, "messages of the handshake are small"
            asked = cast("_OpenRequest | None", self._open.pop(message[1]))
            if asked is not None:
                self._loop.call_soon(asked.on_outcome, Lost(TOO_LARGE, str(error), sent=False))
            return b""

    def _receive(self, message: Message) -> None:
        op = message[0]
        if op > _PULSE:
            self._listener.request_received(self, message)
        elif op in (_REPLY, _FAILED):
            self._receive_answer(message)
        elif op == Op.REFUSED:
            self._hear_refusal(message)
        elif op == _PULSE:
            self.send_heartbeat()
        else:
            raise ProtocolError(f"operation {op} after the handshake")

    def _receive_answer(self, message: Message) -> None:
        failed = message[0] == _FAILED
        # This is checked before the request is taken out, for each request must have an outcome.
        if (
            len(message) < (4 if failed else 2)
            or not isinstance(message[1], int)
            or (failed and not all(isinstance(count, int) for count in message[4:]))
        ):
            raise ProtocolError("not an answer")
        entry = self._open.pop(message[1])
        if entry is None:
            # Its deadline has passed, and the caller was told.
            return
        asked = cast("_OpenRequest", entry)
        answered = self.answered.get(asked.op)
        if answered is None:
            answered = self.answered[asked.op] = ResponseStats()
        answered.count += 1
        answered.total_s += self._clock.monotonic_s() - asked.began_s
        on_outcome = asked.on_outcome
        if failed:
            _, _, code, detail, *extra = message
            if code == REPLY_DROPPED:
                on_outcome(Lost("unreachable", f"its reply was dropped: {detail}", sent=True))
            else:
                on_outcome(Lost(str(code), str(detail), sent=False, extra=extra))
            return
        fields = message[2:]
        fault = fault_in(asked.answered_as, fields)
        on_outcome(Lost(BAD_ANSWER, fault, sent=True) if fault else fields)

    @property
    def certificate(self) -> Mapping[str, Any] | None:
        """The certificate of the other side as ``ssl`` describes it; None if the link is plain."""
        assert self._transport is not None, "open"
        shown: Mapping[str, Any] | None = self._transport.get_extra_info("peercert")
        return shown

    @property
    def socket(self) -> TransportSocket | None:
        """The socket, of which only options may be changed; None if there is none."""
        assert self._transport is not None, "open"
        socket: TransportSocket | None = self._transport.get_extra_info("socket")
        return socket

    def _receive_handshake(self, message: Message) -> None:
        op = message[0]
        if op == Op.HELLO:
            self.send([Op.PROOF, self.handshake.receive_hello(message)], 0)
            # PROOF needs a frame of its own. The other side accepts only 1 KiB until it has checked
            # it, and requests may follow within this tick.
            self._flush()
        elif op == Op.PROOF:
            peer = self.handshake.receive_proof(message)
            self._established = True
            self._decoder.payload_bytes_max = FRAME_BYTES_MAX
            assert self._handshake_timer is not None
            self._handshake_timer.cancel()
            self._silence = self._new_silence()
            self._listener.established(self, peer)
        elif op == Op.REFUSED:
            self._hear_refusal(message)
        else:
            raise ProtocolError(f"operation {op} before the handshake")

    def _hear_refusal(self, message: Message) -> None:
        said = message[1] if len(message) > 1 and isinstance(message[1], str) else "no reason given"
        self.refusal = self.refusal or "".join(filter(str.isprintable, said))[:_REASON_LENGTH_MAX]
        self.close(f"refused by peer: {self.refusal}")

    def _refuse(self, reason: str) -> None:
        if not self._established:
            self.refusal = self.refusal or reason
        self.send([Op.REFUSED, reason], 0)
        self.close(f"protocol error: {reason}")

    def _give_up_handshake(self) -> None:
        self.refusal = self.refusal or "no handshake in time"
        self.abort("no handshake in time")

    # Silence

    @property
    def is_quiet(self) -> bool:
        """Whether neither side sends heartbeats, because both are nodes and can be asked."""
        return self.handshake.features & self.handshake.peer_features >= {*NODE_FEATURES}

    def _new_silence(self) -> LivenessMonitor:
        asks_first, kind = (
            self.handshake.dialer,
            ProbeMonitor if self.is_quiet else HeartbeatMonitor,
        )
        return kind(self._loop, self._clock, self, self._coalescing, asks_first=asks_first)

    def watch(self, watched: bool) -> None:
        """Set whether to notice soon that the other side has fallen silent."""
        if self._silence is not None:
            self._silence.watch(watched)

    def doubt(self) -> None:
        """Close the connection unless the other side gives a sign of life soon."""
        if self._silence is not None:
            self._silence.doubt()

    def _wait_on(self, gave_up: bool) -> None:
        """Doubt a peer that owes answers, if it has missed a deadline or says nothing at all."""
        is_silent = self._clock.monotonic_s() - self.heard_s >= HEARTBEAT_S
        if self._silence is not None and (gave_up or is_silent):
            self._silence.doubt(untold=True)

    @property
    def in_frame(self) -> bool:
        """Whether a frame has arrived only in part."""
        return self._decoder.in_frame

    def send_heartbeat(self) -> None:
        """Send an empty frame."""
        if self._transport is not None:
            self._transport.write(encode_frame([]))
            self.wrote_s = self._clock.monotonic_s()

    def ask(self) -> None:
        """Ask the other side for a sign of life."""
        self.send([_PULSE], 0)

    def on_unresponsive(self) -> None:
        """Report the other side's silence to the owner."""
        self._listener.on_unresponsive(self)
