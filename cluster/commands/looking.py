"""Commands that inspect data and requests: ring, owners, hints, traces and trace."""

import json
import re
import secrets
from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec
import typer
from rich.text import Text

from cluster.commands.options import AllOption, Invocation, TenantOption, address_of, check_id, note
from cluster.commands.tables import FittingTable, Shown, by_node, data_url, event_line, span
from cluster.errors import EXIT_DEGRADED, UsageError
from cluster.local import admin
from cluster.local.admin import MANY, Answers, first_answer
from cluster.local.survey import ring_of
from kvnode.topology.ids import parse_document_id
from kvnode.topology.settings import NodeSettings
from kvnode.views import tables
from kvnode.views.findings import describe, found, grouped
from kvnode.views.formatting import listed, moment
from kvnode.views.nodes import OwnersView, RegionRing, RingView
from kvnode.views.traces import TracesView, together

_TRACE_ID = re.compile(r"[0-9a-f]{32}")
#: A trace has this name prefix if it started in another process, such as a document service.
_REMOTE_TRACE_PREFIX: Final = "rpc."


def show_ring(
    call: Invocation,
    partitions: Annotated[
        bool, typer.Option("--partitions", help="Also list the replicas of each partition.")
    ] = False,
    every: AllOption = False,
) -> None:
    """Show how the ring's partitions are assigned to nodes.

    Exit code 1: a replica is down, or nodes disagree about the ring.
    """
    settings = call.settings
    owners: dict[str, Sequence[Sequence[str]]] = {}

    def ask(node: NodeSettings, timeout_s: float) -> RingView:
        found = admin.ring(node, timeout_s)
        for one in found.all_regions.values():
            # Nearly all nodes return the same ring, so keep only one copy of it in memory.
            one.owners = owners.setdefault(one.digest, one.owners)
        return found

    rings = Answers(settings.node, ask).given
    regions = {region: ring_of(region, list(rings.values())) for region in settings.region_names}
    others = [
        name
        for name, one in rings.items()
        if any(
            its.epoch == regions[region].epoch and its.digest != regions[region].digest
            for region, its in one.all_regions.items()
        )
    ]
    shown = [
        part for ring in regions.values() for part in _ring(ring, owners=partitions, every=every)
    ]
    if others:
        shown.append(
            f"{listed(others)} use a different ring; restart them with the same cluster file"
        )
    is_short = any(one.under_replicated for one in [*rings.values(), *regions.values()])
    # A node's response also contains the other regions' rings, which would be duplicates here.
    own = {name: msgspec.to_builtins(one) | {"other_regions": {}} for name, one in regions.items()}
    value = {"regions": own, "disagreeing": others}
    call.finish(value, *shown, exit_code=is_short or bool(others))


def _ring(ring: RegionRing, *, owners: bool, every: bool) -> list[Shown]:
    replicas = ring.partitions * ring.copies
    shown: list[Shown] = [
        by_node(
            ring.nodes,
            lambda node: (node.id, ring.region, node.zone),
            {
                "weight": lambda its: span(one.weight for one in its),
                "partitions": lambda its: span(one.owned for one in its),
                "share": lambda its: f"{sum(one.owned for one in its) / replicas:.1%}",
            },
            every=every,
            spare=("weight",),
        )
    ]
    if owners:
        rows = [(", ".join(names), str(number)) for number, names in enumerate(ring.owners)]
        shown += ["", FittingTable(("owners", "partition"), rows, ("partition",))]
    shown.append(
        f"\nregion {ring.region}, ring {ring.epoch} ({ring.digest}): {ring.partitions} partitions "
        f"with {ring.copies} copies each,\nof which {ring.quorum_share:.0%} have a quorum up"
    )
    if ring.under_replicated:
        shown.append(f"{ring.under_replicated} partitions have a replica that is down")
    return [*shown, ""]


def show_owners(
    call: Invocation,
    document: Annotated[str, typer.Argument(metavar="ID", help="Document id.")],
    tenant: TenantOption = "",
) -> None:
    """Show a document's replicas and what each of them holds.

    Exit code 1: the replicas differ, or one does not respond.
    """
    check_id(document)
    held = first_answer(call.settings.node, admin.owners(document, tenant))
    owners = [replica for replica in held.replicas if replica.node in held.owners]
    alike = all(one.answered and one.record == owners[0].record for one in owners)
    doubtful = any(one.doubt or one.damaged for one in owners)
    call.finish(held, *_owners(held), exit_code=doubtful or not alike)


def _owners(held: OwnersView) -> list[Shown]:
    also = f"\nits stored id is {held.stored_id}" if held.stored_id else ""
    where = f"\n{held.id} is in partition {held.partition}; times are UTC{also}"
    return [tables.replicas(held), where]


def show_hints(call: Invocation, every: AllOption = False) -> None:
    """Show the hints (writes for unavailable nodes) that await handoff.

    Exit code 1: a node does not respond.
    """
    answers = Answers(call.settings.node, admin.hints)
    limit = MANY * len(answers.given) if every else tables.ROWS_MAX
    kept = tables.hints(answers.given, limit)
    said = [found("silent", name, why=str(why)) for name, why in answers.missing.items()]
    said += [
        found("owed", name, others=list(owed), count=sum(owed.values()))
        for name, view in answers.given.items()
        if (owed := view.comparisons_owed)
    ]
    call.finish(
        {"nodes": answers.given, "silent": list(answers.missing)},
        kept if kept.rows else "no hints are pending",
        *(describe(one).found for one in grouped(said)),
        exit_code=bool(answers.missing),
    )


def list_traces(
    call: Invocation,
    slowest: Annotated[
        bool, typer.Option("--slowest", help="List the slowest traces instead of the newest.")
    ] = False,
    limit: Annotated[int, typer.Option(min=1, max=500, help="Number of traces to list.")] = 20,
) -> None:
    """List the newest or slowest traced requests.

    Exit code 1: a node does not respond.
    """
    which = f"?order={'slowest' if slowest else 'newest'}&limit={limit}"
    answers = Answers(call.settings.node, admin.traces(which))
    found = together(answers.given.values())
    found.sort(key=lambda one: one.duration_us if slowest else one.started_us, reverse=True)
    for name in answers.missing:
        note(f"{name} does not respond")
    none = "no request was traced yet; send a traceparent header to have a request traced"
    call.finish(
        {"traces": found[:limit], "silent": list(answers.missing)},
        tables.traces(found[:limit]) if found else none,
        exit_code=bool(answers.missing),
    )


def show_trace(
    call: Invocation,
    wanted: Annotated[str, typer.Argument(metavar="ID", help="Trace id or document id.")],
    tenant: TenantOption = "",
    at: Annotated[
        list[str] | None,
        typer.Option(
            "--at",
            help="Also query the operations port of a standalone document service.",
            metavar="HOST:PORT",
        ),
    ] = None,
) -> None:
    """Show the trace of a request, or all traces of a document.

    For a document, also shows its events and replicas. Only a sample of requests is traced; if
    there is no trace, the command shows how to request one. Exit code 1: no node knows the id.
    """
    nodes = call.settings.node
    typed, wanted = wanted, wanted.lower()
    document = wanted if parse_document_id(wanted) is not None else None
    if document is None and not _TRACE_ID.fullmatch(wanted):
        raise UsageError(
            f"{typed} is neither a trace id (32 hexadecimal digits) nor a document id (a UUID)."
        )
    ask = admin.traces(f"?document={document}" if document else f"/{wanted}")
    services = [
        admin.like(nodes[0], id=where, host=host, ops_port=port)
        for where in at or ()
        for host, port in [address_of(where, "--at")]
    ]
    found = first_answer(nodes, ask)
    if services:
        found.traces = together([found, *(first_answer([one], ask) for one in services)])
    found.traces.sort(key=lambda one: one.started_us, reverse=True)
    events, owners = _document_history(nodes, document, tenant) if document else ([], None)
    shown: list[Shown] = []
    for trace in reversed(found.traces):
        at_ms = trace.started_us // 1000
        head = f"{trace.name}, trace {trace.trace_id}, {moment(at_ms)} UTC"
        shown += [head, tables.spans(trace), ""]
    if owners:
        lines: list[Text | str] = [event_line(event["node"], event) for event in events]
        shown += [*lines, *[""] * bool(events), *_owners(owners)]
    life = {"events": events, "owners": owners} if owners else {}
    call.finish(msgspec.to_builtins(found) | life, *shown)
    _print_trace_hints(call, found, wanted)
    is_known = events or (owners and any(one.record for one in owners.replicas))
    if not found.traces and not is_known:
        raise typer.Exit(EXIT_DEGRADED)


def _print_trace_hints(call: Invocation, found: TracesView, wanted: str) -> None:
    for name in found.silent:
        note(f"{name} does not respond, so its spans are missing")
    if any(trace.name.startswith(_REMOTE_TRACE_PREFIX) for trace in found.traces):
        note(
            "a request started in another process; pass --at HOST:PORT to include a standalone "
            "document service"
        )
    if found.traces:
        return
    trace_id, span_id = secrets.token_hex(16), secrets.token_hex(8)
    is_document = parse_document_id(wanted) is not None
    why = "no request for it was traced" if is_document else f"no node has trace {wanted}"
    answered = next(node for node in call.settings.node if node.id == found.node)
    note(
        f"{why}. Only a sample of requests is traced. To trace one, send a traceparent header:\n"
        f"  curl -H 'traceparent: 00-{trace_id}-{span_id}-01' "
        f"{data_url(answered)}/documents/{wanted if is_document else 'ID'}\n"
        f"  {call.var.command(f'stele trace {trace_id}').strip('`')}"
    )


def _document_history(
    nodes: Sequence[NodeSettings], document: str, tenant: str
) -> tuple[list[dict[str, Any]], OwnersView]:
    """Return a document's events and replicas, which exist even if no request was traced."""
    owners = first_answer(nodes, admin.owners(document, tenant))
    ids = {document, owners.stored_id}
    events = [
        {"node": name, **event}
        for name, its in Answers(nodes, admin.events).given.items()
        for event in (json.loads(one.line) for one in its)
        if not ids.isdisjoint(map(str, event.values()))
    ]
    return sorted(events, key=lambda one: str(one["timestamp"])), owners
