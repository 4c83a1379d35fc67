"""Runs the guide's recipes while one node is hung or cut off (``scripts.failover --only recipes``).

The blocking, the asyncio and the JavaScript client run at once, with default settings. Each reaches
the nodes by their URLs, through a TCP load balancer and through Envoy.

Rules
-----
1. A *busy* client makes ten calls a second. A *quiet* one makes a single call, after at least
   eleven idle seconds, so its permission to hedge takes has expired.
2. A call counts if it starts 0.2 s or more after the fault, and is timed from its scheduled start.
   A write that has already reached the sick node cannot be saved.
3. With the nodes' URLs, no call may fail, and behind the TCP load balancer at most 0.5 %. Envoy's
   failures and all latencies are only reported.
4. The TCP load balancer acts as a Kubernetes Service with the chart's readiness probe. It picks a
   random ready node for each new connection, and leaves open connections alone.
"""

import shutil
import signal
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import product
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import uuid4

from rich.console import Console

from cluster.commands.tables import AutoFitTable
from docservice import client
from scripts.logins.ailments import SICK_NODE
from scripts.logins.applications import ROOT, in_private_network, play
from scripts.logins.events import wait_until_recovered
from scripts.logins.plans import Call, Plan
from scripts.logins.printed import javascript_recipes, python_recipes
from scripts.stage.balancers import ENVOY, HAPROXY, missing, running
from scripts.stage.cluster import LocalCluster
from scripts.stage.expect import expect
from scripts.stage.quantile import quantile
from scripts.stage.report import print_raw, say
from scripts.stage.sickness import Sickness, preloaded

_NODES, _TCP, _ENVOY = _ROUTES = ("the nodes' URLs", "a TCP balancer", "Envoy")
_FAULTS: Final = ("hung", "cut off")
#: The recipes, each with the one that creates its argument from a user's name.
_RECIPES: Final = {
    "new_link": None,
    "log_in": "new_link",
    "may_send_code": None,
    "start_session": None,
    "user_of": "start_session",
    "log_out": "start_session",
}
_GRACE_S: Final = 0.2
_TCP_FAILURE_SHARE_MAX: Final = 0.005
#: The TCP load balancer needs this long to use a node again.
_READINESS_PERIOD_S: Final = 2


class _Pace(NamedTuple):
    name: str
    #: For each language on each route.
    calls_per_s: float
    first_call_s: float
    fault_s: float


_BUSY, _QUIET = _Pace("busy", 10, 0, 2), _Pace("quiet", 2, 11, 11)


class _Cell(NamedTuple):
    route: str
    fault: str
    pace: str
    language: str


class _Stage(NamedTuple):
    cluster: LocalCluster
    sickness: Sickness
    urls_by_route: Mapping[str, list[str]]
    programs: Mapping[str, Sequence[str]]
    #: The recipes with a client that prepares the calls' arguments.
    helper: Mapping[str, Any]


def guide_programs(directory: Path, tree: Path = ROOT) -> dict[str, list[str]]:
    """Return the commands that call the recipes with each client of a source tree."""
    (recipes := directory / "recipes.mjs").write_text(javascript_recipes(), encoding="utf-8")
    python = [sys.executable, "-m", "scripts.logins.guide"]
    return {
        "Python": [*python, "blocking", str(tree)],
        "asyncio": [*python, "asyncio", str(tree)],
        "JS": ["node", str(Path(__file__).with_name("guide.mjs")), str(recipes), str(tree)],
    }


@contextmanager
def _tcp_balancer(cluster: LocalCluster) -> Iterator[str]:
    port, config = cluster.second_edge.edge.port, cluster.directory / "tcp.cfg"
    lines = ["listen service", "mode tcp", f"bind 127.0.0.1:{port}", "balance random(1)"]
    lines += ["retries 0", "option httpchk GET /readyz"]
    lines += [f"timeout {kind} 1h" for kind in ("connect", "client", "server")]
    lines += [
        f"server {node.id} 127.0.0.1:{node.http_port} check port {node.ops_port} "
        f"inter {_READINESS_PERIOD_S}s fall 3 rise 1"
        for node in cluster.var.settings().node
    ]
    config.write_text("\n".join([*lines, ""]), encoding="utf-8")
    with running([HAPROXY, "-db", "-f", str(config)], config.with_suffix(".log")):
        yield f"http://127.0.0.1:{port}"


@contextmanager
def _sick(stage: _Stage, fault: str) -> Iterator[None]:
    if fault == "cut off":
        [node] = [node for node in stage.cluster.var.settings().node if node.id == SICK_NODE]
        with stage.sickness.packet_loss(SICK_NODE, [node.rpc_port], 100):
            yield
        return
    stage.cluster.send_signal(SICK_NODE, signal.SIGSTOP)
    try:
        yield
    finally:
        stage.cluster.send_signal(SICK_NODE, signal.SIGCONT)


def _plan(stage: _Stage, pace: _Pace, seconds: float, number: int) -> Plan:
    """Plan an application's calls. Its ``number`` keeps them apart from the others'."""
    plan, names = Plan([], []), [*_RECIPES]
    count = round((pace.fault_s + seconds - pace.first_call_s) * pace.calls_per_s)
    for index, (at, route) in product(range(count), enumerate(_ROUTES)):
        lane = number * len(_ROUTES) + at
        offset = lane / (len(_ROUTES) * len(stage.programs))
        if pace is _QUIET or not index:
            plan.clients.append(stage.urls_by_route[route])
        name, argument = names[(index + lane) % len(names)], uuid4().hex
        if (preparation := _RECIPES[name]) is not None:
            argument = stage.helper[preparation](argument)
        at_s = pace.first_call_s + (index + offset) / pace.calls_per_s
        plan.calls.append(
            Call(name, at_s, len(plan.clients) - 1 if pace is _QUIET else at, argument)
        )
    return plan


def _run(stage: _Stage, fault: str, pace: _Pace, seconds: float) -> Iterator[tuple[_Cell, Call]]:
    """Make a node sick once, and yield the calls that count (rule 2)."""
    plans = {name: _plan(stage, pace, seconds, n) for n, name in enumerate(stage.programs)}
    sick_from_s: list[float] = []

    def cause(over: threading.Event) -> None:
        started_s = time.monotonic()
        over.wait(pace.fault_s)
        with _sick(stage, fault):
            sick_from_s.append(time.monotonic() - started_s)
            over.wait()

    play(stage.programs, plans, cause)
    wait_until_recovered(stage.cluster)
    stage.cluster.wait_settled()
    time.sleep(_READINESS_PERIOD_S)
    for language, plan in plans.items():
        for call in plan.calls:
            if call.at_s >= sick_from_s[0] + _GRACE_S:
                route = _ROUTES[call.client % len(_ROUTES)]
                yield _Cell(route, fault, pace.name, language), call


def _p99(calls: Sequence[Call]) -> str:
    ms = quantile(sorted(call.ms for call in calls), 0.99)
    return "-" if ms is None else f"{ms:,.0f}"


def _report(results: Mapping[_Cell, list[Call]]) -> bool:
    """Print the results, and return whether they keep rule 3."""

    def calls(*parts: str) -> list[Call]:
        return [call for cell, own in results.items() if {*parts} <= {*cell} for call in own]

    def failures(*parts: str) -> int:
        return sum(bool(call.error) for call in calls(*parts))

    languages = [*dict.fromkeys(cell.language for cell in results)]
    table = AutoFitTable(("failed / calls, p99 in ms", *languages), numbers=tuple(languages))
    for row in product(_ROUTES, _FAULTS, (_BUSY.name, _QUIET.name)):
        figures = [(failures(*row, name), calls(*row, name)) for name in languages]
        table.add_row(", ".join(row), *(f"{n} / {len(own)}, {_p99(own)}" for n, own in figures))
    Console().print(table)
    errors = Counter(
        f"{cell.route}, {cell.fault}, {cell.language}, {call.operation}: {call.error}"
        for cell, own in results.items()
        for call in own
        if call.error
    )
    for error, count in errors.most_common():
        print_raw(f"failed: {count} x {error}")
    numbers = ("calls", "failed", "share", "p99 busy, ms", "p99 quiet, ms")
    table = AutoFitTable(("one node is sick", *numbers), numbers=numbers)
    for route in _ROUTES:
        count, failed = len(calls(route)), failures(route)
        latencies = (_p99(calls(route, pace.name)) for pace in (_BUSY, _QUIET))
        table.add_row(route, f"{count:,}", f"{failed:,}", f"{failed / count:.2%}", *latencies)
    Console().print(table)
    late_ms = quantile(sorted(call.late_ms for call in calls()), 0.99)
    print_raw(f"1 % of the calls started {late_ms:,.0f} ms late or more.")
    is_correct = not failures(_NODES) and failures(_TCP) <= _TCP_FAILURE_SHARE_MAX * len(
        calls(_TCP)
    )
    print_raw(
        f"{'PASSED' if is_correct else 'WRONG'}: no call may fail with {_NODES}, and at most "
        f"{_TCP_FAILURE_SHARE_MAX:.1%} behind {_TCP}."
    )
    return is_correct


def _measure_here(seconds: float, rounds: int) -> bool:
    results = defaultdict[_Cell, list[Call]](list)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = stack.enter_context(closing(LocalCluster(directory, edge=True)))
        sickness = stack.enter_context(preloaded(directory, cluster.nodes))
        cluster.up()
        tcp_url = stack.enter_context(_tcp_balancer(cluster))
        wait_until_recovered(cluster)
        urls = {_NODES: cluster.http_urls["a"], _TCP: [tcp_url], _ENVOY: [cluster.edge_url]}
        store = stack.enter_context(client.Client(urls[_NODES], session=False))
        helper = python_recipes(client, store, is_async=False)
        stage = _Stage(cluster, sickness, urls, guide_programs(directory), helper)
        for number, fault, pace in product(range(rounds), _FAULTS, (_BUSY, _QUIET)):
            say(f"round {number + 1} of {rounds}: {SICK_NODE} is {fault}, with {pace.name} clients")
            for cell, call in _run(stage, fault, pace, seconds):
                results[cell].append(call)
    return _report(results)


def measure(seconds: float, rounds: int) -> bool:
    """Run each fault for so long with each pace. Returns whether the calls keep rule 3."""
    has_programs = not (missing(ENVOY) or missing(HAPROXY)) and shutil.which("node")
    expect(has_programs, "Envoy, HAProxy and Node.js are installed")
    options = ["--only=recipes", f"--seconds={seconds}", f"--rounds={rounds}"]
    return in_private_network(lambda: _measure_here(seconds, rounds), options)
