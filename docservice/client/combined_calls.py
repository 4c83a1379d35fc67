"""Runs a single call as a part of a combined request, by the rules of ``combining.py``."""

import asyncio
from abc import ABC
from collections.abc import Iterator
from copy import copy
from math import inf
from typing import Final

from docservice.client import combined_wire
from docservice.client.combined_wire import Kind, Share
from docservice.client.combining import Call, Combiner, Sender
from docservice.client.core import ClientCore, consistency_or_default
from docservice.client.dispatch import SingleRound
from docservice.client.errors import SteleError
from docservice.client.model import How
from docservice.client.retrying import Endpoint
from docservice.client.wire import Operation, Result, key_of, session_lookup_key

#: How long nothing is combined after a rejection, or after a response above this size.
_PAUSE_S: Final = 60.0
_RESPONSE_BYTES_MAX: Final = 2 * 1024 * 1024


class CombiningCore(ClientCore, ABC):
    """The part of the asynchronous client that combines its concurrent calls."""

    #: None until the client is open on an event loop.
    _combiner: Combiner | None = None
    #: The single calls in flight.
    _call_count = 0
    _alone_until_s = -inf

    async def _run_single_operation(
        self, operation: Operation, how: How | None, if_match: str | None = None
    ) -> Result:
        how, now_s = consistency_or_default(how, self._default_how), self._now()
        deadline_s, setback = now_s + self._deadline_s, None
        self._call_count += 1
        try:
            is_combinable = self._call_count > 1 and if_match is None and self._may_combine(now_s)
            if is_combinable and (share := await self._run_combined(operation, how, deadline_s)):
                if not share.is_conclusive:
                    setback = share.as_setback()
                elif isinstance(share.result, SteleError):
                    raise share.take_error()
                else:
                    return share.result
            return await self._run_alone(operation, how, if_match, deadline_s, setback)
        finally:
            self._call_count -= 1

    def _may_combine(self, now_s: float) -> bool:
        # Tests count the requests that ``stele.testing`` gets, and a request has only one trace.
        return (
            self._hedging.is_cluster
            and now_s >= self._alone_until_s
            and self._combiner is not None
            and self._combiner.loop is asyncio.get_running_loop()
            and (self._get_traceparent is None or self._get_traceparent() is None)
        )

    async def _run_combined(
        self, operation: Operation, how: How, deadline_s: float
    ) -> Share | None:
        """Run an operation in a combined request. Returns None if it has not been sent."""
        if (kind := combined_wire.kind_of(operation, how, elects_keys=self._elects_keys)) is None:
            return None
        session, tokens = self._session.get(), None
        if session is not None:
            tokens = session.header((name,) if (name := session_lookup_key(operation)) else ())
        encoded = combined_wire.encode_call(operation, tokens)
        if len(encoded) > combined_wire.CALL_BYTES_MAX:
            return None
        assert self._combiner is not None
        sender = Sender(self._sort_by_server, self._send_combined)
        share = await self._combiner.share_of(sender, kind, operation, encoded, deadline_s)
        if share is not None and share.is_conclusive:
            share.result = self._record_result(
                operation, share.result, share.document_id, share.session_token, tokens or ""
            )
        return share

    def _sort_by_server(
        self, kind: Kind, calls: list[Call]
    ) -> Iterator[tuple[Endpoint, list[Call]]]:
        now_s, stores = self._now(), kind.name == "create"
        unsorted = [
            (self._routing_key(call.operation.get("id"), key_of(call.operation)), call)
            for call in calls
        ]
        while unsorted:
            endpoint, _ = self._endpoints.choose(now_s, (), unsorted[0][0], stores=stores)
            served = [unsorted[0][1]]
            rest: list[tuple[int | None, Call]] = []
            for bits, call in unsorted[1:]:
                if bits is None or endpoint.may_be_replica(bits, now_s):
                    served.append(call)
                else:
                    rest.append((bits, call))
            yield endpoint, served
            unsorted = rest

    async def _send_combined(
        self, kind: Kind, endpoint: Endpoint, calls: list[Call]
    ) -> list[Share]:
        nonce = combined_wire.share_nonce(kind, (call.operation for call in calls))
        request = combined_wire.combined_request(kind, [call.encoded for call in calls], nonce)
        response = None
        try:
            attempt = await self._prepare(SingleRound, request, calls[0].deadline_s)
            attempt.start_with(endpoint)
            try:
                response = await attempt.run()
            finally:
                endpoint = attempt.endpoint
            shares = combined_wire.shares_in(response, endpoint, [call.operation for call in calls])
        except SteleError as error:
            maybe_applied = response is not None or error.outcome == "unknown"
            shares = [Share(endpoint, copy(error), maybe_applied) for _ in calls]
            is_unsuited = not error.is_transient
        else:
            is_unsuited = len(response.body) > _RESPONSE_BYTES_MAX
        if is_unsuited:
            self._alone_until_s = self._now() + _PAUSE_S
        return shares
