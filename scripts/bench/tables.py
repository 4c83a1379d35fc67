"""Turns the results of ``traffic.py`` into tables."""

from collections.abc import Callable, Sequence
from statistics import fmean, median
from typing import Final

from scripts.bench.results import Line, Table
from scripts.bench.rounds import CONNECTIONS, Lane, ratio
from scripts.bench.traffic import Plan, Result
from scripts.bench.versions import THIS_TREE
from scripts.stage.balancers import ENVOY, HAPROXY
from scripts.stage.quantile import quantile

_BALANCER_CPU: Final = "balancer us"
_PRODUCT_NAMES: Final = {ENVOY: "Envoy", HAPROXY: "HAProxy"}
_Average = Callable[[Sequence[float]], float]


def requests_table(results: Sequence[Result], plan: Plan, machine: Sequence[str]) -> Table:
    """Build the table of CPU cost per request kind. Medians keep compactions from skewing a row."""
    lanes = {result.kind.name: result.lanes[THIS_TREE] for result in results}
    rows: list[Line] = []
    for result in results:
        kind, lane = result.kind, result.lanes[THIS_TREE]
        to_plain = str(ratio(lane.cpu_us, lanes[kind.baseline].cpu_us)) if kind.baseline else ""
        line: Line = {"request": kind.title, "per second": _per_second(lane)}
        line |= {"node us": median(lane.cpu_us), "x plain": to_plain}
        rows.append(line | _optional_columns(result, median))
    notes = [
        f"3 nodes, 3 copies, writes synced before they are acknowledged. {_method(results, plan)}",
        (
            "node us: microseconds of CPU time per request, summed over all nodes, minus their "
            "idle use; the median of the rounds."
        ),
        (
            "x plain: relative to the plain read or create with the same connections and rate, and "
            "for many tokens relative to one token; the median of the ratios within a round, ± its "
            "standard error."
        ),
    ]
    return Table("requests", rows, [*notes, *machine], terminal_only=_terminal_only(plan))


def balancers_table(results: Sequence[Result], plan: Plan, machine: Sequence[str]) -> Table:
    """Build the table of the load balancers' own CPU time. It is empty if none was measured."""
    rows: dict[str, Line] = {}
    for kind, lanes, _ in results:
        if kind.balancer and not kind.connections and kind.rate_per_s is None:
            line = rows.setdefault(kind.balancer, {"": _PRODUCT_NAMES[kind.balancer]})
            column = "us per create" if kind.is_create else "us per read"
            line[column] = median(lanes[THIS_TREE].balancer_cpu_us)
    note = (
        "The table shows the load balancer's own CPU time in microseconds per request, as the "
        f"median of all rounds. Three nodes run behind it, without TLS. {_method(results, plan)}"
    )
    return Table("balancers", list(rows.values()), [note, *machine])


def default_table(results: Sequence[Result], plan: Plan, machine: Sequence[str]) -> Table:
    """Build the throughput and latency table of the ``make up`` cluster, including compactions."""
    rows: list[Line] = []
    for result in results:
        lane = result.lanes[THIS_TREE]
        took_ms = sorted(lane.took_ms)
        line: Line = {
            "request": result.kind.title,
            "per second": _per_second(lane),
            "p50 ms": quantile(took_ms, 0.5) or 0.0,
            "p99 ms": quantile(took_ms, 0.99) or 0.0,
            "node us": fmean(lane.cpu_us),
        }
        rows.append(line | _optional_columns(result, fmean))
    notes = [
        (
            "2 regions of 3 nodes, 3 copies in each region, every write synced before it is "
            f"acknowledged. Requests go to the first region. {_method(results, plan)}"
        ),
        (
            "node us: microseconds of CPU time per request, summed over all six nodes, minus their "
            "idle use; the mean of the rounds. It includes replication to the second region. "
            "balancer us: the same for Envoy."
        ),
    ]
    return Table("default", rows, [*notes, *machine], terminal_only=_terminal_only(plan))


def _optional_columns(result: Result, average: _Average) -> Line:
    """Return the optional columns: load balancer CPU, native core's share, other versions."""
    here, has_balancer = result.lanes[THIS_TREE], bool(result.kind.balancer)
    line: Line = {}
    if result.native_share is not None:
        line["native %"] = round(100 * result.native_share)
    if has_balancer:
        line[_BALANCER_CPU] = average(here.balancer_cpu_us)
    for version, other in result.lanes.items():
        if version != THIS_TREE:
            nodes, node_ratio, balancer_ratio = _comparison_columns(version)
            line[nodes] = average(other.cpu_us)
            line[node_ratio] = str(ratio(here.cpu_us, other.cpu_us))
            if has_balancer:
                line[balancer_ratio] = str(ratio(here.balancer_cpu_us, other.balancer_cpu_us))
    return line


def _comparison_columns(version: str) -> tuple[str, str, str]:
    return f"{version} us", f"x {version}", f"balancer x {version}"


def _terminal_only(plan: Plan) -> list[str]:
    return [name for other in plan.versions for name in _comparison_columns(other)]


def _per_second(lane: Lane) -> float:
    return len(lane.took_ms) / lane.seconds


def _method(results: Sequence[Result], plan: Plan) -> str:
    lanes = [result.lanes[THIS_TREE] for result in results]
    generator_us = median(used for lane in lanes for used in lane.generator_cpu_us)
    return (
        f"{plan.documents:,} documents of 1 KB loaded; {min(len(lane.cpu_us) for lane in lanes)} "
        f"rounds of {plan.requests:,} requests over {3 * CONNECTIONS} connections. The load "
        f"generator shares the cores and uses {generator_us:.0f} us per request."
    )
