"""Measures what encryption adds to a full backup.

Each round takes one backup of the same cluster with each variant, in rotating order. The nodes do
the same work for all variants and limit the speed, so the command's own CPU time is shown too.
"""

import resource
import shutil
import time
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from random import Random
from statistics import median
from typing import Final, NamedTuple

from cluster.backup.format.reading import open_backup
from cluster.backup.keys.key_file import add_key
from scripts.bench.clusters import Stele
from scripts.bench.requests import contents
from scripts.bench.results import ROOT, Line, Table, machine
from scripts.bench.rounds import ratio
from scripts.bench.servers import endpoints, fill
from scripts.bench.versions import THIS_TREE
from scripts.stage.cluster import ClusterError

ROUNDS: Final = 7
_DOCUMENTS: Final = 100_000
_ENCRYPTED: Final = f"{THIS_TREE}, encrypted"


class _Cost(NamedTuple):
    seconds: float
    cpu_s: float


async def measure_backup(
    directory: Path, documents: int | None, *, versions: Mapping[str, Path], rounds: int
) -> Table:
    """Back up a new cluster with and without a key, and with other versions' commands."""
    documents, notes = documents or _DOCUMENTS, list(machine(directory))
    add_key(key_file := directory / "backup.key")
    variants: dict[str, tuple[Path, Path | None]] = {_ENCRYPTED: (ROOT, key_file)}
    variants |= {f"{name}, plain": (tree, None) for name, tree in versions.items()}
    costs: dict[str, list[_Cost]] = {name: [] for name in variants}
    # An older command rejects a cluster of a newer format, so the last version runs the nodes.
    nodes_version, nodes_tree = [*versions.items()][-1]
    with closing(Stele(directory / "cluster", nodes_tree)) as cluster:
        cluster.up()
        await fill(endpoints(cluster), contents(documents, Random(1)))
        await cluster.serving()[0].settle()
        names = [*variants]
        # The first round fills the caches.
        for _ in range(rounds + 1):
            names.append(names.pop(0))
            for name in names:
                costs[name].append(_back_up(cluster, *variants[name], documents))
        cluster.python_path = [nodes_tree]
    rows = [_line(name, found[1:], costs[_ENCRYPTED][1:]) for name, found in costs.items()]
    method = (
        f"Medians of {rounds} full backups of {documents:,} documents of 1 KB, from 3 nodes of "
        f"{nodes_version}."
    )
    return Table("backup", rows, [method, *notes])


def _back_up(cluster: Stele, tree: Path, key_file: Path | None, documents: int) -> _Cost:
    target, cluster.python_path = cluster.directory / "backup", [tree]
    started = _Cost(time.monotonic(), _children_cpu_s())
    cluster.stele("backup", str(target), *([f"--backup-key={key_file}"] if key_file else []))
    cost = _Cost(time.monotonic() - started.seconds, _children_cpu_s() - started.cpu_s)
    manifest = open_backup(target).manifest
    if (manifest.documents, manifest.is_fully_encrypted) != (documents, bool(key_file)):
        raise ClusterError(f"the backup in {target} is incomplete, or has the wrong encryption")
    shutil.rmtree(target)
    return cost


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _line(name: str, costs: list[_Cost], encrypted: list[_Cost]) -> Line:
    seconds, cpu_s = zip(*costs, strict=True)
    line: Line = {"backup": name, "seconds": median(seconds), "command's CPU s": median(cpu_s)}
    if name != _ENCRYPTED:
        line["encrypted / this, time"] = str(ratio([cost.seconds for cost in encrypted], seconds))
        line["encrypted / this, CPU"] = str(ratio([cost.cpu_s for cost in encrypted], cpu_s))
    return line
