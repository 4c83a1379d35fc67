"""``PartitionStates`` decides what this node may do with its replica of each partition.

Several independent facts restrict a replica. Each row shows what remains allowed, and a replica in
several states has the restrictions of them all.

    state          the replica may have ...    write    read     answer alone   vote
    -------------  --------------------------  -------  -------  -------------  ----
    current                                    yes      yes      yes            yes
    behind         missed recent writes        yes      yes      no             yes
    aside          deletes in a slow commit    yes      yes      no             yes
    region behind  missed a region's writes    yes      yes      no             yes
    wrong clock    misjudged an expiry         yes      yes      no             yes
    closed         lost backed-up deletes      yes      yes      no             yes
    region closed  stopped receiving deletes   yes      yes      no             yes
    not read from  missed writes in a move     yes      yes      no             yes
    on probation   lost acknowledged writes    yes      yes (1)  no             no
    without lease  an outdated disk            yes      no       no             no
    fenced         documents that were purged  (2)      no       no             no

(1) Its response does not count toward a read quorum. (2) Only *vouched* records, which come from an
owner that has compared the partition with this node.

    state          starts                           ends
    -------------  -------------------------------  --------------------------------------------
    behind         at a start, pause or lost link,  ``kvnode.services.repair.catchup``
                   a full disk or rejected delete
    aside          on request, or in a long commit  once its earlier changes are durable
    region behind  when its region returns          ``kvnode.services.regions.catchup``
    wrong clock    once its peers outvote it        ``kvnode.clocks.guard``
    closed         on the follower's verdict        ``kvnode.services.backup.gate``
    region closed  when its region retires          ``kvnode.services.regions.retirement``
    not read from  during a layout change           ``kvnode.topology.layout``
    on probation   with a fence, or a lost record   ``kvnode.services.repair.probation``
    without lease  at a start, or when it expires   ``kvnode.services.membership.lease_manager``
    fenced         on an old disk, or a new owner   ``kvnode.services.repair.ledger``

To answer a *safe* read alone, a replica also needs a read lease (``kvnode.replica.read_leases``).

Every right is computed from these facts when it is needed, so no change has to withdraw a right.
Fences and probations are stored on disk. A node that does not own a partition may do nothing.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf

import msgspec

from kvnode.clocks.guard import ClockGuard
from kvnode.errors import NotPartitionOwner, ReplicaFenced, StoreError
from kvnode.replica.lifecycle import ExpiryAndPurgePolicy, PurgeState, decode_purge_state
from kvnode.replica.pauses import PauseDetector
from kvnode.replica.probation import Probation, describe_probation
from kvnode.rpc.batches import check_time_bucket_number, check_timestamp_ms
from kvnode.rpc.response_types import FetchCaveat
from kvnode.runtime.ports import Clock
from kvnode.storage.commit import Engine
from kvnode.storage.keys import (
    PURGE_STATE_PREFIX,
    number_after_key_prefix,
    purge_state_key,
    scan_prefix,
)
from kvnode.topology.ids import NodeId, partition_of


class ReadLease(msgspec.Struct, eq=False):
    """This node's read lease for the partitions of one replica set. By default it is never held."""

    #: The other replicas in order of preference, and how many of them must grant the lease.
    peers: tuple[NodeId, ...] = ()
    needed_count: int = 0
    until_s: float = -inf
    renew_at_s: float = inf
    #: Until when no delete can succeed without this node, because too many of the peers are dead.
    sole_until_s: float = -inf


class PartitionStates:
    """The state of this node's replica of every partition, and the rights that follow from it.

    Times are readings of ``Clock.monotonic_with_suspend_s``.

    Args:
        owns: Returns whether this node is an owner of a partition.
        on_fenced: Called with a partition whenever its fence is stored, in the same batch.
    """

    def __init__(
        self,
        engine: Engine,
        clock: Clock,
        clock_guard: ClockGuard,
        lifecycle: ExpiryAndPurgePolicy,
        partitions: int,
        *,
        owns: Callable[[int], bool],
        on_fenced: Callable[[int], None],
    ) -> None:
        self._engine = engine
        self._now_s = clock.monotonic_with_suspend_s
        self._clock_guard = clock_guard
        self._lifecycle = lifecycle
        self._partitions = partitions
        self._on_fenced = on_fenced
        self.owns = owns
        #: Returns whether reads of a partition go to this node. During a layout change, that is
        #: true of only some owners. The coordinator sets this.
        self.is_read_target = owns
        #: Returns why this node serves no clients because of its backup, or "". The node sets this.
        self.closed_reason: Callable[[], str] = str
        #: ``RegionStates.is_own_region_closed``. The node sets this.
        self.is_region_closed = False
        #: For each partition, whether it is out of service until it is rebuilt.
        self.fenced = [False] * partitions
        #: Wakes the service that rebuilds fenced partitions.
        self.on_rebuild_needed: Callable[[], None] = lambda: None
        #: For each partition, when its lease expires.
        self.leased_until_s = [inf] * partitions
        #: The partitions for which a peer may have writes that this replica lacks.
        self.behind: frozenset[int] = frozenset()
        #: Called when this replica has rejected a delete. It makes the replica count as behind.
        self.on_missed_delete: Callable[[], None] = lambda: None
        #: Each partition's read lease, and its renewal (``kvnode.services.repair.lease_holder``).
        self.read_leases = [ReadLease()] * partitions
        self.renew_read_lease: Callable[[ReadLease, float], None] = lambda *_: None
        #: The calls of ``step_aside`` that still wait for their commit.
        self.aside_count = 0
        #: Those among them on which a coordinator relies.
        self._requested_aside_count = 0
        #: The regions that may have many writes which this region lacks.
        self.regions_ahead: Sequence[str] = ()
        #: Whether this node waits for those writes before it becomes ready.
        self.is_returning = False
        self.probation = Probation(engine, clock)
        self.pauses = PauseDetector(clock)

    def load_from_disk(self) -> None:
        """Load the purge states, fences and probations from the database."""
        for key, value in scan_prefix(self._engine, PURGE_STATE_PREFIX):
            self.set_purge_state_in_memory(number_after_key_prefix(key), decode_purge_state(value))
        self.probation.load_from_disk()

    # What a replica may do.

    def is_fenced(self, partition: int) -> bool:
        """Return whether a partition is out of service until it is rebuilt."""
        return self.fenced[partition]

    def accepts_writes(self, partition: int) -> bool:
        """Return whether this node stores a partition's records even if nobody vouches for them."""
        return not self.fenced[partition] and self.owns(partition)

    def is_trusted(self, partition: int) -> bool:
        """Return whether a partition has a lease and no fence, whether or not this node owns it."""
        return self._now_s() < self.leased_until_s[partition] and not self.fenced[partition]

    def may_read(self, partition: int) -> bool:
        """Return whether this node is a replica of a partition and may serve reads from it."""
        return self.owns(partition) and self.is_trusted(partition)

    def may_read_for_clients(self, partition: int) -> bool:
        """Return whether a coordinator may read from its own disk, if need be with a peer."""
        return (
            self.is_read_target(partition)
            and self.is_trusted(partition)
            and not self._clock_guard.is_wrong
            and not (self.is_region_closed or self.closed_reason())
        )

    def may_answer_alone(self, partition: int) -> bool:
        """Return whether this node may answer reads of a partition without consulting a peer.

        Every read calls this, so the usual case has the checks of ``may_read_for_clients`` and
        ``read_caveat`` inline, and reads the clock once.
        """
        now_s = self._now_s()
        if (
            now_s >= self.leased_until_s[partition]
            or self.fenced[partition]
            or not self.is_read_target(partition)
            or self._clock_guard.is_wrong
            or self.is_region_closed
            or self.closed_reason()
        ):
            return False
        if now_s >= self.pauses.awake_until_s:
            # A pause changes the states below.
            self.pauses.check_for_pause()
        if self.aside_count or self.behind or self.probation.excluded_from_reads:
            return self.read_caveat(partition) is None and not self.regions_ahead
        return not self.regions_ahead

    def has_read_lease(self, partition: int) -> bool:
        """Return whether this replica has a partition's read lease, and renew that if it is due."""
        lease, now_s = self.read_leases[partition], self._now_s()
        if now_s >= lease.renew_at_s:
            self.renew_read_lease(lease, now_s)
        return now_s < lease.until_s

    def is_in_every_majority(self, partition: int) -> bool:
        """Return whether this replica is current because no delete can succeed without it."""
        is_sole = self._now_s() < self.read_leases[partition].sole_until_s
        return is_sole and not self._requested_aside_count

    def may_vote(self, partition: int) -> bool:
        """Return whether this replica counts toward the majority of a take or a key's election."""
        return (
            self.owns(partition) and self.is_trusted(partition) and partition not in self.probation
        )

    def why_no_vote(self, partition: int) -> StoreError:
        """Return the error for a partition in which this replica may not vote."""
        if not self.owns(partition):
            return NotPartitionOwner("this node is not a replica of the partition")
        if not self.is_trusted(partition):
            return ReplicaFenced(
                "this replica is being rebuilt, or the other replicas have not yet confirmed "
                "that its data is up to date"
            )
        return ReplicaFenced(describe_probation(["this replica"]))

    def read_caveat(self, partition: int) -> FetchCaveat | None:
        """Return why a read may not rely on this replica's records of a partition, or None."""
        if self._now_s() >= self.pauses.awake_until_s:
            self.pauses.check_for_pause()
        if partition in self.probation.excluded_from_reads:
            return FetchCaveat.ON_PROBATION
        return FetchCaveat.BEHIND if self.aside_count or partition in self.behind else None

    def read_caveat_for_document(self, document_id: bytes) -> FetchCaveat | None:
        """Return ``read_caveat`` for a document, usually without computing its partition."""
        now_s = self._now_s
        if (
            self.behind
            or self.aside_count
            or self.probation.excluded_from_reads
            or now_s() >= self.pauses.awake_until_s
        ):
            return self.read_caveat(partition_of(document_id, self._partitions))
        return None

    def safe_read_caveat(self, document_id: bytes) -> FetchCaveat | None:
        """Return the caveat of this replica's response to a safe read."""
        partition = partition_of(document_id, self._partitions)
        caveat = self.read_caveat(partition)
        if self.has_read_lease(partition) or caveat is FetchCaveat.ON_PROBATION:
            return caveat
        if self.is_in_every_majority(partition):
            return FetchCaveat.LAST_NODE
        return caveat or FetchCaveat.NO_LEASE

    def regions_to_consult(self) -> Sequence[str]:
        """Return the regions that must confirm a request, even if a pause has only just ended."""
        if self._now_s() >= self.pauses.awake_until_s:
            self.pauses.check_for_pause()
        return self.regions_ahead

    # Changes of state.

    def step_aside(self, *, is_requested: bool = True) -> None:
        """Answer no read alone until all changes so far are durable, and so visible to reads."""
        self.aside_count += 1
        self._requested_aside_count += is_requested
        self._engine.call_when_durable(partial(self._step_back_in, is_requested))

    def _step_back_in(self, was_requested: bool) -> None:
        self.aside_count -= 1
        self._requested_aside_count -= was_requested

    def set_fenced(self, partition: int, fenced: bool) -> None:
        """Take a partition out of service, or return it to service, in the current batch."""
        self.set_purge_state(partition, self._lifecycle.purge_state(partition).with_fence(fenced))

    def fence_for_unknown_start(self, partition: int) -> None:
        """Fence a partition because a peer knows a start that this disk lacks."""
        state = self._lifecycle.purge_state(partition)
        self.set_purge_state(partition, state.fenced_for_unknown_start())

    # How far tombstones have been purged.

    def set_purge_state(self, partition: int, state: PurgeState) -> None:
        """Store a partition's purge progress, and whether it is fenced, in the current batch."""
        if state != self._lifecycle.purge_state(partition):
            self.set_purge_state_in_memory(partition, state)
            self._engine.put(purge_state_key(partition), state.encode())
            if state.fenced:
                self.probation.start(partition)
                self._on_fenced(partition)

    def set_purge_state_in_memory(self, partition: int, state: PurgeState) -> None:
        self._lifecycle.set_purge_state(partition, state)
        self.fenced[partition] = state.fenced
        if state.fenced:
            self.on_rebuild_needed()

    def purged_up_to_bucket(self, document_id: bytes) -> int:
        """Return the time bucket up to which tombstones are purged in a document's partition."""
        return self._lifecycle.purge_state(
            partition_of(document_id, self._partitions)
        ).purged_up_to_bucket

    def purge_progress(self) -> list[tuple[int, int, int]]:
        """Return how far each partition's tombstones have been purged.

        Each item is (partition, first unpurged time bucket, time of the newest purged delete).
        Purges that have only been agreed to, but not carried out, do not count.
        """
        return [
            (partition, state.purged_up_to_bucket, state.newest_purged_deletion_ms)
            for partition, state in self._lifecycle.purged_partitions()
        ]

    def merge_peer_purge_progress(
        self, partition: int, bucket: int, newest_deleted_ms: int
    ) -> None:
        """Record that another replica has purged a partition's tombstones up to ``bucket``.

        Raises ValueError if a number is out of range.
        """
        check_time_bucket_number(bucket)
        check_timestamp_ms(newest_deleted_ms)
        lifecycle = self._lifecycle
        theirs = lifecycle.rewind_future_purge_state(PurgeState(bucket, bucket, newest_deleted_ms))
        ours = lifecycle.purge_state(partition)
        self.set_purge_state(
            partition,
            ours.merge_peer_purge(theirs.purged_up_to_bucket, theirs.newest_purged_deletion_ms),
        )

    def reset_future_purge_progress(self) -> int:
        """Reset the tombstone purge progress wherever fast clocks have moved it into the future.

        Returns how many partitions were changed.
        """
        lifecycle, repaired = self._lifecycle, 0
        if lifecycle.is_future_bucket(lifecycle.max_agreed_purge_bucket):
            for partition in range(self._partitions):
                state = lifecycle.purge_state(partition)
                rewound = lifecycle.rewind_future_purge_state(state)
                repaired += rewound != state
                self.set_purge_state(partition, rewound)
        return repaired
