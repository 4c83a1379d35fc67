"""``Listener`` adds what HTTP connections share to ``kvnode.capacity.listener``.

A connection beyond the limit gets status 503. An idle one that is closed to make room gets status
408 first, because its client may send a request just then: nothing was done (RFC 9110, section
15.5.9), so the client may repeat even a create without a key.
"""

from email.utils import formatdate
from typing import Any, Final

from docservice.http.server.messages import Application
from docservice.http.server.parser import Grammar
from kvnode.capacity.capacity import Capacity
from kvnode.capacity.listener import ClientListener
from kvnode.log import Log
from kvnode.ports import Clock
from kvnode.topology.settings import HttpSettings

MADE_WAY: Final = (
    "The connection was idle, and was closed because the server needs room or is to be stopped. "
    "Nothing was done; send the request again on a new connection."
)


class Listener(ClientListener):
    """Serves an HTTP application."""

    def __init__(
        self, app: Application[Any], http: HttpSettings, capacity: Capacity, clock: Clock, log: Log
    ) -> None:
        super().__init__(http, capacity, clock, log)
        self.app = app
        self.grammar = Grammar(app.header_names)
        #: The end of the headers: Date, Connection where it is needed, and the empty line.
        self.end_keep_alive = b""
        self.end_keep_alive_10 = b""
        self.end_close = b""

    def tick(self) -> None:
        """Renew the Date header before connections are checked, which may respond."""
        self.app.tick()
        line = f"Date: {formatdate(self.clock.wall_ms() / 1000, usegmt=True)}\r\n".encode()
        self.end_keep_alive = line + b"\r\n"
        self.end_keep_alive_10 = line + b"Connection: keep-alive\r\n\r\n"
        self.end_close = line + b"Connection: close\r\n\r\n"
        super().tick()
