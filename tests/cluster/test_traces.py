"""Traces of real processes: from the client's header to the other region's replicas."""

import json
import re
import uuid
from typing import Any

import pytest

from scripts.stage.cluster import call, wait_until
from tests.cluster.metrics import metrics
from tests.support.collector import CAN_EXPORT, attributes

pytestmark = pytest.mark.cluster


def ask(cluster, node, method, path, content="", **headers):
    """Send a traced request, and return its response and its trace."""
    trace_id = uuid.uuid4().hex
    headers["traceparent"] = f"00-{trace_id}-00f067aa0ba902b7-01"
    body = {"content": content} if content else None
    return call(method, f"{cluster.http_url(node)}{path}", body, headers), trace_id


def shown(cluster, wanted):
    """Run ``stele trace``, and return the traces by id."""
    view = json.loads(cluster.stele("trace", wanted, "-o", "json").stdout)
    assert view["silent"] == []
    return {trace["trace_id"]: trace for trace in view["traces"]}


def wait_for_local_reads(cluster, node):
    """For some seconds after a start or a pause, a node confirms reads with the other region."""
    created, _ = ask(cluster, node, "POST", "/documents?w=all", "read until it stays local")

    def is_read_local():
        _, read = ask(cluster, node, "GET", created.headers["Location"])
        return all(span["name"] != "rpc.read_here" for span in shown(cluster, read)[read]["spans"])

    wait_until(is_read_local)


def test_traces_of_create_read_and_delete_are_found_by_document_id(two):
    """Each trace includes all requests to replicas, in both regions."""
    wait_for_local_reads(two, "a2")
    created, create = ask(two, "a1", "POST", "/documents?w=2", "found by its id")
    document = f"/documents/{created.json['id']}"
    two.wait_replicated()
    _, read = ask(two, "a2", "GET", f"{document}?r=2")
    _, delete = ask(two, "b1", "DELETE", f"{document}?consistency=each_quorum")
    two.wait_replicated()

    traces = shown(two, created.json["id"])
    assert list(traces) == [delete, read, create], "the newest first"
    names = {
        trace_id: [span["name"] for span in trace["spans"]] for trace_id, trace in traces.items()
    }
    assert {"POST /documents", "coordinator.create", "replica.merge", "rpc.merge", "rpc.ship"} == (
        set(names[create])
    )
    assert {*names[read]} == {"GET /documents/{id}", "coordinator.read", "rpc.fetch"}
    assert "rpc.write_here" in names[delete]
    assert {span["node"] for span in traces[create]["spans"]} >= {"a1", "a2"}
    assert any(span["node"].startswith("b") for span in traces[create]["spans"])
    assert not any(trace["error"] for trace in traces.values())

    told = two.stele("trace", create).stdout
    assert f"POST /documents, trace {create}" in told
    assert "· rpc.merge to a2" in told
    assert re.search(r"acked=[23]\b", told), "two are waited for, and the third may be as quick"
    assert read in two.stele("traces", "--slowest", "--limit", "500").stdout
    assert "no node has trace" in two.stele("trace", "1" * 32, exit_code=1).stderr
    assert "neither a trace id" in two.stele("trace", "x", exit_code=2).stderr
    # The log records when the other region received the write.
    wait_until(lambda: create in str(two.events("a1", "document.replicated")))


@pytest.mark.skipif(not CAN_EXPORT, reason="the extra otel is not installed")
def test_a_collector_gets_every_span(two, collector):
    """The exported spans equal those that the nodes keep: ids, parents, times and attributes."""
    created, create = ask(two, "a2", "POST", "/documents?w=2", "for the collector")
    two.wait_replicated()
    trace: dict[str, Any] = {}

    def all_are_sent():
        # Replicas whose response was not awaited may end their spans later.
        trace.update(shown(two, create)[create])
        return len(collector.spans(create)) == len(trace["spans"])

    wait_until(all_are_sent)
    sent = {span.span_id.hex(): (node, span) for node, span in collector.spans(create)}
    for known in trace["spans"]:
        node, span = sent[known["span_id"]]
        assert (node, span.name) == (known["node"], known["name"])
        assert span.parent_span_id.hex() == known["parent_id"]
        assert span.start_time_unix_nano == known["started_us"] * 1000
        assert span.end_time_unix_nano - span.start_time_unix_nano == known["duration_us"] * 1000
        assert attributes(span) == known["attributes"]
    assert any(attributes(span).get("document") == created.json["id"] for _, span in sent.values())
    exported = metrics(two, "a2")
    assert exported["stele_trace_spans_exported_total"] >= 3
    assert exported['stele_trace_spans_dropped_total{reason="collector"}'] == 0
