"""Starts what is measured, and counts its processor time.

Rules
-----
1. A cluster is started as users start it, by the ``stele`` command with default settings: three
   copies, and an fsync before each acknowledgement. It runs the code of any tree, of which nothing
   is imported here.
2. The bare handler answers with bytes that a cluster gave, so both send the same.
3. Linux has a clock for each process, which counts the nanoseconds of all its threads, also of
   those that have ended (``clock_getcpuclockid(3)``). What the kernel does in threads of its own,
   such as writing back pages, is not included.
"""

import asyncio
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from io import BytesIO
from itertools import islice
from pathlib import Path
from secrets import token_hex
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from cluster.config.nodefile import read_trust
from docservice.http.bodies import OPERATIONS_MAX
from kvnode.trust.contexts import to_nodes
from scripts.bench.load import Answers, Endpoint, Load, connected
from scripts.bench.requests import BARE, Material, Request, Row, all_succeed, bulk
from scripts.bench.results import ROOT
from scripts.stage.cluster import ClusterError, LocalCluster, call, wait_until
from scripts.stage.processes import process_table

#: Servers that use so much more than at rest are not idle. Three nodes use 1 % of a core for gossip
#: and deadlines.
_IDLE_CORES: Final = 0.05
_ID: Final = re.compile(rb'"id":"([^"]+)"')


class Servers:
    """Processes that do something together."""

    def __init__(self, pids: Iterable[int]) -> None:
        self.pids = list(pids)
        #: How many cores they keep busy when nobody asks them anything.
        self.idle_cores = 0.0

    def cpu_s(self) -> float:
        """Seconds of processor time since they started. Raises ClusterError."""
        return sum(map(_cpu_ns, self.pids)) / 1e9

    async def settle(self, window_s: float = 0.5, within_s: float = 60.0) -> None:
        """Wait until they are idle: late replicas have answered, compactions have ended.

        Who is still busy after ``within_s`` does background work, which is part of what it costs.
        """
        deadline_s, before_s = time.monotonic() + within_s, -1.0
        most_s = (self.idle_cores + _IDLE_CORES) * window_s
        while time.monotonic() < deadline_s and (now_s := self.cpu_s()) > before_s + most_s:
            before_s = now_s
            await asyncio.sleep(window_s)

    async def burst(self, load: Load, requests: Iterator[Request]) -> tuple[Answers, float]:
        """Send requests. Returns the answers, and the microseconds of processor time for all.

        It ends when the servers are idle again: late replicas and compactions belong to it.
        """
        began_s, before_s = time.monotonic(), self.cpu_s()
        answers = (await load.send(requests)).all_good()
        await self.settle(0.05, 5.0)
        idle_s = self.idle_cores * (time.monotonic() - began_s)
        return answers, (self.cpu_s() - before_s - idle_s) * 1e6


def _cpu_ns(pid: int) -> int:
    try:
        # The kernel's MAKE_PROCESS_CPUCLOCK. Python can name such a clock only for a thread.
        return time.clock_gettime_ns(~pid << 3 | 2)
    except OSError as error:
        raise ClusterError(f"server process {pid} has ended in the middle of it.") from error


class Work(NamedTuple):
    """What a side is asked in a row."""

    #: Each gets as many connections as the others.
    endpoints: Sequence[Endpoint]
    #: Without end.
    requests: Iterator[Request]
    #: Read or created by one request; an operation is one document.
    documents: int = 1


class Side(NamedTuple):
    """Who takes part in a comparison."""

    name: str
    servers: Servers
    #: None: it has no part in a row.
    work: Callable[[Row], Work | None]


class Stele(LocalCluster):
    """A cluster of one region that runs the code of a tree."""

    #: The directory of its files, and what clients need.
    files, token = "var", ""
    tls: ssl.SSLContext | None = None

    def __init__(self, directory: Path, source: Path = ROOT) -> None:
        directory.mkdir()
        super().__init__(directory)
        self._source = source

    def command(self, *arguments: str) -> list[str]:
        """``stele`` of the tree. Nodes inherit the path, which comes before what is installed."""
        stele = ["env", f"PYTHONPATH={self._source}", sys.executable, "-m", "cluster", *arguments]
        names_none = arguments[0] in {"cluster", "run"}
        return stele if names_none else [*stele, "--var", self.files]

    def serving(self) -> tuple[Servers, list[Endpoint]]:
        """Its nodes, and where they serve documents."""
        nodes = json.loads(self.stele("status", "-o", "json").stdout)["nodes"]
        places = [urlsplit(node["http_url"]) for node in nodes]
        endpoints = [Endpoint(str(one.hostname), one.port or 0, self.tls) for one in places]
        own = os.fsencode(self.directory)

        def is_node(typed: list[bytes]) -> bool:
            return b"kvnode" in typed and own in b"".join(typed)

        return Servers(pid for pid, typed in process_table() if is_node(typed)), endpoints


class SecureStele(Stele):
    """The same as it runs on other hosts, with TLS on all links, and tokens."""

    files = "prod"
    _host: subprocess.Popen[bytes] | None = None

    def up(self, exit_code: int | None = 0) -> subprocess.CompletedProcess[str]:
        assert exit_code == 0
        ports = ("--port-base", str(self.port_base + 101))
        done = self.stele("cluster", "new", "prod", "--node=a1=127.0.0.1", "--per-host=3", *ports)
        run = self.command("run", "prod/a1.stele", "--directory", str(self.directory / "disk"))
        with (self.directory / "log").open("wb") as log:
            self._host = subprocess.Popen(run, cwd=self.directory, stdout=log, stderr=log)
        wait_until(lambda: not self.stele("status", exit_code=None).returncode)
        allow = "create,read,delete"
        self.token = self.stele("token", "new", "bench", "--allow", allow).stdout.strip()
        trust = read_trust(self.directory / "prod" / "operator.stele")
        assert trust is not None, "it is an operator's file"
        self.tls = to_nodes(trust.authority)
        return done

    def close(self) -> None:
        super().close()
        if self._host:
            self._host.wait()


def check_out(commit: str, to: Path) -> Path:
    """Put the files of a commit into a new directory. Raises ClusterError."""
    # Nothing that begins with a dash is an option here.
    name = ["rev-parse", "--verify", "--quiet", "--end-of-options", f"{commit}^{{commit}}"]
    found = subprocess.run(
        ["git", "-C", str(ROOT), *name], capture_output=True, text=True, check=False
    )
    if found.returncode:
        raise ClusterError(f"{commit!r} is no commit of {ROOT}; `git log` lists them.")
    archive = ["git", "-C", str(ROOT), "archive", "--format=tar", found.stdout.strip()]
    files = BytesIO(subprocess.run(archive, capture_output=True, check=True).stdout)
    with tarfile.open(fileobj=files) as opened:
        opened.extractall(to, filter="data")
    build_core(to)
    return to


def build_core(tree: Path) -> None:
    """Give a tree its native core, if it has one, for git keeps none."""
    own, other = (root / "kvnode" / "native" for root in (ROOT, tree))
    sources = [
        {file.name: file.read_bytes() for file in one.glob("*.[ch]*")} for one in (own, other)
    ]
    if sources[0] == sources[1] and not (own / "core.libs").exists():
        for built in own.glob("*.so"):
            shutil.copy(built, other)
    elif sources[1]:
        older = ["-c", "import setuptools; setuptools.setup()"]
        setup = ["setup.py"] if (tree / "setup.py").exists() else older
        build = [*setup, "--quiet", "build_ext", "--inplace"]
        subprocess.run([sys.executable, *build], cwd=tree, check=True, capture_output=True)


def endpoints(cluster: LocalCluster, nodes: Iterable[str] | None = None) -> list[Endpoint]:
    """Where nodes of a local cluster serve documents; without names all of them."""
    urls = map(cluster.http_url, cluster.nodes if nodes is None else nodes)
    return [Endpoint("127.0.0.1", urlsplit(url).port or 0) for url in urls]


@contextmanager
def bare_handler(url: str, texts: Sequence[str]) -> Iterator[Side]:
    """The bare handler, which answers as the node at ``url`` does, until the block is left."""
    created = call("POST", f"{url}/documents", {"content": texts[0]})
    answers = call("GET", url + created.headers["Location"]), created
    material = Material([created.json["id"]], texts)
    command = [sys.executable, "-m", "scripts.bench.bare", *(one.body.decode() for one in answers)]
    # In a session of its own, so that Ctrl-C reaches only the run, which ends this process itself.
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            assert process.stdout is not None
            port = process.stdout.readline()
            if not port:
                raise ClusterError("the bare handler did not start; what it said is above.")
            # As many connections as nodes get.
            endpoints = [Endpoint("127.0.0.1", int(port))] * 3
            get, post = BARE
            yield Side(
                "bare handler",
                Servers([process.pid]),
                lambda row: Work(endpoints, (post if "create" in row.name else get).sent(material)),
            )
        finally:
            process.kill()


async def fill(
    nodes: Sequence[Endpoint],
    contents: Iterable[str],
    *,
    query: str = "",
    keyed: bool = True,
    token: str = "",
) -> list[str]:
    """Create documents, as the Python client does, and return their ids in any order.

    Args:
        keyed: Whether they have keys, as the client's do. Databases hold votes then, too.
    """
    ids: list[str] = []
    left = iter(contents)

    def note(received: bytes) -> bool | None:
        good = all_succeed(received)
        if good:
            ids.extend(map(bytes.decode, _ID.findall(received)))
        return good

    def requests() -> Iterator[Request]:
        while some := list(islice(left, OPERATIONS_MAX)):
            creates = [{"op": "create", "content": text} for text in some]
            if keyed:
                creates = [one | {"idempotency_key": token_hex(16)} for one in creates]
            yield bulk(creates, query, token)._replace(judge=note)

    async with connected(nodes, 1) as load:
        (await load.send(requests())).all_good()
    return ids
