"""``stele top``: shows live request rates and latencies."""

import os
import select
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Annotated, NamedTuple

import typer

from cluster.admin import routes
from cluster.admin.fanout import LARGE_CLUSTER_NODES, Responses, Unreachable
from cluster.commands.options import AllOption, Invocation, NodeOption, RegionsOption, ZonesOption
from cluster.commands.tables import FittingTable, node_table
from cluster.terminal import live_display, print_json, watch
from kvnode.topology.settings import NodeSettings
from kvnode.views.rates import Traffic, together


class _Reading(NamedTuple):
    """A node's traffic, cumulative or for an interval, and its document and hint counts."""

    at_s: float
    traffic: Traffic
    documents: float
    hints: float
    #: The id of the node's last event, so that it is not sent again.
    last_event: str = ""

    def since(self, before: "_Reading") -> "_Reading":
        at_s, traffic = self.at_s - before.at_s, self.traffic.since(before.traffic)
        return self._replace(at_s=at_s, traffic=traffic)


_Readings = dict[str, _Reading]


def show_top(
    call: Invocation,
    once: Annotated[bool, typer.Option("--once", help="Measure one interval and exit.")] = False,
    interval_s: Annotated[
        float, typer.Option("--interval", min=0.1, help="Seconds between updates.")
    ] = 1.0,
    show_all: AllOption = False,
    region: RegionsOption = None,
    zone: ZonesOption = None,
    node: NodeOption = None,
) -> None:
    """Show live request rates, error rates and latencies for each node.

    Press q or Ctrl-C to exit. Large clusters are summarised by zone. Exit code 1: a node does not
    respond; 3: no node responds.
    """
    nodes = call.select_nodes(region, zone, node)
    before = _take_readings(nodes, {})
    if once:
        time.sleep(interval_s)
        after = _take_readings(nodes, before)
        measured = _deltas(before, after)
        table = _table(nodes, measured, show_all=show_all)
        call.finish(_rates(nodes, measured), table, exit_code=len(after) < len(nodes))
        return
    with _key_reader() as wait_for_key, live_display() as draw:

        def refresh() -> None:
            nonlocal before
            try:
                after = _take_readings(nodes, before)
            except Unreachable:
                after = {}
            measured, before = _deltas(before, after), after
            if call.is_json:
                print_json(_rates(nodes, measured), one_line=True)
            else:
                draw(_table(nodes, measured, show_all=show_all))

        with suppress(KeyboardInterrupt):
            if wait_for_key(interval_s) != "q":
                watch(refresh, interval_s, lambda pause_s: wait_for_key(pause_s) == "q")


def _take_readings(nodes: Sequence[NodeSettings], before: _Readings) -> _Readings:

    def fetch(node: NodeSettings, timeout_s: float) -> _Reading:
        last = before[node.id].last_event if node.id in before else ""
        snapshot = routes.snapshot(node, timeout_s, last, brief=len(nodes) > LARGE_CLUSTER_NODES)
        status = snapshot.status
        return _Reading(
            time.monotonic(),
            snapshot.traffic,
            status.documents_estimate or 0,
            sum(held.count for held in status.hints.values()),
            snapshot.events[-1].id if snapshot.events else last,
        )

    return Responses(nodes, fetch).received


def _deltas(before: _Readings, after: _Readings) -> _Readings:
    return {name: now.since(before[name]) for name, now in after.items() if name in before}


def _rates(nodes: Sequence[NodeSettings], measured: _Readings) -> dict[str, object]:
    per_s = {
        name: reading.traffic.over(reading.at_s)._asdict() for name, reading in measured.items()
    }
    return {"nodes": [{"node": node.id, **per_s.get(node.id, {})} for node in nodes]}


def _table(nodes: Sequence[NodeSettings], measured: _Readings, *, show_all: bool) -> FittingTable:
    columns = ("requests", "creates", "reads", "deletes", "errors", "p50", "p99", "docs", "hints")

    def cell(column: int) -> Callable[[Sequence[NodeSettings]], str]:
        return lambda group: _cells([measured[node.id] for node in group if node.id in measured])[
            column
        ]

    return node_table(
        nodes,
        lambda node: (node.id, node.region, node.zone),
        {name: cell(column) for column, name in enumerate(columns)},
        show_all=show_all,
        # Columns to drop, in this order, so that the table fits a narrow terminal.
        spare=("zone", "hints", "docs", "deletes", "creates", "reads", "p50"),
    )


def _cells(readings: Sequence[_Reading]) -> list[str]:
    if not readings:
        return ["-"] * 9
    elapsed_s = sum(reading.at_s for reading in readings) / len(readings)
    *per_s, p50_s, p99_s = together(reading.traffic for reading in readings).over(elapsed_s)
    return [
        *(f"{rate:,.0f}" for rate in per_s),
        *(
            "-" if latency_s is None else f"{latency_s * 1000:.1f} ms"
            for latency_s in (p50_s, p99_s)
        ),
        f"{sum(reading.documents for reading in readings):,.0f}",
        f"{sum(reading.hints for reading in readings):,.0f}",
    ]


@contextmanager
def _key_reader() -> Iterator[Callable[[float], str]]:
    """Yield a function that waits for a key press. Without a terminal, it always times out."""
    terminals = [sys.stdin.fileno()] if sys.stdin.isatty() else []
    before = [termios.tcgetattr(terminal) for terminal in terminals]

    def wait_for_key(timeout_s: float) -> str:
        ready, _, _ = select.select(terminals, [], [], timeout_s)
        return "".join(os.read(terminal, 1).decode(errors="replace") for terminal in ready)

    try:
        for terminal in terminals:
            tty.setcbreak(terminal)
        yield wait_for_key
    finally:
        for terminal, settings in zip(terminals, before, strict=True):
            termios.tcsetattr(terminal, termios.TCSADRAIN, settings)
