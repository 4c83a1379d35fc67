"""Compares create, read and delete through each store's usual asyncio client, at its defaults."""

import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

from kvnode.config.nodefile import read_trust_bundle
from scripts.bench.clusters import SecureStele, Stele
from scripts.bench.load import high_priority, priority_note
from scripts.bench.peers import etcd, mongodb, postgres
from scripts.bench.peers.hosting import Host
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import measure_idle, ratio
from scripts.bench.servers import Servers
from scripts.bench.verbs.workers import JAVASCRIPT, Burst, Worker, stele_target
from scripts.bench.versions import THIS_TREE
from scripts.stage import balancers

ROUNDS: Final = 5
_BURSTS: Final = tuple(
    Burst(verb, calls, 1024, in_flight)
    for in_flight, calls in ((32, 1600), (8, 400), (1, 200))
    for verb in ("create", "read", "delete")
)
#: Each store's module, its function in ``callers.py``, and its client's package.
_PEERS: Final = (
    (postgres, "postgres", "asyncpg"),
    (etcd, "etcd", "aetcd"),
    (mongodb, "mongodb", "pymongo"),
)
_METHOD: Final = (
    "Microseconds of CPU time for a call with 1 KB, in the client and all three servers, minus "
    "their idle use; the median of {rounds} interleaved rounds. x: Stele's cost relative to that "
    "store's, as the median of the ratios within a round.",
    "Every store syncs two copies of a write. The other stores use no TLS, and their clients talk "
    "to the leader. The clients in Python run on uvloop.",
)


async def measure_verbs(
    directory: Path,
    _documents: int | None,
    *,
    say: Callable[[str], None],
    versions: Mapping[str, Path],
    rounds: int,
) -> list[Table]:
    """Start all stores in an empty directory, measure them, and stop them. Raises ClusterError."""
    notes = [*(note.format(rounds=rounds) for note in _METHOD), *machine(directory)]
    with ExitStack() as running:
        say("starting the stores ...")
        groups: list[Servers] = []
        ours = _start_steles(directory, versions, groups, running, say)
        peers = await _start_peers(Host(directory, ["text"], running), groups, running, say)
        await measure_idle([[servers] for servers in groups])
        workers, random = [*ours, *peers], Random(1)
        with high_priority():
            for number in range(rounds + 1):
                say(f"round {number} of {rounds} ..." if number else "warming up ...")
                for worker in random.sample(workers, len(workers)):
                    for burst in _BURSTS:
                        await worker.measure(burst, is_warm_up=not number)
    ways = [_line(burst, ours[1:], ours[0], ()) for burst in _BURSTS]
    return [
        Table(
            "verbs",
            [_line(burst, [ours[0], *peers], ours[0], peers) for burst in _BURSTS],
            [*notes, priority_note()],
        ),
        Table("verbs-ways", ways, terminal_only=[*versions]),
    ]


def _line(burst: Burst, shown: Sequence[Worker], ours: Worker, peers: Sequence[Worker]) -> Line:
    def cpu_us(worker: Worker) -> list[float]:
        return [cost.cpu_us for cost in worker.costs[burst]]

    return {
        "": f"{burst.operation}, {burst.in_flight} in flight",
        **{worker.name: round(median(cpu_us(worker))) for worker in shown},
        **{
            f"x {peer.name.split()[0]}": f"{ratio(cpu_us(ours), cpu_us(peer)).value:.2f}"
            for peer in peers
        },
    }


def _start_steles(
    directory: Path,
    versions: Mapping[str, Path],
    groups: list[Servers],
    running: ExitStack,
    say: Callable[[str], None],
) -> list[Worker]:
    """Return this tree's asyncio client first, and then the other ways and versions."""

    def start(cluster: Stele) -> tuple[Servers, dict[str, object]]:
        running.callback(cluster.close)
        cluster.up()
        servers, nodes = cluster.serving()
        groups.append(servers)
        return servers, stele_target(nodes)

    no_envoy = balancers.missing(balancers.ENVOY)
    servers, target = start(plain := Stele(directory / "plain", edge=not no_envoy))
    workers = [Worker("Stele", "asyncio_client", target, [servers], running)]
    if shutil.which("node"):
        workers.append(Worker("JavaScript", JAVASCRIPT, target, [servers], running))
    if no_envoy:
        say(f"skipping Envoy: {no_envoy}.")
    else:
        envoy, listener = running.enter_context(plain.balancer(balancers.ENVOY))
        groups.append(envoy)
        target = stele_target([listener])
        workers.append(Worker("through Envoy", "asyncio_client", target, [servers, envoy], running))
    servers, target = start(secure := SecureStele(directory / "secure"))
    trust = read_trust_bundle(secure.directory / "prod" / "a1.stele")
    assert trust is not None
    (ca := directory / "stele-ca.crt").write_text(trust.authority, encoding="ascii")
    target["options"] = {"token": secure.token, "ca": str(ca)}
    workers.append(Worker("with TLS and tokens", "asyncio_client", target, [servers], running))
    for number, (version, source) in enumerate(versions.items()):
        if version != THIS_TREE:
            servers, target = start(Stele(directory / f"version-{number}", source))
            workers.append(Worker(version, "asyncio_client", target, [servers], running, source))
    return workers


async def _start_peers(
    host: Host, groups: list[Servers], running: ExitStack, say: Callable[[str], None]
) -> list[Worker]:
    workers = []
    for module, caller, package in _PEERS:
        if reason := module.missing():
            say(f"{reason}.")
        elif not find_spec(package):
            say(f"{package} is not installed: `.venv/bin/pip install {package}`.")
        else:
            (store,) = await module.start(host)
            endpoints = store.works["create-2"].endpoints
            target = {"addresses": [f"{each.host}:{each.port}" for each in endpoints]}
            groups.append(store.servers)
            workers.append(Worker(store.name, caller, target, [store.servers], running))
    return workers
