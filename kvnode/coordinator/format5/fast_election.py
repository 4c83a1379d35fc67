"""The fast path of a create with an idempotency key: voting and writing in one round trip.

Clients may send different request bodies with the same idempotency key, so the replicas *elect* one
body by majority vote. A *full election* (``kvnode.coordinator.format5.election``) needs one round
trip for the votes and another for the write.

With at most three replicas, two votes are a majority. A coordinator that is itself a replica stores
its own vote first, and then sends the record in a VOTE_MERGE request. If a peer votes for the same
body, it knows that the body has won. It then stores the record in the same commit as its vote.

Rules
-----
1. The coordinator's vote is durable before the record is sent. So, as in a full election, a body is
   stored only after it has won.
2. A peer stores the record only if it votes for that body and has no record for the key.
3. If the first peer to respond has stored all records, the request continues as an ordinary
   ``Write``. That write stores the local copy and any hints, and queues the records for other
   regions.
4. Otherwise the caller holds a full election, in which the votes that were already cast still
   count. A peer may have stored a record by then, so a later failure has an unknown outcome.
"""

import asyncio
from collections.abc import Callable, Sequence

from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.format5.voter import Format5Voter
from kvnode.coordinator.placement import WritePlan
from kvnode.coordinator.write import Write
from kvnode.errors import IdempotencyVoteNotGranted, Overloaded
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.merges import MergeDiscrepancies
from kvnode.rpc.operations import Op
from kvnode.store import EncodedRecords, WriteOptions, WriteResultOrError
from kvnode.topology.ring import ReplicaTarget

#: The results of a write that may still be in flight.
WriteResultsFuture = asyncio.Future[Sequence[WriteResultOrError]]


class OneRoundKeyElection:
    """Writes a batch of creates that have idempotency keys, in a single round trip.

    The same round trip collects the replicas' votes, which ensure that only one request body is
    stored for each key.

    Args:
        may_continue: Returns whether ``plan`` is still current and this node may still write.
    """

    def __init__(
        self,
        context: CoordinatorContext,
        records: EncodedRecords,
        plan: WritePlan,
        options: WriteOptions,
        deadline_s: float,
        may_continue: Callable[[], bool],
    ) -> None:
        self._context = context
        self._records = records
        self._plan = plan
        self._options = options
        self._write_deadline_s = deadline_s
        self._may_continue = may_continue
        #: When to fall back to separate voting and writing. That slower path can succeed even if
        #: this node's disk is stalled.
        self.deadline_s = context.straggler_deadline_s(deadline_s)
        self._timeout_handle = context.write_timers.add(self)
        self._is_finished = False
        self._write: Write | None = None
        #: Whether peers may have stored the records. If so, a later failure has an unknown outcome
        #: (rule 4).
        self.were_records_sent = False
        #: The future results of the write, or None if a full election is needed.
        self.write_results_or_none: asyncio.Future[WriteResultsFuture | None] = (
            context.loop.create_future()
        )

    def start(self) -> None:
        """Durably vote for each record's request body, and then send the records to the peers."""
        replica, flat = self._context.replica, self._records.flat
        try:
            is_contested = bool(
                Format5Voter(replica, self._context.node_state.format).vote_for_new_records(
                    zip(flat[::2], flat[1::2], strict=True)
                )
            )
        except (Overloaded, IdempotencyVoteNotGranted):
            is_contested = True
        if is_contested:
            self._finish(None)
        else:
            replica.disk.call_when_durable(self._send_records_to_peers, deferrable=False)

    def expire(self) -> None:
        """Fall back to separate voting and writing, because the disk or the peers are too slow."""
        self._finish(None)

    def _send_records_to_peers(self) -> None:
        if self._is_finished or not self._may_continue():
            self._finish(None)
            return
        self.were_records_sent, peers = True, self._plan.peer_targets
        self._context.merges.send(
            peers,
            self._records.flat,
            self._write_deadline_s,
            self,
            awaited=len(peers),
            op=Op.VOTE_MERGE,
        )

    def on_replica_response(self, target: ReplicaTarget, discrepancies: MergeDiscrepancies) -> None:
        """Handle a peer's response, or its failure (``kvnode.rpc.merges``)."""
        if self._write is not None:
            self._forward_response_to_write(self._write, target, discrepancies)
        elif self._is_finished or discrepancies or not self._may_continue():
            self._finish(None)
        else:
            write = Write(
                self._context, self._records, self._plan, self._options, self._write_deadline_s
            )
            self._write = write
            write.start(already_sent=True)
            write.on_replica_response(target, discrepancies)
            self._finish(write.results)

    def _forward_response_to_write(
        self, write: Write, target: ReplicaTarget, discrepancies: MergeDiscrepancies
    ) -> None:
        if any(
            isinstance(held, RpcFailure) and held.code == IdempotencyVoteNotGranted.code
            for held in discrepancies.values()
        ):
            # The bodies have won without this peer's vote, but the peer still needs their records.
            self._context.merges.send(
                [target], self._records.flat, self._write_deadline_s, write, awaited=1
            )
        else:
            write.on_replica_response(target, discrepancies)

    def _finish(self, results: WriteResultsFuture | None) -> None:
        if not self._is_finished:
            self._is_finished = True
            self._context.write_timers.pop(self._timeout_handle)
            # The caller may have been cancelled.
            if not self.write_results_or_none.done():
                self.write_results_or_none.set_result(results)
