"""Parses the bytes that a connection receives into requests.

A request's *head* is its request line and headers. Each request goes through one of two parsers,
which give the same result. The native core parses a valid head that arrived in one piece
(``kvnode/native/http.h``). All other input goes to httptools, which wraps llhttp, the parser of
Node.js, in its strict mode. This module adds the checks that llhttp leaves to its users.

Rules
-----
1. A request is queued as soon as its head is complete. Its body may still be arriving.
2. At most ``queue_max`` requests are queued. Further input is parsed when the queue drains.
3. The result does not depend on how the input is split into chunks. So llhttp gets the input in
   parts that never extend beyond the end of a head, the end of a body or a size limit.
4. An Upgrade header is ignored (RFC 9110, section 7.8). llhttp would treat the body of such a
   request as data of the new protocol. So the parser feeds llhttp a substitute head without that
   header, followed by the body.
5. A request must have a Host header, a target that is valid for its method, and a body with
   unambiguous framing. Single-valued headers such as Content-Length must not be repeated (RFC 9110,
   section 5.3; RFC 9112, sections 3.2 and 6.3). Otherwise a proxy and this server could disagree
   about where a request ends. For the same reason the connection must close after a rejection.
6. If a line is too long, the parser still reads the rest of the head, up to HEADER_BYTES_MAX,
   before it rejects the request. The error response may depend on a later header, such as Origin.
"""

import re
from collections import deque
from collections.abc import Callable, Sequence
from http import HTTPMethod
from typing import Final
from urllib.parse import urlsplit

from httptools import (
    HttpParserCallbackError,
    HttpParserError,
    HttpParserInvalidMethodError,
    HttpParserUpgrade,
    HttpRequestParser,
)

from docservice.http.server.body import Body
from docservice.http.server.flow import FlowControl
from docservice.http.server.messages import (
    REPEATED_HEADER_SEPARATOR,
    Headers,
    Request,
    RequestRefused,
)
from kvnode import native

#: The length limit of the request target, which is the path and the query.
REQUEST_TARGET_BYTES_MAX: Final = 2 * 1024
#: The length limit of one header line. It fits a bearer token of ``TOKEN_LENGTH_MAX``.
HEADER_LINE_BYTES_MAX: Final = 16 * 1024
HEADER_LINES_MAX: Final = 64
#: The limit on the total size of a request line and its headers, checked while they arrive.
HEADER_BYTES_MAX: Final = 24 * 1024
#: A chunked body is rejected if a block of this size has no data, but only trailers and chunk
#: extensions. Blocks start at fixed offsets, so these two are limited to HEADER_BYTES_MAX.
_CHUNKED_BLOCK_BYTES: Final = HEADER_BYTES_MAX // 2
#: Marks the end of the headers, and also the end of a chunked body.
_BLANK_LINE: Final = b"\r\n\r\n"
#: Longer numbers are rejected. llhttp treats a length of 2**64-1 as "no length", and would then
#: read everything that follows as the body.
_CONTENT_LENGTH_DIGITS_MAX: Final = 18
#: Fields that must not be repeated.
_NON_REPEATABLE_HEADERS: Final = (
    "content-length",
    "content-location",
    "content-range",
    "content-type",
    "host",
    "max-forwards",
    "transfer-encoding",
    "user-agent",
)
#: Fields that the parser itself reads.
_HEADERS_USED_BY_PARSER: Final = frozenset({*_NON_REPEATABLE_HEADERS, "expect"})
_METHODS: Final = frozenset(method.value.encode() for method in HTTPMethod)
#: Matches the blank lines that may precede a request, its method (known or not), and the next byte.
_REQUEST_START_PATTERN = re.compile(rb"[\r\n]*([!#$%&'*+.^_`|~0-9A-Za-z-]{0,64})(.?)", re.DOTALL)

#: A request that the native core has parsed, the number of input bytes after it, and the number of
#: body bytes that have not arrived yet.
NativeParseResult = tuple[Request, int, int]


class ParserConfig:
    """The configuration that the parsers of all connections of a listener share.

    Args:
        header_names: The lower-case names of the headers to keep in each parsed request.
        header_prefixes: Other headers are kept if their names start with one of these. They should
            be rare, because the native core leaves such requests to httptools.
    """

    def __init__(self, header_names: tuple[str, ...], header_prefixes: tuple[str, ...]) -> None:
        self.header_names = frozenset(header_names)
        self.header_prefixes = header_prefixes
        #: The native parser of a request line and headers. It takes the input and an offset, and
        #: returns None if httptools must parse the request instead.
        self.parse_head: Callable[[bytes, int], NativeParseResult | None] = lambda _data, _at: None
        if native.core is not None:
            limits = REQUEST_TARGET_BYTES_MAX, HEADER_LINE_BYTES_MAX, HEADER_LINES_MAX
            parser = native.core.HeadParser(
                Request, header_names, _NON_REPEATABLE_HEADERS, *limits, header_prefixes
            )
            self.parse_head = parser.parse


class Parser:
    """Parses one connection's input, and appends the requests to the queue ``requests``.

    Call ``close`` when the connection ends, to break the reference cycles with it and httptools.
    """

    def __init__(
        self, config: ParserConfig, flow: FlowControl, requests: deque[Request], queue_max: int
    ) -> None:
        self._header_names, self.parse_head = config.header_names, config.parse_head
        self._header_prefixes = config.header_prefixes
        self._flow_control: FlowControl | None = flow
        self._requests = requests
        self._queue_max = queue_max
        self._llhttp: HttpRequestParser | None = HttpRequestParser(self)
        #: Whether the input so far ends at the end of a request.
        self.is_between_requests = True
        #: The body that is arriving. It belongs to the last request.
        self.body: Body | None = None
        #: Whether a request has started, but its head is incomplete. Blank lines do not count.
        self.is_reading_head = False
        #: The headers parsed so far of the request that is arriving.
        self.headers: Headers = {}
        #: The method of the request whose head is arriving, or None if it is not known yet.
        self.method: bytes | None = None
        self._is_method_unknown = False
        #: How many bytes of that head have been parsed.
        self._head_bytes = 0
        #: Input that waits until the queue has free space, or until a method is complete.
        self._unparsed_input = b""
        #: How many body bytes have yet to arrive. Always 0 unless the native core parsed the
        #: headers.
        self.missing_body_bytes = 0
        self._target = b""
        self._header_line_count = 0
        self._headers_used_by_parser: Headers = {}
        #: A substitute request line and headers, which llhttp parses if a request has an Upgrade
        #: header.
        self._head_without_upgrade = b""
        #: How many bytes llhttp has yet to parse of a body with a Content-Length, or of the current
        #: block of a chunked body.
        self._block_bytes_left = 0
        self._block_has_data = False
        #: The error with which a callback has rejected the request.
        self._rejection: RequestRefused | None = None

    def close(self) -> None:
        """Drop the buffered input, and parse no more."""
        self._flow_control = None
        self._llhttp, self.body, self._unparsed_input = None, None, b""

    def feed(self, data: bytes, first: NativeParseResult | None = None) -> None:
        """Parse received bytes, and queue the requests in them.

        Raises RequestRefused for an invalid request. The requests before it are still queued.

        Args:
            first: The request at the start of ``data``, if the caller has parsed it already.
        """
        if self._unparsed_input:
            data, self._unparsed_input = self._unparsed_input + data, b""
        at = 0
        while at < len(data):
            if self.missing_body_bytes:
                at = self._feed_body(data, at)
            elif self.body is not None:
                at = self._feed_llhttp_body(self.body, data, at)
            elif len(self._requests) >= self._queue_max:
                self._unparsed_input = data[at:]
                return
            elif self.is_between_requests and (parsed := first or self.parse_head(data, at)):
                request, surplus, missing = parsed
                assert isinstance(request.body, bytes)
                if len(data) - surplus - len(request.body) - at > HEADER_BYTES_MAX:
                    # llhttp finds the same error, and the headers on which the response depends.
                    self.is_between_requests = False
                else:
                    self._enqueue_parsed_request(request, missing)
                    first, at = None, len(data) - surplus
            else:
                at = self._feed_llhttp_head(data, at)

    def start_reading_body(self, request: Request, length: int) -> Body:
        """Treat the next ``length`` bytes of input as the body of ``request``.

        This is used after the native core has parsed the request's headers.
        """
        assert self._flow_control is not None
        request.body = self.body = body = Body(self._flow_control, length)
        self.missing_body_bytes, self.is_between_requests = length, False
        return body

    def reset_after_body(self) -> None:
        """Reset the parser for the next request, after the caller has consumed the body itself."""
        self.body, self.missing_body_bytes, self.is_between_requests = None, 0, True

    def _enqueue_parsed_request(self, request: Request, missing: int) -> None:
        """Queue a request that the native core has parsed, whose body lacks ``missing`` bytes."""
        if missing:
            arrived = request.body
            assert isinstance(arrived, bytes)
            self.start_reading_body(request, len(arrived) + missing).add(arrived)
            self.missing_body_bytes = missing
        self._requests.append(request)

    def _feed_body(self, data: bytes, at: int) -> int:
        """Append input from offset ``at`` to the current body, and return the offset after it.

        This is used only if the native core has parsed the request's headers.
        """
        part = data[at : at + self.missing_body_bytes]
        self.missing_body_bytes -= len(part)
        self.on_body(part)
        if not self.missing_body_bytes:
            self.on_message_complete()
        return at + len(part)

    def _feed_llhttp_head(self, data: bytes, at: int) -> int:
        """Pass a head's bytes from offset ``at`` to llhttp, and return the offset after them."""
        self.is_between_requests = False
        if self.method is None:
            at = self._read_method(data, at)
        limit = at + max(0, HEADER_BYTES_MAX - self._head_bytes)
        part = data[at : _end_of_part(data, at, limit)]
        self._head_bytes += len(part)
        self._feed_llhttp(part)
        # A complete head resets the count, so this head needs at least one more byte.
        if self._head_bytes >= HEADER_BYTES_MAX:
            self._reject("headers-too-large")
        return at + len(part)

    def _read_method(self, data: bytes, at: int) -> int:
        """Skip the blank lines before a request, note its method, and return the new offset.

        An incomplete method is kept until more input arrives. llhttp would reject it at the first
        unexpected byte, when an unknown method can't yet be told from malformed input.
        """
        start = _REQUEST_START_PATTERN.match(data, at)
        assert start is not None
        method, next_byte = start.groups()
        self.is_reading_head = bool(method or next_byte)
        self._head_bytes += start.start(1) - at
        if self._head_bytes >= HEADER_BYTES_MAX:
            self._reject("headers-too-large")
        if not next_byte:
            self._unparsed_input = method
            return len(data)
        self.method = method
        self._is_method_unknown = bool(method) and next_byte == b" " and method not in _METHODS
        return start.start(1)

    def _feed_llhttp_body(self, body: Body, data: bytes, at: int) -> int:
        """Pass a body's bytes from offset ``at`` to llhttp, and return the offset after them."""
        end = at + self._block_bytes_left
        part = data[at : _end_of_part(data, at, end) if body.length is None else end]
        self._block_bytes_left -= len(part)
        self._feed_llhttp(part)
        if not self._block_bytes_left and not body.is_complete:
            if not self._block_has_data:
                self._reject("headers-too-large")
            self._block_bytes_left, self._block_has_data = _CHUNKED_BLOCK_BYTES, False
        return at + len(part)

    def _feed_llhttp(self, part: bytes) -> None:
        assert self._llhttp is not None, "input arrived after the parser was closed"
        try:
            self._llhttp.feed_data(part)
        except HttpParserUpgrade:
            # The old parser may consider the connection closed. See rule 4 for the substitute head.
            self._llhttp = HttpRequestParser(self)
            self._llhttp.feed_data(self._head_without_upgrade)
        except HttpParserError as error:
            if isinstance(error, HttpParserCallbackError) and self._rejection is not None:
                raise self._rejection from None
            # Which headers httptools has reported before a syntax error depends on the chunks.
            self.headers = {}
            raise _rejection_for_error(error, self._is_method_unknown) from None

    # Callbacks of httptools.

    def on_url(self, part: bytes) -> None:
        self._target += part
        if len(self._target) > REQUEST_TARGET_BYTES_MAX:
            self._defer_rejection("target-too-long")

    def on_header(self, name: bytes, value: bytes) -> None:
        """Check a header field, and keep it if it is needed. Trailer fields are ignored."""
        if self.body is not None:
            return
        self._header_line_count += 1
        if self._header_line_count > HEADER_LINES_MAX:
            self._defer_rejection("headers-too-large")
        if len(name) + len(value) > HEADER_LINE_BYTES_MAX:
            self._defer_rejection("headers-too-large")
            return
        lower = name.decode("ascii").lower()
        is_for_parser = lower in _HEADERS_USED_BY_PARSER
        is_wanted = lower in self._header_names or (
            not is_for_parser and lower.startswith(self._header_prefixes)
        )
        if not is_for_parser and not is_wanted:
            return
        text = value.rstrip(b" \t").decode("utf-8", "surrogateescape")
        if is_for_parser:
            if lower in self._headers_used_by_parser and lower in _NON_REPEATABLE_HEADERS:
                self._defer_rejection("malformed-request")
            self._headers_used_by_parser.setdefault(lower, text)
        if is_wanted:
            earlier = self.headers.get(lower)
            self.headers[lower] = (
                text if earlier is None else earlier + REPEATED_HEADER_SEPARATOR + text
            )

    def on_headers_complete(self) -> None:
        """Validate the request line and headers, and queue the request."""
        parser = self._llhttp
        assert parser is not None
        if self._rejection is not None:
            raise self._rejection
        target, fields = self._target.decode("ascii"), self._headers_used_by_parser
        self._target, self._headers_used_by_parser, self._header_line_count = b"", {}, 0
        if self._head_without_upgrade:
            self._head_without_upgrade = b""
            return
        method, version = parser.get_method().decode("ascii"), parser.get_http_version()
        coding, length = fields.get("transfer-encoding", ""), fields.get("content-length")
        chunked = bool(coding) and coding.rpartition(",")[2].strip().lower() == "chunked"
        if (
            ("host" not in fields and version == "1.1")
            or not _is_valid_request_uri(method, target)
            or (coding and not chunked)
        ):
            self._reject("malformed-request")
        has_body = chunked or length is not None
        # Nearly all requests without a body need no further checks.
        is_typical = version == "1.1" and method != "CONNECT" and "expect" not in fields
        if (has_body or not is_typical) and (
            rejection := _unsupported_feature_error(method, version, fields)
        ):
            self._reject(*rejection)
        if has_body and parser.should_upgrade():
            framing = f"Transfer-Encoding: {coding}" if chunked else f"Content-Length: {length}"
            self._head_without_upgrade = f"POST / HTTP/1.1\r\n{framing}\r\n\r\n".encode("ascii")
        headers, self.headers, self.method, self._head_bytes = self.headers, {}, None, 0
        self._block_bytes_left = _CHUNKED_BLOCK_BYTES if chunked else int(length or 0)
        self._block_has_data = self.is_reading_head = False
        assert self._flow_control is not None
        self.body = Body(
            self._flow_control,
            None if chunked else int(length or 0),
            expects_100_continue="expect" in fields and version != "1.0",
        )
        should_close, host = not parser.should_keep_alive(), fields.get("host", "")
        self._requests.append(
            Request(method, target, version, headers, should_close, self.body, host)
        )

    def on_body(self, part: bytes) -> None:
        assert self.body is not None
        self._block_has_data = True
        self.body.add(part)

    def on_message_complete(self) -> None:
        """Mark the request's body as complete.

        If the request has an Upgrade header, httptools calls this method too early, before the
        body. That call is ignored.
        """
        if not self._head_without_upgrade:
            assert self.body is not None
            self.body.finish()
            self.body = None
            self.is_between_requests = True

    def _defer_rejection(self, code: str, detail: str = "") -> None:
        """Record an error, but keep parsing the headers before raising it.

        The error response may depend on a later header, such as Origin.
        """
        self._rejection = self._rejection or RequestRefused(code, detail)

    def _reject(self, code: str, detail: str = "") -> None:
        self._defer_rejection(code, detail)
        assert self._rejection is not None
        raise self._rejection


def _unsupported_feature_error(method: str, version: str, fields: Headers) -> Sequence[str]:
    """Return the error code and detail if a request uses an unsupported HTTP feature.

    Returns an empty tuple if the request is supported.
    """
    is_http_10, coding = version == "1.0", fields.get("transfer-encoding", "")
    rejections = (
        (version not in {"1.1", "1.0"}, "http-version-not-supported", ""),
        (method == "CONNECT", "not-implemented", "this server is not a proxy"),
        (
            len(fields.get("content-length", "")) > _CONTENT_LENGTH_DIGITS_MAX,
            "malformed-request",
            "Content-Length is out of range",
        ),
        (
            fields.get("expect", "100-continue").lower() != "100-continue" and not is_http_10,
            "expectation-failed",
            "",
        ),
        (is_http_10 and coding, "malformed-request", "HTTP/1.0 has no transfer codings"),
        (
            coding.lower() not in {"", "chunked"},
            "not-implemented",
            "chunked is the only transfer coding",
        ),
    )
    return next((rejection for applies, *rejection in rejections if applies), ())


def _end_of_part(data: bytes, at: int, limit: int) -> int:
    """Return the offset after the next blank line from offset ``at`` on, but at most ``limit``.

    A line break at the start of ``data`` counts too: it may complete a blank line that began in the
    previous chunk.
    """
    may_continue = at < len(_BLANK_LINE) - 1 and data[at : at + 1] in {b"\r", b"\n"}
    terminator = b"\n" if may_continue else _BLANK_LINE
    found = data.find(terminator, at, limit)
    return limit if found < 0 else found + len(terminator)


def _rejection_for_error(error: HttpParserError, is_method_unknown: bool) -> RequestRefused:
    """Convert an error of the httptools parser to a RequestRefused."""
    if isinstance(error, HttpParserInvalidMethodError) and is_method_unknown:
        return RequestRefused("not-implemented")
    if error.args == ("Invalid HTTP version",):
        return RequestRefused("http-version-not-supported")
    return RequestRefused("malformed-request")


def _is_valid_request_uri(method: str, target: str) -> bool:
    """Whether a request target is valid for the method: a path, a URL, or ``*`` for OPTIONS."""
    if target[0] == "/" or method == "CONNECT":
        return True
    if target == "*":
        return method == "OPTIONS"
    try:
        return bool(urlsplit(target).hostname)
    except ValueError:
        return False
