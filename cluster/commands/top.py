"""``stele top``: shows live request rates and latencies."""

import os
import select
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Annotated

import typer

from cluster.admin.cluster import Cluster, unreachable_error
from cluster.admin.polling import poll_nodes
from cluster.commands.options import (
    Invocation,
    NodeOption,
    RegionsOption,
    ShowAllNodesOption,
    ZonesOption,
)
from cluster.commands.tables import AutoFitTable, node_table
from cluster.terminal import live_display, print_json, watch
from kvnode.views.poller import PolledNode, Poller
from kvnode.views.rates import sum_traffic


def show_top(
    call: Invocation,
    once: Annotated[
        bool,
        typer.Option("--once", help="Measure for --interval seconds, print the result, and exit."),
    ] = False,
    interval_s: Annotated[
        float, typer.Option("--interval", min=0.1, help="Seconds between updates.")
    ] = 1.0,
    show_all: ShowAllNodesOption = False,
    region: RegionsOption = None,
    zone: ZonesOption = None,
    node: NodeOption = None,
) -> None:
    """Show live request rates, error rates and latencies for each node.

    Press q or Ctrl-C to exit. Large clusters are summarised by zone.

    Exits with code 3 if no node responds. With --once, exits with code 1 if only some nodes
    respond.
    """
    nodes = call.select_nodes(region, zone, node)
    poller = Poller(nodes)
    _poll_all_nodes(call.cluster, poller)
    if once:
        time.sleep(interval_s)
        is_complete = _poll_all_nodes(call.cluster, poller)
        call.print_final_result(
            _rates_json(poller), _rates_table(poller, show_all=show_all), exit_code=not is_complete
        )
        return
    with _key_press_reader() as wait_for_key, live_display() as draw:

        def refresh() -> None:
            call.cluster.refresh_periodically()
            poller.set_nodes(call.select_nodes(region, zone, node))
            poll_nodes(call.cluster, poller)
            if call.is_json:
                print_json(_rates_json(poller), one_line=True)
            else:
                draw(_rates_table(poller, show_all=show_all))

        with suppress(KeyboardInterrupt):
            if wait_for_key(interval_s) != "q":
                watch(refresh, interval_s, lambda pause_s: wait_for_key(pause_s) == "q")


def _poll_all_nodes(cluster: Cluster, poller: Poller) -> bool:
    """Poll every node, and return whether all responded. Raises ClusterUnreachable if none did."""
    errors = poll_nodes(cluster, poller)
    if len(errors) == len(poller.nodes):
        nodes = [polled.node for polled in poller.nodes.values()]
        raise unreachable_error(nodes, *errors.values())
    return not errors


def _rates_json(poller: Poller) -> dict[str, object]:
    rates = {name: polled.rates for name, polled in poller.nodes.items()}
    return {
        "nodes": [
            {"node": name, **(per_s._asdict() if per_s else {})} for name, per_s in rates.items()
        ]
    }


def _rates_table(poller: Poller, *, show_all: bool) -> AutoFitTable:
    columns = ("requests", "creates", "reads", "deletes", "errors", "p50", "p99", "docs", "hints")

    def cell(column: int) -> Callable[[Sequence[PolledNode]], str]:
        return lambda group: _format_traffic_table_cells(group)[column]

    return node_table(
        [*poller.nodes.values()],
        lambda polled: (polled.node.id, polled.node.region, polled.node.zone),
        {name: cell(column) for column, name in enumerate(columns)},
        show_all=show_all,
        # Columns to drop, in this order, so that the table fits a narrow terminal.
        optional_columns=("zone", "hints", "docs", "deletes", "creates", "reads", "p50"),
    )


def _format_traffic_table_cells(group: Sequence[PolledNode]) -> list[str]:
    measured = [polled for polled in group if polled.traffic_between_responses]
    if not measured:
        return ["-"] * 9
    traffic = sum_traffic(
        polled.traffic_between_responses for polled in group if polled.traffic_between_responses
    )
    interval_s = sum(polled.time_between_responses_s for polled in measured) / len(measured)
    *per_s, p50_s, p99_s = traffic.to_rates(interval_s)
    statuses = [polled.snapshot.status for polled in measured if polled.snapshot]
    return [
        *(f"{rate:,.0f}" for rate in per_s),
        *(
            "-" if latency_s is None else f"{latency_s * 1000:.1f} ms"
            for latency_s in (p50_s, p99_s)
        ),
        f"{sum(status.documents_estimate or 0 for status in statuses):,}",
        f"{sum(held.count for status in statuses for held in status.hints.values()):,}",
    ]


@contextmanager
def _key_press_reader() -> Iterator[Callable[[float], str]]:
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
