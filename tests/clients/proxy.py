"""An HTTP proxy that misbehaves as a test tells it to, in front of a working document API."""

import json
import socket
import struct
import threading
import time
from collections import deque
from contextlib import closing, suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection, parse_headers
from urllib.parse import urlsplit

import msgspec

from docservice.client.errors import CATALOGUE


@dataclass
class Request:
    method: str
    target: str
    headers: dict[str, str]
    body: bytes
    connection: socket.socket
    upstream: str
    received_s: float = field(default_factory=time.monotonic)

    def forward(self):
        """Have the API handle the request. Returns the bytes of its response."""
        with closing(HTTPConnection(urlsplit(self.upstream).netloc)) as api:
            api.request(self.method, self.target, self.body or None, self.headers)
            reply = api.getresponse()
            headers = {name: v for name, v in reply.getheaders() if name != "Content-Length"}
            return response(reply.status, reply.read(), headers)


class Hangup(Exception):
    """Raised by a behaviour to close the connection."""


class Proxy:
    """Handles each request with the next behaviour of ``script``, and then with ``otherwise``.

    A behaviour is the bytes of a response, or a function from a ``Request`` to them.
    """

    def __init__(self, upstream, tls=None):
        self.script = deque()
        self.otherwise = Request.forward
        self.requests = []
        self.upstream = upstream
        self._tls = tls
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=256)
        self.url = f"http{'s' * bool(tls)}://127.0.0.1:{self._listener.getsockname()[1]}"
        self._served = []
        self._acceptor = threading.Thread(target=self._accept)
        self._acceptor.start()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join()
        self._listener.close()
        for connection, thread in self._served:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            thread.join()

    def header_values(self, name):
        return [request.headers.get(name) for request in self.requests]

    def _accept(self):
        # Shutting the listener down ends the loop.
        with suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                if self._tls:
                    connection = self._tls.wrap_socket(
                        connection, server_side=True, do_handshake_on_connect=False
                    )
                thread = threading.Thread(target=self._serve, args=[connection])
                self._served.append((connection, thread))
                thread.start()

    def _serve(self, connection):
        # Clients hang up on responses that they can't use.
        with connection, connection.makefile("rb") as stream, suppress(OSError, Hangup):
            while line := stream.readline():
                method, target, _ = line.decode().split()
                headers = {name.lower(): value for name, value in parse_headers(stream).items()}
                body = stream.read(int(headers.get("content-length", 0)))
                request = Request(method, target, headers, body, connection, self.upstream)
                self.requests.append(request)
                behaviour = self.script.popleft() if self.script else self.otherwise
                connection.sendall(behaviour(request) if callable(behaviour) else behaviour)


def response(status, body=b"", headers=None):
    lines = "".join(f"{name}: {value}\r\n" for name, value in (headers or {}).items())
    length = "" if status == 204 else f"Content-Length: {len(body)}\r\n"
    return f"HTTP/1.1 {status} -\r\n{lines}{length}\r\n".encode() + body


def page(status, headers=None):
    """Return a response from a server other than Stele."""
    return response(status, b"<html>Hello</html>", {"Content-Type": "text/html", **(headers or {})})


def problem(code, headers=None, **fields):
    headers = {"Content-Type": "application/problem+json", **(headers or {})}
    body = msgspec.json.encode(msgspec.structs.replace(CATALOGUE[code], **fields))
    return response(CATALOGUE[code].status, body, headers)


def fail_operations(*codes):
    """Forward a bulk request, and replace each result for which a code is given by that problem."""

    def behaviour(request):
        results = json.loads(request.forward().partition(b"\r\n\r\n")[2])["results"]
        replaced = [
            {"status": CATALOGUE[code].status, "problem": CATALOGUE[code]} if code else result
            for code, result in zip(codes, results, strict=True)
        ]
        return response(200, msgspec.json.encode({"errors": True, "results": replaced}))

    return behaviour


# Each of the following lets the API apply the request, and then loses the response.


def hang_up(request):
    request.forward()
    raise Hangup


def reset(request):
    request.forward()
    request.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    raise Hangup


def cut_headers(request):
    request.connection.sendall(request.forward()[:30])
    raise Hangup


def cut_body(request):
    request.connection.sendall(request.forward()[:-5])
    raise Hangup


def garbage(request):
    request.forward()
    request.connection.sendall(b"SSH-2.0-server\r\n\r\n")
    raise Hangup


def stall(request):
    request.forward()
    return b""


def stall_in_body(request):
    return request.forward()[:-5]
