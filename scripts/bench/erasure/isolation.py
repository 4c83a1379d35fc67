"""Checks what one tenant's erasures cost another tenant: ``make faults NAME=isolation``.

One of three nodes is down, and another has 50,000 hints for it. The tenant "shop" erases people
whose documents are among those hints, while "bank" alternates reads and creates at a fixed rate on
the same node. Its latency is compared with that before and after the erasures, in the same run.
Both tenants keep their connections open, as the clients do.
"""

import multiprocessing
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, Final

import typer

from scripts.bench.erasure.pacing import paced, quantile_ms
from scripts.command import run
from scripts.erasure.population import Application, Document, Person
from scripts.stage.cluster import ClusterError
from scripts.stage.mixed import MixedCluster

if TYPE_CHECKING:
    from http.client import HTTPConnection
    from multiprocessing.synchronize import Event

_NODE: Final = "a1"
_HINTS: Final = 50_000
_DOCUMENTS_PER_PERSON: Final = 10
_ERASURES_PER_S: Final = 20
_REQUESTS_PER_S: Final = 200
_ERASING_S: Final = 30
#: Each erasure waits 5 s for the node that is down, so about 100 are in flight.
_CONNECTIONS: Final = 128
_CONNECT_TIMEOUT_S: Final = 30
_P99_RATIO_MAX: Final = 3
#: Ten intervals between requests. Above this, the client has fallen behind without any erasure.
_BASELINE_P99_MAX_S: Final = 10 / _REQUESTS_PER_S


def main() -> None:
    """Erase 20 subjects a second while a node is down, and report another tenant's latency.

    Exit code 1: a request failed, or the erasures more than tripled the 99th percentile,
    or the machine was too busy for a comparison.
    """
    people = [Person("shop", f"user:{n}") for n in range(_HINTS // _DOCUMENTS_PER_PERSON)]
    documents = [Document(person, "x" * 200, None) for person in people * _DOCUMENTS_PER_PERSON]
    with (
        tempfile.TemporaryDirectory(prefix="stele-erasure-") as directory,
        closing(
            MixedCluster(Path(directory), regions=1, config="[storage]\nballast_bytes = 0\n")
        ) as cluster,
    ):
        cluster.create({}, secure=True)
        application = Application(cluster)
        cluster.kill("a3")
        application.create(documents, [_NODE], "quorum")
        before = _measure(application, _ERASING_S // 2, warm_up_s=5)
        hints = cluster.status(_NODE)["hints"]["a3"]["count"]
        erased = people[: _ERASURES_PER_S * _ERASING_S]
        # A process of its own keeps these requests from delaying the measuring client.
        context = multiprocessing.get_context("fork")
        is_connected = context.Event()
        erasing = context.Process(target=_erase, args=(application, erased, is_connected))
        erasing.start()
        is_connected.wait(_CONNECT_TIMEOUT_S)
        started_s = time.monotonic()
        try:
            during = _measure(application, _ERASING_S)
        finally:
            erasing.join()
        if erasing.exitcode:
            raise ClusterError("an erasure has failed")
        erasures_s = time.monotonic() - started_s
        after = _measure(application, _ERASING_S // 2)
    typer.echo(f"{hints:,} hints; {len(erased)} subjects erased in {erasures_s:.1f} s")
    without_ms, during_ms = quantile_ms(before + after, 0.99), quantile_ms(during, 0.99)
    typer.echo(
        f"all {len(before + during + after):,} requests of the other tenant succeeded\n"
        f"p99 without the erasures: {without_ms:.1f} ms "
        f"({quantile_ms(before, 0.99):.1f} before, {quantile_ms(after, 0.99):.1f} after)\n"
        f"p99 with the erasures: {during_ms:.1f} ms"
    )
    if without_ms > 1000 * _BASELINE_P99_MAX_S:
        raise ClusterError("requests queued even without the erasures: use an idle machine")
    if during_ms > _P99_RATIO_MAX * without_ms:
        raise typer.Exit(1)


def _measure(application: Application, duration_s: int, warm_up_s: int = 0) -> list[float]:
    """Return the latencies of the other tenant's requests. Raises ClusterError if one fails."""
    document = Document(Person("bank", "user:1"), "y" * 200, None)

    def send(number: int) -> None:
        if number % 2 == 0:
            body = {"content": document.content, "subjects": [document.person.subject]}
            document.id = application.post(connection, "bank", "/documents", body)["id"]
        elif (statuses := application.statuses(connection, [document])) != [200]:
            raise ClusterError(f"a read returned {statuses}")

    with closing(application.connection_to(_NODE)) as connection:
        connection.connect()
        numbers = range((warm_up_s + duration_s) * _REQUESTS_PER_S)
        latencies_s = [*paced(numbers, _REQUESTS_PER_S, send)]
    return latencies_s[warm_up_s * _REQUESTS_PER_S :]


def _erase(application: Application, people: Sequence[Person], is_connected: Event) -> None:
    """Start the erasures at a fixed rate, and wait for their responses."""
    idle: SimpleQueue[HTTPConnection] = SimpleQueue()

    def erase(person: Person) -> None:
        connection, body = idle.get(), {"subject": person.subject}
        erasure = application.post(connection, person.tenant, "/subjects/erase", body)
        idle.put(connection)
        if (erasure["documents"], erasure["nodes_pending_drop"]) != (_DOCUMENTS_PER_PERSON, 1):
            raise ClusterError(f"an erasure did not reach both running nodes: {erasure}")

    with ExitStack() as stack:
        for _ in range(_CONNECTIONS):
            connection = stack.enter_context(closing(application.connection_to(_NODE)))
            connection.connect()
            idle.put(connection)
        is_connected.set()
        pool = stack.enter_context(ThreadPoolExecutor(_CONNECTIONS))
        started_s, results = time.monotonic(), []
        for number, person in enumerate(people):
            time.sleep(max(0.0, started_s + number / _ERASURES_PER_S - time.monotonic()))
            results.append(pool.submit(erase, person))
        for result in results:
            result.result()


if __name__ == "__main__":
    run("isolation", main)
