"""Serves ``POST /subjects/erase`` and ``GET /subjects/erasures/{id}``.

Rules
-----
1. The subject is in the body, because proxies log paths and query strings.
2. Both requests need the scope ``delete``, and neither has a consistency level.
3. An erasure can't be undone, so the whole request is validated first.
4. A late erasure would remove documents that were created after its client has left, so it is
   rejected like a late take (``kvnode.runtime.waits``).
"""

import re
from functools import partial
from typing import Final

from docservice.http.bodies import SMALL_CREATE_BODY_BYTES_MAX, JsonBodyDecoder
from docservice.http.digests import verify_digests
from docservice.http.headers import parse_timeout_ms, require_json_accepted, require_json_body
from docservice.http.problems import method_not_allowed
from docservice.http.replies import ERASURES_PREFIX, Reply, ReplyWriter
from docservice.http.server.messages import HttpExchange, Request
from docservice.service import Caller, Service
from docservice.session import Session
from docservice.subjects import ErasureNotFound
from kvnode.access_log import Access
from kvnode.model.erasure_order import ERASURE_ID_BYTES
from kvnode.runtime.ports import Clock
from kvnode.runtime.work import await_callback_result
from kvnode.security.tokens import Scope

_ERASURE_ID_PATTERN: Final = re.compile(f"[0-9a-f]{{{2 * ERASURE_ID_BYTES}}}")


class ErasureApi:
    """Serves the requests that erase a subject, and that poll such an erasure.

    Its coroutines raise RequestRefused, ClientGone or an error of the service.
    """

    def __init__(
        self,
        service: Service,
        replies: ReplyWriter,
        body_reader: JsonBodyDecoder,
        timeout_ms_max: int,
        clock: Clock,
    ) -> None:
        self._service = service
        self._replies = replies
        self._body_reader = body_reader
        self._timeout_ms_max = timeout_ms_max
        self._now_s = clock.monotonic_s

    async def erase(
        self, exchange: HttpExchange, caller: Caller, session: Session, _path: str, _query: str
    ) -> Reply:
        headers = exchange.request.headers
        timeout_s = self._validate(exchange.request, caller, "POST")
        require_json_body(headers)
        body: bytes = await await_callback_result(
            partial(exchange.read_body, SMALL_CREATE_BODY_BYTES_MAX)
        )
        if caller.quota_account is not None:
            caller.quota_account.charge(len(body))
        verify_digests(headers, body)
        subject = self._body_reader.decode_subject(body)
        if caller.trail is not None:
            subjects = caller.subject_service.hashes_to_store([subject])
            caller.trail.accesses.append(Access(subjects=subjects))
        wait = exchange.client_wait(timeout_s)
        wait.require_waiting()
        erasure = await caller.subject_service.erase(subject, self._now_s() + wait.remaining_s())
        receipt = caller.subject_service.receipt_for(erasure)
        return self._replies.erasure_response(erasure, receipt, session, is_new=True)

    async def poll(
        self, exchange: HttpExchange, caller: Caller, session: Session, path: str, _query: str
    ) -> Reply:
        deadline_s = self._now_s() + self._validate(exchange.request, caller, "GET", "HEAD")
        erasure_id = path.removeprefix(ERASURES_PREFIX)
        if not _ERASURE_ID_PATTERN.fullmatch(erasure_id):
            raise ErasureNotFound
        erasure = await caller.subject_service.get_erasure(bytes.fromhex(erasure_id), deadline_s)
        receipt = caller.subject_service.receipt_for(erasure)
        return self._replies.erasure_response(erasure, receipt, session, is_new=False)

    def _validate(self, request: Request, caller: Caller, *methods: str) -> float:
        """Check a request's method, scope and headers, and return its timeout in seconds."""
        if request.method not in methods:
            raise method_not_allowed(request.method, ", ".join(methods))
        self._service.require_scope(caller, Scope.DELETE)
        require_json_accepted(request.headers)
        return parse_timeout_ms(request.headers, self._timeout_ms_max) / 1000
