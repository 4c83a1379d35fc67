"""A TCP relay that loses a reply, as when a node crashes after it has executed a command."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Final

#: A command that contains this text loses its first reply. A repeat of the command gets its reply.
MARKER: Final = b"lose-reply:"
_CHUNK_BYTES: Final = 65536


@contextmanager
def lossy_relay(upstream_port: int) -> Iterator[int]:
    """Relay connections to a Redis port on loopback, and yield the relay's port."""
    lost: set[bytes] = set()

    class Relay(BaseRequestHandler):
        def handle(self) -> None:
            is_losing = threading.Event()
            with socket.create_connection(("127.0.0.1", upstream_port)) as node:
                replies = threading.Thread(
                    target=_relay_replies, args=(node, self.request, is_losing)
                )
                replies.start()
                # Either side may reset its connection, which ends this one too.
                with suppress(OSError):
                    while command := self.request.recv(_CHUNK_BYTES):
                        if MARKER in command and command not in lost:
                            lost.add(command)
                            is_losing.set()
                        node.sendall(command)
                with suppress(OSError):
                    node.shutdown(socket.SHUT_RDWR)
                replies.join()

    with ThreadingTCPServer(("127.0.0.1", 0), Relay) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def _relay_replies(node: socket.socket, client: socket.socket, is_losing: threading.Event) -> None:
    with suppress(OSError):
        while (reply := node.recv(_CHUNK_BYTES)) and not is_losing.is_set():
            client.sendall(reply)
    with suppress(OSError):
        client.shutdown(socket.SHUT_RDWR)
