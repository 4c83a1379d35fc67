"""Compares logins with those of another commit: ``python -m scripts.logins.against COMMIT``.

Each side has a cluster of three nodes and its own three clients, which run the guide's login link.
The sides alternate within each round, so that a change in the machine's speed affects both.
"""

import shutil
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from enum import Enum
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from typing import Annotated, Final, NamedTuple

import typer
from rich.console import Console

from cluster.commands.tables import AutoFitTable
from docservice import client
from scripts.bench.clients import cpu_of
from scripts.bench.clusters import Stele
from scripts.bench.versions import check_out
from scripts.command import run
from scripts.logins.ailments import FLOODED_DOCUMENTS, SICK_NODE, flood
from scripts.logins.applications import ROOT, play
from scripts.logins.plans import Call, Plan
from scripts.logins.printed import python_recipes
from scripts.logins.recipes import guide_programs
from scripts.stage.expect import expect
from scripts.stage.report import print_raw, say

_BUSY_S: Final = 2.5
_BURST_S: Final = 2.0


class Measure(Enum):
    """What the command compares."""

    CPU = "cpu"
    OVERLOAD = "overload"


class _Side(NamedTuple):
    cluster: Stele
    pids: Sequence[int]
    programs: Mapping[str, Sequence[str]]


#: Returns some figures of one side with one client, by name.
_Trial = Callable[[_Side, str], Mapping[str, float]]


def _logins(urls: list[str], count: int, seconds: float) -> Plan:
    return Plan([urls], [Call("login", n * seconds / count, 0, f"user {n}") for n in range(count)])


def _cpu(logins_per_s: int, side: _Side, language: str) -> dict[str, float]:
    """Return the microseconds of a login on a healthy cluster."""
    plan = _logins(side.cluster.http_urls["a"], round(logins_per_s * _BUSY_S), _BUSY_S)
    nodes_s: list[float] = []

    def time_nodes(over: threading.Event) -> None:
        before_s = cpu_of(side.pids)
        over.wait()
        nodes_s.append(cpu_of(side.pids) - before_s)

    client_s = play(side.programs, {language: plan}, time_nodes)
    errors = Counter(call.error for call in plan.calls if call.error)
    expect(
        not errors,
        f"a healthy cluster serves every login, but these failed: {dict(errors)}. The slowest took "
        f"{max(call.ms for call in plan.calls):,.0f} ms. On a busy machine, lower --rate",
    )
    seconds = {"client": client_s, "nodes": nodes_s[0], "both": client_s + nodes_s[0]}
    return {f"{name}, CPU µs": 1e6 * each / len(plan.calls) for name, each in seconds.items()}


def _overload(count: int, side: _Side, language: str) -> dict[str, float]:
    """Return how many calls succeed in a stampede on a flooded node, and in a spike of logins."""
    url = side.cluster.http_url(SICK_NODE)
    with client.Client(url, session=False) as store:
        new_link = python_recipes(client, store, is_async=False)["new_link"]
        documents = [store.create("flood").id for _ in range(FLOODED_DOCUMENTS)]
        takes = [Call("log_in", n * _BURST_S / count, 0, new_link("ann")) for n in range(count)]
    stampede = Plan([[url]], takes)
    play(side.programs, {language: stampede}, lambda _: flood(url, documents))
    side.cluster.wait_settled()
    spike = _logins(side.cluster.http_urls["a"], 2 * count, 0)
    play(side.programs, {language: spike}, lambda _: None)
    return {
        f"{name} of {len(plan.calls):,}, successes": sum(not call.error for call in plan.calls)
        for name, plan in (("stampede", stampede), ("spike", spike))
    }


def _rounds(sides: Sequence[_Side], trial: _Trial, rounds: int) -> Iterator[list[str]]:
    """Yield the rows of the table."""
    figures: dict[str, tuple[list[float], list[float]]] = {}
    for number, language in product(range(rounds), sides[0].programs):
        say(f"round {number + 1} of {rounds}: {language}")
        for at in (number % 2, 1 - number % 2):
            for name, figure in trial(sides[at], language).items():
                figures.setdefault(f"{language}: {name}", ([], []))[at].append(figure)
            # The nodes finish their deferred work.
            time.sleep(0.2)
    for name, (ours, theirs) in figures.items():
        ratios = sorted(a / max(b, 1) for a, b in zip(ours, theirs, strict=True))
        spread = f"{median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        yield [name, f"{median(ours):,.0f}", f"{median(theirs):,.0f}", spread]


def main(
    commit: Annotated[str, typer.Argument(help="The commit to compare this tree with.")],
    only: Annotated[Measure, typer.Option(help="What to compare.")] = Measure.CPU,
    rounds: Annotated[int, typer.Option(min=1, help="Rounds for each client.")] = 5,
    rate: Annotated[int, typer.Option(min=1, help="Logins per second, for the CPU time.")] = 200,
    takes: Annotated[int, typer.Option(min=1, help="The takes of a stampede.")] = 1000,
    directory: Annotated[
        Path, typer.Option(metavar="DIR", help="Directory that keeps the other commit's build.")
    ] = Path("bench"),
) -> None:
    """Compare the CPU time of a busy login, or the logins that succeed under overload."""
    expect(shutil.which("node"), "Node.js is installed")
    with ExitStack() as stack:
        scratch, sides = Path(stack.enter_context(tempfile.TemporaryDirectory())), []
        for number, tree in enumerate((ROOT, check_out(commit, directory / "versions"))):
            cluster = stack.enter_context(closing(Stele(scratch / str(number), tree)))
            cluster.up()
            sides.append(_Side(cluster, cluster.serving()[0].pids, guide_programs(scratch, tree)))
        numbers = ("this tree", commit, "ratio")
        table = AutoFitTable(("median", *numbers), numbers=numbers)
        trial = partial(_cpu, rate) if only is Measure.CPU else partial(_overload, takes)
        for row in _rounds(sides, trial, rounds):
            table.add_row(*row)
    Console().print(table)
    print_raw("A ratio is the median of the rounds' ratios, with their range.")


if __name__ == "__main__":
    run("against", main)
