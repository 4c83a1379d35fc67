"""Parses one HTTP/1.1 response (RFC 9112) for the blocking client."""

import re
from collections.abc import Callable
from typing import Final

from docservice.client.wire import Answer

HEADER_BYTES_MAX: Final = 64 * 1024
#: Far above the largest bulk response.
BODY_BYTES_MAX: Final = 256 * 1024 * 1024
_STATUS_LINE_PATTERN: Final = re.compile(r"HTTP/1\.([01]) ([1-5][0-9][0-9])(?:\s|$)")
_CONTENT_LENGTH_PATTERN: Final = re.compile(r"[0-9]{1,18}")
_CHUNK_SIZE_PATTERN: Final = re.compile(rb"([0-9A-Fa-f]{1,16})[ \t]*(?:;|$)")

#: Returns the next bytes of a connection, or b"" at EOF.
ReceiveBytes = Callable[[], bytes]


class MalformedResponse(Exception):
    """The bytes are not a complete HTTP response."""


class _Reader:
    """A buffered reader for the parts of an HTTP response."""

    def __init__(self, receive: ReceiveBytes) -> None:
        self._receive = receive
        self.buffer = receive()

    def read_until(self, separator: bytes) -> bytes:
        """Return the bytes before the next separator, and consume both."""
        while True:
            before, found, after = self.buffer.partition(separator)
            if found:
                self.buffer = after
                return before
            if len(self.buffer) > HEADER_BYTES_MAX:
                raise MalformedResponse(f"the response header exceeds {HEADER_BYTES_MAX:,} bytes")
            self.buffer += self._receive_more()

    def read_exactly(self, size: int) -> bytes:
        data = self.buffer
        if len(data) < size:
            _check_body_size(size)
            parts, missing = [data], size - len(data)
            while missing > 0:
                parts.append(self._receive_more())
                missing -= len(parts[-1])
            data = b"".join(parts)
        self.buffer = data[size:]
        return data[:size]

    def read_chunked(self) -> bytes:
        body = bytearray()
        while True:
            found = _CHUNK_SIZE_PATTERN.match(self.read_until(b"\r\n"))
            if found is None:
                raise MalformedResponse("the response has an invalid chunk size")
            if not (size := int(found[1], 16)):
                break
            _check_body_size(len(body) + size)
            body += self.read_exactly(size)
            if self.read_exactly(2) != b"\r\n":
                raise MalformedResponse("a chunk of the response is longer than its declared size")
        while self.read_until(b"\r\n"):
            pass  # Trailers are ignored.
        return bytes(body)

    def read_to_eof(self) -> bytes:
        body = bytearray(self.buffer)
        while data := self._receive():
            body += data
            _check_body_size(len(body))
        return bytes(body)

    def _receive_more(self) -> bytes:
        data = self._receive()
        if not data:
            raise MalformedResponse("the connection closed before the response was complete")
        return data


def read_response(receive: ReceiveBytes) -> tuple[Answer, bool]:
    """Read a response, skipping any 1xx. Return it, and whether the connection can be reused.

    Raises MalformedResponse, and whatever ``receive`` raises.
    """
    reader, status = _Reader(receive), 100
    while status < 200:
        status_line, *lines = reader.read_until(b"\r\n\r\n").decode("latin-1").split("\n")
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
        body = reader.read_chunked()
    elif "content-length" in headers:
        if not _CONTENT_LENGTH_PATTERN.fullmatch(headers["content-length"]):
            raise MalformedResponse("the response has an invalid Content-Length")
        body = reader.read_exactly(int(headers["content-length"]))
    else:
        body, keeps_alive = reader.read_to_eof(), False
    return Answer(status, headers, body), keeps_alive and not reader.buffer


def _check_body_size(size: int) -> None:
    if size > BODY_BYTES_MAX:
        raise MalformedResponse(f"the response body exceeds {BODY_BYTES_MAX:,} bytes")
