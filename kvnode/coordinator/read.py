"""``Read`` is one quorum read in flight, from the first request to the read repair.

A read collects responses from R replicas, merges their records, and repairs the replicas that are
behind.

Rules
-----
1. A read queries as many replicas as it needs to reach R, nearest first. If a replica lacks the
   document, the read queries all the others. Before it reports "absent", it waits for every healthy
   replica (``CoordinatorContext.straggler_deadline_s``), because a very recent write may have
   reached only one of them.
2. If a replica takes longer than its 95th percentile latency, the read also queries another replica
   (a hedged request). It does the same while it waits for a slow repair (rule 4).
3. The responses are merged. Replicas that returned an older record or none get the merged record
   afterwards (read repair).
4. With R > 1, the read returns only once R of the responding replicas have the merged record on
   disk. Otherwise a later quorum read could miss that record. Usually the replicas already have it.
   For a deleted document, it is enough that R replicas have any tombstone of that document, even if
   the tombstones differ. The tombstone of a key's earlier generation does not count.
5. If the client's session has seen a newer state than the merged record, the read queries further
   replicas. It returns the older state only if all replicas have responded.
6. A large record counts towards the memory limit from the moment it arrives. If it does not fit,
   the read fails. Ignoring that one response could turn the result into "absent".
7. A replica that is *behind* may have missed a delete (``kvnode.replica.partition_states``). The
   read returns its document only once an up-to-date replica has responded too, or all other
   replicas have responded, failed, or used up one attempt's share of the deadline. While this node
   reconnects after a pause, a failure does not show that a replica is down, so the read fails too,
   and the coordinator repeats it. A fallback node's hint needs the same confirmation, because the
   hint of a later delete may be on another node.
8. A replica on probation may have lost writes (``kvnode.replica.probation``). Its record is merged
   like any other, but its response does not count toward a quorum above 1, or toward "absent". The
   exception is a read to which all replicas have responded, because it can learn nothing more. At
   R=1, the replica counts as behind.
9. A safe read needs more than rule 7, and fails without it (``kvnode.coordinator.quorum``, rule 6).

Source of rule 4: Attiya, Bar-Noy and Dolev, "Sharing memory robustly in message-passing systems",
JACM 1995: a reader writes back what it read.
"""

import asyncio
from functools import partial
from math import inf
from operator import attrgetter
from typing import Final

from msgspec import UNSET

from kvnode.capacity.capacity import MemoryReservation
from kvnode.coordinator.confirmation import PeerRecordCheck
from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.quorum import QuorumState, ReadTally
from kvnode.errors import CorruptRecord, ReadTimeout, ShortOfMemory, Unavailable, UnsupportedFormat
from kvnode.model.codec import decode, encode, header_of, verify
from kvnode.model.record import Record, VersionSeenByClient, merge_responses, supersedes
from kvnode.replica.probation import describe_probation
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.merges import MergeDiscrepancies
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import Fetch
from kvnode.rpc.requests import attempt_deadline_s, request_with_tracing
from kvnode.rpc.response_types import FetchCaveat, FetchResponse, FetchResult
from kvnode.store import UNCONFIRMED_READ, ReadResult
from kvnode.topology.ids import NodeId
from kvnode.topology.ring import ReplicaTarget
from kvnode.tracing import CURRENT_SPAN
from kvnode.views.formatting import format_count

#: Time limit for a repair that no client waits for.
_BACKGROUND_REPAIR_TIMEOUT_S: Final = 1.0
_NOT_SENT: Final = RpcFailure("timeout", "the deadline has passed", may_have_executed=False)
_size_of: Final = attrgetter("size")


class Read:
    """One read in flight. The caller starts it, and awaits ``result``.

    Args:
        covering_count: How many replicas must respond unless one has a read lease (rule 9).
    """

    # Few reads change these, and every assignment in the constructor would slow down all reads.
    #: The returned records that differ from the first.
    _other_records: tuple[Record, ...] = ()

    def __init__(
        self,
        context: CoordinatorContext,
        document_id: bytes,
        targets: tuple[ReplicaTarget, ...],
        *,
        required: int,
        seen: VersionSeenByClient | None,
        deadline_s: float,
        covering_count: int = 0,
    ) -> None:
        self._context = context
        self._document_id = document_id
        self._targets = targets
        # The tally keeps the replication factor, which may rise during a read.
        self._tally = ReadTally(required, context.copies, len(targets), seen)
        self._tally.covering_count = covering_count
        self._deadline_s = deadline_s
        self._span = CURRENT_SPAN.get()
        #: The first record that any replica returned. Later requests carry its header, so that a
        #: replica with an equal record need not send it back.
        self._first_record: Record | None = None
        self._first_record_header: bytes | None = None
        #: The record of each replica that has responded; None if the replica has none.
        self._replica_records: list[tuple[NodeId, Record | None]] = []
        #: The memory of the large records that the replicas have returned.
        self._record_memory: tuple[MemoryReservation, ...] = ()
        #: The records that fallback nodes returned. They count toward the read quorum, but fallback
        #: nodes get no read repair.
        self._fallback_records: list[Record] = []
        #: The merged record, while the client's response waits for read repair to store that record
        #: on R replicas (rule 4).
        self._record_being_repaired: Record | None = None
        #: How many replicas have the merged record on disk.
        self._up_to_date_replica_count = 0
        #: How many repairs have neither succeeded nor failed yet.
        self._repairs_in_flight = 0
        self._queried_count = 0
        self._requests_in_flight = 0
        self._has_request_timed_out = False
        #: When ``expire`` is called, to query another replica or to stop waiting
        #: (``kvnode.rpc.timers.DeadlineEntry``).
        self.deadline_s = 0.0
        self._hedge_timer_handle = 0
        self.result: asyncio.Future[ReadResult] = context.loop.create_future()

    def start(self) -> None:
        """Query the first replicas."""
        self._query_repair_or_finish()

    def start_reusing_peer_request(self, confirmation: PeerRecordCheck) -> None:
        """Start the read, and reuse the request that ``confirmation`` has sent to one peer."""
        is_slow, index = confirmation.peer_outcome is None, self._queried_count
        # The local record or the plan may have changed since. A request that is still outstanding
        # must also fail in time for this read, whose deadline may be earlier.
        if (
            self._first_record_header == confirmation.header
            and self._targets[index : index + 1] == (confirmation.target,)
            and (not is_slow or confirmation.request_deadline_s <= self._deadline_s)
        ):
            self._queried_count, self._requests_in_flight = index + 1, 1
            confirmation.forward_peer_response_to(
                partial(self._on_fetch_response, confirmation.target, 0.0)
            )
        else:
            self._query_repair_or_finish()
        if is_slow and self._queried_count < len(self._targets):
            # The time for the first hedge has already passed.
            self._stop_timer()
            self.expire()

    def expire(self) -> None:
        """Handle the timer: query one more replica, or stop waiting for replicas or repairs."""
        self._hedge_timer_handle = 0
        if self.result.done():
            return
        if self._record_being_repaired is not None and self.deadline_s >= self._deadline_s:
            self._fail_with_repair_timeout()
            return
        if self._queried_count < len(self._targets):
            self._context.counts.hedged_reads += 1
            self._query_next_replica()
        elif self._tally.has_only_absent_responses:
            self._tally.straggler_wait_expired = True
            self._query_repair_or_finish()
            return
        elif self._tally.awaits_confirmation():
            self._tally.confirmation_wait_expired = True
            self._query_repair_or_finish()
            return
        self._start_timer()

    def _query_repair_or_finish(self) -> None:
        """Take the next step after a response: query more replicas, repair, or finish."""
        if self._record_being_repaired is not None and not self.result.done():
            self._repair_stale_replicas(self._record_being_repaired, self._deadline_s, awaited=1)
            self._finish_if_repaired(self._record_being_repaired)
        if self._record_being_repaired is not None or self.result.done():
            self._repair_after_last_response()
            return
        tally = self._tally
        verdict = tally.verdict
        if verdict is QuorumState.PENDING:
            wanted = self._desired_requests_in_flight()
            while self._requests_in_flight < wanted and self._queried_count < len(self._targets):
                self._query_next_replica()
            self._start_timer()
            return
        self._stop_timer()
        if verdict is QuorumState.LOST or self._may_have_missed_peers():
            self._fail()
        elif tally.record is None or self._is_record_on_quorum(tally.record):
            self._succeed(tally.record)
        else:
            self._record_being_repaired = tally.record
            self._repair_stale_replicas(tally.record, self._deadline_s, awaited=1)
            # If only fallback nodes are stale, no repair starts, so no response would call this.
            self._finish_if_repaired(tally.record)
        self._repair_after_last_response()

    def _may_have_missed_peers(self) -> bool:
        """Whether the result is unconfirmed only because this node is reconnecting (rule 7)."""
        tally = self._tally
        return (
            tally.replica_count < tally.copies
            and tally.is_unconfirmed()
            and self._context.replica.states.pauses.is_reconnecting()
        )

    def _stop_timer(self) -> None:
        if self._hedge_timer_handle:
            self._context.hedge_timers.pop(self._hedge_timer_handle)
            self._hedge_timer_handle = 0

    def _succeed(self, record: Record | None) -> None:
        tally = self._tally
        responses = tally.found_count + tally.absent_count
        memory = max(self._record_memory, key=_size_of) if self._record_memory else None
        self.result.set_result(ReadResult(record, responses, tally.required, tally.copies, memory))

    # Read repair --------------------------------------------------------------------------------

    def _is_record_on_quorum(self, merged: Record) -> bool:
        """Whether a quorum of nodes returned ``merged``, or a tombstone of its document."""
        held = [record for _, record in self._replica_records] + self._fallback_records
        self._up_to_date_replica_count = held.count(merged)
        deleted = sum(
            record is not None and record.tombstone is not None and not supersedes(merged, record)
            for record in held
        )
        return max(self._up_to_date_replica_count, deleted) >= self._tally.required

    def _repair_stale_replicas(self, merged: Record, deadline_s: float, *, awaited: int) -> None:
        """Read repair: send the merged record to each replica that returned an older one or none.

        Args:
            awaited: 1 if the client's response waits for the repair, or 0 for a background repair.
        """
        stale = [
            node
            for node, record in self._replica_records
            if record is None or not self._is_at_least_as_new(record, merged)
        ]
        self._replica_records = []
        if not stale:
            return
        context, span = self._context, self._span
        self._repairs_in_flight += len(stale)
        context.counts.stale_reads += 1
        flat = [self._document_id, encode(self._document_id, merged)]
        for node in stale:
            target = ReplicaTarget(node)
            if node != context.node:
                context.peer_batches.send(
                    [target], flat, deadline_s, self, awaited=awaited, span=span
                )
            elif isinstance(context.merge_locally(flat, target, self, span).get(0), RpcFailure):
                # The replica is low on disk or being rebuilt, or the copy is stale. The next read
                # finds the difference again.
                continue
            context.counts.read_repairs += 1

    def on_replica_response(self, target: ReplicaTarget, discrepancies: MergeDiscrepancies) -> None:  # noqa: ARG002
        """Handle a replica's response to a read repair (``MergeResponseHandler``)."""
        self._repairs_in_flight -= 1
        self._up_to_date_replica_count += not isinstance(discrepancies.get(0), RpcFailure)
        if self._record_being_repaired is not None and not self.result.done():
            self._finish_if_repaired(self._record_being_repaired)

    def _finish_if_repaired(self, merged: Record) -> None:
        """Finish the read if R replicas have the merged record, or else wait for the repairs.

        If nothing is in flight, query another replica. If all replicas have been queried, fail the
        read.
        """
        if self._up_to_date_replica_count >= self._tally.required:
            self._stop_timer()
            self._succeed(merged)
            return
        if not (self._repairs_in_flight or self._requests_in_flight):
            if self._queried_count >= len(self._targets):
                self._stop_timer()
                self._fail_with_repair_timeout()
                return
            self._query_next_replica()
        self._start_timer()

    def _fail_with_repair_timeout(self) -> None:
        required = self._tally.required
        replicas = format_count(required, "replica")
        detail = f"{self._up_to_date_replica_count} of {replicas} stored the newest record"
        self.result.set_exception(
            ReadTimeout(detail, acked=self._up_to_date_replica_count, required=required)
        )

    # Querying replicas --------------------------------------------------------------------------

    def _desired_requests_in_flight(self) -> int:
        """Return how many requests to replicas should be in flight.

        Normally that is the number of responses that the quorum still needs. All replicas are
        queried if no response so far has the document, or if the client has already seen a newer
        state. If the responses are enough in number but not reliable, one more replica is queried.
        """
        tally = self._tally
        responses = tally.found_count + tally.absent_count
        if responses and (not tally.found_count or tally.is_older_than_client_has_seen()):
            return len(self._targets)
        return tally.required - responses if responses < tally.required else 1

    def _query_next_replica(self) -> None:
        target = self._targets[self._queried_count]
        self._queried_count += 1
        self._requests_in_flight += 1
        if self._queried_count == len(self._targets):
            # No replica is left for a hedge.
            self._stop_timer()
        context = self._context
        if target.node == context.node:
            states, is_safe = context.replica.states, self._tally.covering_count > 0
            caveat_for = states.safe_read_caveat if is_safe else states.read_caveat_for_document
            caveat = caveat_for(self._document_id)
            outcome = FetchResponse(
                *context.replica.fetch(self._document_id, None), caveat or UNSET
            )
            context.loop.call_soon(self._on_fetch_response, target, 0.0, outcome)
            return
        now_s = context.clock.monotonic_s()
        if self._has_request_timed_out and now_s >= self._deadline_s:
            # A timeout is noticed late, and these delays would add up from replica to replica.
            context.loop.call_soon(self._on_fetch_response, target, 0.0, _NOT_SENT)
            return
        is_safe = self._tally.covering_count > 0 and not context.peers.predates_safe_level(
            target.node
        )
        request_with_tracing(
            self._span,
            context.peers,
            target.node,
            Op.FETCH,
            self._deadline_s,
            Fetch(self._document_id, self._first_record_header, is_safe),
            0,
            partial(self._on_fetch_response, target, now_s),
        )

    def add_local_response(
        self,
        target: ReplicaTarget,
        held: tuple[Record, bytes] | None,
        memory: MemoryReservation | None,
        caveat: FetchCaveat | None,
    ) -> None:
        """Count this node's own record, for which the caller has already reserved ``memory``."""
        assert self._queried_count == 0
        assert self._targets[0] is target
        self._queried_count = 1
        if memory is not None:
            self._record_memory = (memory,)
        self._add_response(target, *(held or (None, None)))
        self._count_caveat(target.node, caveat)

    def _count_caveat(self, node: NodeId, caveat: FetchCaveat | None) -> None:
        """Record how far the read may rely on the response that a replica has just sent."""
        if caveat is None or caveat is FetchCaveat.LAST_NODE:
            self._tally.covering_count = 0
        if caveat is not None and caveat is not FetchCaveat.NO_LEASE:
            self._tally.add_caveat(node, is_on_probation=caveat is FetchCaveat.ON_PROBATION)

    def _on_fetch_response(
        self, target: ReplicaTarget, sent_s: float, outcome: FetchResponse | RpcFailure
    ) -> None:
        self._requests_in_flight -= 1
        if sent_s and (isinstance(outcome, FetchResponse) or outcome.code == "timeout"):
            context = self._context
            context.latencies.add(target.node, context.clock.monotonic_s() - sent_s)
        if isinstance(outcome, RpcFailure):
            self._has_request_timed_out = self._has_request_timed_out or outcome.code == "timeout"
            self._tally.fail()
            self._query_repair_or_finish()
            return
        result, encoded, caveat = outcome.result, outcome.record, outcome.caveat
        earlier_responses = self._tally.replica_count
        if result is FetchResult.SAME:
            self._add_response(target, self._first_record, None)
        elif result is FetchResult.ABSENT:
            self._add_response(target, None, None)
        elif result is FetchResult.FOUND and encoded is not None:
            self._add_encoded_record(target, encoded)
        else:
            self._tally.fail()
        if self._tally.replica_count > earlier_responses:
            self._count_caveat(target.node, caveat or None)
        self._query_repair_or_finish()

    def _add_encoded_record(self, target: ReplicaTarget, encoded: bytes) -> None:
        """Reserve memory for a record that a replica has returned (rule 6), and count it."""
        try:
            if header_of(encoded) == self._first_record_header:
                # Replicas that were queried at the same time all send the record. Keep one copy.
                verify(self._document_id, encoded)
                self._add_response(target, self._first_record, None)
                return
            if memory := self._context.capacity.reserve_for_record(len(encoded)):
                self._record_memory += (memory,)
            self._add_response(target, decode(self._document_id, encoded), encoded)
        except CorruptRecord, UnsupportedFormat:
            self._tally.fail()
        except ShortOfMemory as error:
            if not self.result.done():
                self._stop_timer()
                self.result.set_exception(error.with_traceback(None))

    def _add_response(
        self, target: ReplicaTarget, record: Record | None, encoded: bytes | None
    ) -> None:
        """Count a replica's response, and merge its record (None if absent) into the result."""
        if target.hint_for is None:
            self._replica_records.append((target.node, record))
            self._tally.replica_count += 1
        elif record is not None:
            self._fallback_records.append(record)
        if record is None:
            self._tally.add_absent()
            return
        if self._record_being_repaired is not None:
            self._up_to_date_replica_count += self._is_at_least_as_new(
                record, self._record_being_repaired
            )
        if self._first_record is None:
            self._tally.record = self._first_record = record
            self._first_record_header = header_of(encoded) if encoded is not None else None
        elif record is not self._first_record:
            self._other_records += (record,)
            self._tally.record = self._merge(self._first_record, *self._other_records)
        self._tally.add_found()

    def _start_timer(self) -> None:
        """Set the timer for the next hedged request or timeout, if one is needed."""
        if self._hedge_timer_handle or not (self._requests_in_flight or self._repairs_in_flight):
            return
        context = self._context
        # Peers respond by the deadline or count as lost. A repair of this node's own disk may take
        # longer.
        until_s = self._deadline_s if self._record_being_repaired is not None else inf
        if self._queried_count < len(self._targets):
            last_queried = self._targets[self._queried_count - 1].node
            hedge_s = context.clock.monotonic_s() + context.latencies.hedge_delay_s(last_queried)
            until_s = min(until_s, hedge_s)
        elif self._tally.has_only_absent_responses and not self._tally.straggler_wait_expired:
            until_s = context.straggler_deadline_s(self._deadline_s)
        elif self._tally.awaits_confirmation():
            until_s = attempt_deadline_s(context.clock.monotonic_s(), self._deadline_s)
        if until_s < inf:
            self.deadline_s = until_s
            self._hedge_timer_handle = context.hedge_timers.add(self)

    def _fail(self) -> None:
        tally = self._tally
        responses, required = tally.reliable_count, tally.needed_count
        if tally.is_older_than_client_has_seen():
            required = tally.copies
            replicas = format_count(responses, "replica")
            detail = f"{replicas} responded, but none is as new as the session"
        elif tally.may_miss_delete():
            required = tally.covering_count
            detail = UNCONFIRMED_READ
        elif tally.verdict is QuorumState.REACHED:
            detail = "this node was paused, and has not reconnected to the other replicas: retry"
        elif tally.found_count:
            detail = f"{responses} of {format_count(required, 'required replica')} responded"
        else:
            replicas = format_count(required, "replica")
            detail = f"'not found' needs {replicas} to confirm it, but got {responses}"
        if tally.nodes_on_probation:
            detail += f"; {describe_probation(tally.nodes_on_probation)}"
        kind = ReadTimeout if self._has_request_timed_out else Unavailable
        self.result.set_exception(kind(detail, acked=responses, required=required))

    def _repair_after_last_response(self) -> None:
        """Repair the stale replicas in the background, once no more responses are expected."""
        if self._tally.record is not None and not self._requests_in_flight:
            deadline_s = self._context.clock.monotonic_s() + _BACKGROUND_REPAIR_TIMEOUT_S
            self._repair_stale_replicas(self._tally.record, deadline_s, awaited=0)

    def _merge(self, *records: Record) -> Record:
        return merge_responses(records, self._context.clock_guard.now_ms())

    def _is_at_least_as_new(self, held: Record, wanted: Record) -> bool:
        """Whether the record ``held`` is at least as new as the record ``wanted``."""
        return held is wanted or self._merge(held, wanted) == held
