"""A proxy for one call, which is slow, lossy or filtering in a way that needs no precise timing."""

import re
import socket
import threading
import time
from contextlib import suppress
from itertools import count

#: A client hedges after three times its usual response time, so a busy machine needs a longer
#: hold. A client without hedges simply waits.
_HOLD_S_MIN, _HOLD_S_MAX, _HOLD_PER_RESPONSE_TIME = 1.5, 20.0, 4
#: Longer than a client's attempt, and than a server works on a request.
_SLOW_S = 7.0


def _hold_request(proxy, number, forward):
    if number == 0:
        proxy.was_overtaken.wait(proxy.hold_s)
    return forward()


def _hold_response(proxy, number, forward):
    response = forward()
    if number == 0:
        proxy.was_overtaken.wait(proxy.hold_s)
    return response


def _delay_responses(proxy, number, forward):
    response = forward()
    time.sleep(_SLOW_S)
    return response


SLOW_RESPONSE, SLOW_NETWORK, LOSSY = "one slow response", "responses after 7 s", "one lost response"
#: What a network makes of a call's request with a number. An empty response breaks the connection.
NETWORKS = {
    "plain": lambda proxy, number, forward: forward(),
    "one slow request": _hold_request,
    SLOW_RESPONSE: _hold_response,
    SLOW_NETWORK: _delay_responses,
    LOSSY: lambda proxy, number, forward: forward() * (number > 0),
    "no Stele headers": lambda proxy, number, forward: re.sub(rb"(?im)^stele-.*\n", b"", forward()),
}


class Proxy:
    """Forwards requests unchanged until ``GET /arm/SECONDS``, and then through its network.

    SECONDS is the time that the client's earlier requests have taken.
    """

    def __init__(self, network, node_port):
        self._network, self._node_port, self._numbers = NETWORKS[network], node_port, None
        self._earlier_requests = set()
        self.hold_s = _HOLD_S_MIN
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
        if armed := re.match(rb"GET /arm/(\S+)", request):
            self.hold_s = min(_HOLD_S_MIN + _HOLD_PER_RESPONSE_TIME * float(armed[1]), _HOLD_S_MAX)
            self._numbers = count()
            return b"HTTP/1.1 204 No Content\r\n\r\n"
        # The losing hedge of an earlier request can arrive at any time.
        identity = re.sub(rb"(?im)^(stele-|request-attempt).*\n", b"", request)
        if self._numbers is None or identity in self._earlier_requests:
            self._earlier_requests.add(identity)
            return self._forward(request)
        if request.startswith(b"GET /probe "):
            # The fault of the first request is meant for the call itself, as in a release.
            return self._network(self, 1, lambda: self._forward(request))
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
