"""Reads requests and their bodies out of the bytes that a connection receives.

httptools brings llhttp, the parser of Node.js, in its strict mode. This module adds what llhttp
leaves to its users.

Rules
-----
1. A request is there when its headers are. Its body may still be on the way.
2. At most ``room`` requests wait. The input behind them is kept, and parsed when they have gone.
3. Every line has a bound, also while it arrives. The connection counts the headers as a whole.
4. An offer to change the protocol is ignored, and the request read like any other (RFC 9110,
   section 7.8). llhttp takes what follows such headers for another protocol, so it is given the
   start of a request to which the body belongs.
5. A request needs a Host, a target of a form that its method may have, and a body whose end is
   known. No header stands twice that may stand once (RFC 9110, section 5.3; RFC 9112, sections 3.2
   and 6.3). A program in front of this server might otherwise read another request than it does.
   After a refusal the connection must end, because it is not certain where the next request starts.
"""

import asyncio
import re
from collections import deque
from collections.abc import Sequence
from http import HTTPMethod
from typing import Final, Protocol
from urllib.parse import urlsplit

import msgspec
from httptools import (
    HttpParserError,
    HttpParserInvalidMethodError,
    HttpParserUpgrade,
    HttpRequestParser,
)
from multidict import CIMultiDict, CIMultiDictProxy

from docservice.http.flow import Flow
from docservice.http.headers import SESSION, TRACEPARENT
from docservice.http.problems import RequestRefused

TARGET_BYTES_MAX: Final = 2 * 1024
#: Room for a token of ``TOKEN_LENGTH_MAX``.
HEADER_LINE_BYTES_MAX: Final = 16 * 1024
HEADER_LINES_MAX: Final = 64
#: Most bytes of a request's headers, counted while they arrive.
HEADER_BYTES_MAX: Final = 24 * 1024
#: How headers end, and a body in chunks.
END: Final = b"\r\n\r\n"
#: Longer numbers are refused. llhttp takes a length of 2**64-1 for "no length", and would then take
#: everything that follows for the body.
_LENGTH_DIGITS_MAX: Final = 18
#: Most bytes of a body that nobody reads yet.
_UNREAD_BYTES: Final = 128 * 1024
#: Headers that may stand once, in lower case.
_ONCE: Final = frozenset(
    {
        b"content-length",
        b"content-location",
        b"content-range",
        b"content-type",
        b"host",
        b"max-forwards",
        b"transfer-encoding",
        b"user-agent",
    }
)
_METHODS: Final = frozenset(method.value.encode() for method in HTTPMethod)
#: Clients have few different headers. If there are more than this, all are forgotten.
KNOWN_MAX: Final = 1024
_KNOWN_BYTES_MAX: Final = 4096
_DOCUMENT_LINE = re.compile(
    rb"(GET|DELETE) (/documents/[0-9A-Fa-f-]{36}(?:\?[a-z0-9_=&]*)?) HTTP/1\.1(?=\r\n)"
)
_TOKEN_LINE = re.compile(rb"\r\nStele-Session: ([A-Za-z0-9+/=]+)(?=\r\n)")
_METHOD_TOKEN = re.compile(rb"(?:\r\n)*([!#$%&'*+.^_`|~0-9A-Za-z-]{1,64})(?: |$)")


class Request(msgspec.Struct, frozen=True):
    method: str
    #: The target as it was sent.
    path: str
    #: Such as 1.1.
    version: str
    headers: CIMultiDictProxy[str]
    #: Whether the client wants no further answer on this connection.
    should_close: bool


class KnownHeaders:
    """The headers of requests that ask for a document, by their bytes.

    A client sends the same ones each time, except for the token of its session. So they are parsed
    once, for all connections.
    """

    def __init__(self) -> None:
        self._known: dict[bytes, CIMultiDictProxy[str]] = {}

    def learn(self, data: bytes, request: Request) -> None:
        """Remember the headers of a request that was parsed, which is all of ``data``."""
        found = _split(data)
        if (
            found is not None
            and data.find(END) + len(END) == len(data) <= _KNOWN_BYTES_MAX
            and not request.should_close
            and len(request.headers.getall(SESSION, ())) == (found[3] is not None)
            and TRACEPARENT not in request.headers
        ):
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            self._known[found[2]] = request.headers

    def recall(self, data: bytes) -> Request | None:
        """Return the request that is all of ``data``, if its headers are known."""
        found = _split(data)
        headers = self._known.get(found[2]) if found is not None else None
        if found is None or headers is None:
            return None
        method, path, _, token = found
        if token is None and SESSION in headers:
            # An empty token leaves the same bytes as one that was cut out: another client's.
            return None
        if token is not None:
            own = CIMultiDict(headers)
            own[SESSION] = token.decode("ascii")
            headers = CIMultiDictProxy(own)
        return Request(method.decode("ascii"), path.decode("ascii"), "1.1", headers, False)


def _split(data: bytes) -> tuple[bytes, bytes, bytes, bytes | None] | None:
    """Return method, path, headers without the session's token, and that token."""
    line = _DOCUMENT_LINE.match(data)
    if line is None:
        return None
    headers, token = data[line.end() :], _TOKEN_LINE.search(data, line.end())
    if token is None:
        return line[1], line[2], headers, None
    return line[1], line[2], data[line.end() : token.start(1)] + data[token.end() :], token[1]


class HttpExchange(Protocol):
    """A request that is waiting for its answer; see ``docservice.http.connection``."""

    message: Request

    def address(self) -> str: ...
    async def read_body(self, bytes_max: int) -> bytes: ...
    def take_room(self, size: int) -> bool: ...


class ClientGone(Exception):
    """The client left before its request was complete or its answer written."""


class Body:
    """The body of a request. It may still be arriving."""

    __slots__ = ("_failure", "_gathered", "_reader", "_room", "_waiting", "is_complete")

    def __init__(self, reader: Flow | None) -> None:
        #: None if it has arrived already.
        self._reader = reader
        self._gathered = bytearray()
        self._room = _UNREAD_BYTES
        self._failure: Exception | None = None
        self._waiting: asyncio.Future[None] | None = None
        self.is_complete = False

    async def read(self, bytes_max: int) -> bytes:
        """Return the whole body. Raises RequestRefused or ClientGone.

        What is longer than ``bytes_max`` is not waited for.
        """
        if not self.is_complete and len(self._gathered) <= bytes_max:
            assert self._reader is not None
            self._room = bytes_max
            self._reader.release_body()
            if self._failure is None:
                self._waiting = asyncio.get_running_loop().create_future()
                await self._waiting
        if self._failure is not None:
            raise self._failure
        if len(self._gathered) > bytes_max:
            raise RequestRefused("body-too-large")
        return bytes(self._gathered)

    def add(self, data: bytes) -> None:
        assert self._reader is not None
        self._gathered += data
        if len(self._gathered) > self._room:
            self._reader.hold_body()
            self._wake()

    def finish(self) -> None:
        assert self._reader is not None
        self.is_complete = True
        self._reader.release_body()
        self._wake()

    def fail(self, failure: Exception) -> None:
        """Have whoever reads the body raise an exception, because the rest won't come."""
        self._failure = failure
        self._wake()

    def _wake(self) -> None:
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result(None)


#: The body of a request that has none.
NO_BODY: Final = Body(None)
NO_BODY.is_complete = True


class Parser:
    """The parser of one connection.

    ``close`` has to be called at the end: httptools and this object refer to each other.
    """

    def __init__(self, reader: Flow, requests: deque[tuple[Request, Body]], room: int) -> None:
        self._reader = reader
        self._requests = requests
        self._room = room
        self._parser: HttpRequestParser | None = HttpRequestParser(self)
        #: Input behind requests that wait.
        self._kept = b""
        self._target = b""
        self._headers: list[tuple[str, str]] = []
        self._once: set[bytes] = set()
        #: The body that is arriving.
        self._body: Body | None = None
        #: The start of a request for a body that llhttp would not read; see rule 4.
        self._again = b""
        #: How many bytes of a body have brought nothing yet, such as those of a trailer.
        self._silent = 0
        #: Why one of the methods that httptools calls has refused the request.
        self._refusal: RequestRefused | None = None
        #: Whether all input so far was whole requests.
        self.is_between = True

    def close(self) -> None:
        self._parser = None

    def feed(self, data: bytes) -> None:
        """Parse input. Before it raises RequestRefused, all good requests are there."""
        if self._kept:
            data, self._kept = self._kept + data, b""
        at = 0
        while at < len(data) and self._parser is not None:
            if self._body is None and len(self._requests) >= self._room:
                self._kept = data[at:]
                self.is_between = False
                return
            # So one more request at most is there after each turn.
            end = data.find(END, at) + len(END)
            part = data[at:end] if end >= len(END) else data[at:]
            self._silent += len(part)
            try:
                self._parser.feed_data(part)
                at += len(part)
            except HttpParserUpgrade as offer:
                # This one may take the connection for closed.
                self._parser = HttpRequestParser(self)
                data, at = self._again + data[at + offer.args[0] :], 0
            except HttpParserError as error:
                raise self._refusal or _refusal_of_bytes(error, part) from None
            if self._body is not None and self._silent > HEADER_BYTES_MAX:
                raise RequestRefused("headers-too-large")

    # Methods that httptools calls.

    def on_message_begin(self) -> None:
        self.is_between = False

    def on_url(self, part: bytes) -> None:
        self._target += part
        if len(self._target) > TARGET_BYTES_MAX:
            self._refuse("target-too-long")

    def on_header(self, name: bytes, value: bytes) -> None:
        """Take a header, or leave a trailer."""
        if self._body is not None:
            self._silent = 0
            return
        if len(name) + len(value) > HEADER_LINE_BYTES_MAX or len(self._headers) >= HEADER_LINES_MAX:
            self._refuse("headers-too-large")
        lower = name.lower()
        if lower in _ONCE:
            if lower in self._once:
                self._refuse("malformed-request")
            self._once.add(lower)
        text = value.rstrip(b" \t").decode("utf-8", "surrogateescape")
        self._headers.append((name.decode("ascii"), text))

    def on_headers_complete(self) -> None:
        parser = self._parser
        assert parser is not None
        target, self._target = self._target, b""
        if self._again:
            self._again = b""
            return
        headers = CIMultiDictProxy(CIMultiDict(self._headers))
        version = parser.get_http_version()
        method = parser.get_method().decode("ascii")
        path = target.decode("ascii")
        coding = headers.get("Transfer-Encoding", "")
        chunked = bool(coding) and coding.rpartition(",")[2].strip().lower() == "chunked"
        if (
            (b"host" not in self._once and version == "1.1")
            or not _is_target(method, path)
            or (coding and not chunked)
        ):
            self._refuse("malformed-request")
        has_body = chunked or b"content-length" in self._once
        # Nearly all requests without a body need no closer look.
        is_usual = version == "1.1" and method != "CONNECT" and "Expect" not in headers
        if (has_body or not is_usual) and (
            refusal := _refusal_of(method, version, headers, coding)
        ):
            self._refuse(*refusal)
        if has_body and parser.should_upgrade():
            name = "Transfer-Encoding" if chunked else "Content-Length"
            self._again = f"POST / HTTP/1.1\r\n{name}: {headers[name]}\r\n\r\n".encode("ascii")
        self._headers.clear()
        self._once.clear()
        self._silent = 0
        self._body = Body(self._reader)
        request = Request(method, path, version, headers, not parser.should_keep_alive())
        self._requests.append((request, self._body))

    def on_body(self, part: bytes) -> None:
        assert self._body is not None
        self._silent = 0
        self._body.add(part)

    def on_message_complete(self) -> None:
        """Finish the body, unless the rest of it is read as that of another request."""
        if not self._again:
            assert self._body is not None
            self._body.finish()
            self._body = None
            self.is_between = True

    def _refuse(self, code: str, detail: str = "") -> None:
        self._refusal = RequestRefused(code, detail)
        raise self._refusal


def _refusal_of(
    method: str, version: str, headers: CIMultiDictProxy[str], coding: str
) -> Sequence[str]:
    """Return why a request that is valid can't be served, as a code and a detail."""
    is_old = version == "1.0"
    refusals = (
        (version not in {"1.1", "1.0"}, "http-version-not-supported", ""),
        (method == "CONNECT", "not-implemented", "this server is no proxy"),
        (
            len(headers.get("Content-Length", "")) > _LENGTH_DIGITS_MAX,
            "malformed-request",
            "Content-Length is out of range",
        ),
        (
            headers.get("Expect", "100-continue").lower() != "100-continue" and not is_old,
            "expectation-failed",
            "",
        ),
        (is_old and coding, "malformed-request", "HTTP/1.0 has no transfer codings"),
        (
            coding.lower() not in {"", "chunked"},
            "not-implemented",
            "chunked is the only transfer coding",
        ),
    )
    return next((refusal for holds, *refusal in refusals if holds), ())


def _refusal_of_bytes(error: HttpParserError, received: bytes) -> RequestRefused:
    """Choose the refusal for an error that llhttp has found in ``received``."""
    if isinstance(error, HttpParserInvalidMethodError):
        token = _METHOD_TOKEN.match(received)
        if token and token[1] not in _METHODS:
            return RequestRefused("not-implemented")
    elif error.args == ("Invalid HTTP version",):
        return RequestRefused("http-version-not-supported")
    return RequestRefused("malformed-request")


def _is_target(method: str, path: str) -> bool:
    """Whether a request can have this target. CONNECT has a host, and is refused later."""
    if path[0] == "/" or method == "CONNECT":
        return True
    if path == "*":
        return method == "OPTIONS"
    try:
        return bool(urlsplit(path).hostname)
    except ValueError:
        return False
