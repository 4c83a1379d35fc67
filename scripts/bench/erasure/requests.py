"""Measures the CPU time of the requests that seal and open rows, under load on three nodes.

A key is destroyed up to a second after its request. So unlike in other tables, each burst is
followed by a pause, whose CPU time counts too.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Final

from scripts.bench.clusters import Stele
from scripts.bench.requests import (
    CREATE_1,
    KEYED_2,
    READ_1,
    TAKE,
    Material,
    Request,
    contents,
    http,
    succeeds,
)
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import CONNECTIONS, Lane, interleave, measure_idle, ratio
from scripts.bench.servers import Work
from scripts.bench.traffic import Plan

_DOCUMENTS_PER_SUBJECT: Final = 10
_SUBJECTS_AT_A_TIME: Final = 1_000
_KEYS_DESTROYED_WITHIN_S: Final = 1.1
#: Reads are cheap, so their bursts are this many times as long.
_READS_PER_WRITE: Final = 4


def _creates_with_subject(material: Material) -> Iterator[Request]:
    for number in count():
        group = number // (_DOCUMENTS_PER_SUBJECT * _SUBJECTS_AT_A_TIME)
        body = {
            "content": material.contents[number % len(material.contents)],
            "subjects": [f"person/{group}/{number % _SUBJECTS_AT_A_TIME}"],
        }
        yield Request(http("POST", "/documents", body), succeeds)


#: The title and the requests of each row. Takes come last, because they remove documents.
ROWS_BY_NAME: Final[Mapping[str, tuple[str, Callable[[Material], Iterator[Request]]]]] = {
    "sealing-read": (READ_1.title, READ_1.sent),
    "sealing-create": (CREATE_1.title, CREATE_1.sent),
    "sealing-keyed": (KEYED_2.title, KEYED_2.sent),
    "sealing-subject": ("create with subject, W=1", _creates_with_subject),
    "sealing-take": (TAKE.title, TAKE.sent),
}


async def measure_requests(
    directory: Path,
    documents: int | None,
    *,
    names: Sequence[str],
    say: Callable[[str], None],
    plan: Plan,
) -> Table:
    """Measure the named rows in an empty directory. Raises ClusterError."""
    notes, lines = list(machine(directory)), []
    taken = (plan.rounds + 1) * (plan.requests + 3 * CONNECTIONS)
    texts = list(contents(max(documents or 0, taken), Random(1)))
    with ExitStack() as running:
        loaded = {}
        for number, (version, source) in enumerate(plan.versions.items()):
            say(f"{version}: loading {len(texts):,} documents ...")
            cluster = running.enter_context(closing(Stele(directory / str(number), source)))
            cluster.up()
            servers, nodes = cluster.serving()
            servers.deferred_s = _KEYS_DESTROYED_WITHIN_S
            loaded[version] = servers, nodes, await cluster.load(nodes, texts)
        await measure_idle([[servers for servers, _, _ in loaded.values()]])
        for name, (title, requests) in ROWS_BY_NAME.items():
            if name in names:
                say(f"{title} ...")
                lanes = [
                    Lane(version, servers, Work(nodes, requests(material)))
                    for version, (servers, nodes, material) in loaded.items()
                ]
                burst = plan.requests * (_READS_PER_WRITE if title == READ_1.title else 1)
                await interleave(lanes, plan.rounds, burst)
                lines.append(_line(title, *lanes))
    method = (
        "Microseconds of CPU time per request, summed over three nodes, minus their idle use. A "
        f"round has {plan.requests:,} writes or {_READS_PER_WRITE * plan.requests:,} reads over "
        f"{3 * CONNECTIONS} connections, and lasts until the dropped keys are destroyed. "
        f"{len(texts):,} documents of 1 KB loaded. Each subject gets {_DOCUMENTS_PER_SUBJECT}."
    )
    compared = [column for name in list(plan.versions)[1:] for column in (name, f"x {name}")]
    return Table("sealing", lines, [method, *notes], terminal_only=compared)


def _line(title: str, ours: Lane, *others: Lane) -> Line:
    line: Line = {"request": title, "rounds": len(ours.cpu_us), "CPU us": fmean(ours.cpu_us)}
    for lane in others:
        line[lane.name] = fmean(lane.cpu_us)
        line[f"x {lane.name}"] = str(ratio(ours.cpu_us, lane.cpu_us))
    return line
