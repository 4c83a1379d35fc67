"""Measures the CPU time of the requests that seal and open rows, under load on real nodes.

A key is destroyed up to a second after its request. So unlike in other tables, each burst is
followed by a pause, whose CPU time counts too. The last row is the start of one of the nodes.
"""

import asyncio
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
from scripts.bench.results import ROOT, Line, Table, machine
from scripts.bench.rounds import CONNECTIONS, Lane, interleave, measure_idle, ratio
from scripts.bench.servers import Servers, Work, anonymous_bytes
from scripts.bench.traffic import Plan
from scripts.bench.versions import THIS_TREE

_DOCUMENTS_PER_SUBJECT: Final = 10
_SUBJECTS_AT_A_TIME: Final = 1_000
_KEYS_DESTROYED_WITHIN_S: Final = 1.1
#: Reads are cheap, so their bursts are this many times as long.
_READS_PER_WRITE: Final = 4
#: The name of the cluster that runs this tree with the access log on.
_WITH_LOG: Final = "with log"
#: Anti-entropy repair would meet only some rounds, as would the scrub of an old release.
_NO_LATER_PASSES: Final = "[antientropy]\ninterval_s = 86400\n"
_MEMORY_INTERVAL_S: Final = 0.25
START_ROW: Final = "sealing-start"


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
    access_log: bool = False,
    node_count: int = 3,
) -> Table:
    """Measure the named rows in an empty directory. Raises ClusterError.

    With ``access_log``, a further cluster of this tree writes its access log to a file.
    """
    notes, lines = list(machine(directory)), []
    taken = (plan.rounds + 1) * (plan.requests + 3 * CONNECTIONS)
    texts = list(contents(max(documents or 0, taken), Random(1)))
    variants = {version: (source, "") for version, source in plan.versions.items()}
    if access_log:
        variants[_WITH_LOG] = ROOT, f'[log]\naccess = "{directory / "access.log"}"\n'
    with ExitStack() as running:
        loaded, clusters = {}, {}
        for number, (version, (source, config)) in enumerate(variants.items()):
            cluster = Stele(
                directory / str(number), source, nodes=node_count, config=_NO_LATER_PASSES + config
            )
            clusters[version] = running.enter_context(closing(cluster))
            cluster.up()
        memory_mb: dict[str, list[float]] = {version: [] for version in clusters}
        pids = {version: [*cluster.running().values()] for version, cluster in clusters.items()}
        sampling = asyncio.create_task(_sample_memory(pids, memory_mb))
        running.callback(sampling.cancel)
        for version, cluster in clusters.items():
            say(f"{version}: loading {len(texts):,} documents ...")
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
                lines.append(_line(title, {lane.name: lane.cpu_us for lane in lanes}))
        if not sampling.cancel():
            # It has failed, so its peak would be too low.
            sampling.result()
        if START_ROW in names:
            say("start ...")
            lines.append(_line("start of a node", _measure_starts(clusters, plan.rounds)))
    method = (
        "Microseconds of CPU time per request, summed over all nodes, minus their idle "
        f"use. A round has {plan.requests:,} writes or {_READS_PER_WRITE * plan.requests:,} reads "
        f"over {node_count * CONNECTIONS} connections, and lasts until the dropped keys are "
        "destroyed. "
        f"{len(texts):,} documents of 1 KB loaded. Each subject gets {_DOCUMENTS_PER_SUBJECT}."
    )
    memory = "; ".join(
        f"{version} {sizes_mb[0]:.0f} MB and {max(sizes_mb):.0f} MB"
        for version, sizes_mb in memory_mb.items()
    )
    say(f"A node's anonymous memory when empty, and at its peak: {memory}.")
    compared = list(lines[0])[3:]
    return Table("sealing", lines, [method, *notes], terminal_only=compared)


async def _sample_memory(
    pids: Mapping[str, Sequence[int]], memory_mb: Mapping[str, list[float]]
) -> None:
    """Sample each cluster's largest node. One sample would show how full its write buffer is."""
    while True:
        for version, of_nodes in pids.items():
            memory_mb[version].append(max(map(anonymous_bytes, of_nodes)) / 1e6)
        await asyncio.sleep(_MEMORY_INTERVAL_S)


def _measure_starts(clusters: Mapping[str, Stele], rounds: int) -> dict[str, list[float]]:
    """Restart a node of each cluster in each round, and return its CPU time until it is ready."""
    cpu_us: dict[str, list[float]] = {name: [] for name in clusters}
    random = Random(1)
    for _ in range(rounds + 1):
        for name in random.sample(list(clusters), len(clusters)):
            cluster = clusters[name]
            cluster.stop(node := cluster.nodes[0])
            cluster.stele("start", node)
            cpu_us[name].append(Servers([cluster.running()[node]]).cpu_s() * 1e6)
    # The first start has to recover the writes of the other rows.
    return {name: measured[1:] for name, measured in cpu_us.items()}


def _line(title: str, cpu_us: Mapping[str, Sequence[float]]) -> Line:
    """Compare this tree, without and with the access log, with the other versions."""
    versions = dict(cpu_us)
    with_log, ours = versions.pop(_WITH_LOG, None), versions.pop(THIS_TREE)
    line: Line = {"request": title, "rounds": len(ours), "CPU us": fmean(ours)}
    for name, theirs in versions.items():
        line[name], line[f"x {name}"] = fmean(theirs), str(ratio(ours, theirs))
    if with_log is not None:
        line[_WITH_LOG] = fmean(with_log)
        for name, theirs in {"without": ours, **versions}.items():
            line[f"{_WITH_LOG} x {name}"] = str(ratio(with_log, theirs))
    return line
