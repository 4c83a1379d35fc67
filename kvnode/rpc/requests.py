"""Ways to ask other nodes: one node, all of them, or one after the other until one answers.

``request_in_turn`` tries one node after the other. It ends with the first answer that says how the
request went, even if that is a failure. It passes over a node only if that can't be reached, gives
no answer or a malformed one, is overloaded or is no member. A node that was passed over may still
carry out the request, so the request must be one that can safely be repeated.
"""

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple

from kvnode.errors import NotMember
from kvnode.ports import Clock
from kvnode.rpc.connection import Lost, OnOutcome, Outcome, settle
from kvnode.rpc.operations import BAD_ANSWER, Fields, Op, traced
from kvnode.rpc.transport import Transport
from kvnode.topology.ids import NodeId
from kvnode.tracing import CURRENT, OpenSpan


class Requester:
    def __init__(self, transport: Transport, clock: Clock, timeout_s: float = 5.0) -> None:
        self._transport = transport
        self._clock = clock
        self._timeout_s = timeout_s

    def send(
        self, node: NodeId, op: Op, fields: Fields, size_bytes: int = 64
    ) -> "asyncio.Future[Outcome]":
        outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        deadline_s = self._clock.monotonic_s() + self._timeout_s
        self._transport.request(node, op, deadline_s, fields, size_bytes, settle(outcome))
        return outcome

    async def send_all(
        self, nodes: Iterable[NodeId], op: Op, fields: Fields
    ) -> list[tuple[NodeId, Outcome]]:
        sent = [(node, self.send(node, op, fields)) for node in nodes]
        return [(node, await outcome) for node, outcome in sent]


#: The share of the remaining time that one node or region gets. The rest is left for the next ones.
_TRY_SHARE: Final = 0.6
#: After these errors the next node is asked.
_PASSED_OVER: Final = (
    *("unreachable", "timeout", "overloaded"),
    *(BAD_ANSWER, NotMember.rpc_code),
)


def request_in_span(
    span: OpenSpan | None,
    transport: Transport,
    node: NodeId,
    op: Op,
    deadline_s: float,
    fields: Fields,
    size_bytes: int,
    on_outcome: OnOutcome,
) -> None:
    """Send a request, as ``Transport.request`` does, as a part of ``span`` if there is one."""
    if span is not None:
        part = span.child(f"rpc.{op.name.lower()}", "client", peer=node)
        op, fields = traced(part.context, op, fields)
        on_outcome = partial(_end, part, on_outcome)
    transport.request(node, op, deadline_s, fields, size_bytes, on_outcome)


def _end(part: OpenSpan, on_outcome: OnOutcome, outcome: Outcome) -> None:
    part.end(outcome.code if isinstance(outcome, Lost) else "")
    on_outcome(outcome)


class Answer(NamedTuple):
    """What became of a request that was sent to one node after the other."""

    #: The first answer. If there was none, why the last node gave none.
    outcome: Outcome
    #: Whether a node that was passed over may have carried out the request.
    maybe_applied: bool

    @property
    def is_unanswered(self) -> bool:
        return isinstance(self.outcome, Lost) and self.outcome.code in _PASSED_OVER


def attempt_deadline_s(now_s: float, deadline_s: float) -> float:
    """Return when to stop waiting for one answer, so that time is left to ask others."""
    return now_s + (deadline_s - now_s) * _TRY_SHARE


async def request_in_turn(
    transport: Transport,
    clock: Clock,
    nodes: Iterable[NodeId],
    op: Op,
    deadline_s: float,
    fields: Fields,
    size_bytes: int,
) -> Answer:
    """Ask one node after the other until one answers. Each gets a share of the remaining time."""
    loop = asyncio.get_running_loop()
    lost = Lost("unreachable", "no node can be reached", sent=False)
    maybe_applied = False
    for node in nodes:
        now_s = clock.monotonic_s()
        if now_s >= deadline_s:
            break
        until_s = attempt_deadline_s(now_s, deadline_s)
        outcome: asyncio.Future[Outcome] = loop.create_future()
        done = settle(outcome)
        request_in_span(CURRENT.get(), transport, node, op, until_s, fields, size_bytes, done)
        found = await outcome
        if not isinstance(found, Lost) or found.code not in _PASSED_OVER:
            return Answer(found, maybe_applied)
        maybe_applied = maybe_applied or found.sent
        lost = found
    return Answer(lost, maybe_applied)
