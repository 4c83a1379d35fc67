"""What operators can inspect and request: copies of a document, counters, traces, and more."""

import asyncio
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, generate_latest

from docservice.creation import NewDocument
from docservice.sessions.session import Session
from kvnode.admin.health import CheckSeverity, failed_check_messages, run_checks
from kvnode.admin.metrics.families import MetricCollector
from kvnode.admin.metrics.node import node_metrics
from kvnode.admin.recovery import recover_deleted_document
from kvnode.admin.reports import (
    report_document_replicas,
    report_members,
    report_regions,
    report_ring,
    report_status,
)
from kvnode.errors import AdminRequestRefused, Unavailable
from kvnode.replica.quarantine import QuarantineState
from kvnode.rpc.connection import ResponseStats
from kvnode.rpc.operations import OPERATIONS, Op
from kvnode.services.jobs import JobState
from kvnode.store import WriteOptions
from kvnode.topology.ids import NodeId, format_document_id, parse_document_id
from kvnode.topology.settings import AntiEntropySettings, HintSettings, RegionSettings
from kvnode.tracing import CURRENT_SPAN
from tests.simulation.cluster import settings_of
from tests.simulation.convergence import level, unready_reasons
from tests.simulation.run import simulated
from tests.simulation.support.lifecycle import ending, purged
from tests.simulation.support.regions import SHIPPED, TWO
from tests.simulation.support.repairs import create_while_down
from tests.support.rings import member

SELDOM = settings_of(antientropy=AntiEntropySettings(interval_s=600.0))


@simulated(SELDOM, seeds=2)
async def test_repair_job_finishes_only_after_all_peers_are_compared(cluster):
    """The job waits for the peer that is down, and reports that."""
    antientropy = cluster.nodes["a1"].serving.background.antientropy
    await cluster.lose("a3")
    job = antientropy.repair_now()
    assert job.items_total == 2 * len(cluster.ring.partitions_of(NodeId("a1")))
    await cluster.until(lambda: job.extra_progress_fields["peers"] == ["a3"], 20.0, lambda: job)
    assert (job.state, job.items_done) == (JobState.RUNNING, job.items_total // 2)
    assert antientropy.repair_now() is job
    await cluster.restart("a3")
    await cluster.until(lambda: job.state is JobState.DONE, 90.0, lambda: job)
    assert job.items_done == job.items_total


@simulated(seeds=2)
async def test_operator_finds_a_tenants_document_by_its_client_visible_id(cluster):
    """The operator also learns the id that appears in the nodes' logs and other views."""
    machine = cluster.nodes["a1"]
    (made,) = await machine.documents.for_tenant("shop").create_all(
        [NewDocument("theirs")],
        WriteOptions(quorum=3, sloppy=False),
        machine.clock.monotonic_s() + 1.0,
        [Session()],
    )
    created = made.document_id
    serving = cluster.nodes["a2"].serving
    shown = await report_document_replicas(serving, "shop", created)
    stored = parse_document_id(shown.stored_id)
    assert shown.id == format_document_id(created) != shown.stored_id
    assert all(one.record for one in shown.replicas if one.node in shown.owners)
    same = await report_document_replicas(serving, "", stored)
    assert shown == replace(same, id=shown.id, stored_id=shown.stored_id)
    for other in (
        await report_document_replicas(serving, "", created),
        await report_document_replicas(serving, "b", created),
    ):
        assert not any(one.record for one in other.replicas)


@simulated(seeds=1)
async def test_status_reports_event_loop_lag_and_identity_provider_errors_separately(cluster):
    """Monitoring reads them from the JSON of `stele status`."""
    node = cluster.nodes["a1"].serving
    assert (
        report_status(node).event_loop_lag_warning,
        report_status(node).identity_provider_warning,
    ) == ("", "")
    why = "it does not answer"
    node.certificates = SimpleNamespace(
        identity_provider_warning=lambda: why, warnings=lambda _: []
    )
    node.background_throttle.lag_s = 9.0
    shown = report_status(node)
    assert "9" in shown.event_loop_lag_warning
    assert why in shown.identity_provider_warning


@simulated(settings_of(4, regions="ab", between=SHIPPED), seeds=2)
async def test_admin_views_include_an_unreachable_region(cluster):
    """The views show the region's layout, its nodes' states, and each replica's record."""
    document_id = (await cluster.create("a1", "secret", write=2)).document_id
    await level(cluster)
    await asyncio.sleep(5.0)
    serving = cluster.nodes["a1"].serving
    shown = await report_document_replicas(serving, "", document_id)
    held, besides = shown.replicas[:6], shown.replicas[6:]
    assert [one.region for one in held] == ["a"] * 3 + ["b"] * 3
    assert [one.node for one in held] == shown.owners
    assert [one.record for one in held] == [held[0].record] * 6
    assert [one.region for one in besides] == ["a", "b"]
    assert not any(one.is_owner for one in besides)
    other = report_ring(serving).other_regions["b"]
    assert other.digest == report_ring(cluster.nodes["b1"].serving).digest
    assert (other.under_replicated, other.quorum_share) == (0, 1.0)
    *_, b1, _, _, _ = report_members(serving)["members"]
    assert (b1.id, b1.region, b1.state) == ("b1", "b", "alive")
    assert b1.watermark_ms >= report_regions(serving).regions["b"].watermark_ms
    assert "cannot reach" not in repr(
        failed_check_messages(run_checks(serving), CheckSeverity.WARNING)
    )
    cluster.cut_off("b")
    cut_ms = serving.clock.wall_ms()
    await asyncio.sleep(20.0)
    shown = await report_document_replicas(serving, "", document_id)
    assert all(one.has_responded == (one.region == "a") for one in shown.replicas)
    other = report_ring(serving).other_regions["b"]
    assert (other.under_replicated, other.quorum_share) == (other.partitions, 0.0)
    assert report_members(serving)["members"][-1].state == "unreachable"
    since_ms = report_regions(serving).regions["b"].cut_off_since_ms
    assert cut_ms <= since_ms < cut_ms + 15_000
    assert "cannot reach region b" in failed_check_messages(
        run_checks(serving), CheckSeverity.WARNING
    )
    await cluster.heal()
    await level(cluster)
    assert report_regions(serving).regions["b"].cut_off_since_ms is None


@simulated(ending(), seeds=2)
async def test_recovering_a_deleted_document_creates_exactly_one_new_document(cluster):
    """Only one replica has the content. The tombstone stays, and is eventually purged."""

    def asked(name, document_id, tenant=""):
        node = cluster.nodes[name].serving
        body = b'{"by": "anna"}'
        answer = recover_deleted_document(node, tenant, document_id, body, "bert" if tenant else "")
        return cluster.loop.spawn(cluster.nodes[name].process, answer)

    created = await cluster.create("a1", "deleted by mistake", write=3, ttl_s=1000)
    deleted = created.document_id
    with pytest.raises(AdminRequestRefused, match="is not deleted"):
        await asked("a1", deleted)
    await cluster.delete("a2", deleted, write=3)
    found = await asked("a3", deleted)
    assert await asked("a1", deleted) == found
    new = parse_document_id(found.id)
    assert new not in (None, deleted)
    copies = [cluster.nodes[owner].stored(new) for owner in cluster.owners(new)]
    assert {copy.create.content for copy in copies if copy} == {b"deleted by mistake"}
    assert {copy.create.expires_at_ms for copy in copies if copy} == {
        created.stored_document.expires_at_ms
    }
    assert cluster.nodes["a2"].stored(deleted).tombstone is not None
    (line,) = cluster.nodes["a3"].events("document.recovered")
    assert line.fields == {
        "document": found.id,
        "deleted": format_document_id(deleted),
        "by": "anna",
    }
    await purged(cluster, deleted)
    with pytest.raises(AdminRequestRefused, match="was deleted and purged"):
        await asked("a1", deleted)


@simulated()
async def test_recovered_document_belongs_to_the_original_tenant(cluster):
    """Both ids are the ones that the tenant's clients see. The operator is the signed-in user."""
    node = cluster.nodes["a1"].serving
    created = await cluster.create("a1", "of a shop", write=3)
    await cluster.delete("a1", created.document_id, write=3)
    # The shop's name for what is stored under this id.
    known = node.tenant_scoped_document_id(created.document_id, "shop")
    found = await cluster.loop.spawn(
        cluster.nodes["a1"].process, recover_deleted_document(node, "shop", known, b"", "bert")
    )
    stored = node.tenant_scoped_document_id(parse_document_id(found.id), "shop")
    assert cluster.nodes["a1"].stored(stored).create.content == b"of a shop"
    (line,) = cluster.nodes["a1"].events("document.recovered")
    assert (line.fields["tenant"], line.fields["by"]) == ("shop", "bert")


#: Hints and writes for other regions are not handed on at once.
SLOW = settings_of(
    regions="ab",
    hints=HintSettings(rate_bytes_per_s=2_000),
    between=RegionSettings(ship_interval_s=20.0),
)


@simulated(SLOW, seeds=2)
async def test_losing_a_drained_node_loses_no_data(cluster):
    """The node has handed off its hints, and shipped the writes that another region lacked."""
    missed = await create_while_down(cluster, "a3", count=40)
    cluster.nodes["a3"].start()
    await cluster.until(lambda: cluster.agree("a1", "a3"), 10.0, "a1 does not hold a3 for up")
    serving = cluster.nodes["a1"].serving
    replica, job = serving.replica, serving.background.drain.begin()
    assert replica.hints.stored_count > 0
    assert replica.outbox.backlog_count("b") > 0
    assert job.items_total == replica.hints.stored_count + replica.outbox.backlog_count("b")
    assert unready_reasons(serving) == ["an operator is draining it"]
    await cluster.until(lambda: job.state is JobState.DONE, 60.0, lambda: job)
    assert (job.items_done, job.extra_progress_fields["writes"]) == (job.items_total, 0)
    assert unready_reasons(serving) == ["an operator has drained it"]
    cluster.power_off("a1")
    for name in ("a3", *cluster.region("b")):
        for document_id in missed:
            assert cluster.nodes[name].stored(document_id) is not None, name
    assert cluster.nodes["a1"].events("node.drained")


def counters(node):
    """All counters that a node exports, by name and labels."""
    return {
        (sample.name, tuple(sample.labels.items())): sample.value
        for family in MetricCollector(partial(node_metrics, node)).collect()
        if family.type == "counter"
        for sample in family.samples
    }


def fallen(before, after):
    """Names of counters that are lower than before, or gone."""
    return [
        name for (name, labels), count in before.items() if after.get((name, labels), 0) < count
    ]


@simulated(ending(), seeds=3)
async def test_counters_never_decrease_while_a_node_runs(cluster):
    """Prometheus would treat a decrease as a restart, and add the counter's new value.

    Documents are created, deleted or expired, and purged, a peer is down, and a stale copy is
    released.
    """
    seen = {}

    def look():
        for machine in cluster.alive():
            found = counters(machine.serving)
            assert fallen(seen.get(id(machine.serving), {}), found) == []
            seen[id(machine.serving)] = found

    quarantine = cluster.nodes["a1"].serving.replica.quarantine
    quarantine.add(bytes(16), b"late")
    await asyncio.sleep(1.0)
    (copy,) = quarantine.copies(b"", 1)
    if copy.state is QuarantineState.AWAITING_CHECK:
        quarantine.mark_orphan(copy)
    for second in range(50):
        look()
        created = await cluster.create("a1", f"document {second}", write=2)
        if second % 2:
            await cluster.delete("a2", created.document_id, write=2)
        if second == 10:
            await cluster.lose("a3")
        if second == 20:
            await cluster.restart("a3")
        if second == 25:
            await asyncio.sleep(1.0)
            (copy,) = quarantine.copies(b"", 1)
            # This happens when its partition moves to another node.
            quarantine.remove(copy)
        await asyncio.sleep(1.0)
    look()


@simulated(settings_of())
async def test_metrics_stay_small_in_a_thousand_node_cluster(cluster):
    """Prometheus would store any per-peer series once for each of the thousand nodes."""
    node = cluster.nodes["a1"].serving
    others = [member(f"a{number}", number=number) for number in range(1, 1001)]
    own = node.rings.layouts["a"]
    node.rings.install_layout(replace(own, epoch=2, members=tuple(others)))
    node.gossip.membership.set_members(node.rings.nodes_of("a"), node.clock.monotonic_s())
    for number, peer in enumerate(node.peers_in_region):
        node.state.clock_guard.skews.observe(peer, 0, 1, number)
        node.transport.response_stats[peer] = {
            op: ResponseStats() for op in OPERATIONS.values() if op > Op.REFUSED
        }
    registry = CollectorRegistry()
    registry.register(MetricCollector(partial(node_metrics, node)))
    # A single series for each peer would add more than this.
    assert len(generate_latest(registry)) < 30_000
    await asyncio.sleep(0)


@contextmanager
def traced(machine, tracer):
    """Trace the requests to a machine in this block, as children of the yielded span."""
    request, context = tracer.begin_span("request", "server"), machine.process.context
    context.run(CURRENT_SPAN.set, request)
    yield request
    context.run(CURRENT_SPAN.set, None)


def spans(cluster, request):
    """Return the spans of a trace, collected from all nodes."""
    tracers = [machine.serving.tracer for machine in cluster.nodes.values()]
    return [span for tracer in tracers for span in tracer.store.spans_of_trace(request.trace_id)]


def asked(found, name):
    """Return which node called which, as shown by parent and child spans."""
    ends = {span.span_id: span for span in found if span.name == name and span.kind == "client"}
    answered = [span for span in found if span.name == name and span.kind == "server"]
    for span in answered:
        assert dict(ends[span.parent_id].attributes)["peer"] == span.node
    assert {span.parent_id for span in answered} == set(ends)
    return {span.node: ends[span.parent_id].node for span in answered}


@simulated(TWO, seeds=2)
async def test_a_create_has_a_span_on_every_node_that_took_part(cluster):
    """This includes the remote region's node, which gets the write after the client's response."""
    with traced(cluster.nodes["a1"], cluster.nodes["a1"].serving.tracer) as request:
        await cluster.create("a1", "content", write=2)
    await level(cluster)
    found = spans(cluster, request)
    assert asked(found, "rpc.merge") == {"a2": "a1", "a3": "a1"}
    ((shipped_to, shipped_by),) = asked(found, "rpc.ship").items()
    assert (shipped_by, shipped_to[0]) == ("a1", "b")
    (coordinator,) = (span for span in found if span.name == "coordinator.create")
    parts = [span for span in found if span.kind == "client" or span.name == "replica.merge"]
    assert {span.parent_id for span in parts} == {coordinator.span_id}
    assert len(parts) == 4
    assert dict(coordinator.attributes)["acked"] == 2
    assert not any(span.error for span in found)


@simulated(TWO)
async def test_trace_includes_spans_of_the_remote_regions_coordinator(cluster):
    """The spans of that region's replicas belong to the request that its coordinator received."""
    with traced(cluster.nodes["a1"], cluster.nodes["a1"].serving.tracer) as request:
        await cluster.create("a1", "content", write=2, sloppy=False, each_region=True)
    await level(cluster)
    found = spans(cluster, request)
    ((there, _),) = asked(found, "rpc.write_here").items()
    (far,) = (span for span in found if (span.name, span.kind) == ("rpc.write_here", "server"))
    assert {span.node for span in found if span.parent_id == far.span_id} == {there}
    assert set(asked(found, "rpc.merge")) | {"a1", there} == set(cluster.nodes)


@simulated(TWO)
async def test_errors_are_recorded_on_the_span_that_failed(cluster):
    """Writes that could not be shipped are shipped later, in the same trace."""
    cluster.cut_off("b")
    await asyncio.sleep(6)
    with traced(cluster.nodes["a1"], cluster.nodes["a1"].serving.tracer) as request:
        with pytest.raises(Unavailable):
            await cluster.create("a1", "refused", write=2, sloppy=False, each_region=True)
        await cluster.create("a1", "content", write=2)
    await cluster.heal()
    await level(cluster)
    found = spans(cluster, request)
    failed = [(span.name, span.error) for span in found if span.error]
    assert failed == [("coordinator.create", "unavailable")]
    assert len(asked(found, "rpc.ship")) == 1
