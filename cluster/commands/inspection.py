"""Commands that inspect data and requests: ring, owners, hints, traces and trace."""

import json
import re
import secrets
from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec
import typer
from rich.text import Text

from cluster.admin import api
from cluster.admin.cluster import Cluster
from cluster.admin.polling import poll_events
from cluster.commands.options import (
    Invocation,
    ShowAllNodesOption,
    TenantOption,
    parse_address,
)
from cluster.commands.selection import (
    DocumentIdArgument,
    DocumentKeyOption,
    advise_on_tenant,
    check_id_or_key,
    selected_id,
)
from cluster.commands.tables import (
    AutoFitTable,
    Printable,
    format_log_event,
    format_min_max_range,
    http_api_url,
    node_table,
)
from cluster.errors import EXIT_DEGRADED, UsageError
from cluster.local.survey import newest_rings
from cluster.terminal import print_stderr
from kvnode.topology.ids import parse_document_id
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes, tables
from kvnode.views.erasure import has_content
from kvnode.views.findings import describe_finding, group_findings, make_finding
from kvnode.views.formatting import (
    LARGE_CLUSTER_THRESHOLD,
    format_count,
    format_list,
    format_time,
)
from kvnode.views.nodes import DocumentReplicasView, RegionRing, RingView
from kvnode.views.poller import Poller
from kvnode.views.traces import TracesView, merge_traces

_TRACE_ID_PATTERN = re.compile(r"[0-9a-f]{32}")
#: A trace's name has this prefix if the request reached the node by RPC from another process, such
#: as a standalone API server.
_RPC_TRACE_NAME_PREFIX: Final = "rpc."


def show_ring(
    call: Invocation,
    partitions: Annotated[
        bool, typer.Option("--partitions", help="Also list the replicas of each partition.")
    ] = False,
    show_all: ShowAllNodesOption = False,
) -> None:
    """Show how the hash ring's partitions are assigned to nodes.

    Exits with code 1 if a replica is down, or if nodes disagree about the ring.
    """
    owners: dict[str, Sequence[Sequence[str]]] = {}

    def request(node: NodeSettings) -> RingView:
        found = api.send(node, routes.RING())
        for ring in found.all_regions.values():
            # Nearly all nodes return the same ring, so keep only one copy of it in memory.
            ring.owners = owners.setdefault(ring.digest, ring.owners)
        return found

    rings, errors = call.cluster.query_each(request)
    regions = newest_rings(call.cluster.regions, list(rings.values()))
    others = [
        name
        for name, view in rings.items()
        if any(
            ring.epoch == regions[region].epoch and ring.digest != regions[region].digest
            for region, ring in view.all_regions.items()
            if region in regions
        )
    ]
    output = [
        part
        for ring in regions.values()
        for part in _format_ring(ring, owners=partitions, show_all=show_all)
    ]
    if others:
        output.append(
            f"{format_list(others)} use a different ring; restart them with the same cluster file"
        )
    if errors:
        output.append(f"not compared: {format_list([*errors])}, which did not respond")
    is_degraded = any(ring.under_replicated for ring in [*rings.values(), *regions.values()])
    # A node's response also contains the other regions' rings, which would be duplicates here.
    own = {
        name: msgspec.to_builtins(ring) | {"other_regions": {}} for name, ring in regions.items()
    }
    value = {"regions": own, "disagreeing": others, "silent": list(errors)}
    call.print_final_result(value, *output, exit_code=is_degraded or bool(others))


def _format_ring(ring: RegionRing, *, owners: bool, show_all: bool) -> list[Printable]:
    replicas = ring.partitions * ring.copies
    output: list[Printable] = [
        node_table(
            ring.nodes,
            lambda node: (node.id, ring.region, node.zone),
            {
                "weight": lambda group: format_min_max_range(node.weight for node in group),
                "partitions": lambda group: format_min_max_range(
                    node.owned_partitions for node in group
                ),
                "share": lambda group: (
                    f"{sum(node.owned_partitions for node in group) / replicas:.1%}"
                ),
            },
            show_all=show_all,
            optional_columns=("weight",),
        )
    ]
    if owners:
        rows = [(", ".join(names), str(number)) for number, names in enumerate(ring.owners)]
        output += ["", AutoFitTable(("owners", "partition"), rows, ("partition",))]
    output.append(
        f"\nregion {ring.region}, ring {ring.epoch} ({ring.digest}): "
        f"{format_count(ring.partitions, 'partition')} "
        f"with {format_count(ring.copies, 'replica')} each,\n"
        f"of which {ring.quorum_share:.0%} have a quorum up"
    )
    if ring.under_replicated:
        output.append(f"a replica is down for {format_count(ring.under_replicated, 'partition')}")
    return [*output, ""]


def show_owners(
    call: Invocation,
    document: DocumentIdArgument = None,
    key: DocumentKeyOption = None,
    tenant: TenantOption = "",
) -> None:
    """Show which nodes store a document, and the state of each copy.

    Exits with code 1 if the copies differ, or if one of these nodes does not respond.
    """
    document = selected_id(call, document, key, tenant)
    replicas_view = call.cluster.send_to_any(routes.owners_request(document, tenant))
    owners = [replica for replica in replicas_view.replicas if replica.node in replicas_view.owners]
    are_equal = all(
        replica.has_responded and replica.record == owners[0].record for replica in owners
    )
    doubtful = any(replica.not_serving_reason or replica.is_corrupt for replica in owners)
    call.print_final_result(replicas_view, *_format_replicas(replicas_view))
    _print_tenant_advice(call, replicas_view, key, tenant)
    if doubtful or not are_equal:
        raise typer.Exit(EXIT_DEGRADED)


def _print_tenant_advice(
    call: Invocation, found: DocumentReplicasView, key: str | None, tenant: str
) -> None:
    if not has_content(found.replicas) and (
        advice := advise_on_tenant(call, found.id, key, tenant)
    ):
        print_stderr(advice)


def _format_replicas(replicas_view: DocumentReplicasView) -> list[Printable]:
    stored_id_note = (
        f"\nits stored id is {replicas_view.stored_id}" if replicas_view.stored_id else ""
    )
    where = f"\n{replicas_view.id} is in partition {replicas_view.partition}; times are UTC"
    where += stored_id_note
    return [tables.replicas_table(replicas_view), where]


def show_hints(call: Invocation, show_all: ShowAllNodesOption = False) -> None:
    """Show pending hints: writes that are queued for unavailable nodes.

    Exits with code 1 if a node does not respond.
    """
    responses = call.cluster.send_to_all(routes.HINTS())
    limit = LARGE_CLUSTER_THRESHOLD * len(responses.received) if show_all else tables.ROWS_MAX
    table = tables.hints_table(responses.received, limit)
    findings = [
        make_finding("silent", name, why=str(reason)) for name, reason in responses.errors.items()
    ]
    findings += [
        make_finding("owed", name, others=list(pending), count=sum(pending.values()))
        for name, view in responses.received.items()
        if (pending := view.partitions_to_repair_by_node)
    ]
    call.print_final_result(
        {"nodes": responses.received, "silent": list(responses.errors)},
        table
        if table.rows
        else f"no hints are pending{' on the nodes that respond' if responses.errors else ''}",
        *(describe_finding(finding).summary for finding in group_findings(findings)),
        exit_code=bool(responses.errors),
    )


def list_traces(
    call: Invocation,
    slowest: Annotated[
        bool, typer.Option("--slowest", help="List the slowest traces instead of the newest.")
    ] = False,
    limit: Annotated[int, typer.Option(min=1, max=500, help="Number of traces to list.")] = 20,
) -> None:
    """List the newest or slowest traced requests.

    Exits with code 1 if a node does not respond.
    """
    query = {"order": "slowest" if slowest else "newest", "limit": limit}
    responses = call.cluster.send_to_all(routes.TRACES(query=query))
    traces = merge_traces(responses.received.values())
    traces.sort(key=lambda trace: trace.duration_us if slowest else trace.started_us, reverse=True)
    for name in responses.errors:
        print_stderr(f"{name} does not respond")
    scope = (
        "the nodes that respond have no trace" if responses.errors else "no request was traced yet"
    )
    empty_message = f"{scope}; send a traceparent header to have a request traced"
    call.print_final_result(
        {"traces": traces[:limit], "silent": list(responses.errors)},
        tables.traces_table(traces[:limit]) if traces else empty_message,
        exit_code=bool(responses.errors),
    )


def show_trace(
    call: Invocation,
    wanted: Annotated[
        str | None, typer.Argument(metavar="[ID]", help="Trace id or document id.")
    ] = None,
    key: DocumentKeyOption = None,
    tenant: TenantOption = "",
    at: Annotated[
        list[str] | None,
        typer.Option(
            "--at",
            help="Also fetch traces from a standalone API server (`python -m docservice`). Give "
            "that server's host and its --ops-port.",
            metavar="HOST:PORT",
        ),
    ] = None,
) -> None:
    """Show the trace of a request, or all traces of a document.

    For a document, the command also shows its logged events and its replicas.

    Only a sample of requests is traced. If there is no trace, the command explains how to have a
    request traced. Exits with code 1 if no node knows the id.
    """
    if bool(wanted) == bool(key):
        raise UsageError("specify either a trace id, a document id or --key KEY.")
    argument = wanted or selected_id(call, None, key, tenant)
    wanted = argument.lower()
    document = wanted if parse_document_id(wanted) is not None else None
    if document is None and not _TRACE_ID_PATTERN.fullmatch(wanted):
        raise UsageError(
            f"{argument} is neither a trace id (32 hexadecimal digits) nor a document id (a UUID). "
            "If it is a key, use --key."
        )
    if document:
        check_id_or_key(document, None)
    request = routes.TRACES(query={"document": document}) if document else routes.TRACE(wanted)
    services = [call.cluster.service_at(*parse_address(where, "--at")) for where in at or ()]
    result = call.cluster.send_to_any(request)
    if services:
        result.traces = merge_traces(
            [result, *(call.cluster.send(service, request) for service in services)]
        )
    result.traces.sort(key=lambda trace: trace.started_us, reverse=True)
    events, owners = _document_history(call.cluster, document, tenant) if document else ([], None)
    output: list[Printable] = []
    for trace in reversed(result.traces):
        at_ms = trace.started_us // 1000
        head = f"{trace.name}, trace {trace.trace_id}, {format_time(at_ms)} UTC"
        output += [head, tables.spans_table(trace), ""]
    if owners:
        lines: list[Text | str] = [format_log_event(event["node"], event) for event in events]
        output += [*lines, *[""] * bool(events), *_format_replicas(owners)]
    history = {"events": events, "owners": owners} if owners else {}
    call.print_final_result(msgspec.to_builtins(result) | history, *output)
    _print_trace_not_found_advice(call, result, wanted)
    if owners:
        _print_tenant_advice(call, owners, key, tenant)
    is_known = events or (owners and any(replica.record for replica in owners.replicas))
    if not result.traces and not is_known:
        raise typer.Exit(EXIT_DEGRADED)


def _print_trace_not_found_advice(call: Invocation, result: TracesView, wanted: str) -> None:
    for name in result.unresponsive_nodes:
        print_stderr(f"{name} does not respond, so its spans are missing")
    if any(trace.name.startswith(_RPC_TRACE_NAME_PREFIX) for trace in result.traces):
        print_stderr(
            "a request started in another process; pass --at HOST:PORT to include a standalone "
            "document service"
        )
    if result.traces:
        return
    trace_id, span_id = secrets.token_hex(16), secrets.token_hex(8)
    is_document = parse_document_id(wanted) is not None
    reason = "no request for it was traced" if is_document else f"no node has trace {wanted}"
    if result.unresponsive_nodes:
        reason = f"the nodes that respond have no trace for {wanted}"
    responder = call.cluster.node_named(result.node)
    print_stderr(
        f"{reason}. Only a sample of requests is traced. To trace one, send a traceparent header:\n"
        f"  curl -H 'traceparent: 00-{trace_id}-{span_id}-01' "
        f"{http_api_url(responder)}/documents/{wanted if is_document else 'ID'}\n"
        f"  {call.var.advice.rewrite_command(f'stele trace {trace_id}').strip('`')}"
    )


def _document_history(
    cluster: Cluster, document: str, tenant: str
) -> tuple[list[dict[str, Any]], DocumentReplicasView]:
    """Return the logged events that mention a document, and the state of its replicas."""
    owners = cluster.send_to_any(routes.owners_request(document, tenant))
    ids = {document, owners.stored_id}
    lines_by_node, errors = poll_events(cluster, Poller(cluster.nodes))
    for name in errors:
        print_stderr(f"{name} does not respond, so its events are missing")
    events = [
        {"node": name, **event}
        for name, logged in lines_by_node.items()
        for event in map(json.loads, logged)
        if not ids.isdisjoint(map(str, event.values()))
    ]
    return sorted(events, key=lambda event: str(event["timestamp"])), owners
