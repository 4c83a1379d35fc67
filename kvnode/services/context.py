"""``ServiceContext``: what the services of a node share. ``kvnode.node`` makes it, once.

``Service`` is what each of them does, and ``kvnode.services.runner`` when.

Several of them also bring records to the owners of their documents, and ask these what they have.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from enum import Enum, auto
from math import inf
from typing import Final, NoReturn, Protocol

import msgspec

from kvnode.codec import verify
from kvnode.errors import CorruptRecord, StaleCopy, UnsupportedFormat
from kvnode.log import Log
from kvnode.ports import Clock, Entropy
from kvnode.replica.cluster_state import Incarnation
from kvnode.replica.replica import Replica
from kvnode.rpc.connection import Lost, Outcome
from kvnode.rpc.merges import Awaited, Merges
from kvnode.rpc.operations import FetchResult, Op
from kvnode.rpc.requests import Asker
from kvnode.rpc.transport import Transport
from kvnode.services.budget import Budget
from kvnode.services.jobs import Jobs
from kvnode.topology.ids import DocumentId, NodeId, partition_of
from kvnode.topology.ring import Target
from kvnode.topology.rings import Rings
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.tracing import Tracer

_BACKOFF_MIN_S: Final = 0.5


class Backoff(msgspec.Struct):
    """Leaves a peer alone that has failed: each time for twice as long, until it succeeds."""

    max_s: float = 60.0
    wait_s: float = 0.0
    #: As a reading of ``Clock.monotonic_s``.
    until_s: float = -inf

    def fail(self, now_s: float) -> None:
        self.wait_s = min(self.max_s, max(_BACKOFF_MIN_S, 2 * self.wait_s))
        self.until_s = now_s + self.wait_s

    def end(self) -> None:
        self.wait_s, self.until_s = 0.0, -inf


class Work(Enum):
    """What a unit of work found, and so when to call the service again."""

    #: There is more to do. Call again as soon as the budget allows.
    BUSY = auto()
    #: Nothing is left to do. Call again after the interval.
    IDLE = auto()
    #: There is more to do, but the service's bytes are used up. Call again when there may be some.
    THROTTLED = auto()
    #: Nothing is left to do, and nothing ever will be. Do not call again.
    OVER = auto()


class Service(Protocol):
    """One kind of background work."""

    name: str
    interval_s: float

    async def run_once(self) -> "Work | asyncio.Future[None]":
        """Do one bounded unit of work."""


def wake(asleep: "asyncio.Future[None]") -> None:
    if not asleep.done():
        asleep.set_result(None)


def _not_built(*_: object) -> NoReturn:
    raise AssertionError("the part of the node that knows this is yet to be built")


class ServiceContext(msgspec.Struct, kw_only=True):
    """The parts of a node that services need, and what they ask of one another."""

    settings: ClusterSettings
    own: NodeSettings
    incarnation: Incarnation
    rings: Rings
    replica: Replica
    transport: Transport
    merges: Merges
    asker: Asker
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

    # What one service asks of another. It is set when that is built.

    #: The neighbours of this node in all regions (``kvnode.services.membership.gossip``).
    neighbours: Callable[[], Sequence[NodeId]] = _not_built
    #: Takes in what a peer's clock showed and when it was asked
    #: (``kvnode.services.membership.clocks``).
    hear_clock: Callable[[NodeId, int, int], None] = _not_built
    #: Whether a node knows the same state of every region, and whether this node answers a sender
    #: (``kvnode.services.regions.links``).
    agrees: Callable[[NodeId], bool] = _not_built
    answers: Callable[[str], bool] = _not_built
    #: Has this node believe none of its records until they are rebuilt
    #: (``kvnode.services.repair.ledger``).
    distrust_all: Callable[[], None] = _not_built
    #: Which of some peers have confirmed that this node's disk is the right one; none while the
    #: node is not sure of that (``kvnode.services.membership.checkin``).
    confirmed_by: Callable[[Sequence[NodeId]], list[NodeId]] = _not_built
    #: Whether all requests of earlier layouts have ended (``kvnode.services.layout.phases``).
    all_settled: Callable[[], bool] = _not_built


#: How long others may take to answer what a node sends on its own: writes for hints, repairs and
#: other regions, and news. A phase of a change of owners outlasts it
#: (``kvnode.services.layout.phases``).
BACKGROUND_TIMEOUT_S: Final = 5.0


class NodePart:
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

    def _other_owners(self, document_id: bytes) -> list[NodeId]:
        """Those in all regions that were not given up."""
        owners = self._rings.owners(partition_of(document_id, self._rings.partitions))
        region_of, is_gone = self._rings.region_of, self._replica.region_states.is_gone
        return [one for one in owners if one != self._node and not is_gone(region_of[one])]

    def _ask_owners(self, document_id: bytes) -> "dict[NodeId, asyncio.Future[Outcome]]":
        """Ask each other owner what it has of a document."""
        owners, fields = self._other_owners(document_id), [document_id, None]
        return {one: self._asker.send(one, Op.FETCH, fields) for one in owners}

    def _entrust(self, document_id: DocumentId, encoded: bytes) -> bool:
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

    def _judged_by(self, document_id: bytes) -> tuple[int, int]:
        """What an answer about a document rests on. If it has changed since, the answer is void.

        The answer may come from a region that was given up, or from before a purge.
        """
        return self._replica.region_states.changes, self._replica.purged_up_to(document_id)

    def _deadline_s(self) -> float:
        return self._clock.monotonic_s() + BACKGROUND_TIMEOUT_S


async def deliver(
    merges: Merges,
    records: Iterable[tuple[NodeId, DocumentId, bytes]],
    deadline_s: float,
    *,
    sender_purged: int | None = None,
) -> list[bytes | Lost | None]:
    """Send each record to an owner of its document, and wait for all answers.

    A record has arrived when the owner has it on disk, if only in quarantine. But what the sender
    vouches for, because it is purged up to ``sender_purged``, must be merged.

    Returns:
        For each record why it has not arrived, or what the owner holds now if that is another one.
    """
    sent = []
    for owner, document_id, encoded in records:
        sender = Awaited()
        sent.append(sender)
        flat = [document_id, encoded]
        merges.send([Target(owner)], flat, deadline_s, sender, sender_purged=sender_purged)
    outcomes = [await sender.outcome for sender in sent]
    if sender_purged is not None:
        return outcomes
    late = StaleCopy.code
    return [None if isinstance(one, Lost) and one.code == late else one for one in outcomes]


def is_absent(answer: Outcome) -> bool:
    """Whether an owner says, and can vouch, that it has nothing."""
    return not isinstance(answer, Lost) and answer[0] == FetchResult.ABSENT


def record_in(answer: Outcome) -> bytes | None:
    """The record that an owner has; None if it has none, is not sure, or did not answer."""
    if isinstance(answer, Lost) or answer[0] != FetchResult.FOUND:
        return None
    encoded: bytes | None = answer[1]
    return encoded


def is_sound(document_id: bytes, encoded: bytes) -> bool:
    """Whether a record is intact, and of a version that this release reads."""
    try:
        verify(document_id, encoded)
    except (CorruptRecord, UnsupportedFormat):
        return False
    return True


def is_unsupported(document_id: bytes, encoded: bytes) -> bool:
    """Whether a record is intact and of a later release. It must never be dropped or replaced."""
    return not (is_sound(document_id, encoded) or is_corrupt(document_id, encoded))


def is_corrupt(document_id: bytes, encoded: bytes) -> bool:
    try:
        with suppress(UnsupportedFormat):
            verify(document_id, encoded)
    except CorruptRecord:
        return True
    return False
