"""Long-running jobs, and drains, which finish once clients have left and queues are empty."""

from types import SimpleNamespace

import msgspec
import pytest

from cluster.commands.repair import _describe_drain_progress
from kvnode.errors import AdminRequestRefused
from kvnode.services.drain import NodeDrain
from kvnode.services.jobs import Jobs, JobState
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import EdgeSettings
from kvnode.views.nodes import AdminJobProgress, DrainState
from tests.support.context import context_of
from tests.support.handcranked import HandCrankedLoop
from tests.support.rings import rings_with


def never():
    raise AssertionError


def test_job_eta_is_estimated_from_progress():
    """The ETA is unknown before the first step and zero at the end. It is rounded to hide noise."""
    now_s = [100.0]
    jobs = Jobs(SimpleNamespace(monotonic_s=lambda: now_s[0]))
    job = jobs.begin("repair", 10, never)
    for done, at_s, elapsed_s, eta_s in ((0, 100.0, 0.0, None), (3, 104.12345678, 4.123, 9.6)):
        job.items_done, now_s[0] = done, at_s
        view = jobs.admin_api_view(job)
        assert (view["state"], view["elapsed_s"], view["eta_s"]) == ("running", elapsed_s, eta_s)
    jobs.end(job)
    now_s[0] += 100.0
    view = jobs.admin_api_view(job)
    assert (view["state"], view["elapsed_s"], view["eta_s"]) == ("done", 4.123, None)


def test_job_cancellation_is_idempotent_and_history_is_bounded():
    """DELETE may be repeated, and a script may request any number of repairs."""
    called, ended = [], []
    jobs = Jobs(SimpleNamespace(monotonic_s=lambda: 0.0))
    job = jobs.begin("repair", 1, lambda: called.append(True))
    jobs.cancel(job)
    jobs.cancel(job)
    assert (called, job.state) == ([True], JobState.CANCELLED)
    running = [jobs.begin("repair", 1, never) for _ in range(3)]
    for _ in range(100):
        ended.append(jobs.begin("repair", 1, never))
        jobs.end(ended[-1])
        jobs.cancel(ended[-1])
        assert ended[-1].state is JobState.DONE
        assert [one for one in jobs.by_id.values() if one is not job] == [*running, *ended[-29:]]
    assert list(jobs.by_id)[-1] == "repair-104"


A1, A2, A3, B1 = [NodeId(name) for name in ("a1", "a2", "a3", "b1")]
QUIET_S = 5.0


class Node:
    def __init__(self):
        self.clock = HandCrankedLoop()
        self.hints = {A2: 2, A3: 4}
        self.waiting = 3
        self.up = {A2, B1}
        #: The numbers of completed and in-flight requests.
        self.requests = (10, 0)
        self.events = []
        replica = SimpleNamespace(
            hints=SimpleNamespace(
                target_nodes_with_stats=lambda: [
                    (one, SimpleNamespace(count=n)) for one, n in self.hints.items()
                ]
            ),
            outbox=SimpleNamespace(backlog_count=lambda _: self.waiting),
        )
        self.rings = rings_with({"a": [(A1, A2, A3)], "b": [(B1, NodeId("b2"))]})
        self.drain = NodeDrain(
            context_of(
                A1,
                node_state=SimpleNamespace(
                    region_states=SimpleNamespace(other_active_regions=["b"])
                ),
                replica=replica,
                rings=self.rings,
                edge=EdgeSettings(drain_s=QUIET_S),
                is_node_up=self.up.__contains__,
                jobs=Jobs(self.clock),
                clock=self.clock,
                log=SimpleNamespace(info=lambda event, **_: self.events.append(event)),
            )
        )
        self.drain.get_request_counts = lambda: self.requests

    async def after(self, seconds):
        self.clock.now_s += seconds
        await self.drain.run_once()
        return self.drain.state


async def test_drain_is_idempotent_and_completes_once_the_node_is_idle():
    """Idle means that no client has sent a request for a while and all deliverable data is sent."""
    node = Node()
    assert await node.after(1.0) is DrainState.SERVING
    job = node.drain.begin()
    assert node.drain.begin() is job
    assert (job.items_total, job.items_done) == (5, 0), "hints of a2, and writes for region b"
    assert await node.after(QUIET_S + 1) is DrainState.DRAINING
    node.hints[A2] = node.waiting = 0
    node.requests = (11, 0)
    assert await node.after(1.0) is DrainState.DRAINING
    assert (job.items_total, job.items_done, job.extra_progress_fields["writes"]) == (5, 5, 0)
    node.requests = (11, 1)
    assert await node.after(QUIET_S) is DrainState.DRAINING, "a request is under way"
    node.requests = (11, 0)
    assert await node.after(QUIET_S - 1) is DrainState.DRAINING
    assert await node.after(1.0) is DrainState.DRAINED
    assert job.extra_progress_fields == {"writes": 0, "requests": 0, "quiet_s": QUIET_S}
    assert await node.after(QUIET_S) is DrainState.DRAINED
    node.requests = (12, 0)
    assert await node.after(2 * QUIET_S) is DrainState.DRAINED
    assert node.events == ["node.draining", "node.drained"]
    node.drain.return_to_service()
    assert node.drain.state is DrainState.SERVING


async def test_drain_lists_clients_that_still_send_requests():
    """Otherwise the drain would never finish, and the operator would not know why."""
    node = Node()
    node.drain.get_recent_client_addresses = lambda within_s: (
        ["10.0.0.7"] if within_s == QUIET_S else []
    )
    job = node.drain.begin()
    assert job.extra_progress_fields["clients"] == ["10.0.0.7"]
    view = msgspec.convert(Jobs(node.clock).admin_api_view(job), AdminJobProgress)
    assert _describe_drain_progress(msgspec.structs.replace(view, undelivered_writes=0)) == (
        "(requests still come from 10.0.0.7)"
    )


async def test_drain_can_be_cancelled_at_any_time():
    """The next drain starts from scratch, because clients may have returned."""
    node = Node()
    node.drain.return_to_service()
    assert node.events == []
    job = node.drain.begin()
    assert job.extra_progress_fields == {"writes": 5, "requests": 0, "quiet_s": 0.0}
    node.drain.return_to_service()
    assert (node.drain.state, job.state) == (DrainState.SERVING, JobState.CANCELLED)
    node.hints, node.waiting = {}, 0
    node.clock.now_s += 100
    again = node.drain.begin()
    assert again is not job
    assert await node.after(QUIET_S - 1) is DrainState.DRAINING
    assert await node.after(1) is DrainState.DRAINED
    assert node.events == ["node.draining", "node.drain_ended", "node.draining", "node.drained"]


async def test_total_work_reported_by_a_drain_grows_when_new_writes_arrive():
    """Otherwise progress would exceed the total. Writes for an unreachable region are left out."""
    node = Node()
    node.up.discard(B1)
    assert node.drain.begin().items_total == 2
    node.drain.return_to_service()
    node.up.add(B1)
    job = node.drain.begin()
    node.waiting = 10
    await node.after(1.23456789)
    assert (job.items_total, job.items_done, job.extra_progress_fields["quiet_s"]) == (12, 0, 1.235)


async def test_stopping_node_cannot_return_to_service():
    """Load balancers must not send anything to it."""
    node = Node()
    node.drain.mark_stopping()
    assert await node.after(1.0) is DrainState.STOPPING
    node.drain.return_to_service()
    with pytest.raises(AdminRequestRefused, match="already shutting down"):
        node.drain.begin()
    assert node.drain.state is DrainState.STOPPING
