"""``LayoutChanges``: operators stage, plan and begin changes of owners, and follow them as jobs.

Rules
-----
1. Staged changes are kept in this node's memory. After each addition, what is staged must be a
   change that could begin, so an impossible one is refused early.
2. A commit names the epoch for which its plan was made. So the operator gets the change that was
   planned.
3. A change that has begun goes on to its end. Another one may lead back.
4. A node that is told to rebuild itself stays a member and keeps its partitions. So its peers must
   be able to answer for it meanwhile, and to give all records back.
"""

from collections.abc import Callable
from typing import Final

from kvnode.errors import Malformed, Refused
from kvnode.services.context import Component, ServiceContext
from kvnode.services.jobs import Job, JobState
from kvnode.services.layout.phases import LayoutProtocol
from kvnode.services.layout.transfer import Transfer
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.service import Work
from kvnode.topology.ids import NodeId
from kvnode.topology.layout import Layout, changed
from kvnode.topology.settings import WEIGHT_MAX, NodeSettings, is_loopback
from kvnode.views.layout import IN_WORDS, CommitRequest, PlanView, Staged, planned

INTERVAL_S: Final = 0.25
#: Why jobs can't be cancelled.
_CANNOT_CANCEL_CHANGE: Final = (
    "a change of owners that has begun goes on to its end; another one may lead back"
)
_CANNOT_CANCEL_REBUILD: Final = (
    "what is fenced is believed only when it was rebuilt; keep its peers up"
)


class LayoutChanges(Component):
    name = "changing"
    interval_s = INTERVAL_S

    def __init__(
        self,
        context: ServiceContext,
        layouts: LayoutProtocol,
        transfer: Transfer,
        ledger: RepairLedger,
        meet: Callable[[NodeSettings], None],
    ) -> None:
        super().__init__(context)
        self._layouts = layouts
        self._transfer = transfer
        self._ledger = ledger
        self._connect = meet
        self.staged = Staged()
        #: How many replicas the change under way moves in all, as far as this process has seen it.
        self.moves_total = 0
        self._change_job: Job | None = None
        self._rebuild_job: Job | None = None
        self._last_progress: object = None
        #: Since when that has been the progress.
        self._last_progress_s = self._clock.monotonic_s()

    @property
    def stalled_s(self) -> float:
        """For how long this node, or members that are down, have held the change up."""
        waits_for = self._layouts.waits_for()
        held_up = self._node in waits_for or not all(map(self._is_up, waits_for))
        return self._clock.monotonic_s() - self._last_progress_s if held_up else 0.0

    def stage(self, more: Staged) -> Staged:
        """Add to the staged change. Raises Malformed, Refused."""
        for name, weight in more.weights.items():
            if not 0 < weight <= WEIGHT_MAX:
                raise Malformed(f"weights.{name} must be above 0, at most {WEIGHT_MAX}: {weight:g}")
        for newcomer in more.add:
            self._check_new_node(newcomer)
        staged = self.staged.joined(more)
        if staged:
            self._first_layout(staged)
        self.staged = staged
        for newcomer in more.add:
            self._connect(newcomer)
        return staged

    def plan(self) -> PlanView:
        """What a commit would do. Raises Refused if nothing is staged or it is impossible."""
        return planned(self._layouts.own, self._first_layout(self._require_staged()))

    def commit(self, request: CommitRequest) -> Job:
        """Begin the staged change, if it is what was planned. Raises Refused."""
        epoch, own = request.epoch, self._layouts.own
        if epoch != own.epoch:
            raise Refused(
                f"the plan was made of epoch {epoch}, and region {own.region} is at epoch "
                f"{own.epoch}: plan it again"
            )
        wanted = self._require_staged()
        for newcomer in wanted.add:
            if not self._transport.connected(newcomer.node_id):
                at = f"{newcomer.host}:{newcomer.rpc_port}"
                raise Refused(f"{newcomer.id} is not reached at {at}: start it first")
        return self._start_change(wanted)

    def revert(self) -> Staged:
        self.staged = Staged()
        return self.staged

    def leave(self, name: str) -> Job:
        if self.staged:
            raise Refused("another change is staged here: commit it, or revert it first")
        return self._start_change(Staged(remove=(NodeId(name),)))

    def replace(self, name: str) -> Job:
        """Have peers rebuild this node (rule 4). Returns the job under way. Raises Refused."""
        if name != self._node:
            raise Refused(f"this is {self._node}: {name} is to be told on its own listener")
        if self._rebuild_job is not None and self._rebuild_job.state is JobState.RUNNING:
            return self._rebuild_job
        if not self._layouts.own.is_stable:
            raise Refused("owners are being changed: wait until that has ended")
        owned = self._rings.partitions_of(self._node)
        if not owned:
            raise Refused(f"{name} owns nothing that could be rebuilt")
        if short := [one for one in owned if not self._can_rebuild(one)]:
            raise Refused(
                f"of {len(short)} partitions too few other owners are up to answer for {name} and "
                "give all back: bring them up first"
            )
        self._ledger.fence_all()
        self._replica.outbox.schedule_full_repair()
        self._log.warning("node.fenced", reason="an operator does not trust its disk")
        self._rebuild_job = self._jobs.begin("replace", len(owned), _CANNOT_CANCEL_REBUILD)
        return self._rebuild_job

    def _can_rebuild(self, partition: int) -> bool:
        region, copies = self._layouts.own.region, self._layouts.own.copies
        near = [one for one in self._rings.owners_in(region, partition) if one != self._node]
        others = [one for one in self._rings.owners(partition) if one != self._node]
        enough = min(copies - 1, copies // 2 + 1)
        return sum(map(self._is_up, near)) >= enough and any(map(self._is_up, others))

    def _check_new_node(self, newcomer: NodeSettings) -> None:
        """Check a new node as ``kvnode.config.validation`` does. Raises Malformed, Refused."""
        name = newcomer.id
        # LayoutProtocol may still have the addresses of a cluster that ran on one host.
        if is_loopback(self._context.own.host) and not is_loopback(newcomer.host):
            raise Malformed(f'{name} has host = "{newcomer.host}"; nodes listen on loopback only')
        if self._rings.region_of.get(newcomer.node_id, newcomer.region) != newcomer.region:
            raise Refused(f"there is a {name} in another region: give it another id")
        taken = {
            (one.host, port): one.id
            for layout in self._rings.layouts.values()
            for one in layout.members
            for port in one.ports
        }
        for port in newcomer.ports:
            other = taken.get((newcomer.host, port), name)
            if other != name:
                raise Refused(f"port {port} of {name} is a port of {other}: choose another one")

    def _require_staged(self) -> Staged:
        if not self.staged:
            raise Refused("nothing is staged here: `stele layout stage` does that")
        return self.staged

    def _first_layout(self, staged: Staged) -> Layout:
        add, remove, weights = staged.add, staged.remove, staged.weights
        try:
            return changed(self._layouts.own, add=add, remove=remove, weights=weights)
        except ValueError as error:
            raise Refused(str(error)) from error

    def _start_change(self, wanted: Staged) -> Job:
        first = self._first_layout(wanted)
        self._layouts.begin(first)
        self.staged = Staged()
        self.moves_total = first.moves_left()
        self._change_job = self._jobs.begin("layout", self.moves_total, _CANNOT_CANCEL_CHANGE)
        self._update_job(self._change_job)
        return self._change_job

    async def run_once(self) -> Work:
        own = self._layouts.own
        if own.is_stable:
            self.moves_total, self._last_progress = 0, None
        else:
            self.moves_total = max(self.moves_total, own.moves_left())
            seen = own.epoch, self._transfer.progress(), self._transfer.pending_handover()
            if seen != self._last_progress:
                self._last_progress, self._last_progress_s = seen, self._clock.monotonic_s()
        if self._change_job is not None and self._change_job.state is JobState.RUNNING:
            self._update_job(self._change_job)
        if self._rebuild_job is not None and self._rebuild_job.state is JobState.RUNNING:
            self._rebuild_job.done = self._rebuild_job.total - len(self._ledger.fenced_partitions())
            if self._rebuild_job.done >= self._rebuild_job.total:
                self._jobs.end(self._rebuild_job)
        return Work.IDLE

    def _update_job(self, job: Job) -> None:
        own = self._layouts.own
        job.done = job.total if own.is_stable else job.total - own.moves_left()
        job.detail = {
            "region": own.region,
            "epoch": own.epoch,
            "phase": own.phase.name.lower(),
            "in_words": IN_WORDS[own.phase],
            "waits_for": self._layouts.waits_for(),
        }
        if own.is_stable:
            self._jobs.end(job)
