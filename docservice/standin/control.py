"""The state of a test server that a test controls, and ``POST /_testing``, which changes it.

Only ``stele.testing`` serves that path. It needs no token, because the server listens on loopback.
"""

import math
from functools import partial
from typing import Final, Literal, get_args

import msgspec
from msgspec import UNSET, UnsetType

from docservice.client import arguments
from docservice.http.server.messages import (
    Application,
    ClientGone,
    HandlerResult,
    Headers,
    HttpExchange,
    Request,
    RequestRefused,
)
from docservice.http.wire.headers import require_json_body
from docservice.http.wire.problems import method_not_allowed
from docservice.http.wire.replies import Reply
from docservice.http.wire.routes import UNMATCHED_ROUTE
from kvnode.runtime.system import SystemClock
from kvnode.runtime.work import await_callback_result

CONTROL_PATH: Final = "/_testing"
_BODY_BYTES_MAX: Final = 1024

#: Each fault is named after the result that it provokes.
Fault = Literal["unavailable", "home-unavailable", "take-outcome-unknown", "incomplete"]


class AdjustableClock(SystemClock):
    """The system's clock, with a time that a test can move forward."""

    _offset_ms = 0

    def now_ms(self) -> int:
        return self.wall_ms() + self._offset_ms

    def advance(self, seconds: float) -> None:
        """Move the time forward. Raises TypeError or ValueError."""
        advanced_s = self._offset_ms / 1000 + arguments.number(seconds, "seconds", zero=True)
        if advanced_s > arguments.TTL_SECONDS_MAX:
            raise ValueError(
                f"cannot advance the clock by {seconds} seconds; the limit is 100 years in total"
            )
        self._offset_ms += math.ceil(1000 * seconds)


class Controls:
    """A test server's clock, the fault that is in effect, and the secrets that have lost a home."""

    def __init__(self) -> None:
        self.clock = AdjustableClock()
        self.fault: Fault | None = None
        #: The stored ids of all secrets so far.
        self.secrets: set[bytes] = set()
        #: The secrets that are older than the fault. Later ones count as created in another region.
        self.secrets_before_fault: frozenset[bytes] = frozenset()
        self.lost_secrets: frozenset[bytes] = frozenset()

    def set_fault(self, fault: Fault | None) -> None:
        self.fault, self.secrets_before_fault = fault, frozenset(self.secrets)

    def lose_home(self) -> None:
        """Lose all secrets so far, as if their home had been declared gone."""
        self.lost_secrets = frozenset(self.secrets)


class _ControlRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    advance_seconds: float = 0
    fault: Fault | UnsetType | None = UNSET
    lose_home: bool = False


class ControlledApplication:
    """Serves CONTROL_PATH, and passes all other requests on to the document API."""

    def __init__(self, documents: Application[Reply], controls: Controls) -> None:
        self._documents, self._controls = documents, controls
        self.used_header_names = documents.used_header_names
        self.used_header_prefixes = documents.used_header_prefixes

    def respond(self, exchange: HttpExchange, header_suffix: bytes) -> HandlerResult[Reply]:
        if exchange.request.target == CONTROL_PATH:
            return self._respond_to_control(exchange)
        return self._documents.respond(exchange, header_suffix)

    async def _respond_to_control(self, exchange: HttpExchange) -> Reply | None:
        request = exchange.request
        try:
            if request.method != "POST":
                raise method_not_allowed(request.method, "POST")
            require_json_body(request.headers)
            self._apply(await await_callback_result(partial(exchange.read_body, _BODY_BYTES_MAX)))
        except ClientGone:
            return None
        except RequestRefused as error:
            return self.reject(error, request.headers, request.target)
        return Reply(204, b"HTTP/1.1 204 No Content\r\n", route=UNMATCHED_ROUTE)

    def _apply(self, body: bytes) -> None:
        try:
            wanted = msgspec.json.decode(body, type=_ControlRequest)
            self._controls.clock.advance(wanted.advance_seconds)
        except (msgspec.DecodeError, ValueError) as error:
            raise RequestRefused(
                "invalid-document",
                f"{error}. Send advance_seconds (0 or more), lose_home (true) or fault "
                f"({', '.join(get_args(Fault))} or null)",
            ) from None
        if wanted.fault is not UNSET:
            self._controls.set_fault(wanted.fault)
        if wanted.lose_home:
            self._controls.lose_home()

    def run_periodic_tasks(self) -> None:
        self._documents.run_periodic_tasks()

    def reject(self, error: RequestRefused, headers: Headers, target: str) -> Reply:
        return self._documents.reject(error, headers, target)

    def record_response_metrics(
        self, request: Request | None, response: Reply, started_s: float
    ) -> None:
        self._documents.record_response_metrics(request, response, started_s)
