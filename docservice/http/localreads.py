"""``LocalReads`` serves a read from this node's own database in one call to the native core.

Each step of a read costs Python about a microsecond, and all of them together would double the cost
of the request. So the core runs the last steps back to back: it decodes the session, looks the
document up, and formats the response. They are the same native steps that ``DocumentApi`` runs one
by one for a conditional read or a HEAD.

Rules
-----
1. The caller has been admitted before, like every other. The query and the headers are checked by
   the same functions as on the general path.
2. If anything is invalid, or the document is not live in this node's database, nothing has changed.
   The request continues on the general path, which reports any error.
3. Durations are added to the metrics a few times a second, because adding each alone took a fifth
   of the time.
"""

from collections.abc import Callable

from docservice.consistency import Quorums
from docservice.http.conditions import CONDITIONS
from docservice.http.headers import SESSION, TIMEOUT_MS, require_json_accepted, take_key, timeout_ms
from docservice.http.replies import DOCUMENT, DOCUMENTS, Reply, ReplyWriter
from docservice.http.server.messages import Request, RequestRefused
from docservice.http.traces import RequestTraces
from docservice.service import Caller, Service
from kvnode import native
from kvnode.admin.metrics.requests import HttpMetrics
from kvnode.errors import StoreError


class LocalReads:
    """Needs the native core.

    Args:
        quorums: Parses a query string.
    """

    def __init__(
        self,
        service: Service,
        replies: ReplyWriter,
        quorums: Callable[[str], Quorums],
        traces: RequestTraces,
        metrics: HttpMetrics,
    ) -> None:
        self._documents = documents = service.documents
        self._quorums, self._default = quorums, quorums("").read
        self._cors = replies.cors
        self._traces, self._metrics = traces, metrics
        self._now_s = traces.tracer.clock.monotonic_s
        self._respond = native.core.ReadResponder(
            service.sessions.key,
            documents.region,
            documents.kept_ms,
            documents.partitions,
            *replies.parts_of_local_read(documents.copies),
        ).respond
        #: By route, the durations that rule 3 has yet to count.
        self._durations_s: dict[str, list[float]] = {DOCUMENT: [], DOCUMENTS: []}

    def respond(
        self, request: Request, caller: Caller, route: str, path: str, query: str, end: bytes
    ) -> bytes | None:
        """Return the complete response to a GET, or None by rule 2.

        Args:
            end: The header lines that the server adds, and the empty line.
        """
        if route not in self._durations_s:
            return None
        started_s = self._now_s()
        headers, options = request.headers, self._default
        name: str | bytes = path
        session = None
        try:
            if query:
                if route is DOCUMENTS:
                    key, query = take_key(query)
                    name = caller.documents.id_of_key(key)
                options = self._quorums(query).read
            if headers:
                if not CONDITIONS.isdisjoint(headers):
                    return None
                require_json_accepted(headers)
                if TIMEOUT_MS in headers:
                    timeout_ms(headers, 1)
                session = headers.get(SESSION)
        except (RequestRefused, StoreError):
            return None
        if self._cors is not None:
            end = self._cors.lines(headers).encode() + end
        found = caller.documents.use_local_replica(options, self._respond, (name, session, end))
        if found is None:
            return None
        _, response, body_bytes = found
        if caller.account is not None:
            caller.account.charge(body_bytes)
        seconds = self._now_s() - started_s
        self._durations_s[route].append(seconds)
        if seconds >= self._traces.slow_s:
            reply = Reply(200, response[:-body_bytes], route=route)
            self._traces.note_untraced(request, reply, started_s, seconds)
        return response  # type: ignore[no-any-return]

    def count(self) -> None:
        """Add the reads since the last call to the metrics."""
        for route, durations_s in self._durations_s.items():
            if durations_s:
                self._metrics.observe_native("GET", route, 200, durations_s)
                self._documents.count_local_reads(durations_s)
                durations_s.clear()
