"""A TLS server that reports why a handshake failed.

The servers of asyncio and uvloop drop a connection silently if its handshake fails. This one gives
a reason for each failure, and sends a plaintext response to a client that does not use TLS.

Rules
-----
1. A connection's protocol is created only after the handshake has succeeded.
2. Handshakes have a deadline, and their number is limited. At the limit, new connections wait in
   the kernel's backlog, because all clients may reconnect at once after a restart. However, a
   handshake older than HANDSHAKE_EVICTABLE_AFTER_S is aborted to admit the next one.
3. If the process runs out of file descriptors, accepting pauses briefly, as in asyncio.
4. Waiting connections are accepted in batches. uvloop's ``sock_accept`` takes two iterations of the
   event loop for each, and under load an iteration is long.
"""

import asyncio
import errno
import socket
import ssl
from asyncio.trsock import TransportSocket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

#: The first byte of a TLS connection. Neither HTTP nor the RPC protocol starts with it.
TLS_FIRST_BYTE: Final = b"\x16"

#: Reasons for a failed connection, which follow the peer's name. Released nodes and commands parse
#: these texts (``kvnode.views.rejections``), so do not reword them.
CERTIFICATE_EXPIRED_REASON: Final = "its certificate has expired"
CERTIFICATE_NOT_YET_VALID_REASON: Final = "its certificate is not valid yet"
CERTIFICATE_OF_OTHER_CLUSTER: Final = "its certificate is not of this cluster"
NO_CERTIFICATE_REASON: Final = "it shows no certificate"
OWN_CERTIFICATE_REJECTED_REASON: Final = "it does not accept this side's certificate"
TLS_PLAINTEXT_MISMATCH_REASON: Final = "one side speaks TLS, the other plain text"
HANDSHAKE_TIMED_OUT_REASON: Final = "no TLS handshake in time"
TOO_MANY_HANDSHAKES_REASON: Final = "too many TLS handshakes at the same time"
HANDSHAKE_ABORTED_REASON: Final = "it broke off the TLS handshake"
UNRESOLVABLE_HOST_REASON: Final = "the name of its host is not known"

#: The reason for each of OpenSSL's certificate verification errors (X509_V_ERR_...).
_REASON_BY_CERTIFICATE_ERROR: Final = {
    9: CERTIFICATE_NOT_YET_VALID_REASON,
    10: CERTIFICATE_EXPIRED_REASON,
} | dict.fromkeys((2, 7, 18, 19, 20, 21), CERTIFICATE_OF_OTHER_CLUSTER)
#: The reason for each of OpenSSL's protocol errors.
_REASON_BY_PROTOCOL_ERROR: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": NO_CERTIFICATE_REASON,
    "WRONG_VERSION_NUMBER": TLS_PLAINTEXT_MISMATCH_REASON,
    "RECORD_LAYER_FAILURE": TLS_PLAINTEXT_MISMATCH_REASON,
}

TLS_HANDSHAKE_TIMEOUT_S: Final = 3.0
CONCURRENT_HANDSHAKES_MAX: Final = 256
LISTEN_BACKLOG: Final = 1024
#: How many waiting connections a port accepts in one iteration of the event loop.
ACCEPTS_PER_ITERATION: Final = 64
#: At the handshake limit, a handshake of this age is aborted to admit a new one (rule 2).
HANDSHAKE_EVICTABLE_AFTER_S: Final = 1.0
_HANDSHAKE_LIMIT_RETRY_S: Final = 0.01
#: How long accepting pauses when there are no file descriptors left (rule 3).
_ACCEPT_RETRY_S: Final = 1.0
_READ_BUFFER_BYTES: Final = 64 * 1024
#: How long to wait for the peer to close its end of a connection.
TLS_SHUTDOWN_TIMEOUT_S: Final = 1.0
#: The idle time before TCP keepalives start. Firewalls drop connections that are idle for a few
#: minutes.
TCP_KEEPALIVE_IDLE_S: Final = 60
#: The host value that means all IPv4 and IPv6 addresses.
ALL_INTERFACES: Final = "*"
#: The errors that mean that the machine lacks IPv4 or IPv6.
_MISSING_ADDRESS_FAMILY_ERRNOS: Final = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)
_TLS_REQUIRED_BODY: Final = b"This port speaks HTTPS: use a URL that begins with https://.\n"
#: The response of an HTTPS listener to a plaintext request.
TLS_REQUIRED_RESPONSE: Final = (
    b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain\r\n"
    b"Content-Length: %d\r\n\r\n%b" % (len(_TLS_REQUIRED_BODY), _TLS_REQUIRED_BODY)
)


class TlsServer(msgspec.Struct, eq=False):
    """A TLS server on all addresses of a host."""

    protocol_factory: Callable[[], asyncio.Protocol]
    ssl_context: ssl.SSLContext
    #: The response to a client that does not use TLS.
    plaintext_response: bytes = b""
    #: Called with the client's address and the reason after a failed TLS handshake.
    on_handshake_failure: Callable[[str, str], None] = lambda *_: None
    #: The limit on concurrent handshakes (rule 2).
    handshakes_max: int = CONCURRENT_HANDSHAKES_MAX
    #: After this end closes a connection, how long the peer may take to read the remaining data and
    #: close its own end.
    shutdown_timeout_s: float = TLS_SHUTDOWN_TIMEOUT_S
    sockets: list[socket.socket] = []
    _loop: asyncio.AbstractEventLoop = msgspec.field(default_factory=asyncio.get_running_loop)
    #: The handshakes in progress, oldest first, with their start times.
    _start_time_by_handshake_task: dict[asyncio.Task[None], float] = {}
    _accept_tasks: list[asyncio.Task[None]] = []

    async def start(self, host: str, port: int) -> None:
        """Bind and listen. Raises OSError if an address is not available."""
        anywhere = host == ALL_INTERFACES
        addresses = await self._loop.getaddrinfo(
            None if anywhere else host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        missing: OSError | None = None
        try:
            for family, *_, address in dict.fromkeys(addresses):
                try:
                    listener = socket.create_server(address, family=family, backlog=LISTEN_BACKLOG)
                except OSError as error:
                    if not (anywhere and error.errno in _MISSING_ADDRESS_FAMILY_ERRNOS):
                        raise
                    missing = error
                    continue
                listener.setblocking(False)
                self.sockets.append(listener)
            if missing and not self.sockets:
                raise missing
        except OSError:
            self.close()
            raise
        self._accept_tasks = [
            self._loop.create_task(self._accept(listener)) for listener in self.sockets
        ]

    def close(self) -> None:
        self._stop_accepting()
        for task in self._start_time_by_handshake_task:
            task.cancel()

    async def finish_handshakes(self) -> None:
        """Accept no further clients, and wait for the handshakes in progress."""
        self._stop_accepting()
        if self._start_time_by_handshake_task:
            await asyncio.wait(self._start_time_by_handshake_task)

    def _stop_accepting(self) -> None:
        for task in self._accept_tasks:
            task.cancel()
        for listener in self.sockets:
            # The task would do this later, when the descriptor may already be reused.
            self._loop.remove_reader(listener)
            listener.close()
        self.sockets = []

    async def wait_closed(self) -> None:
        await asyncio.gather(
            *self._accept_tasks, *self._start_time_by_handshake_task, return_exceptions=True
        )

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            if (
                len(self._start_time_by_handshake_task) >= self.handshakes_max
                and not self._abort_oldest_handshake()
            ):
                await asyncio.sleep(_HANDSHAKE_LIMIT_RETRY_S)
                continue
            try:
                self._start_handshake(*await self._loop.sock_accept(listening))
                free_slots = self.handshakes_max - len(self._start_time_by_handshake_task)
                for _ in range(min(ACCEPTS_PER_ITERATION - 1, free_slots)):
                    self._start_handshake(*listening.accept())
            except BlockingIOError, ConnectionAbortedError:
                continue
            except OSError:
                await asyncio.sleep(_ACCEPT_RETRY_S)

    def _start_handshake(self, stream: socket.socket, address: tuple[object, ...]) -> None:
        stream.setblocking(False)
        task = self._loop.create_task(
            self._run_handshake_and_report_failure(stream, str(address[0]))
        )
        self._start_time_by_handshake_task[task] = self._loop.time()
        task.add_done_callback(partial(self._on_handshake_done, stream))

    def _on_handshake_done(self, stream: socket.socket, task: asyncio.Task[None]) -> None:
        self._start_time_by_handshake_task.pop(task, None)
        if task.cancelled():  # It never started, so it has not closed the socket.
            stream.close()

    def _abort_oldest_handshake(self) -> bool:
        oldest, started_s = next(iter(self._start_time_by_handshake_task.items()))
        if self._loop.time() - started_s < HANDSHAKE_EVICTABLE_AFTER_S:
            return False
        del self._start_time_by_handshake_task[oldest]
        oldest.cancel()
        return True

    async def _run_handshake_and_report_failure(self, stream: socket.socket, address: str) -> None:
        try:
            reason = await self._handshake(stream)
        except asyncio.CancelledError:
            reason = TOO_MANY_HANDSHAKES_REASON if self.sockets else ""
        except (OSError, TimeoutError) as error:
            reason = handshake_failure_reason(error)
        else:
            if reason is None:
                return
        stream.close()
        if reason:
            self.on_handshake_failure(address, reason)

    async def _handshake(self, stream: socket.socket) -> str | None:
        """Run the handshake. Returns None on success, or else the reason for the failure.

        The reason is empty if the client sent nothing, as in a load balancer's TCP health check.
        """
        async with asyncio.timeout(TLS_HANDSHAKE_TIMEOUT_S):
            first = await self._peek_first_byte(stream)
            if first == TLS_FIRST_BYTE:
                await self._loop.connect_accepted_socket(
                    partial(_PlaceholderProtocol, self.protocol_factory),
                    stream,
                    ssl=self.ssl_context,
                    ssl_handshake_timeout=TLS_HANDSHAKE_TIMEOUT_S,
                    ssl_shutdown_timeout=self.shutdown_timeout_s,
                )
                return None
            if first:
                await self._respond_in_plaintext(stream)
        return TLS_PLAINTEXT_MISMATCH_REASON if first else ""

    async def _peek_first_byte(self, stream: socket.socket) -> bytes:
        """Wait for the first byte, and return it without consuming it."""
        while True:
            with suppress(BlockingIOError, InterruptedError):
                return stream.recv(1, socket.MSG_PEEK)
            readable = asyncio.Event()
            self._loop.add_reader(stream, readable.set)
            try:
                await readable.wait()
            finally:
                self._loop.remove_reader(stream)

    async def _respond_in_plaintext(self, stream: socket.socket) -> None:
        """Send ``plaintext_response`` to a client that does not use TLS, then drain its input.

        Closing with unread input would reset the connection, and the response could be lost.
        """
        with suppress(OSError, TimeoutError):
            async with asyncio.timeout(TLS_SHUTDOWN_TIMEOUT_S):
                await self._loop.sock_sendall(stream, self.plaintext_response)
                stream.shutdown(socket.SHUT_WR)
                while await self._loop.sock_recv(stream, _READ_BUFFER_BYTES):
                    pass


class _PlaceholderProtocol(asyncio.Protocol):
    """A placeholder asyncio protocol that creates the real one after the TLS handshake."""

    def __init__(self, new_protocol: Callable[[], asyncio.Protocol]) -> None:
        self._new_protocol = new_protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        protocol = self._new_protocol()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


def enable_tcp_keepalive(stream: socket.socket | TransportSocket) -> None:
    """Enable TCP keepalives, which the kernel sends at no cost to this process."""
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, TCP_KEEPALIVE_IDLE_S)


def permanent_failure_reason(error: BaseException) -> str:
    """Describe a connection error that needs an operator's attention, such as a TLS error.

    Returns "" if the peer may simply be down.
    """
    # A name such as ``a..b`` raises UnicodeError before any lookup.
    if isinstance(error, socket.gaierror | UnicodeError):
        return UNRESOLVABLE_HOST_REASON
    return handshake_failure_reason(error) if isinstance(error, ssl.SSLError) else ""


def handshake_failure_reason(error: BaseException) -> str:
    """Translate the exception of a failed TLS handshake into a reason for operators."""
    if isinstance(error, ssl.SSLCertVerificationError):
        fallback = f"its certificate is not valid: {error.verify_message}"
        return _REASON_BY_CERTIFICATE_ERROR.get(error.verify_code, fallback)
    if isinstance(error, ssl.SSLError):
        name = error.reason or "no reason"
        if "ALERT" in name and ("CERTIFICATE" in name or "UNKNOWN_CA" in name):
            return OWN_CERTIFICATE_REJECTED_REASON
        return _REASON_BY_PROTOCOL_ERROR.get(
            name, f"the TLS handshake failed: {name.replace('_', ' ').lower()}"
        )
    # uvloop reports a handshake timeout as an aborted connection.
    return (
        HANDSHAKE_TIMED_OUT_REASON
        if isinstance(error, TimeoutError | ConnectionAbortedError)
        else HANDSHAKE_ABORTED_REASON
    )
