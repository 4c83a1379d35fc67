"""Benchmarks the Redis port: node CPU time against HTTP, and throughput against Valkey.

Both protocols get the same key-addressed operation at the same consistency, on the same nodes, in
interleaved rounds. HTTP uses its cheapest route, ``/documents``. CPU time is that of all nodes.
"""

import asyncio
import csv
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from random import Random
from statistics import median
from typing import Annotated, Final

import typer
import uvloop

from scripts import command
from scripts.bench.load import Endpoint, Load, connected
from scripts.bench.peers.valkey import redis, resp
from scripts.bench.requests import Request, http, succeeds
from scripts.bench.rounds import ratio
from scripts.bench.servers import Servers, endpoints
from scripts.programs.setting import REDIS_ENABLED, redis_port_of, run
from scripts.stage.balancers import running
from scripts.stage.cluster import ClusterError, LocalCluster, wait_until
from scripts.stage.ports import free_ports

_VALUE: Final = "v" * 256
_STRICT: Final = "consistency=quorum&sloppy=false"
_CONNECTIONS_PER_NODE: Final = 16
#: The ratio of reads to writes in a round, because reads are much cheaper.
_READS_PER_WRITE: Final = 4


def _key(number: int) -> str:
    """Return a key in the form that ``redis-benchmark -r`` uses."""
    return f"key-{number:012}"


@contextmanager
def _cluster(directory: Path, reads: str) -> Iterator[LocalCluster]:
    (directory / reads).mkdir()
    config = f'{REDIS_ENABLED}read_consistency = "{reads}"\n'
    with closing(LocalCluster(directory / reads, config=config)) as cluster:
        cluster.up()
        yield cluster


def _redis_endpoints(cluster: LocalCluster) -> list[Endpoint]:
    return [Endpoint("127.0.0.1", redis_port_of(cluster, node)) for node in cluster.nodes]


async def _fill(to: list[Endpoint], keys: int) -> None:
    async with connected(to, _CONNECTIONS_PER_NODE) as load:
        requests = (Request(resp("SET", _key(n), _VALUE), redis(1)) for n in range(keys))
        (await load.send(requests)).require_success()


async def _compare_cpu(cluster: LocalCluster, reads: str, size: int, rounds: int) -> None:
    servers, random, unique = Servers(cluster.running().values()), Random(1), count(size)
    query = f"&{_STRICT}" if reads == "quorum" else ""

    async def row(name: str, requests: int, *sides: tuple[Load, Callable[[], Request]]) -> None:
        costs_us: list[list[float]] = [[], []]
        for number in range(rounds):
            for side in (0, 1) if number % 2 else (1, 0):
                load, build = sides[side]
                _, cpu_us = await servers.burst(load, iter([build() for _ in range(requests)]))
                costs_us[side].append(cpu_us / requests)
        resp_side, http_side = map(median, costs_us)
        typer.echo(f"{name:<14}{resp_side:>10.1f}{http_side:>10.1f}   {ratio(*costs_us)}")

    def get() -> Request:
        return Request(resp("GET", _key(random.randrange(size))), redis(1))

    def http_get() -> Request:
        target = f"/documents?key={_key(random.randrange(size))}{query}"
        return Request(http("GET", target), succeeds)

    def put() -> Request:
        return Request(resp("SET", _key(next(unique)), _VALUE), redis(1))

    def http_put() -> Request:
        body, key = {"content": _VALUE}, _key(next(unique))
        return Request(http("POST", f"/documents?{_STRICT}", body, key=key), succeeds)

    await _fill(_redis_endpoints(cluster), size)
    async with (
        connected(_redis_endpoints(cluster), _CONNECTIONS_PER_NODE) as resp_side,
        connected(endpoints(cluster), _CONNECTIONS_PER_NODE) as http_side,
    ):
        await servers.settle(0.2, 5.0)
        await row(f"GET, {reads}", _READS_PER_WRITE * size, (resp_side, get), (http_side, http_get))
        if reads == "quorum":
            await row("SET, quorum", size, (resp_side, put), (http_side, http_put))


def _redis_benchmark(name: str, port: int, size: int, *, writes: bool = True) -> list[str]:
    """Return table rows for GET of existing keys and SET of new ones, with 50 connections."""
    tests = [("GET", size, 10 * _READS_PER_WRITE * size, ["key-__rand_int__"])]
    tests += [("SET", 2**31 - 1, 5 * size, ["new-__rand_int__", _VALUE])] * writes
    rows = []
    for verb, keys, requests, arguments in tests:
        options = "-h", "127.0.0.1", "-p", str(port), "-r", str(keys), "-n", str(requests), "--csv"
        output = run("redis-benchmark", *options, verb, *arguments)
        (result,) = csv.DictReader(line for line in output.splitlines() if line.startswith('"'))
        per_s, p50, p99 = (float(result[f]) for f in ("rps", "p50_latency_ms", "p99_latency_ms"))
        rows.append(f"{verb}  {name:<42}{per_s:>10,.0f}{p50:>9.2f}{p99:>9.2f}")
    return rows


def _reference(directory: Path, server: str, size: int) -> list[str]:
    """Measure one Valkey or Redis server that, like Stele, syncs each write before it replies."""
    (port,) = free_ports(1)
    options = ["--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory), "--save", ""]
    options += ["--appendonly", "yes", "--appendfsync", "always"]
    log = directory / "reference.log"
    with running([server, *options], log):
        wait_until(lambda: "Ready to accept" in log.read_text())
        asyncio.run(_fill([Endpoint("127.0.0.1", port)], size))
        version = run(server, "--version").partition(" v=")[2].split()[0]
        return _redis_benchmark(f"{Path(server).name} {version}, 1 copy", port, size)


def main(
    size: Annotated[
        int, typer.Option(min=100, help="Number of keys, and of writes per round.")
    ] = 3000,
    rounds: Annotated[int, typer.Option(min=2, help="Rounds per comparison with HTTP.")] = 10,
) -> None:
    """Compare the Redis port with HTTP and with Valkey, or with Redis if Valkey is missing."""
    server = shutil.which("valkey-server") or shutil.which("redis-server")
    if server is None or not shutil.which("redis-benchmark"):
        typer.echo("redis-bench: run `apt install redis-server redis-tools` first.", err=True)
        raise typer.Exit(1)
    typer.echo(f"CPU µs per request\n{'':<14}{'Redis port':>10}{'HTTP':>10}   ratio")
    rows = []
    try:
        with tempfile.TemporaryDirectory() as directory:
            for reads in ("quorum", "one"):
                with _cluster(Path(directory), reads) as cluster:
                    uvloop.run(_compare_cpu(cluster, reads, size, rounds))
                    name, port = f"Stele, 3 copies, {reads}", redis_port_of(cluster, "a1")
                    rows += _redis_benchmark(name, port, size, writes=reads == "quorum")
            rows += _reference(Path(directory), server, size)
    except ClusterError as error:
        typer.echo(f"redis-bench: {error}", err=True)
        raise typer.Exit(1) from None
    typer.echo(f"\n{'redis-benchmark':<47}{'per second':>10}{'p50 ms':>9}{'p99 ms':>9}")
    typer.echo("\n".join(sorted(rows)))


if __name__ == "__main__":
    command.run("redis-bench", main)
