"""Takes a node out of service while its process goes on running, because an operator will stop it.

Rules
-----
1. A node that drains reports that it is not ready, so that load balancers and clients leave it. It
   still serves requests, but ends the connections of its clients. Peers use it like any other.
2. It is drained when no client has sent a request for as long as load balancers need to notice, and
   it keeps no writes for nodes or regions that are up. Those for others stay on its disk.
3. It stays out of service until the operator takes that back or the process is started again.
4. A process that was told to stop (``leave``) can't be put back into service.
"""

from collections.abc import Callable
from typing import Final

from kvnode.errors import Refused
from kvnode.services.context import Component, ServiceContext
from kvnode.services.jobs import Job, JobState
from kvnode.services.service import Work
from kvnode.views.nodes import DrainState

INTERVAL_S: Final = 0.25


class Drain(Component):
    name = "draining"
    interval_s = INTERVAL_S

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        #: How many clients' requests were answered since the start, and how many are under way.
        self.requests: Callable[[], tuple[int, int]] = lambda: (0, 0)
        #: The addresses of clients that have sent requests within so many seconds all the same.
        self.clients: Callable[[float], list[str]] = lambda _: []
        self._is_stopping = False
        self._job: Job | None = None
        #: How many requests were answered when that was last looked at.
        self._completed_requests: int | None = None
        self._last_request_s = 0.0

    @property
    def stage(self) -> DrainState:
        if self._is_stopping:
            return DrainState.STOPPING
        if self._job is None:
            return DrainState.SERVING
        return DrainState.DRAINED if self._job.state is JobState.DONE else DrainState.DRAINING

    def mark_stopping(self) -> None:
        """Report that the process is about to stop; see rule 4."""
        self._is_stopping = True
        self._log.info("node.draining")

    def begin(self) -> Job:
        """Take the node out of service. Returns the job under way, if any. Raises Refused."""
        if self._is_stopping:
            raise Refused("its process is about to stop")
        if self._job is None:
            self._job = self._jobs.begin("drain", self._deliverable_writes(), self._resume_service)
            self._completed_requests = None
            self._log.info("node.draining", job=self._job.id)
            self._update_progress(self._job)
        return self._job

    def end(self) -> None:
        if self._job is None:
            return
        if self._job.state is JobState.RUNNING:
            self._jobs.cancel(self._job)
        else:
            self._resume_service()

    async def run_once(self) -> Work:
        if self._job is not None and self._job.state is JobState.RUNNING:
            self._update_progress(self._job)
        return Work.IDLE

    def _resume_service(self) -> None:
        self._job = None
        self._log.info("node.drain_ended")

    def _update_progress(self, job: Job) -> None:
        now_s = self._clock.monotonic_s()
        answered, under_way = self.requests()
        if under_way or answered != self._completed_requests:
            self._completed_requests, self._last_request_s = answered, now_s
        kept, quiet_s = self._deliverable_writes(), now_s - self._last_request_s
        # The number grows when clients go on writing.
        job.total = max(job.total, kept)
        job.done = job.total - kept
        job.detail = {"writes": kept, "requests": under_way, "quiet_s": round(quiet_s, 3)}
        if clients := self.clients(self._settings.edge.drain_s):
            job.detail["clients"] = clients
        if not kept and quiet_s >= self._settings.edge.drain_s:
            self._jobs.end(job)
            self._log.info("node.drained", job=job.id)

    def _deliverable_writes(self) -> int:
        replica = self._replica
        hints = sum(held.count for target, held in replica.hints.targets() if self._is_up(target))
        regions = [
            region
            for region in replica.region_states.others
            if any(map(self._is_up, self._rings.nodes_of(region)))
        ]
        return hints + sum(map(replica.outbox.waiting, regions))
