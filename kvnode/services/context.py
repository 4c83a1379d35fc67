"""``ServiceContext``: what the services of a node share. ``kvnode.node`` makes it, once.

``Service`` is what each of them does, and ``kvnode.services.runner`` when.

Several of them also bring records to the owners of their documents, and ask these what they have.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from kvnode.errors import UnsupportedFormat
from kvnode.log import Log
from kvnode.ports import Clock, Entropy
from kvnode.replica.cluster_state import Incarnation
from kvnode.replica.replica import Replica
from kvnode.rpc.connection import Outcome
from kvnode.rpc.merges import Merges
from kvnode.rpc.operations import Op
from kvnode.rpc.requests import Requester
from kvnode.rpc.transport import Transport
from kvnode.services.budget import Budget
from kvnode.services.integrity import is_corrupt
from kvnode.services.jobs import Jobs
from kvnode.topology.ids import DocumentId, NodeId, partition_of
from kvnode.topology.rings import Rings
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.tracing import Tracer

#: Records a reading of a peer's clock. Its arguments are the peer, the local time at which the
#: request was sent, and the peer's time (``kvnode.services.membership.clocks``).
ObserveClock = Callable[[NodeId, int, int], None]


class ServiceContext(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a node that services need."""

    settings: ClusterSettings
    own: NodeSettings
    incarnation: Incarnation
    rings: Rings
    replica: Replica
    transport: Transport
    merges: Merges
    asker: Requester
    budget: Budget
    jobs: Jobs
    tracer: Tracer
    clock: Clock
    entropy: Entropy
    log: Log
    is_up: Callable[[NodeId], bool]
    #: Whether a node has been silent for longer than tombstones are kept.
    is_absent: Callable[[NodeId], bool]
    allow_writes: Callable[[bool], None]


#: How long others may take to answer what a node sends on its own: writes for hints, repairs and
#: other regions, and news. A phase of a change of owners outlasts it
#: (``kvnode.services.layout.phases``).
BACKGROUND_TIMEOUT_S: Final = 5.0


class Component:
    """A part of a node that works beside its requests. It keeps what it shares with the others."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._settings = context.settings
        self._node = context.own.node_id
        self._region = context.own.region
        self._rings = context.rings
        self._replica = context.replica
        self._transport = context.transport
        self._merges = context.merges
        self._asker = context.asker
        self._budget = context.budget
        self._jobs = context.jobs
        self._clock = context.clock
        self._log = context.log
        self._is_up = context.is_up

    def _other_replicas(self, document_id: bytes) -> list[NodeId]:
        """Those in all regions that were not given up."""
        owners = self._rings.owners(partition_of(document_id, self._rings.partitions))
        region_of, is_gone = self._rings.region_of, self._replica.region_states.is_gone
        return [one for one in owners if one != self._node and not is_gone(region_of[one])]

    def _fetch_from_replicas(self, document_id: bytes) -> "dict[NodeId, asyncio.Future[Outcome]]":
        """Ask each other owner what it has of a document."""
        owners, fields = self._other_replicas(document_id), [document_id, None]
        return {one: self._asker.send(one, Op.FETCH, fields) for one in owners}

    def _store_as_hint(self, document_id: DocumentId, encoded: bytes) -> bool:
        """Keep a record as a hint for another owner. Returns whether the original may be removed.

        That has to happen in the same batch.
        """
        if is_corrupt(document_id, encoded):
            return True
        ring, hold = self._rings.by_region[self._region], self._replica.hints.hold
        owners = ring.voters(partition_of(document_id, ring.partitions))
        # An owner is passed over if its hint for the document can't be read or merged.
        for owner in sorted(owners, key=self._is_up, reverse=True):
            with suppress(UnsupportedFormat):
                if owner != self._node and hold(
                    owner, document_id, encoded, lambda _: None, capped=False
                ):
                    return True
        return False

    def _purge_epoch(self, document_id: bytes) -> tuple[int, int]:
        """What an answer about a document rests on. If it has changed since, the answer is void.

        The answer may come from a region that was given up, or from before a purge.
        """
        return self._replica.region_states.changes, self._replica.purged_up_to(document_id)

    def _deadline_s(self) -> float:
        return self._clock.monotonic_s() + BACKGROUND_TIMEOUT_S
