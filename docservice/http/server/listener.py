"""``Listener`` extends ``kvnode.capacity.listener`` with the state that HTTP connections share.

A connection beyond the limit gets status 503. An idle connection that is evicted gets status 408
first, because its client may be sending a request at that moment. A 408 means that nothing was done
(RFC 9110, section 15.5.9), so the client may retry even a create without a key.
"""

from collections.abc import Callable
from typing import Any, Final
from wsgiref.handlers import format_date_time

from docservice.http.server.messages import Application
from docservice.http.server.parser import ParserConfig
from kvnode.capacity.capacity import Capacity
from kvnode.capacity.listener import ClientListener
from kvnode.runtime.log import Log
from kvnode.runtime.ports import Clock
from kvnode.topology.settings import HttpSettings

IDLE_EVICTION_MESSAGE: Final = (
    "The server closed this idle connection because it has too many or is shutting down. "
    "Nothing was done; send the request again on a new connection."
)


class Listener(ClientListener):
    """Accepts connections, and serves one HTTP application on them."""

    def __init__(
        self, app: Application[Any], http: HttpSettings, capacity: Capacity, clock: Clock, log: Log
    ) -> None:
        super().__init__(http, capacity, clock, log)
        self.app = app
        #: Whether this server is known to lack a majority of its cluster.
        self.is_cut_off: Callable[[], bool] = lambda: False
        self.parser_config = ParserConfig(app.used_header_names, app.used_header_prefixes)
        #: The last lines of a response's headers, in three variants: Date, a Connection header if
        #: one is needed, and the blank line.
        self.keep_alive_header_suffix = b""
        self.http10_keep_alive_header_suffix = b""
        self.close_header_suffix = b""
        self._date_s = -1

    def replace_application(self, app: Application[Any]) -> None:
        """Serve further requests with another application, also on open connections."""
        self.app.run_periodic_tasks()
        self.app = app

    def run_periodic_checks(self) -> None:
        """Refresh the cached Date header, and then check the connections for timeouts.

        The order matters, because a timeout may send a response.
        """
        self.app.run_periodic_tasks()
        # Formatting the date on every tick would be a tenth of an idle node's work.
        if (date_s := self.clock.now_ms() // 1000) != self._date_s:
            self._date_s = date_s
            line = f"Date: {format_date_time(date_s)}\r\n".encode()
            self.keep_alive_header_suffix = line + b"\r\n"
            self.http10_keep_alive_header_suffix = line + b"Connection: keep-alive\r\n\r\n"
            self.close_header_suffix = line + b"Connection: close\r\n\r\n"
        super().run_periodic_checks()
