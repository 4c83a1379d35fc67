"""The purge protocol, by which all nodes agree that a partition's old tombstones may be removed.

Removing a tombstone is safe only if no node still has a live copy of the deleted document. So the
replicas first compare digests of their tombstones. Equal digests prove that every replica has all
of these tombstones. Anti-entropy repair eventually makes the digests equal.

Terms
-----
- Tombstones are grouped into *buckets* by the time at which their retention ends. Once a bucket is
  *purged*, every replica removes its tombstones.
- The *proposer* is the first live node among the partition's replicas in all regions. It sends a
  proposal to every node of every region.
- Each node responds with a veto or with a *promise*, which is a durably stored vote for the purge.
- A *fenced* replica serves no reads until it has been rebuilt from other replicas.

Rules for voting
----------------
1. A purge is due when a bucket's retention has ended, with a margin for clock skew. An unconfirmed
   clock jump does not count as elapsed time (``kvnode.clocks.guard``).
2. A replica promises a purge only if it has a lease, is not fenced, and has exactly the same
   records in those buckets on its disk as the proposer. Its sweep must not be able to add any. Any
   node, replica or not, vetoes while it holds a hint for the partition. A node also vetoes while
   its outbox (the queue of writes for other regions) has a write that may predate one of the
   tombstones. Delivering such a hint or write after the purge could resurrect a document. A missing
   response counts as a veto, because that node may hold a hint or lack a tombstone.
3. The purge is announced only after all nodes have promised it. The records are then removed
   (``kvnode.services.removal.sweep``).

Rules for unreachable nodes and regions
---------------------------------------
4. Tombstones can't be kept forever, so a purge excludes *absent* nodes: those that have been
   unreachable for longer than the tombstone retention, plus one bucket and a margin for clock skew.
   An absent node has not promised the purge, because its lease expired before the last of those
   buckets was due. So it is fenced and rebuilt when it returns
   (``kvnode.services.membership.lease_manager``). Only a node's own region can declare it absent,
   because other regions can't tell a failed node from a network partition. All responding nodes of
   that region must agree that the node is absent. So an unreachable region blocks every purge until
   it returns or an operator declares it gone.
5. A purge excludes a gone region only after all other nodes have confirmed that they know it is
   gone. A node that did not know could still accept that region's copy of a purged document. The
   region's own nodes fence themselves when they learn of the declaration
   (``kvnode.services.regions.gone_region_tracker``, rules 3 and 5).
6. A purge needs a majority of the partition's replicas in each region. Otherwise an isolated node
   could consider all others absent and purge alone, which would fence the healthy nodes.

Other rules
-----------
7. Nothing is purged during a layout change, or while nodes may have different layouts. Old and new
   replicas are repaired against each other, which requires that they have purged the same
   tombstones.
8. The proposer records each veto, with its reason and the time since which the partition has been
   blocked. It discards the record when the purge succeeds or another node becomes the proposer.
"""

import asyncio
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from functools import partial

import msgspec

from kvnode.model.codec import DELETED, EXPIRING
from kvnode.replica.replica import Replica
from kvnode.rpc.batches import check_partition
from kvnode.rpc.connection import FailureCode, Handler, Responder, RpcFailure
from kvnode.rpc.dispatch import route
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import Promise, Purged
from kvnode.rpc.response_types import DONE, PromiseResponse, Veto
from kvnode.rpc.schema import Empty
from kvnode.runtime.work import run_concurrently
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.service import RunOutcome
from kvnode.state.region_states import RegionStates
from kvnode.storage.keys import TimeBucket
from kvnode.topology.ids import NodeId, PartitionId
from kvnode.topology.rings import LayoutVersion, Rings

#: The page size when searching for the newest tombstone.
_TOMBSTONES_PER_PAGE = 1000
#: So many partitions are proposed at once. Their votes then share commits and socket writes, which
#: cost far more than the votes themselves.
_PARTITIONS_PER_RUN = 32


class PurgeProposal(msgspec.Struct, frozen=True):
    """A proposed purge of one partition, with a digest of the records that it would remove."""

    partition: int
    #: The time bucket up to which the proposer has already purged.
    already_purged_up_to_bucket: int
    #: The time bucket up to which the proposer wants to purge.
    purge_up_to_bucket: int
    tombstones_digest: int
    #: The Unix time of the latest delete among the tombstones to purge.
    newest_tombstone_time_ms: int


class PurgeVoter:
    """This node's decisions in the purge protocol: what to propose, and how to vote."""

    def __init__(self, replica: Replica, region_states: RegionStates, rings: Rings) -> None:
        self._region_states = region_states
        self._replica = replica
        self._rings = rings
        self._lifecycle = replica.lifecycle
        #: By partition and number of a due bucket, its digest and the time of its latest delete.
        self._latest_deletes: dict[int, dict[int, tuple[int, int]]] = {}

    async def read_due_buckets(self, partition: int) -> None:
        """Find the latest delete in each due bucket, so that ``propose`` need not read them.

        Requests are served between the pages. While a purge is blocked, a bucket is read again only
        if it has changed.
        """
        forest, known = self._replica.records.forest, self._latest_deletes.pop(partition, {})
        due = self._lifecycle.first_retained_ttl_bucket()
        first = self._lifecycle.purge_state(partition).purged_up_to_bucket
        for number in filter(first.__le__, forest.bucket_numbers_before(DELETED, partition, due)):
            bucket = TimeBucket(DELETED, partition, number)
            digest, newest_ms = known.get(number, (0, 0))
            if digest != forest.digest_of_bucket(bucket):
                digest, newest_ms = forest.digest_of_bucket(bucket), 0
                await self._replica.disk.wait_until_durable()
                for page_ms in self._latest_delete_in_each_page(bucket):
                    newest_ms = max(newest_ms, page_ms)
                    await asyncio.sleep(0)
            self._latest_deletes.setdefault(partition, {})[number] = digest, newest_ms

    def stable_layout_versions(self) -> list[LayoutVersion] | None:
        """Return the layout versions of all active regions, or None during a layout change."""
        region_states = self._region_states
        active = (region_states.own_region, *region_states.other_active_regions)
        layouts = [version for version in self._rings.layout_versions if version[0] in active]
        return layouts if self.has_same_stable_layouts(layouts) else None

    def has_same_stable_layouts(self, layouts: Sequence[LayoutVersion]) -> bool:
        """Return whether this node has the given layout versions, with no change in progress."""
        return all(
            version in self._rings.layout_versions and self._rings.layouts[version[0]].is_stable
            for version in layouts
        )

    def propose(self, partition: int) -> PurgeProposal | None:
        """Return a proposal to purge a partition's old tombstones, or None if no purge is due."""
        due = self._lifecycle.first_retained_ttl_bucket()
        oldest = self._replica.records.forest.oldest_bucket_number(DELETED, partition)
        state = self._lifecycle.purge_state(partition)
        if oldest is None or not state.purged_up_to_bucket <= oldest < due:
            return None
        return PurgeProposal(
            partition,
            state.purged_up_to_bucket,
            due,
            self._tombstones_digest(partition, state.purged_up_to_bucket, due),
            self._latest_delete_time_ms(partition, due),
        )

    def replica_veto_reason(self, proposal: PurgeProposal) -> Veto | None:
        """Return why this replica can't agree to a purge, or None if it can.

        The replica's state can change at the next ``await``, so the caller must store its vote
        immediately.
        """
        partition = proposal.partition
        state = self._lifecycle.purge_state(partition)
        if state.fenced:
            return Veto.FENCED
        if state.purged_up_to_bucket != proposal.already_purged_up_to_bucket:
            return Veto.FLOOR
        if self._may_gain_tombstones(proposal):
            return Veto.SWEEP
        if proposal.tombstones_digest != self._tombstones_digest(
            partition, state.purged_up_to_bucket, proposal.purge_up_to_bucket
        ):
            return Veto.DIFFERS
        return self.pending_writes_veto_reason(proposal)

    def pending_writes_veto_reason(self, proposal: PurgeProposal) -> Veto | None:
        """Return a veto reason if this node's undelivered writes could resurrect a document.

        The reason is HINTS if the node has any hint for the partition. It is OUTBOX if a write
        queued for another region may predate one of the tombstones. Otherwise the result is None.
        """
        if self._replica.hints.has_hints_in_partition(proposal.partition):
            return Veto.HINTS
        outbox = self._replica.outbox
        newest_ms = proposal.newest_tombstone_time_ms + self._lifecycle.clock_skew_max_ms
        shipped = all(outbox.watermark_ms(region) > newest_ms for region in outbox.regions)
        return None if shipped else Veto.OUTBOX

    def vote_on_proposal(self, proposal: PurgeProposal) -> Veto | None:
        """Vote on a proposed purge. Return the reason for a veto, or None if this node agrees.

        A vote in favour is stored. The caller must wait until it is durable before responding to
        the proposer.
        """
        if proposal.purge_up_to_bucket > self._lifecycle.first_unexpired_ttl_bucket():
            # This clock is wrong or has jumped, or the proposer's is ahead.
            return Veto.CLOCK
        veto = self.replica_veto_reason(proposal)
        if veto is None and not self._replica.states.is_trusted(proposal.partition):
            # The others may be purging these buckets without this node (rule 4).
            return Veto.LEASE
        if veto is None:
            state = self._lifecycle.purge_state(proposal.partition)
            self._replica.states.set_purge_state(
                proposal.partition, state.with_purge_agreed_up_to(proposal.purge_up_to_bucket)
            )
        return veto

    def commit(self, proposal: PurgeProposal) -> None:
        """Record that all nodes have agreed to a purge."""
        state = self._lifecycle.purge_state(proposal.partition)
        self._replica.states.set_purge_state(
            proposal.partition,
            state.with_purged_up_to(proposal.purge_up_to_bucket, proposal.newest_tombstone_time_ms),
        )

    def _may_gain_tombstones(self, proposal: PurgeProposal) -> bool:
        """Return whether the sweep may still add a tombstone to the proposed buckets.

        A key's later generation becomes a tombstone when the sweep finds it expired. After a long
        downtime, that tombstone would be purged although no replica has compared it.
        """
        lifecycle = self._lifecycle
        oldest = self._replica.records.forest.oldest_bucket_number(EXPIRING, proposal.partition)
        return oldest is not None and (
            oldest + lifecycle.retention_ms // lifecycle.bucket_ms < proposal.purge_up_to_bucket
        )

    def _tombstones_digest(self, partition: int, after: int, bucket: int) -> int:
        return self._replica.records.forest.digest_of_buckets(DELETED, partition, after, bucket)

    def _latest_delete_time_ms(self, partition: int, bucket: int) -> int:
        records, newest_ms = self._replica.records, 0
        for number in records.forest.bucket_numbers_before(DELETED, partition, bucket):
            place = TimeBucket(DELETED, partition, number)
            digest, known_ms = self._latest_deletes.get(partition, {}).get(number, (0, 0))
            is_known = digest == records.forest.digest_of_bucket(place)
            times_ms = [known_ms] if is_known else self._latest_delete_in_each_page(place)
            newest_ms = max([newest_ms, *times_ms])
        return newest_ms

    def _latest_delete_in_each_page(self, bucket: TimeBucket) -> Iterator[int]:
        records, last = self._replica.records, b""
        while page := records.expiry_entries_in_bucket(bucket, last, _TOMBSTONES_PER_PAGE):
            yield max(deleted_ms for _, deleted_ms in page)
            last = page[-1][0]


class PurgeVeto(msgspec.Struct):
    """A blocked purge of a partition: which node blocks it, why, and since when."""

    node: NodeId
    reason: Veto | FailureCode
    since_ms: int


class TombstonePurger(ServiceBase):
    """Proposes tombstone purges for this node's partitions, and votes on other nodes' proposals."""

    name = "purge"

    def __init__(
        self, context: ServiceContext, *, knows_region_states: Callable[[NodeId], bool]
    ) -> None:
        super().__init__(context)
        self._knows_region_states = knows_region_states
        self.interval_s = context.settings.lifecycle.sweep_interval_s
        self._is_down_beyond_retention = context.is_down_past_tombstone_retention
        self._region_states = context.node_state.region_states
        self._voter = PurgeVoter(context.replica, context.node_state.region_states, context.rings)
        self._owned_partitions: tuple[PartitionId, ...] = ()
        self._next_partition_index = 0
        self._purged_partition_count = 0
        #: The latest veto for each partition whose purge is due but blocked.
        self.vetoes: dict[int, PurgeVeto] = {}

    async def run_once(self) -> RunOutcome:
        if not self._next_partition_index:
            self._owned_partitions = self._rings.partitions_of(self._node)
            self.vetoes = {
                partition: self.vetoes[partition]
                for partition in self._owned_partitions
                if partition in self.vetoes
            }
        if proposals := await self._next_proposals():
            await self._run_proposals(proposals)
            return RunOutcome.BUSY
        self._next_partition_index = 0
        if self._purged_partition_count:
            self._log.info("purge.agreed", partitions=self._purged_partition_count)
            self._purged_partition_count = 0
        return RunOutcome.IDLE

    async def _next_proposals(self) -> list[PurgeProposal]:
        """Return the due purges of the next partitions for which this node is the proposer."""
        proposals: list[PurgeProposal] = []
        owned = self._owned_partitions
        while self._next_partition_index < len(owned) and len(proposals) < _PARTITIONS_PER_RUN:
            partition = owned[self._next_partition_index]
            self._next_partition_index += 1
            leader = next(filter(self._is_up, self._rings.owners(partition)), None)
            if leader == self._node:
                await self._voter.read_due_buckets(partition)
            if leader == self._node and (proposal := self._voter.propose(partition)):
                proposals.append(proposal)
            else:
                self.vetoes.pop(partition, None)
        return proposals

    async def _run_proposals(self, proposals: Sequence[PurgeProposal]) -> None:
        """Collect all nodes' votes on each proposal, and then commit it or record its veto."""
        await self._replica.disk.wait_until_durable()
        layouts, absent = self._voter.stable_layout_versions(), self.long_absent_nodes()
        if layouts is None:
            for proposal in proposals:
                self._record_veto(proposal, self._node, Veto.LAYOUT)
            return
        proposals = [proposal for proposal in proposals if self._cast_own_vote(proposal, absent)]
        region_of, is_gone = self._rings.region_of, self._region_states.is_gone
        others = [
            node
            for node in self._rings.nodes
            if node != self._node and node not in absent and not is_gone(region_of[node])
        ]
        state_changes = self._region_states.change_count
        informed_nodes = dict.fromkeys(filter(self._knows_region_states, others))
        send_all = self._requester.send_all
        requests = (Promise(**msgspec.structs.asdict(each), layouts=layouts) for each in proposals)
        votes = await run_concurrently(send_all(others, Op.PROMISE, each) for each in requests)
        late_veto = None
        if self._region_states.change_count != state_changes:
            late_veto = self._node, Veto.UNAWARE
        elif self._voter.stable_layout_versions() != layouts:
            late_veto = self._node, Veto.LAYOUT
        purges = []
        for proposal, responses in zip(proposals, votes, strict=True):
            partition = proposal.partition
            if veto := self._find_veto(partition, responses, informed_nodes, absent) or late_veto:
                self._record_veto(proposal, *veto)
                continue
            self.vetoes.pop(partition, None)
            self._voter.commit(proposal)
            purges.append(
                Purged(partition, proposal.purge_up_to_bucket, proposal.newest_tombstone_time_ms)
            )
        await self._replica.disk.wait_until_durable()
        # A node that misses this message learns of the purge from the next repair.
        await run_concurrently(send_all(others, Op.PURGED, each) for each in purges)
        self._purged_partition_count += len(purges)

    def _cast_own_vote(self, proposal: PurgeProposal, absent: Container[NodeId]) -> bool:
        """Return whether this node agrees to its own proposal. If not, record its veto."""
        veto = self._voter.replica_veto_reason(proposal)
        if veto is None and not self._has_majority(self._region, proposal.partition, absent):
            veto = Veto.MINORITY
        if veto is not None:
            self._record_veto(proposal, self._node, veto)
        return veto is None

    def _find_veto(
        self,
        partition: int,
        responses: Sequence[tuple[NodeId, PromiseResponse | RpcFailure]],
        informed_nodes: Container[NodeId],
        absent: Sequence[NodeId],
    ) -> tuple[NodeId, Veto | FailureCode] | None:
        """Return a node that blocks the purge and the reason, or None if the purge may proceed.

        A purge is blocked in four cases (module rules 2 and 4 to 6):

        - A node vetoes it.
        - A node may not know which regions are declared gone (it is not in ``informed_nodes``).
        - A node does not respond, or was left out as ``absent``, and some voter of its region does
          not report it as absent. Such a node may have promised the same buckets to another
          proposer, with other tombstones. It would not be fenced, and would keep deleted documents.
        - In some region, no majority of the replicas has responded.
        """
        unresponsive: dict[NodeId, FailureCode] = dict.fromkeys(absent, "unreachable")
        # An absent node may have returned to this one during the vote.
        absent_in = {self._region: [self.long_absent_nodes()]}
        for node, response in responses:
            if isinstance(response, RpcFailure):
                unresponsive[node] = response.code
            elif response.veto is not None:
                return node, response.veto
            elif node not in informed_nodes:
                return node, Veto.UNAWARE
            else:
                absent_in.setdefault(self._rings.region_of[node], []).append(response.absent_nodes)
        for node, code in unresponsive.items():
            reports = absent_in.get(self._rings.region_of[node])
            if not reports or not all(node in report for report in reports):
                return node, code
        for region in (self._region, *self._region_states.other_active_regions):
            if not self._has_majority(region, partition, unresponsive):
                return self._rings.owners_in_region(region, partition)[0], Veto.MINORITY
        return None

    def long_absent_nodes(self) -> list[NodeId]:
        """Return this region's nodes that have been down for longer than the tombstone retention.

        Purges proceed without these nodes (module rule 4).
        """
        region = self._rings.nodes_of(self._region)
        return [
            node for node in region if node != self._node and self._is_down_beyond_retention(node)
        ]

    def _has_majority(self, region: str, partition: int, missing: Container[NodeId]) -> bool:
        owners = self._rings.owners_in_region(region, partition)
        return 2 * sum(owner not in missing for owner in owners) > len(owners)

    def _record_veto(
        self, proposal: PurgeProposal, node: NodeId, reason: Veto | FailureCode
    ) -> None:
        before = self.vetoes.get(proposal.partition)
        since_ms = before.since_ms if before is not None else self._clock.now_ms()
        self.vetoes[proposal.partition] = PurgeVeto(node, reason, since_ms)

    # Handlers for other nodes' proposals.

    def handlers(self) -> Mapping[int, Handler]:
        return {
            **route(Op.PROMISE, self._handle_purge_proposal),
            **route(Op.PURGED, self._handle_purge_commit),
        }

    def _handle_purge_proposal(
        self, connection: Responder[PromiseResponse], request_id: int, _: float, request: Promise
    ) -> None:
        *proposed, layouts = msgspec.structs.astuple(request)
        proposal = PurgeProposal(*proposed)
        check_partition(proposal.partition, self._rings.partitions)
        veto: Veto | None
        if not self._voter.has_same_stable_layouts(layouts):
            veto = Veto.LAYOUT
        elif self._replica.states.owns(proposal.partition):
            veto = self._voter.vote_on_proposal(proposal)
        else:
            veto = self._voter.pending_writes_veto_reason(proposal)
        response = PromiseResponse(veto, self.long_absent_nodes())
        promised = partial(connection.reply, request_id, response, 0)
        self._replica.disk.require_disk_space()
        self._replica.disk.call_when_durable(promised, deferrable=False)

    def _handle_purge_commit(
        self, connection: Responder[Empty], request_id: int, _: float, request: Purged
    ) -> None:
        partition = request.partition
        check_partition(partition, self._rings.partitions)
        if self._replica.states.owns(partition):
            self._replica.states.merge_peer_purge_progress(
                partition, request.purged_up_to_bucket, request.newest_deleted_ms
            )
        connection.reply(request_id, DONE, 0)
