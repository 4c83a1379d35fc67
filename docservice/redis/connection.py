"""Serves one connection: runs its commands, writes their replies, and keeps it within limits.

Rules
-----
1. Replies are sent in the order of the commands. Commands on one key also take effect in that
   order. Commands on different keys run concurrently, because many clients send all requests of an
   application through one connection. A command with several keys runs alone.
2. Input stays unparsed until its command can start. The socket is not read while more than
   BACKLOG_BYTES wait. Many clients send a whole pipeline before they read, so while a client does
   not read, the limit is STALLED_BACKLOG_BYTES.
3. Input, commands in flight and unsent replies count towards ``http.memory_bytes_max``.
4. A command must arrive, and a reply must be read, within ``http.body_timeout_s``. An idle
   connection stays open, as Redis clients expect, unless it has not authenticated or must make room
   for a new one. The listener's coarse clock checks these deadlines (``check``).
5. Before the server closes a connection, it replies to the commands that it has received. Then it
   discards input for a moment, or else the kernel would reset the connection and replies be lost.
6. A command that has started is finished even if its client disconnects.
"""

import asyncio
from collections import deque
from functools import partial
from typing import Final

import msgspec

from docservice.redis.client import HANDSHAKE_BYTES_MAX, Client
from docservice.redis.dispatch import Command, Dispatcher, KeyCommand
from docservice.redis.parser import (
    ARGUMENTS_MAX,
    CommandTooLarge,
    Parser,
    ProtocolError,
    parse_pair,
)
from docservice.redis.replies import CommandError, short_of_memory
from kvnode.capacity.capacity import MemoryReservation
from kvnode.capacity.listener import Admission, ClientListener
from kvnode.capacity.sockets import ClientSocket
from kvnode.work import Work, start

BACKLOG_BYTES: Final = 64 * 1024
STALLED_BACKLOG_BYTES: Final = 8 * 1024 * 1024
#: How much longer than the largest value a command may be. That leaves room for 1,000 keys.
KEYS_BYTES_MAX: Final = 256 * 1024
#: How long a connection stays after its node has started to drain. Load balancers need that time
#: to notice, or the client would reconnect to the same node.
LEAVE_AFTER_S: Final = 1.0
LINGER_S: Final = 1.0
#: After this many commands in a row, other connections get their turn.
_COMMANDS_PER_TURN: Final = 128
#: The memory of a command in flight, without its arguments and its reply.
_COMMAND_BYTES: Final = 2048


class _Slot(msgspec.Struct, eq=False):
    """A command that is in flight, or whose reply waits for an earlier one."""

    reserved_bytes: int
    reply: bytes | None = None
    work: Work[bytes] | None = None


class Connection(ClientSocket):
    """Implements ``kvnode.capacity.listener.Client``."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        shared: ClientListener,
        dispatcher: Dispatcher,
        client_id: int,
    ) -> None:
        super().__init__(loop)
        self._shared, self._dispatcher = shared, dispatcher
        self._client = Client(client_id, self._address, self._reserve, not dispatcher.needs_token)
        self._bytes_max = dispatcher.content_bytes_max + KEYS_BYTES_MAX
        self._parser = Parser(HANDSHAKE_BYTES_MAX if dispatcher.needs_token else self._bytes_max)
        #: A parsed command that has to wait for those in flight.
        self._blocked: list[bytes] | None = None
        self._slots: deque[_Slot] = deque()
        #: The keys of the commands in flight, and None for a command that has several.
        self._busy: set[bytes | None] = set()
        self._input = MemoryReservation(shared.capacity)
        self._working = MemoryReservation(shared.capacity)
        self._output = MemoryReservation(shared.capacity)
        #: Whether ``_serve`` is running, and whether it will go on in the loop's next iteration.
        self._is_serving = self._is_scheduled = False
        self._is_paused = False
        #: Whether further input is ignored, and whether the client has closed its side.
        self._is_closing = self._has_eof = False
        #: The error that follows all other replies, before the connection is closed.
        self._last_reply = b""
        #: Readings of the coarse clock, for rule 4. None means that there is no such wait.
        self._opened_s = self._active_s = shared.now_s
        self._incomplete_since_s: float | None = None
        self._stalled_since_s: float | None = None
        self._leaving_since_s: float | None = None
        self._ended_s: float | None = None

    # Methods that the event loop calls.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        shared = self._shared
        self._dispatcher.metrics.connection_count += 1
        admission = Admission.CUT_OFF if shared.draining else shared.limit.admit(self, shared.now_s)
        if admission is Admission.CUT_OFF:
            self._is_closing = True
            self._abort()
            return
        shared.connections[self] = None
        if admission is Admission.REFUSED:
            # Clients recognise this text.
            self._fail(CommandError("too-many-connections", "ERR max number of clients reached"))
            self._serve()

    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            return
        shared = self._shared
        if shared.closes_after_response:
            shared.note_lingering(self._address())
        is_busy = self._slots or self._input.size or self._blocked or self.writing_paused
        if not is_busy and (arguments := parse_pair(data)):
            self._active_s = shared.now_s
            self._start(arguments)
            if self.writing_paused or self._client.has_quit:
                self._serve()
        else:
            self._parser.feed(data)
            self._serve()

    def eof_received(self) -> bool:
        """Return whether the server's side stays open for replies. With TLS it cannot."""
        self._is_closing = self._has_eof = True
        if self._ended_s is not None or self._encrypted:
            return False
        self._serve()
        return True

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        self._dispatcher.metrics.connection_count -= 1
        self._drop_input()
        self._output.hold(0)
        self._forget()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._stalled_since_s = self._shared.now_s

    def resume_writing(self) -> None:
        super().resume_writing()
        self._stalled_since_s = None
        self._output.hold(0)
        self._serve_soon()

    # Methods that the listener calls.

    def check(self) -> None:
        """Enforce the deadlines of rule 4, and leave a node that drains."""
        shared = self._shared
        now_s, http = shared.now_s, shared.http
        if self._ended_s is not None:
            transport = self.transport
            is_sent = not (self._encrypted or (transport and transport.get_write_buffer_size()))
            if now_s - self._ended_s > (LINGER_S if is_sent else http.body_timeout_s):
                self._abort()
        elif _has_passed(self._stalled_since_s, http.body_timeout_s, now_s):
            self._abort()
        elif _has_passed(self._incomplete_since_s, http.body_timeout_s, now_s):
            message = f"ERR the command did not arrive within {http.body_timeout_s:g} s"
            self._fail(CommandError("request-timeout", message))
            self._serve()
        elif _has_passed(self._leaving_since_s, LEAVE_AFTER_S, now_s) or (
            not self._client.is_authenticated and now_s - self._opened_s > http.idle_timeout_s
        ):
            self.drain()
        if not shared.closes_after_response:
            self._leaving_since_s = None
        elif self._leaving_since_s is None:
            self._leaving_since_s = now_s

    @property
    def idle_since_s(self) -> float | None:
        is_busy = self._slots or self._blocked or self._parser.held_bytes or self.writing_paused
        return None if is_busy or self._is_closing else self._active_s

    def drain(self) -> None:
        """Close the connection, by rule 5."""
        self._is_closing = True
        self._serve()

    # An error that no command has asked for would crash some clients.
    evict = drain

    def cut_off(self) -> None:
        self._drop_input()
        self._abort()
        for slot in tuple(self._slots):
            if slot.work is not None:
                slot.work.cancel()

    # Running commands.

    def _serve(self) -> None:
        """Start as many commands as possible, and then see what the connection waits for."""
        transport = self.transport
        if self._is_serving or transport is None or self._ended_s is not None:
            return
        self._is_serving, self._active_s = True, self._shared.now_s
        needs_input, turns = False, 0 if self._is_scheduled else _COMMANDS_PER_TURN
        slots, slots_max = self._slots, self._dispatcher.concurrency
        while turns and len(slots) < slots_max and not self.writing_paused:
            if transport.is_closing():
                break
            arguments = self._blocked or self._next_command()
            if arguments is None:
                needs_input = True
                break
            turns -= 1
            self._incomplete_since_s = None
            self._blocked = arguments if arguments and not self._start(arguments) else None
            if self._blocked:
                break
        self._is_serving = False
        if not turns:
            self._serve_soon()
        held = self._parser.held_bytes
        if held or self._input.size or self._is_closing or self._is_paused or not needs_input:
            self._settle(transport, held, needs_input)

    def _serve_soon(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self.loop.call_soon(self._resume)

    def _resume(self) -> None:
        self._is_scheduled = False
        self._serve()

    def _next_command(self) -> list[bytes] | None:
        """Return the next command; an empty one if the parser has rejected it; or None."""
        try:
            return self._parser.next()
        except CommandTooLarge as large:
            self._reply(self._dispatcher.reject(self._too_large(large)), 0)
            return []
        except ProtocolError as error:
            self._fail(CommandError("protocol-error", f"ERR Protocol error: {error}"))
            return None

    def _start(self, arguments: list[bytes]) -> bool:
        """Run a command. Returns False if it has to wait for those in flight."""
        shared, dispatcher, client = self._shared, self._dispatcher, self._client
        command, reserved = dispatcher.find(arguments[0]), 0
        if self._slots:
            reserved = self._reserve_behind(command, arguments)
            if not reserved:
                return False
        if shared.in_flight < shared.requests_max or not isinstance(command, KeyCommand):
            outcome = dispatcher.run(client, command, arguments)
        else:
            message = "TRYAGAIN the node is serving too many requests (http.requests_max)"
            outcome = dispatcher.reject(CommandError("too-many-requests", message), command)
        if isinstance(outcome, bytes):
            self._reply(outcome, reserved)
            if client.has_quit:
                self._drop_input()
            elif client.is_authenticated:
                self._parser.bytes_max = self._bytes_max
            return True
        if not reserved:
            # A large command was counted as input until now, so there is room for it.
            self._input.hold(min(self._input.size, self._parser.held_bytes))
            size = _COMMAND_BYTES + sum(map(len, arguments))
            reserved = size if self._working.hold(size) else 0
        slot, key = _Slot(reserved), _key_of(command, arguments)
        self._slots.append(slot)
        self._busy.add(key)
        shared.in_flight += 1
        slot.work = start(outcome, partial(self._on_reply, slot, key))
        return True

    def _reserve_behind(self, command: Command, arguments: list[bytes]) -> int:
        """Reserve memory for a command that follows others in flight. Returns 0 if it must wait.

        Such commands get at most half of the memory, so that pipelines do not crowd out others.
        """
        if None in self._busy:
            return 0
        if isinstance(command, KeyCommand):
            key = _key_of(command, arguments)
            if key is None or key in self._busy:
                return 0
        size = _COMMAND_BYTES + sum(map(len, arguments)) + self._dispatcher.content_bytes_max
        capacity = self._shared.capacity
        has_room = 2 * (capacity.held_bytes + size) <= capacity.held_bytes_max
        return size if has_room and self._working.hold(self._working.size + size) else 0

    def _reserve(self, size: int) -> bool:
        """Reserve more memory for a command that runs alone, until it has replied."""
        if not self._working.hold(self._working.size + size):
            return False
        self._slots[0].reserved_bytes += size
        return True

    # Replying.

    def _reply(self, reply: bytes, reserved: int) -> None:
        if self._slots:
            self._slots.append(_Slot(reserved, reply))
        else:
            self._write(b"", reply)

    def _on_reply(self, slot: _Slot, key: bytes | None, reply: bytes | None) -> None:
        """Send the replies that are due. ``reply`` is None after ``cut_off``."""
        self._shared.in_flight -= 1
        self._busy.discard(key)
        slot.reply, slot.work = reply or b"", None
        if reply is None:
            self._abort()
        slots, released = self._slots, 0
        while slots and (due := slots[0].reply) is not None:
            released += slots.popleft().reserved_bytes
            self._write(b"", due)
        self._working.hold(self._working.size - released)
        if self.transport is None:
            self._forget()
        else:
            self._serve()

    def _too_large(self, large: CommandTooLarge) -> CommandError:
        if not self._client.is_authenticated:
            return CommandError("unauthorized", "NOAUTH Authentication required.")
        if large.argument_count > ARGUMENTS_MAX:
            problem = f"{large.argument_count - 1:,} arguments; the limit is {ARGUMENTS_MAX - 1:,}"
        else:
            problem = (
                f"{large.size:,} bytes; the limit is {self._dispatcher.content_bytes_max:,} for a "
                f"value (documents.content_bytes_max) and {KEYS_BYTES_MAX:,} for keys"
            )
        return CommandError("content-too-large", f"ERR the command has {problem}")

    # Flow control and closing.

    def _settle(self, transport: asyncio.Transport, held: int, needs_input: bool) -> None:
        """Count buffers as memory, pause or resume reading, and close if the time has come."""
        if self.writing_paused and not self._output.hold(transport.get_write_buffer_size()):
            self._abort()
            return
        if not self._input.hold(held + sum(map(len, self._blocked or ()))):
            self._fail(short_of_memory())
            needs_input = True
        if self._is_closing and needs_input and not self._slots:
            self._end(transport)
        if not needs_input or self._is_closing or not held:
            self._incomplete_since_s = None
        elif self._incomplete_since_s is None:
            self._incomplete_since_s = self._shared.now_s
        is_stalled = self.writing_paused and self._client.is_authenticated
        backlog_max = STALLED_BACKLOG_BYTES if is_stalled else BACKLOG_BYTES
        pauses = held > backlog_max and not needs_input and not self._is_closing
        if pauses != self._is_paused and not transport.is_closing() and not self._has_eof:
            self._is_paused = pauses
            if pauses:
                transport.pause_reading()
            else:
                transport.resume_reading()

    def _fail(self, error: CommandError) -> None:
        """Have the connection closed with an error, after the replies to the started commands."""
        self._last_reply = self._dispatcher.reject(error)
        self._drop_input()

    def _drop_input(self) -> None:
        self._is_closing, self._blocked, self._parser = True, None, Parser(0)
        self._incomplete_since_s = None
        self._input.hold(0)

    def _end(self, transport: asyncio.Transport) -> None:
        self._drop_input()
        self._ended_s = self._shared.now_s
        self._write(b"", self._last_reply)
        if self._has_eof:
            transport.close()
        else:
            self._end_output(transport)

    def _forget(self) -> None:
        """Leave the listener once the commands in flight have finished."""
        if not self._slots:
            self._shared.forget(self)

    def _address(self) -> str:
        peer = self.transport.get_extra_info("peername") if self.transport is not None else None
        return str(peer[0]) if peer else ""


def _key_of(command: Command, arguments: list[bytes]) -> bytes | None:
    """Return the key of a command, or None if it does not have exactly one."""
    has_several = isinstance(command, KeyCommand) and command.takes_keys and len(arguments) > 2
    return None if has_several or len(arguments) < 2 else arguments[1]


def _has_passed(since_s: float | None, duration_s: float, now_s: float) -> bool:
    return since_s is not None and now_s - since_s > duration_s
