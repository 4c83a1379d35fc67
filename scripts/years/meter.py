"""A proxy on loopback that counts an S3 client's requests and bytes, and can fail for a while."""

import threading
import time
from collections import Counter
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final
from urllib.parse import urlsplit

#: The keys of the counts of bytes. The others are kinds of request.
UPLOADED: Final = "uploaded"
DOWNLOADED: Final = "downloaded"
#: The part of the downloads that is data and index files.
DOWNLOADED_FILES: Final = "downloaded files"
KINDS: Final = ("PUT", "LIST", "GET", "HEAD", "DELETE")


class Meter(ThreadingHTTPServer):
    """Serves from its creation until ``close``."""

    def __init__(self, upstream_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Forwarder)
        self.upstream_port, self.counts = upstream_port, Counter[str]()
        #: Until this monotonic time, requests get 503.
        self.is_down_until_s = 0.0
        #: If set, the next upload of an index starts an outage of this length.
        self.next_outage_s = 0.0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class _Forwarder(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: Meter

    def log_message(self, *_: object) -> None:
        """Print nothing for a request."""

    def _forward(self) -> None:
        meter, path = self.server, urlsplit(self.path).path
        sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if meter.next_outage_s and self.command == "PUT" and ".index" in path:
            meter.is_down_until_s, meter.next_outage_s = time.monotonic() + meter.next_outage_s, 0.0
        if time.monotonic() < meter.is_down_until_s:
            self._respond(HTTPStatus.SERVICE_UNAVAILABLE, [("Content-Length", "0")], b"")
            return
        del self.headers["Expect"]
        with closing(HTTPConnection("127.0.0.1", meter.upstream_port)) as upstream:
            upstream.request(self.command, self.path, sent, dict(self.headers))
            response = upstream.getresponse()
            body = response.read()
        is_listing = self.command == "GET" and "/" not in path.strip("/")
        meter.counts["LIST" if is_listing else self.command] += 1
        meter.counts.update({UPLOADED: len(sent), DOWNLOADED: len(body)})
        meter.counts[DOWNLOADED_FILES] += len(body) * (".records/" in path)
        hop_by_hop = "content-length", "transfer-encoding", "connection"
        headers = [pair for pair in response.getheaders() if pair[0].lower() not in hop_by_hop]
        self._respond(response.status, [*headers, ("Content-Length", str(len(body)))], body)

    def _respond(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_DELETE = do_HEAD = do_POST = _forward  # noqa: N815 (http.server's names)
