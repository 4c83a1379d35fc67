"""Measures whether reads of cold documents make LevelDB rewrite a database that was merged.

It uses one database directly, without a node. Every run starts from a copy of the same files.
"""

import json
import os
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from statistics import median
from typing import Final

from scripts.bench.ageing import cold_database
from scripts.bench.results import ROOT, Line, Table, machine
from scripts.stage.cluster import ClusterError

ROUNDS: Final = 3
_DOCUMENTS: Final = 200_000
#: Enough for several flushes of the write buffer. A small database gets fewer.
_LOGINS: Final = 120_000


def _run(source: Path, *arguments: object) -> dict[str, float]:
    command = [sys.executable, "-P", cold_database.__file__, *map(str, arguments)]
    environment = os.environ | {"PYTHONPATH": str(source)}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if result.returncode:
        raise ClusterError(f"the database of {source} failed:\n{result.stderr}")
    return dict(json.loads(result.stdout))


def _copy_or_link(source: str, target: str) -> None:
    """LevelDB never changes a table, so copies of a database can share them."""
    (os.link if source.endswith(".ldb") else shutil.copy)(source, target)


async def measure_cold_reads(
    directory: Path, documents: int | None, *, versions: Mapping[str, Path], rounds: int
) -> Table:
    """Measure logins with and without reads, in each version. Raises ClusterError."""
    notes, documents = list(machine(directory)), documents or _DOCUMENTS
    merged, copy, logins = directory / "merged", directory / "copy", min(documents, _LOGINS)
    _run(ROOT, "fill", merged, documents)
    costs = defaultdict[tuple[str, int, str], list[float]](list)
    for _, reads, (name, source) in product(range(rounds), (0, 1), versions.items()):
        shutil.copytree(merged, copy, copy_function=_copy_or_link)
        for cost, value in _run(source, "log_in", copy, documents, logins, reads).items():
            costs[name, reads, cost].append(value)
        shutil.rmtree(copy)
    medians = {key: median(values) for key, values in costs.items()}
    rows: list[Line] = []
    for name in versions:
        without_mb, with_mb = medians[name, 0, "table_mb"], medians[name, 1, "table_mb"]
        rows.append(
            {
                "version": name,
                "tables, MB": without_mb,
                "with reads": with_mb,
                "ratio": with_mb / without_mb if without_mb else "",
                "CPU, s": medians[name, 0, "cpu_s"],
                "CPU with reads": medians[name, 1, "cpu_s"],
                "a lookup, us": 1e6 * medians[name, 1, "read_s"] / logins,
            }
        )
    method = (
        f"The rows of {logins:,} logins are written to a merged database of {documents:,} "
        "documents of 1 KB, with and without one read of a cold document for each login. CPU time "
        f"includes compactions, but a lookup does not. The figures are medians of {rounds} rounds."
    )
    return Table("cold-reads", rows, [method, *notes])
