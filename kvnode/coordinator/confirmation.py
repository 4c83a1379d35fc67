"""The fast path of reads that need one request to one peer, and no full quorum read (``Read``).

At R=2, the caller has already read the local record and prepared the client's response. This node
sends the record's header to the nearest peer, which nearly always has the same record. If the peer
confirms that, the caller sends the response without decoding the record.

At R=1, a node that is not a replica fetches the record from the nearest replica. The caller builds
the response from those bytes.

Rules
-----
1. The peer gets the same FETCH request that a full read would send first, so peers of every release
   understand it. Equal headers mean equal records (``kvnode.model.codec``). A confirmation
   therefore shows that two replicas have the record on disk, and no read repair is needed.
2. The caller falls back to a full read if the peer lacks the expected record, adds a caveat, fails,
   or is slower than usual. At R=2, it also falls back while the partition is moving between nodes.
   The full read reuses the FETCH request (``Read.start_reusing_peer_request``), so the failed
   attempt adds no round trip and no delay.
"""

from collections.abc import Callable
from contextvars import copy_context

from msgspec.structs import replace

from kvnode.coordinator.context import CoordinatorContext
from kvnode.rpc.connection import ResponseCallback, RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import Fetch
from kvnode.rpc.response_types import SAME_RECORD, FetchResponse
from kvnode.store import PeerConfirmationCallback, ReadOptions
from kvnode.topology.ids import PartitionId


class PeerRecordCheck:
    """A request that checks whether the nearest peer has the same record as this node.

    The constructor sends the request. ``kvnode.store.LocalReplica.confirm_with_peer`` describes the
    arguments.
    """

    __slots__ = (
        "_context",
        "_context_variables",
        "_fallback_read_callback",
        "_hedge_timer_handle",
        "_on_done",
        "_options",
        "_partition",
        "_sent_at_s",
        "deadline_s",
        "header",
        "peer_outcome",
        "request_deadline_s",
        "target",
    )

    def __init__(
        self,
        context: CoordinatorContext,
        partition: PartitionId,
        document_id: bytes,
        header: bytes | None,
        options: ReadOptions,
        deadline_s: float,
        done: PeerConfirmationCallback,
    ) -> None:
        self._context, self._partition = context, partition
        self._options, self._on_done = options, done
        # Connections and timers call back in their own context, which may have a request's span.
        self._context_variables = copy_context()
        #: The callback of the ordinary read that now waits for the peer's response.
        self._fallback_read_callback: ResponseCallback[FetchResponse] | None = None
        self.header, self.request_deadline_s = header, deadline_s
        #: The peer's response, or None while it is outstanding.
        self.peer_outcome: FetchResponse | RpcFailure | None = None
        # A replica's plan starts with that replica, which may be the only node in its region.
        targets = context.placement.read_plan(partition, sloppy=options.sloppy)
        index = 0 if header is None else 1
        if (
            len(targets) == index
            or targets[index].node == context.node
            or context.replica.states.regions_ahead
            or context.replica.states.is_region_closed
        ):
            context.loop.call_soon(done, options)
            return
        #: The peer that is asked to confirm the record.
        self.target = targets[index]
        node = self.target.node
        self._sent_at_s = context.clock.monotonic_s()
        is_safe = options.is_safe and not context.peers.predates_safe_level(node)
        request = Fetch(document_id, header, is_safe)
        context.peers.request(node, Op.FETCH, deadline_s, request, 0, self._on_peer_outcome)
        #: When to stop waiting for the peer and fall back to a full quorum read
        #: (``kvnode.rpc.timers.DeadlineEntry``).
        self.deadline_s = self._sent_at_s + context.latencies.hedge_delay_s(node)
        self._hedge_timer_handle = context.hedge_timers.add(self)

    def expire(self) -> None:
        """Stop waiting for the peer, and tell the caller to fall back to a full quorum read.

        That read reuses the request that was sent to the peer.
        """
        self._context_variables.run(
            self._on_done, replace(self._options, peer_request_to_reuse=self)
        )

    def forward_peer_response_to(self, reader: ResponseCallback[FetchResponse]) -> None:
        """Call ``reader`` with the peer's response, immediately or as soon as it arrives."""
        if self.peer_outcome is None:
            self._fallback_read_callback = reader
        else:
            reader(self.peer_outcome)

    def _on_peer_outcome(self, outcome: FetchResponse | RpcFailure) -> None:
        context, self.peer_outcome = self._context, outcome
        if isinstance(outcome, FetchResponse) or outcome.code == "timeout":
            context.latencies.add(self.target.node, context.clock.monotonic_s() - self._sent_at_s)
        if context.hedge_timers.pop(self._hedge_timer_handle) is None:
            # The caller has stopped waiting for a confirmation. Dropping the reader avoids a
            # reference cycle through the traceback of a failed read.
            reader, self._fallback_read_callback = self._fallback_read_callback, None
            if reader is not None:
                reader(outcome)
        elif isinstance(outcome, FetchResponse) and self._is_sufficient(outcome):
            self._context_variables.run(self._on_done, None)
        else:
            self.expire()

    def _is_sufficient(self, response: FetchResponse) -> bool:
        return (
            response == SAME_RECORD
            and not self._context.placement.ring.extra_write_acks_during_move(self._partition)
        )


class PeerRecordFetch(PeerRecordCheck):
    """A request for the nearest replica's record (``LocalReplica.fetch_from_peer``)."""

    __slots__ = ("accept",)
    accept: Callable[[bytes], bool]

    def _is_sufficient(self, response: FetchResponse) -> bool:
        return (
            response.record is not None
            and not (response.caveat or self.target.hint_for or self._context.clock_guard.is_wrong)
            and self.accept(response.record)
        )
