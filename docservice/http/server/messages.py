"""Requests and responses, and the interface between the server and its application."""

from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol

import msgspec

from kvnode.runtime.waits import ClientWait

#: The header fields that the application reads, by lower-case name. Other fields are dropped.
Headers = dict[str, str]
#: Separates the values of a field that was sent more than once. No value can contain it.
REPEATED_HEADER_SEPARATOR: Final = "\n"


class RequestRefused(Exception):
    """The request can't be served as it was sent. Nothing has been changed.

    Args:
        code: Identifies the problem. The application derives the status and the body from it.
        detail: What is wrong with this request.
        headers: Additional header lines for the response, each ending in CRLF.
    """

    def __init__(self, code: str, detail: str = "", *, headers: str = "") -> None:
        super().__init__(code, detail)
        self.code, self.detail, self.headers = code, detail, headers


class ClientGone(Exception):
    """The client disconnected before its request was complete."""


#: A callback that receives the complete body, or the exception that prevented it.
BodyCallback = Callable[[bytes | Exception], None]


class StreamingRequestBody(Protocol):
    """The interface of a request body that is still being received after the headers."""

    #: The Content-Length, or None if the body uses chunked encoding.
    length: int | None
    #: Whether the client waits for ``100 Continue`` before it sends the body.
    expects_100_continue: bool
    is_complete: bool

    @property
    def buffered_bytes(self) -> int:
        """The size of the part that has arrived and has not been read."""

    def read(
        self,
        bytes_max: int,
        done: BodyCallback,
        reserve_memory: Callable[[int], bool] | None = None,
    ) -> None:
        """Pass the complete body to ``done``, or an exception if it is too long or cut short."""


class Request(msgspec.Struct):
    """A parsed HTTP request. The native core also builds these, so the field order matters."""

    method: str
    #: The path and the query, exactly as they were sent.
    target: str
    #: 1.0 or 1.1.
    version: str
    headers: Headers
    #: Whether the client wants the connection closed after the response.
    should_close: bool
    #: The body as bytes if it arrived together with the headers, or else an
    #: ``StreamingRequestBody``. ``HttpExchange.read_body`` handles both cases.
    body: bytes | StreamingRequestBody
    #: The Host header, or "" if an HTTP/1.0 request has none.
    host: str


class Response(msgspec.Struct, gc=False):
    """An encoded HTTP response. The server adds the Date and Connection headers."""

    status: int
    #: The status line and the header lines, each ending in CRLF.
    head: bytes
    body: bytes = b""


class HttpExchange(Protocol):
    """The interface through which the application accesses one request and its connection."""

    request: Request

    def client_address(self) -> str:
        """Return the peer's IP address, which is empty if it had left before the first call."""

    def read_body(
        self, bytes_max: int, done: BodyCallback, cost: Callable[[int], int] | None = None
    ) -> None:
        """Read the complete request body, and pass it to the callback ``done``.

        The callback may run at once, or later with the caller's context variables. It receives
        RequestRefused if the body is longer than ``bytes_max``, malformed or too slow, or if there
        is too little memory for it. It receives ClientGone after a disconnect.

        Args:
            cost: Estimates the memory needed to serve a body of a given length. That much is
                reserved before the body is read, or as it arrives if its length is unknown.
        """

    def reserve_memory(self, size: int) -> bool:
        """Reserve memory for the response. Returns False if none is left or the client is gone."""

    async def wait_for_turn(self) -> None:
        """Let other requests run before a read, if many large documents have just been read."""

    def client_wait(self, timeout_s: float, allows_half_close: bool) -> ClientWait:
        """Return the client's wait for the response, which a take or a delete needs."""


#: What the application returns for a request, from cheapest to most expensive: the bytes of the
#: complete response, a function that passes the response to a callback, or a coroutine. The
#: response is None if the client has disconnected.
type HandlerResult[R: Response] = (
    bytes | Callable[[Callable[[R | None], None]], None] | Coroutine[Any, Any, R | None]
)


class Application[R: Response](Protocol):
    """The interface through which the server passes requests to its application."""

    #: The lower-case names of all header fields that the application reads.
    used_header_names: tuple[str, ...]
    #: The application also gets the fields whose lower-case names start with one of these.
    used_header_prefixes: tuple[str, ...]

    def respond(self, exchange: HttpExchange, header_suffix: bytes) -> HandlerResult[R]:
        """Serve a request, and return its response in one of three forms.

        The fast path returns the complete response as bytes. Otherwise the result is a coroutine,
        or a function that passes the response to a callback. The server does not call
        ``record_response_metrics`` for fast-path responses.

        Args:
            header_suffix: The server's own header lines and the blank line, which the fast path
                must append to the response headers. If it is empty, the fast path is not allowed.
        """

    def run_periodic_tasks(self) -> None:
        """Do periodic work. This is called a few times a second."""

    def reject(self, error: RequestRefused, headers: Headers, target: str) -> R:
        """Build the error response to a request that the server rejects.

        Args:
            headers: The request headers that were parsed before the error.
            target: The request's path and query, or an empty string if parsing failed.
        """

    def record_response_metrics(
        self, request: Request | None, response: R, started_s: float
    ) -> None:
        """Record a response that was sent. ``request`` is None if it could not be parsed."""
