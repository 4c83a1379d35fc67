"""``NodeDrain`` takes a running node out of service, so that an operator can stop it safely.

Rules
-----
1. A draining node reports that it is not ready, so load balancers and clients move to other nodes.
   It still serves the requests that it receives, but closes client connections. Peers keep using it
   as a replica.
2. The node is *drained* once two conditions hold. First, no client has sent a request for
   ``edge.drain_s``, the time that load balancers need to react. Second, the node has no queued
   writes for nodes or regions that are up. Writes for unavailable nodes and regions can't be
   delivered, and stay on disk.
3. The node stays out of service until the operator cancels the drain or the process restarts. The
   drain state is not stored on disk.
4. A process that is shutting down (``mark_stopping``) can't be returned to service.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from kvnode.errors import AdminRequestRefused
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.jobs import Job, JobState
from kvnode.services.service import RunOutcome, Sleeper
from kvnode.views.nodes import DrainState

PROGRESS_CHECK_INTERVAL_S: Final = 0.25


class NodeDrain(ServiceBase):
    """Tracks this node's drain state, and reports the progress of a drain as a job."""

    name = "draining"
    interval_s = PROGRESS_CHECK_INTERVAL_S

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        #: Returns the number of client requests completed since the start, and the number in
        #: flight. The entry point sets this once its HTTP server exists.
        self.get_request_counts: Callable[[], tuple[int, int]] = lambda: (0, 0)
        #: Returns the addresses of clients that still sent requests within the given number of
        #: seconds.
        self.get_recent_client_addresses: Callable[[float], list[str]] = lambda _: []
        self._is_stopping = False
        self._job: Job | None = None
        #: The number of completed requests at the last check.
        self._completed_request_count: int | None = None
        self._last_request_at_s = 0.0
        self._sleeper = Sleeper()

    @property
    def state(self) -> DrainState:
        if self._is_stopping:
            return DrainState.STOPPING
        if self._job is None:
            return DrainState.SERVING
        return DrainState.DRAINED if self._job.state is JobState.DONE else DrainState.DRAINING

    def mark_stopping(self) -> None:
        """Record that the process is shutting down, so that it can't return to service."""
        self._is_stopping = True
        self._log.info("node.draining")

    def begin(self) -> Job:
        """Start draining, and return the new or existing drain job.

        Raises AdminRequestRefused if the node is shutting down.
        """
        if self._is_stopping:
            raise AdminRequestRefused("cannot drain this node: it is already shutting down")
        if self._job is None:
            self._job = self._jobs.begin(
                "drain", self._count_writes_left_to_hand_off(), self._end_drain
            )
            self._completed_request_count = None
            self._log.info("node.draining", job=self._job.id)
            self._update_progress(self._job)
            self._sleeper.wake()
        return self._job

    def return_to_service(self) -> None:
        """Return the node to service, and cancel the drain job if it is still running."""
        if self._job is None:
            return
        if self._job.state is JobState.RUNNING:
            self._jobs.cancel(self._job)
        else:
            self._end_drain()

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        if self._job is None or self._job.state is not JobState.RUNNING:
            return self._sleeper.sleep()
        self._update_progress(self._job)
        return RunOutcome.IDLE

    def _end_drain(self) -> None:
        self._job = None
        self._log.info("node.drain_ended")

    def _update_progress(self, job: Job) -> None:
        now_s = self._clock.monotonic_s()
        completed, in_flight = self.get_request_counts()
        if in_flight or completed != self._completed_request_count:
            self._completed_request_count, self._last_request_at_s = completed, now_s
        queued, since_last_request_s = (
            self._count_writes_left_to_hand_off(),
            now_s - self._last_request_at_s,
        )
        # The total grows if clients keep writing.
        job.items_total = max(job.items_total, queued)
        job.items_done = job.items_total - queued
        job.extra_progress_fields = {
            "writes": queued,
            "requests": in_flight,
            "quiet_s": round(since_last_request_s, 3),
        }
        if clients := self.get_recent_client_addresses(self._settings.edge.drain_s):
            job.extra_progress_fields["clients"] = clients
        if not queued and since_last_request_s >= self._settings.edge.drain_s:
            self._jobs.end(job)
            self._log.info("node.drained", job=job.id)

    def _count_writes_left_to_hand_off(self) -> int:
        """Return the number of hints and outbox entries whose destination is up."""
        replica = self._replica
        hints = sum(
            target_hints.count
            for target, target_hints in replica.hints.target_nodes_with_stats()
            if self._is_up(target)
        )
        regions = [
            region
            for region in self._node_state.region_states.other_active_regions
            if any(map(self._is_up, self._rings.nodes_of(region)))
        ]
        return hints + sum(map(replica.outbox.backlog_count, regions))
