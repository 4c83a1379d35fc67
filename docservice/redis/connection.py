"""One Redis connection: runs its commands, writes their replies, and enforces its limits.

Rules
-----
1. Replies are sent in the order of the commands. Commands on the same key also take effect in that
   order. Commands on different keys run concurrently, because many applications send all their
   requests through one connection. A command with several keys never runs concurrently with another
   command of the connection.
2. A command is not parsed until it can start. The server stops reading the socket while it has more
   than BUFFERED_INPUT_BYTES_MAX of unparsed input. Many clients send a whole pipeline before they
   read any reply, and would deadlock if the server stopped reading too. So the limit rises to
   SLOW_CLIENT_BUFFER_BYTES_MAX while the client is not reading its replies.
3. Input, commands in flight and unsent replies count towards ``http.memory_bytes_max``.
4. The client has ``http.body_timeout_s`` to finish sending a command, and to read more replies. An
   authenticated connection has no idle timeout, as Redis clients expect, but it may be evicted to
   admit a new connection. The listener calls ``check_deadlines`` periodically to enforce the
   timeouts.
5. Before the server closes a connection, it replies to the commands that it has received. It then
   discards input until the client closes too (``kvnode.capacity.sockets``).
6. A command that has started is finished even if its client disconnects. GETDEL and DEL then erase
   nothing, unless they have passed their point of no return (``kvnode.runtime.waits``).
"""

import asyncio
from collections import deque
from functools import partial
from typing import Final

import msgspec

from docservice.creation import CREATE_BYTES_PER_CONTENT_BYTE
from docservice.redis.client import UNAUTHENTICATED_COMMAND_BYTES_MAX, Client
from docservice.redis.dispatch import Command, CommandOutcome, Dispatcher, KeyCommand
from docservice.redis.parser import (
    ARGUMENTS_MAX,
    CommandTooLarge,
    Parser,
    ProtocolError,
    parse_single_argument_command,
)
from docservice.redis.prepared_get import PreparedGet
from docservice.redis.replies import CommandError
from kvnode.capacity.capacity import SMALL_BYTES_MAX, MemoryReservation
from kvnode.capacity.listener import ClientListener, ConnectionAdmission
from kvnode.capacity.sockets import ClientSocket
from kvnode.errors import ShortOfMemory
from kvnode.model.record import size_limit_remedy
from kvnode.runtime.waits import ClientWait
from kvnode.runtime.work import SuspendedCoroutine, start

BUFFERED_INPUT_BYTES_MAX: Final = 64 * 1024
#: The limit on unparsed input while a client is not reading its replies.
SLOW_CLIENT_BUFFER_BYTES_MAX: Final = 8 * 1024 * 1024
#: Commands keep running until this many bytes of replies are unsent, if memory is plentiful.
UNSENT_REPLY_BYTES_MAX: Final = 4 * 1024 * 1024
#: How many bytes a command may have beyond the largest value. This is enough for 1,000 keys.
COMMAND_SIZE_HEADROOM_BYTES: Final = 256 * 1024
#: How long a connection stays after its node has started to drain. Load balancers need that time
#: to notice, or the client would reconnect to the same node.
DRAIN_GRACE_PERIOD_S: Final = 1.0
#: After this many commands in a row, or one on a large value, other connections get their turn.
_COMMANDS_PER_LOOP_ITERATION: Final = 128
#: A pipeline's small replies are written together up to this size, which saves system calls.
_BATCHED_BYTES_MAX: Final = 1024
#: The memory of a command in flight, without its arguments and its reply.
_COMMAND_OVERHEAD_BYTES: Final = 2048


class _ReplySlot(msgspec.Struct, eq=False):
    """A command's entry in the reply queue, which keeps pipelined replies in order."""

    reserved_bytes: int
    reply: bytes | None = None
    running_command: SuspendedCoroutine[bytes] | PreparedGet | None = None
    started_s: float = 0.0


class Connection(ClientSocket):
    """The server side of a Redis connection.

    Implements ``kvnode.capacity.listener.ClientConnection``.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        listener: ClientListener,
        dispatcher: Dispatcher,
        client_id: int,
    ) -> None:
        super().__init__(loop, listener)
        self._listener, self._dispatcher = listener, dispatcher
        self._client = Client(
            client_id,
            self._client_address,
            self._reserve_memory,
            self.client_wait,
            not dispatcher.needs_token,
            next_turn=listener.scheduler.next_turn,
        )
        self._parser = Parser(UNAUTHENTICATED_COMMAND_BYTES_MAX)
        self.apply_size_limit()
        #: A parsed command that has to wait for those in flight.
        self._blocked_command: list[bytes] | None = None
        self._batched_replies = b""
        self._reply_slots: deque[_ReplySlot] = deque()
        #: The keys of the commands in flight, and None for a command that has several.
        self._keys_in_flight: set[bytes | None] = set()
        self._input_memory = MemoryReservation(listener.capacity)
        self._command_memory = MemoryReservation(listener.capacity)
        #: Whether ``_process_commands`` is running, and whether it is scheduled to run again.
        self._is_processing = self._is_processing_scheduled = False
        self._is_reading_paused = False
        #: Whether further input is ignored.
        self._is_closing = False
        #: Whether reading has been paused since the last read, so the next input may be old.
        self._has_held_back_input = False
        #: The error that follows all other replies, before the connection is closed.
        self._closing_error_reply = b""
        #: The times from which the timeouts are measured, by the listener's clock (``now_s``). A
        #: time is None while its timeout is not running.
        self._opened_at_s = self._last_active_s = listener.now_s
        self._partial_command_since_s: float | None = None
        self._draining_since_s: float | None = None

    def apply_size_limit(self) -> None:
        """Adopt the dispatcher's current limit on the size of a value."""
        self._command_bytes_max = self._dispatcher.content_bytes_max + COMMAND_SIZE_HEADROOM_BYTES
        if self._client.is_authenticated:
            self._parser.bytes_max = self._command_bytes_max

    # Methods that the event loop calls.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        listener = self._listener
        self._dispatcher.metrics.connection_count += 1
        admission = (
            ConnectionAdmission.CLOSED_WITHOUT_RESPONSE
            if listener.draining
            else listener.connection_limit.admit(self, listener.now_s)
        )
        if admission is ConnectionAdmission.CLOSED_WITHOUT_RESPONSE:
            self._is_closing = True
            self._abort()
            return
        listener.connections[self] = None
        if admission is ConnectionAdmission.REFUSED:
            # Clients recognise this text.
            self._close_with_error(
                CommandError("too-many-connections", "ERR max number of clients reached")
            )
            self._process_commands()

    def data_received(self, data: bytes) -> None:
        if len(data) > self._counted_read_bytes:
            self._count_tls_buffers(len(data))
        if self._is_closing:
            self._discard_input(len(data))
            return
        listener = self._listener
        if listener.closes_after_response:
            listener.record_client_during_drain(self._client_address())
        if self._has_held_back_input:
            self._has_held_back_input = False
        elif not (self._input_memory.size or self._blocked_command):
            self._pauses_before_input_s = self._pauses.settled_s
        is_busy = (
            self._reply_slots
            or self._input_memory.size
            or self._blocked_command
            or self._output.is_paused
            or not listener.capacity.large_records_left
        )
        if not is_busy and (arguments := parse_single_argument_command(data)):
            self._last_active_s = listener.now_s
            self._start_command(arguments)
            if self._client.has_quit:
                self._process_commands()
        else:
            self._parser.feed(data)
            self._process_commands()

    def eof_received(self) -> bool:
        """Handle EOF from the client. Return True to keep the socket open for pending replies.

        A TLS connection cannot stay half-open, so it is closed.
        """
        self._is_closing = self._has_eof = True
        if self._lingering_since_s is not None or self._uses_tls:
            self._output.flush()
            return False
        self._process_commands()
        return True

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        self._dispatcher.metrics.connection_count -= 1
        self._drop_input()
        self._unregister()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._output.is_paused:
            # New replies keep joining the queue, so a steady reader may never empty it.
            self._write_blocked_since_s = self._listener.now_s

    def _on_responses_sent(self) -> None:
        self._schedule_command_processing()

    # Methods that the listener calls.

    def check_deadlines(self) -> None:
        """Enforce the read, write and authentication deadlines; close if the node is draining."""
        listener = self._listener
        now_s, http = listener.now_s, listener.http
        self._check_output_deadlines()
        if self._lingering_since_s is not None:
            return
        if _has_timed_out(self._partial_command_since_s, http.body_timeout_s, now_s):
            message = f"ERR the command did not arrive within {http.body_timeout_s:g} s"
            self._close_with_error(CommandError("request-timeout", message))
            self._process_commands()
        elif (
            _has_timed_out(self._draining_since_s, DRAIN_GRACE_PERIOD_S, now_s)
            or (
                not self._client.is_authenticated
                and now_s - self._opened_at_s > http.idle_timeout_s
            )
            or self._should_free_tls_buffers(self.idle_since_s)
        ):
            self.drain()
        if not listener.closes_after_response:
            self._draining_since_s = None
        elif self._draining_since_s is None:
            self._draining_since_s = now_s

    @property
    def idle_since_s(self) -> float | None:
        """The time of the last activity, or None if the connection is busy or closing."""
        is_busy = (
            self._reply_slots
            or self._blocked_command
            or self._parser.memory_bytes
            or self._output.is_paused
        )
        return None if is_busy or self._is_closing else self._last_active_s

    def drain(self) -> None:
        """Close the connection after replying to the commands that were already received."""
        self._is_closing = True
        self._process_commands()

    # An evicted idle connection is closed silently, because an unsolicited error crashes some
    # clients.
    evict = drain

    def cancel_and_close(self) -> None:
        self._drop_input()
        self._abort()
        for slot in tuple(self._reply_slots):
            if slot.running_command is not None:
                slot.running_command.cancel()

    # Running commands.

    def _process_commands(self) -> None:
        """Parse and start as many buffered commands as limits allow, then apply backpressure."""
        transport = self.transport
        if self._is_processing or transport is None or self._lingering_since_s is not None:
            return
        self._is_processing, self._last_active_s = True, self._listener.now_s
        capacity, needs_input = self._listener.capacity, False
        large_records_left = capacity.large_records_left
        must_wait = self._is_processing_scheduled or not large_records_left
        budget = 0 if must_wait else _COMMANDS_PER_LOOP_ITERATION
        slots, slots_max = self._reply_slots, self._dispatcher.concurrency
        while (
            budget
            and len(slots) < slots_max
            and (not self._output.is_paused or self._can_buffer_replies())
        ):
            if transport.is_closing():
                break
            arguments = self._blocked_command or self._next_command()
            if arguments is None:
                needs_input = True
                break
            budget -= 1
            self._partial_command_since_s = None
            self._blocked_command = (
                arguments if arguments and not self._start_command(arguments) else None
            )
            if self._blocked_command:
                break
            if capacity.large_records_left != large_records_left:
                budget = 0
        self._is_processing = False
        self._write_batched_replies()
        if not budget:
            self._schedule_command_processing(is_pipelined=not must_wait)
        buffered_bytes = self._parser.memory_bytes
        if (
            buffered_bytes
            or self._input_memory.size
            or self._is_closing
            or self._is_reading_paused
            or not needs_input
        ):
            self._update_flow_control(transport, buffered_bytes, needs_input)

    def _can_buffer_replies(self) -> bool:
        """Return whether to run another command although the client is not reading (rule 2)."""
        return (
            self._client.is_authenticated
            and self._output.unsent_bytes < UNSENT_REPLY_BYTES_MAX
            and self._is_memory_plentiful(self._dispatcher.content_bytes_max)
        )

    def _is_memory_plentiful(self, size: int) -> bool:
        """Return whether a pipeline may use ``size`` more bytes of the limit's first half."""
        capacity = self._listener.capacity
        is_below_half = 2 * (capacity.reserved_bytes + size) <= capacity.reserved_bytes_max
        return is_below_half and capacity.has_free_memory(size)

    def _schedule_command_processing(self, *, is_pipelined: bool = True) -> None:
        if not self._is_processing_scheduled:
            self._is_processing_scheduled = True
            self._listener.scheduler.call_soon(
                self._resume_command_processing, is_pipelined=is_pipelined
            )

    def _resume_command_processing(self) -> None:
        self._is_processing_scheduled = False
        self._process_commands()

    def _next_command(self) -> list[bytes] | None:
        """Parse the next command from the input.

        Returns None if more input is needed, and an empty list if the command was rejected.
        """
        try:
            return self._parser.next()
        except CommandTooLarge as large:
            self._send_or_queue_reply(self._dispatcher.reject(self._too_large_error(large)), 0)
            return []
        except ProtocolError as error:
            self._close_with_error(CommandError("protocol-error", f"ERR Protocol error: {error}"))
            return None

    def _start_command(self, arguments: list[bytes]) -> bool:
        """Start a command. Returns False if it must wait for earlier commands to finish."""
        listener, dispatcher, client = self._listener, self._dispatcher, self._client
        command, reserved = dispatcher.find_command(arguments[0]), 0
        size = _COMMAND_OVERHEAD_BYTES + CREATE_BYTES_PER_CONTENT_BYTE * sum(map(len, arguments))
        if self._reply_slots:
            reserved = self._reserve_pipeline_memory(command, arguments, size)
            if not reserved:
                return False
        if not reserved and size > SMALL_BYTES_MAX and not self._admit_large_command(size):
            outcome: CommandOutcome = dispatcher.reject(ShortOfMemory(), command)
        elif listener.requests_in_flight < listener.requests_max or not isinstance(
            command, KeyCommand
        ):
            outcome = dispatcher.run(client, command, arguments)
        else:
            message = "TRYAGAIN the node is serving too many requests (http.requests_max)"
            outcome = dispatcher.reject(CommandError("too-many-requests", message), command)
        if isinstance(outcome, bytes):
            self._send_or_queue_reply(outcome, reserved)
            if client.has_quit:
                self._drop_input()
            elif client.is_authenticated:
                self._parser.bytes_max = self._command_bytes_max
            return True
        if not reserved:
            reserved = size
            self._command_memory.force(size)
        slot = _ReplySlot(reserved, started_s=listener.monotonic_s())
        key = _key_if_single_key_command(command, arguments)
        self._reply_slots.append(slot)
        self._keys_in_flight.add(key)
        listener.requests_in_flight += 1
        done = partial(self._on_reply, slot, key)
        if isinstance(outcome, PreparedGet):
            slot.running_command = outcome
            outcome.start(done)
        else:
            slot.running_command = start(outcome, done)
        return True

    def _admit_large_command(self, size: int) -> bool:
        """Return whether a large command fits in memory, and stop counting it as input."""
        self._input_memory.force(min(self._input_memory.size, self._parser.memory_bytes))
        return MemoryReservation(self._listener.capacity).resize(size)

    def _reserve_pipeline_memory(self, command: Command, arguments: list[bytes], size: int) -> int:
        """Reserve memory to run a pipelined command while earlier commands are still in flight.

        Returns the number of bytes reserved, or 0 if the command must wait. It must wait if its
        keys may conflict with those of a running command. It must also wait if memory use would
        exceed half of the limit, so that pipelines do not starve other clients.
        """
        if None in self._keys_in_flight:
            return 0
        if isinstance(command, KeyCommand):
            key = _key_if_single_key_command(command, arguments)
            if key is None or key in self._keys_in_flight:
                return 0
        # The reply may have to wait for earlier ones.
        size += self._dispatcher.content_bytes_max
        if not self._is_memory_plentiful(size):
            return 0
        self._command_memory.force(self._command_memory.size + size)
        return size

    def _reserve_memory(self, size: int) -> bool:
        """Reserve ``size`` more bytes of memory for the connection's only running command.

        The memory is released when the command has replied. Returns False if the memory limit does
        not allow the reservation.
        """
        if not self._command_memory.resize(self._command_memory.size + size):
            return False
        self._reply_slots[0].reserved_bytes += size
        return True

    # Replying.

    def _send_or_queue_reply(self, reply: bytes, reserved: int) -> None:
        if self._reply_slots:
            self._reply_slots.append(_ReplySlot(reserved, reply))
        else:
            self._send_reply(reply)

    def _send_reply(self, reply: bytes) -> None:
        if self._is_processing and len(self._batched_replies) + len(reply) <= _BATCHED_BYTES_MAX:
            self._batched_replies += reply
        else:
            self._write_batched_replies()
            self._write(b"", reply)
        if self._uses_tls and reply.startswith(b"-OOM") and self._has_large_tls_buffers:
            self._is_closing = True
            self._schedule_command_processing()

    def _write_batched_replies(self) -> None:
        if replies := self._batched_replies:
            self._batched_replies = b""
            self._write(b"", replies)

    def _on_reply(self, slot: _ReplySlot, key: bytes | None, reply: bytes | None) -> None:
        """Store a finished command's reply, and send the replies that are ready, in order.

        ``reply`` is None if the command was cancelled, which aborts the connection.
        """
        self._listener.requests_in_flight -= 1
        self._keys_in_flight.discard(key)
        slot.reply, slot.running_command = reply or b"", None
        if reply is None:
            self._abort()
        slots, released = self._reply_slots, 0
        while slots and (due := slots[0].reply) is not None:
            released += slots.popleft().reserved_bytes
            self._send_reply(due)
        self._command_memory.force(self._command_memory.size - released)
        if self.transport is None:
            self._unregister()
        elif self._input_memory.size or self._blocked_command or self._is_closing:
            self._note_time_in_front(self._listener.monotonic_s() - slot.started_s)
            self._process_commands()
        else:
            self._last_active_s = self._listener.now_s

    def _too_large_error(self, large: CommandTooLarge) -> CommandError:
        if not self._client.is_authenticated:
            return CommandError("unauthorized", "NOAUTH Authentication required.")
        if large.argument_count > ARGUMENTS_MAX:
            problem = f"{large.argument_count - 1:,} arguments; the limit is {ARGUMENTS_MAX - 1:,}"
        else:
            problem = (
                f"{large.size:,} bytes; the limit is {self._dispatcher.content_bytes_max:,} for a "
                f"value (documents.content_bytes_max) and {COMMAND_SIZE_HEADROOM_BYTES:,} for keys"
                f"{size_limit_remedy(large.size, self._dispatcher.content_bytes_max)}"
            )
        return CommandError("content-too-large", f"ERR the command has {problem}")

    # Flow control and closing.

    def _update_flow_control(
        self, transport: asyncio.Transport, buffered_bytes: int, needs_input: bool
    ) -> None:
        """Update the memory accounting for buffers, and pause or resume reading the socket.

        Also closes a connection that is shutting down, once its last command has replied.
        """
        if not self._input_memory.resize(
            buffered_bytes + sum(map(len, self._blocked_command or ()))
        ):
            self._close_with_error(ShortOfMemory())
            needs_input = True
        if self._is_closing and needs_input and not self._reply_slots:
            self._close_gracefully()
            return
        if not needs_input or self._is_closing or not buffered_bytes:
            self._partial_command_since_s = None
        elif self._partial_command_since_s is None:
            self._partial_command_since_s = self._listener.now_s
        is_stalled = self._output.is_paused and self._client.is_authenticated
        backlog_max = SLOW_CLIENT_BUFFER_BYTES_MAX if is_stalled else BUFFERED_INPUT_BYTES_MAX
        pauses = buffered_bytes > backlog_max and not needs_input and not self._is_closing
        if pauses != self._is_reading_paused and not transport.is_closing() and not self._has_eof:
            self._is_reading_paused = pauses
            if pauses:
                self._has_held_back_input = True
                transport.pause_reading()
            else:
                transport.resume_reading()

    def _close_with_error(self, error: Exception) -> None:
        """Close the connection with an error, after replying to the commands in flight."""
        self._closing_error_reply = self._dispatcher.reject(error)
        self._drop_input()

    def _drop_input(self) -> None:
        self._is_closing, self._blocked_command, self._parser = True, None, Parser(0)
        self._partial_command_since_s = None
        self._input_memory.resize(0)

    def _close_gracefully(self) -> None:
        self._drop_input()
        self._write(b"", self._closing_error_reply)
        if self._has_eof:
            self._close()
        self._start_lingering_close(expects_more_input=False)

    def _unregister(self) -> None:
        """Unregister from the listener once the commands in flight have finished."""
        if not self._reply_slots:
            self._listener.remove_connection(self)
            # The client's callbacks refer to this connection, and would form a reference cycle.
            self._client = Client(self._client.id, str, bool, _no_wait, is_authenticated=False)

    def _client_address(self) -> str:
        peer = self.transport.get_extra_info("peername") if self.transport is not None else None
        return str(peer[0]) if peer else ""


def _key_if_single_key_command(command: Command, arguments: list[bytes]) -> bytes | None:
    """Return the key of a command, or None if it does not have exactly one."""
    has_several = isinstance(command, KeyCommand) and command.takes_many_keys and len(arguments) > 2
    return None if has_several or len(arguments) < 2 else arguments[1]


def _no_wait(timeout_s: float, _: bool) -> ClientWait:
    """Return the wait of a client that has disconnected."""
    return ClientWait(float, 0.0, timeout_s, lambda: True)


def _has_timed_out(since_s: float | None, duration_s: float, now_s: float) -> bool:
    return since_s is not None and now_s - since_s > duration_s
