"""Helpers that send a request to one node, to all nodes, or to each node in turn.

``request_with_failover`` fails over to the next node if a node is unreachable, times out, sends a
malformed response, is overloaded, is short of disk space or is not a cluster member. Any other
response is final, even an error. A node that failed may still execute the request, so the request
must be idempotent.
"""

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple

import msgspec

from kvnode.rpc.connection import (
    FailureCode,
    ResponseCallback,
    RpcFailure,
    callback_that_resolves_future,
)
from kvnode.rpc.operations import MALFORMED_RESPONSE_CODE, Op, wrap_in_traced_request
from kvnode.rpc.schema import Operation
from kvnode.rpc.transport import Transport
from kvnode.runtime.ports import Clock
from kvnode.topology.ids import NodeId
from kvnode.tracing import CURRENT_SPAN, OpenSpan


class Requester:
    """Sends requests with a fixed timeout, and returns their outcomes as futures."""

    def __init__(self, transport: Transport, clock: Clock, timeout_s: float = 5.0) -> None:
        self._transport = transport
        self._clock = clock
        self._timeout_s = timeout_s

    def send[Request: msgspec.Struct, Response: msgspec.Struct | None](
        self, node: NodeId, op: Operation[Request, Response], request: Request, size_bytes: int = 64
    ) -> asyncio.Future[Response | RpcFailure]:
        outcome: asyncio.Future[Response | RpcFailure] = asyncio.get_running_loop().create_future()
        deadline_s = self._clock.monotonic_s() + self._timeout_s
        self._transport.request(
            node, op, deadline_s, request, size_bytes, callback_that_resolves_future(outcome)
        )
        return outcome

    async def send_all[Request: msgspec.Struct, Response: msgspec.Struct | None](
        self, nodes: Iterable[NodeId], op: Operation[Request, Response], request: Request
    ) -> list[tuple[NodeId, Response | RpcFailure]]:
        sent = [(node, self.send(node, op, request)) for node in nodes]
        return [(node, await outcome) for node, outcome in sent]


#: The fraction of the remaining time that one node or region gets. The rest is kept for failover.
_DEADLINE_FRACTION_PER_ATTEMPT: Final = 0.6
#: The error codes that cause failover to the next node.
_FAILOVER_ERROR_CODES: Final[tuple[FailureCode, ...]] = (
    "unreachable",
    "timeout",
    "overloaded",
    "disk-low",
    MALFORMED_RESPONSE_CODE,
    "not-member",
)


def request_with_tracing[Request: msgspec.Struct, Response: msgspec.Struct | None](
    span: OpenSpan | None,
    transport: Transport,
    node: NodeId,
    op: Operation[Request, Response],
    deadline_s: float,
    request: Request,
    size_bytes: int,
    on_outcome: ResponseCallback[Response],
) -> None:
    """Call ``Transport.request``, and record the request as a child of ``span`` if that is set."""
    if span is None:
        transport.request(node, op, deadline_s, request, size_bytes, on_outcome)
        return
    child = span.start_child(f"rpc.{op.name.lower()}", "client", peer=node)
    traced = wrap_in_traced_request(child.context, op, request)
    on_outcome = partial(_end_span_and_pass_on_outcome, child, on_outcome)
    transport.request(node, Op.TRACED, deadline_s, traced, size_bytes, on_outcome)


def _end_span_and_pass_on_outcome[Response: msgspec.Struct | None](
    child: OpenSpan, on_outcome: ResponseCallback[Response], outcome: Response | RpcFailure
) -> None:
    child.end(outcome.code if isinstance(outcome, RpcFailure) else "")
    on_outcome(outcome)


class FailoverResult[Response: msgspec.Struct | None](NamedTuple):
    """The result of ``request_with_failover``, which tries a request on one node after another."""

    #: The first response, or else the last node's failure.
    response_or_failure: Response | RpcFailure
    #: Whether a node whose attempt failed may have executed the request anyway.
    maybe_applied: bool

    @property
    def all_nodes_failed(self) -> bool:
        """Whether no node could serve the request, for example because all were unreachable."""
        return (
            isinstance(self.response_or_failure, RpcFailure)
            and self.response_or_failure.code in _FAILOVER_ERROR_CODES
        )


def attempt_deadline_s(now_s: float, deadline_s: float) -> float:
    """Return the deadline for one attempt, which leaves time to try other nodes."""
    return now_s + (deadline_s - now_s) * _DEADLINE_FRACTION_PER_ATTEMPT


async def request_with_failover[Request: msgspec.Struct, Response: msgspec.Struct | None](
    transport: Transport,
    clock: Clock,
    nodes: Iterable[NodeId],
    op: Operation[Request, Response],
    deadline_s: float,
    request: Request,
    size_bytes: int,
    repeat: Request | None,
    cut_off_count_max: int = 0,
) -> FailoverResult[Response]:
    """Try each node in turn until one responds. Each attempt gets part of the remaining time.

    Args:
        repeat: The request to send once a node may have executed the request, or None to stop then.
        cut_off_count_max: How many nodes that reach too few replicas are passed over. They may be
            cut off from a majority that the others have.
    """
    loop = asyncio.get_running_loop()
    lost = RpcFailure("unreachable", "no node can be reached", may_have_executed=False)
    maybe_applied, rejection = False, None
    for node in nodes:
        now_s = clock.monotonic_s()
        if now_s >= deadline_s:
            break
        until_s = deadline_s if repeat is None else attempt_deadline_s(now_s, deadline_s)
        outcome: asyncio.Future[Response | RpcFailure] = loop.create_future()
        done = callback_that_resolves_future(outcome)
        request_with_tracing(
            CURRENT_SPAN.get(), transport, node, op, until_s, request, size_bytes, done
        )
        result = await outcome
        if isinstance(result, RpcFailure) and result.code == "unavailable" and cut_off_count_max:
            cut_off_count_max, rejection = cut_off_count_max - 1, result
            continue
        if not isinstance(result, RpcFailure) or result.code not in _FAILOVER_ERROR_CODES:
            return FailoverResult(result, maybe_applied)
        maybe_applied = maybe_applied or result.may_have_executed
        lost = result
        if maybe_applied:
            if repeat is None:
                break
            request = repeat
    return FailoverResult(rejection or lost, maybe_applied)
