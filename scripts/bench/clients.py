"""Benchmarks the Python client and the ``stele`` command: ``python -m scripts.bench.clients``.

Each row is a ratio of two measurements that alternate within every round, so that a change in the
machine's speed affects both. The table shows the median and the range over the rounds.
"""

import argparse
import http.client
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from docservice.client import Client, CreatedDocument, How
from scripts.bench.clusters import Stele
from scripts.stage.processes import process_table

_CONTENT: Final = "word " * 200
#: A measurement, which returns the cost of one operation in seconds.
Measure = Callable[[], float]


class Running(NamedTuple):
    """A cluster with documents in it."""

    directory: Path
    urls: list[str]
    pids: list[int]
    ids: list[str]


@contextmanager
def running(nodes: int, documents: int) -> Iterator[Running]:
    """Start a cluster, and store documents on all their replicas."""
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(Stele(Path(directory) / "cluster", nodes=nodes)) as cluster,
    ):
        cluster.up()
        urls = [cluster.http_url(node) for node in cluster.regions["a"]]
        pids = [
            pid
            for pid, command in process_table()
            if b"kvnode" in command and directory.encode() in b"".join(command)
        ]
        with Client(urls, deadline_s=60) as client:
            created = client.create_many([_CONTENT] * documents, how=How("all"))
        ids = [result.id for result in created if isinstance(result, CreatedDocument)]
        assert len(ids) == documents, "some documents were not created"
        yield Running(cluster.var.root, urls, pids, ids)


def cpu_of(pids: Sequence[int]) -> float:
    """Return the CPU seconds of other processes, from Linux's clock for each."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def per_call(clock: Callable[[], float], call: Callable[[str], object], ids: list[str]) -> float:
    """Call a function for each id, and return the mean time per call on ``clock``."""
    before = clock()
    for document_id in ids:
        call(document_id)
    return (clock() - before) / len(ids)


def plain_read(connection: http.client.HTTPConnection, document_id: str) -> object:
    """Read a document with the standard library alone."""
    connection.request("GET", f"/documents/{document_id}")
    return json.loads(connection.getresponse().read())["content"]


def wall_time(*command: str) -> float:
    """Return how long a command takes."""
    before = time.perf_counter()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - before


def report(name: str, subject: Measure, baseline: Measure, rounds: int) -> None:
    """Print one row. The first round only warms up."""
    pairs = [(subject(), baseline()) for _ in range(rounds + 1)][1:]
    ratios = sorted(ours / theirs for ours, theirs in pairs)
    ours_us, theirs_us = (median(column) * 1e6 for column in zip(*pairs, strict=True))
    sys.stdout.write(
        f"| {name} | {ours_us:,.0f} | {theirs_us:,.0f} | {median(ratios):.2f} "
        f"({ratios[0]:.2f} to {ratios[-1]:.2f}) |\n"
    )
    sys.stdout.flush()


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--documents", type=int, default=3000, help="Requests in each round.")
    parser.add_argument("--rounds", type=int, default=7, help="Rounds for each row.")
    options = parser.parse_args()
    row = partial(report, rounds=options.rounds)
    sys.stdout.write("| | us | baseline us | ratio |\n|---|---:|---:|---:|\n")
    with ExitStack() as stack:
        three = stack.enter_context(running(3, options.documents))
        to_three = stack.enter_context(Client(three.urls))
        connection = http.client.HTTPConnection(three.urls[0].removeprefix("http://"))
        read = partial(plain_read, stack.enter_context(closing(connection)))
        row(
            "`stele.Client`'s own CPU for a read, to `http.client`",
            partial(per_call, time.process_time, to_three.get, three.ids),
            partial(per_call, time.process_time, read, three.ids),
        )
        stele = str(Path(sys.executable).with_name("stele"))
        row(
            "`stele get`, wall time, to an empty Python",
            partial(wall_time, stele, "get", "--cluster", str(three.directory), three.ids[0]),
            partial(wall_time, sys.executable, "-c", "pass"),
        )
        six = stack.enter_context(running(6, options.documents))
        to_six = stack.enter_context(Client(six.urls))
        row(
            "node CPU for a read by the Python client, six nodes to three",
            partial(per_call, partial(cpu_of, six.pids), to_six.get, six.ids),
            partial(per_call, partial(cpu_of, three.pids), to_three.get, three.ids),
        )


if __name__ == "__main__":
    main()
