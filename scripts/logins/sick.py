"""Measures what applications feel while one node is sick (``scripts.failover --only sick``).

A Python and a JavaScript application run at once. Each has four clients with the nodes' URLs and
four with that of Envoy, which have default settings and are new in each case. Calls start on a
fixed schedule, and the fault lasts until the last one has ended.

Rules
-----
1. No secret is lost: a secret whose take has failed is not "taken" after the recovery.
2. No login fails, unless the node is overloaded. Other calls must succeed only on a healthy
   cluster, because a put or an erasure that has reached a hung node cannot be sent to another.
3. Latencies are reported beside their targets, and decide nothing. They depend on the machine.

Packets are dropped by the kernel, so everything runs in a network namespace with loopback only.
"""

import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from itertools import cycle, islice
from pathlib import Path
from typing import Final, NamedTuple
from uuid import uuid4

from rich.console import Console

from cluster.commands.tables import AutoFitTable
from docservice.client import Client, CreatedDocument, NewDocument
from scripts.logins import rivals
from scripts.logins.ailments import CASES, FLOODED_DOCUMENTS, SICK_NODE, Burst, Case, Stage
from scripts.logins.applications import in_private_network, play
from scripts.logins.events import wait_until_recovered
from scripts.logins.mixed import CONTENT, PURPOSE
from scripts.logins.plans import Call, Plan
from scripts.stage.balancers import ENVOY, missing
from scripts.stage.cluster import LocalCluster
from scripts.stage.expect import expect
from scripts.stage.quantile import quantile
from scripts.stage.report import print_raw, say
from scripts.stage.sickness import Sickness, preloaded

#: The name that selects the comparison with other stores, like that of a case.
RIVALS: Final = "rivals"
NAMES: Final = (*CASES, RIVALS)
_PROGRAMS: Final = {
    "Python": (sys.executable, "-m", "scripts.logins.mixed"),
    "JS": ("node", str(Path(__file__).with_name("mixed.mjs"))),
}
_ROUTES: Final = ("direct", "Envoy")
_CLIENTS_PER_ROUTE: Final = 4
_CALLS_PER_S: Final = 12.5
#: "subject" is a login whose secret has a subject. Its create follows a probe.
_OPERATIONS: Final = ("create", "read", "login", "subject", "delete", "put")
_MIX: Final = (*("login", "create", "read", "login", "delete", "put", "subject") * 4, "erase")
_LOGINS: Final = ("login", "subject", "take")
#: Lets the supervisor notice a node that has exited because of its disk.
_SETTLE_S: Final = 1.0


class _Row(NamedTuple):
    """The calls of one language on one route, in one case."""

    case: str
    language: str
    route: str
    calls: list[Call]
    lost: int


class _Target(NamedTuple):
    label: str
    #: None for a figure that is only reported.
    ms: int | None
    operations: Sequence[str]
    routes: Sequence[str]
    groups: Sequence[str] = ("fsync", "other")


_TARGETS: Final = (
    _Target("create, read, login", 150, ("create", "read", "login"), ("direct",)),
    _Target("the same, Envoy", 750, ("create", "read", "login"), ("Envoy",)),
    _Target("delete, put: fsync", 150, ("delete", "put"), _ROUTES, ("fsync",)),
    _Target("delete: other", 1500, ("delete",), _ROUTES, ("other",)),
    _Target("login with a subject", None, ("subject",), _ROUTES),
)


def _urls(cluster: LocalCluster, route: str) -> list[str]:
    nodes = {"direct": cluster.nodes, "a1": [SICK_NODE]}
    return [cluster.edge_url] if route == "Envoy" else [*map(cluster.http_url, nodes[route])]


def _create(helper: Client, subjects: Iterable[str]) -> list[str]:
    """Create a document for each subject, and return their ids."""
    results = helper.create_many([NewDocument(CONTENT, subjects=[name]) for name in subjects])
    created = [result.id for result in results if isinstance(result, CreatedDocument)]
    expect(len(created) == len(results), "a healthy cluster creates the documents")
    return created


def _mixed_plan(cluster: LocalCluster, helper: Client, seconds: float, number: int) -> Plan:
    """Plan the calls of an application. Its ``number`` keeps them apart from the other's."""
    calls = []
    for route in range(len(_ROUTES)):
        lane, lanes = number * len(_ROUTES) + route, len(_PROGRAMS) * len(_ROUTES)
        skipped = lane * len(_MIX) // lanes
        operations = islice(cycle(_MIX), skipped, skipped + int(seconds * _CALLS_PER_S))
        for index, operation in enumerate(operations):
            client = route * _CLIENTS_PER_ROUTE + index % _CLIENTS_PER_ROUTE
            at_s = (index + lane / lanes) / _CALLS_PER_S
            calls.append(Call(operation, at_s, client, uuid4().hex))
    needy = [call for call in calls if call.operation in ("read", "delete", "erase")]
    for call, created in zip(needy, _create(helper, [c.argument for c in needy]), strict=True):
        if call.operation != "erase":
            call.argument = created
    clients = [_urls(cluster, route) for route in _ROUTES for _ in range(_CLIENTS_PER_ROUTE)]
    return Plan(clients, sorted(calls, key=lambda call: call.at_s))


def _burst_plan(cluster: LocalCluster, helper: Client, burst: Burst) -> Plan:
    calls = []
    for index in range(burst.takes):
        made = helper.secrets.create(CONTENT, purpose=PURPOSE, ttl_seconds=900)
        calls.append(Call("take", index * burst.seconds / burst.takes, 0, made.ticket, made.handle))
    return Plan([_urls(cluster, burst.route)], calls)


def _run_case(cluster: LocalCluster, sickness: Sickness, name: str, seconds: float) -> list[_Row]:
    case, rows = CASES[name], []
    routes = _ROUTES if case.burst is None else (case.burst.route,)
    with Client(cluster.http_url("a2"), session=False) as helper:
        documents = _create(helper, ["flood"] * FLOODED_DOCUMENTS)
        # Two bursts at once would double the rate.
        for languages in [[*_PROGRAMS]] if case.burst is None else [[each] for each in _PROGRAMS]:
            plans = {
                language: _burst_plan(cluster, helper, case.burst)
                if case.burst
                else _mixed_plan(cluster, helper, seconds, number)
                for number, language in enumerate(languages)
            }
            play(
                _PROGRAMS, plans, lambda over: case.cause(Stage(cluster, sickness, documents, over))
            )
            time.sleep(_SETTLE_S)
            if stopped := [node for node in cluster.nodes if node not in cluster.running()]:
                cluster.start_in_background(*stopped)
            wait_until_recovered(cluster)
            for language, plan in plans.items():
                for number, route in enumerate(routes):
                    calls = [c for c in plan.calls if c.client // _CLIENTS_PER_ROUTE == number]
                    handles = [call.handle for call in calls if call.error and call.handle]
                    lost = [*map(helper.secrets.status, handles)].count("taken")
                    rows.append(_Row(name, language, route, calls, lost))
    return rows


def _p99(calls: Iterable[Call], operation: str) -> float | None:
    return quantile(sorted(call.ms for call in calls if call.operation == operation), 0.99)


def _cell(ms: float | None) -> str:
    return "-" if ms is None else f"{ms:,.0f}"


def _report_case(case: Case, rows: Sequence[_Row]) -> bool:
    """Print a case's results, and return whether they keep the rules."""
    operations = _OPERATIONS if case.burst is None else ("take",)
    numbers = (*operations, "failed", "lost")
    table, errors = AutoFitTable(("p99 in ms", *numbers), numbers=numbers), Counter[str]()
    is_correct = True
    for row in rows:
        failed = [call for call in row.calls if call.error]
        label = f"{row.language} {row.route}"
        errors.update(f"{label}, {call.operation}: {call.error}" for call in failed)
        is_wrong = any(case.group == "control" or call.operation in _LOGINS for call in failed)
        is_correct &= not row.lost and (case.group == "overload" or not is_wrong)
        latencies = (_cell(_p99(row.calls, operation)) for operation in operations)
        table.add_row(label, *latencies, f"{len(failed):,}", f"{row.lost:,}")
    Console().print(table)
    calls = [call for row in rows for call in row.calls]
    late_ms = quantile(sorted(call.late_ms for call in calls), 0.99)
    print_raw(f"{len(calls):,} calls; 1 % of them started {_cell(late_ms)} ms late or more")
    for error, count in errors.most_common():
        print_raw(f"failed: {count} x {error}")
    if not is_correct:
        print_raw("WRONG: a call has failed that must not, or a secret was lost")
    return is_correct


def _worst_p99(rows: Iterable[_Row], target: _Target, language: str, groups: Sequence[str]) -> str:
    found = [
        ms
        for row in rows
        if row.language == language and row.route in target.routes
        if CASES[row.case].group in groups
        for operation in target.operations
        if (ms := _p99(row.calls, operation)) is not None
    ]
    return _cell(max(found, default=None))


def _report_targets(rows: Sequence[_Row]) -> None:
    numbers = ("target", *_PROGRAMS, *(f"healthy {language}" for language in _PROGRAMS))
    table = AutoFitTable(("worst p99 in ms", *numbers), numbers=numbers)
    for target in _TARGETS:
        figures = [
            _worst_p99(rows, target, language, groups)
            for groups in (target.groups, ("control",))
            for language in _PROGRAMS
        ]
        table.add_row(target.label, _cell(target.ms), *figures)
    Console().print(table)
    print_raw("With fewer than 100 calls of an operation in a case, its p99 is the maximum.")


def _measure_here(names: Sequence[str], seconds: float) -> bool:
    rows, is_correct = [], True
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = stack.enter_context(closing(LocalCluster(directory, edge=True)))
        sickness = stack.enter_context(preloaded(directory, cluster.nodes))
        cluster.up()
        wait_until_recovered(cluster)
        for name in dict.fromkeys(["healthy", *(name for name in names if name != RIVALS)]):
            say(f"{name}: {CASES[name].description}")
            own = _run_case(cluster, sickness, name, seconds)
            is_correct &= _report_case(CASES[name], own)
            rows += own
    _report_targets(rows)
    if RIVALS in names:
        logins = {
            (f"Stele, {row.language}", row.case): [c for c in row.calls if c.operation == "login"]
            for row in rows
            if row.route == "direct"
        }
        rivals.measure(logins, seconds, _CALLS_PER_S)
    if is_correct:
        print_raw("No secret was lost, and no login failed unless it met overload.")
    return is_correct


def measure(names: Sequence[str], seconds: float) -> bool:
    """Run these cases after the healthy control. Returns whether they keep the rules."""
    expect(not missing(ENVOY) and shutil.which("node"), "Envoy and Node.js are installed")
    if RIVALS in names:
        names = [*dict.fromkeys([*names, *rivals.FAULTS])]
    options = ["--only=sick", f"--seconds={seconds}", *(f"--case={name}" for name in names)]
    return in_private_network(lambda: _measure_here(names, seconds), options)
