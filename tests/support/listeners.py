"""A server on loopback that stands in for a node's operations port."""

import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer


class Ready(BaseHTTPRequestHandler):
    status, body = 200, b'{"ready": true, "reasons": []}'

    def do_GET(self):
        self.send_response(self.status)
        self.send_header("Content-Length", str(len(self.body)))
        self.end_headers()
        self.wfile.write(self.body)

    def log_message(self, *_):
        pass


@contextmanager
def listener(context, answers=Ready):
    with HTTPServer(("127.0.0.1", 0), answers) as server:
        if context is not None:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        # The client reports failed handshakes.
        server.handle_error = lambda *_: None
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()
            thread.join()
