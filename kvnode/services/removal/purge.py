"""Agrees with all nodes on the deleted records that may leave the disks.

A bucket of deletions is removed once it is *purged*. So before that, the nodes must prove that none
of them holds a copy without the tombstone. All owners compare digests of their deleted records:
when these are equal, the very tombstones to be purged are on every owner's disk. Anti-entropy makes
them equal. The first owner that is believed up, in the first region that has one, proposes a purge.

Rules
-----
1. A purge is due when the end of a bucket of deletions has passed on every clock, in confirmed time
   (``kvnode.clocks.guard``).
2. An owner promises a purge only if it durably holds exactly what the proposer holds in its
   buckets, and if it is trusted. Any node, owner or not, refuses while it holds a hint for
   the partition, or writes for other regions that are not newer than the deletions in question. A
   node that does not answer counts as refusing.
3. Only when all have promised are they told so, and the records are removed
   (``kvnode.services.removal.sweep``).
4. A node that has been silent for longer than tombstones are kept is *absent*, and not asked. As it
   never promised the purge, it is untrusted when it comes back, and rebuilt
   (``kvnode.services.membership.checkin``). Whether a node of another region is absent is decided
   by the nodes of that region, and all that answer must agree: from here an absent node looks like
   a cut network. So a region that is cut off holds up every purge until it is back or given up.
5. A region that an operator has given up has no say, once every other node that is asked has
   confirmed that it knows (``kvnode.services.regions.links``, rule 5).
6. Nothing is purged without a majority of the partition's owners in each region. Otherwise a node
   that is cut off would take all others for absent, and its purge would cast doubt on them.
7. Nothing is purged while owners change, or while nodes may know different owners: old and new
   owners compare what they have, and must be purged alike for that.
8. Each refusal is kept with its reason and since when there has been one, until the purge succeeds
   or is up to another node.
"""

from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial, reduce
from operator import xor

import msgspec

from kvnode.codec import DELETED
from kvnode.replica.replica import Replica
from kvnode.rpc.batches import check_bucket, check_partition, check_time
from kvnode.rpc.connection import Handler, Lost, Outcome, Responder
from kvnode.rpc.operations import Fields, Op
from kvnode.services.context import Component, ServiceContext
from kvnode.services.service import Work
from kvnode.storage.keys import Bucket
from kvnode.topology.ids import NodeId, PartitionId
from kvnode.topology.rings import Rings

#: Records that are read at once to find the newest deletion.
_PAGE = 1000


class Proposal(msgspec.Struct, frozen=True):
    """A purge of one partition, and what the proposer holds that would go."""

    partition: int
    #: What the proposer is purged up to now.
    after: int
    #: What it would be purged up to.
    bucket: int
    digest: int
    newest_deleted_ms: int


class Agreement:
    """Proposes purges, and decides whether this node can agree to others' proposals."""

    def __init__(self, replica: Replica, rings: Rings) -> None:
        self._replica = replica
        self._rings = rings
        self._lifecycle = replica.lifecycle

    def layouts(self) -> list[list[object]] | None:
        """The versions of the layouts of all regions that take part; None while owners change."""
        region_states = self._replica.region_states
        taking_part = (region_states.own, *region_states.others)
        layouts = [list(one) for one in self._rings.versions if one[0] in taking_part]
        return layouts if self.has_stable_layouts(layouts) else None

    def has_stable_layouts(self, layouts: Sequence[Sequence[object]]) -> bool:
        """Whether this node knows the same layouts, and none of them is changing owners."""
        versions = list(map(list, self._rings.versions))
        return all(
            list(one) in versions and self._rings.layouts[str(one[0])].is_stable for one in layouts
        )

    def propose(self, partition: int) -> Proposal | None:
        due = self._lifecycle.first_kept()
        oldest = self._replica.records.forest.oldest(DELETED, partition)
        state = self._lifecycle.purge_state(partition)
        if oldest is None or not state.purged_up_to <= oldest < due:
            return None
        return Proposal(
            partition,
            state.purged_up_to,
            due,
            self._digest(partition, state.purged_up_to, due),
            self._newest_deleted_ms(partition, due),
        )

    def replica_veto(self, proposal: Proposal) -> str | None:
        """Why this node, an owner, can't agree; None if it can and must then promise at once."""
        partition = proposal.partition
        state = self._lifecycle.purge_state(partition)
        if state.fenced:
            return "fenced"
        if state.purged_up_to != proposal.after:
            return "floor"
        if proposal.digest != self._digest(partition, state.purged_up_to, proposal.bucket):
            return "differs"
        return self.pending_writes_veto(proposal)

    def pending_writes_veto(self, proposal: Proposal) -> str | None:
        """Why a node that is no owner can't agree: it may still hold copies for other nodes."""
        if self._replica.hints.holds_in(proposal.partition):
            return "hints"
        outbox = self._replica.outbox
        newest_ms = proposal.newest_deleted_ms + self._lifecycle.skew_ms
        shipped = all(outbox.watermark_ms(region) > newest_ms for region in outbox.regions)
        return None if shipped else "outbox"

    def promise(self, proposal: Proposal) -> str | None:
        """Promise the purge, or return the veto. The answer must wait until that is durable."""
        if proposal.bucket > self._lifecycle.first_compared_expiring():
            # This clock is wrong or has jumped, or the proposer's is ahead.
            return "clock"
        veto = self.replica_veto(proposal)
        if veto is None:
            state = self._lifecycle.purge_state(proposal.partition)
            self._replica.set_purge_state(proposal.partition, state.promise(proposal.bucket))
        return veto

    def commit(self, proposal: Proposal) -> None:
        state = self._lifecycle.purge_state(proposal.partition)
        self._replica.set_purge_state(
            proposal.partition, state.advance(proposal.bucket, proposal.newest_deleted_ms)
        )

    def _digest(self, partition: int, after: int, bucket: int) -> int:
        buckets = self._replica.records.forest.buckets(DELETED, partition, after)
        return reduce(xor, (digest for number, digest in buckets if number < bucket), 0)

    def _newest_deleted_ms(self, partition: int, bucket: int) -> int:
        records, newest_ms = self._replica.records, 0
        for number in records.forest.before(DELETED, partition, bucket):
            last = b""
            place = Bucket(DELETED, partition, number)
            while page := records.in_bucket(place, last, _PAGE):
                newest_ms = max([newest_ms, *(deleted_ms for _, deleted_ms in page)])
                last = page[-1][0]
        return newest_ms


class Veto(msgspec.Struct):
    node: NodeId
    reason: str
    since_ms: int


class Purge(Component):
    name = "purge"

    def __init__(
        self, context: ServiceContext, *, knows_region_states: Callable[[NodeId], bool]
    ) -> None:
        super().__init__(context)
        self._knows_region_states = knows_region_states
        self.interval_s = context.settings.lifecycle.sweep_interval_s
        self._is_absent = context.is_absent
        self._region_states = context.replica.region_states
        self._agreement = Agreement(context.replica, context.rings)
        self._owned: tuple[PartitionId, ...] = ()
        self._next_index = 0
        self._purged_partitions = 0
        #: The refusal by partition, for those in which a purge is due.
        self.vetoes: dict[int, Veto] = {}

    async def run_once(self) -> Work:
        if not self._next_index:
            self._owned = self._rings.partitions_of(self._node)
            self.vetoes = {one: self.vetoes[one] for one in self._owned if one in self.vetoes}
        while self._next_index < len(self._owned):
            partition = self._owned[self._next_index]
            self._next_index += 1
            leader = next(filter(self._is_up, self._rings.owners(partition)), None)
            proposal = self._agreement.propose(partition) if leader == self._node else None
            if proposal is not None:
                await self._run_proposal(proposal)
                return Work.BUSY
            self.vetoes.pop(partition, None)
        self._next_index = 0
        if self._purged_partitions:
            self._log.info("purge.agreed", partitions=self._purged_partitions)
            self._purged_partitions = 0
        return Work.IDLE

    async def _run_proposal(self, proposal: Proposal) -> None:
        await self._replica.durable()
        layouts = self._agreement.layouts()
        veto = "layout" if layouts is None else self._agreement.replica_veto(proposal)
        absent = self.absent()
        if veto is None and not self._has_majority(self._region, proposal.partition, absent):
            veto = "minority"
        if veto is not None:
            self._record_veto(proposal, self._node, veto)
            return
        region_of, is_gone = self._rings.region_of, self._region_states.is_gone
        others = [
            one
            for one in self._rings.nodes
            if one != self._node and one not in absent and not is_gone(region_of[one])
        ]
        spoken = self._region_states.changes
        aware = dict.fromkeys(filter(self._knows_region_states, others))
        fields = [*msgspec.structs.astuple(proposal), layouts]
        answers = await self._asker.send_all(others, Op.PROMISE, fields)
        refused = self._find_veto(proposal.partition, answers, aware)
        if refused is not None:
            self._record_veto(proposal, *refused)
            return
        if returned := [node for node in absent if not self._is_absent(node)]:
            self._record_veto(proposal, returned[0], "returned")
            return
        if self._region_states.changes != spoken or self._agreement.layouts() != layouts:
            reason = "unaware" if self._region_states.changes != spoken else "layout"
            self._record_veto(proposal, self._node, reason)
            return
        self.vetoes.pop(proposal.partition, None)
        self._agreement.commit(proposal)
        await self._replica.durable()
        fields = [proposal.partition, proposal.bucket, proposal.newest_deleted_ms]
        # A node that misses this message learns of the purge from a comparison.
        await self._asker.send_all(others, Op.PURGED, fields)
        self._purged_partitions += 1

    def _find_veto(
        self, partition: int, answers: Sequence[tuple[NodeId, Outcome]], aware: Container[NodeId]
    ) -> tuple[NodeId, str] | None:
        """The node that did not promise, or may not, and the reason; see rules 2 and 4 to 6."""
        silent: dict[NodeId, str] = {}
        absent_in: dict[str, list[list[str]]] = {}
        for node, answer in answers:
            if isinstance(answer, Lost):
                silent[node] = answer.code
            elif answer[0] is not None:
                return node, str(answer[0])
            elif node not in aware:
                return node, "unaware"
            else:
                absent_in.setdefault(self._rings.region_of[node], []).append(answer[1])
        for node, code in silent.items():
            region = self._rings.region_of[node]
            said = absent_in.get(region, []) if region != self._region else []
            if not said or not all(node in absent for absent in said):
                return node, code
        for region in self._region_states.others:
            if not self._has_majority(region, partition, silent):
                return self._rings.owners_in(region, partition)[0], "minority"
        return None

    def absent(self) -> list[NodeId]:
        """The nodes of this region that are absent; see rule 4."""
        region = self._rings.nodes_of(self._region)
        return [node for node in region if node != self._node and self._is_absent(node)]

    def _has_majority(self, region: str, partition: int, missing: Container[NodeId]) -> bool:
        owners = self._rings.owners_in(region, partition)
        return 2 * sum(owner not in missing for owner in owners) > len(owners)

    def _record_veto(self, proposal: Proposal, node: NodeId, reason: str) -> None:
        before = self.vetoes.get(proposal.partition)
        since_ms = before.since_ms if before is not None else self._clock.wall_ms()
        self.vetoes[proposal.partition] = Veto(node, reason, since_ms)

    # What other nodes propose

    def handlers(self) -> Mapping[int, Handler]:
        return {Op.PROMISE: self._handle_promise, Op.PURGED: self._handle_purged}

    def _handle_promise(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        *proposed, layouts = fields
        proposal = Proposal(*proposed)
        check_partition(proposal.partition, self._rings.partitions)
        check_bucket(proposal.bucket)
        check_time(proposal.newest_deleted_ms)
        veto: str | None
        if not self._agreement.has_stable_layouts(layouts):
            veto = "layout"
        elif self._replica.owns(proposal.partition):
            veto = self._agreement.promise(proposal)
        else:
            veto = self._agreement.pending_writes_veto(proposal)
        promised = partial(connection.reply, request_id, [veto, self.absent()], 0)
        self._replica.require_space()
        self._replica.when_durable(promised, deferrable=False)

    def _handle_purged(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        partition, bucket, newest_deleted_ms = fields
        check_partition(partition, self._rings.partitions)
        if self._replica.owns(partition):
            self._replica.learn_purge(partition, bucket, newest_deleted_ms)
        connection.reply(request_id, [], 0)
