"""The dependencies that all services of a node share, and the base class that holds them.

``kvnode.node`` creates one ``ServiceContext``. A service that depends on another service receives
that dependency as a constructor argument.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from kvnode.config.running import RunningSettings
from kvnode.errors import UnsupportedFormat
from kvnode.replica.eraser import Eraser
from kvnode.replica.partition_states import PartitionStates
from kvnode.replica.replica import Replica
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.merges import MergeBatcher
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import Fetch
from kvnode.rpc.requests import Requester
from kvnode.rpc.response_types import FetchResponse
from kvnode.rpc.transport import Transport
from kvnode.runtime.log import Log
from kvnode.runtime.ports import Clock, Entropy
from kvnode.services.background_throttle import BackgroundThrottle
from kvnode.services.integrity import is_record_corrupt
from kvnode.services.jobs import Jobs
from kvnode.state.cluster_state import Incarnation
from kvnode.state.node_state import NodeState
from kvnode.storage.commit import Durability
from kvnode.topology.ids import DocumentId, NodeId, partition_of
from kvnode.topology.rings import Rings
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.tracing import Tracer

#: Records a reading of a peer's clock. Its arguments are the peer, the local time at which the
#: request was sent, and the peer's time (``kvnode.services.membership.clocks``).
PeerClockReadingCallback = Callable[[NodeId, int, int], None]


class ServiceContext(msgspec.Struct, frozen=True, kw_only=True):
    """The settings, state and I/O of a node that are available to all of its services."""

    config: RunningSettings
    node_settings: NodeSettings
    #: Identifies this start of the node.
    incarnation: Incarnation
    #: The assignment of partitions to nodes in each region.
    rings: Rings
    node_state: NodeState
    replica: Replica
    eraser: Eraser
    transport: Transport
    #: Sends records to other replicas in batches.
    merge_batcher: MergeBatcher
    #: Sends requests to peers, and returns the responses as futures.
    requester: Requester
    #: Throttles the bandwidth and event loop time of background work.
    background_throttle: BackgroundThrottle
    jobs: Jobs
    tracer: Tracer
    clock: Clock
    #: The source of random numbers.
    entropy: Entropy
    log: Log
    is_node_up: Callable[[NodeId], bool]
    #: Returns whether a node has been unreachable for longer than the tombstone retention.
    is_down_past_tombstone_retention: Callable[[NodeId], bool]
    #: Enables or disables the coordination of writes on this node.
    set_writes_allowed: Callable[[bool], None]

    @property
    def settings(self) -> ClusterSettings:
        return self.config.settings


#: The timeout of background requests, such as hint delivery, repair and cross-region shipping. Each
#: phase of a layout change lasts longer than this (``kvnode.services.layout.phases``).
BACKGROUND_REQUEST_TIMEOUT_S: Final = 5.0


class ServiceBase:
    """Base class of services and background RPC handlers.

    It copies the commonly used fields of ``ServiceContext`` into attributes.
    """

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._node = context.node_settings.node_id
        self._region = context.node_settings.region
        self._rings = context.rings
        self._node_state = context.node_state
        self._replica = context.replica
        self._transport = context.transport
        self._merge_batcher = context.merge_batcher
        self._requester = context.requester
        self._background_throttle = context.background_throttle
        self._jobs = context.jobs
        self._clock = context.clock
        self._log = context.log
        self._is_up = context.is_node_up

    @property
    def _settings(self) -> ClusterSettings:
        return self._context.config.settings

    @property
    def _states(self) -> PartitionStates:
        return self._replica.states

    @property
    def _disk(self) -> Durability:
        return self._replica.disk

    def _active_members(self) -> list[NodeId]:
        """Return the nodes of all regions, except those of regions that are declared gone."""
        region_of, is_gone = self._rings.region_of, self._node_state.region_states.is_gone
        return [node for node in self._rings.nodes if not is_gone(region_of[node])]

    def _other_replicas(self, document_id: bytes) -> list[NodeId]:
        """Return the other nodes that store a document, except in regions declared gone."""
        owners = self._rings.owners(partition_of(document_id, self._rings.partitions))
        region_of, is_gone = self._rings.region_of, self._node_state.region_states.is_gone
        return [owner for owner in owners if owner != self._node and not is_gone(region_of[owner])]

    def _fetch_from_replicas(
        self, document_id: bytes
    ) -> dict[NodeId, asyncio.Future[FetchResponse | RpcFailure]]:
        """Send FETCH for a document to each other replica, and return the pending responses."""
        owners, request = self._other_replicas(document_id), Fetch(document_id, None)
        return {owner: self._requester.send(owner, Op.FETCH, request) for owner in owners}

    def _store_as_hint(self, document_id: DocumentId, encoded: bytes) -> bool:
        """Store a record as a hint for another replica, so that this node can remove its own copy.

        Returns whether the local copy may be removed. The caller must then remove it before the
        next ``await``, so that the hint and the removal are in the same write batch. For a corrupt
        record, no hint is stored and the result is True.
        """
        if is_record_corrupt(document_id, encoded):
            return True
        ring, hold = self._rings.by_region[self._region], self._replica.hints.store_hint
        owners = ring.replicas_counted_in_quorum(partition_of(document_id, ring.partitions))
        # Skip a replica if its existing hint for the document can't be read or merged.
        for owner in sorted(owners, key=self._is_up, reverse=True):
            with suppress(UnsupportedFormat):
                if owner != self._node and hold(
                    owner, document_id, encoded, lambda _: None, capped=False
                ):
                    return True
        return False

    def _staleness_counters(self, document_id: bytes) -> tuple[int, int]:
        """Return two counters for detecting that a peer's response about a document is outdated.

        One counter changes when a region is declared gone or active again. The other changes when
        tombstones are purged from the document's partition.

        Call this before sending a request, and again after the response arrives. If the results
        differ, discard the response: it may predate the purge, or come from a region that is now
        gone.
        """
        region_changes = self._node_state.region_states.change_count
        return region_changes, self._states.purged_up_to_bucket(document_id)

    def _request_deadline_s(self) -> float:
        return self._clock.monotonic_s() + BACKGROUND_REQUEST_TIMEOUT_S
