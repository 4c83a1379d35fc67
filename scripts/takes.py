"""Checks read-once under faults, with eight racing takes per document: ``make takes``.

The cluster has real nodes in two regions. No document may ever have two winners. In a healthy
cluster, and with one node down, each must have exactly one. After the last fault, all documents are
taken again, to detect a late second winner.

Exit codes: 0 if these conditions hold; 1 otherwise; 2 bad arguments; 130 interrupted.
"""

import asyncio
import random
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import aiohttp
import typer

from scripts.command import run
from scripts.stage.cluster import ClusterError, call
from scripts.stage.faults import Fault, Faults, Kind
from scripts.stage.proxied import ProxiedCluster

_RACERS: Final = 8
#: How many documents are raced for at the same time.
_CONCURRENT_RACES: Final = 8
_BULK: Final = 250
_TIMEOUT_S: Final = 15.0
_RECOVERY_TIMEOUT_S: Final = 300.0
_NO_RESPONSE: Final = 0
_EXPECTED: Final = frozenset({200, 410, 503, 504, _NO_RESPONSE})


class Document:
    """A created document, and the number of takes that returned it."""

    def __init__(self, document_id: str, content: str) -> None:
        self.id, self.content = document_id, content
        self.winners = 0


class Phase(NamedTuple):
    """One part of the run, with its own documents and faults."""

    name: str
    #: The fraction of all documents that this phase uses.
    share: float
    #: Runs while the clients race.
    inject_faults: Callable[[], object] | None = None
    #: The races are spread over at least this time, so that they overlap the whole fault.
    lasts_s: float = 0.0
    #: A node that is down from before the first race until after the last.
    down: str | None = None


class Races:
    """Runs the phases on a cluster, and collects violations."""

    def __init__(self, cluster: ProxiedCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._faults = Faults(cluster)
        self.documents: list[Document] = []
        self.failures: list[str] = []

    def phases(self) -> list[Phase]:
        kills = [(Kind.KILL, node) for node in ("a2", "b3", "a1", "b1 b2", "a3")]
        cuts = [
            (Kind.ISOLATE, "a2"),
            (Kind.HALVES, "a1 a2 b1 b2"),
            (Kind.ONE_WAY, "a3 b2"),
            (Kind.CUT_REGION, "b1 b2 b3 b4"),
        ]
        return [
            Phase("healthy", 0.2),
            Phase("one node down", 0.2, down="a2"),
            Phase("kills", 0.15, partial(self._inject, kills, 1.0), 25.0),
            Phase("partitions", 0.15, partial(self._inject, cuts, 5.0), 30.0),
            Phase("rebuilt disk", 0.15, self._rebuild, 25.0),
            Phase("layout change", 0.15, self._change_layout, 35.0),
        ]

    def run_phase(self, phase: Phase, count: int) -> None:
        documents, cluster = self._create(count), self._cluster
        self.documents += documents
        if phase.down:
            cluster.kill(phase.down)
        nodes = [node for node in cluster.nodes if node != phase.down]
        statuses = asyncio.run(self._race_all(documents, nodes, phase))
        if phase.down:
            cluster.start_in_background(phase.down)
        self._report(phase.name, documents, statuses)
        if phase.inject_faults is None and any(document.winners != 1 for document in documents):
            self.failures.append(f"{phase.name}: not every document has exactly one winner")
        cluster.wait_settled(_RECOVERY_TIMEOUT_S)

    def finish(self) -> None:
        """Take every document again, with two clients each, after all faults have ended."""
        nodes = self._cluster.nodes
        statuses = asyncio.run(self._race_all(self.documents, nodes, Phase("", 1.0), racers=2))
        self._report("all, once more", self.documents, statuses)
        if doubles := [document.id for document in self.documents if document.winners > 1]:
            self.failures.append(f"{len(doubles)} documents have two winners, such as {doubles[0]}")

    def _create(self, count: int) -> list[Document]:
        documents: list[Document] = []
        for start in range(0, count, _BULK):
            contents = [self._rng.randbytes(16).hex() for _ in range(min(_BULK, count - start))]
            url = self._cluster.http_url(self._rng.choice(self._cluster.nodes))
            operations = [{"op": "create", "content": content} for content in contents]
            response = call(
                "POST", f"{url}/documents/_bulk?consistency=quorum", {"operations": operations}
            )
            if response.status != HTTPStatus.OK or response.json["errors"]:
                raise ClusterError(f"cannot create documents: {response.body[:300]!r}")
            ids = [result["id"] for result in response.json["results"]]
            documents += map(Document, ids, contents)
        return documents

    # Faults -------------------------------------------------------------------------------------

    def _inject(self, faults: Sequence[tuple[Kind, str]], lasts_s: float) -> None:
        for kind, nodes in faults:
            time.sleep(2.0)
            self._faults.inject_fault(Fault(0.0, kind, tuple(nodes.split()), lasts_s))

    def _rebuild(self) -> None:
        """Rebuild a1 while a3, which has missed takes, is its only source in the region."""
        cluster = self._cluster
        cluster.kill("a3")
        time.sleep(5.0)
        cluster.kill("a2")
        cluster.start_in_background("a3")
        self._faults.inject_fault(Fault(0.0, Kind.WIPE, ("a1",), 0.0))
        time.sleep(5.0)
        cluster.start_in_background("a2")

    def _change_layout(self) -> None:
        self._cluster.stele("leave", "a4")
        self._cluster.nodes.remove("a4")

    # Clients ------------------------------------------------------------------------------------

    async def _race_all(
        self, documents: list[Document], nodes: list[str], phase: Phase, racers: int = _RACERS
    ) -> Counter[int]:
        """Race for each document, and count the responses by status."""
        statuses = Counter[int]()
        urls, queue = [self._cluster.http_url(node) for node in nodes], enumerate(documents)
        started_s = time.monotonic()

        async def keep_racing(http: aiohttp.ClientSession) -> None:
            for index, document in queue:
                due_s = started_s + phase.lasts_s * index / len(documents)
                await asyncio.sleep(due_s - time.monotonic())
                chosen = self._rng.choices(urls, k=racers)
                takes = (self._take(http, url, document) for url in chosen)
                statuses.update(await asyncio.gather(*takes))

        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_TIMEOUT_S)) as http:
            injecting = [asyncio.to_thread(phase.inject_faults)] if phase.inject_faults else []
            await asyncio.gather(*injecting, *(keep_racing(http) for _ in range(_CONCURRENT_RACES)))
        return statuses

    async def _take(self, http: aiohttp.ClientSession, url: str, document: Document) -> int:
        try:
            async with http.post(f"{url}/documents/{document.id}/take") as response:
                body = await response.json(content_type=None)
        except (aiohttp.ClientError, TimeoutError):
            return _NO_RESPONSE
        if response.status == HTTPStatus.OK:
            document.winners += 1
            if body["content"] != document.content:
                self.failures.append(f"the winner of {document.id} got the wrong content")
        return response.status

    def _report(self, name: str, documents: list[Document], statuses: Counter[int]) -> None:
        winners = Counter(min(document.winners, 2) for document in documents)
        counts = [len(documents), winners[1], winners[0], winners[2]]
        counts += [statuses[503], statuses[504], statuses[_NO_RESPONSE]]
        _print_row(name, [f"{count:,}" for count in counts])
        if unexpected := sorted(statuses.keys() - _EXPECTED):
            self.failures.append(f"{name}: responses with status {unexpected}")


def _print_row(name: str, cells: Sequence[str]) -> None:
    typer.echo(f"{name:<15}" + "".join(f"{cell:>9}" for cell in cells))


def takes(
    documents: Annotated[int, typer.Option(min=20, help="Number of documents.")] = 10_000,
    seed: Annotated[int, typer.Option(help="Seed for contents and the choice of nodes.")] = 0,
) -> None:
    """Race eight takes for each document in a two-region cluster under faults."""
    directory = Path(tempfile.mkdtemp(prefix="stele-takes-"))
    with closing(ProxiedCluster(directory, seed, nodes=4, regions=2)) as cluster:
        races = Races(cluster, random.Random(seed))
        try:
            cluster.start_all()
            typer.echo(f"{'':<24}{'documents by winners':>27}{'failed takes':>27}")
            _print_row("", ["total", "one", "none", "several", "503", "504", "no reply"])
            for phase in races.phases():
                races.run_phase(phase, round(phase.share * documents))
            races.finish()
        except ClusterError as error:
            races.failures.append(str(error))
    if races.failures:
        typer.echo("\n".join([*races.failures, f"The nodes' logs are in {directory}."]), err=True)
        raise typer.Exit(1)
    shutil.rmtree(directory)
    typer.echo("No document had two winners.")


if __name__ == "__main__":
    run("takes", takes)
