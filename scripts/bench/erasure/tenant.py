"""Measures what the erasure of a whole tenant costs another: ``make erasure-cost ONLY=tenant``.

All three nodes erase the tenant "leaver" at once, and destroy its keys. Meanwhile "bank" creates
documents on a majority at a fixed rate, and each of them needs new keys. Its latency is compared
with that before and after the erasure, in the same run.
"""

import ssl
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from itertools import count, takewhile
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import typer
import uvloop

from docservice.http.wire.bodies import BULK_OPERATIONS_MAX
from scripts.bench.load import Endpoint, connected
from scripts.bench.requests import Request, http, succeeds
from scripts.bench.servers import Servers, endpoints
from scripts.command import run
from scripts.erasure.population import Application, Document, Person
from scripts.stage.cluster import ClusterError
from scripts.stage.mixed import MixedCluster
from scripts.stage.quantile import quantile

_NODE: Final = "a1"
_DOCUMENTS_PER_PERSON: Final = 10
_WRITES_PER_S: Final = 100
_CONNECTIONS_PER_NODE: Final = 16
_WARM_UP_S: Final = 2


class _Writer(NamedTuple):
    """The client of the tenant that stays."""

    nodes: list[Endpoint]
    token: str


def main(
    documents: Annotated[int, typer.Option(min=1000, help="Documents of the tenant.")] = 200_000,
    baseline_s: Annotated[
        float, typer.Option(min=1, help="Seconds of writes before the erasure, and after it.")
    ] = 10.0,
    stall_s: Annotated[float, typer.Option(help="A write that takes longer has stalled.")] = 1.0,
) -> None:
    """Erase a tenant, and report the latency of another tenant's writes.

    Exit code 1: a write or the erasure failed, or a write stalled during the erasure.
    """
    people = [Person("leaver", f"user:{n}") for n in range(documents // _DOCUMENTS_PER_PERSON)]
    stored = [Document(person, "x" * 200, None) for person in people * _DOCUMENTS_PER_PERSON]
    with (
        tempfile.TemporaryDirectory(prefix="stele-erasure-") as directory,
        closing(
            MixedCluster(Path(directory), regions=1, config="[storage]\nballast_bytes = 0\n")
        ) as cluster,
    ):
        cluster.create({}, secure=True)
        application = Application(cluster)
        application.create(stored, cluster.nodes, "all")
        uvloop.run(Servers(cluster.running().values()).settle())
        target = cluster.target(["bank"])
        tls = ssl.create_default_context(cafile=target.ca)
        nodes = [node._replace(tls=tls) for node in endpoints(cluster)]
        writer = _Writer(nodes, Path(target.tokens["bank"]).read_text("ascii").strip())
        _write_for(writer, _WARM_UP_S)
        without = _write_for(writer, baseline_s)
        started_s = time.monotonic()
        with cluster.start_command("erase", "--tenant", "leaver", "--all", "--yes") as erasing:
            during = _write_while(writer, lambda number: not number or erasing.poll() is None)
        erasure_s = time.monotonic() - started_s
        if erasing.returncode:
            raise ClusterError(f"`stele erase` exited with code {erasing.returncode}")
        without += _write_for(writer, baseline_s)
        with closing(application.connection_to(_NODE)) as connection:
            sample = stored[:: len(stored) // BULK_OPERATIONS_MAX + 1]
            if 200 in application.statuses(connection, sample):
                raise ClusterError("a document of the erased tenant can still be read")
    typer.echo(f"{len(stored):,} documents erased in {erasure_s:.1f} s; all other writes succeeded")
    for title, took_ms in (("without", sorted(without)), ("during", sorted(during))):
        typer.echo(
            f"{len(took_ms):,} writes {title} the erasure: p50 {quantile(took_ms, 0.5):.1f} ms, "
            f"p99 {quantile(took_ms, 0.99):.1f} ms, maximum {took_ms[-1]:.1f} ms"
        )
    if max(during) > 1000 * stall_s:
        typer.echo("A write has stalled during the erasure, or the machine is busy.", err=True)
        raise typer.Exit(1)


def _write_for(writer: _Writer, duration_s: float) -> list[float]:
    return _write_while(writer, lambda number: number < duration_s * _WRITES_PER_S)


def _write_while(writer: _Writer, goes_on: Callable[[int], bool]) -> list[float]:
    """Return the milliseconds from when each create was due. Raises LoadError if one fails."""

    def create(number: int) -> Request:
        body = {"content": "y" * 200, "subjects": [f"user:{number}"]}
        target = "/documents?consistency=quorum"
        return Request(http("POST", target, body, token=writer.token), succeeds)

    async def send() -> list[float]:
        async with connected(writer.nodes, _CONNECTIONS_PER_NODE) as load:
            responses = await load.send(map(create, takewhile(goes_on, count())), _WRITES_PER_S)
        return [*responses.require_success().took_ms[""]]

    return uvloop.run(send())


if __name__ == "__main__":
    run("erasure-cost", main)
