"""Commands that keep running until the user stops them: ``events``, ``logs`` and ``top``."""

import json
import os
import re
import select
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import datetime
from typing import Annotated, Any, Final, NamedTuple

import typer

from cluster.commands.options import (
    AllOption,
    Invocation,
    NodeOption,
    RegionsOption,
    ZonesOption,
    complete_node,
    note,
    print_json,
    redrawn,
    watch,
)
from cluster.commands.tables import FittingTable, by_node, event_line, printable
from cluster.errors import EXIT_DEGRADED, UsageError
from cluster.local import admin
from cluster.local.admin import MANY, Answers, NoAnswer, Unreachable, unreachable
from cluster.local.launch import named
from cluster.local.logfiles import LogFile
from kvnode.topology.settings import NodeSettings
from kvnode.views.cluster import EDGE
from kvnode.views.nodes import LogLine
from kvnode.views.rates import Traffic, together

#: The polling interval for events and logs.
_POLL_S: Final = 0.5
_UNITS_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


class _Line(NamedTuple):
    """A log line. Lines sort by time, then by node, then by position in the log."""

    at_s: float
    node: str
    place: int
    text: str
    #: None if the line is not a JSON event, such as a traceback or a line of the load balancer.
    event: dict[str, Any] | None


def _lines(node: str, texts: Sequence[str]) -> Iterator[_Line]:
    """Parse log lines. A line without a timestamp inherits that of the previous line."""
    at_s = 0.0
    for place, text in enumerate(texts):
        event = None
        with suppress(ValueError):
            # The load balancer's timestamp format.
            at_s = datetime.strptime(text[:24], "%Y-%m-%dT%H:%M:%S.%f%z").timestamp()
        with suppress(ValueError, TypeError, KeyError):
            value = json.loads(text)
            if isinstance(value["event"], str):
                at_s, event = datetime.fromisoformat(value["timestamp"]).timestamp(), value
        yield _Line(at_s, node, place, text, event)


def _print(found: Mapping[str, Sequence[str]], call: Invocation, since_s: float = 0.0) -> None:
    for line in sorted(one for name, texts in found.items() for one in _lines(name, texts)):
        if line.at_s < since_s:
            continue
        if call.is_json and line.event:
            typer.echo(line.text)
        elif call.is_json:
            print_json({"node": line.node, "text": line.text}, one_line=True)
        elif line.event:
            call.screen.print(event_line(line.node, line.event), soft_wrap=True)
        else:
            # Align the text with that of events.
            call.say(f"{'':12} {line.node:<4} {printable(line.text)}")


def follow_events(
    call: Invocation,
    since: Annotated[
        str, typer.Option(help="Show events from this long ago: 90s, 10m, 2h or 1d.")
    ] = "10m",
    follow: Annotated[bool, typer.Option(help="Keep printing new events until Ctrl-C.")] = True,
) -> None:
    """Show the events of all nodes in time order.

    Each node keeps its last 2,000 events in memory.
    """
    duration = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd])", since)
    if not duration:
        raise UsageError(
            f"--since {since} is not a duration. Use a value such as 90s, 10m, 2h or 1d."
        )
    since_s = time.time() - float(duration[1]) * _UNITS_S[duration[2]]
    nodes, last, silent = call.settings.node, dict[str, str](), dict[str, None]()

    def look() -> None:
        _print(_news(nodes, last, silent), call, since_s)

    if follow:
        watch(look, _POLL_S)
    else:
        look()
    if silent and not follow:
        raise typer.Exit(EXIT_DEGRADED)


def _news(
    nodes: Sequence[NodeSettings], last: dict[str, str], silent: dict[str, None]
) -> dict[str, list[str]]:
    """Fetch each node's events since the last poll, and update ``last`` and ``silent``."""

    def ask(node: NodeSettings, timeout_s: float) -> list[LogLine]:
        return admin.events(node, timeout_s, last.get(node.id, ""))

    news: dict[str, list[str]] = {}
    found = admin.at_once(lambda node: admin.attempt(node, ask), nodes)
    if not last and all(isinstance(one, NoAnswer) for one in found):
        raise unreachable(nodes)
    for name, told in zip([node.id for node in nodes], found, strict=True):
        if isinstance(told, NoAnswer):
            if name not in silent:
                silent[name] = None
                note(f"{name} does not respond ({told})")
            continue
        if name in silent:
            del silent[name]
            note(f"{name} is back")
        if told:
            last[name] = told[-1].id
        news[name] = [one.line for one in told]
    return news


def show_logs(
    call: Invocation,
    nodes: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NODE...]",
            help="Node ids such as a2, or edge for the load balancer (default: all).",
            autocompletion=complete_node,
        ),
    ] = None,
    lines: Annotated[
        int, typer.Option("-n", "--lines", min=0, help="Number of lines to show from each log.")
    ] = 20,
    follow: Annotated[
        bool, typer.Option("-f", "--follow", help="Keep printing new lines until Ctrl-C.")
    ] = False,
) -> None:
    """Show the last lines of the nodes' log files in time order.

    Includes nodes that are down. Exit code 1: a node has no log on this machine.
    """
    every = [node.id for node in call.settings.node]
    named(call.var, [name for name in nodes or () if name != EDGE])
    if call.var.remote:
        there = call.var.command(" ".join(("stele logs", *(nodes or every[:1]))))
        raise UsageError(
            f"the nodes of {call.var.root} keep their logs on their own hosts. Use {there}, or "
            f"{call.var.command('stele events')} for the recent events of all nodes."
        )
    files: dict[str, LogFile] = {}
    with ExitStack() as opened:
        for name in dict.fromkeys(nodes or [*every, EDGE]):
            with suppress(FileNotFoundError):
                files[name] = opened.enter_context(closing(LogFile(call.var.log_file(name))))
        _print({name: file.tail(lines, partial=not follow) for name, file in files.items()}, call)

        def print_new() -> None:
            _print({name: file.read_new() for name, file in files.items()}, call)

        if follow:
            watch(print_new, _POLL_S)
    missing = [name for name in nodes or () if name not in files]
    for name in missing:
        note(f"{name} has no log in {call.var.log_file(name).parent}: it was never started here")
    if missing or not files:
        raise typer.Exit(EXIT_DEGRADED)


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
    every: AllOption = False,
    region: RegionsOption = None,
    zone: ZonesOption = None,
    node: NodeOption = None,
) -> None:
    """Show live request rates, error rates and latencies for each node.

    Press q or Ctrl-C to exit. Large clusters are summarised by zone. Exit code 1: a node does not
    respond; 3: no node responds.
    """
    nodes = call.chosen(region, zone, node)
    before = _look(nodes, {})
    if once:
        time.sleep(interval_s)
        after = _look(nodes, before)
        measured = _between(before, after)
        table = _table(nodes, measured, every=every)
        call.finish(_rates(nodes, measured), table, exit_code=len(after) < len(nodes))
        return
    with _keys() as key_within, redrawn() as draw:

        def look() -> None:
            nonlocal before
            try:
                after = _look(nodes, before)
            except Unreachable:
                after = {}
            measured, before = _between(before, after), after
            if call.is_json:
                print_json(_rates(nodes, measured), one_line=True)
            else:
                draw(_table(nodes, measured, every=every))

        with suppress(KeyboardInterrupt):
            if key_within(interval_s) != "q":
                watch(look, interval_s, lambda pause_s: key_within(pause_s) == "q")


def _look(nodes: Sequence[NodeSettings], before: _Readings) -> _Readings:

    def ask(node: NodeSettings, timeout_s: float) -> _Reading:
        last = before[node.id].last_event if node.id in before else ""
        found = admin.glance(node, timeout_s, last, brief=len(nodes) > MANY)
        status = found.status
        return _Reading(
            time.monotonic(),
            found.traffic,
            status.documents_estimate or 0,
            sum(held.count for held in status.hints.values()),
            found.events[-1].id if found.events else last,
        )

    return Answers(nodes, ask).given


def _between(before: _Readings, after: _Readings) -> _Readings:
    return {name: now.since(before[name]) for name, now in after.items() if name in before}


def _rates(nodes: Sequence[NodeSettings], measured: _Readings) -> dict[str, object]:
    per_s = {name: one.traffic.over(one.at_s)._asdict() for name, one in measured.items()}
    return {"nodes": [{"node": node.id, **per_s.get(node.id, {})} for node in nodes]}


def _table(nodes: Sequence[NodeSettings], measured: _Readings, *, every: bool) -> FittingTable:
    columns = ("requests", "creates", "reads", "deletes", "errors", "p50", "p99", "docs", "hints")

    def cell(at: int) -> Callable[[Sequence[NodeSettings]], str]:
        return lambda its: _cells([measured[one.id] for one in its if one.id in measured])[at]

    return by_node(
        nodes,
        lambda node: (node.id, node.region, node.zone),
        {name: cell(at) for at, name in enumerate(columns)},
        every=every,
        # Columns to drop, in this order, so that the table fits a narrow terminal.
        spare=("zone", "hints", "docs", "deletes", "creates", "reads", "p50"),
    )


def _cells(its: Sequence[_Reading]) -> list[str]:
    if not its:
        return ["-"] * 9
    elapsed_s = sum(one.at_s for one in its) / len(its)
    *per_s, p50_s, p99_s = together(one.traffic for one in its).over(elapsed_s)
    return [
        *(f"{rate:,.0f}" for rate in per_s),
        *("-" if one_s is None else f"{one_s * 1000:.1f} ms" for one_s in (p50_s, p99_s)),
        f"{sum(one.documents for one in its):,.0f}",
        f"{sum(one.hints for one in its):,.0f}",
    ]


@contextmanager
def _keys() -> Iterator[Callable[[float], str]]:
    """Yield a function that waits for a key press. Without a terminal, it always times out."""
    terminals = [sys.stdin.fileno()] if sys.stdin.isatty() else []
    before = [termios.tcgetattr(one) for one in terminals]

    def key_within(timeout_s: float) -> str:
        ready, _, _ = select.select(terminals, [], [], timeout_s)
        return "".join(os.read(one, 1).decode(errors="replace") for one in ready)

    try:
        for one in terminals:
            tty.setcbreak(one)
        yield key_within
    finally:
        for one, settings in zip(terminals, before, strict=True):
            termios.tcsetattr(one, termios.TCSADRAIN, settings)
