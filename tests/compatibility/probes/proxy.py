"""A proxy for one call, which can lose the call's first response."""

import re
import socket
import threading
from contextlib import suppress

PLAIN, LOSSY = NETWORKS = "plain", "one lost response"


class Proxy:
    """Forwards requests. A lossy one drops the response to the first call after ``GET /arm``."""

    def __init__(self, network, node_port):
        self._network, self._node_port = network, node_port
        #: Whoever acquires this loses its response.
        self._losses = threading.Semaphore(0)
        self._earlier_requests = set()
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
        """Return the response to a request, or nothing to break its connection."""
        if request.startswith(b"GET /arm "):
            if self._network == LOSSY:
                self._losses.release()
            return b"HTTP/1.1 204 No Content\r\n\r\n"
        # The losing hedge of an earlier request can arrive at any time.
        identity = re.sub(rb"(?im)^(stele-|request-attempt).*\n", b"", request)
        is_call = identity not in self._earlier_requests and not request.startswith(b"GET /probe ")
        self._earlier_requests.add(identity)
        is_lost = is_call and self._losses.acquire(blocking=False)
        response = self._forward(request)
        return b"" if is_lost else response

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
