"""Finds out a secret's status from the replicas of its home (``kvnode.model.secrets``).

The coordinator may be in any region. Each round sends REPORT_SECRET to all replicas of the home,
and needs the majority that a take needs. A replica reports only if it could vote for a take. Most
queries need one round, and store nothing. Every region stands in for a home that retires.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from kvnode.coordinator.clock_checks import wrong_clock_error
from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.homes import regions_with_status_of, unavailable_error_class
from kvnode.coordinator.voters import electorate_in
from kvnode.coordinator.waiter import Waiter
from kvnode.errors import StoreError, Unavailable
from kvnode.model.attributes import Home
from kvnode.model.codec import decode_without_verifying, encode
from kvnode.model.record import Record
from kvnode.model.secrets import SecretReport, SecretStatus, decide_status
from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.requests import attempt_deadline_s, request_with_tracing
from kvnode.rpc.response_types import FetchResult
from kvnode.rpc.secret_messages import ReportSecret, SecretReportResponse
from kvnode.topology.ids import NodeId, creation_time_ms, partition_of
from kvnode.tracing import CURRENT_SPAN

#: The limits of the exponential backoff between the rounds of a query.
_RETRY_DELAY_MIN_S: Final = 0.002
_RETRY_DELAY_MAX_S: Final = 0.2
_REQUEST_BYTES: Final = 160


async def find_secret_status(
    context: CoordinatorContext, document_id: bytes, home: Home, deadline_s: float
) -> SecretStatus:
    """Return a secret's status, as ``kvnode.store.DocumentStore.secret_status`` specifies."""
    now_s, lifecycle = context.clock.monotonic_s, context.replica.lifecycle
    deadline_s = min(deadline_s, now_s() + TAKE_TIMEOUT_MAX_S)
    tombstone, backoff = None, _Backoff(now_s, deadline_s)
    while regions := regions_with_status_of(home, context):
        round_ = _Round(context, document_id, regions, deadline_s)
        reports = await round_.run(tombstone)
        if regions != regions_with_status_of(home, context):
            continue
        if not round_.has_majority():
            # The replicas may have a later layout, which this node learns within moments.
            if not (round_.has_declining_majority() and await backoff.wait()):
                raise round_.shortfall_error()
            continue
        if context.clock_guard.is_wrong:
            raise wrong_clock_error(context.clock_guard)
        decision = decide_status(
            reports,
            round_.electorate.is_majority,
            now_ms=context.clock_guard.now_ms(),
            passed_ms=lifecycle.time_passed_on_all_clocks_ms(),
            retention_ms=lifecycle.retention_ms,
        )
        if not isinstance(decision, Record):
            return decision
        if tombstone is not None and not await backoff.wait():
            raise Unavailable(
                "the secret has ended, but its replicas do not agree on the cause yet, because a "
                "take is in flight or they cannot store the tombstone: try again"
            )
        tombstone = encode(document_id, decision)
    return SecretStatus.UNKNOWN


class _Backoff:
    """The growing pauses between the rounds of one query."""

    def __init__(self, now_s: Callable[[], float], deadline_s: float) -> None:
        self._now_s, self._pause_s = now_s, _RETRY_DELAY_MIN_S
        self._until_s = attempt_deadline_s(now_s(), deadline_s)

    async def wait(self) -> bool:
        """Pause, or return False if too little time is left for another round."""
        if self._now_s() + self._pause_s >= self._until_s:
            return False
        await asyncio.sleep(self._pause_s)
        self._pause_s = min(2 * self._pause_s, _RETRY_DELAY_MAX_S)
        return True


class _Round:
    """One request to each replica of a secret's home."""

    def __init__(
        self, context: CoordinatorContext, document_id: bytes, regions: list[str], deadline_s: float
    ) -> None:
        self._context, self._document_id, self._regions = context, document_id, regions
        self._deadline_s = deadline_s
        self.electorate = electorate_in(context, document_id, regions)
        self._reports: dict[NodeId, SecretReport] = {}
        self._pending: set[NodeId] = set()
        self._responded: set[NodeId] = set()
        self._waiter = Waiter(context)

    async def run(self, tombstone: bytes | None) -> dict[NodeId, SecretReport]:
        """Return the reports, after storing ``tombstone``. Waits only for a majority of them."""
        context, voters = self._context, self.electorate.voters_with_epochs
        self._pending = {node for node, _ in voters}
        for node, epoch in voters:
            self._request_report(node, ReportSecret(self._document_id, epoch, tombstone))
        until_s = attempt_deadline_s(context.clock.monotonic_s(), self._deadline_s)
        await self._waiter.until(lambda: self.has_majority() or not self._pending, until_s)
        return dict(self._reports)

    def has_majority(self) -> bool:
        return self.electorate.is_majority(self._reports)

    def has_declining_majority(self) -> bool:
        """Return whether enough replicas have responded, although too few have reported."""
        return self.electorate.is_majority(self._responded)

    def shortfall_error(self) -> Unavailable:
        home, *others = self._regions
        where = "every region" if others else f"its home, region {home}"
        return self.electorate.build_error(
            unavailable_error_class(home, self._context),
            self._reports,
            f"the status of a secret needs a majority in {where}",
        )

    def _request_report(self, node: NodeId, request: ReportSecret) -> None:
        context, done = self._context, partial(self._on_response, node)
        if node != context.node:
            span, op = CURRENT_SPAN.get(), Op.REPORT_SECRET
            request_with_tracing(
                span, context.peers, node, op, self._deadline_s, request, _REQUEST_BYTES, done
            )
            return
        try:
            report_own_state(context, request, done)
        except StoreError as error:
            done(RpcFailure.of(error))

    def _on_response(self, node: NodeId, outcome: SecretReportResponse | RpcFailure) -> None:
        self._pending.discard(node)
        if not isinstance(outcome, RpcFailure):
            self._responded.add(node)
            if report := outcome.to_report(self._document_id):
                self._reports[node] = report
        self._waiter.wake()


def report_own_state(
    context: CoordinatorContext, request: ReportSecret, done: Callable[[SecretReportResponse], None]
) -> None:
    """Store the request's tombstone, if any, and then report this replica's durable state.

    Raises:
        Overloaded: Nothing was stored.
    """

    def report(_: object = None) -> None:
        done(SecretReportResponse.of(request.document_id, _own_report(context, request)))

    if request.tombstone is None:
        report()
    else:
        context.replica.merge_all([(request.document_id, request.tombstone)], report)


def _own_report(context: CoordinatorContext, request: ReportSecret) -> SecretReport | None:
    replica, document_id = context.replica, request.document_id
    partition = partition_of(document_id, context.rings.partitions)
    # The majority of an older layout may not overlap with that of a take.
    if request.epoch < context.placement.ring.epoch or not replica.states.may_vote(partition):
        return None
    result, encoded = replica.fetch(document_id, None)
    if result is FetchResult.UNKNOWN:
        return None
    created_at_ms = creation_time_ms(document_id)
    report = SecretReport.of(
        None if encoded is None else decode_without_verifying(encoded),
        is_reserved=context.reservations.is_reserved(document_id),
        may_be_purged=not replica.lifecycle.has_all_tombstones_since(partition, created_at_ms),
    )
    if report.rules_out_takes:
        # A late tombstone of a take could otherwise give its repeat a new reservation.
        replica.kept_documents.drop(document_id)
    return report
