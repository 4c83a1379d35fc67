"""Measures a page view: the lookup of a login session, through each store's usual Python client.

Stele is read as the guide recommends, by key and at a quorum. The other stores are read at their
primary. Each client runs in its own process (``page_view_worker.py``), with one call at a time.
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from importlib.util import find_spec
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

from scripts.bench.clusters import Stele
from scripts.bench.load import LoadError
from scripts.bench.peers import postgres, valkey
from scripts.bench.peers.hosting import HOST, Host
from scripts.bench.results import ROOT, Line, Table, machine
from scripts.bench.rounds import measure_idle, ratio
from scripts.bench.servers import Servers
from scripts.bench.versions import THIS_TREE

ROUNDS: Final = 15
_SESSIONS: Final = 2_000
_STELE_CLIENTS: Final = "stele.Client", "stele.AsyncClient"
_INSTALL_CLIENTS: Final = "`.venv/bin/pip install 'psycopg[binary]' 'redis[hiredis]'`"


class _Application:
    """A worker with one client, and its microseconds per lookup in each round."""

    def __init__(
        self, client: str, address: object, sessions: int, servers: Servers, source: Path = ROOT
    ) -> None:
        self._servers, self._sessions = servers, sessions
        self.wall_us: list[float] = []
        self.client_us: list[float] = []
        self.servers_us: list[float] = []
        self._process = subprocess.Popen(
            [sys.executable, "-P", Path(__file__).with_name("page_view_worker.py")],
            env=os.environ | {"PYTHONPATH": str(source)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        # The first round warms up, and does not count.
        self._look_up(json.dumps([client, address, sessions]) + "\n\n")

    @property
    def cpu_us(self) -> list[float]:
        return [sum(pair) for pair in zip(self.client_us, self.servers_us, strict=True)]

    def run_round(self) -> None:
        before_s = self._servers.busy_s()
        wall_s, client_s = self._look_up("\n")
        self.servers_us.append((self._servers.busy_s() - before_s) * 1e6 / self._sessions)
        self.wall_us.append(wall_s * 1e6 / self._sessions)
        self.client_us.append(client_s * 1e6 / self._sessions)

    def _look_up(self, lines: str) -> list[float]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(lines)
        self._process.stdin.flush()
        if not (result := self._process.stdout.readline()):
            raise LoadError("a client has failed; see its output above.")
        return list(json.loads(result))

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


async def measure_page_views(
    directory: Path,
    documents: int | None,
    *,
    say: Callable[[str], None],
    versions: Mapping[str, Path],
    rounds: int,
) -> Table:
    """Measure every installed client in the same rounds. Raises ClusterError."""
    notes, sessions = list(machine(directory)), documents or _SESSIONS
    with ExitStack() as running:
        host, lanes, groups = Host(directory, ["text"], running), {}, list[list[Servers]]([[]])
        for number, (version, source) in enumerate(versions.items()):
            cluster = running.enter_context(closing(Stele(directory / str(number), source)))
            cluster.up()
            servers, nodes = cluster.serving()
            groups[0].append(servers)
            urls = [f"http://{node.host}:{node.port}" for node in nodes]
            for client in _STELE_CLIENTS:
                application = _Application(client, urls, sessions, servers, source)
                lanes[client, version] = running.enter_context(closing(application))
        for client, module, store, address in (
            ("psycopg", "psycopg", postgres, f"postgresql://bench@{HOST}:{{}}/postgres"),
            ("redis-py", "redis", valkey, f"redis://{HOST}:{{}}"),
        ):
            if reason := store.missing() or ("" if find_spec(module) else _INSTALL_CLIENTS):
                say(f"skipping {client}, which needs a server and its client: {reason}.")
                continue
            [peer, *_] = await store.start(host)
            groups.append([peer.servers])
            primary = address.format(peer.works["read-2"].endpoints[0].port)
            application = _Application(client, primary, sessions, peer.servers)
            lanes[f"{client}, {peer.name}", THIS_TREE] = running.enter_context(closing(application))
        await measure_idle(groups)
        random = Random(1)
        for _ in range(rounds):
            for application in random.sample(list(lanes.values()), len(lanes)):
                application.run_round()
    method = (
        f"Microseconds per lookup of one of {sessions:,} sessions, without TLS; the medians of "
        f"{rounds} rounds. A ratio is the median of the ratios within a round, ± its standard "
        "error."
    )
    lines = [_line(client, version, lanes) for client, version in lanes]
    others = [str(line[""]) for line in lines if "this tree's CPU" in line]
    return Table("page-view", lines, [method, *notes], terminal_only=[*others, "this tree's CPU"])


def _line(client: str, version: str, lanes: Mapping[tuple[str, str], _Application]) -> Line:
    lane = lanes[client, version]
    line: Line = {
        "": client if version == THIS_TREE else f"{client} of {version}",
        "wall": median(lane.wall_us),
        "client's CPU": median(lane.client_us),
        "servers' CPU": median(lane.servers_us),
    }
    for (name, _), other in lanes.items():
        if name.startswith("psycopg"):
            line["wall, to psycopg"] = str(ratio(lane.wall_us, other.wall_us))
    if version != THIS_TREE:
        line["this tree's CPU"] = str(ratio(lanes[client, THIS_TREE].cpu_us, lane.cpu_us))
    return line
