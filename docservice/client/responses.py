"""Parses one HTTP/1.1 response (RFC 9112) for both transports, without IO."""

import re
from collections.abc import Generator
from typing import Final, cast

from docservice.client.wire import Answer

HEADER_BYTES_MAX: Final = 64 * 1024
#: Far above the largest bulk response.
BODY_BYTES_MAX: Final = 256 * 1024 * 1024
_STATUS_LINE_PATTERN: Final = re.compile(r"HTTP/1\.([01]) ([1-5][0-9][0-9])(?:\s|$)")
_CONTENT_LENGTH_PATTERN: Final = re.compile(r"[0-9]{1,18}")
_CHUNK_SIZE_PATTERN: Final = re.compile(rb"([0-9A-Fa-f]{1,16})[ \t]*(?:;|$)")

#: Is sent the next bytes of a connection, or b"" at EOF, whenever it yields.
type _Parsing[T] = Generator[None, bytes, T]


class MalformedResponse(Exception):
    """The bytes are not a complete HTTP response."""


class _Reader:
    """A buffered reader for the parts of an HTTP response."""

    def __init__(self, first: bytes) -> None:
        self.buffer = first

    def read_until(self, separator: bytes) -> _Parsing[bytes]:
        """Return the bytes before the next separator, and consume both."""
        while True:
            before, found, after = self.buffer.partition(separator)
            if found:
                self.buffer = after
                return before
            if len(self.buffer) > HEADER_BYTES_MAX:
                raise MalformedResponse(f"the response header exceeds {HEADER_BYTES_MAX:,} bytes")
            self.buffer += _require_more((yield))

    def read_exactly(self, size: int) -> _Parsing[bytes]:
        data = self.buffer
        if len(data) < size:
            _check_body_size(size)
            parts, missing = [data], size - len(data)
            while missing > 0:
                parts.append(_require_more((yield)))
                missing -= len(parts[-1])
            data = b"".join(parts)
        self.buffer = data[size:]
        return data[:size]

    def read_chunked(self) -> _Parsing[bytes]:
        body = bytearray()
        while True:
            found = _CHUNK_SIZE_PATTERN.match((yield from self.read_until(b"\r\n")))
            if found is None:
                raise MalformedResponse("the response has an invalid chunk size")
            if not (size := int(found[1], 16)):
                break
            _check_body_size(len(body) + size)
            body += yield from self.read_exactly(size)
            if (yield from self.read_exactly(2)) != b"\r\n":
                raise MalformedResponse("a chunk of the response is longer than its declared size")
        while (yield from self.read_until(b"\r\n")):
            pass  # Trailers are ignored.
        return bytes(body)

    def read_to_eof(self) -> _Parsing[bytes]:
        body = bytearray(self.buffer)
        while data := (yield):
            body += data
            _check_body_size(len(body))
        return bytes(body)


class ResponseParser:
    """Parses one response from the bytes of a connection, and skips any 1xx before it."""

    _parsing: _Parsing[tuple[Answer, bool]] | None = None

    def feed(self, data: bytes) -> tuple[Answer, bool] | None:
        """Parse the next bytes, which are b"" at EOF. Raises MalformedResponse.

        Returns the complete response and whether the connection can be reused, or else None.
        """
        try:
            if self._parsing is None:
                self._parsing = _parse_response(_Reader(_require_more(data)))
                next(self._parsing)
            else:
                self._parsing.send(data)
        except StopIteration as stop:
            return cast("tuple[Answer, bool]", stop.value)
        return None


def _parse_response(reader: _Reader) -> _Parsing[tuple[Answer, bool]]:
    status = 100
    while status < 200:
        head = yield from reader.read_until(b"\r\n\r\n")
        status_line, *lines = head.decode("latin-1").split("\n")
        start = _STATUS_LINE_PATTERN.match(status_line)
        if start is None:
            raise MalformedResponse("the response is not HTTP/1.1")
        status = int(start[2])
    headers: dict[str, str] = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.lower()] = value.strip()
    assert start is not None
    keeps_alive = start[1] == "1" and "close" not in headers.get("connection", "").lower()
    if status in (204, 304):
        body = b""
    elif "transfer-encoding" in headers:
        if headers["transfer-encoding"].lower() != "chunked":
            raise MalformedResponse("the response has an unsupported Transfer-Encoding")
        body = yield from reader.read_chunked()
    elif "content-length" in headers:
        if not _CONTENT_LENGTH_PATTERN.fullmatch(headers["content-length"]):
            raise MalformedResponse("the response has an invalid Content-Length")
        body = yield from reader.read_exactly(int(headers["content-length"]))
    else:
        body, keeps_alive = (yield from reader.read_to_eof()), False
    return Answer(status, headers, body), keeps_alive and not reader.buffer


def _require_more(data: bytes) -> bytes:
    if not data:
        raise MalformedResponse("the connection closed before the response was complete")
    return data


def _check_body_size(size: int) -> None:
    if size > BODY_BYTES_MAX:
        raise MalformedResponse(f"the response body exceeds {BODY_BYTES_MAX:,} bytes")
