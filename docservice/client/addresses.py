"""The address of a server, and the HTTP/1.1 encoding of requests to it, for both transports."""

from base64 import b64encode
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote, unquote, urlsplit

from docservice.client.wire import Request

#: A connection that was idle for longer is closed instead of reused.
CONNECTION_IDLE_S_MAX: Final = 15.0


class ServerAddress:
    """The parts of one server's URL."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self.url = url
        self.is_tls = parts.scheme == "https"
        self.host = parts.hostname or ""
        self.port = parts.port or (443 if self.is_tls else 80)
        self._path_prefix = quote(parts.path, safe="/%:@!$&'()*+,;=")
        authority = parts.netloc.rpartition("@")[2]
        if not authority.isascii():
            authority = self.host.encode("idna").decode() + (f":{parts.port}" if parts.port else "")
        #: The HTTP headers that every request to this server has, already formatted.
        self._header_lines = f"Host: {authority}\r\nUser-Agent: stele-python\r\n"
        if parts.username or parts.password:
            credentials = unquote(f"{parts.username}:{parts.password or ''}").encode("latin-1")
            self._header_lines += f"Authorization: Basic {b64encode(credentials).decode()}\r\n"

    def encode(self, request: Request, headers: Mapping[str, str]) -> bytes:
        """Return the bytes of a request. Raises ValueError."""
        lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
        if not lines.count("\n") == lines.count("\r") == len(headers):
            raise ValueError(
                "a request header contains a line break; check the region names in the "
                "'endpoints' argument, which are sent in a header"
            )
        body = request.body or b""
        if request.method in ("POST", "PUT"):
            lines += f"Content-Length: {len(body)}\r\n"
        start = f"{request.method} {self._path_prefix}{request.target} HTTP/1.1\r\n"
        return f"{start}{self._header_lines}{lines}\r\n".encode() + body
