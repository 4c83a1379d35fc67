"""Starts each client in its own process, and times its bursts together with its servers."""

import asyncio
import json
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

from scripts.bench.load import Endpoint, LoadError
from scripts.bench.results import ROOT
from scripts.bench.servers import Servers

JAVASCRIPT: Final = "javascript"
_HERE: Final = Path(__file__).parent
#: Slow replicas finish their share of a burst within this time.
_SETTLE_S: Final = 0.1


class Burst(NamedTuple):
    """Some calls of one operation (``scripts.bench.verbs.callers``)."""

    operation: str
    calls: int
    size: int
    in_flight: int


class Cost(NamedTuple):
    """Microseconds for each call."""

    client_us: float
    servers_us: float
    wall_us: float

    @property
    def cpu_us(self) -> float:
        return self.client_us + self.servers_us


class Worker:
    """One client, and the costs of its bursts so far.

    Args:
        caller: A function in ``callers.py``, or JAVASCRIPT.
        source: The tree whose client is used.
    """

    def __init__(
        self,
        name: str,
        caller: str,
        target: Mapping[str, object],
        servers: Sequence[Servers],
        running: ExitStack,
        source: Path = ROOT,
    ) -> None:
        self.name, self._servers = name, servers
        self.costs: defaultdict[Burst, list[Cost]] = defaultdict(list)
        command = [sys.executable, str(_HERE / "worker.py"), caller]
        if caller == JAVASCRIPT:
            command = ["node", str(_HERE / "worker.mjs"), f"{source}/deploy/javascript/stele.mjs"]
        path = os.pathsep.join(filter(None, [str(source), os.environ.get("PYTHONPATH")]))
        pipe, environment = subprocess.PIPE, os.environ | {"PYTHONPATH": path}
        self._process = running.enter_context(
            subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment, text=True)
        )
        running.callback(self._process.kill)
        #: The operations that the client has.
        self.operations: list[str] = self._ask(target)

    async def measure(self, burst: Burst, *, is_warm_up: bool) -> None:
        """Run a burst, and note its cost. Raises LoadError."""
        before_s = sum(servers.busy_s() for servers in self._servers)
        client_s, wall_s = self._ask(burst._asdict() | {"count": burst.calls})
        await asyncio.sleep(_SETTLE_S)
        servers_s = sum(servers.busy_s() for servers in self._servers) - before_s
        if not is_warm_up:
            cost = Cost(*(1e6 * seconds / burst.calls for seconds in (client_s, servers_s, wall_s)))
            self.costs[burst].append(cost)

    def _ask(self, message: object) -> list[Any]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(json.dumps(message), file=self._process.stdin, flush=True)
        if not (line := self._process.stdout.readline()):
            raise LoadError(f"the client of {self.name} has failed; see its output above.")
        return [*json.loads(line)]


def stele_target(endpoints: Sequence[Endpoint], **options: str) -> dict[str, object]:
    """Return the target of a client of Stele. ``options`` are those of ``stele.Client``."""
    urls = [f"http{'s' * bool(each.tls)}://{each.host}:{each.port}" for each in endpoints]
    return {"urls": urls, "options": options}
