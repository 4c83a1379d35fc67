"""A proxy for one call, which is slow, lossy or filtering in a way that needs no precise timing."""

import re
import socket
import threading
import time
from contextlib import suppress
from itertools import count

#: Long enough for a hedge, even on a busy machine. A client without hedges simply waits.
_HOLD_S = 2.0
#: Longer than a client's attempt, and than a server works on a request.
_SLOW_S = 7.0


def _hold_request(proxy, number, forward):
    if number == 0:
        proxy.was_overtaken.wait(_HOLD_S)
    return forward()


def _hold_response(proxy, number, forward):
    response = forward()
    if number == 0:
        proxy.was_overtaken.wait(_HOLD_S)
    return response


def _delay_responses(proxy, number, forward):
    response = forward()
    time.sleep(_SLOW_S)
    return response


SLOW_RESPONSE, SLOW_NETWORK = "one slow response", "responses after 7 s"
#: What a network makes of a call's request with a number. An empty response breaks the connection.
NETWORKS = {
    "plain": lambda proxy, number, forward: forward(),
    "one slow request": _hold_request,
    SLOW_RESPONSE: _hold_response,
    SLOW_NETWORK: _delay_responses,
    "one lost response": lambda proxy, number, forward: forward() * (number > 0),
    "no Stele headers": lambda proxy, number, forward: re.sub(rb"(?im)^stele-.*\n", b"", forward()),
}


class Proxy:
    """Forwards requests unchanged until ``GET /arm``, and then through its network."""

    def __init__(self, network, node_port):
        self._network, self._node_port, self._numbers = NETWORKS[network], node_port, None
        #: Set once a later request of the call has its response.
        self.was_overtaken = threading.Event()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        for _ in range(100):
            client = self._listener.accept()[0]
            threading.Thread(target=self._serve, args=[client], daemon=True).start()

    def _serve(self, client):
        with client, client.makefile("rb") as requests, suppress(OSError, EOFError):
            while response := self._respond(_read_message(requests)):
                client.sendall(response)

    def _respond(self, request):
        if request.startswith(b"GET /arm"):
            self._numbers = count()
            return b"HTTP/1.1 204 No Content\r\n\r\n"
        if self._numbers is None:
            return self._forward(request)
        number = next(self._numbers)
        response = self._network(self, number, lambda: self._forward(request))
        if number:
            self.was_overtaken.set()
        return response

    def _forward(self, request):
        with socket.create_connection(("127.0.0.1", self._node_port)) as node:
            node.sendall(request)
            with node.makefile("rb") as responses:
                return _read_message(responses, has_body=not request.startswith(b"HEAD"))


def _read_message(stream, *, has_body=True):
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        if not (line := stream.readline()):
            raise EOFError
        head += line
    length = re.search(rb"(?i)content-length: (\d+)", head)
    return head + stream.read(int(length[1]) if length and has_body else 0)
