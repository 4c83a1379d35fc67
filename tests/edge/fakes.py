"""Fake nodes: listeners with scripted behaviour and no store behind them."""

import json
import socket
import sys
import threading
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from math import inf

import msgspec

from cluster.edge.policy import IDEMPOTENCY_KEY_HEADER, READY_PATH, SERVING_HEALTH_CHECK_PATH
from docservice.http.wire.problems import NO_ENVOY_RETRY_HEADER
from kvnode.topology.settings import ClusterSettings, EdgeSettings, HttpSettings, NodeSettings
from kvnode.views.nodes import ENVOY_DEGRADED_HEADER, WRITABLE_HEALTH_CHECK_PATH
from scripts.stage.cluster import claim_edge_ports, edge_ports

#: Longer than any load balancer waits.
_HANGS_S = 20.0


class _Server(ThreadingHTTPServer):
    request_queue_size = 256
    daemon_threads = True

    def handle_error(self, request, client_address):
        """Ignore the error, because load balancers break connections in normal operation."""
        if not isinstance(sys.exc_info()[1], ConnectionError):
            super().handle_error(request, client_address)


class FakeNode:
    """A node that counts its requests. ``behaviour`` selects how it handles them.

    ``behaviour`` is what becomes of a request. "serves": success, with the node's name. "refuses":
    503. "rejects": 503 with ``same_region``, after ``rejects_after_s``. "breaks": it is read, and
    the connection closed. "hangs": it is read, and no response is sent. "waits": success, once
    ``released`` is set. "is full": 507.
    """

    def __init__(self, name, tls=None):
        self.name, self.region = name, name[0]
        self.ready = True
        #: Whether it may be sent requests though it is not ready.
        self.serves = False
        #: Whether its disk can store writes. A fake finds no substitute if it cannot.
        self.is_writable = True
        self.behaviour = "serves"
        self.rejects_after_s = 0.0
        #: Request counts by method and by whether there was a key.
        self.received = Counter()
        #: The Host headers of all requests, including health checks.
        self.hosts = set()
        #: The X-Forwarded-For headers of the latest request.
        self.forwarded_for = []
        #: The socket of the latest request.
        self.latest_connection = None
        self.released = threading.Event()
        #: All connections that were ever accepted.
        self.connections = []
        self._taken = socket.socket()
        # One listener serves as both the client port and the operations port.
        self._server = _Server(("127.0.0.1", 0), _handler(self))
        if tls:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)

    @property
    def settings(self):
        """Return the node's settings, with the address on which it listens."""
        port = self._server.server_address[1]
        return NodeSettings(
            id=self.name, region=self.region, zone="z1", http_port=port, rpc_port=1, ops_port=port
        )

    def vanish(self):
        """Stop listening and close every connection, as a killed process does."""
        self._server.shutdown()
        self.behaviour = "breaks"
        self._server.socket.close()
        # Keep the port reserved, or the load balancer would mistake another listener for the node.
        self._taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._taken.bind(self._server.server_address)
        for connection in self.connections:
            with suppress(OSError):  # it is closed already
                connection.shutdown(socket.SHUT_RDWR)

    @contextmanager
    def serving(self):
        """Listen, in a thread of its own."""
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield
        finally:
            self.released.set()
            self._server.shutdown()
            self._server.server_close()
            self._taken.close()


def _handler(node):
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        # Nodes send a response in one piece. After half a response, the load balancer can't retry.
        wbufsize = -1

        def setup(self):
            super().setup()
            node.connections.append(self.connection)

        def answer(self):
            self.rfile.read(int(self.headers.get("Content-Length") or 0))
            if self.headers["Transfer-Encoding"]:
                while size := int(self.rfile.readline(), 16):
                    self.rfile.read(size + 2)
                self.rfile.readline()
            node.hosts.add(self.headers["Host"])
            passes = {
                WRITABLE_HEALTH_CHECK_PATH: node.ready and node.is_writable,
                READY_PATH: node.ready,
                SERVING_HEALTH_CHECK_PATH: node.ready or node.serves,
            }
            if self.path in passes:
                self.say(200 if passes[self.path] else 503, degraded=not node.ready)
                return
            node.forwarded_for = self.headers.get_all("X-Forwarded-For")
            node.latest_connection = self.connection
            node.received[self.command, IDEMPOTENCY_KEY_HEADER in self.headers] += 1
            if node.behaviour in {"hangs", "waits"}:
                node.released.wait(_HANGS_S)
            if node.behaviour in {"hangs", "breaks"}:
                self.close_connection = True
            elif node.behaviour == "rejects":
                node.released.wait(node.rejects_after_s)
                self.say(503, same_region=True)
            else:
                made = 201 if self.command == "POST" else 200
                self.say({"refuses": 503, "is full": 507}.get(node.behaviour, made))

        def say(self, status, *, degraded=False, same_region=False):
            body = json.dumps({"node": node.name}).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Location", "/documents/019b76da-a800-7abc-9def-0123456789ab")
            if same_region:
                self.send_header(NO_ENVOY_RETRY_HEADER, "true")
            if degraded:
                self.send_header(ENVOY_DEGRADED_HEADER, "true")
            with suppress(ConnectionError):  # whoever asked may have lost its patience
                self.end_headers()
                self.wfile.write(body)

        do_GET = do_POST = do_PUT = do_DELETE = do_OPTIONS = answer  # noqa: N815 (http.server names them)

        def log_message(self, *args):
            """Discard the log message."""

    return Handler


@contextmanager
def fake_cluster(*names, tls=lambda _: None, **http):
    """Return fake nodes by name, and load balancer settings.

    A name's first letter is its region.

    Args:
        tls: The TLS configuration of the nodes' listeners.
        http: Keys of ``[http]`` in the cluster file.
    """
    nodes = {name: FakeNode(name, tls(name)) for name in names}
    port, claim = claim_edge_ports()
    with ExitStack() as stack:
        stack.callback(claim.close)
        for node in nodes.values():
            stack.enter_context(node.serving())
        settings = ClusterSettings(
            cluster_id="0" * 32,
            edge=msgspec.convert(edge_ports(port), EdgeSettings),
            http=HttpSettings(**{"request_timeout_ms": 500} | http),
            node=tuple(node.settings for node in nodes.values()),
        )
        yield settings, nodes


def moments(lost):
    """Return the smallest number of instants such that each request was in flight at one of them.

    This measures the requests lost when a node dies. A stalled machine increases the number of
    requests lost at one instant, but not the number of instants.
    """
    count, last_s = 0, -inf
    for one in sorted(lost, key=lambda one: one.at_s + one.latency_s):
        if one.at_s > last_s:
            count, last_s = count + 1, one.at_s + one.latency_s
    return count
