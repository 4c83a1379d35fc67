"""Layout changes as operators see them: validation, starting, and progress."""

import asyncio
import re
from functools import partial
from inspect import isawaitable

import msgspec
import pytest

from kvnode.admin import health
from kvnode.admin.actions import admin_routes
from kvnode.admin.health import CheckSeverity, failed_check_messages, run_checks
from kvnode.admin.listener import decode_body
from kvnode.admin.reports import report_layout as layout_view
from kvnode.errors import AdminRequestRefused, MalformedAdminRequest
from kvnode.services.jobs import JobState
from kvnode.views import routes
from kvnode.views.layout import LayoutCommitRequest, StagedChanges
from kvnode.views.nodes import DrainState
from tests.simulation.cluster import REGION, settings_of
from tests.simulation.run import simulated
from tests.simulation.sickness import hang_disk, heal_disk
from tests.simulation.support.nodes import on
from tests.simulation.support.rebalancing import FOUR, changed, commit, layout_changes, spare, stage


def refused(do, reason):
    """Check that a call is rejected with this message."""
    with pytest.raises(AdminRequestRefused, match=re.escape(reason)):
        do()


def _request(cluster, route, argument):
    """Send a request to a1's admin route, and return the pending response."""

    async def handle(node):
        (found,) = (each for each in admin_routes(node) if each.declared is route)
        response = found.handler(argument)
        return await response if isawaitable(response) else response

    return asyncio.ensure_future(on(cluster, "a1", handle))


@pytest.mark.parametrize("route", ["COMMIT_LAYOUT", "LEAVE", "REPLACE"])
@simulated(settings_of(4))
async def test_job_is_acknowledged_only_once_its_start_is_durable(cluster, route):
    """Regression: a crash just after the response lost the change."""
    if route == "COMMIT_LAYOUT":
        stage(cluster, weights={"a2": 2})
    argument = {"COMMIT_LAYOUT": LayoutCommitRequest(1), "LEAVE": "a4", "REPLACE": "a1"}[route]
    hang_disk(cluster.nodes["a1"])
    response = _request(cluster, getattr(routes, route), argument)
    await asyncio.sleep(0.5)
    assert not response.done()
    heal_disk(cluster.nodes["a1"])
    job = await response
    await cluster.until(lambda: job.state is JobState.DONE, 300.0, "the job has not ended")


@simulated(FOUR)
async def test_staged_layout_change_is_planned_committed_and_completed(cluster):
    """The job counts replicas, and can't be cancelled once the change has begun."""
    first = layout_changes(cluster)
    for number in range(20):
        await cluster.create("a2", f"body {number}", write=2)
    refused(first.preview_staged_change, "nothing is staged")
    stage(cluster, add=[msgspec.to_builtins(spare(cluster))])
    stage(cluster, weights={"a2": 2})
    plan = first.preview_staged_change()
    assert [one.id for one in plan.nodes if one.joining] == ["a4"]
    assert plan.replica_move_count > 0
    refused(lambda: commit(cluster, plan.epoch + 1), "plan the change again")
    job = commit(cluster, plan.epoch)
    assert not first.staged_changes
    assert (job.items_total, job.state) == (plan.replica_move_count, JobState.RUNNING)
    jobs = cluster.nodes["a1"].serving.jobs
    refused(lambda: jobs.cancel(job), "can't be cancelled")
    refused(lambda: first.start_node_removal("a2"), "is already rebalancing")
    # The other nodes learn of it.
    await asyncio.sleep(1.0)
    refused(
        lambda: layout_changes(cluster, "a2").rebuild_node("a2"), "a layout change is in progress"
    )
    seen = []
    while job.state is JobState.RUNNING:
        seen.append((job.items_done, job.extra_progress_fields["phase"]))
        await asyncio.sleep(0.5)
    assert seen == sorted(seen, key=lambda one: one[0])
    assert list(dict.fromkeys(phase for _, phase in seen))[:4] == [
        "fill",
        "level",
        "switch",
        "retire",
    ]
    await changed(cluster)
    assert job.items_done == job.items_total
    view = layout_view(cluster.nodes["a3"].serving)
    its = {one.id: one for one in view.regions[REGION].members}
    assert {name: its[name].partitions_now for name in its} == {
        one.id: one.partitions_after_change for one in plan.nodes
    }
    assert its["a2"].weight == 2


@simulated(FOUR)
async def test_infeasible_layout_change_is_rejected_before_it_starts(cluster):
    """A change can't be cancelled once it has started, so it must be able to finish."""
    first, here = layout_changes(cluster), msgspec.to_builtins(spare(cluster))
    there = msgspec.to_builtins(cluster.settings.node[0])
    for body in (b"", b"[1]", b'{"ad": []}', b'{"add": [{"id": "a4"}]}', b'{"weights": {"a1": 0}}'):
        with pytest.raises(MalformedAdminRequest):
            first.stage(decode_body(body, StagedChanges))
    for wanted, reason in (
        ({"remove": ["a9"]}, "a9 is not a member"),
        ({"remove": ["a1"]}, "would be left with 2"),
        ({"weights": {"a4": 2}}, "a4 is not a member"),
        ({"add": [here | {"region": "b"}]}, "another region"),
        ({"add": [there]}, "a1 is a member of region a already"),
        ({"add": [here | {"rpc_port": there["rpc_port"], "host": there["host"]}]}, "is used by a1"),
    ):
        refused(partial(stage, cluster, **wanted), reason)
    assert not first.staged_changes
    refused(lambda: first.start_node_removal("a3"), "would be left with 2")
    refused(lambda: first.rebuild_node("a2"), "a1 can't rebuild a2")
    stage(cluster, add=[here])
    refused(lambda: first.start_node_removal("a3"), "another layout change is staged on this node")
    stage(cluster, at="a2", add=[here])
    await asyncio.sleep(1.0)
    refused(lambda: commit(cluster, 1, at="a2"), "only a1 can start")
    cluster.kill("a4")
    await asyncio.sleep(5.0)
    refused(lambda: commit(cluster, 1), "a4 is unreachable at")
    await cluster.restart("a4")
    cluster.kill("a3")
    await asyncio.sleep(8.0)
    refused(lambda: commit(cluster, 1), "outdated layout: a3;")
    assert not first.discard_staged_change()
    assert cluster.rings.layouts[REGION].epoch == 1


@simulated(settings_of(nodes=4))
async def test_layout_change_reports_a_down_member_and_resumes_on_its_return(cluster, monkeypatch):
    """The layout view names the awaited members at once. Health checks do so after minutes."""
    monkeypatch.setattr(health, "LAYOUT_STUCK_AFTER_S", 40.0)
    await cluster.create("a2", "body", write=2)
    job = layout_changes(cluster).start_node_removal("a4")
    await asyncio.sleep(1.0)
    cluster.kill("a3")
    node = cluster.nodes["a1"].serving
    await asyncio.sleep(30.0)
    assert layout_view(node).wait_reason_by_node == {"a3": "to settle"}
    assert 10.0 < node.layout_changes.time_without_progress_s < 31.0
    assert not [
        one
        for one in failed_check_messages(run_checks(node), CheckSeverity.WARNING)
        if "layout change" in one
    ]
    await asyncio.sleep(40.0)
    (told,) = [
        one
        for one in failed_check_messages(run_checks(node), CheckSeverity.WARNING)
        if "layout change" in one
    ]
    assert told.endswith("for a3 to continue a layout change")
    assert job.state is JobState.RUNNING
    await cluster.restart("a3")
    await changed(cluster)
    await asyncio.sleep(1.0)
    assert (job.state, node.layout_changes.time_without_progress_s) == (JobState.DONE, 0.0)
    assert job.extra_progress_fields["waits_for"] == {}
    left = cluster.nodes["a4"].serving
    assert "not a member" in layout_view(left).not_active_member_reason


@simulated(settings_of())
async def test_node_drains_on_operator_request(cluster):
    """Once drained, the node also has a complete id filter, which makes misses fast."""
    node = cluster.nodes["a2"].serving
    draining = node.background.drain
    draining.begin()
    await cluster.until(lambda: draining.state is DrainState.DRAINED, 5.0, "it goes on")
    assert node.replica.records._id_filter.complete


@simulated(settings_of())
async def test_fenced_node_is_trusted_again_only_after_a_rebuild(cluster):
    """Its peers serve in its place meanwhile. A layout change can't start without them."""
    created = [await cluster.create("a1", f"body {n}", write=3) for n in range(20)]
    node = cluster.nodes["a2"].serving
    cluster.kill("a3")
    await asyncio.sleep(8.0)
    refused(lambda: node.layout_changes.rebuild_node("a2"), "too few other replicas are up")
    assert node.background.ledger.fenced_partitions() == []
    await cluster.restart("a3")
    await asyncio.sleep(8.0)
    job = node.layout_changes.rebuild_node("a2")
    assert node.layout_changes.rebuild_node("a2") is job
    assert len(node.background.ledger.fenced_partitions()) == job.items_total
    refused(lambda: node.jobs.cancel(job), "a rebuild can't be cancelled")
    for one in created:
        assert (await cluster.read("a1", one.document_id, read=2)).stored_document is not None
    await cluster.until(lambda: job.state is JobState.DONE, 60.0, lambda: job.items_done)
    assert (job.items_done, node.background.ledger.fenced_partitions()) == (job.items_total, [])
