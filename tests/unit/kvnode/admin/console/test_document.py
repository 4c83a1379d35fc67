"""The console's list of recent documents, and its view of one document."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from kvnode.admin.console.document import render_document, render_recent_documents
from kvnode.admin.console.monitor import ParsedLogEvent
from kvnode.topology.ids import format_document_id
from kvnode.views.nodes import DocumentReplicasView, RecordView, ReplicaView
from kvnode.views.traces import SpanView, TraceView
from tests.support.cluster_views import sound
from tests.support.console import Page, look

ID, OTHER_ID = (format_document_id(bytes(range(first, first + 16))) for first in (0, 1))
LIVE = RecordView("created", 1_000, None, "ab" * 32, 5, None, None)
DELETED = replace(LIVE, state="deleted", deleted_at_ms=60_000, purge_or_expire_at_ms=120_000)


def trace(name, at_s, status, documents=(ID,), **fields):
    return TraceView(
        "ab" * 16,
        name,
        "a2",
        at_s * 10**6,
        900,
        None,
        1,
        ["a2"],
        [*documents],
        status=status,
        **fields,
    )


LIFE = [
    trace("DELETE /documents/{id}", 60, 204),
    trace("GET /documents/{id}", 30, 200),
    trace("POST /documents", 1, 201),
]


def replica(node, record=None, **fields):
    return ReplicaView(node, node[0], **{"has_responded": True, "record": record, **fields})


def life_of(*replicas, traces=(), now_ms=0):
    document = DocumentReplicasView(ID, 7, ["a1", "a2", "a3"], [*replicas])
    html = render_document(document, traces, [], None, now_ms)
    life = re.search('<ol class="life">(.*?)</ol>', html)[1]
    return [Page(item.split("</summary>")[0]).text for item in life.split("</li>")[:-1]]


def test_life_runs_from_the_create_to_the_purge():
    replicas = [
        replica("a1", LIVE),
        replica("a2", DELETED, hinted_handoff_targets=["a3"]),
        replica("a3", has_responded=False),
    ]
    assert [entry.removeprefix("1970-01-01 ") for entry in life_of(*replicas, traces=LIFE)] == [
        "00:00:01POST /documents 201through a2, 0.9 ms",
        "00:00:01Created",
        "00:00:30GET /documents/{id} 200through a2, 0.9 ms",
        "00:01:00DELETE /documents/{id} 204through a2, 0.9 ms",
        "00:01:00Deleted",
        "Now: the tombstone is on 1 of 3 replicas. Stale: a1. Unknown: a3. a2 holds a hint for a3.",
        "00:02:00Purge due: the replicas drop the tombstone, once they all have it.",
    ]


def test_life_shows_a_document_as_expired_from_its_expiry_time_on():
    replicas = [replica(node, replace(LIVE, expires_at_ms=9_000)) for node in ("a1", "a2", "a3")]
    assert "Now: the document is on 3 of 3 replicas." in life_of(*replicas, now_ms=8_999)
    assert life_of(*replicas, now_ms=9_000)[1:] == [
        "1970-01-01 00:00:09Expired",
        "Now: the document has expired. Its record awaits removal on 3 of 3 replicas.",
    ]


def test_life_of_a_reused_key_is_that_of_its_latest_document():
    later = replace(LIVE, generation=1, expires_at_ms=90_000, purge_or_expire_at_ms=90_000)
    assert life_of(replica("a1", DELETED), replica("a2", later), replica("a3", later))[1:] == [
        "Now: the document is on 2 of 3 replicas. Stale: a1.",
        "1970-01-01 00:01:30Expires",
    ]


@pytest.mark.parametrize(
    ("fields", "ending"),
    [
        ({}, "The document has expired, has been purged, or never existed."),
        ({"is_corrupt": True}, "Unknown: a2."),
        ({"hinted_handoff_targets": ["a3"]}, "a2 holds a hint for a3."),
    ],
)
def test_document_without_a_record_counts_as_gone_only_if_no_node_may_have_one(fields, ending):
    life = life_of(replica("a1"), replica("a2", **fields), replica("a3"))
    assert life == [f"Now: no record was found. {ending}"]


def test_shows_the_ring_replicas_spans_and_events_of_the_document():
    replicas = [
        replica("a1", LIVE),
        replica("a2", DELETED),
        replica("b1", has_responded=False, failure_reason="unreachable"),
        replica("b2"),
    ]
    held = DocumentReplicasView(ID, 7, ["a1", "a2", "b1"], replicas)
    events = [
        ParsedLogEvent("2026-01-01T00:00:00.000000Z", "a1", "info", name, {"document": document})
        for name, document in (("document.created", ID), ("document.deleted", ""))
    ]
    span = SpanView("01", None, "DELETE /documents/{id}", "server", "a2", 0, 900, None, {})
    part = SpanView("02", "01", "rpc.merge", "client", "a2", 100, 700, "timeout", {"peer": "<a1>"})
    traces = [trace(span.name, 0, 204, spans=[part, span])]
    text = Page(render_document(held, traces, events, look(sound()), 0)).text
    assert "Replicas in region a" in text
    assert "created, 5 B1970-01-01 00:00:01" in text
    assert "1970-01-01 00:01:001970-01-01 00:02:00" in text
    assert "document.created" in text
    assert "· rpc.merge to <a1>0.10 ms0.70 msfailed: timeout" in text
    assert "document.deleted" not in text
    assert "b1bowner?" in text, "a node that is down still owns it"
    assert "b2" not in text


def test_recent_documents_have_their_requests_in_order_and_leave_out_secrets():
    secret = "01a2e1e0-df76-7440-f548-4ca6448cbc0b"
    others = [
        trace("POST /documents/{id}/take", 70, 410, [OTHER_ID], tenant="shop"),
        trace("POST /secrets", 80, 201, [secret]),
        trace("POST /documents/batch", 90, 200, [ID, OTHER_ID]),
    ]
    html = render_recent_documents(LIFE + others)
    assert re.findall(r'data-tenant="(\w*)">([\w-]+)', html) == [("shop", OTHER_ID), ("", ID)]
    steps = [" ".join(step) for step in re.findall(r"<b>(\w+)</b> (\d+)", html)]
    assert steps == ["take 410", "create 201", "read 200", "delete 204"]


@given(st.text(st.sampled_from("<>&\"'=/ ab"), min_size=1, max_size=12))
def test_text_from_nodes_adds_no_tag_and_no_attribute(text):
    def pages(text):
        traces = [replace(trace(text, 1, 200, tenant=text), node=text, trace_id=text)]
        replicas = [replica(text, LIVE, hinted_handoff_targets=[text])]
        document = DocumentReplicasView(ID, 7, [text], replicas)
        htmls = render_recent_documents(traces), render_document(document, traces, [], None, 0)
        return [(page.tags, page.attributes) for page in map(Page, htmls)]

    assert pages(f"<i x>{text}") == pages("plain")
