"""Measures whether the cost of fetching a subject's documents depends on the database's size.

Two clusters differ tenfold in size, and every subject has 100 documents in both. They take turns,
and no subject is fetched twice, so that no cache has its documents.
"""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

from docservice.client import Client, How, NewDocument, SteleError
from scripts.bench.clusters import Stele
from scripts.bench.results import Line, Table, machine
from scripts.bench.servers import Servers
from scripts.stage.cluster import ClusterError

_DOCUMENTS: Final = 200_000
_PER_SUBJECT: Final = 100
_SIZE_RATIO: Final = 10
_ROUNDS: Final = 20
_SUBJECTS_PER_ROUND_MAX: Final = 10
_DEADLINE_S: Final = 120.0


async def measure_subjects(directory: Path, documents: int | None) -> Table:
    """Measure both clusters in interleaved rounds. Raises ClusterError."""
    notes = list(machine(directory))
    smaller = max(_ROUNDS, (documents or _DOCUMENTS) // _PER_SUBJECT // _SIZE_RATIO)
    per_round = min(_SUBJECTS_PER_ROUND_MAX, smaller // _ROUNDS)
    with ExitStack() as stack:
        sides: list[tuple[int, Client, Servers]] = []
        for subject_count in (smaller, _SIZE_RATIO * smaller):
            cluster = stack.enter_context(closing(Stele(directory / str(subject_count))))
            cluster.up()
            client = stack.enter_context(Client(cluster.http_urls, deadline_s=_DEADLINE_S))
            for result in client.create_many(_documents(subject_count), how=How("all")):
                if isinstance(result, SteleError):
                    raise ClusterError(f"cannot load the documents: {result}")
            sides.append((subject_count, client, Servers(cluster.running().values())))
        await asyncio.gather(*(servers.settle() for _, _, servers in sides))
        rounds = [
            [_fetch(client, servers, range(at, at + per_round)) for _, client, servers in sides]
            for at in range(0, _ROUNDS * per_round, per_round)
        ]
    rows: list[Line] = [
        {
            "documents": _PER_SUBJECT * subject_count,
            "ms": median(costs[side][0] for costs in rounds),
            "CPU ms of all nodes": median(costs[side][1] for costs in rounds),
            "CPU ratio": median(costs[side][1] / costs[0][1] for costs in rounds),
        }
        for side, (subject_count, _, _) in enumerate(sides)
    ]
    method = f"Medians of {_ROUNDS} rounds of {per_round} subjects, with documents of 200 bytes."
    return Table("subjects", rows, [method, *notes])


def _documents(subject_count: int) -> Iterator[NewDocument]:
    rng = Random(subject_count)
    for number in range(_PER_SUBJECT * subject_count):
        subjects = [f"user:{number % subject_count}"]
        yield NewDocument(f"{rng.getrandbits(800):0200x}", subjects=subjects)


def _fetch(client: Client, servers: Servers, numbers: Sequence[int]) -> tuple[float, float]:
    """Return the elapsed milliseconds for each subject, and the nodes' CPU milliseconds."""
    started_s, cpu_before_s = time.monotonic(), servers.cpu_s()
    for number in numbers:
        found = client.get_subject_documents(f"user:{number}")
        if (len(found.documents), found.complete) != (_PER_SUBJECT, True):
            raise ClusterError(f"the documents of user:{number} are incomplete.")
    scale = 1000 / len(numbers)
    return scale * (time.monotonic() - started_s), scale * (servers.cpu_s() - cpu_before_s)
