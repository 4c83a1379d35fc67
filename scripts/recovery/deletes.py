"""Measures ``stele recover --since``: ``python -m scripts.recovery.deletes``.

Three nodes get documents with keys from ``stele load``. The Python client deletes every tenth, and
one command recovers them. CPU times are those of the command and all nodes.

Exit codes: 0 exactly those have returned, within the target; 1 otherwise; 130 interrupted.
"""

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Annotated, Final

import typer

from cluster.local.processes import running_processes
from docservice.client import Client, Document, SteleError
from scripts.bench.results import Line, Table, machine
from scripts.command import run
from scripts.stage.cluster import REUSE_CONFIG, ClusterError, LocalCluster
from scripts.stage.expect import expect
from scripts.stage.report import print_raw

_RATIO_MAX: Final = 5.0
_DELETED_EVERY: Final = 10
_CONTENT_BYTES: Final = 300


def _content(key: str) -> str:
    return key.ljust(_CONTENT_BYTES, ".")


def _measure(cluster: LocalCluster, output: Path, *arguments: str) -> Line:
    """Run a command with its JSON in ``output``, and return what it has cost."""
    nodes = [*running_processes(cluster.var).values()]
    before_s, started_s = sum(node.cpu_time_s() for node in nodes), time.monotonic()
    with output.open("wb") as file:
        command = cluster.command(*arguments, "-o", "json")
        with subprocess.Popen(command, cwd=cluster.directory, stdout=file) as process:
            _, status, usage = os.wait4(process.pid, 0)
    expect(status == 0, f"`stele {arguments[0]}` succeeds")
    nodes_s = sum(node.cpu_time_s() for node in nodes) - before_s
    return {
        "command": arguments[0],
        "s": time.monotonic() - started_s,
        "CPU s": nodes_s + usage.ru_utime + usage.ru_stime,
        "its peak RSS, MB": usage.ru_maxrss / 1000,
    }


def _load_and_recover(cluster: LocalCluster, documents: int) -> Iterator[Line]:
    source, output = cluster.directory / "documents.jsonl", cluster.directory / "output.json"
    with source.open("w") as file:
        for key in map(str, range(documents)):
            file.write(json.dumps({"key": key, "content": _content(key)}) + "\n")
    yield _measure(cluster, output, "load", str(source))
    keys = [*map(str, range(0, documents, _DELETED_EVERY))]
    with Client(cluster.http_urls["a"]) as client:
        expect(not any(client.delete_many(keys=keys)), "all deletes succeed")
        cluster.wait_settled()
        yield _measure(cluster, output, "recover", "--since", "2000-01-01", "--with-keys", "--yes")
        reported = json.loads(output.read_bytes())["documents"]
        expect(sorted(one["key"] for one in reported) == sorted(keys), "it reports exactly those")
        found = client.get_many(keys=keys)
    contents = [one.content if isinstance(one, Document) else None for one in found]
    expect(contents == [*map(_content, keys)], "the application reads all of them")


def deletes(
    documents: Annotated[int, typer.Option(min=100, help="How many to load.")] = 100_000,
) -> None:
    """Measure the recovery of a tenth of a temporary cluster's documents."""
    with tempfile.TemporaryDirectory(prefix="stele-deletes-") as name:
        notes = [*machine(Path(name))]
        with closing(LocalCluster(Path(name), config=REUSE_CONFIG)) as cluster:
            try:
                cluster.up()
                load, recovery = _load_and_recover(cluster, documents)
            except (ClusterError, SteleError) as error:
                typer.echo(f"recover-cost: {error}", err=True)
                raise typer.Exit(1) from error
    ratio = float(recovery["CPU s"]) / float(load["CPU s"])
    target = f"The recovery costs {ratio:.2f} of the load; the target is {_RATIO_MAX:g}."
    print_raw(f"\n{Table(f'{documents:,} documents', [load, recovery], [target, *notes])}\n")
    if ratio > _RATIO_MAX:
        raise typer.Exit(1)


if __name__ == "__main__":
    run("recover-cost", deletes)
