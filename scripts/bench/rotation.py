"""Measures the CPU time that a node spends on wrapping all its sealing keys with a new node key."""

import secrets
from contextlib import closing
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

from kvnode.storage.disk import replace_file
from kvnode.storage.sealing.page_files import KEY_FILE_NAMES
from scripts.bench.clusters import Stele
from scripts.bench.requests import contents
from scripts.bench.results import Line, Table, machine
from scripts.bench.servers import Servers, fill
from scripts.stage.cluster import wait_until

_DOCUMENTS: Final = 500_000
_ROTATIONS: Final = 3
#: The node's first scrub would otherwise count as part of a rotation.
_CONFIG: Final = '[antientropy]\ninterval_s = 86400\n[storage]\nnode_keys = "{}"\n'


async def measure_rotation(directory: Path, documents: int | None) -> Table:
    """Load one node, and rotate its own key several times. Raises ClusterError."""
    documents, notes = documents or _DOCUMENTS, list(machine(directory))
    key_list = directory / "node-keys"
    replace_file(key_list, secrets.token_hex(32) + "\n", private=True)
    with closing(Stele(directory / "cluster", nodes=1, config=_CONFIG.format(key_list))) as cluster:
        cluster.up()
        servers, nodes = cluster.serving()
        await fill(nodes, contents(documents, Random(1)))
        cpu_s = []
        for _ in range(_ROTATIONS):
            await servers.settle(window_s=3)
            cpu_s.append(_rotate(cluster, servers, key_list))
        files = cluster.var.node_directory(cluster.nodes[0])
        size_bytes = sum((files / name).stat().st_size for name in KEY_FILE_NAMES)
    line: Line = {
        "documents": documents,
        "key files, MB": size_bytes / 1e6,
        "CPU s": median(cpu_s),
        "most CPU s": max(cpu_s),
    }
    method = (
        f"Median of {_ROTATIONS} rotations on one node, from the change of its list until it logs "
        "wrapping.completed. The node's idle use is included."
    )
    return Table("rotation", [line], [method, *notes])


def _rotate(cluster: Stele, servers: Servers, key_list: Path) -> float:
    def count_passes() -> int:
        return len(cluster.events(cluster.nodes[0], "wrapping.completed"))

    passes, started_s = count_passes(), servers.cpu_s()
    replace_file(key_list, f"{secrets.token_hex(32)}\n{key_list.read_text()}", private=True)
    wait_until(lambda: count_passes() > passes)
    return servers.cpu_s() - started_s
