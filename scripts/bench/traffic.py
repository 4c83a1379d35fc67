"""Measures the kinds of request in ``kinds.py`` side by side, for one or several versions.

Rules
-----
1. All clusters hold the same number of documents, so rows of different clusters are comparable.
2. Reads are measured before creates, because a read costs more while LevelDB has yet to compact
   recent writes.
3. The share of requests that the native core serves is counted in an extra burst after the rounds,
   because rendering the metrics would distort the CPU time.
"""

import asyncio
import gc
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from scripts.bench.clusters import SecureStele, Stele
from scripts.bench.kinds import ATTRIBUTES, KINDS, ORIGIN, Kind, Setup
from scripts.bench.load import Endpoint, connected
from scripts.bench.requests import Material, contents
from scripts.bench.rounds import CONNECTIONS, Lane, interleave, measure_idle
from scripts.bench.servers import Servers, Work
from scripts.bench.versions import THIS_TREE

#: The share of the loaded documents that each node reads before anything is measured. Reads trigger
#: compactions in LevelDB until a lookup rarely has to search more than one file.
_WARM_UP_SHARE: Final = 0.02
#: Nodes add recent requests to their metrics a few times a second.
_METRICS_DELAY_S: Final = 0.3
_REPLICATED_WITHIN_S: Final = 900.0


class Plan(NamedTuple):
    """The versions to measure, and the size of the measurement."""

    #: Source trees by name, this tree first.
    versions: Mapping[str, Path]
    documents: int
    rounds: int
    #: The number of requests per burst.
    requests: int


class Result(NamedTuple):
    """The measurements of one kind of request."""

    kind: Kind
    #: The measurements by version, this tree first.
    lanes: Mapping[str, Lane]
    #: The share of this tree's requests that the native core served; None without that metric.
    native_share: float | None


class _Target(NamedTuple):
    """A running cluster with its documents."""

    cluster: Stele
    nodes: Servers
    endpoints: Sequence[Endpoint]
    material: Material
    balancers: Mapping[str, tuple[Servers, Endpoint]]

    def work(self, kind: Kind) -> Work:
        # Each kind has its own seed, so that it does not read documents that another just cached.
        requests = kind.requests(self.material, Random(kind.name))
        work = Work(
            self.endpoints, requests, connections=kind.connections, rate_per_s=kind.rate_per_s
        )
        if not kind.balancer:
            return work
        servers, endpoint = self.balancers[kind.balancer]
        return work._replace(endpoints=[endpoint] * len(self.endpoints), balancer=servers)


#: The running clusters by setup, and then by version.
_Targets = Mapping[Setup, Mapping[str, _Target]]


async def measure_kinds(
    directory: Path, kinds: Sequence[Kind], plan: Plan, say: Callable[[str], None]
) -> list[Result]:
    """Start the clusters that ``kinds`` need in an empty directory, measure, and stop them.

    Raises:
        ClusterError: The measurement failed. All started processes have been stopped.
    """
    texts = list(contents(plan.documents, Random(1)))
    with ExitStack() as running:
        targets: dict[Setup, dict[str, _Target]] = {}
        for setup in dict.fromkeys(kind.setup for kind in kinds):
            balancers = {kind.balancer for kind in kinds if kind.setup is setup and kind.balancer}
            for number, (version, source) in enumerate(plan.versions.items()):
                name = setup.name.lower().replace("_", "-")
                say(f"{version}: loading {len(texts):,} documents into the {name} cluster ...")
                cluster = _new_cluster(setup, directory / f"{name}-{number}", source, balancers)
                running.callback(cluster.close)
                target = await _start(cluster, setup, texts, balancers, running)
                targets.setdefault(setup, {})[version] = target
        await _measure_idle(targets)
        gc.freeze()
        running.callback(gc.unfreeze)
        results = []
        for label, is_create in (("reads", False), ("creates", True)):
            if group := [kind for kind in kinds if kind.is_create == is_create]:
                say(f"measuring {label} ...")
                results += await _side_by_side(group, targets, plan)
    return results


def _new_cluster(setup: Setup, directory: Path, source: Path, balancers: set[str]) -> Stele:
    if setup is Setup.SECURE:
        return SecureStele(directory, source)
    if setup is Setup.DEFAULT:
        return Stele(directory, source, regions=2, edge=True)
    config = f'[http]\ncors_origins = ["{ORIGIN}"]\n' if setup is Setup.CORS else ""
    return Stele(directory, source, config=config, edge=bool(balancers))


async def _start(
    cluster: Stele, setup: Setup, texts: Sequence[str], balancers: set[str], running: ExitStack
) -> _Target:
    cluster.up()
    nodes, endpoints = cluster.serving()
    attributes = ATTRIBUTES if setup is Setup.MEDIA_TYPE else None
    material = await cluster.load(endpoints, texts, attributes)
    if len(cluster.regions) > 1:
        cluster.wait_replicated(_REPLICATED_WITHIN_S)
    reads = KINDS[0].requests(material, Random(0))
    async with connected(endpoints, CONNECTIONS) as load:
        count = max(1, round(_WARM_UP_SHARE * len(texts))) * len(endpoints)
        (await load.send(islice(reads, count))).require_success()
    started = {name: running.enter_context(cluster.balancer(name)) for name in balancers}
    return _Target(cluster, nodes, endpoints, material, started)


async def _measure_idle(targets: _Targets) -> None:
    groups = []
    for versions in targets.values():
        groups.append([target.nodes for target in versions.values()])
        groups += [
            [target.balancers[name][0] for target in versions.values()]
            for name in versions[THIS_TREE].balancers
        ]
    await measure_idle(groups)


async def _side_by_side(kinds: Sequence[Kind], targets: _Targets, plan: Plan) -> list[Result]:
    lanes: dict[Kind, dict[str, Lane]] = {kind: {} for kind in kinds}
    for kind in kinds:
        for version, target in targets[kind.setup].items():
            work = target.work(kind)
            await _present_tokens(work, len(target.material.tokens))
            lanes[kind][version] = Lane(version, target.nodes, work)
    every_lane = [lane for versions in lanes.values() for lane in versions.values()]
    await interleave(every_lane, plan.rounds, plan.requests)
    return [
        Result(kind, lanes[kind], await _native_share(kind, targets[kind.setup][THIS_TREE], plan))
        for kind in kinds
    ]


async def _present_tokens(work: Work, tokens: int) -> None:
    """Let every node verify every token's signature, which it does once per token."""
    for endpoint in work.endpoints if tokens else ():
        async with connected([endpoint], CONNECTIONS) as load:
            (await load.send(islice(work.requests, tokens))).require_success()


async def _native_share(kind: Kind, target: _Target, plan: Plan) -> float | None:
    before = target.cluster.requests_by_path()
    if not before:
        return None
    work = target.work(kind)
    async with connected(work.endpoints, CONNECTIONS) as load:
        (await load.send(islice(work.requests, plan.requests))).require_success()
    await asyncio.sleep(_METRICS_DELAY_S)
    served = target.cluster.requests_by_path() - before
    return served["native"] / served.total() if served else None
