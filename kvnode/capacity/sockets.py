"""``ClientSocket`` writes to a client and closes the connection, with or without TLS.

Rules
-----
1. Unsent responses count towards the memory limit. So do the buffers of a TLS connection that has
   carried a large message, because they never shrink. If requests need that memory, the
   connection is closed when it is idle or when one of its requests is rejected.
2. A connection is closed in two steps. The server ends its output, and discards input until the
   client closes too (a lingering close). If it closed the socket while input arrives, the kernel
   would reset the connection, and the client could lose the last response.
3. Most clients send a whole request before they read. If a request is rejected while it is still
   arriving, the rest is therefore discarded too, within limits of time and bytes.
4. A client that has closed its side of the connection has left, as far as a take or a delete is
   concerned (``kvnode.runtime.waits``). But tools such as ``nc -N`` connect, send and half-close at
   once, and then read the response. So this applies only after the first HALF_CLOSE_GRACE_S.
5. Scripts pipe deletes into such tools at any pace, and a delete has no content to lose. So its
   grace starts with the request instead. It gets none just after this node has held up an earlier
   request of the connection, because the client may have stopped waiting for both.
"""

import asyncio
import select
import sys
from functools import partial
from math import inf
from typing import Final, cast

from kvnode.capacity.capacity import MemoryReservation
from kvnode.capacity.listener import EVICT_AFTER_IDLE_S, ClientListener
from kvnode.capacity.output import SendQueue
from kvnode.runtime.waits import ClientWait

#: A lingering close ends after this long without input, unless a request is still arriving.
LINGERING_CLOSE_S: Final = 1.0
#: A lingering close ends after this much input.
DISCARDED_BYTES_MAX: Final = 256 * 1024 * 1024
#: While memory is exhausted, a client has only this long to read a response.
UNREAD_TIMEOUT_WHILE_EXHAUSTED_S: Final = 1.0
#: The TLS buffers for messages up to this size are part of the uncounted cost of a connection.
UNCOUNTED_TLS_MESSAGE_BYTES: Final = 16 * 1024
#: How long a client that has half-closed still counts as waiting (rules 4 and 5).
HALF_CLOSE_GRACE_S: Final = 0.25
#: A busy connection's socket is polled at most this often, to save its requests the system call.
_POLL_INTERVAL_S: Final = 0.01
#: The TLS buffers for a read: the socket's, the decryption's, and the latter's spare capacity.
_TLS_BYTES_PER_READ_BYTE: Final = 3
#: The size to which the encryption's buffer grows for a large response.
_TLS_OUTPUT_BUFFER_BYTES: Final = 64 * 1024


def has_peer_closed(transport: asyncio.BaseTransport) -> bool:
    """Return whether the other side has closed or reset a connection, even behind unread input.

    The event loop reports that only after it has delivered the input, which may be too late.
    """
    if transport.is_closing():
        return True
    stream = transport.get_extra_info("socket")
    # On other systems only ``stele.testing`` runs.
    if stream is None or sys.platform != "linux":
        return False
    poller = select.poll()
    # Errors and resets are always reported (poll(2)).
    poller.register(stream.fileno(), select.POLLRDHUP)
    return bool(poller.poll(0))


class ClientSocket(asyncio.Protocol):
    """The base class of the connections of all client protocols."""

    # Beyond 30 attributes without slots, CPython takes a slower path for each of them.
    __slots__ = (
        "_client_listener",
        "_counted_read_bytes",
        "_discarded_bytes",
        "_expects_more_input",
        "_has_eof",
        "_held_up_at_s",
        "_last_discarded_at_s",
        "_lingering_since_s",
        "_output",
        "_pauses",
        "_pauses_before_input_s",
        "_poll_from_s",
        "_tls_memory",
        "_trusts_half_close_until_s",
        "_uses_tls",
        "_write_blocked_since_s",
        "loop",
        "transport",
    )

    def __init__(self, loop: asyncio.AbstractEventLoop, listener: ClientListener) -> None:
        self.loop = loop
        self._client_listener = listener
        #: None before the connection is open, and after it is closed.
        self.transport: asyncio.Transport | None = None
        self._output = SendQueue(MemoryReservation(listener.capacity))
        self._uses_tls = False
        self._tls_memory = MemoryReservation(listener.capacity)
        #: A larger read must be passed to ``_count_tls_buffers``.
        self._counted_read_bytes = inf
        #: When the client stopped reading its responses, or None while it keeps up.
        self._write_blocked_since_s: float | None = None
        #: When the lingering close started, or None if it has not.
        self._lingering_since_s: float | None = None
        self._last_discarded_at_s = 0.0
        self._discarded_bytes = 0
        self._expects_more_input = False
        #: Whether the client has closed its side.
        self._has_eof = False
        self._pauses = listener.pauses
        #: ``PauseMeter.settled_s`` when the oldest input that is still being served was read.
        self._pauses_before_input_s = listener.pauses.settled_s
        #: Both are readings of ``Clock.monotonic_with_suspend_s``.
        self._trusts_half_close_until_s = self._earliest_arrival_s() + HALF_CLOSE_GRACE_S
        self._poll_from_s = self._trusts_half_close_until_s
        #: When a slow request last finished with others waiting behind it, on the same clock.
        self._held_up_at_s = -inf
        listener.pauses.add_connection()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport. Both asyncio and uvloop have already set TCP_NODELAY on it."""
        self.transport = cast("asyncio.Transport", transport)
        self._output.connection_made(self.transport)
        self._uses_tls = not self.transport.can_write_eof()
        if self._uses_tls:
            self._counted_read_bytes = UNCOUNTED_TLS_MESSAGE_BYTES
            # By default, a paused TLS transport keeps reading until it has buffered 256 KiB.
            self.transport.set_read_buffer_limits(high=UNCOUNTED_TLS_MESSAGE_BYTES)  # type: ignore[attr-defined]

    def connection_lost(self, exc: BaseException | None) -> None:  # noqa: ARG002 (asyncio's)
        self.transport = None
        self._output.connection_lost()
        self._tls_memory.force(0)

    # Whether the client still waits

    def client_wait(self, timeout_s: float, allows_half_close: bool) -> ClientWait:
        """Return the client's wait for the response to the request that is being started."""
        now_s, since_s = self._client_listener.monotonic_with_suspend_s, self._earliest_arrival_s()
        if allows_half_close and since_s >= self._held_up_at_s + HALF_CLOSE_GRACE_S:
            has_left = partial(self._has_left_after, since_s + HALF_CLOSE_GRACE_S)
            return ClientWait(now_s, since_s, timeout_s, has_left)
        return ClientWait(now_s, since_s, timeout_s, self._has_left)

    def _earliest_arrival_s(self) -> float:
        """Return the present time, less the pauses that the current input may have waited through.

        The time behind earlier requests does not count, because a pipeline may be of any length.
        """
        now_s = self._client_listener.check_for_pause()
        return now_s - self._pauses.waited_s(self._pauses_before_input_s)

    def _note_time_in_front(self, served_s: float) -> None:
        """Record how long a request has taken that others have waited for (rule 5)."""
        if served_s >= HALF_CLOSE_GRACE_S:
            self._held_up_at_s = self._client_listener.monotonic_with_suspend_s()

    def _has_left_after(self, grace_until_s: float) -> bool:
        """Like ``_has_left``, but until the given time only a lost connection counts."""
        if self._client_listener.monotonic_with_suspend_s() < grace_until_s:
            return self.transport is None or self.transport.is_closing()
        return self._has_left()

    def _has_left(self) -> bool:
        """Return whether the client may no longer be there to read a response (rule 4)."""
        transport = self.transport
        if transport is None or transport.is_closing():
            return True
        now_s = self._client_listener.monotonic_with_suspend_s()
        if now_s < self._poll_from_s:
            return self._has_eof and now_s >= self._trusts_half_close_until_s
        if self._has_eof or has_peer_closed(transport):
            return True
        self._poll_from_s = now_s + _POLL_INTERVAL_S
        return False

    # Flow control callbacks

    def pause_writing(self) -> None:
        self._output.pause_writing()
        if self._write_blocked_since_s is None:
            self._write_blocked_since_s = self._client_listener.now_s

    def resume_writing(self) -> None:
        self._output.resume_writing()
        if not self._output.is_paused:
            self._write_blocked_since_s = None
            self._on_responses_sent()

    def _on_responses_sent(self) -> None:
        """Continue to serve the client, which has read its responses after a delay."""

    # Memory and deadlines

    def _count_tls_buffers(self, read_bytes: int) -> None:
        if self._uses_tls:
            self._counted_read_bytes = max(self._counted_read_bytes, read_bytes)
            size = _TLS_BYTES_PER_READ_BYTE * read_bytes + _TLS_OUTPUT_BUFFER_BYTES
            self._tls_memory.force(max(self._tls_memory.size, size))

    @property
    def _has_large_tls_buffers(self) -> bool:
        return self._tls_memory.size > _TLS_OUTPUT_BUFFER_BYTES

    def _should_free_tls_buffers(self, idle_since_s: float | None) -> bool:
        """Return whether to close an idle connection, because requests need its memory."""
        listener = self._client_listener
        return (
            self._tls_memory.size > 0
            and idle_since_s is not None
            and listener.now_s - idle_since_s > EVICT_AFTER_IDLE_S
            and not listener.capacity.has_free_memory(listener.capacity.reserved_bytes_max // 2)
        )

    def _check_output_deadlines(self) -> None:
        """Close the connection if the client is too slow to read a response, or to disconnect."""
        listener, blocked_since_s = self._client_listener, self._write_blocked_since_s
        now_s, timeout_s = listener.now_s, listener.http.body_timeout_s
        if blocked_since_s is not None and (
            now_s - blocked_since_s > timeout_s
            or (
                now_s - blocked_since_s > UNREAD_TIMEOUT_WHILE_EXHAUSTED_S
                and listener.capacity.is_memory_exhausted
            )
        ):
            self._abort()
        elif self._lingering_since_s is not None and self.transport is not None:
            is_done = not (self._expects_more_input or self._uses_tls or self._output.unsent_bytes)
            if now_s - self._lingering_since_s > timeout_s or (
                is_done and now_s - self._last_discarded_at_s > LINGERING_CLOSE_S
            ):
                self._abort()

    # Writing and closing

    def _write(self, head: bytes, body: bytes) -> None:
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        if len(body) > UNCOUNTED_TLS_MESSAGE_BYTES:
            self._count_tls_buffers(0)
        elif self._write_blocked_since_s is None:
            # Nothing is queued, and the message is smaller than a chunk.
            transport.write(head + body)
            return
        self._output.write(head + body)

    def _start_lingering_close(self, *, expects_more_input: bool) -> None:
        """End the output, and wait for the client to close its side (rules 2 and 3)."""
        self._lingering_since_s = self._last_discarded_at_s = self._client_listener.now_s
        self._expects_more_input = expects_more_input
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        if not transport.is_reading():
            transport.resume_reading()
        if self._uses_tls and expects_more_input:
            # TLS has no half-close. The response tells the client to close the connection.
            return
        self._output.flush()
        if self._uses_tls:
            transport.close()
            return
        try:
            transport.write_eof()
        except OSError:
            # The client has reset the connection, and asyncio has not noticed yet.
            transport.abort()

    def _discard_input(self, byte_count: int) -> None:
        """Account for input that arrives after the connection has stopped reading requests."""
        self._last_discarded_at_s = self._client_listener.now_s
        self._discarded_bytes += byte_count
        if self._lingering_since_s is not None and (
            self._discarded_bytes > DISCARDED_BYTES_MAX
            or (self._has_large_tls_buffers and self._client_listener.capacity.is_memory_exhausted)
        ):
            self._abort()

    def close_now(self) -> None:
        """Close at once, without waiting for the client to close its side."""
        if self.transport is not None and self._uses_tls and self.transport.is_closing():
            # The transport is waiting for the client's TLS close_notify.
            self.transport.abort()
        else:
            self._close()

    def _close(self) -> None:
        """Close the connection once the responses have been sent."""
        if self.transport is not None:
            self._output.flush()
            self.transport.close()

    def _abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()
